//! Delivery, sessions, retained messages, wills and shared subscriptions on one node.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_reaches_live_subscribers_of_every_qos() {
    let node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    let subscriber = node.connect("s", 0).await.session;
    put(
        &publisher,
        "sensors/kitchen/temp",
        "before",
        QoS::AtLeastOnce,
    )
    .await;
    subscribe(&subscriber, "sensors/+/temp", QoS::ExactlyOnce).await;
    for (payload, qos) in [
        ("0", QoS::AtMostOnce),
        ("1", QoS::AtLeastOnce),
        ("2", QoS::ExactlyOnce),
    ] {
        put(&publisher, "sensors/kitchen/temp", payload, qos).await;
        let taken = take(&subscriber, 1).await;
        assert_eq!(texts(&taken), [payload]);
        assert_eq!(taken[0].qos, qos);
        assert_eq!(taken[0].message.topic, "sensors/kitchen/temp");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn topic_that_comes_after_the_subscription_is_seen_from_its_beginning() {
    let node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "#", QoS::AtLeastOnce).await;
    put(&publisher, "new/a", "1", QoS::AtLeastOnce).await;
    put(&publisher, "/overflow", "2", QoS::AtLeastOnce).await;
    let mut found = texts(&take(&subscriber, 2).await);
    found.sort();
    assert_eq!(found, ["1", "2"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn persistent_session_gets_what_it_missed_over_disconnect_and_crash() {
    let mut node = Node::start().await;
    let subscriber = node.connect("s", 1000).await.session;
    subscribe(&subscriber, "t/#", QoS::ExactlyOnce).await;
    subscriber
        .disconnect(Disconnect {
            publish_will: false,
            session_expiry_s: None,
        })
        .await;
    let publisher = node.connect("p", 0).await.session;
    put(&publisher, "t/a", "1", QoS::AtLeastOnce).await;
    put(&publisher, "t/a", "0", QoS::AtMostOnce).await;
    put(&publisher, "t/b", "2", QoS::ExactlyOnce).await;
    node.crash().await;
    let connected = node.connect("s", 1000).await;
    assert!(connected.session_present && connected.outbound.is_empty());
    let publisher = node.connect("p", 0).await.session;
    // QoS 0 is not kept for those who are away.
    assert_eq!(texts(&take(&connected.session, 2).await), ["1", "2"]);
    assert_drained(&publisher, &connected.session, "t/c").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn change_of_a_topic_during_a_resume_brings_no_qos_0_from_the_time_offline() {
    let node = Node::start().await;
    let subscriber = node.connect("s", 1000).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    let keep = Disconnect {
        publish_will: false,
        session_expiry_s: None,
    };
    subscriber.disconnect(keep).await;
    let publisher = node.connect("p", 0).await.session;
    put(&publisher, "t/a", "offline", QoS::AtMostOnce).await;
    put(&publisher, "t/a", "kept", QoS::AtLeastOnce).await;

    // The connect is polled until the session is online. It then waits for the record of its owner.
    let connections = &node.mqtt().connections;
    let mut connecting = Box::pin(node.connect("s", 1000));
    let mut connected = None;
    while connected.is_none() && connections.sessions.online.len() < 2 {
        connected = futures_util::FutureExt::now_or_never(&mut connecting);
        tokio::task::yield_now().await;
    }
    exactly_once::add_partitions(&node).await;
    // The task that follows the metadata has handled the new partitions once it has passed a later topic.
    subscribe(&publisher, "later/#", QoS::AtLeastOnce).await;
    put(&publisher, "later/a", "fence", QoS::AtLeastOnce).await;
    take(&publisher, 1).await;

    let subscriber = match connected {
        Some(connected) => connected.session,
        None => connecting.await.session,
    };
    assert_eq!(texts(&take(&subscriber, 1).await), ["kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outbound_qos_2_is_resumed_after_a_crash_and_never_repeated() {
    let mut node = Node::start().await;
    let subscriber = node.connect("s", 1000).await.session;
    subscribe(&subscriber, "t/#", QoS::ExactlyOnce).await;
    let publisher = node.connect("p", 0).await.session;
    for payload in ["done", "released", "published", "waiting"] {
        put(&publisher, "t/a", payload, QoS::ExactlyOnce).await;
    }
    let mut queue = Vec::new();
    while queue.len() < 3 {
        let window = 3 - queue.len();
        let SessionEvent::Deliveries(found) = subscriber.next(window).await else {
            panic!("no deliveries");
        };
        for delivery in found {
            let packet_id = 10 + queue.len() as u16;
            subscriber
                .sent(vec![(packet_id, delivery.clone())])
                .await
                .expect("sent");
            queue.push(delivery);
        }
    }
    subscriber.received(vec![10, 11]).await.expect("received");
    subscriber.completed(vec![10]).await.expect("completed");
    node.crash().await;
    let connected = node.connect("s", 1000).await;
    let resumed: Vec<String> = connected
        .outbound
        .iter()
        .map(|resume| match &resume.phase {
            OutboundPhase::Released => format!("{} released", resume.packet_id),
            OutboundPhase::Published(delivery) => {
                assert!(delivery.duplicate);
                format!(
                    "{} {}",
                    resume.packet_id,
                    texts(std::slice::from_ref(delivery))[0]
                )
            }
        })
        .collect();
    assert_eq!(resumed, ["10 released", "11 released", "12 published"]);
    connected
        .session
        .received(vec![12])
        .await
        .expect("received");
    connected
        .session
        .completed(vec![10, 11, 12])
        .await
        .expect("completed");
    let publisher = node.connect("p", 0).await.session;
    assert_eq!(texts(&take(&connected.session, 1).await), ["waiting"]);
    assert_drained(&publisher, &connected.session, "t/c").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn inbound_qos_2_is_stored_once_over_repeat_takeover_and_crash() {
    let mut node = Node::start().await;
    let publisher = node.connect("p", 1000).await.session;
    let once = || publish("t/a", "once", QoS::ExactlyOnce, 5);
    publisher
        .publish(once())
        .await
        .expect("published")
        .await
        .expect("stored");
    publisher
        .publish(once())
        .await
        .expect("published")
        .await
        .expect("a repeat");
    let taken_over = node.connect("p", 1000).await;
    assert_eq!(taken_over.inbound_qos2, [5]);
    assert!(matches!(publisher.next(1).await, SessionEvent::TakenOver));
    assert_eq!(publisher.release(5).await, Err(PublishError::Fenced));
    taken_over
        .session
        .publish(once())
        .await
        .expect("published")
        .await
        .expect("a repeat");
    node.crash().await;
    let connected = node.connect("p", 1000).await;
    assert_eq!(connected.inbound_qos2, [5]);
    connected
        .session
        .publish(once())
        .await
        .expect("published")
        .await
        .expect("a repeat");
    assert_eq!(connected.session.release(5).await, Ok(true));
    assert_eq!(connected.session.release(5).await, Ok(false));
    connected
        .session
        .publish(once())
        .await
        .expect("published")
        .await
        .expect("a new one");
    let partition = {
        let core = &node.running.as_ref().expect("the node runs").core;
        let topic = core.image().topic("t").cloned().expect("the topic");
        let id = mainstem_broker_mqtt_base::partitions_of(&topic)
            .next()
            .expect("a partition");
        core.partitions.partition(id).expect("open")
    };
    assert_eq!(partition.ends().committed_end.0, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_session_catches_up_from_the_log() {
    let mut config = Config::default();
    config.mqtt.queue_messages_max = 5;
    let node = Node::start_with(config).await;
    let publisher = node.connect("p", 0).await.session;
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    let expected: Vec<String> = (0..200).map(|number| number.to_string()).collect();
    for payload in &expected {
        put(&publisher, "t/a", payload, QoS::AtLeastOnce).await;
    }
    assert_eq!(texts(&take(&subscriber, 200).await), expected);
    assert_drained(&publisher, &subscriber, "t/a").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_message_is_delivered_replaced_deleted_and_survives() {
    let mut node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    let retain = |payload: &str| Publish {
        retain: true,
        ..publish("r/a", payload, QoS::AtLeastOnce, 1)
    };
    for payload in ["old", "new"] {
        publisher
            .publish(retain(payload))
            .await
            .expect("published")
            .await
            .expect("stored");
    }
    node.crash().await;
    let subscriber = node.connect("s", 0).await.session;
    subscribe(&subscriber, "r/#", QoS::AtLeastOnce).await;
    let found = take(&subscriber, 1).await;
    assert_eq!(
        (texts(&found), found[0].retain),
        (vec!["new".to_owned()], true)
    );
    let publisher = node.connect("p", 0).await.session;
    publisher
        .publish(retain(""))
        .await
        .expect("published")
        .await
        .expect("stored");
    assert_eq!(texts(&take(&subscriber, 1).await), [""]);
    node.mqtt().connections.retained.catch_up(&["#"]).await;
    assert_eq!(node.mqtt().stats().retained, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_and_their_marks_go_with_their_topic() {
    let mut node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    let retained = Publish {
        retain: true,
        ..publish("r/a", "x", QoS::AtLeastOnce, 1)
    };
    let stored = publisher.publish(retained).await.expect("published");
    stored.await.expect("stored");
    // The entry is durable now, but a sweep removes only what the index has.
    node.mqtt().connections.retained.catch_up(&["#"]).await;
    node.mqtt()
        .connections
        .retained
        .sweep_once(false)
        .await
        .expect("swept");
    assert_eq!(node.mqtt().connections.retained.source_count(), 1);
    assert_eq!(node.mqtt().stats().retained, 1);
    let image = node.metadata.image();
    let mut topics = image.topics_by_id.values();
    let topic = topics.find(|topic| !topic.internal).expect("made");
    let deleted = Command::DeleteTopic { id: topic.id };
    node.metadata.propose(deleted).await.expect("deleted");
    node.mqtt()
        .connections
        .retained
        .sweep_once(false)
        .await
        .expect("swept");
    assert_eq!(node.mqtt().connections.retained.source_count(), 0);
    node.crash().await;
    assert_eq!(node.mqtt().connections.retained.source_count(), 0);
    assert_eq!(node.mqtt().stats().retained, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn will_is_published_when_the_connection_is_lost_and_not_after_a_disconnect() {
    let node = Node::start().await;
    let watcher = node.connect("w", 0).await.session;
    subscribe(&watcher, "will/#", QoS::AtLeastOnce).await;
    let will = |payload: &'static str| Will {
        topic: "will/a".into(),
        payload: Bytes::from_static(payload.as_bytes()),
        qos: QoS::AtLeastOnce,
        retain: false,
        delay_s: 0,
        properties: MessageProperties::default(),
    };
    let quiet = node
        .connect_with("a", 0, |request| request.will = Some(will("no")))
        .await;
    quiet
        .session
        .disconnect(Disconnect {
            publish_will: false,
            session_expiry_s: None,
        })
        .await;
    let lost = node
        .connect_with("a", 0, |request| request.will = Some(will("lost")))
        .await;
    drop(lost.session);
    assert_eq!(texts(&take(&watcher, 1).await), ["lost"]);
    let kept = node
        .connect_with("b", 1000, |request| request.will = Some(will("kept")))
        .await;
    drop(kept.session);
    assert_eq!(texts(&take(&watcher, 1).await), ["kept"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_subscription_takes_turns_and_gives_on_what_was_not_acknowledged() {
    let node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    let first = node.connect("a", 0).await.session;
    let second = node.connect("b", 0).await.session;
    for session in [&first, &second] {
        subscribe(session, "$share/g/t/#", QoS::AtLeastOnce).await;
    }
    for payload in ["1", "2", "3", "4"] {
        put(&publisher, "t/a", payload, QoS::AtLeastOnce).await;
    }
    let mut found = texts(&take(&second, 2).await);
    // The other half is with the first one, which goes away without an acknowledgement.
    let held = next(&first).await;
    first.sent(vec![(1, held[0].clone())]).await.expect("sent");
    drop(first);
    found.extend(texts(&take(&second, 2).await));
    found.sort();
    assert_eq!(found, ["1", "2", "3", "4"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_message_that_arrives_after_its_session_has_ended_goes_to_another_member() {
    async fn until(is_met: impl Fn() -> bool) {
        let env = Env::real();
        let deadline = env.now() + Duration::from_secs(20);
        while !is_met() {
            assert!(env.now() < deadline, "not in time");
            env.sleep(Duration::from_millis(1)).await;
        }
    }

    let node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    let first = node.connect("a", 0).await.session;
    let second = node.connect("b", 0).await.session;
    for session in [&first, &second] {
        subscribe(session, "$share/g/t/#", QoS::AtLeastOnce).await;
    }
    for payload in ["1", "2"] {
        put(&publisher, "t/a", payload, QoS::AtLeastOnce).await;
    }
    // It keeps the first one's membership alive to the end.
    let held = next(&first).await;
    assert_eq!(texts(&take(&second, 1).await), ["2"]);

    let shares = &node.mqtt().shares;
    let transit = shares.transit.lock().await;
    put(&publisher, "t/a", "3", QoS::AtLeastOnce).await;
    until(|| shares.has_event_in_transit()).await;
    let entry = Arc::downgrade(&first.entry);
    drop(first);
    until(|| entry.strong_count() == 0).await;
    drop(transit);

    assert_eq!(texts(&take(&second, 2).await), ["1", "3"]);
    assert_eq!(texts(&held), ["1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_qos_2_whose_flight_is_not_stored_goes_to_another_member() {
    let node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    let first = node.connect("a", 1000).await.session;
    subscribe(&first, "$share/g/t/#", QoS::ExactlyOnce).await;
    put(&publisher, "t/a", "1", QoS::ExactlyOnce).await;
    let held = next(&first).await;
    let second = node.connect("b", 0).await.session;
    subscribe(&second, "$share/g/t/#", QoS::ExactlyOnce).await;
    let writes = first.entry.writes.lock().await;
    tokio::select! {
        biased;
        _ = first.sent(vec![(1, held[0].clone())]) => panic!("stored without the lock"),
        () = std::future::ready(()) => {}
    }
    drop(writes);
    drop(first);
    assert_eq!(texts(&take(&second, 1).await), ["1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_are_permanent_ones() {
    let node = Node::start().await;
    let session = node.connect("p", 0).await.session;
    let rejected = |publish: Publish| async {
        match session.publish(publish).await {
            Err(PublishError::Rejected(rejection)) => rejection,
            other => panic!("{other:?}"),
        }
    };
    let qos = QoS::AtLeastOnce;
    assert_eq!(
        rejected(publish("$SYS/x", "", qos, 1)).await,
        Rejection::NotAuthorized
    );
    let huge = "x".repeat(mainstem_config::BATCH_BYTES_MAX);
    assert_eq!(
        rejected(publish("t/a", &huge, qos, 1)).await,
        Rejection::TooLarge
    );
    let mut binary = publish("t/a", "", qos, 1);
    binary.payload = Bytes::from_static(b"\xff");
    binary.properties.payload_format = Some(1);
    assert_eq!(rejected(binary).await, Rejection::PayloadFormat);
    let bad = session
        .subscribe(vec![filter("a/#/b", qos), filter("$share/g", qos)])
        .await;
    assert_eq!(bad, Ok(vec![Err(0x8f), Err(0x8f)]));
}

/// The calls of a connection with an older epoch are rejected (I-MQTT-4).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connection_that_was_taken_over_changes_nothing() {
    let node = Node::start().await;
    let old = node.connect("d", 1000).await.session;
    subscribe(&old, "t/a", QoS::AtLeastOnce).await;
    put(&old, "t/a", "own", QoS::AtLeastOnce).await;
    let delivery = next(&old).await.remove(0);
    let new = node.connect("d", 1000).await.session;

    let fenced = Some(PublishError::Fenced);
    let late = publish("t/a", "late", QoS::AtLeastOnce, 1);
    assert_eq!(old.publish(late).await.err(), fenced);
    assert_eq!(old.sent(vec![(1, delivery)]).await.err(), fenced);
    assert_eq!(old.completed(vec![1]).await.err(), fenced);
    assert_eq!(old.unsubscribe(vec!["t/a".to_owned()]).await.err(), fenced);
    assert!(matches!(old.next(1).await, SessionEvent::TakenOver));
    assert_eq!(texts(&take(&new, 1).await), ["own"]);
    assert_drained(&new, &new, "t/a").await;
}
