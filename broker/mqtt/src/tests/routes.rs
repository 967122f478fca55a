//! MQTT topics whose messages lie in two Kafka topics.

use std::collections::BTreeMap;

use mainstem_metadata::mqtt_routes::{RouteChange, TopicOffsets};
use mainstem_record::Offset;

use super::{exactly_once::start, *};

/// Sends `t/#` to the Kafka topic `r`.
pub(super) async fn add_route(node: &Node, from_now: bool) {
    let new = NewRoute {
        filter: "t/#".to_owned(),
        topic: "r".to_owned(),
        key: None,
        partitions: None,
        from_now,
    };
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let caller = Caller::anonymous(mainstem_broker_core::Protocol::Mqtt, address, "operator");
    let routes = node.mqtt().routes();
    routes.add(&caller, &new).await.expect("added");
}

async fn alter_routes(node: &Node, change: RouteChange) {
    let command = Command::AlterMqttRoutes { change };
    node.metadata.propose(command).await.expect("altered");
}

/// A boundary above the end is what a node sees that lags behind the former partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn record_from_before_a_route_change_that_comes_after_it_is_reported() {
    for (end, reports) in [(1, 0), (3, 1)] {
        let node = start().await;
        add_route(&node, false).await;
        let publisher = node.connect("p", 0).await.session;
        let subscriber = node.connect("s", 0).await.session;
        subscribe(&subscriber, "#", QoS::AtLeastOnce).await;
        assert_drained(&publisher, &subscriber, "t/a").await;
        let added = node.metadata.image().mqtt_routes.version();
        let removal = RouteChange::Remove {
            expected: added,
            route: added,
            offsets: TopicOffsets::new(),
        };
        alter_routes(&node, removal).await;
        let image = node.metadata.image();
        let former = image.topic("r").expect("the topic").id;
        let settlement = RouteChange::Settle {
            boundary: image.mqtt_routes.version(),
            offsets: TopicOffsets::from([(former, vec![Offset(end)])]),
        };
        alter_routes(&node, settlement).await;
        for _ in 0..2 {
            assert_drained(&publisher, &subscriber, "r/a").await;
        }
        let metrics = &node.mqtt().hub.metrics;
        assert_eq!(metrics.unordered_route_changes.get(), reports);
    }
}

/// Sets or deletes `mqtt.access` of the topic `t`.
async fn set_access(node: &Node, access: Option<&str>) {
    let name = || "mqtt.access".to_owned();
    let command = Command::AlterTopicConfigs {
        topic: node.metadata.image().topic("t").expect("the topic").id,
        set: BTreeMap::from_iter(access.map(|access| (name(), access.to_owned()))),
        delete: Vec::from_iter(access.is_none().then(name)),
    };
    node.metadata.propose(command).await.expect("altered");
}

/// A node with the topic `t` and the overflow topic, and a publisher.
async fn start_with_topics() -> (Node, Session) {
    let node = start().await;
    let publisher = node.connect("p", 0).await.session;
    for topic in ["t/a", "_x/a"] {
        put(&publisher, topic, "earlier", QoS::AtLeastOnce).await;
    }
    (node, publisher)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_to_a_closed_topic_reaches_a_subscriber_that_returns_after_it_has_opened() {
    let (node, publisher) = start_with_topics().await;
    let away = node.connect("s", 1000).await.session;
    subscribe(&away, "t/#", QoS::AtLeastOnce).await;
    away.disconnect(Disconnect::LOST).await;
    set_access(&node, Some("none")).await;
    put(&publisher, "t/a", "meanwhile", QoS::AtLeastOnce).await;
    set_access(&node, Some("both")).await;
    let back = node.connect("s", 1000).await.session;
    assert_eq!(texts(&take(&back, 1).await), ["meanwhile"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn closed_topic_is_followed_to_the_overflow_topic_and_reported_if_it_loses_its_config() {
    let (node, publisher) = start_with_topics().await;
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    assert_drained(&publisher, &subscriber, "t/a").await;
    set_access(&node, Some("none")).await;
    assert_drained(&publisher, &subscriber, "t/a").await;

    let reported = &node.mqtt().hub.metrics.moved_level;
    let before = reported.get();
    set_access(&node, None).await;
    let (env, limit) = (Env::real(), Duration::from_secs(20));
    let rising = async {
        while reported.get() == before {
            env.sleep(Duration::from_millis(10)).await;
        }
    };
    env.timeout(limit, rising).await.expect("it is reported");
}
