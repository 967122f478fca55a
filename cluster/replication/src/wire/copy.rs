//! The messages of the copy service, which transfers:
//!
//! - tails of fenced segments (R24),
//! - whole sealed segments, for replicas that lack them (R33, R34),
//! - batches and timestamp lookups of sealed segments, for remote readers,
//! - compacted segments, which other replicas must hold before the metadata lists them.

use bytes::Bytes;
use mainstem_log::{AbortedTransaction, Chunk, Sought, TimeFound};
use mainstem_peers::{
    codec::{Decode, DecodeVariant, Encode, EncodeVariant, Input, Output},
    layout,
};
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId, SegmentId};

use super::{
    WireError,
    fields::{Reader, Rest, Writer, messages},
};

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
    /// Asks the receiver to verify its copy ([`mainstem_log::Partition::verify_copy`]).
    /// A sound copy is answered by [`CopyAnswer::Staged`].
    Verify,
    /// Requests a part of a chunk. Answered by [`CopyAnswer::Chunk`].
    ChunkSlice {
        number: u32,
        /// The byte position in the chunk.
        position: u32,
        bytes_max: u32,
    },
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
    /// Batches for a reader, of which some were aborted.
    TransactionalBatches {
        /// The next offset to read.
        end: Offset,
        /// The aborted transactions among the batches, from the segment's index.
        aborted: Vec<AbortedTransaction>,
        batches: Bytes,
    },
    /// For a reader: the batches are corrupt, and no rebuild is about to repair them.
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
    /// A chunk of the segment's file, or the requested part of one.
    Chunk(Bytes),
    /// The record that was looked for, if there is one.
    Found(TimeFound),
    /// The member that holds a compacted segment complete and synced, or that has verified its
    /// copy. `None` if the segment is not there yet.
    Staged(Option<Member>),
}

/// The encoding of a list of aborted transactions, to which [`super::SEGMENTS_MAX`] does not apply.
struct Unlimited;

messages!(CopyQuestion, CopyAnswer);

layout! {
    enum Asked {
        1 => Tail { from, at, bytes_max },
        2 => ProducerState { position },
        3 => Facts { position },
        4 => Chunk { number },
        5 => Batches { from, bytes_max },
        6 => Time { from, sought: Sought::AtLeast(timestamp) } as [from, timestamp],
        7 => Time { from, sought: Sought::Highest } as [from],
        8 => Stage(compacted),
        9 => Forget,
        12 => Verify,
        16 => ChunkSlice { number, position, bytes_max },
        17 => Time { from, sought: Sought::ArrivedSince(time) } as [from, time],
    } else kind => WireError::Kind(kind);
    struct Compacted { by, image, base, end, first_epoch, epoch, digest }
    enum CopyAnswer {
        3 => Part { total, bytes } as [total, bytes with Rest],
        4 => Chunk(bytes) as [bytes with Rest],
        5 => Batches { end, batches } as [end, batches with Rest],
        6 => Found(found),
        8 => Staged(by),
        10 => TransactionalBatches { end, aborted, batches }
            as [end, aborted with Unlimited, batches with Rest],
        11 => Corrupt { end },
    } else kind => WireError::Kind(kind);
    struct AbortedTransaction { producer_id, first_offset, last_offset }
}

impl Unlimited {
    fn write(aborted: &[AbortedTransaction], writer: &mut Writer) {
        writer.length(aborted.len());
        for transaction in aborted {
            writer.put(transaction);
        }
    }

    /// The list grows with the bytes that are present, and is not allocated from the untrusted count.
    fn read(reader: &mut Reader<'_>) -> Option<Vec<AbortedTransaction>> {
        let mut aborted = Vec::new();
        for _ in 0..reader.get::<u32>()? {
            aborted.push(reader.get()?);
        }
        Some(aborted)
    }
}

// === impl CopyQuestion ===

impl Encode<Writer> for CopyQuestion {
    fn encode_to(&self, writer: &mut Writer) {
        self.asked
            .encode_variant(&(self.partition, self.segment), writer);
    }
}

impl Decode<Reader<'_>> for CopyQuestion {
    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        let kind = reader.get()?;
        Some(Self {
            partition: reader.get()?,
            segment: reader.get()?,
            asked: Asked::decode_variant(kind, reader)?,
        })
    }
}

// === impl CopyAnswer ===

impl CopyAnswer {
    /// Encodes the answer to a reader.
    pub fn encode_chunk(chunk: &Chunk) -> Bytes {
        if chunk.aborted.is_empty() {
            return Self::encode_batches(chunk.next, &chunk.batches);
        }
        let header = Self::TransactionalBatches {
            end: chunk.next,
            aborted: chunk.aborted.clone(),
            batches: Bytes::new(),
        };
        header.encode_with_runs(&chunk.batches)
    }

    /// Encodes a [`Self::Batches`] from several runs of batches.
    pub fn encode_batches<T: AsRef<[u8]>>(end: Offset, runs: &[T]) -> Bytes {
        let batches = Bytes::new();
        Self::Batches { end, batches }.encode_with_runs(runs)
    }

    /// Encodes an answer without batches, and appends `runs` as its batches with one copy.
    fn encode_with_runs<T: AsRef<[u8]>>(&self, runs: &[T]) -> Bytes {
        let mut writer = Writer::new();
        writer.put(self);
        writer.reserve(runs.iter().map(|run| run.as_ref().len()).sum());
        for run in runs {
            writer.put_raw(run.as_ref());
        }
        writer.finish()
    }
}
