//! Which later publishes of a burst are stored with the first.

use mainstem_broker_core::topics::{NewTopic, Replicas};

use super::*;
use crate::BurstPublish;

/// How many of `messages`, each a topic and a payload, become one append.
async fn taken(session: &Session, messages: &[(&str, &str)]) -> usize {
    let rest = messages[1..].iter().map(|(topic, payload)| BurstPublish {
        topic,
        payload: payload.as_bytes(),
        properties: MessageProperties::default(),
    });
    let rest = rest.collect::<Vec<_>>().into_iter();
    let first = publish(messages[0].0, messages[0].1, QoS::AtLeastOnce, 1);
    let ticket = session.publish_burst(first, rest).await;
    let ticket = ticket.expect("published");
    let count = ticket.count();
    ticket.await.expect("stored");
    count
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_burst_ends_at_another_partition_and_at_its_size_limit() {
    let node = Node::start().await;
    let topic = NewTopic {
        name: "t".to_owned(),
        partitions: 2,
        replicas: Replicas::Default,
        origin: mainstem_metadata::TopicOrigin::Mqtt,
        configs: std::collections::BTreeMap::new(),
    };
    node.mqtt()
        .connections
        .core
        .topic_admin
        .ensure_topic(topic)
        .await
        .expect("created");
    let session = node.connect("p", 0).await.session;
    let partition = |key: &str| mainstem_record::partition_for_key(key.as_bytes(), 2);
    let topic = |is_same: bool| {
        let mut keys = (0..).map(|number: u32| number.to_string());
        let key = keys.find(|key| (partition(key) == partition("a")) == is_same);
        format!("t/{}", key.expect("a key for each partition"))
    };
    let (same, other, large) = (topic(true), topic(false), "x".repeat(30_000));
    let (a, large) = (("t/a", "x"), ("t/a", large.as_str()));
    for (messages, expected) in [
        ([a, a, (&same, "x"), a], 4),
        ([a, a, (&other, "x"), a], 2),
        ([a, ("u/a", "x"), a, a], 1),
        ([a, large, large, large], 3),
    ] {
        // A change of the metadata can only cut a burst short.
        let mut most = 0;
        for _ in 0..5 {
            most = most.max(taken(&session, &messages).await);
        }
        assert_eq!(most, expected);
    }
}
