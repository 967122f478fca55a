//! The commands of the metadata log, what each answers, and how each can be refused.
//!
//! Commands are stored, so they are versioned: the envelope carries a format number, and unknown
//! versions, commands and fields are refused, never skipped, since a replica that skips what another
//! applies has another state. A new field or variant belongs to a new [`FeatureLevel`]: name it in
//! [`Command::feature_level`].

mod answer;
mod gateways;
mod placement;
mod restore;
mod segments;
mod stored;
mod tier;

use std::{collections::BTreeMap, sync::Arc};

use mainstem_record::{BrokerId, Incarnation, Member, Offset, PartitionId, SegmentId, TopicId};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

pub(crate) use self::stored::Envelope;
pub use self::{
    answer::{Applied, ApplyError, Opened},
    gateways::NewGateway,
    placement::{AssignmentAction, AssignmentChange, SurplusCopy},
    restore::{RestoredPartition, RestoredSegment, RestoredTopic},
    segments::{
        AlterIsr, Answer, BeginSeal, CommitSeal, EvictReplica, NewSegment, NextSegment, Observed,
        RemoveCopy, ReplacementSegment, SealAndOpen, SealAndOpenSingle, SealReason, SegmentCopy,
    },
    tier::{CommitTier, TierChange},
};
use crate::{
    FeatureLevel,
    image::{BrokerAttributes, DiskState, Endpoint, Roles, RouteTarget, TopicOrigin},
    mqtt_routes::RouteChange,
    security::{Acl, BanTarget, QuotaChange},
};

/// The highest format that this build reads. Format 2 knows compacted segments
/// ([`ReplacementSegment::clean_end`]), format 3 replicas, format 4 feature levels. A command is written
/// in the format of its own [`Command::feature_level`].
pub const COMMAND_FORMAT: u16 = FeatureLevel::LATEST.metadata_format();

/// A change of the metadata. Every precondition is checked when it is applied, not when it is
/// proposed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Changes nothing. Once it is applied, everything before it in the log is.
    Barrier,
    /// Names the cluster, if it has no name yet. Answers [`Applied::ClusterId`].
    SetClusterId {
        /// 22 characters of base64url.
        cluster_id: String,
    },
    /// Raises the feature level; a lower one changes nothing. Only the metadata leader writes it, once
    /// every member supports that level. Answers [`Applied::FeatureLevelSet`].
    SetFeatureLevel {
        /// The new level.
        level: FeatureLevel,
    },
    /// Starts a new life of a broker, by compare-and-set on the one before, so that a replayed
    /// command changes nothing (seal protocol R1); the same request again is answered again. What
    /// the broker is in sync, eligible or complete with moves to the new life as far as the data is
    /// proven to be there (R3, R4). Active segments that it led go to `Sealing` (R5). Answers
    /// [`Applied::Registered`].
    RegisterBroker {
        /// Its id.
        broker: BrokerId,
        /// The identity of its data directory.
        directory_id: Uuid,
        /// The incarnation in the image; `None` if it never registered.
        expected: Option<Incarnation>,
        /// Where clients reach it.
        listeners: BTreeMap<String, Endpoint>,
        /// Where other nodes reach it, as `host:port`.
        #[serde(default)]
        peer: Option<String>,
        /// What it takes part in.
        #[serde(default)]
        roles: Roles,
        /// The life whose every acknowledged record is proven to be there (R2): the expected one, or
        /// the proof counts for nothing.
        #[serde(default)]
        intact: Option<Incarnation>,
        /// The life that the data directory last registered under, synced before that life
        /// acknowledged anything. If it is the expected one, what was synced is there (R2, `always`).
        /// `None` beside `intact` says that this incarnation ended cleanly, so no copy of the directory
        /// from the middle of it can have taken its place (R46).
        #[serde(default)]
        directory_life: Option<Incarnation>,
        /// The id of this request; nil only in commands of formats 1 and 2.
        #[serde(default)]
        request: Uuid,
    },
    /// A broker's session is over: it is fenced, evicted from the in-sync sets of active segments
    /// (R19, R20), and active segments that it leads go to `Sealing` (R21). Again: does the same
    /// to what has come up since. Answers [`Applied::BrokerChanged`].
    FenceBroker {
        /// Which life of it.
        member: Member,
    },
    /// A fenced broker lives again, with the same incarnation. Answers [`Applied::BrokerChanged`].
    UnfenceBroker {
        /// Which life of it.
        member: Member,
    },
    /// A broker is about to stop: nothing new is placed on it. Ends with its next registration.
    /// Answers [`Applied::BrokerChanged`].
    DrainBroker {
        /// Which life of it.
        member: Member,
    },
    /// Gives up the data of a broker that is away (R38): all its entries go and it is not waited
    /// for. Refused while it is not fenced. Answers [`Applied::DeclaredLost`].
    DeclareLost {
        /// Which life of it.
        member: Member,
    },
    /// As [`Command::DeclareLost`]; clients and nodes are no longer told of it either. Answers
    /// [`Applied::DeclaredLost`].
    UnregisterBroker {
        /// Which life of it.
        member: Member,
    },
    /// Records a node's rack and MQTT addresses. Answers [`Applied::BrokerChanged`].
    SetBrokerAttributes {
        /// Which incarnation of it.
        member: Member,
        /// All of them.
        attributes: BrokerAttributes,
    },
    /// Records the state of a broker's disk. Answers [`Applied::BrokerChanged`].
    SetDiskState {
        /// Which incarnation of it.
        member: Member,
        /// All of it.
        disk: DiskState,
    },
    /// A broker has lost records of an open segment, and leaves its ISR and ELR (R49). Nothing changes if
    /// the segment is not open. Answers [`Applied::BrokerChanged`].
    ReportLoss {
        /// Which incarnation of it.
        member: Member,
        /// Which partition.
        partition: PartitionId,
        /// Its open segment.
        segment: SegmentId,
    },
    /// Starts or cancels an operator's drain of a broker. Answers [`Applied::BrokerChanged`].
    SetDecommissioning {
        /// Which broker.
        broker: BrokerId,
        /// Whether it is to be drained.
        on: bool,
    },
    /// As [`Command::UnregisterBroker`], and its data directory may not register again. A live broker
    /// must be drained. Answers [`Applied::BrokerChanged`].
    RemoveBroker {
        /// Which incarnation of it.
        member: Member,
        /// Whether a fenced broker may take the last copy of a segment with it.
        force: bool,
    },
    /// Changes where partitions belong. Each is decided by itself. Answers
    /// [`Applied::AssignmentsAltered`].
    AlterAssignments {
        /// One for each partition.
        changes: Vec<AssignmentChange>,
    },
    /// Takes replicas that are not needed out of sealed segments (R44). Each is decided by itself.
    /// Answers [`Applied::CopiesChanged`].
    ReleaseCopies {
        /// One for each copy.
        copies: Vec<SurplusCopy>,
    },
    /// Registers a gateway process, in place of any earlier one with its id. The same process again
    /// gets the same answer, [`Applied::Registered`].
    RegisterGateway {
        /// The process.
        gateway: NewGateway,
        /// The incarnation that the process keeps, if it was removed while it was running. Rejected
        /// if another process has its id.
        resume: Option<Incarnation>,
    },
    /// Removes a gateway and its configs from the image. Answers [`Applied::BrokerChanged`].
    RemoveGateway {
        /// Which incarnation of it.
        member: Member,
    },
    /// Makes a topic whose partitions each have one active segment at offset 0, with an epoch above
    /// those of deleted topics of that name. Answers [`Applied::TopicCreated`].
    CreateTopic {
        /// A fresh id.
        id: TopicId,
        /// Its name.
        name: String,
        /// Whether it is the broker's own.
        internal: bool,
        /// Who makes it.
        origin: TopicOrigin,
        /// Replicas per segment.
        replication_factor: i16,
        /// Topic configs by Kafka name.
        configs: BTreeMap<String, String>,
        /// One for each partition.
        partitions: Vec<NewSegment>,
        /// The leader, and only replica, of partitions that name no replicas; must be registered.
        leader: BrokerId,
    },
    /// Deletes a topic, its partitions, and the route decisions that point to it. The id of a topic
    /// that was ever tiered stays until [`Command::ForgetTieredTopic`]. Answers [`Applied::TopicDeleted`].
    DeleteTopic {
        /// Which.
        id: TopicId,
    },
    /// Adds partitions; those that name no replicas are on the leader of partition 0. Answers [`Applied::PartitionsCreated`].
    CreatePartitions {
        /// Which topic.
        topic: TopicId,
        /// How many partitions it has now.
        expected_count: i32,
        /// One for each new partition.
        add: Vec<NewSegment>,
    },
    /// Sets and removes topic configs. A new `min.insync.replicas` holds for open segments at once
    /// (R13). Turning tiering off gives up what only the store has (R42). Answers
    /// [`Applied::ConfigsAltered`].
    AlterTopicConfigs {
        /// Which topic.
        topic: TopicId,
        /// What to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// What to set back to its default; applied first.
        delete: Vec<String>,
    },
    /// Sets and removes cluster-wide broker configs; as [`Command::AlterTopicConfigs`]. Answers [`Applied::ConfigsAltered`].
    AlterBrokerConfigs {
        /// What to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// What to set back to its default; applied first.
        delete: Vec<String>,
    },
    /// Sets and removes the broker configs of one broker. They never decide a segment's `min_insync`.
    /// Answers [`Applied::ConfigsAltered`].
    AlterPerBrokerConfigs {
        /// Which broker; it must have registered.
        broker: BrokerId,
        /// What to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// What to set back to the cluster's default; applied first.
        delete: Vec<String>,
    },
    /// Sets and removes the configs of one consumer group. Answers [`Applied::ConfigsAltered`].
    AlterGroupConfigs {
        /// The group id; the group need not exist.
        group: String,
        /// What to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// What to set back to the broker's default; applied first.
        delete: Vec<String>,
    },
    /// Changes how many replicas the segments of a topic are meant to have: those that are opened from
    /// now on. Answers [`Applied::ReplicationFactorSet`].
    SetReplicationFactor {
        /// Which topic.
        topic: TopicId,
        /// How many it has now.
        expected: i16,
        /// How many it is to have.
        replication_factor: i16,
    },
    /// Leaders change in-sync sets (R15, R19). Each is decided by itself. Answers
    /// [`Applied::IsrAltered`].
    AlterIsr {
        /// One for each partition.
        changes: Vec<AlterIsr>,
    },
    /// The controller drops followers from in-sync sets (R20). Each is decided by itself. Answers
    /// [`Applied::IsrAltered`].
    EvictReplicas {
        /// One for each partition.
        evictions: Vec<EvictReplica>,
    },
    /// `Active` → `Sealing` (R21). There is no way back. Each is decided by itself. Answers
    /// [`Applied::SealsBegun`].
    BeginSeal {
        /// One for each partition.
        seals: Vec<BeginSeal>,
        /// Why.
        reason: SealReason,
    },
    /// Ends `Sealing` and opens the next segment (R26, R27). Each is decided by itself. Answers
    /// [`Applied::SealedAndOpened`].
    CommitSeal {
        /// One for each partition.
        commits: Vec<CommitSeal>,
    },
    /// The leader seals its active segment, which has everything, and opens the next (R28, R29).
    /// Each is decided by itself. Answers [`Applied::SealedAndOpened`].
    SealAndOpen {
        /// One for each partition.
        seals: Vec<SealAndOpen>,
    },
    /// Ends `Sealing` when nobody is left who may say where (R36, R37): what is left is kept, and the
    /// next segment begins above every offset that this one can have used. Each is decided by
    /// itself. Answers [`Applied::SealedAndOpened`].
    UncleanRecover {
        /// One for each partition.
        recoveries: Vec<CommitSeal>,
    },
    /// What [`Command::SealAndOpen`] was in formats 1 and 2: one replica, which decides by itself,
    /// also for a segment that is `Sealing`. Read, never proposed. Answers
    /// [`Applied::SealedAndOpened`].
    SealAndOpenSingle {
        /// One for each partition.
        seals: Vec<SealAndOpenSingle>,
    },
    /// Brokers have verified whole copies of sealed segments (R34). Each is decided by itself.
    /// Answers [`Applied::CopiesChanged`].
    AddComplete {
        /// One for each copy.
        copies: Vec<SegmentCopy>,
    },
    /// Complete copies are synced (R32). Each is decided by itself. Answers
    /// [`Applied::CopiesChanged`].
    MarkDurable {
        /// One for each copy.
        copies: Vec<SegmentCopy>,
    },
    /// Complete copies are corrupt, until [`Command::MarkDurable`] reports their repair (R35). Each is
    /// decided by itself. Answers [`Applied::CopiesChanged`].
    MarkCorrupt {
        /// One for each copy.
        copies: Vec<SegmentCopy>,
    },
    /// Copies are no longer there, or not to be read (R35). Each is decided by itself. Answers
    /// [`Applied::CopiesChanged`].
    RemoveComplete {
        /// One for each copy.
        copies: Vec<RemoveCopy>,
    },
    /// Removes the oldest sealed segments from a chain. Answers [`Applied::SegmentsDeleted`].
    DeleteSegments {
        /// Which partition.
        partition: PartitionId,
        /// The first segments of the chain, in order; all sealed.
        segments: Vec<SegmentId>,
        /// The new start of the log; at least the end of the last removed segment is taken.
        log_start: Offset,
    },
    /// Moves the start of the log forward; a lower one changes nothing. Answers
    /// [`Applied::LogStartSet`].
    SetLogStart {
        /// Which partition.
        partition: PartitionId,
        /// At most the partition's high watermark, which the proposer knows.
        log_start: Offset,
    },
    /// Puts one sealed segment in the place of sealed neighbours that it was compacted from. Answers
    /// [`Applied::SegmentsReplaced`].
    ReplaceSegments {
        /// Which partition.
        partition: PartitionId,
        /// Neighbours in the chain, in order; all sealed.
        old: Vec<SegmentId>,
        /// Covers exactly the same offsets.
        new: ReplacementSegment,
    },
    /// Makes a manifest the partition's current one (R39). Answers [`Applied::TierChanged`].
    CommitTier {
        /// The manifest, and how it differs from the one before.
        commit: CommitTier,
    },
    /// Removes the oldest sealed segments from a chain, if the store has them (R40). The log start
    /// stays. Answers [`Applied::TierChanged`].
    DropLocal {
        /// Which partition.
        partition: PartitionId,
        /// The first segments of the chain, in order.
        segments: Vec<SegmentId>,
    },
    /// Records that `store.json` was written. Answers [`Applied::TierChanged`].
    MarkTierStore,
    /// Forgets a deleted topic whose objects are all deleted; an unknown id changes nothing. Answers
    /// [`Applied::TierChanged`].
    ForgetTieredTopic {
        /// Which.
        id: TopicId,
    },
    /// Creates a topic whose history is in the store. Answers [`Applied::TopicCreated`].
    RestoreTopic {
        /// The topic, and where each partition continues.
        topic: Box<RestoredTopic>,
    },
    /// Begins, takes over or finishes the restore of a backup, by compare-and-set. Answers
    /// [`Applied::ConfigsAltered`].
    SetRestore {
        /// The state that the proposer has seen.
        expected: Option<crate::RestoreState>,
        /// The new one.
        state: crate::RestoreState,
        /// Raises the image's offset floor, for the partitions that the backup lacks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset_floor: Option<Offset>,
    },
    /// Takes a block of producer ids. Answers [`Applied::ProducerIds`].
    AllocateProducerIds {
        /// How many; 1 to [`PRODUCER_IDS_MAX`](crate::apply::PRODUCER_IDS_MAX).
        count: i32,
    },
    /// Decides where a first level of MQTT topics goes. The first decision stands. Answers
    /// [`Applied::RouteDecided`] with the standing one.
    DecideRoute {
        /// The first level.
        level: String,
        /// The proposed target; an own topic must exist.
        target: RouteTarget,
    },
    /// Adds, removes or settles an operator's MQTT route. Answers [`Applied::MqttRoutesAltered`].
    AlterMqttRoutes {
        /// The change.
        change: RouteChange,
    },
    /// Adds, replaces or removes a link. Answers [`Applied::ConfigsAltered`].
    AlterLink(crate::links::AlterLink),
    /// Records that a node runs with security. Answers [`Applied::SecurityAltered`].
    EnableSecurity,
    /// Removes and adds ACLs, all or none. Answers [`Applied::SecurityAltered`].
    AlterAcls {
        /// What to add; one that exists is no error.
        add: Vec<Arc<Acl>>,
        /// What to remove; applied first.
        remove: Vec<Arc<Acl>>,
    },
    /// Sets and removes quotas, all or none. Answers [`Applied::SecurityAltered`].
    AlterQuotas {
        /// Applied in order.
        changes: Vec<QuotaChange>,
    },
    /// Removes and adds bans, and forgets those that have ended. Answers
    /// [`Applied::SecurityAltered`].
    AlterBans {
        /// Whom to ban, each until a wall time in milliseconds or for ever.
        add: Vec<(BanTarget, Option<i64>)>,
        /// Whose ban to lift; applied first.
        remove: Vec<BanTarget>,
        /// The proposer's wall time.
        now_ms: i64,
    },
    /// Records the cluster's time, and a step of it. Answers [`Applied::ClockRecorded`].
    RecordClock {
        /// The number of steps that the proposer knows. With another number nothing changes, so a step that
        /// several nodes have seen is recorded once.
        expected_steps: u64,
        /// The time before the step; `None` if there was no step.
        stepped_from_ms: Option<i64>,
        /// The time in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// Records the token that this cluster is about to write into a store of backups. Answers
    /// [`Applied::BackupStoreClaimed`].
    ClaimBackupStore {
        /// The token that the store has, if it is this cluster's. It stays valid until the next claim.
        held: Option<Uuid>,
        /// The token that replaces it.
        next: Uuid,
    },
    /// Puts the clock steps of a backup before this cluster's own. Answers [`Applied::ClockRecorded`].
    RestoreClockSteps {
        /// The time before and after each step, oldest first.
        steps: Vec<(i64, i64)>,
        /// The proposer's wall time.
        now_ms: i64,
    },
}

// === impl Command ===

impl Command {
    /// The lowest level whose nodes can read this command. Every variant is named, since a wildcard
    /// would send a forgotten command to old nodes. Levels 1 and 2 are released and get no new ones.
    pub fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::SetFeatureLevel { level } => FeatureLevel::V2.max(*level),
            Self::RecordClock { .. }
            | Self::ClaimBackupStore { .. }
            | Self::RestoreClockSteps { .. } => FeatureLevel::V4,
            Self::AlterLink(change) => {
                let link = change.link.as_ref();
                link.map_or(FeatureLevel::V3, |link| link.spec.feature_level())
            }
            Self::SetDiskState { .. }
            | Self::MarkCorrupt { .. }
            | Self::ReportLoss { .. }
            | Self::SetRestore {
                offset_floor: Some(_),
                ..
            }
            | Self::AlterMqttRoutes {
                change:
                    RouteChange::Add {
                        before: Some(_), ..
                    }
                    | RouteChange::Restore {
                        before: Some(_), ..
                    }
                    | RouteChange::Restore {
                        topics: Some(_), ..
                    }
                    | RouteChange::RestoreRemoval { .. },
            } => FeatureLevel::V3,
            Self::RestoreTopic { topic }
                if (topic.partitions.iter())
                    .flat_map(|partition| &partition.sealed)
                    .any(|segment| segment.gap_end.is_some()) =>
            {
                FeatureLevel::V4
            }
            Self::RestoreTopic { topic }
                if topic.partitions.iter().any(|it| !it.sealed.is_empty()) =>
            {
                FeatureLevel::V3
            }
            Self::ReplaceSegments { new, .. } if new.observed.is_some() => FeatureLevel::V2,
            Self::AddComplete { copies } | Self::MarkDurable { copies }
                if copies.iter().any(|copy| copy.observed.is_some()) =>
            {
                FeatureLevel::V2
            }
            Self::AlterPerBrokerConfigs { .. }
            | Self::SetBrokerAttributes { .. }
            | Self::SetDecommissioning { .. }
            | Self::RemoveBroker { .. }
            | Self::AlterAssignments { .. }
            | Self::ReleaseCopies { .. }
            | Self::RegisterGateway { .. }
            | Self::RemoveGateway { .. }
            | Self::AlterGroupConfigs { .. }
            | Self::AlterMqttRoutes { .. }
            | Self::CommitTier { .. }
            | Self::DropLocal { .. }
            | Self::MarkTierStore
            | Self::RestoreTopic { .. }
            | Self::SetRestore { .. }
            | Self::ForgetTieredTopic { .. }
            | Self::EnableSecurity
            | Self::AlterAcls { .. }
            | Self::AlterQuotas { .. }
            | Self::AlterBans { .. } => FeatureLevel::V2,
            Self::Barrier
            | Self::SetClusterId { .. }
            | Self::RegisterBroker { .. }
            | Self::FenceBroker { .. }
            | Self::UnfenceBroker { .. }
            | Self::DrainBroker { .. }
            | Self::DeclareLost { .. }
            | Self::UnregisterBroker { .. }
            | Self::CreateTopic { .. }
            | Self::DeleteTopic { .. }
            | Self::CreatePartitions { .. }
            | Self::AlterTopicConfigs { .. }
            | Self::AlterBrokerConfigs { .. }
            | Self::SetReplicationFactor { .. }
            | Self::AlterIsr { .. }
            | Self::EvictReplicas { .. }
            | Self::BeginSeal { .. }
            | Self::CommitSeal { .. }
            | Self::SealAndOpen { .. }
            | Self::UncleanRecover { .. }
            | Self::SealAndOpenSingle { .. }
            | Self::AddComplete { .. }
            | Self::MarkDurable { .. }
            | Self::RemoveComplete { .. }
            | Self::DeleteSegments { .. }
            | Self::SetLogStart { .. }
            | Self::ReplaceSegments { .. }
            | Self::AllocateProducerIds { .. }
            | Self::DecideRoute { .. } => FeatureLevel::V1,
        }
    }

    /// Whether it may be proposed in a cluster at level `current`.
    pub(crate) fn check_feature_level(&self, current: FeatureLevel) -> Result<(), ApplyError> {
        let required = self.feature_level();
        if required > current {
            return Err(ApplyError::FeatureLevelTooLow { required, current });
        }
        Ok(())
    }
}
