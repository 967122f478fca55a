//! Asks the leaders of partitions for their end offsets, in requests that callers share.
//!
//! A SUBSCRIBE needs the ends of all partitions of its topic, and a fleet sends thousands at once.
//! So at most one request to each leader is in flight, and all callers that arrive meanwhile share
//! the next one. No caller joins a request that has begun, because its answer could lack a record
//! that was acknowledged before the caller asked. A separate task makes the requests, so that a
//! caller that is cancelled strands no other.
//!
//! ```text
//! FETCH call   version, 7, partitions   -> version, the ends of each partition that is led there
//! ```

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use futures_util::future::try_join_all;
use mainstem_log::Ends;
use mainstem_peers::{CallError, Peers, Service};
use mainstem_record::{BrokerId, PartitionId};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::sync::watch;

use super::{CALL_TIMEOUT, Leader, Routing, wire::VERSION};
use crate::{
    codec::{self, Reader, Writer, layout},
    node::LocalNode,
};

const QUESTION: u8 = 7;
/// The most partitions in one call. A leader admits a call of this size however full its memory is.
const CALL_PARTITIONS_MAX: usize = 2048;

/// The ends of each partition of a request, in order. `None` if the node has not reported them.
type EndsList = Vec<Option<Ends>>;

/// This node's requests for the end offsets of partitions that other nodes lead.
pub(super) struct EndsRequests {
    node: Arc<LocalNode>,
    peers: Peers,
    /// The next request to each leader. A leader has an entry for as long as its task runs.
    next: Mutex<BTreeMap<BrokerId, SharedRequest>>,
}

/// A request to one leader, which callers may join until it begins.
#[derive(Default)]
struct SharedRequest {
    partitions: Vec<PartitionId>,
    /// The position of each partition in `partitions`.
    positions: FxHashMap<PartitionId, usize>,
    /// Each caller holds a receiver. The sender is dropped without a value if the request fails.
    answer: watch::Sender<EndsList>,
}

layout! {
    struct Ends { log_start, log_end, synced_end, committed_end, stable_end }
}

fn encode(partitions: &[PartitionId]) -> Bytes {
    codec::encode(VERSION, &(QUESTION, partitions))
}

/// Decodes the partitions. Returns `None` if the FETCH call asks a different question.
pub(super) fn decode(body: &[u8]) -> Option<Vec<PartitionId>> {
    if codec::decode(VERSION, body) != Some(QUESTION) {
        return None;
    }

    let (_, partitions): (u8, _) = codec::decode(VERSION, body)?;
    Some(partitions)
}

/// Answers the question. Only a partition's leader knows which records are acknowledged.
pub(super) fn answer(routing: &Routing, partitions: &[PartitionId]) -> Bytes {
    let ends: EndsList = partitions
        .iter()
        .map(|id| match routing.leader(*id) {
            Leader::Here(partition) => Some(partition.ends()),
            _ => None,
        })
        .collect();
    codec::encode(VERSION, &ends)
}

// === impl EndsRequests ===

impl EndsRequests {
    pub(super) fn new(node: Arc<LocalNode>, peers: Peers) -> Arc<Self> {
        Arc::new(Self {
            node,
            peers,
            next: Mutex::default(),
        })
    }

    /// Returns a partition's ends, from a request that begins after this call. Returns `None` if
    /// `leader` does not answer, or does not lead the partition.
    pub(super) async fn ask(self: &Arc<Self>, leader: BrokerId, id: PartitionId) -> Option<Ends> {
        let (mut answer, position) = self.join(leader, id);
        answer.changed().await.ok()?;

        let ends = answer.borrow();
        *ends.get(position)?
    }

    /// Adds a partition to the next request. Returns the request's answer, and the partition's
    /// position in that answer.
    fn join(
        self: &Arc<Self>,
        leader: BrokerId,
        id: PartitionId,
    ) -> (watch::Receiver<EndsList>, usize) {
        let mut next = self.next.lock();
        let has_task = next.contains_key(&leader);
        let request = next.entry(leader).or_default();
        let joined = (request.answer.subscribe(), request.add(id));
        drop(next);

        if !has_task {
            self.node.spawn("leader ends", self.clone().run(leader));
        }
        joined
    }

    /// Makes one request to `leader` after another, until no caller waits.
    async fn run(self: Arc<Self>, leader: BrokerId) {
        loop {
            // The other tasks of this round may need ends too.
            self.node.env.run_last().await;
            let Some(request) = self.begin(leader) else {
                return;
            };

            let answer = tokio::select! {
                biased;
                () = request.answer.closed() => continue,
                answer = self.call_all(leader, &request.partitions) => answer,
            };
            match answer {
                Ok(ends) => {
                    request.answer.send_replace(ends);
                }
                // The later callers have waited for the same silent connection. They fail too,
                // instead of also waiting for the next dial.
                Err(CallError::Lost) => {
                    self.next.lock().insert(leader, SharedRequest::default());
                }
                Err(error) => tracing::debug!(%leader, %error, "failed to get end offsets"),
            }
        }
    }

    /// Closes the next request to further callers, and returns it. Returns `None` if it has no
    /// callers, and then the leader's task must end.
    fn begin(&self, leader: BrokerId) -> Option<SharedRequest> {
        let mut next = self.next.lock();
        let request = next.remove(&leader)?;
        if request.partitions.is_empty() {
            return None;
        }

        next.insert(leader, SharedRequest::default());
        Some(request)
    }

    /// Makes the calls of one request, all at the same time.
    async fn call_all(
        &self,
        leader: BrokerId,
        partitions: &[PartitionId],
    ) -> Result<EndsList, CallError> {
        let calls = partitions
            .chunks(CALL_PARTITIONS_MAX)
            .map(|chunk| self.call(leader, chunk));
        Ok(try_join_all(calls).await?.concat())
    }

    async fn call(
        &self,
        leader: BrokerId,
        partitions: &[PartitionId],
    ) -> Result<EndsList, CallError> {
        let question = encode(partitions);
        let body = self
            .peers
            .call_when_free(leader, Service::FETCH, question, CALL_TIMEOUT)
            .await?;
        match codec::decode::<EndsList>(VERSION, &body) {
            Some(ends) if ends.len() == partitions.len() => Ok(ends),
            _ => Ok(vec![None; partitions.len()]),
        }
    }
}

// === impl SharedRequest ===

impl SharedRequest {
    /// Adds a partition unless the request has it already, and returns the partition's position.
    fn add(&mut self, id: PartitionId) -> usize {
        *self.positions.entry(id).or_insert_with(|| {
            self.partitions.push(id);
            self.partitions.len() - 1
        })
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};
    use mainstem_record::Offset;

    use super::*;

    #[test]
    fn golden_leader_ends() {
        let mut golden = Golden::default();
        golden.pin(
            "question",
            &vec![PARTITION, PARTITION],
            |partitions| encode(partitions),
            |body| decode(body),
        );

        let ends = Ends {
            log_start: Offset(1),
            log_end: Offset(300),
            synced_end: Offset(8),
            committed_end: Offset(7),
            stable_end: Offset(6),
        };
        golden.pin(
            "answer",
            &vec![Some(ends), None],
            |ends| codec::encode(VERSION, ends),
            |body| codec::decode(VERSION, body),
        );
        golden.check(env!("CARGO_MANIFEST_DIR"), "leader_ends");
    }
}
