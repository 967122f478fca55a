//! The messages of the copy service, which transfers:
//!
//! - tails of fenced segments (R24),
//! - whole sealed segments, for replicas that lack them (R33, R34),
//! - batches and timestamp lookups of sealed segments, for remote readers,
//! - compacted segments, which other replicas must hold before the metadata lists them.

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

/// A request about one segment that another broker holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyQuestion {
    pub partition: PartitionId,
    pub segment: SegmentId,
    pub asked: Asked,
}

/// The operation of a [`CopyQuestion`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    /// Requests the batches after a fenced broker's log end. Answered by [`CopyAnswer::Batches`].
    Tail {
        /// The incarnation of the source, which must be fenced too.
        from: Member,
        /// The first offset to return.
        at: Offset,
        /// The most bytes of batches; a single batch may be longer.
        bytes_max: u32,
    },
    /// Requests the producer state at the segment's base offset
    /// ([`mainstem_log::Partition::producer_state`]). Answered by [`CopyAnswer::Part`].
    ProducerState {
        /// The byte position of the part.
        position: u64,
    },
    /// Requests the facts that a copy of the segment needs
    /// ([`mainstem_log::Partition::copy_facts`]). Answered by [`CopyAnswer::Part`].
    Facts {
        /// The byte position of the part.
        position: u64,
    },
    /// Requests a chunk of the segment's file ([`mainstem_log::Partition::read_chunk`]). Answered
    /// by [`CopyAnswer::Chunk`].
    Chunk { number: u32 },
    /// Requests whole batches of a sealed segment, for a reader. Answered by
    /// [`CopyAnswer::Batches`] or [`CopyAnswer::TransactionalBatches`].
    Batches {
        /// An offset in the first batch to return.
        from: Offset,
        /// The most bytes; a single batch may be longer.
        bytes_max: u32,
    },
    /// Looks up a record of a sealed segment by timestamp
    /// ([`mainstem_log::Partition::find_in_segment`]). Answered by [`CopyAnswer::Found`].
    Time {
        /// The lowest offset to consider.
        from: Offset,
        sought: Sought,
    },
    /// Asks the receiver to copy a compacted segment from the sender, which has not proposed the
    /// segment yet. The sender repeats the request until [`CopyAnswer::Staged`] names the receiver,
    /// or a rejection reports that the copy has failed.
    Stage(Compacted),
    /// Asks the receiver to discard a staged segment that the metadata did not accept. Answered by
    /// [`CopyAnswer::Staged`].
    Forget,
    /// Asks the receiver to verify its copy ([`mainstem_log::Partition::verify_copy`]), from
    /// feature level 3. A sound copy is answered by [`CopyAnswer::Staged`].
    Verify,
}

/// A compacted segment that the metadata does not list yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compacted {
    /// The broker incarnation that wrote the segment.
    pub by: Member,
    /// The version of the writer's image. An image that is at least as new lists every earlier
    /// compacted segment of the writer that will ever be listed.
    pub image: u64,
    /// The offset of the first record.
    pub base: Offset,
    /// The offset after the last record.
    pub end: Offset,
    /// The lowest leader epoch of the batches.
    pub first_epoch: LeaderEpoch,
    /// The leader epoch of the last batches.
    pub epoch: LeaderEpoch,
    /// The digest, as in [`mainstem_log::Replacement::digest`].
    pub digest: u128,
}

/// The answer to a [`CopyQuestion`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CopyAnswer {
    /// Whole batches, or none at the end.
    Batches {
        /// For a tail, the source's log end as far as it may be reported. For a reader, the next
        /// offset to read.
        end: Offset,
        batches: Bytes,
    },
    /// Batches for a reader, of which some were aborted. Transactions exist from feature level 2 on.
    TransactionalBatches {
        /// The next offset to read.
        end: Offset,
        /// The aborted transactions among the batches, from the segment's index.
        aborted: Vec<AbortedTransaction>,
        batches: Bytes,
    },
    /// For a reader, from feature level 3 on: the batches are corrupt, and no rebuild is about to repair them.
    Corrupt {
        /// The offset after the corrupt batches.
        end: Offset,
    },
    /// A part of a value that may be longer than one message.
    Part {
        /// The length of the whole value.
        total: u64,
        /// The bytes from the requested position on.
        bytes: Bytes,
    },
    /// A chunk of the segment's file.
    Chunk(Bytes),
    /// The record that was looked for, if there is one.
    Found(TimeFound),
    /// The member that holds a compacted segment complete and synced, or that has verified its
    /// copy. `None` if the segment is not there yet.
    Staged(Option<Member>),
}

// === impl CopyQuestion ===

impl CopyQuestion {
    /// Encodes the request.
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

    /// Decodes a request.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut fields, kind) = Fields::of(body)?;
        let partition = fields.partition()?;
        let segment = fields.segment()?;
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
    /// Encodes the answer, whose payload must be at most [`super::BATCHES_BYTES_MAX`].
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

    /// Encodes the answer to a reader.
    pub fn encode_chunk(chunk: &Chunk) -> Bytes {
        if chunk.aborted.is_empty() {
            Self::encode_batches(chunk.next, &chunk.batches)
        } else {
            Self::encode_transactional(chunk.next, &chunk.aborted, &chunk.batches)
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

    /// Encodes a [`Self::Batches`] from several runs of batches.
    pub fn encode_batches<T: AsRef<[u8]>>(end: Offset, runs: &[T]) -> Bytes {
        let bytes: usize = runs.iter().map(|run| run.as_ref().len()).sum();
        let mut body = Body::new(BATCHES, 8 + bytes);
        body.offset(end);
        for run in runs {
            body.slice(run.as_ref());
        }
        body.done()
    }

    /// Decodes an answer.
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
                // The list grows with the bytes that are present, and is not allocated from the
                // untrusted count.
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
                let found = if fields.bool()? {
                    Some((fields.offset()?, fields.timestamp()?))
                } else {
                    None
                };
                fields.end(Self::Found(found))
            }
            STAGE => {
                let by = if fields.bool()? {
                    Some(fields.member()?)
                } else {
                    None
                };
                fields.end(Self::Staged(by))
            }
            unknown => Err(WireError::Kind(unknown)),
        }
    }
}
