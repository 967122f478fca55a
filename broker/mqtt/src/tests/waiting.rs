//! What waits for a subscriber that reads slowly.

use std::task::{Context, Poll};

use super::{counts::put_expired, *};

async fn retain(publisher: &Session, topic: &str, payload: &str) {
    let retained = Publish {
        retain: true,
        ..publish(topic, payload, QoS::AtLeastOnce, 1)
    };
    let ticket = publisher.publish(retained).await.expect("published");
    ticket.await.expect("stored");
}

/// There is nothing for the client now.
async fn assert_waiting(session: &Session, window: usize) {
    let mut next = std::pin::pin!(session.next(window));
    let is_pending =
        |context: &mut Context<'_>| Poll::Ready(next.as_mut().poll(context).is_pending());
    assert!(std::future::poll_fn(is_pending).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_message_that_is_replaced_while_it_waits_comes_once_as_the_new_one() {
    let mut config = Config::default();
    config.mqtt.queue_messages_max = 4;
    let node = Node::start_with(config).await;
    let publisher = node.connect("p", 0).await.session;
    for number in 0..10 {
        retain(&publisher, &format!("t/{number}"), "old").await;
    }
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    let mut all = take(&subscriber, 4).await;
    retain(&publisher, "t/9", "new").await;
    node.mqtt().connections.retained.catch_up(&["t/9"]).await;
    all.extend(take(&subscriber, 6).await);
    let mut expected = vec!["old"; 9];
    expected.push("new");
    assert_eq!(texts(&all), expected);
    assert_drained(&publisher, &subscriber, "t/a").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn message_that_does_not_fit_does_not_hold_back_those_before_it() {
    let mut config = Config::default();
    config.mqtt.queue_bytes_max = 10_000;
    let node = Node::start_with(config).await;
    let publisher = node.connect("p", 0).await.session;
    let both = ["s".repeat(3000), "l".repeat(9000)];
    for (topic, payload) in ["t/0", "t/1"].into_iter().zip(&both) {
        retain(&publisher, topic, payload).await;
    }
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    assert_eq!(texts(&take(&subscriber, 2).await), both, "retained");
    for payload in &both {
        put(&publisher, "t/a", payload, QoS::AtLeastOnce).await;
    }
    assert_eq!(texts(&take(&subscriber, 2).await), both, "live");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_goes_on_when_all_that_waited_has_expired() {
    let mut config = Config::default();
    config.mqtt.queue_messages_max = 4;
    let node = Node::start_with(config).await;
    let publisher = node.connect("p", 0).await.session;
    let (slow, other) = (node.connect("s", 0).await, node.connect("o", 0).await);
    for session in [&slow.session, &other.session] {
        subscribe(session, "t/a", QoS::AtLeastOnce).await;
    }
    put(&publisher, "t/a", "first", QoS::AtLeastOnce).await;
    for session in [&slow.session, &other.session] {
        assert_eq!(texts(&take(session, 1).await), ["first"]);
        // Now it follows the end.
        assert_waiting(session, 1).await;
    }
    for _ in 0..6 {
        put_expired(&publisher, "t/a").await;
    }
    // When the second one is there, everybody has been given what was before the first.
    for _ in 0..2 {
        assert_drained(&publisher, &other.session, "t/a").await;
    }
    // The client may not be sent anything, and has heard that something waits.
    assert_waiting(&slow.session, 0).await;
    assert_eq!(texts(&take(&slow.session, 2).await), ["marker", "marker"]);
}
