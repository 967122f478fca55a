//! Finds the range of a partition that may hold QoS 2 publishes whose duplicates the leader does
//! not recognise.
//!
//! ```text
//! FETCH call   version, 5, partition, timestamp   -> an answer without records (`read_wire.rs`)
//! ```
//!
//! The range reaches from the answer's `next` to the answer's committed end. A `next` above that
//! end means that no session was evicted.

use std::ops::Range;

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_log::Sought;
use mainstem_peers::Service;
use mainstem_record::{Offset, PartitionId, TimestampMs};

use super::{CALL_TIMEOUT, Leader, Routing, read_wire::Answer, wire::VERSION};
use crate::codec;

const QUESTION: u8 = 5;

fn encode(id: PartitionId, since: TimestampMs) -> Bytes {
    codec::encode(VERSION, &(QUESTION, (id, since)))
}

/// Decodes the partition and the time. Returns `None` if the FETCH call asks a different question.
pub(super) fn decode(body: &[u8]) -> Option<(PartitionId, TimestampMs)> {
    let (kind, question): (u8, _) = codec::decode(VERSION, body)?;
    (kind == QUESTION).then_some(question)
}

impl Routing {
    /// Returns the offsets that may hold such publishes from `since` on. No such publish lies below
    /// the range. The range is `0..0` unless the leader has evicted sessions. Returns `None` if the
    /// leader cannot answer now.
    pub fn evicted_qos2(
        &self,
        id: PartitionId,
        since: TimestampMs,
    ) -> BoxFuture<'_, Option<Range<Offset>>> {
        Box::pin(async move {
            let answer = if let Leader::At(leader) = self.leader(id) {
                let peers = self.access()?.peers();
                let call =
                    peers.call_when_free(leader, Service::FETCH, encode(id, since), CALL_TIMEOUT);
                Answer::decode(&call.await.ok()?)?
            } else {
                self.evicted_qos2_here(id, since).await?
            };
            Some(if answer.next <= answer.ends.committed_end {
                answer.next..answer.ends.committed_end
            } else {
                Offset::ZERO..Offset::ZERO
            })
        })
    }

    /// Answers [`Self::evicted_qos2`] locally. Returns `None` unless this node leads the partition.
    pub(super) async fn evicted_qos2_here(
        &self,
        id: PartitionId,
        since: TimestampMs,
    ) -> Option<Answer> {
        let Leader::Here(partition) = self.leader(id) else {
            return None;
        };
        let ends = partition.ends();
        let from = if partition.may_have_evicted_qos2() {
            self.offset_in(&partition, Sought::ArrivedSince(since))
                .await?
                .min(ends.committed_end)
        } else {
            ends.committed_end.next()
        };
        Some(Answer::empty(ends, from))
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};

    use super::*;

    #[test]
    fn golden_evicted_qos2() {
        let encode = |question: &(PartitionId, TimestampMs)| encode(question.0, question.1);
        let mut golden = Golden::default();
        golden.pin("question", &(PARTITION, TimestampMs(1)), encode, |body| {
            decode(body)
        });
        golden.check(env!("CARGO_MANIFEST_DIR"), "evicted_qos2");
    }
}
