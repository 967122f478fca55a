//! QoS 2 and wills across a crash, where the partition's state or a group's checkpoint is not enough.

use std::collections::BTreeMap;

use mainstem_broker_core::topics::{NewTopic, Replicas};
use mainstem_log::{Ack, Append, Partition, Qos2Id};
use mainstem_metadata::{NewSegment, SegmentFlush, TopicOrigin};
use mainstem_record::{EncodedRecord, SegmentId, TimestampMs};

use super::*;

/// A node that writes no periodic checkpoints.
pub(crate) async fn start() -> Node {
    let mut config = Config::default();
    config.mqtt.cursor_checkpoint_ms = 3_600_000;
    Node::start_with(config).await
}

fn partition(node: &Node, topic: &str) -> Partition {
    let core = &node.mqtt().connections.core;
    let topic = core.image().topic(topic).cloned().expect("the topic");
    let id = mainstem_broker_mqtt_base::partitions_of(&topic)
        .next()
        .expect("a partition");
    core.partitions.partition(id).expect("open")
}

/// Has so many other sessions publish that the partition evicts the earlier ones.
pub(super) async fn evict(partition: &Partition) {
    let mut last = None;
    for number in 0..=65_536_u128 {
        let id = Qos2Id {
            session: number.to_be_bytes(),
            epoch: 1,
            sequence: 0,
        };
        let value = id.to_header();
        let header = (mainstem_log::QOS2_HEADER.as_bytes(), Some(&value[..]));
        let append = Append::Record {
            record: EncodedRecord::new(None, None, [header]),
            attributes: 0,
            timestamp: TimestampMs(Env::real().wall_ms()),
            qos2: Some(id),
            ack: Ack::Durable,
        };
        last = Some(partition.append(append).await.expect("enqueued"));
    }
    last.expect("appended").await.expect("stored");
}

/// I-MQTT-2: an inbound QoS 2 publish is stored once.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resend_after_a_crash_is_stored_once_though_its_session_was_evicted() {
    let mut node = start().await;
    let send = async |session: &Session, packet_id| {
        let taken = session.publish(publish("t/a", "x", QoS::ExactlyOnce, packet_id));
        taken.await.expect("taken").await.expect("stored");
    };
    let before = node.connect("p", 1000).await.session;
    send(&before, 1).await;
    send(&before, 2).await;
    node.crash().await;
    let partition = partition(&node, "t");
    evict(&partition).await;
    let end = partition.ends().committed_end;
    let after = node.connect("p", 1000).await.session;
    for packet_id in [1, 2, 3] {
        send(&after, packet_id).await;
    }
    assert_eq!(partition.ends().committed_end, end.next());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn search_for_a_resend_counts_no_drops() {
    let mut node = start().await;
    let route = NewRoute {
        filter: "t/routed".to_owned(),
        topic: "r".to_owned(),
        key: None,
        partitions: None,
        from_now: false,
    };
    let caller = super::routes::operator();
    let added = node.mqtt().routes().add(&caller, &route).await;
    added.expect("added");
    let send = async |session: &Session, packet_id| {
        let taken = session.publish(publish("t/a", "x", QoS::ExactlyOnce, packet_id));
        taken.await.expect("taken").await.expect("stored");
    };
    let before = node.connect("q", 1000).await.session;
    send(&before, 1).await;
    // As from a Kafka producer. A delivery would count it as routed elsewhere.
    let record = EncodedRecord::new(Some(b"routed".as_slice()), None, []);
    let append = Append::Records {
        records: vec![(record, TimestampMs(Env::real().wall_ms()))],
        ack: Ack::Durable,
    };
    let produced = partition(&node, "t").append(append).await;
    produced.expect("enqueued").await.expect("stored");
    send(&before, 2).await;
    node.crash().await;
    let partition = partition(&node, "t");
    evict(&partition).await;
    let end = partition.ends().committed_end;
    let dropped = &node.mqtt().connections.metrics.drops;
    let counted = dropped.count(Dropped::RoutedElsewhere);
    send(&node.connect("q", 1000).await.session, 2).await;
    assert_eq!(partition.ends().committed_end, end);
    assert_eq!(dropped.count(Dropped::RoutedElsewhere), counted);
}

pub(crate) fn will(qos: QoS) -> Will {
    Will {
        topic: "t/state".into(),
        payload: Bytes::from_static(b"off"),
        qos,
        retain: false,
        delay_s: 0,
        properties: MessageProperties::default(),
    }
}

/// Stores a QoS 2 will, and writes nothing of its session afterwards.
async fn store_will(node: &Node) -> Session {
    let watcher = node.connect("w", 0).await.session;
    subscribe(&watcher, "t/#", QoS::ExactlyOnce).await;
    let with_will = |request: &mut ConnectRequest| request.will = Some(will(QoS::ExactlyOnce));
    let device = node.connect_with("d", 1000, with_will).await.session;
    let due = {
        let mut state = device.entry.state.lock();
        let will = state.take_will().expect("a will");
        state.make_due(will)
    };
    let connections = &node.mqtt().connections;
    let now = connections.core.env.now();
    assert!(
        connections
            .wills
            .publish_will(&device.entry, &due, now)
            .await
    );
    assert_eq!(texts(&take(&watcher, 1).await), ["off"]);
    device
}

/// Has the next owner publish that will, and then stores one message behind it.
async fn crash_and_return(node: &mut Node) {
    node.crash().await;
    let back = node.connect("d", 1000).await.session;
    put(&back, "t/state", "on", QoS::AtLeastOnce).await;
}

/// The records in all partitions of a topic.
async fn count(node: &Node, topic: &str) -> i64 {
    let core = &node.mqtt().connections.core;
    let topic = core.image().topic(topic).cloned().expect("the topic");
    let mut count = 0;
    for id in mainstem_broker_mqtt_base::partitions_of(&topic) {
        let reader = core.routing.reader_when_open(id).await.expect("open");
        count += reader.ends().committed_end.0;
    }
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn will_that_its_record_still_has_after_a_crash_is_stored_once() {
    let mut node = start().await;
    let _device = store_will(&node).await;
    crash_and_return(&mut node).await;
    assert_eq!(count(&node, "t").await, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn will_is_stored_once_though_its_route_has_changed() {
    let mut node = start().await;
    let _device = store_will(&node).await;
    super::routes::add_route(&node, true).await;
    crash_and_return(&mut node).await;
    assert_eq!((count(&node, "t").await, count(&node, "r").await), (1, 1));
}

/// Gives the topic `t` more partitions.
pub(super) async fn add_partitions(node: &Node) {
    let core = &node.mqtt().connections.core;
    let new = || NewTopic {
        name: "t".to_owned(),
        partitions: 1,
        replicas: Replicas::Default,
        origin: TopicOrigin::Admin,
        configs: BTreeMap::new(),
    };
    let topic = core
        .topic_admin
        .ensure_topic(new())
        .await
        .expect("the topic");
    let segment = |_| NewSegment {
        id: SegmentId(Uuid::from_bytes(core.env.random_uuid())),
        replicas: Vec::new(),
        leader: None,
        flush: SegmentFlush::Always,
    };
    let command = Command::CreatePartitions {
        topic: topic.id,
        expected_count: 1,
        add: (1..3).map(segment).collect(),
    };
    node.metadata.propose(command).await.expect("added");
    core.topic_admin.ensure_topic(new()).await.expect("open");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn will_is_stored_once_though_its_topic_has_grown() {
    let mut node = start().await;
    let _device = store_will(&node).await;
    add_partitions(&node).await;
    crash_and_return(&mut node).await;
    assert_eq!(count(&node, "t").await, 2);
    // The key has moved, so only the will is in its former partition.
    assert_eq!(partition(&node, "t").ends().committed_end.0, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn will_is_stored_once_though_its_session_was_evicted() {
    let mut node = start().await;
    let _device = store_will(&node).await;
    evict(&partition(&node, "t")).await;
    let before = count(&node, "t").await;
    crash_and_return(&mut node).await;
    assert_eq!(count(&node, "t").await, before + 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn will_that_waits_while_its_client_is_back_survives_a_crash() {
    let mut node = start().await;
    let watcher = node.connect("w", 1000).await.session;
    subscribe(&watcher, "t/#", QoS::AtLeastOnce).await;
    let with_will = |request: &mut ConnectRequest| request.will = Some(will(QoS::AtLeastOnce));
    let _first = node.connect_with("d", 1000, with_will).await;
    // Without a turn, no attempt begins.
    let connections = node.mqtt().connections.clone();
    let turns = &connections.wills.will_turns;
    turns.forget_permits(usize::MAX);
    let _second = node.connect("d", 1000).await;
    connections.core.stop.cancel();
    turns.add_permits(1);
    node.crash().await;
    let back = node.connect("d", 1000).await.session;
    put(&back, "t/state", "on", QoS::AtLeastOnce).await;
    let watcher = node.connect("w", 1000).await.session;
    assert_eq!(partition(&node, "t").ends().committed_end.0, 2);
    assert_eq!(texts(&take(&watcher, 2).await), ["off", "on"]);
}

/// A persistent member, and the QoS 2 message that it was just handed.
async fn member_with_a_message(node: &Node) -> (Session, Delivery) {
    let member = node.connect("a", 1000).await.session;
    subscribe(&member, "$share/g/t/#", QoS::ExactlyOnce).await;
    let publisher = node.connect("p", 0).await.session;
    put(&publisher, "t/a", "job", QoS::ExactlyOnce).await;
    let delivery = next(&member).await.remove(0);
    (member, delivery)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_qos_2_that_was_sent_stays_with_its_session_across_a_crash() {
    let mut node = start().await;
    let (member, delivery) = member_with_a_message(&node).await;
    assert_eq!(member.sent(vec![(1, delivery)]).await, Ok(Vec::new()));
    node.crash().await;
    let other = node.connect("b", 0).await.session;
    subscribe(&other, "$share/g/t/#", QoS::ExactlyOnce).await;
    assert_drained(&node.connect("p", 0).await.session, &other, "t/a").await;
    let resumed = node.connect("a", 1000).await.outbound;
    assert_eq!(resumed.len(), 1);
    assert!(matches!(resumed[0].phase, OutboundPhase::Published(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_qos_2_that_was_stored_and_not_taken_goes_only_to_another_member() {
    let mut node = start().await;
    let (member, delivery) = member_with_a_message(&node).await;
    let epoch = {
        let mut state = member.entry.state.lock();
        let sent = [(1, &delivery)].into_iter();
        state.put_in_flight(member.epoch, sent, 1).unwrap();
        state.begin_takes([1].into_iter(), || 7);
        state.epoch()
    };
    let written = node
        .mqtt()
        .connections
        .writer
        .write_outbound(&member.entry, epoch)
        .await;
    written.expect("stored");
    node.crash().await;
    let other = node.connect("b", 0).await.session;
    subscribe(&other, "$share/g/t/#", QoS::ExactlyOnce).await;
    assert_eq!(texts(&take(&other, 1).await), ["job"]);
    let resumed = node.connect("a", 1000).await.outbound;
    assert_eq!(resumed.len(), 1);
    assert!(matches!(resumed[0].phase, OutboundPhase::Released));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_member_takes_what_it_holds_after_its_group_is_removed() {
    let node = start().await;
    let (member, delivery) = member_with_a_message(&node).await;
    let left = member.unsubscribe(vec!["$share/g/t/#".into()]).await;
    assert_eq!(left, Ok(vec![true]));
    // Its SUBACK follows the removal, or finds the group with the record still held.
    let other = node.connect("b", 0).await.session;
    subscribe(&other, "$share/g/t/#", QoS::ExactlyOnce).await;
    assert_eq!(member.sent(vec![(1, delivery)]).await, Ok(Vec::new()));
}
