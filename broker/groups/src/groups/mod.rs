//! Consumer groups: membership, generations and committed offsets.
//!
//! ```text
//!   Groups (this file) ─── membership.rs  join, sync, heartbeat, leave
//!      │                   consumers.rs   the consumer protocol (KIP-848), conversions
//!      │                   share_groups.rs  share groups (KIP-932) and their start offsets
//!      │                   commits.rs     commit, fetch, delete offsets
//!      │                   transactional.rs  offsets in transactions
//!      │                   admin.rs       list, describe, delete, lag
//!      ▼
//!   Coordinator (coordinator.rs) ─ one Group (group.rs) per group: a lock around
//!      │                                machine/   the classic state machine, without I/O
//!      │                                consumer/  that of the consumer protocol and of share groups
//!      │                                journal.rs what is stored of them
//!      │                                offsets.rs the committed offsets
//!      ├─ upkeep.rs       retention of offsets, topics that are gone
//!      ├─ room.rs         deletion of dormant groups at the limit of groups
//!      ├─ replay.rs       loading and unloading, for the runtime in `mainstem_broker_core::coordinator`
//!      └─ world.rs        the seam to the metadata
//!   store.rs              the records of `__consumer_offsets`, in Kafka's own format
//! ```
//!
//! These rules hold throughout the module:
//! - A method that takes a `Caller` checks the caller's rights as Kafka does, and reaches the group
//!   by a permit.
//! - An answer that makes a promise is sent after the record is durable: commits, a leader's
//!   assignment, a replaced static member, a deletion, and every answer of a consumer group.
//! - A group's lock is never held across an await, so that groups do not block each other.
//! - A client that disconnects cancels its wait, never the work: every appended record is also
//!   applied.
//!
//! This module knows neither the wire format of requests nor connections.

mod admin;
mod commits;
mod consumer;
mod consumers;
mod coordinator;
mod group;
mod journal;
mod machine;
mod membership;
mod metrics;
mod offsets;
mod replay;
mod requests;
mod rights;
mod room;
mod share_groups;
mod store;
mod subscription;
mod transactional;
mod upkeep;
mod world;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use mainstem_broker_core::{
    BrokerError, Caller, Core, ErrorCode,
    coordinator::{InternalTopic, follow_leadership, load_all},
    rights::{Rights, UNCHECKED},
};
use mainstem_env::BoxFuture;
use mainstem_record::BrokerId;

pub use self::{
    consumer::{
        ConsumerHeartbeat, ConsumerHeartbeatAnswer, DescribedConsumer, DescribedConsumerGroup,
        GroupError, ResolvedRegex, ShareHeartbeat, TopicAssignment, records::is_share_group_key,
    },
    requests::{
        CommitPartition, CommitRequest, CommitTopic, CommitTopicAnswer, DeleteOffsetsTopic,
        DescribedGroup, DescribedMember, JoinAnswer, JoinMember, JoinRequest, LeaveMember,
        ListedGroup, OffsetPartition, OffsetTopic, SyncAnswer, SyncRequest,
    },
    store::committed_offset,
};
use self::{coordinator::Coordinator, metrics::Metrics, world::World};

/// The topic that is the coordinator's log.
pub const OFFSETS_TOPIC: &str = mainstem_broker_core::internal_topics::OFFSETS;

/// The consumer groups that this node coordinates. Cheap to clone.
#[derive(Clone)]
pub struct Groups {
    coordinator: Arc<Coordinator>,
    /// Decides the rights of callers; `None` in a handle from [`unchecked`].
    authority: Option<Arc<Core>>,
}

/// Returns a handle that checks no rights, for requests that another node has authorized. The
/// facade must not export this function.
pub fn unchecked(groups: &Groups) -> Groups {
    Groups {
        coordinator: groups.coordinator.clone(),
        authority: None,
    }
}

// === impl Groups ===

impl Groups {
    /// Opens `__consumer_offsets` and loads the groups that this node coordinates. Then starts the
    /// timers, the upkeep and the task that follows leadership changes.
    pub fn start(core: &Arc<Core>) -> BoxFuture<'_, Result<Self, BrokerError>> {
        Box::pin(async move {
            let config = &core.config.group;
            let log = InternalTopic::open(core, OFFSETS_TOPIC, config.offsets_partitions).await?;
            let metrics = Metrics::register(&core.registry)?;
            let groups = Self {
                authority: Some(core.clone()),
                ..Self::with_world(Arc::new(log), config.clone(), metrics)
            };
            load_all(&groups.coordinator).await;
            groups.follow();
            if core.config.may_end_dormant_groups() {
                room::start(&groups.coordinator);
            }
            Ok(groups)
        })
    }

    fn with_world(
        world: Arc<dyn World>,
        config: mainstem_config::GroupConfig,
        metrics: Metrics,
    ) -> Self {
        let coordinator = Arc::new(Coordinator::new(world, config, metrics));
        Self {
            coordinator,
            authority: None,
        }
    }

    fn rights<'a>(&'a self, caller: &'a Caller) -> Rights<'a> {
        self.authority
            .as_ref()
            .map_or(UNCHECKED, |core| core.rights(caller))
    }

    fn follow(&self) {
        let task = self.coordinator.clone();
        let timers = async move {
            let tick = |group, due| task.tick(&group, due);
            task.timers.run(&*task.world, tick).await;
        };
        self.coordinator
            .world
            .spawn("group timers", Box::pin(timers));
        upkeep::start(&self.coordinator);
        follow_leadership(&self.coordinator);
    }

    /// Stops accepting requests and fails the waiting ones, so that clients look up the coordinator
    /// again.
    pub async fn close(&self) {
        self.coordinator.close();
    }

    /// Returns the broker that coordinates `group`, which is the leader of the group's partition of
    /// the group log. Any node can answer FindCoordinator this way.
    pub fn coordinator_of(&self, group: &str) -> Result<BrokerId, ErrorCode> {
        self.coordinator.runtime.check_open()?;
        coordinator::check_group_id_length(group)?;
        self.coordinator.runtime.coordinator_of(group)
    }

    /// The number of groups that this node holds.
    pub fn count(&self) -> usize {
        self.coordinator.count()
    }
}
