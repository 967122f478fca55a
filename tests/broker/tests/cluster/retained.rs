//! Retained messages: what a new subscriber gets, whichever node it and the publishers are connected to.

use std::time::Duration;

use bytes::Bytes;
use mainstem_broker::{
    Broker, MessageProperties, Publish, PublishTicket, QoS, Session, SessionEvent, SubscribeFilter,
};
use mainstem_env::Env;
use mainstem_simulation::{Fault, LinkOptions, Seeds, run};

use super::{
    create_topic,
    node::{Cluster, host},
    publishes::{connect, leader, payload, publish, try_connect},
};

/// Whoever has got nothing in this time gets nothing more.
const QUIET: Duration = Duration::from_secs(10);

async fn retain(session: &Session, topic: &str, payload: &str) -> PublishTicket {
    let publish = Publish {
        topic: topic.into(),
        payload: Bytes::copy_from_slice(payload.as_bytes()),
        qos: QoS::AtLeastOnce,
        retain: true,
        packet_id: 1,
        properties: MessageProperties::default(),
    };
    session.publish(publish).await.expect("taken")
}

pub(crate) async fn subscribe(session: &Session, topic: &str) {
    let filter = SubscribeFilter {
        filter: topic.into(),
        qos: QoS::AtLeastOnce,
        no_local: false,
        retain_as_published: false,
        retain_handling: 0,
        subscription_id: None,
    };
    let granted = session.subscribe(vec![filter]).await.expect("subscribed");
    assert_eq!(granted, [Ok(QoS::AtLeastOnce)]);
}

/// All that comes, each with its RETAIN flag.
pub(crate) async fn received(env: &Env, session: &Session) -> Vec<(String, bool)> {
    let mut all = Vec::new();
    while let Ok(event) = env.timeout(QUIET, session.next(100)).await {
        let SessionEvent::Deliveries(deliveries) = event else {
            panic!("{event:?}");
        };
        for delivery in deliveries {
            let text = String::from_utf8_lossy(&delivery.message.payload);
            all.push((text.into_owned(), delivery.retain));
        }
    }
    all
}

/// What a new subscriber of a node gets.
async fn found(env: &Env, broker: &Broker, topic: &str) -> Vec<(String, bool)> {
    let session = connect(broker, "reader").await;
    subscribe(&session, topic).await;
    received(env, &session).await
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn new_subscriber_gets_what_was_acknowledged_last_once_at_every_node() {
            for seed in 30..30 + (Seeds { short: 2, long: 4 }).count() {
                run(seed, |world| async move {
                    let cluster = Cluster::start(world).await;
                    create_topic(&cluster.nodes[&1].broker, "2").await;
                    let env = &cluster.env;
                    for (id, node) in &cluster.nodes {
                        let publisher = connect(&node.broker, "publisher").await;
                        for other in cluster.nodes.values() {
                            for (payload, expected) in [("old", 1), ("new", 1), ("", 0)] {
                                let ticket = retain(&publisher, "t/x", payload).await;
                                ticket.await.expect("acknowledged");
                                let found = found(env, &other.broker, "t/x").await;
                                let all = vec![(payload.to_owned(), true); expected];
                                assert_eq!(found, all, "published at {id}");
                            }
                        }
                    }
                });
            }
        }

        #[test]
        fn node_that_catches_up_gives_new_subscribers_nothing_old() {
            for seed in 80..90 {
                run(seed, |world| async move {
                    let cluster = Cluster::start_without_sidelining(world.clone()).await;
                    create_topic(&cluster.nodes[&1].broker, "2").await;
                    let publisher = connect(&cluster.nodes[&1].broker, "publisher").await;
                    world.net().isolate(host(3));
                    for number in 0..200 {
                        let ticket = publish(&publisher, number).await.expect("taken");
                        ticket.await.expect("acknowledged");
                    }
                    let leader = leader(&cluster.nodes[&1].broker).expect("led");
                    let delay = Duration::from_millis(500);
                    let slow = LinkOptions {
                        delay,
                        ..LinkOptions::default()
                    };
                    world.apply(Fault::Slow(host(leader.0), host(3), slow), true);
                    world.net().rejoin(host(3));
                    let returned = &cluster.nodes[&3].broker;
                    let session = loop {
                        match try_connect(returned, "reader").await {
                            Ok(session) => break session,
                            Err(_) => cluster.env.sleep(Duration::from_millis(1)).await,
                        }
                    };
                    subscribe(&session, "t/#").await;
                    // A replica with the whole log no longer counts as catching up, though the high watermark
                    // that covers the last record may still be in flight on the slow link.
                    let got = received(&cluster.env, &session).await;
                    let last = [(payload(199), false)];
                    assert!(got.is_empty() || got == last, "seed {seed}: {got:?}");
                });
            }
        }
    }
}

mod seeded {
    use super::*;

    /// One publishes, another one deletes at the same time: in the end all nodes have what the log has.
    #[test]
    fn nodes_agree_on_what_is_retained_whoever_was_last() {
        for seed in 40..40 + (Seeds { short: 5, long: 20 }).count() {
            run(seed, |world| async move {
                let cluster = Cluster::start(world.clone()).await;
                create_topic(&cluster.nodes[&1].broker, "2").await;
                let env = &cluster.env;
                let mut sessions = Vec::new();
                for (id, node) in &cluster.nodes {
                    sessions.push(connect(&node.broker, &format!("publisher {id}")).await);
                }
                let mut dice = world.dice(1);
                for round in 0..20 {
                    let mut tickets = Vec::new();
                    for (number, session) in sessions.iter().enumerate() {
                        let value = format!("{round} by {number}");
                        let payload = if dice.below(2) == 0 { &value } else { "" };
                        tickets.push(retain(session, &format!("t/{round}"), payload).await);
                        env.sleep(Duration::from_micros(dice.below(1500))).await;
                    }
                    for ticket in tickets {
                        ticket.await.expect("acknowledged");
                    }
                }
                let mut views = Vec::new();
                for node in cluster.nodes.values() {
                    let session = connect(&node.broker, "reader").await;
                    subscribe(&session, "t/#").await;
                    views.push(received(env, &session).await);
                }
                assert!(views.iter().all(|view| *view == views[0]), "{views:?}");
            });
        }
    }
}
