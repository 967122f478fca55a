//! Catching up by the dictionaries of sealed segments gives what reading everything gives, and
//! reads less.

use mainstem_broker_core::Isolation;
use mainstem_log::{Ack, Append, Chunk, LabelFilters, Read};
use mainstem_metadata::{
    TopicOrigin,
    mqtt_routes::{RouteChange, RoutePattern},
};
use mainstem_record::{
    Attributes, BatchBuilder, BatchOptions, Batches, Codec, Offset, PartitionId, ProducerEpoch,
    ProducerId, Sequence, TimestampMs, records,
};
use proptest::{
    prelude::*,
    test_runner::{Config as ProptestConfig, TestRunner},
};

use super::{cluster::Cluster, remote_read::move_leadership, *};
use crate::trie::{Scratch, Trie};

/// A record, by whom it is written.
#[derive(Debug, Clone)]
enum Written {
    /// An MQTT publish to this topic.
    Mqtt(String),
    /// A Kafka record of the topic `t`: its key, and what it claims to be in `mqtt.topic`.
    Kafka(Option<Vec<u8>>, Option<String>),
}

fn level() -> impl Strategy<Value = String> {
    prop::sample::select(vec!["a", "b", "c", "d/e", "d/f", "", "a/b/c"]).prop_map(str::to_owned)
}

fn written() -> impl Strategy<Value = Written> {
    let key = prop_oneof![
        6 => level().prop_map(|key| Some(key.into_bytes())),
        1 => Just(None),
        1 => Just(Some(vec![0xff, 0xfe])),
        1 => Just(Some(b"with/+/wildcard".to_vec())),
    ];
    let claim = prop_oneof![
        5 => Just(None),
        1 => level().prop_map(|level| Some(format!("t/{level}"))),
        1 => Just(Some("other/a".to_owned())),
    ];
    prop_oneof![
        level().prop_map(|level| Written::Mqtt(format!("t/{level}"))),
        (key, claim).prop_map(|(key, claim)| Written::Kafka(key, claim)),
    ]
}

fn batch(payload: &str, key: Option<&[u8]>, claim: Option<&str>) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions {
        codec: Codec::Lz4,
        attributes: Attributes(0),
        producer_id: ProducerId::NONE,
        producer_epoch: ProducerEpoch(-1),
        base_sequence: Sequence::NONE,
    });
    let headers = claim.map(|claim| (b"mqtt.topic".as_slice(), Some(claim.as_bytes())));
    builder.push_record(0, TimestampMs(1), key, Some(payload.as_bytes()), headers);
    builder.finish().expect("a batch").freeze()
}

fn partition_of(running: &RunningNode, name: &str) -> PartitionId {
    let image = running.core.image();
    let topic = image.topic(name).expect("the topic");
    PartitionId {
        topic: topic.id,
        index: mainstem_record::PartitionIndex(0),
    }
}

async fn write(running: &RunningNode, session: &Session, number: usize, written: &Written) {
    let payload = number.to_string();
    match written {
        Written::Mqtt(topic) => put(session, topic, &payload, QoS::AtLeastOnce).await,
        Written::Kafka(key, claim) => {
            let partition = running
                .log
                .partition(partition_of(running, "t"))
                .expect("open");
            let batch = batch(&payload, key.as_deref(), claim.as_deref());
            let append = Append::Batch {
                batch,
                ack: Ack::Durable,
            };
            let ticket = partition.append(append).await.expect("appended");
            ticket.await.expect("stored");
        }
    }
}

/// The MQTT topic by which a subscriber knows a record.
fn topic_of(written: &Written) -> String {
    match written {
        Written::Mqtt(topic) => topic.clone(),
        Written::Kafka(_, Some(claim)) if claim.starts_with("t/") => claim.clone(),
        Written::Kafka(key, _) => match key.as_deref().map(std::str::from_utf8) {
            Some(Ok(key)) if !key.contains('+') => format!("t/{key}"),
            _ => "t".to_owned(),
        },
    }
}

fn expected(filter: &str, all: &[Written]) -> Vec<String> {
    let mut trie = Trie::default();
    trie.insert(filter, 0, ());
    let mut scratch = Scratch::default();
    let matching = all.iter().enumerate().filter(|(_, written)| {
        let mut matches = false;
        trie.for_each_match(&topic_of(written), &mut scratch, |()| matches = true);
        matches
    });
    matching.map(|(number, _)| number.to_string()).collect()
}

const FILTERS: [&str; 6] = ["t/a", "t/d/+", "t/+/b/#", "t", "t/", "t/with/#"];

async fn subscribe_and_disconnect(node: &Node, client_id: &str, filter: &str) {
    let session = node.connect(client_id, 1000).await.session;
    subscribe(&session, filter, QoS::AtLeastOnce).await;
    session
        .disconnect(Disconnect {
            publish_will: false,
            session_expiry_s: None,
        })
        .await;
}

async fn deliveries_are_those_of_a_full_read(all: Vec<Written>, restart_at: usize) {
    let mut node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    put(&publisher, "t/first", "first", QoS::AtLeastOnce).await;
    for (number, filter) in FILTERS.iter().enumerate() {
        subscribe_and_disconnect(&node, &format!("s{number}"), filter).await;
    }
    for (number, written) in all.iter().enumerate() {
        let publisher = node.connect("p", 0).await.session;
        if number == restart_at {
            // A start seals.
            node.crash().await;
            continue_as(&node, number, written).await;
        } else {
            let running = node.running.as_ref().expect("the node runs");
            write(running, &publisher, number, written).await;
        }
    }
    node.crash().await;
    let running = node.running.as_ref().expect("the node runs");
    running.log.make_dictionaries().await;
    let publisher = node.connect("p", 0).await.session;
    for (number, filter) in FILTERS.iter().enumerate() {
        let session = node.connect(&format!("s{number}"), 1000).await.session;
        let expected = expected(filter, &all);
        let found = take(&session, expected.len()).await;
        assert_eq!(texts(&found), expected, "{filter}");
        let marker = filter.replace('+', "x").replace('#', "y");
        if marker != "t" {
            assert_drained(&publisher, &session, &marker).await;
        }
    }
}

async fn continue_as(node: &Node, number: usize, written: &Written) {
    let publisher = node.connect("p", 0).await.session;
    let running = node.running.as_ref().expect("the node runs");
    write(running, &publisher, number, written).await;
}

#[test]
fn session_gets_the_same_with_and_without_dictionaries() {
    let mut runner = TestRunner::new(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(6)
    });
    let inputs = (prop::collection::vec(written(), 1..60), 0usize..60);
    let result = runner.run(&inputs, |(all, restart_at)| {
        tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .expect("a runtime")
            .block_on(deliveries_are_those_of_a_full_read(all, restart_at));
        Ok(())
    });
    result.expect("it holds");
}

/// The records that a node has decoded for filtered reads, for one purpose.
fn scanned(running: &RunningNode, purpose: &str) -> usize {
    let families = running.registry.gather();
    let family = families
        .iter()
        .find(|family| family.name() == "mainstem_log_label_scanned_records_total")
        .expect("the metric");
    let series = family.get_metric().iter().find(|metric| {
        let labels = metric.get_label();
        labels.iter().any(|label| label.value() == purpose)
    });
    series.expect("the label").get_counter().get_value() as usize
}

/// Topics of one partition, with one record each.
const TOPICS: usize = 4_000;

/// Appends a batch for each number, with that number as its key and its value. The odd ones name their topic.
async fn fill(core: &Core, id: PartitionId) {
    let partition = core.log.partition(id).expect("open");
    let mut last = None;
    for number in 0..TOPICS {
        let key = number.to_string();
        let claim = (number % 2 == 1).then(|| format!("t/named/{key}"));
        let append = Append::Batch {
            batch: batch(&key, Some(key.as_bytes()), claim.as_deref()),
            ack: Ack::Durable,
        };
        last = Some(partition.append(append).await.expect("appended"));
    }
    last.expect("a ticket").await.expect("stored");
}

fn values(chunk: &Chunk) -> Vec<String> {
    let mut values = Vec::new();
    for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
        let (_, bytes) = batch.expect("a batch");
        for record in records(&bytes, 1 << 20).expect("records").iter() {
            let value = record.expect("a record").value.unwrap_or_default();
            values.push(String::from_utf8_lossy(value).into_owned());
        }
    }
    values
}

/// The values of all records that a node gets for `filter`, whether they match or not.
async fn select(core: &Arc<Core>, id: PartitionId, filter: &str) -> Vec<String> {
    let reader = core.routing.reader_when_open(id).await.expect("a reader");
    let end = core.routing.leader_end(id).await.expect("an end");
    let filters = LabelFilters::new([filter]);
    let (mut from, mut found) = (Offset::ZERO, Vec::new());
    while from < end {
        let read = Read {
            from: reader.skip_unmatched(&filters, from..end),
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end,
        };
        let reading = reader.read_matching(&filters, read, Isolation::ReadCommitted);
        let chunk = reading.await.expect("read");
        found.extend(values(&chunk));
        from = chunk.next;
        tokio::task::yield_now().await;
    }
    found
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn narrow_filter_decodes_only_its_records_of_a_sealed_segment() {
    let mut node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    put(&publisher, "t/first", "first", QoS::AtLeastOnce).await;
    subscribe_and_disconnect(&node, "s", "t/778").await;
    let running = node.running.as_ref().expect("the node runs");
    let id = partition_of(running, "t");
    fill(&running.core, id).await;
    // A start seals.
    node.crash().await;
    let running = node.running.as_ref().expect("the node runs");
    running.log.make_dictionaries().await;
    assert_eq!(select(&running.core, id, "t/778").await, ["778"]);
    assert_eq!(select(&running.core, id, "t/+/777").await, ["777"]);
    assert_eq!(
        (scanned(running, "index"), scanned(running, "read")),
        (0, 2)
    );
    let session = node.connect("s", 1000).await.session;
    assert_eq!(texts(&take(&session, 1).await), ["778"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn index_is_built_again_when_a_route_renames_its_records() {
    let mut node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    put(&publisher, "t/first", "first", QoS::AtLeastOnce).await;
    let running = node.running.as_ref().expect("the node runs");
    let id = partition_of(running, "t");
    fill(&running.core, id).await;
    node.crash().await;
    let running = node.running.as_ref().expect("the node runs");
    running.log.make_dictionaries().await;
    fill(&running.core, id).await;
    assert!(select(&running.core, id, "devices/778").await.is_empty());
    // A route that begins at offset 0 is what a node sees whose metadata has lagged behind the records.
    let change = RouteChange::Add {
        expected: node.metadata.image().mqtt_routes.version(),
        pattern: RoutePattern::parse("devices/{id}", Some("{id}")).expect("a pattern"),
        topic: id.topic,
        from_now: true,
        admits_producers: false,
        offsets: Default::default(),
        before: None,
    };
    let command = Command::AlterMqttRoutes { change };
    node.metadata.propose(command).await.expect("added");
    assert_eq!(select(&running.core, id, "devices/778").await, ["778"; 2]);
    running.log.make_dictionaries().await;
    assert!(scanned(running, "dictionary") > 2 * TOPICS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn holder_selects_for_nodes_without_the_segment() {
    let cluster = Box::pin(Cluster::start_with(1)).await;
    let id = cluster.topic_of("t", 1, TopicOrigin::Admin).await;
    fill(cluster.core(1), id).await;
    for is_sealed in [false, true] {
        if is_sealed {
            move_leadership(&cluster, id, 1).await;
        }
        for node in 1..=3 {
            let core = cluster.core(node);
            core.metadata.barrier().await.expect("current");
            assert_eq!(select(core, id, "t/778/#").await, ["778"], "at {node}");
            assert!(select(core, id, "t/+").await.len() >= TOPICS);
            let reader = core.routing.reader_when_open(id).await.expect("a reader");
            let offsets = [Offset(5), Offset(6), Offset(3000)];
            let chunk = reader.read_records(&offsets, 1 << 20).await.expect("read");
            assert_eq!(values(&chunk), ["5", "6", "3000"]);
        }
    }
    let indexed = [1, 2, 3].map(|node| scanned(&cluster.nodes[&node], "index"));
    assert_eq!(indexed, [TOPICS, 0, 0]);
}
