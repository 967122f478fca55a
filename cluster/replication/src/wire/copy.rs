//! Copies between brokers: tails of fenced segments (R24), and what is sealed: whole segments for
//! those who lack them (R33, R34), for readers batches of them and what is there at a time, and
//! compacted segments that other replicas are to have before metadata names them.

use bytes::Bytes;
use mainstem_log::{AbortedTransaction, Chunk, Sought, TimeFound};
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId, ProducerId, SegmentId};

use super::{
    WireError,
    fields::{Body, Fields},
};

const TAIL: u8 = 1;
const PRODUCER_STATE: u8 = 2;
const FACTS: u8 = 3;
const CHUNK: u8 = 4;
const BATCHES: u8 = 5;
const AT_TIME: u8 = 6;
const HIGHEST: u8 = 7;
const STAGE: u8 = 8;
const FORGET: u8 = 9;
const TRANSACTIONAL_BATCHES: u8 = 10;
const CORRUPT: u8 = 11;
const VERIFY: u8 = 12;

/// A question about one segment that another broker holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyQuestion {
    /// Of which partition.
    pub partition: PartitionId,
    /// Which.
    pub segment: SegmentId,
    /// What is asked.
    pub asked: Asked,
}

/// What is asked of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// What comes after the own log end of a fenced broker. Answered by [`CopyAnswer::Batches`].
    Tail {
        /// Whom it asks, in which life: fenced too.
        from: Member,
        /// From where on.
        at: Offset,
        /// The most bytes of batches; a single batch may be longer.
        bytes_max: u32,
    },
    /// What is remembered where it begins ([`mainstem_log::Partition::producer_state`]). Answered by
    /// [`CopyAnswer::Part`].
    ProducerState {
        /// From which byte on.
        position: u64,
    },
    /// What whoever copies it must know ([`mainstem_log::Partition::copy_facts`]). Answered by
    /// [`CopyAnswer::Part`].
    Facts {
        /// From which byte on.
        position: u64,
    },
    /// A chunk of its file ([`mainstem_log::Partition::read_chunk`]). Answered by
    /// [`CopyAnswer::Chunk`].
    Chunk {
        /// Its number.
        number: u32,
    },
    /// Whole batches of it, sealed, for a reader. Answered by [`CopyAnswer::Batches`] or
    /// [`CopyAnswer::TransactionalBatches`].
    Batches {
        /// From the batch on that holds this offset.
        from: Offset,
        /// The most bytes; a single batch may be longer.
        bytes_max: u32,
    },
    /// A record of it, sealed, by its timestamp ([`mainstem_log::Partition::find_in_segment`]).
    /// Answered by [`CopyAnswer::Found`].
    Time {
        /// Records below do not count.
        from: Offset,
        /// Which.
        sought: Sought,
    },
    /// It is to be copied from who asks, who has compacted others into it and has not asked metadata
    /// yet. Asked again until [`CopyAnswer::Staged`] says who has it, or a refusal that it failed.
    Stage(Compacted),
    /// The same is of no use any more: metadata did not take it. Answered by [`CopyAnswer::Staged`].
    Forget,
    /// From feature level 3 on: whether it is sound ([`mainstem_log::Partition::verify_copy`]). Answered by
    /// [`CopyAnswer::Staged`] if it is.
    Verify,
}

/// A compacted segment that metadata does not know.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compacted {
    /// Who has written it, in which life.
    pub by: Member,
    /// The version of that node's image: in one that is at least as new, every compacted segment that
    /// it had written before is named if it ever will be.
    pub image: u64,
    /// The offset of its first record.
    pub base: Offset,
    /// The offset after its last record.
    pub end: Offset,
    /// The lowest leader epoch of its batches.
    pub first_epoch: LeaderEpoch,
    /// The leader epoch of its last batches.
    pub epoch: LeaderEpoch,
    /// As [`mainstem_log::Replacement::digest`].
    pub digest: u128,
}

/// The answer to a [`CopyQuestion`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyAnswer {
    /// Whole batches, or none at the end.
    Batches {
        /// For a tail the log end of who answers, as far as it may say so; for a reader where to go
        /// on.
        end: Offset,
        /// The batches.
        batches: Bytes,
    },
    /// Batches for a reader, of which some were aborted. Transactions exist from feature level 2 on.
    TransactionalBatches {
        /// Where to go on.
        end: Offset,
        /// The transactions among them that the index of the segment lists.
        aborted: Vec<AbortedTransaction>,
        /// The batches.
        batches: Bytes,
    },
    /// For a reader, from feature level 3 on: the batches are corrupt, and no rebuild is about to repair them.
    Corrupt {
        /// The offset after them.
        end: Offset,
    },
    /// Some of what may be longer than a message.
    Part {
        /// The length of all of it.
        total: u64,
        /// The bytes from the position on that was asked for.
        bytes: Bytes,
    },
    /// A chunk.
    Chunk(Bytes),
    /// The record that was looked for, if there is one.
    Found(TimeFound),
    /// Who has all of a compacted segment, synced, or has verified its copy; nobody yet.
    Staged(Option<Member>),
}

// === impl CopyQuestion ===

impl CopyQuestion {
    /// Its bytes.
    pub fn encode(&self) -> Bytes {
        let kind = match self.asked {
            Asked::Tail { .. } => TAIL,
            Asked::ProducerState { .. } => PRODUCER_STATE,
            Asked::Facts { .. } => FACTS,
            Asked::Chunk { .. } => CHUNK,
            Asked::Batches { .. } => BATCHES,
            Asked::Time { sought, .. } => match sought {
                Sought::AtLeast(_) => AT_TIME,
                Sought::Highest => HIGHEST,
            },
            Asked::Stage(_) => STAGE,
            Asked::Forget => FORGET,
            Asked::Verify => VERIFY,
        };
        let mut body = Body::new(kind, 96);
        body.partition(self.partition);
        body.segment(self.segment);
        match self.asked {
            Asked::Tail {
                from,
                at,
                bytes_max,
            } => {
                body.member(from);
                body.offset(at);
                body.u32(bytes_max);
            }
            Asked::ProducerState { position } | Asked::Facts { position } => body.u64(position),
            Asked::Chunk { number } => body.u32(number),
            Asked::Batches { from, bytes_max } => {
                body.offset(from);
                body.u32(bytes_max);
            }
            Asked::Time { from, sought } => {
                body.offset(from);
                if let Sought::AtLeast(at_least) = sought {
                    body.timestamp(at_least);
                }
            }
            Asked::Stage(compacted) => {
                body.member(compacted.by);
                body.u64(compacted.image);
                body.offset(compacted.base);
                body.offset(compacted.end);
                body.epoch(compacted.first_epoch);
                body.epoch(compacted.epoch);
                body.u128(compacted.digest);
            }
            Asked::Forget | Asked::Verify => {}
        }
        body.done()
    }

    /// Reads it.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut fields, kind) = Fields::of(body)?;
        let (partition, segment) = (fields.partition()?, fields.segment()?);
        let asked = match kind {
            TAIL => Asked::Tail {
                from: fields.member()?,
                at: fields.offset()?,
                bytes_max: fields.u32()?,
            },
            PRODUCER_STATE => Asked::ProducerState {
                position: fields.u64()?,
            },
            FACTS => Asked::Facts {
                position: fields.u64()?,
            },
            CHUNK => Asked::Chunk {
                number: fields.u32()?,
            },
            BATCHES => Asked::Batches {
                from: fields.offset()?,
                bytes_max: fields.u32()?,
            },
            AT_TIME => Asked::Time {
                from: fields.offset()?,
                sought: Sought::AtLeast(fields.timestamp()?),
            },
            HIGHEST => Asked::Time {
                from: fields.offset()?,
                sought: Sought::Highest,
            },
            STAGE => Asked::Stage(Compacted {
                by: fields.member()?,
                image: fields.u64()?,
                base: fields.offset()?,
                end: fields.offset()?,
                first_epoch: fields.epoch()?,
                epoch: fields.epoch()?,
                digest: fields.u128()?,
            }),
            FORGET => Asked::Forget,
            VERIFY => Asked::Verify,
            unknown => return Err(WireError::Kind(unknown)),
        };
        fields.end(Self {
            partition,
            segment,
            asked,
        })
    }
}

// === impl CopyAnswer ===

impl CopyAnswer {
    /// Its bytes; what it carries has at most [`super::BATCHES_BYTES_MAX`].
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Batches { end, batches } => Self::encode_batches(*end, &[batches]),
            Self::TransactionalBatches {
                end,
                aborted,
                batches,
            } => Self::encode_transactional(*end, aborted, std::slice::from_ref(batches)),
            Self::Corrupt { end } => {
                let mut body = Body::new(CORRUPT, 8);
                body.offset(*end);
                body.done()
            }
            Self::Part { total, bytes } => {
                let mut body = Body::new(FACTS, 8 + bytes.len());
                body.u64(*total);
                body.slice(bytes);
                body.done()
            }
            Self::Chunk(bytes) => {
                let mut body = Body::new(CHUNK, bytes.len());
                body.slice(bytes);
                body.done()
            }
            Self::Found(found) => {
                let mut body = Body::new(AT_TIME, 17);
                body.bool(found.is_some());
                if let Some((offset, timestamp)) = found {
                    body.offset(*offset);
                    body.timestamp(*timestamp);
                }
                body.done()
            }
            Self::Staged(by) => {
                let mut body = Body::new(STAGE, 13);
                body.bool(by.is_some());
                if let Some(by) = by {
                    body.member(*by);
                }
                body.done()
            }
        }
    }

    /// The answer to a reader.
    pub fn encode_chunk(chunk: &Chunk) -> Bytes {
        match chunk.aborted.is_empty() {
            true => Self::encode_batches(chunk.next, &chunk.batches),
            false => Self::encode_transactional(chunk.next, &chunk.aborted, &chunk.batches),
        }
    }

    fn encode_transactional(end: Offset, aborted: &[AbortedTransaction], runs: &[Bytes]) -> Bytes {
        let bytes: usize = runs.iter().map(Bytes::len).sum();
        let mut body = Body::new(TRANSACTIONAL_BATCHES, 12 + size_of_val(aborted) + bytes);
        body.offset(end);
        body.length(aborted.len());
        for transaction in aborted {
            body.slice(&transaction.producer_id.0.to_le_bytes());
            body.offset(transaction.first_offset);
            body.offset(transaction.last_offset);
        }
        for run in runs {
            body.slice(run);
        }
        body.done()
    }

    /// [`Self::Batches`] of several runs of them.
    pub fn encode_batches<T: AsRef<[u8]>>(end: Offset, runs: &[T]) -> Bytes {
        let bytes: usize = runs.iter().map(|run| run.as_ref().len()).sum();
        let mut body = Body::new(BATCHES, 8 + bytes);
        body.offset(end);
        for run in runs {
            body.slice(run.as_ref());
        }
        body.done()
    }

    /// Reads it.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut fields, kind) = Fields::of(body)?;
        match kind {
            BATCHES => Ok(Self::Batches {
                end: fields.offset()?,
                batches: fields.rest(),
            }),
            TRANSACTIONAL_BATCHES => {
                let end = fields.offset()?;
                // Grows with the bytes that are there, not by the count.
                let mut aborted = Vec::new();
                for _ in 0..fields.u32()? {
                    aborted.push(AbortedTransaction {
                        producer_id: ProducerId(fields.i64()?),
                        first_offset: fields.offset()?,
                        last_offset: fields.offset()?,
                    });
                }
                let batches = fields.rest();
                Ok(Self::TransactionalBatches {
                    end,
                    aborted,
                    batches,
                })
            }
            CORRUPT => {
                let end = fields.offset()?;
                fields.end(Self::Corrupt { end })
            }
            FACTS => Ok(Self::Part {
                total: fields.u64()?,
                bytes: fields.rest(),
            }),
            CHUNK => Ok(Self::Chunk(fields.rest())),
            AT_TIME => {
                let found = match fields.bool()? {
                    true => Some((fields.offset()?, fields.timestamp()?)),
                    false => None,
                };
                fields.end(Self::Found(found))
            }
            STAGE => {
                let by = match fields.bool()? {
                    true => Some(fields.member()?),
                    false => None,
                };
                fields.end(Self::Staged(by))
            }
            unknown => Err(WireError::Kind(unknown)),
        }
    }
}
