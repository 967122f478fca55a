//! What keeps `__mqtt_retained` right: the sweep, and the isolation of a corrupt partition.

use std::collections::BTreeMap;

use mainstem_broker_core::{
    coordinator::{InternalTopic, KeyValue},
    topics::{NewTopic, Replicas},
};
use mainstem_broker_mapping::MARK_LEVEL;
use mainstem_broker_mqtt_base::limits::RETRY_PAUSE;
use mainstem_metadata::{RouteTarget, TopicOrigin};
use mainstem_record::{PartitionId, PartitionIndex};

use super::*;

const PARTITIONS: i32 = 4;

async fn start() -> (Node, Session) {
    let mut config = Config::default();
    config.mqtt.retained_partitions = PARTITIONS;
    config.mqtt.retained_cache_bytes = 0;
    let node = Node::start_with(config).await;
    let publisher = node.connect("p", 0).await.session;
    (node, publisher)
}

fn retained(topic: &str, payload: &str) -> Publish {
    Publish {
        retain: true,
        ..publish(topic, payload, QoS::AtLeastOnce, 1)
    }
}

async fn store(publisher: &Session, publish: Publish) -> Result<(), PublishError> {
    publisher.publish(publish).await?.await
}

fn log_of(node: &Node) -> InternalTopic {
    InternalTopic::find(&node.mqtt().connections.core, "__mqtt_retained").expect("created")
}

async fn records(log: &InternalTopic, index: PartitionIndex) -> Vec<KeyValue> {
    let mut all = Vec::new();
    log.load(index, &mut |record| {
        all.push(KeyValue {
            key: Bytes::copy_from_slice(record.key),
            value: record.value.map(Bytes::copy_from_slice),
        });
    })
    .await
    .expect("readable");
    all
}

/// The record of a topic that compaction would keep.
async fn last_record(log: &InternalTopic, topic: &str) -> KeyValue {
    let mut all = records(log, log.partition_of(topic.as_bytes())).await;
    all.retain(|record| record.key[1..] == *topic.as_bytes());
    all.pop().expect("a record")
}

/// Waits for the entries of the acknowledged messages.
async fn catch_up(node: &Node, filter: &str) {
    assert!(node.mqtt().connections.retained.catch_up(&[filter]).await);
}

/// Sweeps, and returns the payloads of all retained messages.
async fn sweep(node: &Node) -> Vec<Bytes> {
    let retained = &node.mqtt().connections.retained;
    retained.catch_up(&["#"]).await;
    retained.sweep_once(true).await.expect("swept");
    let page = retained.page("#", None, 100).await.expect("read");
    let entries = page.entries.iter();
    entries.map(|it| it.message.payload.clone()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn late_entry_of_a_former_leader_does_not_stay_last_in_the_log() {
    let (node, publisher) = start().await;
    let log = log_of(&node);
    for (topic, later) in [("t/cleared", ""), ("t/replaced", "new")] {
        store(&publisher, retained(topic, "old"))
            .await
            .expect("stored");
        catch_up(&node, topic).await;
        let old = last_record(&log, topic).await;
        store(&publisher, retained(topic, later))
            .await
            .expect("stored");
        catch_up(&node, topic).await;
        let expected = last_record(&log, topic).await.value;
        let late = log.append(log.partition_of(topic.as_bytes()), vec![old]);
        late.await.expect("enqueued").await.expect("stored");
        assert!(sweep(&node).await.iter().all(|payload| payload == "new"));
        assert_eq!(last_record(&log, topic).await.value, expected);
    }
    assert_eq!(sweep(&node).await, ["new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catching_up_finds_a_message_that_was_acknowledged_before_its_entry() {
    let (node, publisher) = start().await;
    let index = &node.mqtt().connections.retained;
    for filter in ["t/a", "t/a/#", "t/+", "+/a", "#"] {
        let publish = retained("t/a", filter);
        store(&publisher, publish).await.expect("stored");

        catch_up(&node, filter).await;
        let page = index.page("t/a", None, 1).await.expect("read");
        assert_eq!(page.entries[0].message.payload, filter);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clearing_makes_room_although_the_task_of_an_acknowledged_message_is_late() {
    let mut config = Config::default();
    config.mqtt.retained_messages_max = 1;
    let node = Node::start_with(config).await;
    let publisher = node.connect("p", 0).await.session;
    let mut first = retained("t/a", "first");
    store(&publisher, first.clone()).await.expect("stored");

    // What the task of that publish holds for as long as it is not scheduled.
    let connections = &node.mqtt().connections;
    let index = &connections.retained;
    let id = PartitionId {
        topic: connections.core.image().topic("t").expect("created").id,
        index: PartitionIndex(0),
    };
    let partition = connections.core.partitions.led(id).expect("led");
    let admitted = index.admit(&mut first, "p", true).await.expect("admitted");
    let mut candidate = admitted.expect("retained");
    candidate.allow_early_ack(&first);
    let pending = index.begin(&partition).await.expect("marked");
    let offset = partition.ends().committed_end.plus(-1);
    let late = index.early_ack(&mut candidate, &pending, offset);
    assert!(late.is_some());

    store(&publisher, retained("t/a", ""))
        .await
        .expect("cleared");
    store(&publisher, retained("t/b", "second"))
        .await
        .expect("stored");
    assert_eq!(sweep(&node).await, ["second"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_message_is_deleted_from_the_log_and_a_crash_does_not_bring_it_back() {
    let (mut node, publisher) = start().await;
    for (topic, expiry_s) in [("t/expired", 0), ("t/kept", 3600)] {
        let mut publish = retained(topic, topic);
        publish.properties.expiry_s = Some(expiry_s);
        store(&publisher, publish).await.expect("stored");
    }
    assert_eq!(sweep(&node).await, ["t/kept"]);
    assert_eq!(last_record(&log_of(&node), "t/expired").await.value, None);
    node.crash().await;
    node.mqtt().connections.retained.catch_up(&["#"]).await;
    assert_eq!(node.mqtt().stats().retained, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_partition_rejects_its_topics_and_the_others_are_served() {
    let (mut node, publisher) = start().await;
    let topics: Vec<String> = (0..24).map(|number| format!("t/{number}")).collect();
    for topic in &topics {
        store(&publisher, retained(topic, "old"))
            .await
            .expect("stored");
    }
    catch_up(&node, "#").await;
    // Not the one with the mark, which all topics of the Kafka partition need.
    let log = log_of(&node);
    let has_mark = records(&log, PartitionIndex(0))
        .await
        .iter()
        .any(|it| it.key[0] == 1);
    let corrupt = log.partition_id(PartitionIndex(has_mark.into()));
    let running = node.running.take().expect("the node runs");
    running.core.close().await;
    running.log.close().await.expect("the log closes");
    let dir = node.dir.path().join("log").join("partitions");
    let dir = dir.join(corrupt.topic.0.to_string());
    super::broken::flip(&dir.join(corrupt.index.0.to_string()), true);

    node.running = Some(RunningNode::start(node.dir.path(), &node.metadata, &node.config).await);
    let publisher = node.connect("p", 0).await.session;
    let mut served = 0;
    for topic in &topics {
        let is_served = log.partition_of(topic.as_bytes()) != corrupt.index;
        let stored = store(&publisher, retained(topic, "new")).await;
        assert_eq!(stored.is_ok(), is_served, "{topic}: {stored:?}");
        served += usize::from(is_served);
    }
    assert!(0 < served && served < topics.len());
    assert_eq!(sweep(&node).await, vec!["new"; served]);
}

/// I-MQTT-8: after a join has timed out, a retained message comes late unless a live one has replaced it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscription_whose_join_timed_out_gets_what_it_missed_once() {
    let (node, publisher) = start().await;
    for topic in ["t/cleared", "t/replaced", "t/same"] {
        let stored = store(&publisher, retained(topic, "old")).await;
        stored.expect("stored");
    }
    // They stand for retained publishes at the offsets 3 and 4, which are committed and have no entries yet.
    for _ in 0..2 {
        put(&publisher, "t/other", "x", QoS::AtLeastOnce).await;
    }
    let connections = &node.mqtt().connections;
    let id = lose_leader(&node, "t", 0);
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    assert_eq!(texts(&take(&subscriber, 3).await), ["old"; 3]);
    let stored = store(&publisher, retained("t/live", "live")).await;
    stored.expect("stored");
    assert_eq!(texts(&take(&subscriber, 1).await), ["live"]);

    let missed = [(3, "t/cleared", ""), (4, "t/replaced", "new")];
    connections
        .retained
        .regain_leader(id, &missed)
        .await
        .expect("stored");
    let late = take(&subscriber, 2).await;
    assert_eq!(texts(&late), ["", "new"]);
    assert_eq!(late[0].message.topic, "t/cleared");
    assert_drained(&publisher, &subscriber, "t/other").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn offline_session_learns_late_that_its_only_retained_message_was_cleared() {
    let (node, publisher) = start().await;
    let stored = store(&publisher, retained("t/cleared", "old")).await;
    stored.expect("stored");
    put(&publisher, "t/other", "x", QoS::AtLeastOnce).await;
    let id = lose_leader(&node, "t", 0);
    let subscriber = node.connect("s", 1000).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    assert_eq!(texts(&take(&subscriber, 1).await), ["old"]);
    subscriber.disconnect(Disconnect::LOST).await;

    let connections = &node.mqtt().connections;
    let missed = [(1, "t/cleared", "")];
    let regained = connections.retained.regain_leader(id, &missed).await;
    regained.expect("stored");
    // The late join has the time to end while the session is offline.
    connections.core.env.sleep(4 * RETRY_PAUSE).await;
    let subscriber = node.connect("s", 1000).await.session;
    assert_eq!(texts(&take(&subscriber, 1).await), [""]);
}

/// A partition of a Kafka topic, whose leader answers no join from now on.
fn lose_leader(node: &Node, topic: &str, index: i32) -> PartitionId {
    let connections = &node.mqtt().connections;
    let id = PartitionId {
        topic: connections.core.image().topic(topic).expect("created").id,
        index: PartitionIndex(index),
    };
    connections.retained.lose_leader(id);
    id
}

/// Asserts whether a subscription waits for a partition without a leader: for its start, and for its join.
async fn assert_waits(node: &Node, filter: &str, id: PartitionId, waits: bool) {
    let connections = &node.mqtt().connections;
    let depends =
        connections
            .subscriptions
            .starts
            .depends_on(&connections.core.image(), filter, id);
    let is_joined = connections
        .subscriptions
        .starts
        .join_retained(&[filter])
        .await;
    assert_eq!((depends, !is_joined), (waits, waits), "{filter}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn undecided_level_waits_for_the_overflow_topic_only_if_it_may_be_there() {
    let (node, publisher) = start().await;
    put(&publisher, "_x/a", "x", QoS::AtLeastOnce).await;
    let id = lose_leader(&node, "mqtt.messages", 0);
    for filter in ["new/a", "new/#"] {
        assert_waits(&node, filter, id, false).await;
    }
    for filter in ["_x/a", "_x/#", "+/a", "#"] {
        assert_waits(&node, filter, id, true).await;
    }
    for (decided, filters) in [
        ("new", ["new/a", "new/#"]),
        (MARK_LEVEL, ["any/a", "any/#"]),
    ] {
        let command = Command::DecideRoute {
            level: decided.to_owned(),
            target: RouteTarget::Overflow,
        };
        node.metadata.propose(command).await.expect("decided");
        for filter in filters {
            assert_waits(&node, filter, id, true).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_of_an_undecided_level_waits_for_no_other_key_and_no_other_route() {
    let node = super::exactly_once::start().await;
    let new = NewTopic {
        name: "t".to_owned(),
        partitions: 3,
        replicas: Replicas::Default,
        origin: TopicOrigin::Admin,
        configs: BTreeMap::new(),
    };
    let core = &node.mqtt().connections.core;
    core.topic_admin.ensure_topic(new).await.expect("created");
    // By the murmur2 hash, the key `f` belongs to partition 0, and `a` to partition 1.
    let id = lose_leader(&node, "t", 0);
    for (filter, waits) in [("t/a", false), ("t/f", true), ("t/#", true)] {
        assert_waits(&node, filter, id, waits).await;
    }

    let route = NewRoute {
        filter: "new/routed/#".to_owned(),
        topic: "r".to_owned(),
        key: None,
        partitions: None,
        from_now: false,
    };
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let caller = Caller::anonymous(mainstem_broker_core::Protocol::Mqtt, address, "operator");
    let routes = node.mqtt().routes();
    routes.add(&caller, &route).await.expect("added");
    let id = lose_leader(&node, "r", 0);
    for (filter, waits) in [("new/a", false), ("new/routed/a", true), ("new/#", true)] {
        assert_waits(&node, filter, id, waits).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn persistent_session_gets_its_unsent_retained_messages_after_a_crash() {
    let (mut node, publisher) = start().await;
    for topic in ["t/a", "t/b", "u/unasked"] {
        let stored = store(&publisher, retained(topic, topic)).await;
        stored.expect("stored");
    }
    let subscriber = node.connect("s", 3600).await.session;
    let without = SubscribeFilter {
        retain_handling: 2,
        ..filter("u/#", QoS::AtLeastOnce)
    };
    let filters = vec![filter("t/#", QoS::AtLeastOnce), without];
    subscriber.subscribe(filters).await.expect("subscribed");
    node.crash().await;

    let publisher = node.connect("p", 0).await.session;
    let stored = store(&publisher, retained("t/c", "t/c")).await;
    stored.expect("stored");
    let subscriber = node.connect("s", 3600).await.session;
    let mut got = texts(&take(&subscriber, 3).await);
    got.sort();
    assert_eq!(got, ["t/a", "t/b", "t/c"]);
    assert_drained(&publisher, &subscriber, "t/other").await;
    let record = subscriber.entry.state.lock().outbound_record();
    assert_eq!(record.retained, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_subscription_gets_each_retained_message_once_at_qos_2() {
    for crashes in [false, true] {
        let mut node = exactly_once::start().await;
        let publisher = node.connect("p", 0).await.session;
        let store_exact = async |topic: &str, packet_id: u16| {
            let exact = Publish {
                retain: true,
                ..publish(topic, topic, QoS::ExactlyOnce, packet_id)
            };
            store(&publisher, exact).await.expect("stored");
        };
        for (topic, packet_id) in [("t/c", 1), ("t/a", 2), ("t/b", 3)] {
            store_exact(topic, packet_id).await;
        }
        let first = node.connect("s", 3600).await.session;
        subscribe(&first, "t/#", QoS::ExactlyOnce).await;
        let one = async || match first.next(1).await {
            SessionEvent::Deliveries(deliveries) => deliveries,
            other => panic!("{other:?}"),
        };
        let sent = one().await;
        assert_eq!(texts(&sent), ["t/a"]);
        acknowledge(&first, 7, &sent[0]).await;
        // It is handed out and not sent, and the last one is still queued.
        assert_eq!(texts(&one().await), ["t/b"]);
        store_exact("t/d", 4).await;
        if crashes {
            node.crash().await
        } else {
            first.hand_over()
        }

        let second = node.connect("s", 3600).await.session;
        let mut got = texts(&take(&second, 3).await);
        got.sort();
        assert_eq!(got, ["t/b", "t/c", "t/d"]);
        assert_drained(&node.connect("p", 0).await.session, &second, "t/other").await;
    }
}
