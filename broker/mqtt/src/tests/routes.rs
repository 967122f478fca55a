//! MQTT topics whose messages lie in two Kafka topics.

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
