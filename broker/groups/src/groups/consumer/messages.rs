//! ConsumerGroupHeartbeat and ConsumerGroupDescribe, as the protocol layer sees them.

use mainstem_broker_core::ErrorCode;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};

use crate::groups::world::Catalog;

/// ConsumerGroupHeartbeat. A field that is `None` has not changed since the last heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerHeartbeat {
    /// The group.
    pub group: String,
    /// Empty only when a member joins and lets the coordinator choose its id (version 0).
    pub member_id: String,
    /// The member epoch; 0 joins, -1 leaves, and -2 leaves until a static member returns.
    pub epoch: i32,
    /// `group.instance.id`.
    pub instance_id: Option<String>,
    /// `client.rack`.
    pub rack_id: Option<String>,
    /// How long the member may take to revoke partitions, in milliseconds.
    pub rebalance_timeout_ms: Option<i32>,
    /// The subscribed topics.
    pub topics: Option<Vec<String>>,
    /// The subscribed regular expression; empty for none.
    pub regex: Option<String>,
    /// The name of the assignor that the member prefers.
    pub assignor: Option<String>,
    /// The partitions that the member owns.
    pub owned: Option<Vec<PartitionId>>,
    /// The topics that the member's regular expression matches, if the group's are out of date.
    pub resolved: Option<ResolvedRegex>,
    /// The client's name, from the request header.
    pub client_id: String,
    /// The client's address, as people are shown it.
    pub client_host: String,
}

/// ShareGroupHeartbeat. A field that is `None` has not changed since the last heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShareHeartbeat {
    /// The group.
    pub group: String,
    /// The id that the member has chosen.
    pub member_id: String,
    /// The member epoch; 0 joins and -1 leaves.
    pub epoch: i32,
    /// `client.rack`.
    pub rack_id: Option<String>,
    /// The subscribed topics.
    pub topics: Option<Vec<String>>,
    /// The client's name, from the request header.
    pub client_id: String,
    /// The client's address, as people are shown it.
    pub client_host: String,
}

/// The topics that a regular expression matches and that its member may describe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResolvedRegex {
    /// The expression.
    pub regex: String,
    /// The topics.
    pub topics: Vec<String>,
    /// Identifies the topics and ACLs that the result depends on.
    pub stamp: u64,
}

/// The answer to a [`ConsumerHeartbeat`] or a [`ShareHeartbeat`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerHeartbeatAnswer {
    /// The member's id.
    pub member_id: String,
    /// The member's epoch.
    pub epoch: i32,
    /// When to send the next heartbeat, in milliseconds.
    pub heartbeat_interval_ms: i32,
    /// The partitions that the member may own, in ascending order; `None` if it knows them.
    pub assignment: Option<Vec<PartitionId>>,
}

/// Why a request for a consumer group failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupError {
    /// Kafka's code.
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
    /// The members.
    pub members: Vec<DescribedConsumer>,
}

/// One member of a [`DescribedConsumerGroup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedConsumer {
    /// Its member id.
    pub member_id: String,
    /// Its `group.instance.id`.
    pub instance_id: Option<String>,
    /// Its `client.rack`.
    pub rack_id: Option<String>,
    /// Its member epoch.
    pub epoch: i32,
    /// Its client's name.
    pub client_id: String,
    /// Its client's address.
    pub client_host: String,
    /// The topics that it subscribes to by name.
    pub topics: Vec<String>,
    /// Its regular expression; empty for none.
    pub regex: String,
    /// What it may own.
    pub assignment: Vec<TopicAssignment>,
    /// What it will own when the group is stable.
    pub target: Vec<TopicAssignment>,
    /// Whether it uses the classic protocol.
    pub is_classic: bool,
}

/// The partitions of one topic in an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicAssignment {
    /// The topic's id.
    pub id: TopicId,
    /// Its name.
    pub name: String,
    /// The partitions.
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
            partitions: partitions.iter().map(|it| it.index).collect(),
        })
    });
    named.collect()
}

// === impl GroupError ===

impl GroupError {
    /// An error with a cause of its own.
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
