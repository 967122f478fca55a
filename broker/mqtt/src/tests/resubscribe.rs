//! A resumed session that repeats its SUBSCRIBE waits for no write, unless something has changed.

use futures_util::FutureExt;
use mainstem_record::Offset;

use super::{exactly_once::start, *};

/// A node that has restarted with the session `device`, which subscribes to `cmd/a` at QoS 1.
async fn node_with_device() -> Node {
    let mut node = start().await;
    send(&node, "cmd/other", "creates the topic").await;
    let device = resume(&node).await;
    subscribe(&device, "cmd/a", QoS::AtLeastOnce).await;
    assert_drained(&node.connect("sender", 0).await.session, &device, "cmd/a").await;
    device.disconnect(Disconnect::LOST).await;
    node.crash().await;
    node
}

async fn resume(node: &Node) -> Session {
    node.connect("device", 1000).await.session
}

async fn send(node: &Node, topic: &str, payload: &str) {
    let sender = node.connect("sender", 0).await.session;
    put(&sender, topic, payload, QoS::ExactlyOnce).await;
}

/// The end of the device's partition of `__mqtt_sessions`.
fn stored_end(device: &Session) -> Offset {
    let store = &device.connections.sessions.store;
    let id = store.partition_id(store.partition_of(b"device"));
    let partition = device
        .connections
        .core
        .partitions
        .partition(id)
        .expect("open");
    partition.ends().log_end
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_subscribe_writes_nothing_and_a_crash_loses_no_message() {
    let mut node = node_with_device().await;
    send(&node, "cmd/a", "before").await;
    let device = resume(&node).await;

    let end = stored_end(&device);
    subscribe(&device, "cmd/a", QoS::AtLeastOnce).await;
    assert_eq!(stored_end(&device), end);

    send(&node, "cmd/a", "after").await;
    node.crash().await;
    let device = resume(&node).await;
    assert_eq!(texts(&take(&device, 2).await), ["before", "after"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changed_or_new_subscription_survives_a_crash() {
    for topic in ["cmd/a", "cmd/b"] {
        let mut node = node_with_device().await;
        let device = resume(&node).await;
        subscribe(&device, topic, QoS::ExactlyOnce).await;

        node.crash().await;
        send(&node, topic, "x").await;
        let device = resume(&node).await;
        assert_eq!(take(&device, 1).await[0].qos, QoS::ExactlyOnce, "{topic}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_message_of_a_repeated_subscribe_survives_a_crash() {
    let mut node = node_with_device().await;
    let sender = node.connect("sender", 0).await.session;
    let retained = Publish {
        retain: true,
        ..publish("cmd/a", "kept", QoS::AtLeastOnce, 1)
    };
    let ticket = sender.publish(retained).await.expect("published");
    ticket.await.expect("stored");
    let device = resume(&node).await;
    assert!(!take(&device, 1).await[0].retain);
    device.disconnect(Disconnect::LOST).await;
    node.crash().await;

    // The connection stays open, because its end would store the session too.
    let device = resume(&node).await;
    subscribe(&device, "cmd/a", QoS::AtLeastOnce).await;

    node.crash().await;
    let again = take(&resume(&node).await, 1).await;
    assert_eq!(texts(&again), ["kept"]);
    assert!(again[0].retain);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribe_after_an_unfinished_unsubscribe_survives_a_crash() {
    let mut node = node_with_device().await;
    let device = resume(&node).await;
    // One poll enqueues the tombstone, and leaves the subscription in memory.
    let _ = device.unsubscribe(vec!["cmd/a".into()]).now_or_never();

    subscribe(&device, "cmd/a", QoS::AtLeastOnce).await;

    node.crash().await;
    send(&node, "cmd/a", "x").await;
    assert_eq!(texts(&take(&resume(&node).await, 1).await), ["x"]);
}
