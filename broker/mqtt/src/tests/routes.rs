//! MQTT topics whose messages lie in two Kafka topics.

use std::collections::BTreeMap;

use mainstem_broker_core::routing::Leader;
use mainstem_broker_security::PublishKind;
use mainstem_metadata::{
    TopicOrigin,
    mqtt_routes::{CLOSURE_TOPIC, RouteChange, RoutePattern, TopicOffsets},
};
use mainstem_record::{Offset, TopicId};

use super::{cluster::Cluster, exactly_once::start, *};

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

/// I-MQTT-9: nothing past a change of the routes is delivered before the former partition is read.
///
/// A boundary above the end is what a node sees that lags behind the former partition.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_waits_for_records_of_the_former_partition_that_its_node_does_not_know() {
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
        offsets: TopicOffsets::from([(former, vec![Offset(2)])]),
    };
    alter_routes(&node, settlement).await;
    put(&publisher, "t/a", "after", QoS::AtLeastOnce).await;
    put(&publisher, "r/a", "before", QoS::AtLeastOnce).await;
    assert_eq!(texts(&take(&subscriber, 2).await), ["before", "after"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_waits_for_the_outcomes_of_those_from_before_a_change() {
    let node = start().await;
    let publisher = node.connect("p", 0).await.session;
    let first = publisher.publish(publish("t/a", "first", QoS::AtLeastOnce, 1));
    let first = first.await.expect("taken");
    add_route(&node, true).await;
    let second = publisher.publish(publish("t/a", "second", QoS::AtLeastOnce, 2));
    assert!(matches!(second.await, Err(PublishError::Transient(_))));
    first.await.expect("stored");
    put(&publisher, "t/a", "second", QoS::AtLeastOnce).await;
}

/// Whether the log rejects a publish to `topic` that was routed to `former`, as one to be routed again.
async fn is_rejected(node: &Node, former: &crate::publish::Destination, topic: &str) -> bool {
    let publisher = &node.mqtt().connections.publisher;
    let late = publish(topic, "late", QoS::AtLeastOnce, 1);
    let ack = mainstem_log::Ack::Durable;
    let author = crate::publish::PublishAuthor {
        client_id: "p",
        user: None,
        login_rights: None,
    };
    let append = publisher.append_of(&late, former, author, None, ack);
    let partition = publisher.partition(former, topic).expect("open");
    let enqueued = publisher.enqueue(&partition, append.expect("encoded"), None, None);
    let rerouted = mainstem_log::AppendError::Rerouted.to_string();
    matches!(enqueued.await, Err(PublishError::Transient(why)) if why == rerouted)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_by_the_former_route_is_rejected_after_a_change() {
    for is_removal in [false, true] {
        let node = start().await;
        if is_removal {
            add_route(&node, false).await;
        }
        let publisher = node.connect("p", 0).await.session;
        let subscriber = node.connect("s", 0).await.session;
        subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
        assert_drained(&publisher, &subscriber, "t/a").await;
        let former = publisher
            .destination("t/a", PublishKind::UNKNOWN)
            .await
            .expect("routed");
        if is_removal {
            let (routes, caller) = (node.mqtt().routes(), operator());
            routes.remove(&caller, "t/#").await.expect("removed");
        } else {
            add_route(&node, true).await;
        }
        assert!(is_rejected(&node, &former, "t/a").await);
        assert_drained(&publisher, &subscriber, "t/a").await;
    }
}

/// As when the publish is in flight at a node that crashes before it has recorded the level.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_of_an_undecided_level_is_rejected_once_the_level_has_its_topic() {
    let node = start().await;
    let publisher = node.connect("p", 0).await.session;
    let mut overflow = publisher
        .destination("_x/a", PublishKind::UNKNOWN)
        .await
        .expect("routed");
    let routed = overflow.stamp.routed.as_mut().expect("a routed publish");
    routed.undecided_level = Some(Arc::from("t"));
    assert!(!is_rejected(&node, &overflow, "t/a").await);
    put(&publisher, "t/a", "x", QoS::AtLeastOnce).await;
    assert!(is_rejected(&node, &overflow, "t/a").await);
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
    let publisher = node.connect("p", 0).await.session;
    for topic in ["t/a", "_x/a"] {
        put(&publisher, topic, "earlier", QoS::AtLeastOnce).await;
    }
    for (client, reopened_as) in [("first", None), ("second", Some("both"))] {
        let subscriber = node.connect(client, 0).await.session;
        subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
        set_access(&node, Some("none")).await;
        put(&publisher, "t/a", client, QoS::AtLeastOnce).await;
        assert_eq!(texts(&take(&subscriber, 1).await), [client]);
        subscriber.disconnect(Disconnect::LOST).await;
        set_access(&node, reopened_as).await;
        put(&publisher, "t/a", "open", QoS::AtLeastOnce).await;
    }
    let table = node.metadata.image().mqtt_routes.clone();
    assert_eq!((table.all().len(), table.closures().len()), (0, 2));
    assert_eq!(table.of_same_kind(&table.closures()[0]).len(), 2);
    assert_eq!(CLOSURE_TOPIC, mainstem_config::OVERFLOW_TOPIC);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos2_resend_is_stored_once_though_its_topic_was_closed() {
    let mut node = start().await;
    let message = || publish("t/a", "x", QoS::ExactlyOnce, 1);
    let before = node.connect("p", 1000).await.session;
    let first = before.publish(message()).await.expect("taken");
    first.await.expect("stored");
    node.crash().await;
    set_access(&node, Some("none")).await;
    let after = node.connect("p", 1000).await.session;
    let resend = after.publish(message()).await.expect("taken");
    assert!(!resend.is_appended());
}

/// The first route, which sends `t/#` to `topic`.
fn addition(topic: TopicId) -> RouteChange {
    RouteChange::Add {
        expected: 0,
        pattern: RoutePattern::parse("t/#", None).expect("a filter"),
        topic,
        from_now: true,
        admits_producers: false,
        offsets: TopicOffsets::new(),
        before: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_leader_rejects_for_an_unsettled_change_only_where_it_takes_topics() {
    let node = start().await;
    let publisher = node.connect("p", 0).await.session;
    let losing = publisher
        .destination("t/a", PublishKind::UNKNOWN)
        .await
        .expect("routed");
    let gaining = publisher
        .destination("r/a", PublishKind::UNKNOWN)
        .await
        .expect("routed");
    alter_routes(&node, addition(gaining.partition_id("r/a").topic)).await;
    assert!(!is_rejected(&node, &gaining, "r/a").await);
    assert!(is_rejected(&node, &losing, "t/a").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn opposing_change_settles_the_one_that_its_proposer_has_left() {
    let node = start().await;
    let publisher = node.connect("p", 0).await.session;
    for topic in ["t/a", "r/a"] {
        put(&publisher, topic, "before", QoS::AtLeastOnce).await;
    }
    let gaining = node.metadata.image().topic("r").expect("the topic").id;
    alter_routes(&node, addition(gaining)).await;
    let opposing = NewRoute {
        filter: "r/#".to_owned(),
        topic: "t".to_owned(),
        key: None,
        partitions: None,
        from_now: true,
    };
    let (routes, caller) = (node.mqtt().routes(), operator());
    routes.add(&caller, &opposing).await.expect("added");
    let image = node.metadata.image();
    assert!(image.mqtt_routes.to_topic("r")[0].added.is_settled);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_that_has_missed_a_change_learns_so_from_the_leader() {
    let cluster = Box::pin(Cluster::start()).await;
    let (reader, leader) = (cluster.core(1), cluster.core(2));
    let id = cluster.topic_of("r", 2, TopicOrigin::Admin).await;
    let knows_leader = || matches!(reader.routing.leader(id), Leader::At(_));
    until("the reader knows the leader", knows_leader).await;
    let before = reader.image().version;
    let change = addition(id.topic);
    let proposal = leader.metadata.propose(Command::AlterMqttRoutes { change });
    proposal.await.expect("altered");
    let has_route = || !leader.image().mqtt_routes.is_empty();
    until("the leader has the route", has_route).await;
    let router = &cluster.connections(1).router;
    assert!(router.leader_confirms(id, leader.image().version).await);
    assert!(!router.leader_confirms(id, before).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_follows_a_route_that_is_listed_before_an_older_one_into_the_same_topic() {
    let node = start().await;
    let publisher = node.connect("p", 0).await.session;
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "a/#", QoS::AtLeastOnce).await;
    let (routes, caller) = (node.mqtt().routes(), operator());
    for (filter, topic) in [("a/#", "x"), ("b/#", "y"), ("a/1/#", "y")] {
        let new = NewRoute {
            filter: filter.to_owned(),
            topic: topic.to_owned(),
            key: None,
            partitions: None,
            from_now: false,
        };
        routes.add(&caller, &new).await.expect("added");
    }
    assert_drained(&publisher, &subscriber, "a/1/m").await;
}
