//! Caches the newest records of partitions that have no replica on this node. One tail for each
//! partition serves all local readers, and one stream to each leader feeds the tails of all
//! partitions of that leader. Each tail has a task, which fills its [`cache`] through [`streams`].
//!
//! While no reader needs all records, the leader omits those that no MQTT subscriber of this node
//! wants ([`super::interest`]). Only [`Tail::read_partial`] returns such a partial chunk. To every
//! other read, the chunk's offsets are not cached.

mod cache;
mod streams;

use std::{
    collections::HashMap,
    pin::pin,
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use mainstem_env::{MemoryKind, MemoryShare};
use mainstem_record::{BrokerId, PartitionId};
use parking_lot::Mutex;

pub(super) use self::cache::{Demand, Tail, TailSubscription};
use self::streams::LeaderStreams;
use super::{
    Leader, Routing,
    interest::{Interest, TailAnswer},
    read_wire::ReadRequest,
};

/// The approximate limit on the total size of a gateway's tails. A gateway may follow every
/// partition of the cluster.
const GATEWAY_TAILS_BYTES_MAX: usize = 512 << 20;
/// The pause before a leader is looked up again.
const PAUSE: Duration = Duration::from_millis(50);
/// The interval at which an idle tail checks whether any reader is left.
pub(super) const IDLE: Duration = Duration::from_secs(30);

/// All tails of this node, and the streams that feed the tails.
#[derive(Default)]
pub(super) struct Tails {
    tails: Mutex<HashMap<PartitionId, Weak<Tail>>>,
    streams: LeaderStreams,
    pub(super) interest: Interest,
}

// === impl Tails ===

impl Tails {
    /// Returns the tail of a partition, and starts one if there is none.
    pub(super) fn tail(self: &Arc<Self>, routing: &Arc<Routing>, id: PartitionId) -> Arc<Tail> {
        let mut tails = self.tails.lock();
        if let Some(tail) = tails.get(&id).and_then(Weak::upgrade) {
            tail.is_wanted.store(true, Ordering::Relaxed);
            return tail;
        }
        let tail = Arc::new(Tail::new(id));
        tails.insert(id, Arc::downgrade(&tail));
        let running = run(routing.clone(), self.clone(), tail.clone());
        routing.node.spawn("partition tail", running);
        tail
    }

    /// Whether the leader should omit records from its next answer. The choice affects only the
    /// cost of reads, and not their results.
    fn may_filter(&self, routing: &Routing, tail: &Tail) -> bool {
        let image = routing.node.image();
        let Some(topic) = image.topic_by_id(tail.id.topic) else {
            return false;
        };
        // I-MQTT-14: the labels of a presence record lack the record's `$SYS` alias.
        let has_labels = !topic.internal && !topic.is_presence();
        has_labels
            && !tail.needs_all(routing.node.env.now())
            && self.interest.is_selective(&topic.name)
    }

    /// Returns the bytes that each tail may keep now. While the node's caches exceed their share, the
    /// tails together keep half of that share.
    fn tail_bytes_max(&self, routing: &Routing, caches: &MemoryShare) -> usize {
        let at_gateway = routing.node.is_gateway().then_some(GATEWAY_TAILS_BYTES_MAX);
        let pressed = (caches.excess() > 0).then(|| caches.bytes_max() / 2);
        let total = at_gateway.into_iter().chain(pressed).min();
        total.map_or(usize::MAX, |total| total / self.tails.lock().len().max(1))
    }

    /// Removes a tail without readers, and returns true if so. The check holds the lock under which
    /// readers arrive, so that no reader gets a tail that has ended.
    fn end_if_unread(&self, tail: &Arc<Tail>) -> bool {
        let mut tails = self.tails.lock();
        // One reference belongs to the tail's own task.
        let was_wanted = tail.is_wanted.swap(false, Ordering::Relaxed);
        let is_unread = Arc::strong_count(tail) == 1 && !was_wanted;
        if is_unread {
            tails.remove(&tail.id);
        }
        is_unread
    }
}

/// Waits for the leader's next answer. Returns `None` if no other node leads, or the leader fails or
/// is replaced.
async fn next_answer(
    routing: &Arc<Routing>,
    tails: &Arc<Tails>,
    tail: &Tail,
) -> Option<TailAnswer> {
    // The partition may move to this node, and is then read locally.
    let Leader::At(leader) = routing.leader(tail.id) else {
        return None;
    };
    let Some(ends) = tail.ends() else {
        let answer = routing.ask(leader, ReadRequest::Ends(tail.id)).await;
        return answer.map(TailAnswer::whole);
    };
    // A tail request may wait for records, so a separate call must show that the leader is back.
    if tail.detached_since().is_some() {
        routing.ask(leader, ReadRequest::Ends(tail.id)).await?;
        tail.note_attached();
    }
    let from = ends.committed_end;
    let is_filtered = tails.may_filter(routing, tail);
    tokio::select! {
        biased;
        answer = tails.streams.request(routing, leader, tail.id, from, is_filtered) => answer,
        Some(()) = until_replaced(routing, tail.id, leader) => None,
    }
}

/// Waits until a node other than `leader` leads the partition. A former leader that gets no metadata
/// would otherwise hold a tail's request, and wait for records that never come.
async fn until_replaced(routing: &Routing, id: PartitionId, leader: BrokerId) -> Option<()> {
    let current = || Some(routing.node.image().partition(id)?.active()?.leader);
    loop {
        let mut change = routing.access()?.waiting_readers.subscribe(id);
        if current().is_some_and(|current| current != leader) {
            return Some(());
        }
        // A closed channel signals a change too.
        let _ = change.changed().await;
    }
}

/// Follows one partition for as long as the tail has readers.
async fn run(routing: Arc<Routing>, tails: Arc<Tails>, tail: Arc<Tail>) {
    let leadership = || {
        let image = routing.node.image();
        let open = image.partition(tail.id)?.active()?;
        Some((open.leader, open.epoch, open.state))
    };
    let mut looked = routing.node.env.now();
    let mut memory = routing.node.env.memory().share(MemoryKind::Cache).lease();
    let mut asked_under = leadership();
    let mut step = pin!(next_answer(&routing, &tails, &tail));

    loop {
        let known = tail.ends();
        let answer = tokio::select! {
            biased;
            () = routing.node.stop.cancelled() => return,
            answer = routing.node.env.timeout(IDLE, &mut step) => answer,
        };

        // The same leader is not asked again, because a large answer may still be on its way.
        let is_pending = answer.is_err() && asked_under == leadership();
        match answer {
            Ok(Some(answer)) => {
                let is_first = known.is_none();
                tail.take(answer);
                if is_first {
                    routing.note_opened();
                }
            }
            Ok(None) => {
                if routing.node.is_gateway() && known.is_some() {
                    tail.note_detached(routing.node.env.now());
                }
                tokio::select! {
                    biased;
                    () = routing.node.stop.cancelled() => return,
                    () = routing.node.env.sleep(PAUSE) => {}
                }
            }
            Err(_) => {}
        }

        if !is_pending {
            asked_under = leadership();
            step.set(next_answer(&routing, &tails, &tail));
        }

        let bytes_max = tails.tail_bytes_max(&routing, memory.share());
        memory.set(tail.trim(bytes_max));

        // The first reader may still wait for the leader's answer without holding the tail, so the
        // check waits for `IDLE`.
        if routing.node.env.now().saturating_sub(looked) >= IDLE {
            if tails.end_if_unread(&tail) {
                return;
            }
            looked = routing.node.env.now();
        }
    }
}
