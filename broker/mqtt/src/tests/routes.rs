//! MQTT topics whose messages lie in two Kafka topics.

use std::{collections::BTreeMap, sync::atomic::Ordering};

use mainstem_metadata::{
    apply::MQTT_ROUTE_OFFSETS_MAX,
    mqtt_routes::{RouteChange, TopicOffsets},
};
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
    let (routes, caller) = (node.mqtt().routes(), operator());
    routes.add(&caller, &new).await.expect("added");
}

pub(super) fn operator() -> Caller {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    Caller::anonymous(mainstem_broker_core::Protocol::Mqtt, address, "operator")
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

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_by_the_former_route_after_a_change_is_delivered_and_reported() {
    for (is_removal, has_new_key) in [(false, false), (true, false), (true, true)] {
        let node = start().await;
        let hub = &node.mqtt().hub;
        if is_removal {
            add_route(&node, false).await;
        }
        let publisher = node.connect("p", 0).await.session;
        let subscriber = node.connect("s", 0).await.session;
        subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
        assert_drained(&publisher, &subscriber, "t/a").await;
        let former = publisher.destination("t/a").await.expect("routed");
        if is_removal {
            let (routes, caller) = (node.mqtt().routes(), operator());
            routes.remove(&caller, "t/#").await.expect("removed");
            if has_new_key {
                let new = NewRoute {
                    filter: "t/{device}".to_owned(),
                    topic: "r".to_owned(),
                    key: Some("{device}".to_owned()),
                    partitions: None,
                    from_now: true,
                };
                routes.add(&caller, &new).await.expect("added");
            }
        } else {
            add_route(&node, true).await;
        }
        let reported = hub.metrics.unordered_route_changes.get();
        assert_drained(&publisher, &subscriber, "t/a").await;
        assert_eq!(hub.metrics.unordered_route_changes.get(), reported);

        let late = publish("t/a", "late", QoS::AtLeastOnce, 1);
        let ack = mainstem_log::Ack::Durable;
        let append = hub
            .publisher
            .append_of(&late, &former, ("p", None), None, ack)
            .expect("encoded");
        let partition = hub.publisher.partition(&former, "t/a").expect("open");
        let enqueued = hub.publisher.enqueue(&partition, append, None, None);
        let _enqueued = enqueued.await.expect("enqueued");
        assert_eq!(texts(&take(&subscriber, 1).await), ["late"]);
        assert!(hub.metrics.unordered_route_changes.get() > reported);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn addition_that_drops_removed_routes_is_reported() {
    let node = start().await;
    add_route(&node, false).await;
    let image = node.metadata.image();
    let mut route = (*image.mqtt_routes.all()[0]).clone();
    // Offsets fill the list in one change.
    let ends = vec![Offset::ZERO; MQTT_ROUTE_OFFSETS_MAX];
    let mut removed = route.added.clone();
    removed.offsets = TopicOffsets::from([(image.topic("r").expect("the topic").id, ends)]);
    route.removed = Some(removed);
    let filling = RouteChange::Restore {
        expected: image.mqtt_routes.version(),
        route: Box::new(route),
        existing: None,
    };
    alter_routes(&node, filling).await;

    let reports = &node.mqtt().hub.metrics.unordered_route_changes;
    let (routes, caller) = (node.mqtt().routes(), operator());
    for (filter, drops) in [("u/#", true), ("v/#", false)] {
        let new = NewRoute {
            filter: filter.to_owned(),
            topic: "r".to_owned(),
            key: None,
            partitions: None,
            from_now: true,
        };
        let reported = reports.get();
        let warning = routes.add(&caller, &new).await.expect("added").warning;
        assert_eq!(warning.is_some_and(|it| it.contains("dropped")), drops);
        assert!(!drops || reports.get() > reported);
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

pub(super) async fn until(what: &str, is_met: impl Fn() -> bool) {
    let (env, limit) = (Env::real(), Duration::from_secs(20));
    let waiting = async {
        while !is_met() {
            env.sleep(Duration::from_millis(10)).await;
        }
    };
    env.timeout(limit, waiting).await.expect(what);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_follows_a_closed_topic_without_the_messages_of_an_earlier_closure() {
    let node = start().await;
    let hub = &node.mqtt().hub;
    let publisher = node.connect("p", 0).await.session;
    for topic in ["t/a", "_x/a"] {
        put(&publisher, topic, "earlier", QoS::AtLeastOnce).await;
    }
    for (client, reopened_as) in [("first", None), ("second", Some("both"))] {
        let subscriber = node.connect(client, 0).await.session;
        subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
        assert_drained(&publisher, &subscriber, "t/a").await;
        set_access(&node, Some("none")).await;
        put(&publisher, "t/a", client, QoS::AtLeastOnce).await;
        assert_eq!(texts(&take(&subscriber, 1).await), [client]);
        subscriber.disconnect(Disconnect::LOST).await;

        // The message must not share its millisecond with the end of the closure.
        let published_ms = hub.core.env.wall_ms();
        until("the clock moves", || hub.core.env.wall_ms() > published_ms).await;
        let reported = hub.metrics.moved_level.get();
        set_access(&node, reopened_as).await;
        let reopened_ms = &hub.delivery.closed.reopened_ms;
        let is_seen = || reopened_ms.load(Ordering::SeqCst) > published_ms;
        until("the node sees that it is open", is_seen).await;
        let is_reported = || hub.metrics.moved_level.get() > reported;
        until("it is reported", is_reported).await;
    }
    let image = hub.core.image();
    let overflow = image.topic("mqtt.messages").expect("it exists");
    assert!(!hub.is_relevant(&image, "t/#", overflow));
}
