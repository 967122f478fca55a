//! The messages between nodes for reads. The messages are big-endian and versioned, and decoding
//! treats them as untrusted.
//!
//! ```text
//! FETCH call     version, 0, partition                         -> version, answer
//!                version, 1, partition, from, most bytes       -> version, answer
//!                version, 2, the same for `read_committed`     -> version, answer
//!                version, 3, partition, timestamp              -> version, answer
//!                version, 4, partition                         -> version, committed end, open transactions
//!                version, 16, partition, time of arrival       -> version, answer
//! FETCH stream   version, partition, from (a tail request)     -> version, partition, found, answer
//! answer         ends, next, [stable end, aborted transactions,] records
//! ```
//!
//! A tail request is answered once: when there are records after `from`, or when this node does not
//! lead the partition. So at most one answer for each partition is in flight.
//!
//! The fields in brackets belong to version 2, which is sent only if those fields carry
//! information. Each transaction in the answer to question 4 is a producer id and a first offset.

use bytes::{Bytes, BytesMut};
use mainstem_log::{AbortedTransaction, Chunk, Ends};
use mainstem_record::{Batches, Offset, PartitionId, TimestampMs};

use super::wire::VERSION;
use crate::{
    Isolation,
    codec::{self, Input, Output, Reader, Writer, layout},
};

/// The version of an answer with transactions.
const TRANSACTIONS_VERSION: u8 = 2;

/// A question about committed records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReadRequest {
    Ends(PartitionId),
    /// The answer's `next` is the result of [`super::Routing::leader_offset_at`] for this time.
    OffsetAt(PartitionId, TimestampMs),
    /// The answer's `next` is the result of [`super::Routing::arrived_since`] for this time.
    ArrivedSince(PartitionId, TimestampMs),
    /// This request has a separate answer format: see [`super::open_transactions`].
    OpenTransactions(PartitionId),
    Read {
        partition: PartitionId,
        from: Offset,
        bytes_max: u32,
        isolation: Isolation,
    },
}

/// The answer to a read request: a partition's end offsets, and some records.
#[derive(Debug, Clone)]
pub(crate) struct Answer {
    pub(crate) ends: Ends,
    /// The offset of the next read.
    pub(crate) next: Offset,
    /// Whole batches.
    pub(crate) batches: Bytes,
    /// The aborted transactions among the batches. Only a `read_committed` read has any.
    pub(crate) aborted: Vec<AbortedTransaction>,
}

/// The response to a tail request.
#[derive(Debug, Clone)]
pub(crate) struct TailResponse {
    pub(crate) partition: PartitionId,
    /// `None` if the answering node does not lead the partition.
    pub(crate) answer: Option<Answer>,
}

layout! {
    enum ReadRequest {
        0 => Ends(partition),
        1 => Read { partition, from, bytes_max, isolation: Isolation::ReadUncommitted }
            as [partition, from, bytes_max],
        2 => Read { partition, from, bytes_max, isolation: Isolation::ReadCommitted }
            as [partition, from, bytes_max],
        3 => OffsetAt(partition, at_least),
        4 => OpenTransactions(partition),
        16 => ArrivedSince(partition, since),
    }
    struct AbortedTransaction { producer_id, first_offset, last_offset }
}

// === impl ReadRequest ===

impl ReadRequest {
    /// The partition that the request is about.
    pub(crate) fn partition(self) -> PartitionId {
        match self {
            Self::Ends(partition)
            | Self::OffsetAt(partition, _)
            | Self::ArrivedSince(partition, _)
            | Self::OpenTransactions(partition)
            | Self::Read { partition, .. } => partition,
        }
    }

    pub(crate) fn encode(self) -> Bytes {
        codec::encode(VERSION, &self)
    }

    pub(crate) fn decode(body: &[u8]) -> Option<Self> {
        codec::decode(VERSION, body)
    }
}

/// Encodes a tail request, which asks for a partition's committed records from an offset on.
pub(crate) fn encode_tail_request(partition: PartitionId, from: Offset) -> Bytes {
    codec::encode(VERSION, &(partition, from))
}

pub(crate) fn decode_tail_request(body: &[u8]) -> Option<(PartitionId, Offset)> {
    codec::decode(VERSION, body)
}

// === impl Answer ===

impl Answer {
    /// Creates an answer without records.
    pub(crate) fn empty(ends: Ends, next: Offset) -> Self {
        Self {
            ends,
            next,
            batches: Bytes::new(),
            aborted: Vec::new(),
        }
    }

    /// Creates an answer with the records of `chunk`.
    pub(crate) fn of_chunk(ends: Ends, chunk: Chunk) -> Self {
        let batches = match chunk.batches.as_slice() {
            [one] => one.clone(),
            many => {
                let mut joined = BytesMut::with_capacity(chunk.bytes);
                many.iter().for_each(|run| joined.extend_from_slice(run));
                joined.freeze()
            }
        };
        Self {
            ends,
            next: chunk.next,
            batches,
            aborted: chunk.aborted,
        }
    }

    fn version(&self) -> u8 {
        if self.ends.stable_end == self.ends.committed_end && self.aborted.is_empty() {
            VERSION
        } else {
            TRANSACTIONS_VERSION
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(self.version());
        self.write(&mut writer);
        writer.finish()
    }

    /// The batches share the memory of `body`.
    pub(crate) fn decode(body: &Bytes) -> Option<Self> {
        let (mut reader, version) = open_answer(body)?;
        Self::read(&mut reader, body, version)
    }

    fn write(&self, writer: &mut Writer) {
        let Ends {
            log_start,
            log_end,
            synced_end,
            committed_end,
            stable_end,
        } = self.ends;
        for offset in [log_start, log_end, synced_end, committed_end, self.next] {
            writer.offset(offset);
        }
        if self.version() == TRANSACTIONS_VERSION {
            writer.put(&stable_end).put(&self.aborted);
        }
        writer.raw(&self.batches);
    }

    fn read(reader: &mut Reader<'_>, body: &Bytes, version: u8) -> Option<Self> {
        let mut ends = Ends {
            log_start: reader.offset()?,
            log_end: reader.offset()?,
            synced_end: reader.offset()?,
            committed_end: reader.offset()?,
            stable_end: Offset::ZERO,
        };
        let next = reader.offset()?;

        let mut aborted = Vec::new();
        ends.stable_end = ends.committed_end;
        if version == TRANSACTIONS_VERSION {
            ends.stable_end = reader.offset()?;
            aborted = reader.get()?;
        }

        let batches = body.slice_ref(reader.rest());
        // Readers expect whole batches.
        let is_whole = Batches::new(batches.clone()).all(|batch| batch.is_ok());
        is_whole.then_some(Self {
            ends,
            next,
            batches,
            aborted,
        })
    }

    /// Converts the answer to the form that a local read returns.
    pub(crate) fn into_chunk(self) -> Chunk {
        Chunk {
            bytes: self.batches.len(),
            batches: if self.batches.is_empty() {
                Vec::new()
            } else {
                vec![self.batches]
            },
            next: self.next,
            from_cache: false,
            aborted: self.aborted,
        }
    }
}

// === impl TailResponse ===

impl TailResponse {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(self.answer.as_ref().map_or(VERSION, Answer::version));
        writer.partition(self.partition);
        writer.optional(self.answer.as_ref(), |w, answer| answer.write(w));
        writer.finish()
    }

    pub(crate) fn decode(body: &Bytes) -> Option<Self> {
        let (mut reader, version) = open_answer(body)?;
        Some(Self {
            partition: reader.partition()?,
            answer: reader.optional(|r| Answer::read(r, body, version))?,
        })
    }
}

/// Returns a reader positioned after the version of an answer, and that version.
fn open_answer(body: &[u8]) -> Option<(Reader<'_>, u8)> {
    let mut reader = Reader::new(body);
    let version = reader.u8()?;
    matches!(version, VERSION | TRANSACTIONS_VERSION).then_some((reader, version))
}

#[cfg(test)]
mod tests {
    use mainstem_record::ProducerId;

    use super::*;

    #[test]
    fn answer_has_version_1_unless_it_reports_transactions() {
        let aborted = AbortedTransaction {
            producer_id: ProducerId(7),
            first_offset: Offset(1),
            last_offset: Offset(3),
        };
        for (stable, aborted, version) in [(9, vec![], 1), (5, vec![], 2), (9, vec![aborted], 2)] {
            let ends = Ends {
                log_start: Offset(0),
                log_end: Offset(11),
                synced_end: Offset(10),
                committed_end: Offset(9),
                stable_end: Offset(stable),
            };
            let mut answer = Answer::empty(ends, Offset(4));
            answer.aborted = aborted;
            let body = answer.encode();
            assert_eq!(body.first(), Some(&version));
            let decoded = Answer::decode(&body).expect("decodes");
            assert_eq!((decoded.ends, decoded.aborted), (ends, answer.aborted));
            assert!(Answer::decode(&body.slice(..body.len() - 1)).is_none());
        }
    }
}
