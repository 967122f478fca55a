//! The commands of the metadata log, with their results and errors.
//!
//! Commands are stored, so the envelope of each command carries a format number. An unknown format,
//! command or field is rejected and never skipped, because a replica that skipped a command would
//! diverge from the others. A new field or variant belongs to a new [`FeatureLevel`], and must be
//! named in [`Command::feature_level`].

mod answer;
mod gateways;
mod placement;
mod restore;
mod segments;
mod stored;
mod tier;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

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
        RemoveCopy, ReplacementSegment, Reservation, SealAndOpen, SealAndOpenSingle, SealReason,
        SegmentCopy,
    },
    tier::{CommitTier, TierChange},
};
use crate::{
    FeatureLevel,
    image::{
        BrokerAttributes, DiskState, Endpoint, InnerGaps, Roles, RouteTarget, Sideline, TopicOrigin,
    },
    mqtt_routes::RouteChange,
    security::{Acl, BanTarget, QuotaChange, Reissued},
};

/// The highest command format that this build reads. Format 2 adds compacted segments
/// ([`ReplacementSegment::clean_end`]), format 3 adds replicas, and format 4 adds feature levels.
/// Each command is written in the format of its own [`Command::feature_level`].
pub const COMMAND_FORMAT: u16 = FeatureLevel::LATEST.metadata_format();

/// A change of the metadata. Preconditions are checked when the command is applied, not when it is
/// proposed.
///
/// In a command that carries a list of segment or assignment changes, each entry succeeds or fails
/// independently.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub enum Command {
    /// Changes nothing. Once the barrier is applied, all earlier commands of the log are applied
    /// too.
    Barrier,
    /// Sets the cluster's id, unless the cluster already has one. Returns [`Applied::ClusterId`].
    SetClusterId {
        /// 22 characters of base64url.
        cluster_id: String,
    },
    /// Raises the feature level. A lower level changes nothing. Only the metadata leader proposes
    /// this command, once every member supports the level. Returns [`Applied::FeatureLevelSet`].
    SetFeatureLevel {
        level: FeatureLevel,
        /// The proposer's time, from feature level 9.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        at_ms: Option<i64>,
    },
    /// Registers a new incarnation of a broker. Returns [`Applied::Registered`].
    ///
    /// The command is a compare-and-set on the previous incarnation, so a replay changes nothing
    /// (seal protocol R1), and a repeated request gets the same result. The broker's ISR, ELR and
    /// complete entries move to the new incarnation as far as the data is proven to be intact (R3,
    /// R4). Active segments that the broker led become `Sealing` (R5).
    RegisterBroker {
        broker: BrokerId,
        /// The id of the broker's data directory.
        directory_id: Uuid,
        /// The broker's incarnation in the image. `None` if the broker has never registered.
        expected: Option<Incarnation>,
        /// The endpoints for clients, by listener name.
        listeners: BTreeMap<String, Endpoint>,
        /// The address for other nodes, as `host:port`.
        #[serde(default)]
        peer: Option<String>,
        #[serde(default)]
        roles: Roles,
        /// The incarnation whose acknowledged records are all proven to be present (R2). The proof
        /// counts only if this is the `expected` incarnation.
        #[serde(default)]
        intact: Option<Incarnation>,
        /// The incarnation under which the data directory last registered, which was synced before
        /// that incarnation acknowledged anything. If this is the `expected` incarnation, all
        /// synced records are present (R2, `always`). `None` together with `intact` means that the
        /// incarnation shut down cleanly, so the directory cannot be a copy taken while the
        /// incarnation ran (R46).
        #[serde(default)]
        directory_life: Option<Incarnation>,
        /// The id of this request. The id is nil only in commands of formats 1 and 2.
        #[serde(default)]
        request: Uuid,
    },
    /// Fences a broker whose session has ended. The broker leaves the ISRs of active segments (R19,
    /// R20), and the active segments that it leads become `Sealing` (R21). A repeated command does
    /// the same for segments that have appeared since. Returns [`Applied::BrokerChanged`].
    FenceBroker { member: Member },
    /// Unfences a broker, which keeps its incarnation. Returns [`Applied::BrokerChanged`].
    UnfenceBroker { member: Member },
    /// Marks a broker as shutting down, so that no new segment is placed on the broker. The mark
    /// ends with the next registration. Returns [`Applied::BrokerChanged`].
    DrainBroker { member: Member },
    /// Gives up the data of an offline broker (R38). All entries of the broker are removed, and no
    /// seal waits for the broker. The command is rejected unless the broker is fenced. Returns
    /// [`Applied::DeclaredLost`].
    DeclareLost { member: Member },
    /// Like [`Command::DeclareLost`], and also stops advertising the broker's addresses to clients
    /// and nodes. Returns [`Applied::DeclaredLost`].
    UnregisterBroker { member: Member },
    /// Replaces a node's rack and MQTT addresses. Returns [`Applied::BrokerChanged`].
    SetBrokerAttributes {
        member: Member,
        attributes: BrokerAttributes,
    },
    /// Replaces the state of a broker's disk. Returns [`Applied::BrokerChanged`].
    SetDiskState { member: Member, disk: DiskState },
    /// Replaces the topics whose publishers must wait because a broker's disk is nearly full.
    /// Returns [`Applied::BrokerChanged`].
    SetHeldTopics {
        member: Member,
        topics: BTreeSet<TopicId>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        holds_quiet: bool,
    },
    /// Removes a broker that has lost records of an open segment from the segment's ISR and ELR
    /// (R49). Nothing changes if the segment is not open. Returns [`Applied::BrokerChanged`].
    ReportLoss {
        member: Member,
        partition: PartitionId,
        segment: SegmentId,
    },
    /// Starts or cancels an operator's drain of a broker. Returns [`Applied::BrokerChanged`].
    SetDecommissioning {
        broker: BrokerId,
        /// True to start the drain, and false to cancel it.
        on: bool,
    },
    /// Like [`Command::UnregisterBroker`], and also bars the broker's data directory from
    /// registering again. A live broker must be drained first. Returns [`Applied::BrokerChanged`].
    RemoveBroker {
        member: Member,
        /// True to remove a fenced broker even if it has the last copy of a segment.
        force: bool,
    },
    /// Changes the replica assignments of partitions. Returns [`Applied::AssignmentsAltered`].
    AlterAssignments { changes: Vec<AssignmentChange> },
    /// Removes surplus replicas from sealed segments (R44). Returns [`Applied::CopiesChanged`].
    ReleaseCopies { copies: Vec<SurplusCopy> },
    /// Registers a gateway process, which replaces any earlier process with the same id. A repeated
    /// request gets the same result. Returns [`Applied::Registered`].
    RegisterGateway {
        gateway: NewGateway,
        /// The incarnation to keep, if the gateway was removed while it was running. The command is
        /// then rejected if another process has taken the id.
        resume: Option<Incarnation>,
    },
    /// Removes a gateway and its configs from the image. Returns [`Applied::BrokerChanged`].
    RemoveGateway { member: Member },
    /// Creates a topic. Each partition has one active segment at offset 0, with an epoch above the
    /// epochs of deleted topics of that name. From level 7, a single node's topic of
    /// [`TopicOrigin::Mqtt`] also decides the first level of its name, unless levels overflow.
    /// Returns [`Applied::TopicCreated`].
    CreateTopic {
        /// A fresh id.
        id: TopicId,
        name: String,
        /// True if the broker itself uses the topic.
        internal: bool,
        origin: TopicOrigin,
        replication_factor: i16,
        /// Topic configs by Kafka name.
        configs: BTreeMap<String, String>,
        /// The first segment of each partition.
        partitions: Vec<NewSegment>,
        /// The leader and only replica of the partitions that name no replicas. The broker must be
        /// registered.
        leader: BrokerId,
    },
    /// Records offsets without records in sealed segments, which only corrects counts. Returns
    /// [`Applied::BrokerChanged`].
    NoteGaps {
        partition: PartitionId,
        gaps: InnerGaps,
    },
    /// Deletes a topic, its partitions, and the route decisions that point to the topic. The id of
    /// a topic that was ever tiered is kept until [`Command::ForgetTieredTopic`]. Returns
    /// [`Applied::TopicDeleted`].
    DeleteTopic { id: TopicId },
    /// Adds partitions to a topic. A partition that names no replicas is placed on the leader of
    /// partition 0. From level 8, this also begins a
    /// [`Repartition`](crate::mqtt_routes::Repartition). Returns [`Applied::PartitionsCreated`].
    CreatePartitions {
        topic: TopicId,
        /// The partition count that the proposer saw.
        expected_count: i32,
        /// The first segment of each new partition.
        add: Vec<NewSegment>,
    },
    /// Sets and removes topic configs. A new `min.insync.replicas` applies to open segments at once
    /// (R13). Turning tiering off drops the records that only the store has (R42). Returns
    /// [`Applied::ConfigsAltered`].
    AlterTopicConfigs {
        topic: TopicId,
        /// The configs to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// The configs to reset to their defaults. Applied before `set`.
        delete: Vec<String>,
    },
    /// Applies a [`Command::CreateTopic`] or [`Command::AlterTopicConfigs`], whose configs are a
    /// user's, and adds the broker's choices that the topic lacks. In a topic without
    /// [layers](crate::Topic::layers), a config that equals a choice stops being a user's.
    WithChoices {
        chosen: BTreeMap<String, String>,
        command: Box<Command>,
        /// See [`ConfigLayers::grows`](crate::ConfigLayers::grows). Only a creation takes it.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        grows: bool,
    },
    /// Applies a [`Command::WithChoices`] that creates a topic which is open to MQTT. If the first
    /// level of the topic's name goes to the overflow topic, also applies
    /// [`RouteChange::MoveLevel`].
    CreateOpenTopic { command: Box<Command> },
    /// Has restored partitions without new records continue at these higher offsets, from their next
    /// seal on. Returns [`Applied::BrokerChanged`].
    RaiseRestoredBases { bases: Vec<(PartitionId, Offset)> },
    /// Sets and removes cluster-wide broker configs, like [`Command::AlterTopicConfigs`]. Returns
    /// [`Applied::ConfigsAltered`].
    AlterBrokerConfigs {
        /// The configs to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// The configs to reset to their defaults. Applied before `set`.
        delete: Vec<String>,
    },
    /// Sets and removes the configs of one broker. Such configs never determine a segment's
    /// `min_insync`. Returns [`Applied::ConfigsAltered`].
    AlterPerBrokerConfigs {
        /// The broker, which must be registered.
        broker: BrokerId,
        /// The configs to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// The configs to reset to the cluster's defaults. Applied before `set`.
        delete: Vec<String>,
    },
    /// Sets and removes the configs of one consumer group. Returns [`Applied::ConfigsAltered`].
    AlterGroupConfigs {
        /// The group id; the group need not exist.
        group: String,
        /// The configs to set, by Kafka name.
        set: BTreeMap<String, String>,
        /// The configs to reset to the broker's defaults. Applied before `set`.
        delete: Vec<String>,
    },
    /// Changes the replication factor for the segments that a topic opens afterwards. Returns
    /// [`Applied::ReplicationFactorSet`].
    SetReplicationFactor {
        topic: TopicId,
        /// The replication factor that the proposer saw.
        expected: i16,
        replication_factor: i16,
    },
    /// Changes ISRs on behalf of their leaders (R15, R19). Returns [`Applied::IsrAltered`].
    AlterIsr { changes: Vec<AlterIsr> },
    /// Removes followers from ISRs on behalf of the controller (R20). Returns
    /// [`Applied::IsrAltered`].
    EvictReplicas { evictions: Vec<EvictReplica> },
    /// Moves segments from `Active` to `Sealing`, irreversibly (R21). Returns
    /// [`Applied::SealsBegun`].
    BeginSeal {
        seals: Vec<BeginSeal>,
        reason: SealReason,
    },
    /// Seals `Sealing` segments and opens their successors (R26, R27). Returns
    /// [`Applied::SealedAndOpened`].
    CommitSeal { commits: Vec<CommitSeal> },
    /// Rolls active segments whose ISR has every record, on behalf of their leaders (R28, R29).
    /// Returns [`Applied::SealedAndOpened`].
    SealAndOpen { seals: Vec<SealAndOpen> },
    /// Seals `Sealing` segments whose end no remaining replica can certify (R36, R37). The
    /// surviving records are kept, and the next segment begins above every offset that the sealed
    /// segment can have used. Returns [`Applied::SealedAndOpened`].
    UncleanRecover { recoveries: Vec<CommitSeal> },
    /// The meaning of [`Command::SealAndOpen`] in formats 1 and 2: a single replica decides the end
    /// alone, even for a `Sealing` segment. This command is read but never proposed. Returns
    /// [`Applied::SealedAndOpened`].
    SealAndOpenSingle { seals: Vec<SealAndOpenSingle> },
    /// Records that brokers have verified complete copies of sealed segments (R34). Returns
    /// [`Applied::CopiesChanged`].
    AddComplete { copies: Vec<SegmentCopy> },
    /// Records that complete copies are synced (R32). Returns [`Applied::CopiesChanged`].
    MarkDurable { copies: Vec<SegmentCopy> },
    /// Marks complete copies as corrupt, until [`Command::MarkDurable`] reports the repair (R35).
    /// Returns [`Applied::CopiesChanged`].
    MarkCorrupt { copies: Vec<SegmentCopy> },
    /// Removes complete copies that are missing or must not be read (R35). Returns
    /// [`Applied::CopiesChanged`].
    RemoveComplete { copies: Vec<RemoveCopy> },
    /// Removes the oldest sealed segments from a chain. Returns [`Applied::SegmentsDeleted`].
    DeleteSegments {
        partition: PartitionId,
        /// The first segments of the chain, in order. All must be sealed.
        segments: Vec<SegmentId>,
        /// The new log start offset. A lower value is raised to the end of the last removed
        /// segment.
        log_start: Offset,
    },
    /// Advances the log start offset. A lower offset changes nothing. Returns
    /// [`Applied::LogStartSet`].
    SetLogStart {
        partition: PartitionId,
        /// The new log start offset. The proposer must ensure that it is at most the high
        /// watermark.
        log_start: Offset,
    },
    /// Replaces adjacent sealed segments with the one sealed segment that was compacted from them.
    /// Returns [`Applied::SegmentsReplaced`].
    ReplaceSegments {
        partition: PartitionId,
        /// Adjacent segments of the chain, in order. All must be sealed.
        old: Vec<SegmentId>,
        /// The replacement, which covers exactly the same offsets.
        new: ReplacementSegment,
    },
    /// Makes a manifest the partition's current one (R39). Returns [`Applied::TierChanged`].
    CommitTier { commit: CommitTier },
    /// Removes the oldest sealed segments from a chain, if the store has them (R40). The log start
    /// offset is unchanged. Returns [`Applied::TierChanged`].
    DropLocal {
        partition: PartitionId,
        /// The first segments of the chain, in order.
        segments: Vec<SegmentId>,
    },
    /// Records that `store.json` was written. Returns [`Applied::TierChanged`].
    MarkTierStore,
    /// Drops the id of a deleted topic whose objects are all deleted. An unknown id changes
    /// nothing. Returns [`Applied::TierChanged`].
    ForgetTieredTopic { id: TopicId },
    /// Creates a topic whose history is in the store. Returns [`Applied::TopicCreated`].
    RestoreTopic { topic: Box<RestoredTopic> },
    /// Begins, takes over or finishes the restore of a backup, by compare-and-set. Returns
    /// [`Applied::ConfigsAltered`].
    SetRestore {
        /// The state that the proposer has seen.
        expected: Option<crate::RestoreState>,
        state: crate::RestoreState,
        /// Raises the image's offset floor, for the partitions that the backup lacks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        offset_floor: Option<Offset>,
    },
    /// Allocates a block of producer ids. Returns [`Applied::ProducerIds`].
    AllocateProducerIds {
        /// The size of the block, from 1 to [`PRODUCER_IDS_MAX`](crate::apply::PRODUCER_IDS_MAX).
        count: i32,
    },
    /// Decides which Kafka topic stores a first level of MQTT topics. The first decision wins.
    /// Returns [`Applied::RouteDecided`] with the decision in effect.
    DecideRoute {
        level: String,
        /// The proposed target. The topic of a [`RouteTarget::OwnTopic`] must exist.
        target: RouteTarget,
    },
    /// Adds, removes or settles an operator's MQTT route. Returns [`Applied::MqttRoutesAltered`].
    AlterMqttRoutes { change: RouteChange },
    /// Adds, replaces or removes a link. Returns [`Applied::ConfigsAltered`].
    AlterLink(crate::links::AlterLink),
    /// Records that a node runs with security. Returns [`Applied::SecurityAltered`].
    EnableSecurity,
    /// Removes and adds ACLs atomically. Returns [`Applied::SecurityAltered`].
    AlterAcls {
        /// The ACLs to add. An ACL that already exists is not an error.
        add: Vec<Arc<Acl>>,
        /// The ACLs to remove. Applied before `add`.
        remove: Vec<Arc<Acl>>,
    },
    /// Sets and removes quotas atomically. Returns [`Applied::SecurityAltered`].
    AlterQuotas {
        /// The changes, which are applied in order.
        changes: Vec<QuotaChange>,
    },
    /// Removes and adds bans, and drops expired bans. Returns [`Applied::SecurityAltered`].
    AlterBans {
        /// The targets to ban, each with the wall time in milliseconds at which the ban ends.
        /// `None` is a permanent ban. From feature level 8 on, a longer ban of the target stays.
        add: Vec<(BanTarget, Option<i64>)>,
        /// The targets whose bans are lifted. Applied before `add`.
        remove: Vec<BanTarget>,
        /// The proposer's wall time.
        now_ms: i64,
    },
    /// Revokes the certificates of names, and records exceptions. Returns
    /// [`Applied::SecurityAltered`].
    AlterRevocations {
        /// The names to revoke. The certificates that were recorded for them are forgotten.
        revoke: Vec<String>,
        /// The certificates to accept although their names are revoked. Applied after `revoke`.
        record: Vec<Reissued>,
    },
    /// Records the cluster's time, and optionally a clock step. Returns [`Applied::ClockRecorded`].
    RecordClock {
        /// The number of steps that the proposer knows. With another number nothing changes, so a step that
        /// several nodes have seen is recorded once.
        expected_steps: u64,
        /// The time before the step; `None` if there was no step.
        stepped_from_ms: Option<i64>,
        /// The time in milliseconds since the Unix epoch.
        now_ms: i64,
    },
    /// Records that no node has run between the last recorded time and a start, if that is longer
    /// than a day. Returns [`Applied::ClockRecorded`].
    RecordDowntime {
        /// The number of steps that the proposer knows. With another number nothing changes.
        expected_steps: u64,
        /// The time of the start, in milliseconds since the Unix epoch.
        started_ms: i64,
    },
    /// Records the token that this cluster is about to write into a backup store. Returns
    /// [`Applied::BackupStoreClaimed`].
    ClaimBackupStore {
        /// The token that the store holds, if the token is this cluster's. The token stays valid
        /// until the next claim.
        held: Option<Uuid>,
        /// The token that replaces `held`.
        next: Uuid,
    },
    /// Inserts the clock steps of a backup before this cluster's own steps. Returns
    /// [`Applied::ClockRecorded`].
    RestoreClockSteps {
        /// The time before and after each step, oldest first.
        steps: Vec<(i64, i64)>,
        /// The proposer's wall time.
        now_ms: i64,
    },
    /// Sidelines a node, or returns it to service. Returns [`Applied::BrokerChanged`].
    SetSideline {
        member: Member,
        sideline: Option<Sideline>,
    },
    /// Raises the reserved ends of active segments that have one replica (R51). Returns
    /// [`Applied::CopiesChanged`].
    ReserveOffsets { reservations: Vec<Reservation> },
    /// Records that the reserved offsets of a segment hold no record from `from` on (R51). Returns
    /// [`Applied::BrokerChanged`].
    SkipReserved {
        partition: PartitionId,
        segment: SegmentId,
        from: Offset,
    },
    /// Sets or removes the schema of a topic. Returns [`Applied::ConfigsAltered`].
    AlterSchema(crate::schemas::AlterSchema),
    /// Records that a topic holds decoded Sparkplug metrics, for as long as the topic exists. Returns
    /// [`Applied::ConfigsAltered`].
    MarkSparkplugMetrics { topic: TopicId },
    /// Replaces a node's entry in [`Image::mount_points`](crate::Image::mount_points). Returns
    /// [`Applied::BrokerChanged`].
    SetMountPoints {
        member: Member,
        templates: BTreeSet<String>,
    },
    /// Adds the entry of a node that has none, such as a gateway that left below feature level 7.
    /// Returns [`Applied::BrokerChanged`].
    AddHeardMountPoints {
        node: BrokerId,
        templates: BTreeSet<String>,
    },
}

// === impl Command ===

impl Command {
    /// Adds the broker's choices to a command that creates or alters a topic. Below level 5, they
    /// are stored like a user's configs.
    pub fn with_choices(mut self, chosen: BTreeMap<String, String>, level: FeatureLevel) -> Self {
        if level >= FeatureLevel::V5 {
            let command = Box::new(self);
            return Self::WithChoices {
                chosen,
                command,
                grows: false,
            };
        }
        if let Self::CreateTopic { configs: own, .. } | Self::AlterTopicConfigs { set: own, .. } =
            &mut self
        {
            *own = chosen.into_iter().chain(std::mem::take(own)).collect();
        }
        self
    }

    /// The lowest level whose nodes can read this command. Every variant is named, since a wildcard
    /// would send a forgotten command to old nodes. Levels 1 to 8 are released and get no new ones.
    pub fn feature_level(&self) -> FeatureLevel {
        match self {
            Self::SetFeatureLevel { level, .. } => FeatureLevel::V2.max(*level),
            Self::SetHeldTopics { holds_quiet, .. } if *holds_quiet => FeatureLevel::V9,
            Self::WithChoices { grows, .. } if *grows => FeatureLevel::V9,
            Self::RestoreTopic { topic } if topic.needs_level_9() => FeatureLevel::V9,
            Self::CreateOpenTopic { command } => FeatureLevel::V8.max(command.feature_level()),
            Self::AlterMqttRoutes { change } if change.needs_level_8() => FeatureLevel::V8,
            Self::RecordDowntime { .. } => FeatureLevel::V8,
            Self::RestoreTopic { topic } if topic.needs_level_8() => FeatureLevel::V8,
            Self::SealAndOpen { seals } if seals.iter().any(|seal| seal.stored_ms.is_some()) => {
                FeatureLevel::V8
            }
            Self::CommitSeal { commits: seals } | Self::UncleanRecover { recoveries: seals }
                if seals.iter().any(|seal| seal.stored_ms.is_some()) =>
            {
                FeatureLevel::V8
            }
            Self::SetHeldTopics { .. } => FeatureLevel::V8,
            Self::SetMountPoints { .. } | Self::AddHeardMountPoints { .. } => FeatureLevel::V7,
            Self::MarkSparkplugMetrics { .. } | Self::AlterRevocations { .. } => FeatureLevel::V6,
            Self::AlterSchema(change) if change.needs_level_6() => FeatureLevel::V6,
            Self::SetSideline { .. }
            | Self::NoteGaps { .. }
            | Self::AlterSchema(_)
            | Self::ReserveOffsets { .. }
            | Self::SkipReserved { .. }
            | Self::WithChoices { .. }
            | Self::RaiseRestoredBases { .. } => FeatureLevel::V5,
            Self::RestoreTopic { topic } if topic.needs_level_6() => FeatureLevel::V6,
            Self::RestoreTopic { topic } if topic.needs_level_5() => FeatureLevel::V5,
            Self::RecordClock { .. }
            | Self::ClaimBackupStore { .. }
            | Self::RestoreClockSteps { .. } => FeatureLevel::V4,
            Self::AlterLink(change) => change
                .link
                .as_ref()
                .map_or(FeatureLevel::V3, |link| link.spec.feature_level()),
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
                if topic
                    .partitions
                    .iter()
                    .flat_map(|partition| &partition.sealed)
                    .any(|segment| segment.gap_end.is_some()) =>
            {
                FeatureLevel::V4
            }
            Self::RestoreTopic { topic }
                if topic
                    .partitions
                    .iter()
                    .any(|partition| !partition.sealed.is_empty()) =>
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

    /// Checks that the command may be proposed in a cluster at level `current`.
    pub(crate) fn check_feature_level(&self, current: FeatureLevel) -> Result<(), ApplyError> {
        let required = self.feature_level();
        if required > current {
            return Err(ApplyError::FeatureLevelTooLow { required, current });
        }
        Ok(())
    }
}
