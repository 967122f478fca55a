//! The metadata state machine, which applies commands to an image.
//!
//! The same image, index and command must give the same image and result on every replica, so this
//! module uses no clock, randomness, I/O or configuration. All checks of a command come before the
//! first change, so a rejected command changes only the image's version. Limits are constants of
//! the command format, because replicas with different limits would diverge.

mod assignments;
mod backup_stores;
mod brokers;
mod clock;
mod copies;
mod decommission;
mod gateways;
mod isr;
mod mount_points;
mod mqtt_routes;
mod repartitions;
mod reservations;
mod restore;
mod seals;
mod security;
mod segments;
mod tier;
mod topics;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use mainstem_record::{PartitionId, TopicId};

pub(crate) use self::brokers::void_eligibility;
pub use self::{
    mqtt_routes::{MQTT_ROUTE_OFFSETS_MAX, MQTT_ROUTES_KEPT_MAX, MQTT_ROUTES_MAX},
    security::{ACLS_MAX, BANS_MAX, QUOTA_ENTITIES_MAX},
    tier::{DELETED_TIERED_TOPICS_MAX, MANIFEST_KEY_BYTES_MAX},
};
use crate::{
    command::{Applied, ApplyError, Command},
    image::{Image, PartitionRecord, Route, RouteTarget, Topic},
};

/// Kafka's name for the topic or cluster-wide config that determines a segment's `min_insync`. The
/// state machine does not see a value that is set only in a configuration file.
pub const MIN_INSYNC_CONFIG: &str = "min.insync.replicas";
/// The maximum length of a topic name in bytes, as in Kafka.
pub const TOPIC_NAME_BYTES_MAX: usize = 249;
/// The maximum number of partitions in one topic.
pub const PARTITIONS_PER_TOPIC_MAX: i32 = 10_000;
/// The maximum number of configs of one topic, of one broker, and of the cluster default.
pub const CONFIGS_MAX: usize = 256;
/// The most consumer groups that have configs.
pub const GROUP_CONFIGS_MAX: usize = 100_000;
/// The longest id of a consumer group that has configs, in bytes.
pub const GROUP_NAME_BYTES_MAX: usize = 1024;
/// The maximum length of a config's name in bytes.
pub const CONFIG_NAME_BYTES_MAX: usize = 256;
/// The maximum length of a config's value in bytes.
pub const CONFIG_VALUE_BYTES_MAX: usize = 32 * 1024;
/// The topic config that makes [`Command::DeleteTopic`] fail while it is true.
pub const DELETION_PROTECTION_CONFIG: &str = "mainstem.deletion.protection";
/// The maximum number of listeners of one broker.
pub const LISTENERS_MAX: usize = 16;
/// The maximum length of a listener's name or host in bytes. A DNS name has at most 255 bytes.
pub const HOST_BYTES_MAX: usize = 255;
/// The maximum length of a broker's peer address (host and port) in bytes.
pub const PEER_BYTES_MAX: usize = HOST_BYTES_MAX + 6;
/// The maximum number of replicas of one segment.
pub const REPLICAS_MAX: usize = 64;
/// The maximum number of broker answers in one seal.
pub const ANSWERS_MAX: usize = 128;
/// The maximum number of producer ids in one block.
pub const PRODUCER_IDS_MAX: i32 = 1_000_000;
/// The maximum number of route decisions. Clients choose the first levels of MQTT topics, and could
/// fill the metadata without a limit.
pub const ROUTES_MAX: usize = 10_000;
/// The maximum number of route decisions from feature level 3. Beyond [`ROUTES_MAX`], brokers
/// propose decisions only for first levels that have a Kafka topic.
const ROUTES_WITH_TOPICS_MAX: usize = 100_000;
/// The maximum length in bytes of a first level that gets a route decision. A longer level cannot
/// be a topic name, so its messages go to the overflow topic without a decision.
pub const LEVEL_BYTES_MAX: usize = TOPIC_NAME_BYTES_MAX;
/// The length of a cluster id in characters: 16 bytes in base64url without padding.
pub const CLUSTER_ID_CHARS: usize = 22;

/// Applies the command at `index` of the Raft log. The image's version becomes `index` even if the
/// command is rejected.
///
/// # Errors
/// Fails if a precondition does not hold. Only the version has changed in that case.
pub fn apply(image: &mut Image, index: u64, command: &Command) -> Result<Applied, ApplyError> {
    image.version = index;
    gateways::counting_changes(image, |image| dispatch(image, command))
}

fn dispatch(image: &mut Image, command: &Command) -> Result<Applied, ApplyError> {
    match command {
        Command::Barrier => Ok(Applied::Barrier),
        Command::SetClusterId { cluster_id } => set_cluster_id(image, cluster_id),
        Command::SetFeatureLevel { level, at_ms } => {
            if image.feature_level < crate::FeatureLevel::V9 {
                image.level_9_since_ms = *at_ms;
            }
            image.feature_level = image.feature_level.max(*level);
            Ok(Applied::FeatureLevelSet)
        }
        Command::RegisterBroker { .. } => brokers::register(image, command),
        Command::FenceBroker { member } => brokers::fence(image, *member),
        Command::UnfenceBroker { member } => brokers::unfence(image, *member),
        Command::DrainBroker { member } => brokers::drain(image, *member),
        Command::DeclareLost { member } => brokers::declare_lost(image, *member, false),
        Command::UnregisterBroker { member } => brokers::declare_lost(image, *member, true),
        Command::SetBrokerAttributes { member, attributes } => {
            brokers::set_attributes(image, *member, attributes)
        }
        Command::SetMountPoints { member, templates } => {
            mount_points::set(image, *member, templates)
        }
        Command::AddHeardMountPoints { node, templates } => {
            Ok(mount_points::add_heard(image, *node, templates))
        }
        Command::SetDiskState { member, disk } => brokers::set_disk(image, *member, *disk),
        Command::SetHeldTopics {
            member,
            topics,
            holds_quiet,
        } => brokers::set_held_topics(image, *member, topics, *holds_quiet),
        Command::SetSideline { member, sideline } => {
            brokers::set_sideline(image, *member, sideline.clone())
        }
        Command::ReserveOffsets { reservations } => Ok(reservations::reserve(image, reservations)),
        Command::SkipReserved {
            partition,
            segment,
            from,
        } => reservations::skip(image, *partition, *segment, *from),
        Command::NoteGaps { partition, gaps } => {
            partition_mut(image, *partition)?.note_gaps(gaps);
            Ok(Applied::BrokerChanged)
        }
        Command::ReportLoss {
            member,
            partition,
            segment,
        } => brokers::report_loss(image, *member, *partition, *segment),
        Command::SetDecommissioning { broker, on } => decommission::set(image, *broker, *on),
        Command::RemoveBroker { member, force } => decommission::remove(image, *member, *force),
        Command::AlterAssignments { changes } => Ok(assignments::alter(image, changes)),
        Command::RegisterGateway { gateway, resume } => gateways::register(image, gateway, *resume),
        Command::RemoveGateway { member } => gateways::remove(image, *member),
        Command::CreateTopic { .. } => topics::create(image, command),
        Command::CreateOpenTopic { command } => topics::create_open(image, command),
        Command::WithChoices {
            chosen,
            command,
            grows,
        } => topics::with_choices(image, chosen, *grows, command),
        Command::RaiseRestoredBases { bases } => Ok(restore::raise_bases(image, bases)),
        Command::DeleteTopic { id } => topics::delete(image, *id),
        Command::CreatePartitions {
            topic,
            expected_count,
            add,
        } => topics::create_partitions(image, *topic, *expected_count, add),
        Command::AlterTopicConfigs { topic, set, delete } => {
            topics::alter_configs(image, *topic, set, delete, None)
        }
        Command::AlterBrokerConfigs { set, delete } => {
            topics::alter_broker_configs(image, set, delete)
        }
        Command::AlterPerBrokerConfigs {
            broker,
            set,
            delete,
        } => topics::alter_per_broker_configs(image, *broker, set, delete),
        Command::AlterGroupConfigs { group, set, delete } => {
            topics::alter_group_configs(image, group, set, delete)
        }
        Command::SetReplicationFactor {
            topic,
            expected,
            replication_factor,
        } => topics::set_replication_factor(image, *topic, *expected, *replication_factor),
        Command::AlterIsr { .. }
        | Command::EvictReplicas { .. }
        | Command::BeginSeal { .. }
        | Command::CommitSeal { .. }
        | Command::SealAndOpen { .. }
        | Command::SealAndOpenSingle { .. }
        | Command::UncleanRecover { .. }
        | Command::AddComplete { .. }
        | Command::MarkDurable { .. }
        | Command::MarkCorrupt { .. }
        | Command::ReleaseCopies { .. }
        | Command::RemoveComplete { .. } => Ok(apply_one_by_one(image, command)),
        Command::DeleteSegments {
            partition,
            segments,
            log_start,
        } => segments::delete(image, *partition, segments, *log_start),
        Command::SetLogStart {
            partition,
            log_start,
        } => segments::set_log_start(image, *partition, *log_start),
        Command::ReplaceSegments {
            partition,
            old,
            new,
        } => segments::replace(image, *partition, old, new),
        Command::CommitTier { commit } => tier::commit(image, commit),
        Command::DropLocal {
            partition,
            segments,
        } => tier::drop_local(image, *partition, segments),
        Command::RecordClock {
            expected_steps,
            stepped_from_ms,
            now_ms,
        } => clock::record(image, *expected_steps, *stepped_from_ms, *now_ms),
        Command::RecordDowntime {
            expected_steps,
            started_ms,
        } => Ok(clock::record_downtime(image, *expected_steps, *started_ms)),
        Command::RestoreClockSteps { steps, now_ms } => Ok(clock::restore(image, steps, *now_ms)),
        Command::ClaimBackupStore { held, next } => Ok(backup_stores::claim(image, *held, *next)),
        Command::MarkTierStore => Ok(tier::mark_store(image)),
        Command::ForgetTieredTopic { id } => Ok(tier::forget_topic(image, *id)),
        Command::RestoreTopic { topic } => restore::topic(image, topic),
        Command::SetRestore {
            expected,
            state,
            offset_floor,
        } => restore::set(image, *expected, *state, *offset_floor),
        Command::AllocateProducerIds { count } => allocate_producer_ids(image, *count),
        Command::DecideRoute { level, target } => decide_route(image, level, *target),
        Command::AlterMqttRoutes { change } => mqtt_routes::alter(image, change),
        Command::AlterLink(change) => crate::links::alter(image, change),
        Command::MarkSparkplugMetrics { topic } => topics::mark_sparkplug_metrics(image, *topic),
        Command::AlterSchema(change) => crate::schemas::alter(image, change),
        Command::EnableSecurity => security::enable(image),
        Command::AlterAcls { add, remove } => security::alter_acls(image, add, remove),
        Command::AlterQuotas { changes } => security::alter_quotas(image, changes),
        Command::AlterBans {
            add,
            remove,
            now_ms,
        } => security::alter_bans(image, add, remove, *now_ms),
        Command::AlterRevocations { revoke, record } => {
            security::alter_revocations(image, revoke, record)
        }
    }
}

/// Applies a batch command in order. Each entry succeeds or fails independently.
fn apply_one_by_one(image: &mut Image, command: &Command) -> Applied {
    match command {
        Command::AlterIsr { changes } => Applied::IsrAltered {
            results: each(image, changes, isr::alter),
        },
        Command::EvictReplicas { evictions } => Applied::IsrAltered {
            results: each(image, evictions, isr::evict),
        },
        Command::BeginSeal { seals, .. } => Applied::SealsBegun {
            results: each(image, seals, isr::begin_seal),
        },
        Command::CommitSeal { commits } => Applied::SealedAndOpened {
            results: each(image, commits, seals::commit),
        },
        Command::SealAndOpen { seals } => Applied::SealedAndOpened {
            results: each(image, seals, seals::seal_and_open),
        },
        Command::SealAndOpenSingle { seals } => Applied::SealedAndOpened {
            results: each(image, seals, seals::single),
        },
        Command::UncleanRecover { recoveries } => Applied::SealedAndOpened {
            results: each(image, recoveries, seals::recover),
        },
        Command::AddComplete { copies } => Applied::CopiesChanged {
            results: each(image, copies, copies::add),
        },
        Command::MarkDurable { copies } => Applied::CopiesChanged {
            results: each(image, copies, copies::mark_durable),
        },
        Command::MarkCorrupt { copies } => Applied::CopiesChanged {
            results: each(image, copies, copies::mark_corrupt),
        },
        Command::RemoveComplete { copies } => Applied::CopiesChanged {
            results: each(image, copies, copies::remove),
        },
        Command::ReleaseCopies { copies } => Applied::CopiesChanged {
            results: each(image, copies, copies::release),
        },
        // The caller handles all other commands.
        _ => Applied::Barrier,
    }
}

fn each<C, T>(
    image: &mut Image,
    parts: &[C],
    apply: fn(&mut Image, &C) -> Result<T, ApplyError>,
) -> Vec<Result<T, ApplyError>> {
    parts.iter().map(|part| apply(image, part)).collect()
}

/// Whether `text` is 22 characters of base64url.
pub fn is_cluster_id(text: &str) -> bool {
    text.len() == CLUSTER_ID_CHARS
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_')
}

fn set_cluster_id(image: &mut Image, cluster_id: &str) -> Result<Applied, ApplyError> {
    if !is_cluster_id(cluster_id) {
        return Err(ApplyError::InvalidClusterId);
    }
    if image.cluster_id.is_empty() {
        image.cluster_id = cluster_id.to_owned();
    }
    Ok(Applied::ClusterId {
        cluster_id: image.cluster_id.clone(),
    })
}

fn allocate_producer_ids(image: &mut Image, count: i32) -> Result<Applied, ApplyError> {
    if !(1..=PRODUCER_IDS_MAX).contains(&count) {
        return Err(ApplyError::InvalidCount);
    }
    let first = image.next_producer_id;
    image.next_producer_id = first
        .checked_add(i64::from(count))
        .ok_or(ApplyError::ProducerIdsExhausted)?;
    Ok(Applied::ProducerIds { first, count })
}

/// Returns whether the image has room for one more route decision.
pub fn has_room_for_route(image: &Image) -> bool {
    let limit = if image.feature_level >= crate::FeatureLevel::V3 {
        ROUTES_WITH_TOPICS_MAX
    } else {
        ROUTES_MAX
    };
    image.routes.len() < limit
}

fn decide_route(
    image: &mut Image,
    level: &str,
    target: RouteTarget,
) -> Result<Applied, ApplyError> {
    if let Some(standing) = image.routes.get(level) {
        return Ok(Applied::RouteDecided {
            route: standing.clone(),
        });
    }
    if level.is_empty() || level.len() > LEVEL_BYTES_MAX {
        return Err(ApplyError::InvalidLevel);
    }
    if let RouteTarget::OwnTopic(id) = target {
        image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    }
    if !has_room_for_route(image) {
        return Err(ApplyError::TooManyRoutes);
    }
    let route = Route {
        target,
        since_version: image.version,
    };
    image.reverse_index.add_level(level, target);
    image.routes.insert(level.to_owned(), route.clone());
    Ok(Applied::RouteDecided { route })
}

/// Returns the partition, or an error that says whether the topic or the index is unknown.
fn find_partition(image: &Image, id: PartitionId) -> Result<&PartitionRecord, ApplyError> {
    image
        .topic_by_id(id.topic)
        .ok_or(ApplyError::UnknownTopic)?;
    image
        .partition(id)
        .map(Arc::as_ref)
        .ok_or(ApplyError::UnknownPartition)
}

/// Returns the partition for modification. Only data that other images still share is copied.
fn partition_mut(image: &mut Image, id: PartitionId) -> Result<&mut PartitionRecord, ApplyError> {
    let index = usize::try_from(id.index.0).map_err(|_| ApplyError::UnknownPartition)?;
    let partition = topic_mut(image, id.topic)?.partitions.get_mut(index);
    partition
        .map(Arc::make_mut)
        .ok_or(ApplyError::UnknownPartition)
}

/// Returns the topic for modification. Every change of a topic must use this function, because
/// [`Image::changed_topics`] depends on the recorded change.
fn topic_mut(image: &mut Image, id: TopicId) -> Result<&mut Topic, ApplyError> {
    let topic = image
        .topics_by_id
        .get_mut(&id)
        .ok_or(ApplyError::UnknownTopic)?;
    image.topic_index.touch(id);
    Ok(Arc::make_mut(topic))
}
