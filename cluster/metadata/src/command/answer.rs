//! What commands answer, and how they can be refused.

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

/// What a command that was not refused answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Applied {
    /// [`Command::Barrier`].
    Barrier,
    /// [`Command::SetClusterId`].
    ClusterId {
        /// The standing name.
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
        /// How many partitions the topic has now.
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
        /// The broker's new incarnation, which nobody lives.
        incarnation: Incarnation,
    },
    /// [`Command::AlterIsr`] and [`Command::EvictReplicas`].
    IsrAltered {
        /// The version of each segment now, in the order of the command.
        results: Vec<Result<u32, ApplyError>>,
    },
    /// [`Command::BeginSeal`].
    SealsBegun {
        /// The version of each segment now, in the order of the command.
        results: Vec<Result<u32, ApplyError>>,
    },
    /// [`Command::SealAndOpen`], [`Command::CommitSeal`] and [`Command::UncleanRecover`].
    SealedAndOpened {
        /// In the order of the command.
        results: Vec<Result<Opened, ApplyError>>,
    },
    /// [`Command::AddComplete`], [`Command::MarkDurable`] and [`Command::RemoveComplete`].
    CopiesChanged {
        /// In the order of the command.
        results: Vec<Result<(), ApplyError>>,
    },
    /// [`Command::DeleteSegments`].
    SegmentsDeleted {
        /// The start of the log now.
        log_start: Offset,
    },
    /// [`Command::SetLogStart`].
    LogStartSet {
        /// The start of the log now.
        log_start: Offset,
    },
    /// [`Command::ReplaceSegments`].
    SegmentsReplaced,
    /// [`Command::AllocateProducerIds`]: the ids from `first` on, `count` of them.
    ProducerIds {
        /// The first id.
        first: i64,
        /// How many.
        count: i32,
    },
    /// [`Command::DecideRoute`].
    RouteDecided {
        /// The standing decision.
        route: Route,
    },
    /// [`Command::EnableSecurity`], [`Command::AlterAcls`], [`Command::AlterQuotas`] and
    /// [`Command::AlterBans`].
    SecurityAltered,
    /// [`Command::AlterMqttRoutes`].
    MqttRoutesAltered {
        /// An image of this version has the change.
        version: u64,
    },
    /// [`Command::CommitTier`], [`Command::DropLocal`], [`Command::MarkTierStore`] and
    /// [`Command::ForgetTieredTopic`].
    TierChanged,
    /// Where partitions belong has changed.
    AssignmentsAltered {
        /// One for each change, in order.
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
    /// Which partition.
    pub partition: PartitionId,
    /// The new active segment.
    pub segment: SegmentId,
    /// Where it begins.
    pub base: Offset,
    /// Its leader epoch.
    pub epoch: LeaderEpoch,
    /// Its version.
    pub version: u32,
}

/// Why a command changed nothing. The same on every replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ApplyError {
    /// A topic of that name is there.
    #[error("topic already exists with id {id}")]
    TopicExists {
        /// Its id.
        id: TopicId,
    },
    /// A topic of that id is there.
    #[error("topic id {id} is already in use")]
    TopicIdTaken {
        /// The id.
        id: TopicId,
    },
    /// Not a legal topic name: 1 to 249 of `[a-zA-Z0-9._-]`, not `.` or `..`.
    #[error("invalid topic name")]
    InvalidName,
    /// There is no such topic.
    #[error("unknown topic")]
    UnknownTopic,
    /// There is no such partition.
    #[error("unknown partition")]
    UnknownPartition,
    /// That broker never registered.
    #[error("broker {broker} is not registered")]
    UnknownBroker {
        /// Which.
        broker: BrokerId,
    },
    /// No replica, too many, one twice, or another number than the topic is said to have.
    #[error("invalid replication factor or replica assignment ({asked} replicas requested)")]
    InvalidReplicationFactor {
        /// What was asked for.
        asked: i16,
    },
    /// A list of members or answers names a broker twice, or has too many entries.
    #[error("broker list has a duplicate or too many entries")]
    InvalidMembers,
    /// The broker was declared lost and has not registered since.
    #[error("broker {broker} is declared lost")]
    DeclaredLost {
        /// Which.
        broker: BrokerId,
    },
    /// The broker's session is over, so it cannot lead.
    #[error("broker {broker} is fenced")]
    Fenced {
        /// Which.
        broker: BrokerId,
    },
    /// The broker's session lives: nobody may give up its data.
    #[error("broker {broker} is alive (not fenced)")]
    Alive {
        /// Which.
        broker: BrokerId,
    },
    /// No partition, too many, or another number of them than the proposer saw.
    #[error("invalid partition count: currently {current}, maximum {allowed}")]
    InvalidPartitionCount {
        /// How many the topic has; 0 for a topic that is to be made.
        current: i32,
        /// The most that a topic may have.
        allowed: i32,
    },
    /// A config's or listener's name or value is too long, empty, or there are too many.
    #[error(
        "invalid config or listener entries: a name or value is empty or too long, or there are \
         too many"
    )]
    InvalidEntries,
    /// The broker has registered since.
    #[error("stale broker incarnation: current is {current:?}")]
    StaleIncarnation {
        /// The current one.
        current: Option<Incarnation>,
    },
    /// A gateway asks for the id of a broker or controller, or the reverse.
    #[error(
        "node id {node} is registered with another role; a gateway cannot share its id with a \
         broker or controller"
    )]
    RoleConflict {
        /// The id.
        node: BrokerId,
    },
    /// Another broker has registered that data directory.
    #[error("the data directory belongs to broker {owner}")]
    DirectoryTaken {
        /// Which.
        owner: BrokerId,
    },
    /// The named segment is not the open end of the chain, or not where the command says.
    #[error("stale segment: the active segment is {current:?}")]
    StaleSegment {
        /// The open one.
        current: Option<SegmentId>,
    },
    /// The segment has changed since.
    #[error("stale segment version: current is {current}")]
    StaleVersion {
        /// The current one.
        current: u32,
    },
    /// The command is not for a segment in that state.
    #[error("operation is not valid in segment state {state:?}")]
    WrongState {
        /// The state.
        state: SegmentState,
    },
    /// The leader is not in the in-sync set that the command names.
    #[error("leader {leader} is not in the ISR")]
    LeaderNotInSync {
        /// Which.
        leader: Member,
    },
    /// The member is not in the in-sync set.
    #[error("replica {member} is not in the ISR")]
    NotInSync {
        /// Which.
        member: Member,
    },
    /// Fewer members than `min_insync` asks for.
    #[error("not enough replicas: have {have}, need {need}")]
    TooFewMembers {
        /// How many there are.
        have: usize,
        /// How many there must be.
        need: usize,
    },
    /// A broker that is said to be complete has not answered in its current incarnation with a log
    /// that reaches the end.
    #[error("replica {member} has not reported a log that reaches the segment's end offset")]
    NotAnswered {
        /// Which.
        member: Member,
    },
    /// No member of ISR or ELR has certified that end.
    #[error("no ISR or ELR member has certified this end offset")]
    NotCertified,
    /// A member of ISR or ELR is left, so it is waited for.
    #[error("waiting for eligible leader replica {member}")]
    StillEligible {
        /// Which.
        member: Member,
    },
    /// A broker that lost data has not answered.
    #[error("broker {broker} lost data and has not reported its log end offset")]
    LostNotAnswered {
        /// Which.
        broker: BrokerId,
    },
    /// The digest is not that of the sealed segment.
    #[error("digest does not match the sealed segment")]
    DigestMismatch,
    /// The member has no complete copy that metadata knows of.
    #[error("{member} is not a complete replica of the segment")]
    NotComplete {
        /// Which.
        member: Member,
    },
    /// The segment id is in use in that chain or twice in the command.
    #[error("segment id {id} is already in use")]
    SegmentIdTaken {
        /// Which.
        id: SegmentId,
    },
    /// The broker is no replica of the segment.
    #[error("broker {broker} is not a replica of the segment")]
    NotReplica {
        /// Which.
        broker: BrokerId,
    },
    /// An end, base or epoch contradicts the chain.
    #[error("offset or leader epoch is inconsistent with the partition's segments")]
    InvalidRange,
    /// A segment that is not sealed was named.
    #[error("segment {id} is not sealed")]
    NotSealed {
        /// Which.
        id: SegmentId,
    },
    /// Nothing, or too much, is asked for.
    #[error("invalid count: zero or too large")]
    InvalidCount,
    /// No more producer ids.
    #[error("producer ids are exhausted")]
    ProducerIdsExhausted,
    /// The first level is longer than an MQTT topic can be.
    #[error("invalid first level of an MQTT topic")]
    InvalidLevel,
    /// So many decisions stand that no more are kept; the level goes to the overflow topic.
    #[error("too many MQTT topic routes")]
    TooManyRoutes,
    /// A link is not as the proposer has seen it.
    #[error("link {name} was changed concurrently; try again")]
    LinkChanged {
        /// Which link.
        name: String,
    },
    /// The cluster would have too many links.
    #[error("a cluster holds at most {limit} links")]
    TooManyLinks {
        /// How many there may be.
        limit: usize,
    },
    /// The cluster would have too many ACLs, quotas or bans.
    #[error("a cluster holds at most {limit} {what}")]
    SecurityLimit {
        /// Which of them.
        what: String,
        /// How many there may be.
        limit: usize,
    },
    /// Not 22 characters of base64url.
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
    /// The MQTT routes are not those that the proposer saw.
    #[error("the MQTT routes were changed concurrently")]
    MqttRoutesChanged,
    /// The table of MQTT routes is full.
    #[error("a cluster holds at most {limit} {what}")]
    MqttRouteLimit {
        /// Which limit.
        what: String,
        /// Its value.
        limit: usize,
    },
    /// The topic does not have `remote.storage.enable=true`.
    #[error("tiered storage is not enabled for the topic")]
    TieringDisabled,
    /// A topic would be both tiered and compacted.
    #[error("a compacted topic cannot be tiered (remote.storage.enable, cleanup.policy)")]
    TieredAndCompacted,
    /// Tiering would be turned off without consent to the deletion of what is tiered.
    #[error(
        "turning off remote.storage.enable deletes the tiered records: set \
         remote.log.delete.on.disable=true, or keep them with remote.log.copy.disable=true"
    )]
    TierDeletionNotAllowed,
    /// The commit is not the one after the current one.
    #[error("stale tier commit: the current sequence number is {current}")]
    StaleTierSeq {
        /// That of the last commit.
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
    NotTiered {
        /// Which.
        id: SegmentId,
    },
    /// Only the store has some of the offsets that would no longer be tiered.
    #[error("no broker has a complete replica at offset {offset}")]
    NotLocal {
        /// The first such offset.
        offset: Offset,
    },
    /// Too many deleted topics still have objects in the store.
    #[error("{limit} deleted topics are waiting for the object store; retry when it is available")]
    TooManyDeletedTopics {
        /// How many there may be.
        limit: usize,
    },
    /// The node holds no segments by its role.
    #[error("node {node} does not have the broker role")]
    NotBroker {
        /// Which node.
        node: BrokerId,
    },
    /// The data directory is that of a removed node.
    #[error(
        "node {node} was removed from the cluster; to add it again, start it with an empty data \
         directory"
    )]
    Removed {
        /// Which node.
        node: BrokerId,
    },
    /// Nothing may be assigned to a broker that is being drained.
    #[error(
        "broker {broker} is being drained; choose another one, or cancel the drain with `mainstem \
         cluster drain {broker} --cancel`"
    )]
    Decommissioning {
        /// Which broker.
        broker: BrokerId,
    },
    /// One broker is drained at a time.
    #[error(
        "broker {broker} is still being drained; wait with `mainstem cluster drain {broker}`, or \
         cancel that with `--cancel`"
    )]
    DrainInProgress {
        /// Which broker.
        broker: BrokerId,
    },
    /// A partition is moving to the broker.
    #[error(
        "partition {partition} is being reassigned to broker {broker}; wait for that, or cancel it \
         with `mainstem topic reassign TOPIC --cancel`"
    )]
    ReassignmentInProgress {
        /// Which broker.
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
        /// Its name.
        topic: String,
        /// The brokers that would remain.
        have: usize,
        /// Its `min.insync.replicas`.
        need: usize,
    },
    /// No broker would remain.
    #[error("broker {broker} is the last available broker; add or start another one first")]
    LastBroker {
        /// Which broker.
        broker: BrokerId,
    },
    /// A live broker is removed only once it holds nothing.
    #[error("broker {broker} is running and not drained; run `mainstem cluster drain {broker}`")]
    NotDrained {
        /// Which broker.
        broker: BrokerId,
    },
    /// Records would be lost with the broker.
    #[error(
        "broker {broker} has the last complete copy of records in {partitions} partition(s), such \
         as {partition}; start and drain it, or give them up with `--force`"
    )]
    LastCopy {
        /// Which broker.
        broker: BrokerId,
        /// The name of one such partition.
        partition: String,
        /// How many there are.
        partitions: usize,
    },
    /// The copy is needed.
    #[error("the copy of broker {broker} is not surplus")]
    NotSurplus {
        /// Which broker.
        broker: BrokerId,
    },
    /// There is nothing to cancel.
    #[error("no reassignment of the partition is in progress")]
    NoReassignment,
    /// The controller has acted on an assignment that no longer holds.
    #[error("the assignment of the partition was changed concurrently")]
    AssignmentChanged,
    /// Two operators restore at once.
    #[error("another operator has begun to restore this cluster; wait for that restore")]
    RestoreChanged,
    /// The topic has `mainstem.deletion.protection`. From feature level 3.
    #[error(
        "the topic is protected against deletion: switch mainstem.deletion.protection off first"
    )]
    TopicProtected,
}

// === impl ApplyError ===

impl ApplyError {
    /// Whether the same change, conditioned on the same version, is refused for ever (seal protocol
    /// R17, R18), so that no copy of it that is still under way can be applied. Any other refusal
    /// says nothing of copies that came before or may come after.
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
