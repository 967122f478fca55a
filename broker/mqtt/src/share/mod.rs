//! Shared subscriptions, `$share/{group}/{filter}`: each message goes to one member in the cluster.
//!
//! The sessions with the same group name and filter are the members of one shared subscription,
//! which this module calls a group for short. A group has one coordinator, the leader of the
//! `__mqtt_sessions` partition that the group's name hashes to. The coordinator follows the log as
//! a session does, assigns records to members with credit, and checkpoints the unacknowledged
//! records ([`mainstem_broker_core::share`]). A member's node joins the group, queues the assigned
//! records, and reports the outcomes.
//!
//! ```text
//!   a member's node          between them           the coordinator's node
//!   members.rs  routing      protocol.rs  messages  coordinator.rs  groups and connected nodes
//!   member.rs   one member   transport.rs streams   group.rs        members and their reports
//!   inbox.rs    its queue    outbox.rs    queues    assign.rs       strategies and credit
//!                                                   following.rs    reading the log
//!                                                   takes.rs        QoS 2 for one session only
//!   every node                                      prefetch.rs     what a read leaves for later
//!   records.rs, registry.rs  what is stored         lifecycle.rs    loading, checkpoints, removal
//!                                                   handover.rs     a planned change of coordinator
//!                                                   obstruction.rs  members that do not read
//!                                                   holdup.rs       members with small windows
//! ```
//!
//! The two sides meet only in outboxes, so no lock of one side is taken inside a lock of the other.
//! A session's `state` and the table of members are locked before a member's state. The table of
//! groups is locked before a group's state. Outboxes and the maps of links and peers are locked
//! last.

mod assign;
pub(crate) mod coordinator;
pub(crate) mod following;
mod group;
mod handover;
mod holdup;
mod inbox;
mod lifecycle;
pub(crate) mod member;
pub(crate) mod members;
mod metrics;
pub(crate) mod name;
mod obstruction;
mod outbox;
pub(crate) mod position;
mod prefetch;
mod protocol;
mod records;
mod registry;
mod takes;
mod transport;

use std::sync::Arc;

use self::{coordinator::Coordinator, following::GroupTrie, members::Members};
use crate::{session::store::Sessions, starts::StartFinder};

/// The shared subscriptions of one node: the memberships of the node's sessions, and the groups
/// that the node coordinates.
pub(crate) struct Shares {
    /// The memberships in shared subscriptions of this node's connected sessions.
    pub(crate) members: Arc<Members>,
    /// The shared subscriptions that this node coordinates.
    pub(crate) coordinator: Arc<Coordinator>,
    /// A lock that a test holds to stop all messages between this node's members and groups.
    #[cfg(test)]
    pub(crate) transit: tokio::sync::Mutex<()>,
}

// === impl Shares ===

impl Shares {
    pub(crate) fn new(
        sessions: &Arc<Sessions>,
        starts: &Arc<StartFinder>,
        trie: Arc<GroupTrie>,
    ) -> Result<Self, prometheus::Error> {
        Ok(Self {
            members: Arc::new(Members::new(sessions)),
            coordinator: Arc::new(Coordinator::new(sessions, starts, trie)?),
            #[cfg(test)]
            transit: tokio::sync::Mutex::default(),
        })
    }

    /// Whether an event is in flight to a member at this node.
    #[cfg(test)]
    pub(crate) fn has_event_in_transit(&self) -> bool {
        !self.coordinator.local.outbox.waiting.lock().is_empty()
    }

    /// Starts the tasks of shared subscriptions, and serves the members of other nodes.
    pub(crate) fn start(self: &Arc<Self>) {
        transport::serve(&self.coordinator);
        handover::park_before_moves(&self.coordinator);
        let shares = self.clone();
        self.coordinator.core.spawn("mqtt shares", async move {
            let members = &shares.members;
            let coordinator = &shares.coordinator;
            tokio::select! {
                biased;
                () = coordinator.core.stop.cancelled() => {}
                () = coordinator.run(|| members.joining()) => {}
                () = members.run() => {}
                () = shares.run_local() => {}
            }
        });
    }

    /// Prepares the shared subscriptions for shutdown: applies the last reports of this node's
    /// members, and enqueues the last checkpoints.
    pub(crate) async fn close(&self) {
        self.flush_local();
        for group in self.coordinator.all() {
            group.checkpoint_at_close(&self.coordinator).await;
        }
    }

    /// Carries requests and deliveries between this node's shared subscription members and the
    /// groups that this node itself coordinates.
    async fn run_local(&self) {
        let link = &self.members.local;
        let peer = &self.coordinator.local;
        loop {
            tokio::select! {
                biased;
                () = link.outbox.filled.notified() => {}
                () = peer.outbox.filled.notified() => {}
            }
            #[cfg(test)]
            let _transit = self.transit.lock().await;
            self.flush_local();
            let events = peer.outbox.take();
            let bytes = events.iter().map(|(_, event)| event.bytes()).sum();
            self.members.handle(link, events);
            peer.sent(bytes);
            tokio::task::yield_now().await;
        }
    }

    /// Passes the waiting requests of this node's shared subscription members to the groups that
    /// this node itself coordinates.
    fn flush_local(&self) {
        let members = &self.members;
        let coordinator = &self.coordinator;
        // Two callers must not reorder the requests.
        let _order = members.local_order.lock();
        coordinator.handle(&coordinator.local, members.local.outbox.take());
    }
}
