//! The limits of the engine: how far a subscriber may lag, how much is retained, how long it waits.

use std::task::{Context, Poll};

use super::*;

async fn node_with_lag(lag: i64) -> Node {
    let mut config = Config::default();
    config.mqtt.queue_messages_max = 4;
    config.mqtt.subscriber_lag_max = lag;
    Node::start_with(config).await
}

/// Publishes `count` messages that `session` does not take, and waits until all are dispatched.
async fn flood(node: &Node, session: &Session, qos: QoS, count: usize) {
    let publisher = node.connect("p", 0).await.session;
    let witness = node.connect("w", 0).await.session;
    subscribe(&witness, "t/end", QoS::AtLeastOnce).await;
    assert_drained(&publisher, &witness, "t/end").await;
    subscribe(session, "t/a", qos).await;
    for number in 0..count {
        put(&publisher, "t/a", &number.to_string(), qos).await;
    }
    for _ in 0..2 {
        assert_drained(&publisher, &witness, "t/end").await;
    }
}

#[test]
fn sessions_of_both_versions_outlast_their_messages() {
    let mqtt = Config::default().mqtt;
    assert_eq!(mqtt.session_expiry_s_max, 365 * 24 * 3600);
    assert_eq!(mqtt.v3_session_expiry_s, mqtt.session_expiry_s_max);
    assert_eq!(mqtt.created_topic_retention_ms, 7 * 24 * 3600 * 1000);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_0_is_shed_only_beyond_the_lag_limit() {
    // Two markers follow the 30 messages.
    for (lag, first) in [(32, 0), (12, 20)] {
        let node = node_with_lag(lag).await;
        let session = node.connect("s", 0).await.session;
        flood(&node, &session, QoS::AtMostOnce, 30).await;
        let expected: Vec<String> = (first..30).map(|number| number.to_string()).collect();
        assert_eq!(texts(&take(&session, expected.len()).await), expected);
        assert_eq!(
            node.mqtt().connections.metrics.drops.count(Dropped::Behind),
            first
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_session_that_qos_1_holds_beyond_the_lag_limit_is_disconnected() {
    let node = node_with_lag(12).await;
    let session = node.connect("s", 0).await.session;
    flood(&node, &session, QoS::AtLeastOnce, 30).await;
    assert!(matches!(session.next(10).await, SessionEvent::SlowConsumer));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sys_message_is_not_lost_to_a_full_queue() {
    let node = node_with_lag(100).await;
    let session = node.connect("s", 0).await.session;
    subscribe(&session, "$SYS/#", QoS::AtMostOnce).await;
    for _ in 0..6 {
        node.mqtt().broadcast("$SYS/x", Bytes::from_static(b"1"));
    }
    assert_eq!(texts(&take(&session, 6).await), ["1"; 6]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn qos_2_beyond_the_retained_limit_is_rejected_and_frees_its_packet_id() {
    let mut config = Config::default();
    config.mqtt.retained_messages_max = 0;
    let node = Node::start_with(config).await;
    let session = node.connect("p", 1000).await.session;
    let retained = Publish {
        retain: true,
        ..publish("t/a", "x", QoS::ExactlyOnce, 5)
    };
    let rejected = session.publish(retained).await.map(drop);
    assert_eq!(rejected, Err(Rejection::Quota.into()));
    assert_eq!(session.release(5).await, Ok(false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn takeover_waits_for_the_old_connection_but_not_for_ever() {
    let node = Node::start().await;
    let watcher = node.connect("w", 0).await.session;
    subscribe(&watcher, "t/#", QoS::AtLeastOnce).await;
    put(&watcher, "t/a", "first", QoS::AtLeastOnce).await;
    let old = node.connect_with("c", 0, |request| request.hands_over = true);
    let old = old.await.session;
    let mut connecting = std::pin::pin!(node.connect("c", 0));
    let is_pending =
        |context: &mut Context<'_>| Poll::Ready(connecting.as_mut().poll(context).is_pending());
    assert!(std::future::poll_fn(is_pending).await);
    old.superseded().await;
    put(&old, "t/a", "old", QoS::AtLeastOnce).await;
    // It never hands over.
    let new = connecting.await.session;
    let late = old.publish(publish("t/a", "late", QoS::AtLeastOnce, 1));
    assert_eq!(late.await.map(drop), Err(PublishError::Fenced));
    put(&new, "t/a", "new", QoS::AtLeastOnce).await;
    assert_eq!(texts(&take(&watcher, 3).await), ["first", "old", "new"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn append_without_a_session_is_checked_and_waits_for_its_quota() {
    use mainstem_broker_security::{EntityName, QuotaChange, QuotaEntity, QuotaKey, Quotas};
    let node = Node::start().await;
    let core = &node.mqtt().connections.core;
    let session = node.connect("s", 0).await.session;
    subscribe(&session, "t/a", QoS::AtLeastOnce).await;
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    let caller = Caller::anonymous(mainstem_broker_core::Protocol::Mqtt, address, "link");
    let quotas = Quotas::start(core, None);
    let change = QuotaChange {
        entity: QuotaEntity {
            client_id: Some(EntityName::Named("link".into())),
            ..QuotaEntity::default()
        },
        key: QuotaKey::ProducerByteRate,
        value: Some(10.0),
    };
    quotas.alter(&caller, vec![change]).await.expect("set");
    let meter = quotas.connect(&caller).expect("admitted");
    let sender = Sender {
        caller: &caller,
        user_id: None,
        meter: Some(&meter),
        must_keep_retain: true,
        empty_is_tombstone: false,
        is_quiet: false,
    };
    let publisher = node.mqtt().publisher();
    let append = |topic, text| publisher.append(sender, publish(topic, text, QoS::AtMostOnce, 0));

    let reserved = append("$SYS/a", "x").await.err();
    assert_eq!(reserved, Some(Rejection::NotAuthorized.into()));
    let ticket = append("t/a", "within").await.expect("enqueued");
    ticket.stored().await.expect("stored");
    assert_eq!(texts(&take(&session, 1).await), ["within"]);
    let large = "x".repeat(100_000);
    let held = core
        .env
        .timeout(Duration::from_millis(200), append("t/a", &large));
    assert!(held.await.is_err());
}
