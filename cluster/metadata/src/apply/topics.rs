//! Applies the commands that change topics and configs.

use std::{
    collections::{BTreeMap, HashSet},
    sync::Arc,
};

use imbl::{OrdMap, Vector};
use mainstem_record::{BrokerId, LeaderEpoch, Member, Offset, SegmentId, TopicId};

use super::{
    CONFIG_NAME_BYTES_MAX, CONFIG_VALUE_BYTES_MAX, CONFIGS_MAX, GROUP_CONFIGS_MAX,
    GROUP_NAME_BYTES_MAX, MIN_INSYNC_CONFIG, PARTITIONS_PER_TOPIC_MAX, TOPIC_NAME_BYTES_MAX,
    decide_route, isr,
    seals::{check_replicas, opened},
    tier, topic_mut,
};
use crate::{
    ConfigLayers, FeatureLevel,
    command::{Applied, ApplyError, Command, NewSegment, NextSegment},
    image::{Image, PartitionRecord, RouteTarget, SegmentRecord, Topic, TopicOrigin},
};

/// The name of the overflow topic. A decision for this level marks that other levels overflow.
const OVERFLOW_LEVEL: &str = crate::mqtt_routes::CLOSURE_TOPIC;

/// Returns whether Kafka would accept `name` as a topic name.
pub(super) fn is_topic_name(name: &str) -> bool {
    (1..=TOPIC_NAME_BYTES_MAX).contains(&name.len())
        && name != "."
        && name != ".."
        && name
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-'))
}

/// Applies [`Command::CreateTopic`].
pub(super) fn create(image: &mut Image, command: &Command) -> Result<Applied, ApplyError> {
    let created = insert(image, command)?;

    if let Command::CreateTopic {
        id,
        name,
        origin: TopicOrigin::Mqtt,
        ..
    } = command
        && is_routed_at_creation(image, name)
    {
        // Without room for the decision, the level is left undecided, as if the proposer had failed.
        let _ = decide_route(image, name, RouteTarget::OwnTopic(*id));
    }
    Ok(created)
}

/// Applies [`Command::CreateOpenTopic`].
pub(super) fn create_open(image: &mut Image, command: &Command) -> Result<Applied, ApplyError> {
    let Command::WithChoices {
        chosen,
        command,
        grows,
    } = command
    else {
        return Err(ApplyError::UnknownTopic);
    };
    let Command::CreateTopic { id, name, .. } = &**command else {
        return Err(ApplyError::UnknownTopic);
    };
    let decision = image.routes.get(name);
    if decision.is_none_or(|decision| decision.target != RouteTarget::Overflow) {
        return with_choices(image, chosen, *grows, command);
    }

    // The topic must not exist if the move fails.
    let mut next = image.clone();
    let created = with_choices(&mut next, chosen, *grows, command)?;
    super::mqtt_routes::move_level(&mut next, *id)?;
    *image = next;
    Ok(created)
}

/// Whether a publish's new topic `name` also decides the first level of that name. Once levels
/// overflow, the proposer must first search the overflow topic, and so decides separately.
fn is_routed_at_creation(image: &Image, name: &str) -> bool {
    image.feature_level >= FeatureLevel::V7
        && image.brokers.len() == 1
        && name != OVERFLOW_LEVEL
        && !image.routes.contains_key(OVERFLOW_LEVEL)
}

/// Adds the topic of a [`Command::CreateTopic`], and decides no route.
pub(super) fn insert(image: &mut Image, command: &Command) -> Result<Applied, ApplyError> {
    let Command::CreateTopic {
        id,
        name,
        internal,
        origin,
        replication_factor,
        configs,
        partitions,
        leader,
    } = command
    else {
        // The caller has matched the variant. The command is passed whole because it has many
        // fields.
        return Err(ApplyError::InvalidCount);
    };

    if !is_topic_name(name) {
        return Err(ApplyError::InvalidName);
    }
    if let Some(id) = image.topics.get(name) {
        return Err(ApplyError::TopicExists { id: *id });
    }
    if image.topics_by_id.contains_key(id) || image.tier.deleted_topics.contains(id) {
        return Err(ApplyError::TopicIdTaken { id: *id });
    }
    let configs = altered(&OrdMap::new(), configs, &[])?;
    tier::check_configs(image, &OrdMap::new(), &configs)?;
    check_count(0, partitions)?;
    check_ids(&Vector::new(), partitions)?;

    let mut topic = Topic {
        id: *id,
        name: name.clone(),
        internal: *internal,
        origin: *origin,
        replication_factor: *replication_factor,
        configs,
        layers: None,
        partitions: Vector::new(),
    };
    let first_epoch = image.epoch_floors.of(name);
    topic.partitions = first_chains(image, &topic, partitions, *leader, first_epoch)?;

    image.epoch_floors.created(name);
    image.topics.insert(name.clone(), *id);
    image.topic_index.add(&topic);
    image.topics_by_id.insert(*id, Arc::new(topic));
    Ok(Applied::TopicCreated)
}

/// Applies [`Command::MarkSparkplugMetrics`].
pub(super) fn mark_sparkplug_metrics(
    image: &mut Image,
    id: TopicId,
) -> Result<Applied, ApplyError> {
    image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    image.sparkplug_metrics.insert(id);
    Ok(Applied::ConfigsAltered)
}

/// Applies [`Command::DeleteTopic`].
pub(super) fn delete(image: &mut Image, id: TopicId) -> Result<Applied, ApplyError> {
    let topic = image.topic_by_id(id);
    let protection = topic.and_then(|topic| topic.configs.get(super::DELETION_PROTECTION_CONFIG));
    if protection.is_some_and(|value| value.trim().eq_ignore_ascii_case("true"))
        && image.feature_level >= FeatureLevel::V3
    {
        return Err(ApplyError::TopicProtected);
    }
    crate::schemas::check_deletion(image, id)?;

    tier::remember_deleted(image, id)?;
    let topic = image
        .topics_by_id
        .remove(&id)
        .ok_or(ApplyError::UnknownTopic)?;
    image.topics.remove(&topic.name);
    image.sparkplug_metrics.remove(&id);
    image.schemas.remove(&id);
    image.topic_index.remove(&topic);

    let epochs = topic.partitions.iter().map(|partition| partition.epoch());
    if let Some(last) = epochs.max()
        && image.feature_level >= FeatureLevel::V2
    {
        image.epoch_floors.deleted(&topic.name, last);
    }

    // A route decision keeps a level's records in one topic, so the decision is obsolete once the
    // records are gone. A moved level still has records in the overflow topic, and returns there.
    for level in image.reverse_index.take_levels(id) {
        image.routes.remove(&level);
        if image.mqtt_routes.moved_levels().contains_key(&level) {
            // The removal has made room for the decision.
            let _ = decide_route(image, &level, RouteTarget::Overflow);
        }
    }
    super::repartitions::topic_deleted(image, id);
    super::mqtt_routes::topic_deleted(image, topic.id, &topic.name);
    Ok(Applied::TopicDeleted)
}

/// Applies [`Command::CreatePartitions`].
pub(super) fn create_partitions(
    image: &mut Image,
    id: TopicId,
    expected_count: i32,
    add: &[NewSegment],
) -> Result<Applied, ApplyError> {
    let topic = image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
    if count != expected_count {
        return Err(ApplyError::InvalidPartitionCount {
            current: count,
            allowed: PARTITIONS_PER_TOPIC_MAX,
        });
    }
    let total = check_count(count, add)?;
    check_ids(&topic.partitions, add)?;

    let first = topic.partitions.front();
    let (leader, first_epoch) = first
        .and_then(|first| Some((first.segments.last()?.leader, first.first_epoch)))
        .ok_or(ApplyError::UnknownPartition)?;
    // A lost majority, or the source of a restore, may have had these partitions (R45).
    let first_epoch = if image.feature_level >= FeatureLevel::V3 {
        first_epoch.max(image.epoch_floors.shared())
    } else {
        first_epoch
    };

    let added = first_chains(image, topic, add, leader, first_epoch)?;
    let is_internal = topic.internal;
    super::repartitions::begin(image, id)?;
    image.topic_index.add_partitions(added.len(), is_internal);
    topic_mut(image, id)?.partitions.append(added);
    Ok(Applied::PartitionsCreated { count: total })
}

/// Applies [`Command::SetReplicationFactor`].
pub(super) fn set_replication_factor(
    image: &mut Image,
    id: TopicId,
    expected: i16,
    replication_factor: i16,
) -> Result<Applied, ApplyError> {
    let topic = image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    let is_legal = usize::try_from(replication_factor)
        .is_ok_and(|factor| (1..=image.stateful_nodes()).contains(&factor));
    if topic.replication_factor != expected || !is_legal {
        let asked = replication_factor;
        return Err(ApplyError::InvalidReplicationFactor { asked });
    }
    topic_mut(image, id)?.replication_factor = replication_factor;
    Ok(Applied::ReplicationFactorSet)
}

/// Applies [`Command::WithChoices`].
pub(super) fn with_choices(
    image: &mut Image,
    chosen: &BTreeMap<String, String>,
    grows: bool,
    command: &Command,
) -> Result<Applied, ApplyError> {
    match command {
        Command::CreateTopic { id, configs, .. } => {
            let merged = command
                .clone()
                .with_choices(chosen.clone(), FeatureLevel::V1);
            let created = create(image, &merged)?;
            topic_mut(image, *id)?.layers = Some(Arc::new(ConfigLayers {
                own: configs.clone(),
                chosen: chosen.clone(),
                grows,
                ..ConfigLayers::default()
            }));
            Ok(created)
        }
        Command::AlterTopicConfigs { topic, set, delete } => {
            alter_configs(image, *topic, set, delete, Some(chosen))
        }
        _ => Err(ApplyError::UnknownTopic),
    }
}

/// Applies [`Command::AlterTopicConfigs`], with the choices of [`Command::WithChoices`] if any.
pub(super) fn alter_configs(
    image: &mut Image,
    id: TopicId,
    set: &BTreeMap<String, String>,
    delete: &[String],
    chosen: Option<&BTreeMap<String, String>>,
) -> Result<Applied, ApplyError> {
    let topic = image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    let mut configs = altered(&topic.configs, set, delete)?;

    let mut layers = topic.layers.as_deref().cloned().or_else(|| {
        let chosen = chosen?;
        Some(ConfigLayers::split(topic.configs.clone(), |name, value| {
            chosen.get(name) == Some(value)
        }))
    });
    if let Some(layers) = &mut layers {
        for (name, value) in chosen.cloned().unwrap_or_default() {
            // The proposer may not have seen the cluster's value yet.
            if name == MIN_INSYNC_CONFIG && cluster_outranks_choice(image, topic, &value) {
                continue;
            }
            layers.chosen.entry(name).or_insert(value);
        }
        layers.alter(set, delete, image.feature_level);
        configs = altered(&OrdMap::new(), &layers.merged(), &[])?;
    }

    let ends_tiering = tier::check_configs(image, &topic.configs, &configs)?;
    let brokers = image.broker_configs.clone();
    let level = image.feature_level;
    let topic = topic_mut(image, id)?;
    topic.configs = configs;
    topic.layers = layers.map(Arc::new);
    if ends_tiering {
        tier::turn_off(topic, level);
    }
    refresh_min_insync(topic, &brokers);
    Ok(Applied::ConfigsAltered)
}

/// Applies [`Command::AlterBrokerConfigs`].
pub(super) fn alter_broker_configs(
    image: &mut Image,
    set: &BTreeMap<String, String>,
    delete: &[String],
) -> Result<Applied, ApplyError> {
    let configs = altered(&image.broker_configs, set, delete)?;
    let is_min_insync =
        configs.get(MIN_INSYNC_CONFIG) != image.broker_configs.get(MIN_INSYNC_CONFIG);
    image.broker_configs = configs;
    if is_min_insync {
        let brokers = image.broker_configs.clone();
        let ids: Vec<TopicId> = image.topics.values().copied().collect();
        for id in ids {
            drop_outranked_choice(image, id)?;
            refresh_min_insync(topic_mut(image, id)?, &brokers);
        }
    }
    Ok(Applied::ConfigsAltered)
}

/// Returns whether the cluster's `min.insync.replicas` is above the broker's `choice` for a topic.
/// From feature level 8, the choice then gives way, so that it never weakens what a user asks for.
fn cluster_outranks_choice(image: &Image, topic: &Topic, choice: &str) -> bool {
    if image.feature_level < FeatureLevel::V8 || topic.origin == TopicOrigin::Internal {
        return false;
    }

    let count = |text: &str| text.trim().parse::<i32>().unwrap_or(1);
    image
        .broker_configs
        .get(MIN_INSYNC_CONFIG)
        .is_some_and(|cluster| count(cluster) > count(choice))
}

/// Removes the broker's choice of a topic's `min.insync.replicas`, if the cluster's value is higher.
fn drop_outranked_choice(image: &mut Image, id: TopicId) -> Result<(), ApplyError> {
    let topic = image.topic_by_id(id).ok_or(ApplyError::UnknownTopic)?;
    let Some(mut layers) = topic.layers.as_deref().cloned() else {
        return Ok(());
    };
    let Some(choice) = layers.chosen.remove(MIN_INSYNC_CONFIG) else {
        return Ok(());
    };
    if !cluster_outranks_choice(image, topic, &choice) {
        return Ok(());
    }

    let topic = topic_mut(image, id)?;
    topic.configs = layers.merged().into_iter().collect();
    topic.layers = Some(Arc::new(layers));
    Ok(())
}

/// Applies [`Command::AlterPerBrokerConfigs`].
pub(super) fn alter_per_broker_configs(
    image: &mut Image,
    broker: BrokerId,
    set: &BTreeMap<String, String>,
    delete: &[String],
) -> Result<Applied, ApplyError> {
    if !image.brokers.contains_key(&broker) {
        return Err(ApplyError::UnknownBroker { broker });
    }
    let present = image.per_broker_configs.get(&broker).cloned();
    let configs = altered(&present.unwrap_or_default(), set, delete)?;
    if configs.is_empty() {
        image.per_broker_configs.remove(&broker)
    } else {
        image.per_broker_configs.insert(broker, configs)
    };
    Ok(Applied::ConfigsAltered)
}

/// Applies [`Command::AlterGroupConfigs`].
pub(super) fn alter_group_configs(
    image: &mut Image,
    group: &str,
    set: &BTreeMap<String, String>,
    delete: &[String],
) -> Result<Applied, ApplyError> {
    let present = image.group_configs.get(group).cloned();
    let has_room = present.is_some() || image.group_configs.len() < GROUP_CONFIGS_MAX;
    let configs = altered(&present.unwrap_or_default(), set, delete)?;
    if configs.is_empty() {
        image.group_configs.remove(group);
    } else if has_room && (1..=GROUP_NAME_BYTES_MAX).contains(&group.len()) {
        image.group_configs.insert(group.to_owned(), configs);
    } else {
        return Err(ApplyError::InvalidEntries);
    }
    Ok(Applied::ConfigsAltered)
}

/// Returns `configs` with `delete` removed and `set` inserted. Only sizes are checked here. The
/// proposer validates the meaning of each config.
fn altered(
    configs: &OrdMap<String, String>,
    set: &BTreeMap<String, String>,
    delete: &[String],
) -> Result<OrdMap<String, String>, ApplyError> {
    let mut configs = configs.clone();
    for name in delete {
        configs.remove(name);
    }
    for (name, value) in set {
        let is_legal = (1..=CONFIG_NAME_BYTES_MAX).contains(&name.len())
            && value.len() <= CONFIG_VALUE_BYTES_MAX;
        if !is_legal {
            return Err(ApplyError::InvalidEntries);
        }
        configs.insert(name.clone(), value.clone());
    }
    if configs.len() > CONFIGS_MAX {
        return Err(ApplyError::InvalidEntries);
    }
    Ok(configs)
}

/// Updates the `min_insync` of a topic's open segments from the configs (R13). The value is capped
/// at the segment's number of replicas, because a segment may predate a higher replication factor.
fn refresh_min_insync(topic: &mut Topic, brokers: &OrdMap<String, String>) {
    let wanted = topic.min_insync(brokers);
    for partition in topic.partitions.iter_mut() {
        let now = |open: &SegmentRecord| {
            let replicas = i16::try_from(open.replicas.len()).unwrap_or(i16::MAX);
            wanted.min(replicas.max(1))
        };
        let is_stale = partition
            .active()
            .is_some_and(|open| open.min_insync != now(open));
        if !is_stale {
            continue;
        }
        if let Some(open) = Arc::make_mut(partition).segments.back_mut() {
            let now = now(open);
            isr::set_min_insync(open, now);
        }
    }
}

/// Builds new partitions of a topic. A partition that names no replicas is placed on `single`.
fn first_chains(
    image: &Image,
    topic: &Topic,
    new: &[NewSegment],
    single: BrokerId,
    first_epoch: LeaderEpoch,
) -> Result<Vector<Arc<PartitionRecord>>, ApplyError> {
    let chains = new
        .iter()
        .map(|new| first_chain(image, topic, new, single, first_epoch).map(Arc::new));
    chains.collect()
}

fn first_chain(
    image: &Image,
    topic: &Topic,
    new: &NewSegment,
    single: BrokerId,
    first_epoch: LeaderEpoch,
) -> Result<PartitionRecord, ApplyError> {
    let replicas = match &*new.replicas {
        [] => vec![single],
        placed => placed.to_vec(),
    };
    check_replicas(image, &replicas)?;
    let asked = topic.replication_factor;
    if i16::try_from(replicas.len()) != Ok(asked) {
        return Err(ApplyError::InvalidReplicationFactor { asked });
    }

    let members = replicas.iter().filter_map(|id| {
        let broker = image.brokers.get(id)?;
        Some((broker, image.member(*id)?))
    });
    // The segment is empty, so every replica is in sync.
    let (fenced, live): (Vec<_>, Vec<_>) = members.partition(|(broker, _)| broker.fenced);
    let isr: Vec<Member> = live.into_iter().map(|(_, member)| member).collect();

    let wanted = new.leader.or_else(|| Some(isr.first()?.broker));
    let Some(wanted) = wanted else {
        let broker = replicas.first().copied().unwrap_or(single);
        return Err(ApplyError::Fenced { broker });
    };
    let leader = isr.iter().find(|member| member.broker == wanted);
    let leader = *leader.ok_or(if replicas.contains(&wanted) {
        ApplyError::Fenced { broker: wanted }
    } else {
        ApplyError::NotReplica { broker: wanted }
    })?;

    let has_choice = replicas.len() > 1 && image.feature_level >= FeatureLevel::V2;
    let preferred_leader = if has_choice {
        new.leader.or_else(|| replicas.first().copied())
    } else {
        None
    };
    let next = NextSegment {
        id: new.id,
        replicas,
        isr,
        leader,
        flush: new.flush,
    };

    // A lost majority may have had this partition (R45). No client keeps offsets of internal
    // topics.
    let floor = if topic.internal {
        None
    } else {
        image.offset_floor
    };
    let mut segment = SegmentRecord {
        base: floor.unwrap_or(Offset::ZERO),
        min_insync: topic.min_insync(&image.broker_configs),
        ..opened(&next, first_epoch)
    };
    if segment.isr.len() < segment.min_insync_count() {
        segment.elr = fenced.into_iter().map(|(_, member)| member).collect();
    }

    Ok(PartitionRecord {
        log_start: Offset::ZERO,
        first_epoch,
        preferred_leader,
        assignment: None,
        segments: [segment].into_iter().collect(),
        tier: None,
        restore_gaps: Vec::new(),
        restored: None,
        power_cut_gap: None,
        led_since: None,
        thinned: Vec::new(),
    })
}

/// Returns the partition count after `add`, or an error if that count is not allowed.
fn check_count(current: i32, add: &[NewSegment]) -> Result<i32, ApplyError> {
    let total = i32::try_from(add.len())
        .ok()
        .and_then(|add| current.checked_add(add));
    match total {
        Some(total) if total > current && total <= PARTITIONS_PER_TOPIC_MAX => Ok(total),
        _ => Err(ApplyError::InvalidPartitionCount {
            current,
            allowed: PARTITIONS_PER_TOPIC_MAX,
        }),
    }
}

/// Checks that the new segment ids are unique in the topic, because a segment's id is a file name.
fn check_ids(
    partitions: &Vector<Arc<PartitionRecord>>,
    add: &[NewSegment],
) -> Result<(), ApplyError> {
    let chains = partitions.iter().flat_map(|partition| &partition.segments);
    let mut taken: HashSet<SegmentId> = chains.map(|segment| segment.id).collect();
    match add.iter().find(|new| !taken.insert(new.id)) {
        Some(new) => Err(ApplyError::SegmentIdTaken { id: new.id }),
        None => Ok(()),
    }
}
