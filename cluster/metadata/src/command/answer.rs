//! The results of commands, and the reasons for which a command is rejected.

use mainstem_record::{
    BrokerId, Incarnation, LeaderEpoch, Member, Offset, PartitionId, SegmentId, TopicId,
};
use serde::{Deserialize, Serialize};

#[cfg(doc)]
use crate::command::{Command, SealAndOpen};
use crate::{
    FeatureLevel,
    image::{Route, SegmentState},
};

/// The result of an accepted command. Each variant names the commands that return it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Applied {
    /// [`Command::Barrier`].
    Barrier,
    /// [`Command::SetClusterId`].
    ClusterId {
        /// The id that the cluster has, which may differ from the proposed one.
        cluster_id: String,
    },
    /// [`Command::SetFeatureLevel`].
    FeatureLevelSet,
    /// [`Command::RegisterBroker`].
    Registered {
        /// The broker's new incarnation.
        incarnation: Incarnation,
    },
    /// [`Command::CreateTopic`].
    TopicCreated,
    /// [`Command::DeleteTopic`].
    TopicDeleted,
    /// [`Command::CreatePartitions`].
    PartitionsCreated {
        /// The topic's new partition count.
        count: i32,
    },
    /// [`Command::AlterTopicConfigs`], [`Command::AlterBrokerConfigs`],
    /// [`Command::AlterPerBrokerConfigs`] and [`Command::AlterGroupConfigs`].
    ConfigsAltered,
    /// [`Command::SetReplicationFactor`].
    ReplicationFactorSet,
    /// [`Command::FenceBroker`], [`Command::UnfenceBroker`] and [`Command::DrainBroker`].
    BrokerChanged,
    /// [`Command::DeclareLost`] and [`Command::UnregisterBroker`].
    DeclaredLost {
        /// The broker's new incarnation, which no process runs as.
        incarnation: Incarnation,
    },
    /// [`Command::AlterIsr`] and [`Command::EvictReplicas`].
    IsrAltered {
        /// The new version of each segment, in the order of the command's entries.
        results: Vec<Result<u32, ApplyError>>,
    },
    /// [`Command::BeginSeal`].
    SealsBegun {
        /// The new version of each segment, in the order of the command's entries.
        results: Vec<Result<u32, ApplyError>>,
    },
    /// [`Command::SealAndOpen`], [`Command::CommitSeal`] and [`Command::UncleanRecover`].
    SealedAndOpened {
        /// One result for each entry of the command, in order.
        results: Vec<Result<Opened, ApplyError>>,
    },
    /// [`Command::AddComplete`], [`Command::MarkDurable`] and [`Command::RemoveComplete`].
    CopiesChanged {
        /// One result for each entry of the command, in order.
        results: Vec<Result<(), ApplyError>>,
    },
    /// [`Command::DeleteSegments`].
    SegmentsDeleted {
        /// The resulting log start offset.
        log_start: Offset,
    },
    /// [`Command::SetLogStart`].
    LogStartSet {
        /// The resulting log start offset.
        log_start: Offset,
    },
    /// [`Command::ReplaceSegments`].
    SegmentsReplaced,
    /// [`Command::AllocateProducerIds`]: a block of `count` ids that begins at `first`.
    ProducerIds { first: i64, count: i32 },
    /// [`Command::DecideRoute`].
    RouteDecided {
        /// The decision in effect, which may be an earlier one.
        route: Route,
    },
    /// [`Command::EnableSecurity`], [`Command::AlterAcls`], [`Command::AlterQuotas`],
    /// [`Command::AlterBans`] and [`Command::AlterRevocations`].
    SecurityAltered,
    /// [`Command::AlterMqttRoutes`].
    MqttRoutesAltered {
        /// An image version that includes the change.
        version: u64,
    },
    /// [`Command::CommitTier`], [`Command::DropLocal`], [`Command::MarkTierStore`] and
    /// [`Command::ForgetTieredTopic`].
    TierChanged,
    /// [`Command::AlterAssignments`].
    AssignmentsAltered {
        /// One result for each entry of the command, in order.
        results: Vec<Result<(), ApplyError>>,
    },
    /// [`Command::RecordClock`].
    ClockRecorded,
    /// [`Command::ClaimBackupStore`].
    BackupStoreClaimed,
}

/// The segment that a seal opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Opened {
    pub partition: PartitionId,
    /// The new active segment.
    pub segment: SegmentId,
    pub base: Offset,
    pub epoch: LeaderEpoch,
    pub version: u32,
}

/// The reason why a command was rejected and changed nothing. Every replica returns the same error.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ApplyError {
    /// A topic with that name exists.
    #[error("topic already exists with id {id}")]
    TopicExists {
        /// The id of the existing topic.
        id: TopicId,
    },
    /// A topic with that id exists.
    #[error("topic id {id} is already in use")]
    TopicIdTaken { id: TopicId },
    /// The topic name is illegal. A name has 1 to 249 characters of `[a-zA-Z0-9._-]`, and is
    /// neither `.` nor `..`.
    #[error("invalid topic name")]
    InvalidName,
    #[error("unknown topic")]
    UnknownTopic,
    #[error("unknown partition")]
    UnknownPartition,
    #[error("broker {broker} is not registered")]
    UnknownBroker { broker: BrokerId },
    /// The replica list is empty, is too long, has a duplicate, or does not match the topic's
    /// replication factor.
    #[error("invalid replication factor or replica assignment ({asked} replicas requested)")]
    InvalidReplicationFactor { asked: i16 },
    /// A list of members or answers names a broker twice, or has too many entries.
    #[error("broker list has a duplicate or too many entries")]
    InvalidMembers,
    /// The broker was declared lost and has not registered since.
    #[error("broker {broker} is declared lost")]
    DeclaredLost { broker: BrokerId },
    /// The broker's session has expired, so the broker cannot lead.
    #[error("broker {broker} is fenced")]
    Fenced { broker: BrokerId },
    /// The broker's session is alive, so the broker cannot be declared lost.
    #[error("broker {broker} is alive (not fenced)")]
    Alive { broker: BrokerId },
    /// The command adds no partition or too many, or the count differs from the one that the
    /// proposer saw.
    #[error("invalid partition count: currently {current}, maximum {allowed}")]
    InvalidPartitionCount {
        /// The topic's partition count, or 0 for a new topic.
        current: i32,
        /// The maximum partition count of a topic.
        allowed: i32,
    },
    #[error(
        "invalid config or listener entries: a name or value is empty or too long, or there are \
         too many"
    )]
    InvalidEntries,
    /// The broker has registered again since the proposer read the incarnation.
    #[error("stale broker incarnation: current is {current:?}")]
    StaleIncarnation {
        /// The broker's current incarnation. `None` if the broker is not registered.
        current: Option<Incarnation>,
    },
    /// A gateway asks for the id of a broker or controller, or the reverse.
    #[error(
        "node id {node} is registered with another role; a gateway cannot share its id with a \
         broker or controller"
    )]
    RoleConflict { node: BrokerId },
    /// Another broker has registered that data directory.
    #[error("the data directory belongs to broker {owner}")]
    DirectoryTaken { owner: BrokerId },
    /// The named segment is not the open segment, or is not at the stated position in the chain.
    #[error("stale segment: the active segment is {current:?}")]
    StaleSegment {
        /// The partition's open segment, if any.
        current: Option<SegmentId>,
    },
    /// The segment has changed since the proposer read its version.
    #[error("stale segment version: current is {current}")]
    StaleVersion { current: u32 },
    /// The command does not apply to a segment in this state.
    #[error("operation is not valid in segment state {state:?}")]
    WrongState { state: SegmentState },
    /// The leader is not in the ISR that the command names.
    #[error("leader {leader} is not in the ISR")]
    LeaderNotInSync { leader: Member },
    #[error("replica {member} is not in the ISR")]
    NotInSync { member: Member },
    /// There are fewer members than `min_insync` requires.
    #[error("not enough replicas: have {have}, need {need}")]
    TooFewMembers { have: usize, need: usize },
    /// A broker that is said to be complete has not answered in its current incarnation with a log
    /// that reaches the end.
    #[error("replica {member} has not reported a log that reaches the segment's end offset")]
    NotAnswered { member: Member },
    #[error("no ISR or ELR member has certified this end offset")]
    NotCertified,
    /// A member of the ISR or the ELR remains, so an unclean recovery must wait for that member.
    #[error("waiting for eligible leader replica {member}")]
    StillEligible { member: Member },
    /// A broker that lost data has not answered.
    #[error("broker {broker} lost data and has not reported its log end offset")]
    LostNotAnswered { broker: BrokerId },
    #[error("digest does not match the sealed segment")]
    DigestMismatch,
    /// The metadata lists no complete copy for the member.
    #[error("{member} is not a complete replica of the segment")]
    NotComplete { member: Member },
    /// The segment id is already in the chain, or appears twice in the command.
    #[error("segment id {id} is already in use")]
    SegmentIdTaken { id: SegmentId },
    #[error("broker {broker} is not a replica of the segment")]
    NotReplica { broker: BrokerId },
    /// An end, base or epoch contradicts the chain.
    #[error("offset or leader epoch is inconsistent with the partition's segments")]
    InvalidRange,
    #[error("segment {id} is not sealed")]
    NotSealed { id: SegmentId },
    #[error("invalid count: zero or too large")]
    InvalidCount,
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,
    /// The first level is empty or longer than a Kafka topic name can be.
    #[error("invalid first level of an MQTT topic")]
    InvalidLevel,
    /// The limit of route decisions is reached, so the level goes to the overflow topic.
    #[error("too many MQTT topic routes")]
    TooManyRoutes,
    /// The link has changed since the proposer read it.
    #[error("link {name} was changed concurrently; try again")]
    LinkChanged { name: String },
    /// The cluster would have too many links.
    #[error("a cluster holds at most {limit} links")]
    TooManyLinks { limit: usize },
    /// The cluster would have too many ACLs, quotas, bans or revocations.
    #[error("a cluster holds at most {limit} {what}")]
    SecurityLimit {
        /// The kind of entry whose limit is exceeded.
        what: String,
        limit: usize,
    },
    /// The cluster id is not 22 characters of base64url.
    #[error("invalid cluster id")]
    InvalidClusterId,
    /// Some node of the cluster may not be able to read the command.
    #[error(
        "this needs feature level {required}, but the cluster is at level {current}: upgrade all \
         nodes, and remove mainstem.feature.level.max where it is set"
    )]
    FeatureLevelTooLow {
        /// The command's level.
        required: FeatureLevel,
        /// The cluster's level.
        current: FeatureLevel,
    },
    /// The MQTT routes have changed since the proposer read them.
    #[error("the MQTT routes were changed concurrently")]
    MqttRoutesChanged,
    /// The table of MQTT routes is full.
    #[error("a cluster holds at most {limit} {what}")]
    MqttRouteLimit {
        /// The kind of entry whose limit is reached.
        what: String,
        limit: usize,
    },
    /// The topic does not have `remote.storage.enable=true`.
    #[error("tiered storage is not enabled for the topic")]
    TieringDisabled,
    /// A topic would be both tiered and compacted.
    #[error("a compacted topic cannot be tiered (remote.storage.enable, cleanup.policy)")]
    TieredAndCompacted,
    /// The change would turn tiering off without consent to delete the tiered records.
    #[error(
        "turning off remote.storage.enable deletes the tiered records: set \
         remote.log.delete.on.disable=true, or keep them with remote.log.copy.disable=true"
    )]
    TierDeletionNotAllowed,
    /// The commit's sequence number does not follow the current one.
    #[error("stale tier commit: the current sequence number is {current}")]
    StaleTierSeq {
        /// The sequence number of the last commit.
        current: u64,
    },
    /// The proposer does not lead the active segment in its current incarnation.
    #[error("{member} is not the leader of the partition")]
    NotLeader {
        /// The proposer.
        member: Member,
    },
    /// The store does not have the segment.
    #[error("segment {id} is not tiered")]
    NotTiered { id: SegmentId },
    /// Only the store has some of the offsets that would no longer be tiered.
    #[error("no broker has a complete replica at offset {offset}")]
    NotLocal {
        /// The first such offset.
        offset: Offset,
    },
    /// Too many deleted topics still have objects in the store.
    #[error("{limit} deleted topics are waiting for the object store; retry when it is available")]
    TooManyDeletedTopics { limit: usize },
    /// The node's roles do not allow it to hold segments.
    #[error("node {node} does not have the broker role")]
    NotBroker { node: BrokerId },
    /// The data directory belongs to a removed node.
    #[error(
        "node {node} was removed from the cluster; to add it again, start it with an empty data \
         directory"
    )]
    Removed { node: BrokerId },
    /// Nothing may be assigned to a broker that is being drained.
    #[error(
        "broker {broker} is being drained; choose another one, or cancel the drain with `mainstem \
         cluster drain {broker} --cancel`"
    )]
    Decommissioning { broker: BrokerId },
    /// Only one broker can be drained at a time.
    #[error(
        "broker {broker} is still being drained; wait with `mainstem cluster drain {broker}`, or \
         cancel that with `--cancel`"
    )]
    DrainInProgress {
        /// The broker that is still being drained.
        broker: BrokerId,
    },
    /// A partition is moving to the broker.
    #[error(
        "partition {partition} is being reassigned to broker {broker}; wait for that, or cancel it \
         with `mainstem topic reassign TOPIC --cancel`"
    )]
    ReassignmentInProgress {
        broker: BrokerId,
        /// The name of one such partition.
        partition: String,
    },
    /// Too few brokers would remain for a topic.
    #[error(
        "topic {topic} has min.insync.replicas={need}, but only {have} broker(s) would be left for \
         it; add or start a broker, or lower min.insync.replicas first"
    )]
    BreaksMinInsync {
        topic: String,
        /// The number of brokers that would remain.
        have: usize,
        /// The topic's `min.insync.replicas`.
        need: usize,
    },
    /// No broker would remain.
    #[error("broker {broker} is the last available broker; add or start another one first")]
    LastBroker { broker: BrokerId },
    /// A live broker can be removed only once it holds no segments.
    #[error("broker {broker} is running and not drained; run `mainstem cluster drain {broker}`")]
    NotDrained { broker: BrokerId },
    /// Records would be lost with the broker.
    #[error(
        "broker {broker} has the last complete copy of records in {partitions} partition(s), such \
         as {partition}; start and drain it, or give them up with `--force`"
    )]
    LastCopy {
        broker: BrokerId,
        /// The name of one such partition.
        partition: String,
        /// The number of affected partitions.
        partitions: usize,
    },
    /// The copy is still needed, and cannot be released.
    #[error("the copy of broker {broker} is not surplus")]
    NotSurplus { broker: BrokerId },
    /// There is no reassignment to cancel.
    #[error("no reassignment of the partition is in progress")]
    NoReassignment,
    /// The controller has acted on an assignment that no longer holds.
    #[error("the assignment of the partition was changed concurrently")]
    AssignmentChanged,
    /// Another operator has begun a restore of this cluster.
    #[error("another operator has begun to restore this cluster; wait for that restore")]
    RestoreChanged,
    /// The topic has `mainstem.deletion.protection` set. Returned from feature level 3.
    #[error(
        "the topic is protected against deletion: switch mainstem.deletion.protection off first"
    )]
    TopicProtected,
    /// The change conflicts with a schema, or with the limit on schemas. Returned from feature
    /// level 5.
    #[error("{reason}")]
    SchemaConflict { reason: String },
}

// === impl ApplyError ===

impl ApplyError {
    /// Returns whether the same change, conditioned on the same version, is rejected permanently
    /// (seal protocol R17, R18), so that no duplicate in flight can be applied. Any other rejection
    /// says nothing about earlier or later duplicates of the proposal.
    pub fn is_final(&self) -> bool {
        matches!(
            self,
            Self::StaleIncarnation { .. }
                | Self::DeclaredLost { .. }
                | Self::NotReplica { .. }
                | Self::InvalidMembers
                | Self::LeaderNotInSync { .. }
        )
    }
}
