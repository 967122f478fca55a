//! Metadata, which reports brokers, topics and leaders. This is the first request of every client,
//! and it can create topics (`auto.create.topics.enable`).

use std::collections::BTreeSet;

use kafka_protocol::messages::{
    BrokerId, MetadataRequest, MetadataResponse, TopicName,
    metadata_response::{MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic},
};
use mainstem_broker_kafka::{
    ErrorCode, Image, Topic, leader_of, op, replicas_of,
    security::{Operation, Resource},
};
use mainstem_record as record;
use mainstem_record::{LeaderEpoch, PartitionId, PartitionIndex, TopicId};

use super::{owned, text};
use crate::context::Call;

/// The first version in which null, not an empty list, asks for all topics.
const NULL_IS_ALL_FROM: i16 = 1;
/// The first version that says whether topics may be created. Earlier versions always allow
/// creation.
const MAY_CREATE_FROM: i16 = 4;
/// The first version that can report that a leader lacks the client's listener.
const LISTENER_NOT_FOUND_FROM: i16 = 6;
/// The first version that looks topics up by id (KIP-516).
const BY_ID_FROM: i16 = 12;
/// The versions that may ask for the authorized operations on the cluster.
const CLUSTER_OPERATIONS: std::ops::RangeInclusive<i16> = 8..=10;
/// The most characters of a topic name.
const TOPIC_NAME_CHARS_MAX: usize = 249;

/// A topic as the request names it.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Asked {
    Name(String),
    Id(TopicId),
    /// The request has neither a name nor an id.
    Nothing,
}

/// The result of looking up a topic that the request names.
enum Lookup {
    Answer(MetadataResponseTopic),
    Create(String),
}

/// The reported metadata of a topic.
struct TopicFacts {
    id: TopicId,
    name: String,
    internal: bool,
    partitions: Vec<PartitionFacts>,
}

/// The reported metadata of a partition, taken from the open segment.
pub(super) struct PartitionFacts {
    /// An error while the segment is being sealed, and for clients of a listener that the leader
    /// lacks.
    pub(super) leader: Result<record::BrokerId, ErrorCode>,
    pub(super) epoch: LeaderEpoch,
    /// The replicas, with the preferred leader first.
    pub(super) replicas: Vec<record::BrokerId>,
    pub(super) in_sync: Vec<record::BrokerId>,
    pub(super) offline: Vec<record::BrokerId>,
}

/// Answers with the brokers and the requested topics.
pub(crate) async fn handle(call: &Call<'_>, request: MetadataRequest) -> MetadataResponse {
    if let Some(response) = too_early_by_id(call, &request) {
        return response;
    }
    let may_create = call.version < MAY_CREATE_FROM || request.allow_auto_topic_creation;
    let topic_operations = request.include_topic_authorized_operations;
    let cluster_operations =
        request.include_cluster_authorized_operations && CLUSTER_OPERATIONS.contains(&call.version);
    let named = asked(call, request);
    let mut topics = Vec::new();
    let is_visible = |name: &str| call.allows(Operation::Describe, Resource::Topic(name));
    match named {
        None => {
            let image = call.broker().image();
            let visible = image.topics.iter().filter(|(name, _)| is_visible(name));
            // A topic that is deleted meanwhile is left out.
            let found = visible.filter_map(|(_, id)| find(call, &Asked::Id(*id)));
            topics.extend(found.map(|topic| described(call, topic)));
        }
        Some(named) => topics = look_up_all(call, named, may_create).await,
    }
    if topic_operations {
        let denied = ErrorCode::TopicAuthorizationFailed.code();
        for topic in topics.iter_mut().filter(|topic| topic.error_code != denied) {
            if let Some(name) = &topic.name {
                let operations = call.authorized_operations(Resource::Topic(name));
                topic.topic_authorized_operations = operations;
            }
        }
    }

    let cluster = call.cluster();
    let alive = cluster.brokers.iter().filter(|broker| !broker.fenced);
    let brokers = alive.map(|broker| {
        MetadataResponseBroker::default()
            .with_node_id(BrokerId(broker.id.0))
            .with_host(text(broker.host.as_str()))
            .with_port(i32::from(broker.port))
            .with_rack(broker.rack.as_deref().map(text))
    });
    let mut response = MetadataResponse::default()
        .with_brokers(brokers.collect())
        .with_cluster_id(Some(text(cluster.cluster_id)))
        .with_controller_id(BrokerId(cluster.controller.0))
        .with_topics(topics);
    if cluster_operations {
        response.cluster_authorized_operations = call.authorized_operations(Resource::Cluster);
    }
    response
}

/// Describes the topics that the request names. Missing topics that may be created are created
/// together.
async fn look_up_all(
    call: &Call<'_>,
    named: Vec<Asked>,
    may_create: bool,
) -> Vec<MetadataResponseTopic> {
    let mut topics = Vec::with_capacity(named.len());
    let mut positions = Vec::new();
    let mut missing = Vec::new();
    for asked in named {
        match look_up(call, asked, may_create) {
            Lookup::Answer(topic) => topics.push(topic),
            Lookup::Create(name) => {
                positions.push(topics.len());
                missing.push(name);
                topics.push(MetadataResponseTopic::default());
            }
        }
    }

    let results = call
        .broker()
        .auto_create_topics(call.caller, &missing)
        .await;
    for ((position, name), result) in positions.into_iter().zip(missing).zip(results) {
        let code = result.map_or_else(
            |error| {
                tracing::debug!(topic = %name, %error, "failed to auto-create topic for a metadata request");
                error.code
            },
            |_| ErrorCode::LeaderNotAvailable,
        );
        let asked = Asked::Name(name);
        if let Some(answer) = topics.get_mut(position) {
            *answer = match find(call, &asked) {
                Some(topic) => described(call, topic),
                None => absent(call, asked, code),
            };
        }
    }
    topics
}

/// Looks up one topic. A denial is the same whether the name exists or not, and does not reveal the
/// name behind an id.
fn look_up(call: &Call<'_>, asked: Asked, may_create: bool) -> Lookup {
    let found = find(call, &asked);
    let name = match &asked {
        Asked::Name(name) => Some(name),
        Asked::Id(_) | Asked::Nothing => found.as_ref().map(|topic| &topic.name),
    };
    if let Some(Err(code)) = name.map(|name| call.authorize(Resource::Topic(name))) {
        return Lookup::Answer(absent(call, asked, code));
    }
    if let Some(topic) = found {
        return Lookup::Answer(described(call, topic));
    }
    match creatable(call, &asked, may_create) {
        Ok(name) => Lookup::Create(name.to_owned()),
        Err(code) => Lookup::Answer(absent(call, asked, code)),
    }
}

/// Rejects a whole request that names topics by id before version 12. Versions 10 and 11 have the
/// field but do not support it.
fn too_early_by_id(call: &Call<'_>, request: &MetadataRequest) -> Option<MetadataResponse> {
    if call.version >= BY_ID_FROM {
        return None;
    }

    let topics = request.topics.as_ref()?;
    if topics
        .iter()
        .all(|topic| topic.name.is_some() && topic.topic_id.is_nil())
    {
        return None;
    }

    let rejected = topics.iter().map(|topic| {
        MetadataResponseTopic::default()
            .with_error_code(call.code(ErrorCode::InvalidRequest))
            .with_name(Some(topic.name.clone().unwrap_or_default()))
            .with_topic_id(topic.topic_id)
    });
    Some(MetadataResponse::default().with_topics(rejected.collect()))
}

/// Looks up a topic in the current metadata.
fn find(call: &Call<'_>, asked: &Asked) -> Option<TopicFacts> {
    let image = call.broker().image();
    let topic = match asked {
        Asked::Name(name) => image.topic(name),
        Asked::Id(id) => image.topic_by_id(*id),
        Asked::Nothing => None,
    }?;
    let indexes = 0..topic.partitions.len();
    let partitions = indexes.filter_map(|index| partition_facts(call, &image, topic, index));
    Some(TopicFacts {
        id: topic.id,
        name: topic.name.clone(),
        internal: topic.internal,
        partitions: partitions.collect(),
    })
}

/// Returns the metadata of a partition of `topic`, or `None` if the index does not exist.
pub(super) fn partition_facts(
    call: &Call<'_>,
    image: &Image,
    topic: &Topic,
    index: usize,
) -> Option<PartitionFacts> {
    let partition = topic.partitions.get(index)?;
    if let Some(view) = call.view() {
        let id = PartitionId {
            topic: topic.id,
            index: PartitionIndex(i32::try_from(index).ok()?),
        };
        // The gateway is reported as the only replica, because clients and tools look up each
        // replica among the brokers.
        let gateway = view.leader(id).map(|gateway| gateway.id);
        let leader = leader_of(image, partition).and(gateway);
        return Some(PartitionFacts {
            leader: leader.ok_or(ErrorCode::LeaderNotAvailable),
            epoch: partition.epoch(),
            replicas: gateway.into_iter().collect(),
            in_sync: leader.into_iter().collect(),
            offline: Vec::new(),
        });
    }

    let replicas = replicas_of(image, topic, index);
    let is_alive = |id: &record::BrokerId| {
        let broker = image.brokers.get(id);
        broker.is_some_and(|broker| !broker.fenced)
    };
    let mut offline = replicas.clone();
    offline.retain(|id| !is_alive(id));

    let has_listener = |id: &record::BrokerId| {
        let broker = image.brokers.get(id);
        broker.is_some_and(|broker| broker.listeners.contains_key(&**call.listener))
    };
    let leader = leader_of(image, partition).ok_or(ErrorCode::LeaderNotAvailable);
    let in_sync = partition
        .active()
        .into_iter()
        .flat_map(|segment| image.current(&segment.isr));

    Some(PartitionFacts {
        leader: leader.and_then(|id| {
            if has_listener(&id) {
                Ok(id)
            } else if call.version < LISTENER_NOT_FOUND_FROM {
                Err(ErrorCode::LeaderNotAvailable)
            } else {
                Err(ErrorCode::ListenerNotFound)
            }
        }),
        epoch: partition.epoch(),
        replicas,
        offline,
        in_sync: in_sync.map(|member| member.broker).collect(),
    })
}

pub(super) fn ids(brokers: &[record::BrokerId]) -> Vec<BrokerId> {
    brokers.iter().map(|id| BrokerId(id.0)).collect()
}

fn described(call: &Call<'_>, topic: TopicFacts) -> MetadataResponseTopic {
    let partitions = (0..).zip(&topic.partitions).map(|(index, partition)| {
        let code = partition.leader.err().unwrap_or(ErrorCode::None);
        MetadataResponsePartition::default()
            .with_error_code(call.code(code))
            .with_partition_index(index)
            .with_leader_id(BrokerId(partition.leader.map_or(-1, |leader| leader.0)))
            .with_leader_epoch(partition.epoch.0)
            .with_replica_nodes(ids(&partition.replicas))
            .with_isr_nodes(ids(&partition.in_sync))
            .with_offline_replicas(ids(&partition.offline))
    });
    let partitions = partitions.collect();
    MetadataResponseTopic::default()
        .with_name(Some(TopicName(text(topic.name))))
        .with_topic_id(topic.id.0)
        .with_is_internal(topic.internal)
        .with_partitions(partitions)
}

/// Returns the distinct requested topics. `None` means all topics.
fn asked(call: &Call<'_>, request: MetadataRequest) -> Option<Vec<Asked>> {
    let topics = request.topics?;
    if topics.is_empty() && call.version < NULL_IS_ALL_FROM {
        return None;
    }
    // As in Kafka, names are ignored if there are ids, because the Java admin client sends an empty
    // name with each id.
    let by_id = topics.iter().any(|topic| !topic.topic_id.is_nil());
    let asked = topics.into_iter().filter_map(|topic| match topic.name {
        _ if by_id => (!topic.topic_id.is_nil()).then_some(Asked::Id(TopicId(topic.topic_id))),
        Some(name) => Some(Asked::Name(owned(&name))),
        None => Some(Asked::Nothing),
    });
    let mut seen = BTreeSet::new();
    Some(asked.filter(|asked| seen.insert(asked.clone())).collect())
}

/// Returns the name of a missing topic, if the topic may be created.
fn creatable<'a>(
    call: &Call<'_>,
    asked: &'a Asked,
    may_create: bool,
) -> Result<&'a str, ErrorCode> {
    let name = match asked {
        Asked::Name(name) => name,
        Asked::Id(_) => return Err(ErrorCode::UnknownTopicId),
        Asked::Nothing => return Err(ErrorCode::InvalidRequest),
    };
    let creates = may_create && call.context.config.kafka.auto_create_topics;
    if creates {
        call.rights().topic(op::CreateTopic, name.as_str())?;
    }
    if !is_legal_topic_name(name) {
        return Err(ErrorCode::InvalidTopicException);
    }
    if !creates {
        return Err(ErrorCode::UnknownTopicOrPartition);
    }
    Ok(name)
}

fn absent(call: &Call<'_>, asked: Asked, code: ErrorCode) -> MetadataResponseTopic {
    let code = match &asked {
        Asked::Name(name) => call.code_for(name, code),
        _ => call.code(code),
    };
    let topic = MetadataResponseTopic::default().with_error_code(code);
    match asked {
        Asked::Name(name) => topic.with_name(Some(TopicName(text(name)))),
        // The name is nullable from version 12 on.
        Asked::Id(id) => topic.with_name(None).with_topic_id(id.0),
        Asked::Nothing => topic.with_name(None),
    }
}

/// Whether `name` is legal under Kafka's rule for topic names.
pub(super) fn is_legal_topic_name(name: &str) -> bool {
    let legal = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=TOPIC_NAME_CHARS_MAX).contains(&name.len())
        && name != "."
        && name != ".."
        && name.bytes().all(legal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topic_names_follow_kafkas_rule() {
        for legal in ["a", "a.b_c-D9", "...", &"x".repeat(249)] {
            assert!(is_legal_topic_name(legal), "{legal}");
        }
        for illegal in ["", ".", "..", "a/b", "a b", "ä", &"x".repeat(250)] {
            assert!(!is_legal_topic_name(illegal), "{illegal}");
        }
    }
}
