//! The messages that a filtered tail stream has in addition to those of `read_wire.rs`.
//!
//! ```text
//! to the leader     2, partition, from                                 a filtered tail request
//!                   3, shapes, toggled keys                            an update of the filter
//! from the leader   3, from, end, fingerprint, shapes, keys, response  a partial answer
//! ```

use bytes::Bytes;
use mainstem_record::{Offset, PartitionId};

use super::keys::{KEYS, Key, Omitted, SHAPES_MAX, Shape};
use crate::{
    codec::{self, Decode, Encode, Input, Output, Reader, Writer, layout, values},
    routing::read_wire::{Answer, TailResponse, decode_tail_request, encode_tail_request},
};

const FILTERED_REQUEST: u8 = 2;
const UPDATE: u8 = 3;
const PARTIAL_ANSWER: u8 = 3;

/// A message from a node without a replica to a leader.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::routing) enum TailMessage {
    /// Asks for a partition's committed records from an offset on.
    Request {
        partition: PartitionId,
        from: Offset,
        /// True if the leader may omit the records that the stream's filter does not want.
        is_filtered: bool,
    },
    Update(InterestUpdate),
}

/// A change of a stream's filter, which is empty at first.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::routing) struct InterestUpdate {
    /// The shapes that replace the former ones.
    pub(super) shapes: Vec<Shape>,
    /// The keys that are added if the filter lacks them, and removed otherwise.
    pub(super) toggled: Vec<Key>,
}

/// A leader's answer to a tail request.
#[derive(Debug)]
pub(in crate::routing) struct TailAnswer {
    pub(in crate::routing) answer: Answer,
    /// `None` if the answer has all records.
    pub(in crate::routing) omitted: Option<Omitted>,
}

values! {
    value, writer, reader;
    Shape => writer.u32(value.0), reader.u32().map(Shape);
    Key => writer.u32(value.0), reader.u32().filter(|key| *key < KEYS).map(Key);
}

layout! {
    struct InterestUpdate { shapes, toggled }
    struct Omitted { from, end, fingerprint, shapes, keys }
}

// === impl TailMessage ===

impl TailMessage {
    pub(in crate::routing) fn encode(&self) -> Bytes {
        match *self {
            Self::Request {
                partition,
                from,
                is_filtered: false,
            } => encode_tail_request(partition, from),
            Self::Request {
                partition, from, ..
            } => codec::encode(FILTERED_REQUEST, &(partition, from)),
            Self::Update(ref update) => codec::encode(UPDATE, update),
        }
    }

    pub(in crate::routing) fn decode(body: &[u8]) -> Option<Self> {
        if let Some(update) = codec::decode::<InterestUpdate>(UPDATE, body) {
            return (update.shapes.len() <= SHAPES_MAX).then_some(Self::Update(update));
        }
        let filtered: Option<(PartitionId, Offset)> = codec::decode(FILTERED_REQUEST, body);
        let (partition, from) = filtered.or_else(|| decode_tail_request(body))?;
        Some(Self::Request {
            partition,
            from,
            is_filtered: filtered.is_some(),
        })
    }
}

// === impl TailAnswer ===

impl TailAnswer {
    /// Creates an answer from which nothing is omitted.
    pub(in crate::routing) fn whole(answer: Answer) -> Self {
        Self {
            answer,
            omitted: None,
        }
    }

    pub(in crate::routing) fn encode(self, partition: PartitionId) -> Bytes {
        let answer = Some(self.answer);
        let response = TailResponse { partition, answer }.encode();
        let Some(omitted) = self.omitted else {
            return response;
        };
        let mut writer = Writer::new(PARTIAL_ANSWER);
        writer.put(&omitted).raw(&response);
        writer.finish()
    }
}

/// Decodes a leader's message into the partition and the answer. The answer is `None` if that node
/// does not lead the partition.
pub(in crate::routing) fn decode_tail_answer(
    body: &Bytes,
) -> Option<(PartitionId, Option<TailAnswer>)> {
    let Some(mut reader) = Reader::versioned(body, PARTIAL_ANSWER) else {
        let response = TailResponse::decode(body)?;
        return Some((response.partition, response.answer.map(TailAnswer::whole)));
    };
    let omitted: Omitted = reader.get()?;
    let response = TailResponse::decode(&body.slice_ref(reader.rest()))?;
    let answer = response.answer?;
    let is_valid = omitted.keys.is_sorted() && omitted.end == answer.next;
    let omitted = Some(omitted);
    is_valid.then_some((response.partition, Some(TailAnswer { answer, omitted })))
}

#[cfg(test)]
mod tests {
    use mainstem_log::Ends;
    use mainstem_peers::golden::{Golden, PARTITION};

    use super::*;

    #[test]
    fn tail_messages_keep_their_bytes() {
        let mut golden = Golden::default();
        let shapes = vec![Shape::ANY, Shape::FIRST_LEVEL];
        let keys = vec![Key(1), Key(KEYS - 1)];
        let request = TailMessage::Request {
            partition: PARTITION,
            from: Offset(2),
            is_filtered: true,
        };
        let update = TailMessage::Update(InterestUpdate {
            shapes: shapes.clone(),
            toggled: keys.clone(),
        });
        for (name, message) in [("request", request), ("update", update)] {
            golden.pin(name, &message, TailMessage::encode, |body| {
                TailMessage::decode(body)
            });
        }

        let ends = Ends {
            log_start: Offset(1),
            log_end: Offset(9),
            synced_end: Offset(8),
            committed_end: Offset(7),
            stable_end: Offset(7),
        };
        let omitted = Omitted {
            from: Offset(2),
            end: Offset(5),
            fingerprint: 3,
            shapes,
            keys,
        };
        let partial = TailAnswer {
            answer: Answer::empty(ends, omitted.end),
            omitted: Some(omitted),
        };
        golden.pin_body(
            "partial",
            &partial.encode(PARTITION),
            |body| match decode_tail_answer(body) {
                Some((partition, Some(answer))) => Ok(answer.encode(partition)),
                _ => Err(String::new()),
            },
        );
        golden.check(env!("CARGO_MANIFEST_DIR"), "partial_tails");
    }
}
