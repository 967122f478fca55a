//! Notices that this node may have missed time, and catches up with the other nodes.
//!
//! All clocks of a paused virtual machine stand still, so none of them shows the pause. The other
//! nodes close their connections to a silent node, though. So whenever a connection to another node
//! begins or ends, this node compares the clocks, and work that needs the time waits for the result.
//! Nothing is sent on a new connection before that wait has begun.
//!
//! The comparison takes one round trip if a majority of the voters answers and no node is ahead.
//! Otherwise the node waits for every answer, up to a limit. If most of the other running nodes
//! that answer are well ahead, the node takes their time. That needs no majority of the voters or
//! of the hosts, because a pause only ever leaves a node behind. If no node answers, the node goes
//! on with its own time, and compares again as soon as a connection begins. A single node never
//! waits.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::Env;
use mainstem_metadata::Metadata;
use mainstem_peers::{ConnectionEvents, Peers};
use tokio::sync::Notify;

use crate::{
    ClusterClock,
    agreement::{self, Reading},
    exchange::Round,
};

/// The longest wait for the clocks of other nodes. The node then goes on with the answers it has.
const COMPARISON_MAX: Duration = Duration::from_secs(2);
/// The longest time for which work waits, if one comparison follows another.
pub(crate) const HOLD_MAX: Duration = Duration::from_secs(3);
/// The pause between two readings while this node's metadata lacks a step that others have taken.
const STEP_PAUSE: Duration = Duration::from_millis(100);

/// Whether this node's connections have changed since its clock was last compared.
pub(crate) struct ContactGap {
    events: ConnectionEvents,
    /// The count of `events` at which the last finished comparison began.
    compared: AtomicU64,
    closing: Notify,
}

/// The task that closes each [`ContactGap`] by a comparison of the clocks.
pub(crate) struct CatchUp {
    pub(crate) host: Env,
    pub(crate) clock: Arc<ClusterClock>,
    pub(crate) peers: Peers,
    pub(crate) metadata: Metadata,
    pub(crate) gap: Arc<ContactGap>,
}

// === impl ContactGap ===

impl ContactGap {
    pub(crate) fn new(peers: &Peers) -> Self {
        Self {
            events: peers.connection_events(),
            compared: AtomicU64::new(0),
            closing: Notify::new(),
        }
    }

    pub(crate) fn is_open(&self) -> bool {
        self.events.count() > self.compared.load(Ordering::Acquire)
    }

    pub(crate) async fn closed(&self) {
        loop {
            let closing = self.closing.notified();
            if !self.is_open() {
                return;
            }
            closing.await;
        }
    }

    fn close_up_to(&self, events: u64) {
        self.compared.store(events, Ordering::Release);
        self.closing.notify_waiters();
    }
}

// === impl CatchUp ===

impl CatchUp {
    pub(crate) async fn run(self) {
        let mut changes = self.peers.changes();
        while self.gap.is_open() || changes.changed().await.is_ok() {
            if !self.gap.is_open() {
                continue;
            }
            let events = self.gap.events.count();
            self.compare().await;
            self.gap.close_up_to(events);
        }
    }

    /// Joins the other nodes if their time is ahead.
    async fn compare(&self) {
        let deadline = self.host.now() + COMPARISON_MAX;
        loop {
            let others = self.read_others(deadline).await;
            let steps = self.clock.settled().map_or(0, |(_, steps)| steps);
            if let Some(origin_ms) = agreement::after_gap(self.clock.origin_ms(), &others, steps) {
                return self.clock.join(origin_ms, steps);
            }
            let is_current = others.iter().all(|other| other.steps <= steps);
            if is_current || self.host.now() + STEP_PAUSE >= deadline {
                return;
            }
            self.host.sleep(STEP_PAUSE).await;
        }
    }

    /// Reads clocks until a majority of the voters has confirmed this node's time. If any node is
    /// ahead, all answers are awaited, so that the others can overrule that node.
    async fn read_others(&self, deadline: Duration) -> Vec<Reading> {
        let members = self.metadata.status().members;
        let mut round = Round::start(&self.host, &self.peers, &self.clock, members);
        let reading = async {
            while round.next().await.is_some() {
                let is_confirmed = agreement::confirm(self.clock.origin_ms(), &round.readings);
                if is_confirmed && round.has_majority() {
                    break;
                }
            }
        };
        // A node that has not answered by the deadline abstains.
        let left = deadline.saturating_sub(self.host.now());
        let _ = self.host.timeout(left, reading).await;
        round.readings
    }
}

impl Drop for CatchUp {
    /// Releases all work for good, because no comparison follows.
    fn drop(&mut self) {
        self.gap.close_up_to(u64::MAX);
    }
}
