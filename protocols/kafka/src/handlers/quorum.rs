//! DescribeQuorum: the metadata log, presented as the one partition of Kafka's metadata topic.

use kafka_protocol::messages::{
    BrokerId, DescribeQuorumRequest, DescribeQuorumResponse,
    describe_quorum_response::{Listener, Node, PartitionData, ReplicaState, TopicData},
};
use mainstem_broker_kafka::{
    ErrorCode, Quorum, QuorumReplica, TopicError, internal_topics::CLUSTER_METADATA,
    security::Resource,
};

use super::{message, text};
use crate::context::Call;

/// The listener name that is reported for the port between nodes.
const LISTENER: &str = "CONTROLLER";
/// The first version with directory ids and the nodes' addresses (KIP-853).
const NODES_FROM: i16 = 2;

/// Describes the quorum as the quorum's leader sees it.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeQuorumRequest,
) -> DescribeQuorumResponse {
    let failed = |error: TopicError| {
        DescribeQuorumResponse::default()
            .with_error_code(call.code_of(&error))
            .with_error_message(Some(message(error.message)))
    };
    if let Err(code) = call.authorize(Resource::Cluster) {
        return failed(code.into());
    }

    let is_metadata_log = matches!(
        &request.topics[..],
        [topic] if topic.topic_name.as_str() == CLUSTER_METADATA
            && matches!(&topic.partitions[..], [only] if only.partition_index == 0)
    );
    let quorum = if is_metadata_log {
        call.broker().quorum().await
    } else {
        Err(ErrorCode::UnknownTopicOrPartition.into())
    };

    let mut response = DescribeQuorumResponse::default().with_error_message(None);
    let partition = match quorum {
        Ok(quorum) => {
            if call.version >= NODES_FROM {
                let voters = quorum.replicas.iter().filter(|replica| replica.is_voter);
                response.nodes = voters.map(node).collect();
            }
            described(call, &quorum)
        }
        Err(error) if error.code == ErrorCode::InvalidRequest => return failed(error),
        Err(error) => PartitionData::default()
            .with_error_code(call.code_of(&error))
            .with_error_message(Some(message(error.message))),
    };

    let topics = request.topics.into_iter().map(|topic| {
        let indexes = topic.partitions.iter().map(|asked| asked.partition_index);
        let partitions = indexes.map(|index| partition.clone().with_partition_index(index));
        TopicData::default()
            .with_partitions(partitions.collect())
            .with_topic_name(topic.topic_name)
    });
    response.with_topics(topics.collect())
}

fn described(call: &Call<'_>, quorum: &Quorum) -> PartitionData {
    let image = call.broker().image();
    let offset = |end: u64| i64::try_from(end).unwrap_or(i64::MAX);
    let state = |replica: &QuorumReplica| {
        let broker = if call.version >= NODES_FROM {
            image.brokers.get(&replica.id)
        } else {
            None
        };
        ReplicaState::default()
            .with_replica_id(BrokerId(replica.id.0))
            .with_replica_directory_id(broker.map(|node| node.directory_id).unwrap_or_default())
            .with_log_end_offset(replica.log_end.map_or(-1, offset))
            .with_last_fetch_timestamp(replica.answered_ms.unwrap_or(-1))
            .with_last_caught_up_timestamp(replica.caught_up_ms.unwrap_or(-1))
    };
    let states = |is_voter: bool| {
        quorum
            .replicas
            .iter()
            .filter(|replica| replica.is_voter == is_voter)
            .map(state)
            .collect()
    };

    PartitionData::default()
        .with_error_message(None)
        .with_leader_id(BrokerId(quorum.leader.0))
        .with_leader_epoch(i32::try_from(quorum.term).unwrap_or(i32::MAX))
        .with_high_watermark(offset(quorum.high_watermark))
        .with_current_voters(states(true))
        .with_observers(states(false))
}

/// Describes a voter. A node that accepts no peer connections has no listener.
fn node(replica: &QuorumReplica) -> Node {
    let listener = replica.address.rsplit_once(':').and_then(|(host, port)| {
        let listener = Listener::default()
            .with_name(text(LISTENER))
            .with_host(text(host.trim_matches(['[', ']'])))
            .with_port(port.parse().ok()?);
        Some(listener)
    });
    Node::default()
        .with_node_id(BrokerId(replica.id.0))
        .with_listeners(listener.into_iter().collect())
}
