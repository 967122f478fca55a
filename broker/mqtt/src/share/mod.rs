//! Shared subscriptions, `$share/{group}/{filter}`: each message goes to one member in the cluster.
//!
//! A group has one coordinator, the leader of the `__mqtt_sessions` partition of its name. It follows
//! the log as a session does, assigns records to members with credit, and checkpoints what is not
//! acknowledged ([`mainstem_broker_core::share`]). A member's node joins it, queues what it is sent, and reports.
//! Below feature level 2 each node coordinates its own members.
//!
//! ```text
//!   a member's node          between them           the coordinator's node
//!   members.rs  routing      protocol.rs  messages  coordinator.rs  groups and connected nodes
//!   member.rs   one member   transport.rs streams   group.rs        members and their reports
//!                                                   assign.rs       strategies and credit
//!                                                   feeds.rs        reading the log
//!                                                   takes.rs        QoS 2 for one session only
//!   every node                                      prefetch.rs     what a read leaves for later
//!   records.rs, registry.rs  what is stored         lifecycle.rs    loading, checkpoints, removal
//! ```
//!
//! Locks: the two sides meet only in outboxes, so no lock of one is taken inside a lock of the other.
//! A session's `state` and the table of members come before a member's state; the table of groups
//! comes before a group's state. Outboxes and the maps of links and peers come last.

mod assign;
mod coordinator;
mod feeds;
mod group;
mod lifecycle;
mod member;
mod members;
mod metrics;
mod prefetch;
mod protocol;
mod records;
mod registry;
mod takes;
mod transport;

use std::sync::Arc;

use mainstem_broker_core::coordinator::{InternalTopic, ReplayRecord};
use mainstem_broker_mapping::topic;
use mainstem_broker_security::MqttRights;
use mainstem_metadata::FeatureLevel;

pub(crate) use self::feeds::{GroupPlan, GroupTrie};
pub(crate) use self::{
    assign::Candidate,
    group::Group,
    member::{Member, renew_credit},
};
use self::{coordinator::Coordinator, members::Members, metrics::ShareMetrics, registry::Registry};
use crate::{hub::Hub, limits::SHARE_GROUPS_MAX};

/// The shared subscriptions of one node.
pub(crate) struct Shares {
    /// The connected sessions of this node that are in groups.
    pub(crate) members: Members,
    /// The groups that this node coordinates.
    pub(crate) coordinator: Coordinator,
    /// What `__mqtt_sessions` says of all groups.
    registry: Registry,
    metrics: ShareMetrics,
    /// While a test holds it, nothing passes between this node's members and its groups.
    #[cfg(test)]
    pub(crate) transit: tokio::sync::Mutex<()>,
}

/// The identity of a group: its name and its filter.
#[derive(Debug)]
pub(crate) struct ShareGroup {
    /// `{group}/{filter}`.
    name: Arc<str>,
}

/// Whether groups span the cluster.
fn is_cluster_wide(hub: &Hub) -> bool {
    hub.core.image().feature_level >= FeatureLevel::V2
}

// === impl Shares ===

impl Shares {
    /// `store` is `__mqtt_sessions`.
    pub(crate) fn new(store: &InternalTopic) -> Result<Self, prometheus::Error> {
        Ok(Self {
            members: Members::new(store.core.node_id()),
            coordinator: Coordinator::new(store.core.me()),
            registry: Registry::new(store.clone()),
            metrics: ShareMetrics::new(&store.core.registry)?,
            #[cfg(test)]
            transit: tokio::sync::Mutex::default(),
        })
    }

    /// Whether an event is on its way to a member at this node.
    #[cfg(test)]
    pub(crate) fn has_event_in_transit(&self) -> bool {
        !self.coordinator.local.outbox.waiting.lock().is_empty()
    }

    /// Starts the background work.
    pub(crate) fn start(hub: &Arc<Hub>) {
        transport::serve(hub);
        let hub = hub.clone();
        hub.core.clone().spawn("mqtt shares", async move {
            tokio::select! {
                biased;
                () = hub.core.stop.cancelled() => {}
                () = hub.shares.coordinator.run(&hub) => {}
                () = hub.shares.members.run(&hub) => {}
                () = transport::run_local(&hub) => {}
            }
        });
    }

    /// Applies a committed record of `__mqtt_sessions`.
    pub(crate) fn apply(&self, record: &ReplayRecord<'_>) {
        if let Some(name) = self.registry.apply(record) {
            self.coordinator.wake(name);
        }
    }

    /// Whether a client may subscribe to a group: it exists, or there is room for another.
    pub(crate) fn has_room_for(&self, group: &ShareGroup) -> bool {
        self.registry.len().max(self.coordinator.len()) < SHARE_GROUPS_MAX
            || self.registry.contains(&group.name)
    }

    /// Applies what the members of this node have reported, and enqueues the last checkpoints.
    pub(crate) async fn close(&self, hub: &Arc<Hub>) {
        transport::flush_local(hub);
        for group in self.coordinator.all() {
            group.checkpoint_at_close(hub).await;
        }
    }
}

// === impl ShareGroup ===

impl ShareGroup {
    pub(crate) fn new(group: &str, filter: &str) -> Arc<Self> {
        let name = Arc::from(format!("{group}/{filter}"));
        Arc::new(Self { name })
    }

    /// Its name without the filter.
    pub(crate) fn group_name(&self) -> &str {
        topic::split_first_level(&self.name).0
    }

    /// Whether a session with these rights may be a member.
    fn admits(&self, rights: &MqttRights) -> bool {
        rights.may_share(self.group_name(), filter_of(&self.name))
    }
}

/// The filter in `{group}/{filter}`.
fn filter_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(_, filter)| filter)
}
