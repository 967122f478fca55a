//! Joins the retained messages of a new subscription to the live messages (I-MQTT-8).
//!
//! A record is committed before its entry is written. If the record lies before the subscription's
//! live messages, only the entry can deliver the message, and only the partition's leader knows
//! whether an entry is still to come. So the subscriber's node asks the leaders once the
//! subscription is live. Each leader answers when the committed records have entries, and reports
//! how far `__mqtt_retained` must be applied to see those entries.
//!
//! ```text
//! MQTT_RETAINED call   version, partitions   -> version, unfinished partitions, ends of `__mqtt_retained`
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use mainstem_broker_core::{
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    codec::{self, Input, Output, Reader, Writer, layout},
    routing::Leader,
};
use mainstem_broker_mqtt_base::{
    PublishError,
    limits::{APPLY_WAIT, RETRY_PAUSE},
};
use mainstem_peers::Service;
use mainstem_record::{BrokerId, Offset, PartitionId, PartitionIndex};

use super::{
    Retained,
    store::{Written, raise},
};
use crate::limits::RETAINED_WAIT_MAX;

/// The format version of the request and the response.
const VERSION: u8 = 1;
/// The longest time that a leader waits for entries before answering another node.
const ANSWER_WAIT: Duration = Duration::from_secs(3);
/// The timeout of a call. Less than [`APPLY_WAIT`], so that the successor of a stalled leader is
/// asked too.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// The pause before a subscription asks again.
const ASK_AGAIN_AFTER: Duration = Duration::from_millis(50);

/// The answer of one or more leaders.
#[derive(Default)]
struct JoinAnswer {
    /// The partitions whose committed records may still lack entries.
    unfinished: Vec<PartitionId>,
    /// The ends of `__mqtt_retained` below which the entries of all other partitions lie.
    ends: Written,
}

/// The encoding of the ends of all partitions as a list of offsets, in the order of the indexes.
struct OffsetList;

layout! {
    struct JoinAnswer { unfinished, ends with OffsetList }
}

async fn reply(retained: Weak<Retained>, call: Incoming) -> Reply {
    let partitions = codec::decode(VERSION, &call.body).ok_or_else(malformed)?;
    let retained = retained.upgrade().ok_or_else(stopping)?;
    let answer = retained.answer(partitions, &["#"], ANSWER_WAIT).await;
    Ok(codec::encode(VERSION, &answer))
}

// === impl OffsetList ===

impl OffsetList {
    fn write(ends: &Written, writer: &mut Writer) {
        writer.put(&Vec::from_iter(ends.values()));
    }

    fn read(reader: &mut Reader<'_>) -> Option<Written> {
        let ends: Vec<Offset> = reader.get()?;
        Some((0..).map(PartitionIndex).zip(ends).collect())
    }
}

// === impl Retained ===

impl Retained {
    /// Starts answering the join calls of other nodes.
    pub(super) fn serve_joins(self: &Arc<Self>) {
        Endpoint::calls(Arc::downgrade(self), reply).serve(&self.core, Service::MQTT_RETAINED);
    }

    /// Waits until this node knows the retained messages of `filters` among the records that
    /// `partitions` have committed so far. Returns `false` if the wait fails or times out.
    pub async fn join(
        self: &Arc<Self>,
        filters: &[&str],
        partitions: BTreeSet<PartitionId>,
    ) -> bool {
        self.join_with(filters, filters, partitions).await
    }

    /// Like [`Retained::join`], but needs the deferred entries only of the filters `deferred`.
    /// Another node does not learn the filters, and stores all its entries.
    pub async fn join_with(
        self: &Arc<Self>,
        filters: &[&str],
        deferred: &[&str],
        partitions: BTreeSet<PartitionId>,
    ) -> bool {
        let mut left: Vec<PartitionId> = {
            let unanswered = self.unanswered.lock();
            partitions.difference(&unanswered).copied().collect()
        };
        let mut is_complete = left.len() == partitions.len();

        let env = &self.core.env;
        let mut ends = Written::new();
        let began = env.now();
        while !left.is_empty() {
            let answer = self.ask_leaders(left, deferred).await;
            raise(&mut ends, &answer.ends);

            // A failover is waited for only where retained messages are in use.
            let (marked, unmarked): (Vec<_>, Vec<_>) = answer
                .unfinished
                .into_iter()
                .partition(|id| self.is_marked(*id));
            left = marked;
            is_complete &= unmarked.is_empty();

            let waited = env.now().saturating_sub(began);
            if waited >= ANSWER_WAIT {
                self.stop_waiting_for(unmarked);
            }
            if waited >= APPLY_WAIT || self.core.stop.is_cancelled() {
                is_complete &= left.is_empty();
                self.stop_waiting_for(std::mem::take(&mut left));
            }
            if !left.is_empty() {
                env.sleep(ASK_AGAIN_AFTER).await;
            }
        }

        let indexes = self.indexes_of(filters);
        ends.retain(|index, _| indexes.contains(index));
        self.store.wait_for(ends).await && is_complete
    }

    /// For tests: acts as if the leader of a partition had stopped answering.
    #[doc(hidden)]
    pub fn lose_leader(&self, id: PartitionId) {
        self.unanswered.lock().insert(id);
    }

    /// For tests: acts as if that leader were back, and stored the entries of `records`: offsets, topics and payloads.
    #[doc(hidden)]
    pub async fn regain_leader(
        &self,
        id: PartitionId,
        records: &[(i64, &str, &str)],
    ) -> Result<(), PublishError> {
        for (offset, topic, payload) in records {
            let place = super::Place {
                is_certificate: false,
                partition: id,
                offset: Offset(*offset),
                timestamp: mainstem_record::TimestampMs(0),
            };
            let entry = super::records::Entry {
                payload: payload.as_bytes(),
                ..super::records::Entry::deletion(place)
            };
            let index = self.store.index_of(topic);
            let written = self.store.write_batch(index, entry.records(topic));
            written.await?;
        }
        self.unanswered.lock().remove(&id);
        Ok(())
    }

    fn is_marked(&self, id: PartitionId) -> bool {
        self.known_source(id)
            .is_some_and(|source| source.has_mark())
    }

    /// Stops subscriptions from waiting for `partitions`, until a leader answers for each partition
    /// again.
    fn stop_waiting_for(self: &Arc<Self>, mut partitions: Vec<PartitionId>) {
        partitions.retain(|id| self.unanswered.lock().insert(*id));
        if partitions.is_empty() || self.core.stop.is_cancelled() {
            return;
        }
        if let Some(id) = partitions.iter().find(|id| self.is_marked(**id)) {
            tracing::warn!(
                partition = %self.core.node.partition_name(*id),
                "timed out waiting for retained messages to be stored; a new subscription may get some late"
            );
        }

        let retained = self.clone();
        self.spawn_until_stop(async move {
            while !partitions.is_empty() {
                retained.core.env.sleep(RETRY_PAUSE).await;
                let unfinished = retained
                    .ask_leaders(partitions.clone(), &["#"])
                    .await
                    .unfinished;
                let mut unanswered = retained.unanswered.lock();
                for id in std::mem::replace(&mut partitions, unfinished) {
                    unanswered.remove(&id);
                }
                unanswered.extend(&partitions);
            }
        });
    }

    /// Asks each leader once.
    async fn ask_leaders(&self, partitions: Vec<PartitionId>, deferred: &[&str]) -> JoinAnswer {
        let mut all = JoinAnswer::default();
        let mut by_leader: BTreeMap<BrokerId, Vec<PartitionId>> = BTreeMap::new();
        for id in partitions {
            match self.core.routing.leader(id) {
                Leader::Here(_) => by_leader.entry(self.core.node_id()).or_default().push(id),
                Leader::At(leader) => by_leader.entry(leader).or_default().push(id),
                Leader::Nobody => all.unfinished.push(id),
                Leader::Unknown => {}
            }
        }

        let requests = by_leader
            .into_iter()
            .map(|(leader, led)| self.ask(leader, led, deferred));
        for answer in join_all(requests).await {
            all.unfinished.extend(answer.unfinished);
            raise(&mut all.ends, &answer.ends);
        }
        all
    }

    async fn ask(
        &self,
        leader: BrokerId,
        partitions: Vec<PartitionId>,
        deferred: &[&str],
    ) -> JoinAnswer {
        if leader == self.core.node_id() {
            return self.answer(partitions, deferred, RETAINED_WAIT_MAX).await;
        }
        let answer = self.call(leader, &partitions).await;
        answer.unwrap_or_else(|| JoinAnswer {
            unfinished: partitions,
            ends: Written::new(),
        })
    }

    async fn call(&self, leader: BrokerId, partitions: &[PartitionId]) -> Option<JoinAnswer> {
        let body = codec::encode(VERSION, partitions);
        let peers = self.core.routing.access()?.peers();
        let call = peers.call_when_free(leader, Service::MQTT_RETAINED, body, CALL_TIMEOUT);
        codec::decode(VERSION, &call.await.ok()?)
    }

    /// Answers a join as the leader, after waiting up to `limit` for the committed records to have
    /// entries.
    async fn answer(
        &self,
        partitions: Vec<PartitionId>,
        deferred: &[&str],
        limit: Duration,
    ) -> JoinAnswer {
        let core = &*self.core;
        let mut unfinished = Vec::new();
        let mut waits = Vec::new();
        for id in partitions {
            let Ok(partition) = core.partitions.led(id) else {
                unfinished.push(id);
                continue;
            };
            let source = self.known_source(id);
            if let Some(source) = source.filter(|source| !source.is_derived(core, &partition)) {
                waits.push(async move {
                    let end = partition.ends().committed_end;
                    let reached = core
                        .env
                        .timeout(limit, source.reach_for(core, end, deferred))
                        .await;
                    (!matches!(reached, Ok(true)) || !core.partitions.leads(id)).then_some(id)
                });
            }
        }

        unfinished.extend(join_all(waits).await.into_iter().flatten());
        let ends = self.store.known_ends();
        JoinAnswer { unfinished, ends }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};

    use super::*;

    #[test]
    fn golden_retained_join() {
        let mut golden = Golden::default();
        golden.pin(
            "call",
            &vec![PARTITION],
            |call| codec::encode(VERSION, call),
            |body| codec::decode(VERSION, body),
        );
        let answer = JoinAnswer {
            unfinished: vec![PARTITION],
            ends: (0..)
                .map(PartitionIndex)
                .zip([Offset(7), Offset(500)])
                .collect(),
        };
        golden.pin(
            "answer",
            &answer,
            |answer| codec::encode(VERSION, answer),
            |body| codec::decode(VERSION, body),
        );
        golden.check(env!("CARGO_MANIFEST_DIR"), "retained_join");
    }
}
