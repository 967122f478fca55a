//! The leader of a partition rejects the publishes and wills of a session's former owner (I-MQTT-5).
//!
//! Each publish and will carries the claim under which the sending node accepted it. Every node
//! applies all claims, and a leader admits only the claim that is current in the leader's own
//! table. So after admitting a publish of a new owner, the leader admits none of an earlier owner,
//! even after the session has ended. The table may be behind, so the leader brings the table up to
//! date:
//!
//! - before rejecting an append, whose claim may be newer than the table;
//! - after taking over from another leader, whose table may have been ahead.
//!
//! If the client's partition of `__mqtt_sessions` is offline then, the append is not admitted. The
//! sender fails the append, so that the appends of other clients are not held up
//! ([`Sessions::is_offline`]).
//!
//! Otherwise an append costs one lookup, and nothing is remembered of a client.
//!
//! The appends of a link carry the leader epoch of the link's checkpoint partition in place of a
//! claim. For links the metadata serves as the table, and is brought up to date on the same two
//! occasions.

use std::{collections::HashMap, sync::Arc};

use dashmap::DashMap;
use mainstem_broker_core::{
    core::leads_since,
    routing::wire::{Claim, Guard, GuardKind},
};
use mainstem_log::{AppendError, Partition};
use mainstem_record::{LeaderEpoch, PartitionId, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::{Sessions, owners::SessionsPartition};
use crate::{
    limits::{APPLY_WAIT, CATCH_UP_PAUSE, LOST_CLAIM_KEPT_FOR},
    links::LINK_CLIENT_PREFIX,
    session::state::SessionEntry,
};

/// The bookkeeping by which this node, as a partition leader, rejects publishes from nodes that no
/// longer own the publishing MQTT session.
#[derive(Default)]
pub(crate) struct Fences {
    /// The lock and state for checking session ownership before an append, for each partition that
    /// this node has led.
    gates: DashMap<PartitionId, Arc<tokio::sync::Mutex<FenceGate>>>,
    /// The term of each session claim that this node has lost while appends under the claim may be
    /// in flight, by client id.
    lost: Mutex<HashMap<Arc<str>, u32>>,
}

/// The state for rejecting appends of former session owners in one partition. Locked from the check
/// of an append until the append is enqueued, so that the log's order is the order of the checks.
#[derive(Default)]
struct FenceGate {
    /// The partition's leader epoch when session ownership was last checked for an append.
    epoch: Option<LeaderEpoch>,
    /// The partitions of `__mqtt_sessions` that this node must catch up on before trusting its
    /// session claims, because an earlier leader may have applied more.
    behind: Vec<PartitionIndex>,
    /// True if this node's metadata is known to be as new as that of the partition's earlier
    /// leaders, so that the metadata can decide which node runs a link.
    has_current_image: bool,
}

/// Checks that each publish of one batch comes from the node that owns the publishing session,
/// before the append to a partition that this node leads.
pub(crate) struct Fence<'a> {
    sessions: &'a Sessions,
    partition: &'a Partition,
    gate: Option<OwnedMutexGuard<FenceGate>>,
    /// The partitions of `__mqtt_sessions` that this node has already caught up on while checking
    /// this batch of publishes.
    complete: Vec<PartitionIndex>,
}

/// Whether the ownership claim that a publish `carried` is still the session's `present` claim. A
/// session that needed no claim gets term 1 from the same owner, so no claim matches term 1.
fn is_present(carried: Option<Claim>, present: Option<Claim>) -> bool {
    match carried {
        Some(_) => carried == present,
        None => present.is_none_or(|claim| claim.term == 1),
    }
}

// === impl SessionEntry ===

impl SessionEntry {
    /// Returns this node's proof of owning the session, which a partition's leader checks before
    /// appending the session's publishes and will.
    pub(crate) fn guard(&self) -> Guard {
        let state = self.state.lock();
        Guard {
            client: self.client_id.clone(),
            claim: state.committed_claim(),
            kind: GuardKind::Present,
        }
    }
}

impl crate::publish::SessionClaim for Arc<SessionEntry> {
    fn claim_guard(&self) -> Guard {
        self.guard()
    }
}

impl crate::publish::SessionClaim for Guard {
    fn claim_guard(&self) -> Guard {
        self.clone()
    }
}

// === impl Fence ===

impl<'a> Fence<'a> {
    pub(crate) fn new(sessions: &'a Sessions, partition: &'a Partition) -> Self {
        Self {
            sessions,
            partition,
            gate: None,
            complete: Vec::new(),
        }
    }

    /// Releases the partition's lock for ownership checks, so that other batches of publishes can
    /// be appended until this batch's next check.
    pub(crate) fn release(&mut self) {
        self.gate = None;
    }

    /// Succeeds if the sender of a publish still owns the session or link that `guard` names, so
    /// that the publish may be enqueued next.
    ///
    /// # Errors
    /// [`AppendError::InvalidProducerEpoch`] if the claim is superseded, and
    /// [`AppendError::NotLeader`] if this node cannot tell yet.
    pub(crate) async fn check(&mut self, guard: &Guard) -> Result<(), AppendError> {
        let sessions = self.sessions;
        let partition = self.partition;
        let mut gate = match self.gate.take() {
            Some(gate) => gate,
            None => sessions.gate(partition.id()).lock_owned().await,
        };
        let epoch = partition.epoch();
        if gate.epoch != Some(epoch) {
            sessions.begin_epoch(&mut gate, partition.id(), epoch);
        }

        if let Some(link) = guard.client.strip_prefix(LINK_CLIENT_PREFIX) {
            let checked = Box::pin(sessions.check_link_owner(&mut gate, link, guard.claim)).await;
            self.gate = Some(gate);
            return checked;
        }

        let part = sessions.owners.part_of(&guard.client);
        let present = || part.known.lock().claim(&guard.client);
        let gate = self.gate.insert(gate);
        if !gate.behind.contains(&part.index) && is_present(guard.claim, present()) {
            return Ok(());
        }

        // The second round also fetches the newest metadata, because a former leader of `part`
        // knows too little.
        for with_metadata in [false, true] {
            if self.complete.contains(&part.index) {
                break;
            }

            let catching_up = Box::pin(sessions.catch_up(part, &guard.client, with_metadata));
            let caught_up = sessions.core.env.timeout(APPLY_WAIT, catching_up).await;
            if !caught_up.map_err(|_| AppendError::NotLeader)? {
                let term = guard.claim.map_or(1, |claim| claim.term);
                if present().is_some_and(|claim| claim.term > term) {
                    return Err(AppendError::InvalidProducerEpoch);
                }
                // If the partition's only copy is unreadable, there is nothing to wait for.
                return if sessions.store.serves(guard.client.as_bytes()) {
                    Err(AppendError::NotLeader)
                } else {
                    Ok(())
                };
            }

            gate.behind.retain(|index| *index != part.index);
            if is_present(guard.claim, present()) {
                return Ok(());
            }
            self.complete.extend(with_metadata.then_some(part.index));
        }

        if is_present(guard.claim, present()) {
            Ok(())
        } else {
            Err(AppendError::InvalidProducerEpoch)
        }
    }
}

// === impl Sessions ===

impl Sessions {
    fn gate(&self, id: PartitionId) -> Arc<tokio::sync::Mutex<FenceGate>> {
        let gates = &self.fences.gates;
        if let Some(known) = gates.get(&id) {
            return known.clone();
        }
        if gates.len().is_power_of_two() {
            let image = self.core.image();
            gates.retain(|id, _| image.partition(*id).is_some());
        }
        gates.entry(id).or_default().clone()
    }

    /// Notes that a partition has reached leader `epoch`. If another node has led meanwhile, this
    /// node must catch up on session claims before accepting publishes.
    fn begin_epoch(&self, gate: &mut FenceGate, id: PartitionId, epoch: LeaderEpoch) {
        let image = self.core.image();
        let has_only_rolled = image.partition(id).is_some_and(|record| {
            let since = gate.epoch.unwrap_or(record.first_epoch);
            record.epoch() >= epoch && leads_since(record, self.core.me(), since)
        });
        if !has_only_rolled {
            gate.behind = self.owners.parts().iter().map(|part| part.index).collect();
            gate.has_current_image = false;
        }
        gate.epoch = Some(epoch);
    }

    /// Succeeds if the node in `claim` still runs the link, because no other node has led the
    /// partition of the link's checkpoint since the claim's epoch.
    async fn check_link_owner(
        &self,
        gate: &mut FenceGate,
        link: &str,
        claim: Option<Claim>,
    ) -> Result<(), AppendError> {
        let claim = claim.ok_or(AppendError::InvalidProducerEpoch)?;
        let since = LeaderEpoch(claim.term.cast_signed());
        let id = self
            .store
            .partition_id(self.store.partition_of(link.as_bytes()));

        let mut image = self.core.image();
        let is_behind = image
            .partition(id)
            .is_none_or(|partition| partition.epoch() < since);
        if is_behind || !gate.has_current_image {
            let newest = self
                .core
                .env
                .timeout(APPLY_WAIT, self.core.cluster_admin.newest_image())
                .await
                .ok()
                .and_then(Result::ok);
            image = newest.ok_or(AppendError::NotLeader)?;
            gate.has_current_image = true;
        }

        let record = image.partition(id).ok_or(AppendError::NotLeader)?;
        let mut later = record
            .segments
            .iter()
            .rev()
            .take_while(|segment| segment.epoch >= since);
        if later.any(|segment| segment.leader_member() != claim.owner) {
            return Err(AppendError::InvalidProducerEpoch);
        }
        Ok(())
    }

    /// Applies all committed records of `part`, the partition of `__mqtt_sessions` that has the
    /// client's session. Returns `false` if the partition is offline.
    async fn catch_up(&self, part: &SessionsPartition, client: &str, with_metadata: bool) -> bool {
        while self.store.serves(client.as_bytes()) && self.has_live_replica(part) {
            if (!with_metadata || self.core.cluster_admin.newest_image().await.is_ok())
                && self.owners.apply_committed(part).await.is_ok()
            {
                return true;
            }
            self.core.env.sleep(CATCH_UP_PAUSE).await;
        }
        false
    }

    /// Whether the partition of `__mqtt_sessions` that has the ownership claims on a client's
    /// session is offline, so that no node can read them.
    pub(crate) fn is_offline(&self, client: &str) -> bool {
        !self.has_live_replica(self.owners.part_of(client))
    }

    /// Whether a partition of `__mqtt_sessions` has a leader, or an electable replica, on a broker
    /// that is not fenced.
    fn has_live_replica(&self, part: &SessionsPartition) -> bool {
        let image = self.core.image();
        let record = image.partition(self.store.partition_id(part.index));
        let last = record.and_then(|record| record.segments.last());
        last.is_some_and(|last| {
            let eligible = last.isr.iter().chain(&last.elr).map(|member| member.broker);
            let mut brokers = eligible.chain([last.leader]);
            brokers.any(|id| image.brokers.get(&id).is_some_and(|broker| !broker.fenced))
        })
    }

    /// Returns the lowest term that this node may use in a new ownership claim on the client's
    /// session. Terms restart with each session, and a claim equal to a lost one would let the lost
    /// claim's appends pass.
    pub(crate) fn lowest_term(&self, client: &str) -> u32 {
        let lost = self.fences.lost.lock();
        lost.get(client).map_or(1, |term| term.saturating_add(1))
    }

    /// Remembers that this node has lost its claim of `term` on a client's session, so that new
    /// claims use higher terms for as long as appends under that term may be in flight.
    pub(crate) fn remember_lost(self: &Arc<Self>, client: &Arc<str>, term: u32) {
        self.fences.lost.lock().insert(client.clone(), term);
        let sessions = self.clone();
        let client = client.clone();
        self.core.spawn("mqtt lost claim", async move {
            let kept = sessions.core.env.sleep(LOST_CLAIM_KEPT_FOR);
            sessions.core.stop.run_until_cancelled(kept).await;
            let mut lost = sessions.fences.lost.lock();
            if lost.get(&client) == Some(&term) {
                lost.remove(&client);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::{net::SocketAddr, time::Duration};

    use mainstem_broker_core::{Caller, Protocol};
    use mainstem_metadata::TopicOrigin;

    use super::*;
    use crate::{Disconnect, SessionEvent, tests::cluster::Cluster};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn append_under_a_lost_claim_is_rejected_after_its_node_has_claimed_anew() {
        let cluster = Box::pin(Cluster::start()).await;
        let needs_claim = |node: &i32| {
            !cluster
                .connections(*node)
                .sessions
                .owners
                .needs_no_claim("d")
        };
        let node = (1..=3).find(needs_claim).expect("a node that claims");
        let (connections, other) = (cluster.connections(node), node % 3 + 1);
        let (env, limit) = (&connections.core.env, Duration::from_secs(20));
        let id = cluster.topic_of("t", node, TopicOrigin::Admin).await;
        let first = cluster.connect(node, "d", 0).await.session;
        let lost = first.entry.guard();
        let term = lost.claim.expect("a claim").term;

        // Another node takes the session without a release, as from a node that stalls.
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let caller = Caller::anonymous(Protocol::Mqtt, address, "d");
        let taker = cluster.connections(other);
        let taken = taker
            .lifecycle
            .take_session(&lost.client, term + 1, Some(&caller), None);
        assert!(taken.await.is_ok());
        let event = env.timeout(limit, first.next(1)).await;
        assert!(matches!(event, Ok(SessionEvent::TakenOver)));
        let second = cluster.connect(other, "d", 0).await.session;
        second.disconnect(Disconnect::LOST).await;
        let ended = async {
            while connections.sessions.owners.claim("d").is_some() {
                env.sleep(Duration::from_millis(10)).await;
            }
        };
        env.timeout(limit, ended).await.expect("the session ends");

        let third = cluster.connect(node, "d", 0).await.session;
        let present = third.entry.guard();
        let partition = connections.core.partitions.partition(id).expect("open");
        let mut fence = Fence::new(&connections.sessions, &partition);
        let rejected = Err(AppendError::InvalidProducerEpoch);
        assert_eq!(fence.check(&lost).await, rejected);
        assert_eq!(fence.check(&present).await, Ok(()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn append_of_a_link_is_admitted_only_from_the_leader_of_its_checkpoint() {
        let cluster = Box::pin(Cluster::start()).await;
        let connections = cluster.connections(1);
        let id = cluster.topic_of("t", 1, TopicOrigin::Admin).await;
        let partition = connections.core.partitions.partition(id).expect("open");
        let (store, image) = (&connections.sessions.store, connections.core.image());
        let record = image.partition(store.partition_id(store.partition_of(b"up")));
        let active = record.and_then(|it| it.active()).expect("a leader");
        for node in 1..=3 {
            let owner = cluster.connections(node).core.me();
            let term = active.epoch.0.cast_unsigned();
            let guard = Guard {
                client: "$link/up".into(),
                claim: Some(Claim { term, owner }),
                kind: GuardKind::Present,
            };
            let mut fence = Fence::new(&connections.sessions, &partition);
            let is_admitted = fence.check(&guard).await.is_ok();
            assert_eq!(is_admitted, owner == active.leader_member());
        }
    }
}
