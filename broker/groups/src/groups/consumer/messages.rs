//! The requests and responses of consumer groups and share groups, as exchanged with the protocol
//! layer.

use mainstem_broker_core::ErrorCode;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};

use crate::groups::world::Catalog;

/// A ConsumerGroupHeartbeat request. A field that is `None` has not changed since the last
/// heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerHeartbeat {
    pub group: String,
    /// The member id. Empty only when a member joins and lets the coordinator choose the id
    /// (version 0).
    pub member_id: String,
    /// The member epoch; 0 joins, -1 leaves, and -2 leaves until a static member returns.
    pub epoch: i32,
    /// The client's `group.instance.id`.
    pub instance_id: Option<String>,
    /// The client's `client.rack`.
    pub rack_id: Option<String>,
    /// The time that the member may take to revoke partitions, in milliseconds.
    pub rebalance_timeout_ms: Option<i32>,
    /// The subscribed topics.
    pub topics: Option<Vec<String>>,
    /// The subscribed regular expression; empty for none.
    pub regex: Option<String>,
    /// The name of the assignor that the member prefers.
    pub assignor: Option<String>,
    /// The partitions that the member owns.
    pub owned: Option<Vec<PartitionId>>,
    /// The topics that the member's regular expression matches. Set if the group's stored matches
    /// are out of date.
    pub resolved: Option<ResolvedRegex>,
    /// The client's name, from the request header.
    pub client_id: String,
    /// The client's address, formatted for display.
    pub client_host: String,
}

/// A ShareGroupHeartbeat request. A field that is `None` has not changed since the last heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareHeartbeat {
    pub group: String,
    /// The id that the member has chosen.
    pub member_id: String,
    /// The member epoch; 0 joins and -1 leaves.
    pub epoch: i32,
    /// The client's `client.rack`.
    pub rack_id: Option<String>,
    /// The subscribed topics.
    pub topics: Option<Vec<String>>,
    /// The client's name, from the request header.
    pub client_id: String,
    /// The client's address, formatted for display.
    pub client_host: String,
}

/// The topics that a regular expression matches and that the subscribing member may describe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedRegex {
    pub regex: String,
    pub topics: Vec<String>,
    /// Identifies the topics and ACLs that the result depends on.
    pub stamp: u64,
}

/// The answer to a [`ConsumerHeartbeat`] or a [`ShareHeartbeat`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerHeartbeatAnswer {
    pub member_id: String,
    pub epoch: i32,
    /// The delay until the next heartbeat, in milliseconds.
    pub heartbeat_interval_ms: i32,
    /// The partitions that the member may own, in ascending order. `None` if the member already
    /// knows the assignment.
    pub assignment: Option<Vec<PartitionId>>,
}

/// The error of a request for a consumer group or a share group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupError {
    pub code: ErrorCode,
    /// The cause, for the client's log.
    pub message: String,
}

/// The answer to ConsumerGroupDescribe or ShareGroupDescribe for one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedConsumerGroup {
    /// `Empty`, `Assigning`, `Reconciling` or `Stable`.
    pub state: &'static str,
    /// The group epoch.
    pub epoch: i32,
    /// The epoch of the target assignment.
    pub assignment_epoch: i32,
    /// The assignor in use.
    pub assignor: &'static str,
    pub members: Vec<DescribedConsumer>,
}

/// One member of a [`DescribedConsumerGroup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedConsumer {
    pub member_id: String,
    /// The client's `group.instance.id`.
    pub instance_id: Option<String>,
    /// The client's `client.rack`.
    pub rack_id: Option<String>,
    /// The member epoch.
    pub epoch: i32,
    pub client_id: String,
    pub client_host: String,
    /// The topics that the member subscribes to by name.
    pub topics: Vec<String>,
    /// The subscribed regular expression; empty for none.
    pub regex: String,
    /// The partitions that the member may own.
    pub assignment: Vec<TopicAssignment>,
    /// The partitions that the member will own when the group is stable.
    pub target: Vec<TopicAssignment>,
    /// Whether the member uses the classic protocol.
    pub is_classic: bool,
}

/// The partitions of one topic in an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicAssignment {
    pub id: TopicId,
    pub name: String,
    pub partitions: Vec<PartitionIndex>,
}

/// Groups sorted partitions by topic. Deleted topics are left out.
pub(super) fn by_topic(partitions: &[PartitionId], catalog: &dyn Catalog) -> Vec<TopicAssignment> {
    let topics = partitions.chunk_by(|one, other| one.topic == other.topic);
    let named = topics.filter_map(|partitions| {
        let id = partitions[0].topic;
        Some(TopicAssignment {
            id,
            name: catalog.name(id)?.to_owned(),
            partitions: partitions.iter().map(|partition| partition.index).collect(),
        })
    });
    named.collect()
}

// === impl GroupError ===

impl GroupError {
    /// Creates an error with a specific message instead of the code's standard text.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        let message = message.into();
        Self { code, message }
    }
}

impl From<ErrorCode> for GroupError {
    fn from(code: ErrorCode) -> Self {
        Self::new(code, code.text())
    }
}
