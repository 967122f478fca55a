//! The requests that the protocol layer makes of the group coordinator, and the answers.

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};

/// A JoinGroup request, versions 0 to 9.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinRequest {
    pub group: String,
    /// The id that the coordinator issued; empty at the first join.
    pub member_id: String,
    /// `group.instance.id` of a static member (KIP-345).
    pub instance_id: Option<String>,
    /// The time without a heartbeat after which the member is removed, in milliseconds.
    pub session_timeout_ms: i32,
    /// The time that a rebalance waits for this member, in milliseconds. A negative value means the
    /// session timeout, as in version 0.
    pub rebalance_timeout_ms: i32,
    /// The protocol type, such as `consumer`, `connect` or `sr`. Opaque to the coordinator, and
    /// fixed by the group's first member.
    pub protocol_type: String,
    /// Names of assignors in order of preference, each with opaque metadata for the leader.
    pub protocols: Vec<(String, Bytes)>,
    /// Whether a first join must be repeated with the issued member id (KIP-394; version 4 on).
    pub require_member_id: bool,
    /// The client's name, from the request header.
    pub client_id: String,
    /// The client's address, formatted for display.
    pub client_host: String,
    /// The client's reason for joining, for the log (KIP-800).
    pub reason: Option<String>,
    /// Whether the client understands `skip_assignment` (KIP-814; version 9 on).
    pub supports_skip_assignment: bool,
}

/// The answer to [`JoinRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinAnswer {
    /// [`ErrorCode::None`] if the member is part of `generation`.
    pub error: ErrorCode,
    /// The generation; -1 with an error.
    pub generation: i32,
    /// The group's protocol type.
    pub protocol_type: Option<String>,
    /// The protocol that the members' votes selected.
    pub protocol: Option<String>,
    /// The leader's member id.
    pub leader: String,
    /// True if the leader must not run its assignor (KIP-814).
    pub skip_assignment: bool,
    /// The member id to use in later requests.
    pub member_id: String,
    /// All members with their metadata. Empty except in the leader's answer.
    pub members: Vec<JoinMember>,
}

/// One member in the leader's [`JoinAnswer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinMember {
    pub member_id: String,
    /// The member's `group.instance.id`.
    pub instance_id: Option<String>,
    /// The member's metadata for the selected protocol.
    pub metadata: Bytes,
}

/// A SyncGroup request, versions 0 to 5.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncRequest {
    pub group: String,
    /// The generation of the join answer.
    pub generation: i32,
    /// The member id of the join answer.
    pub member_id: String,
    /// `group.instance.id`.
    pub instance_id: Option<String>,
    /// The protocol type of the join answer (version 5 on), checked if present.
    pub protocol_type: Option<String>,
    /// The protocol of the join answer (version 5 on), checked if present.
    pub protocol: Option<String>,
    /// The leader's assignment for each member. A member that is not named gets an empty
    /// assignment.
    pub assignments: Vec<(String, Bytes)>,
}

/// The answer to [`SyncRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SyncAnswer {
    /// [`ErrorCode::None`] if the assignment is valid.
    pub error: ErrorCode,
    /// The group's protocol type; `None` with an error.
    pub protocol_type: Option<String>,
    /// The group's protocol; `None` with an error.
    pub protocol: Option<String>,
    /// The member's assignment, exactly as the leader sent it.
    pub assignment: Bytes,
}

/// One member of a LeaveGroup request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaveMember {
    /// The member id. Administrators leave the id empty to remove the holder of `instance_id`.
    pub member_id: String,
    /// `group.instance.id`.
    pub instance_id: Option<String>,
    /// The reason for leaving, for the log (KIP-800).
    pub reason: Option<String>,
}

/// An OffsetCommit request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitRequest {
    /// The group id. May be empty, as Kafka allows for old clients.
    pub group: String,
    /// The member's generation or epoch; -1 for a commit by a non-member.
    pub generation: i32,
    /// The member id; empty with generation -1.
    pub member_id: String,
    /// `group.instance.id`.
    pub instance_id: Option<String>,
    pub topics: Vec<CommitTopic>,
}

/// One topic of a [`CommitRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitTopic {
    pub name: String,
    pub partitions: Vec<CommitPartition>,
}

/// One partition of a [`CommitTopic`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitPartition {
    pub index: PartitionIndex,
    /// The next offset to be read.
    pub offset: Offset,
    /// The epoch of the last record that was read; -1 = unknown (KIP-320).
    pub leader_epoch: LeaderEpoch,
    /// Free text from the client. `None` is stored as the empty string.
    pub metadata: Option<String>,
}

/// One topic of the answer to a [`CommitRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommitTopicAnswer {
    pub name: String,
    /// The error code of each partition, in the order of the request.
    pub partitions: Vec<(PartitionIndex, ErrorCode)>,
}

/// One topic of the answer to OffsetFetch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetTopic {
    pub name: String,
    pub partitions: Vec<OffsetPartition>,
}

/// One partition of an [`OffsetTopic`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OffsetPartition {
    pub index: PartitionIndex,
    /// The committed offset; -1 if there is no commit, which is not an error.
    pub offset: Offset,
    /// The leader epoch that was committed with the offset; -1 if unknown.
    pub leader_epoch: LeaderEpoch,
    /// The text that was committed with the offset.
    pub metadata: String,
    /// UNSTABLE_OFFSET_COMMIT, an authorization error, or [`ErrorCode::None`].
    pub error: ErrorCode,
}

/// One topic of an OffsetDelete request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteOffsetsTopic {
    pub name: String,
    /// The partitions whose commits are deleted.
    pub partitions: Vec<PartitionIndex>,
}

/// A group in the answer to ListGroups.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedGroup {
    pub group: String,
    /// The protocol type; empty for a group that only holds offsets.
    pub protocol_type: String,
    /// Kafka's name of the group's state, such as `Empty` or `PreparingRebalance`.
    pub state: &'static str,
    /// `classic`, `consumer` or `share`.
    pub group_type: &'static str,
}

/// The answer to DescribeGroups for one group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedGroup {
    /// The reason why the group cannot be described. An unknown group has [`ErrorCode::None`].
    pub error: ErrorCode,
    /// Whether the group is known. An unknown group is reported as `Dead` below version 6, and as
    /// GROUP_ID_NOT_FOUND from version 6 on.
    pub exists: bool,
    /// Kafka's name of the group's state.
    pub state: &'static str,
    /// The protocol type, or the empty string.
    pub protocol_type: String,
    /// The selected protocol; empty unless the group is stable.
    pub protocol: String,
    pub members: Vec<DescribedMember>,
}

/// One member of a [`DescribedGroup`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DescribedMember {
    pub member_id: String,
    /// The member's `group.instance.id`.
    pub instance_id: Option<String>,
    pub client_id: String,
    pub client_host: String,
    /// The member's metadata for the selected protocol; empty unless the group is stable.
    pub metadata: Bytes,
    /// The member's last assignment.
    pub assignment: Bytes,
}

// === impl JoinAnswer ===

impl JoinAnswer {
    /// A join that failed, or that must be repeated as `member_id`.
    pub(crate) fn rejected(error: ErrorCode, member_id: impl Into<String>) -> Self {
        Self {
            error,
            generation: -1,
            protocol_type: None,
            protocol: None,
            leader: String::new(),
            skip_assignment: false,
            member_id: member_id.into(),
            members: Vec::new(),
        }
    }
}

// === impl SyncAnswer ===

impl SyncAnswer {
    /// A sync that failed.
    pub(crate) fn rejected(error: ErrorCode) -> Self {
        Self {
            error,
            protocol_type: None,
            protocol: None,
            assignment: Bytes::new(),
        }
    }
}
