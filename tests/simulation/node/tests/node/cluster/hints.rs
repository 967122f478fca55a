//! Whoever is asked for a partition that another node leads tells which one it is, and where (KIP-951).

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use kafka_protocol::{
    messages::{
        BrokerId, FetchRequest, MetadataRequest, ProduceRequest,
        fetch_request::{FetchPartition, FetchTopic},
        metadata_request::MetadataRequestTopic,
        produce_request::{PartitionProduceData, TopicProduceData},
    },
    protocol::StrBytes,
};
use mainstem_record::{BatchBuilder, TimestampMs};
use mainstem_simulation::SimFs;

use super::{FLAGS, STARTS, until_well};
use crate::{
    kafka::{Gone, Kafka, NONE, NOT_LEADER, topic_name},
    node::{self, Door},
    nodes::Nodes,
    world::CLIENTS,
};

/// The first versions with the hints.
const PRODUCE: i16 = 10;
const FETCH: i16 = 16;

const TOPIC: &str = "hinted";

/// Where the nodes are that an answer names, and who is said to lead in which epoch.
#[derive(Debug, PartialEq, Eq)]
struct Hint {
    leader: (i32, i32),
    nodes: BTreeMap<i32, (StrBytes, i32)>,
}

// === impl Hint ===

impl Hint {
    fn new<'a>(
        (leader, epoch): (BrokerId, i32),
        nodes: impl Iterator<Item = (BrokerId, &'a StrBytes, i32)>,
    ) -> Self {
        Self {
            leader: (leader.0, epoch),
            nodes: nodes
                .map(|(id, host, port)| (id.0, (host.clone(), port)))
                .collect(),
        }
    }
}

/// What a node says to a batch: an error code, and the hint.
async fn produce(node: &mut Kafka) -> Result<(i16, Hint), Gone> {
    let mut batch = BatchBuilder::default();
    batch.push_record(0, TimestampMs(1), None, Some(b"v"), []);
    let partition =
        PartitionProduceData::default().with_records(Some(batch.finish().expect("a batch").into()));
    let topic = TopicProduceData::default()
        .with_name(topic_name(TOPIC))
        .with_partition_data(vec![partition]);
    let request = ProduceRequest::default()
        .with_acks(-1)
        .with_timeout_ms(60_000)
        .with_topic_data(vec![topic]);
    let response = node.call(PRODUCE, &request).await?;
    let partition = &response.responses[0].partition_responses[0];
    let leader = &partition.current_leader;
    let nodes = response.node_endpoints.iter();
    let nodes = nodes.map(|node| (node.node_id, &node.host, node.port));
    let hint = Hint::new((leader.leader_id, leader.leader_epoch), nodes);
    Ok((partition.error_code, hint))
}

/// The same for a read.
async fn fetch(node: &mut Kafka, topic: FetchTopic) -> Result<(i16, Hint), Gone> {
    let partition = FetchPartition::default().with_partition_max_bytes(1 << 20);
    let request = FetchRequest::default()
        .with_max_bytes(1 << 20)
        .with_session_epoch(-1)
        .with_topics(vec![topic.with_partitions(vec![partition])]);
    let response = node.call(FETCH, &request).await?;
    let partition = &response.responses[0].partitions[0];
    let leader = &partition.current_leader;
    let nodes = response.node_endpoints.iter();
    let nodes = nodes.map(|node| (node.node_id, &node.host, node.port));
    let hint = Hint::new((leader.leader_id, leader.leader_epoch), nodes);
    Ok((partition.error_code, hint))
}

/// Asks every node, after metadata has told who leads.
async fn ask_all(door: &Door) -> Result<(), Gone> {
    let mut any = Kafka::leading(door, TOPIC, &[]).await?;
    // Metadata names the leader before that has opened the partition.
    while produce(&mut any).await?.0 != NONE {
        door.clients.sleep(Duration::from_millis(10)).await;
    }
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name(TOPIC)));
    let request = MetadataRequest::default().with_topics(Some(vec![topic]));
    let told = any.call(12, &request).await?;
    let partition = &told.topics[0].partitions[0];
    let leader = partition.leader_id;
    let brokers = told.brokers.iter();
    let nodes = brokers
        .filter(|broker| broker.node_id == leader)
        .map(|broker| (leader, &broker.host, broker.port));
    let hint = Hint::new((leader, partition.leader_epoch), nodes);
    let topic = FetchTopic::default().with_topic_id(told.topics[0].topic_id);
    let (mut led, mut hinted) = (0, 0);
    for door in door.each() {
        let mut node = Kafka::connect(&door).await?;
        let answers = [
            produce(&mut node).await?,
            fetch(&mut node, topic.clone()).await?,
        ];
        for (error, given) in answers {
            match error {
                NONE => led += 1,
                NOT_LEADER => {
                    assert_eq!(given, hint);
                    hinted += 1;
                }
                error => panic!("error {error}"),
            }
        }
    }
    assert_eq!((led, hinted), (2, 4));
    Ok(())
}

#[test]
fn who_does_not_lead_tells_who_does() {
    mainstem_simulation::run(1, |world| async move {
        let nodes = RefCell::new(Nodes::new(&world, node::configs(3, FLAGS)));
        let hosts = nodes.borrow().hosts();
        for host in hosts {
            nodes.borrow_mut().start(host);
        }
        until_well(&nodes, STARTS).await;
        let clients = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = nodes.borrow().cluster_door(clients);
        ask_all(&door).await.expect("no connection is lost");
    });
}
