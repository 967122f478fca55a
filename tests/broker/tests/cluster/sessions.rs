//! The ownership of MQTT sessions when a write to `__mqtt_sessions` fails, or a partition of it is offline.

use std::{io::ErrorKind, time::Duration};

use mainstem_broker::{
    Disconnect, MessageProperties, NewTopicRequest, Publish, PublishError, QoS, Sender, leader_of,
};
use mainstem_record::BrokerId;
use mainstem_simulation::{FaultKind, Faults, run};

use crate::{
    node::{Cluster, INDEX, caller, host},
    publishes::{connect, connect_with_expiry, leader, publish},
};

const QUIET: Duration = Duration::from_secs(2);

#[test]
fn client_connects_again_after_the_end_of_its_session_was_not_written() {
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        for is_at_leader in [true, false] {
            reconnect_after(kind, is_at_leader);
        }
    }
}

fn reconnect_after(kind: ErrorKind, is_at_leader: bool) {
    run(1, move |world| async move {
        let cluster = Cluster::start_with(world, &[("mqtt.sessions.partitions", "1")]).await;
        let led = cluster.ask("led", |broker| async move {
            let image = broker.image();
            leader_of(&image, image.topic("__mqtt_sessions")?.partitions.front()?)
        });
        let leader = led.await.1.0;
        let owner = if is_at_leader { leader } else { leader % 3 + 1 };
        let (broker, fs) = (&cluster.nodes[&owner].broker, &cluster.nodes[&leader].fs);
        let session = connect(broker, "device").await;
        cluster.env.sleep(QUIET).await;

        fs.set_faults(Faults {
            write: Some((0, kind)),
            ..Faults::default()
        });
        let end = Disconnect {
            publish_will: false,
            session_expiry_s: None,
        };
        session.disconnect(end).await;
        cluster.env.sleep(QUIET).await;
        let failed = [FaultKind::NoSpace, FaultKind::WriteError].map(|it| fs.counts().get(it));
        assert_eq!(failed[0] + failed[1], 1);

        let again = connect_with_expiry(broker, "device", 60).await;
        assert_eq!(again.err(), None, "{kind}, at the leader: {is_at_leader}");
    });
}

/// A client that is told of a session does not subscribe.
#[test]
fn rejected_connect_leaves_no_new_session() {
    run(1, |world| async move {
        let cluster = Cluster::start_with(world, &[("mqtt.sessions.partitions", "1")]).await;
        let led = cluster.ask("led", |broker| async move {
            let image = broker.image();
            leader_of(&image, image.topic("__mqtt_sessions")?.partitions.front()?)
        });
        let node = &cluster.nodes[&led.await.1.0];
        let connect = async |client: &str| {
            let request = mainstem_broker::ConnectRequest {
                client_id: client.into(),
                clean_start: false,
                session_expiry_s: 3600,
                v5: true,
                hands_over: false,
                will: None,
                receive_maximum: 100,
            };
            let (protocol, address) = (mainstem_broker::Protocol::Mqtt, ([127, 0, 0, 1], 1));
            let caller = mainstem_broker::Caller::anonymous(protocol, address.into(), client);
            node.broker.mqtt().connect(&caller, request).await
        };
        let mut rejected = 0;
        for good_writes in 0..6 {
            let client = format!("device-{good_writes}");
            cluster.env.sleep(QUIET).await;
            node.fs.set_faults(Faults {
                write: Some((good_writes, ErrorKind::StorageFull)),
                ..Faults::default()
            });
            let first = connect(&client).await;
            node.fs.set_faults(Faults::default());
            cluster.env.sleep(QUIET).await;
            if first.is_err() {
                rejected += 1;
                let again = connect(&client).await.expect("connected");
                assert!(!again.session_present, "after {good_writes} writes");
            }
        }
        assert!(rejected > 0);
    });
}

/// The former leader may have stored a publish under a newer claim, which no other node has seen.
#[test]
fn new_leader_stores_no_publish_whose_claim_it_cannot_check() {
    run(1, |world| async move {
        let flags = &[("mqtt.sessions.partitions", "1")];
        let cluster = Cluster::start_nodes(world.clone(), 7, flags).await;
        cluster.env.sleep(QUIET).await;
        let replicated = cluster.ask("replicated", |broker| async move {
            let image = broker.image();
            let open = image
                .topic("__mqtt_sessions")?
                .partitions
                .front()?
                .active()?;
            (open.isr.len() == 3).then(|| open.replicas.to_vec())
        });
        let lost: Vec<BrokerId> = replicated.await.1;
        let others = (1..=7).map(BrokerId).filter(|id| !lost.contains(id));
        let replicas: Vec<_> = [lost[0]].into_iter().chain(others.take(2)).collect();
        let new = NewTopicRequest {
            name: "t".to_owned(),
            partitions: -1,
            replication_factor: -1,
            assignments: vec![(INDEX, replicas.clone())],
            configs: Vec::new(),
        };
        let (broker, caller) = (&cluster.nodes[&replicas[2].0].broker, caller());
        let created = broker
            .kafka()
            .create_topics(&caller, vec![new], false)
            .await;
        created.into_iter().next().expect("one").expect("created");
        let session = connect(broker, "device").await;
        let send = async |number| publish(&session, number).await?.await;
        assert_eq!(send(1).await, Ok(()));
        assert_eq!(leader(broker), Some(lost[0]));
        cluster.env.sleep(QUIET).await;

        for id in &lost {
            world.net().isolate(host(id.0));
        }
        let moved = |_| async {
            let image = broker.image();
            let is_fenced = |id| image.brokers.get(id).is_some_and(|it| it.fenced);
            leader(broker).filter(|id| *id != lost[0] && lost.iter().all(is_fenced))
        };
        cluster.ask("moved", moved).await;
        let held = publish(&session, 2).await.expect("taken");
        // It is behind the device's in the same queue.
        let sender = Sender {
            caller: &caller,
            user_id: None,
            meter: None,
            must_keep_retain: false,
            empty_is_tombstone: false,
            is_quiet: false,
        };
        let other = Publish {
            topic: "t/other".into(),
            payload: "other".into(),
            qos: QoS::AtLeastOnce,
            retain: false,
            packet_id: 0,
            properties: MessageProperties::default(),
        };
        let other = broker.mqtt().publisher().append(sender, other).await;
        assert_eq!(other.expect("taken").stored().await, Ok(()));
        let held = held.await;
        assert!(matches!(held, Err(PublishError::Transient(_))), "{held:?}");

        world.net().heal_all();
        cluster
            .ask("stored", |_| async { send(2).await.ok() })
            .await;
    });
}
