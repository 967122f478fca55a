//! MQTT publishes while leaders change.

use std::time::Duration;

use bytes::Bytes;
use mainstem_broker::{
    Broker, Caller, ConnectError, ConnectRequest, MessageProperties, Publish, PublishError,
    PublishTicket, QoS, Session, leader_of,
};
use mainstem_record::{BrokerId, Offset};
use mainstem_simulation::run;

use crate::{
    create_topic,
    node::{Cluster, host},
    remote_read::{fetch_partition, read_all},
};

pub(crate) async fn connect(broker: &Broker, client: &str) -> Session {
    try_connect(broker, client).await.expect("connected")
}

pub(crate) async fn try_connect(broker: &Broker, client: &str) -> Result<Session, ConnectError> {
    connect_with_expiry(broker, client, 0).await
}

pub(crate) async fn connect_with_expiry(
    broker: &Broker,
    client: &str,
    session_expiry_s: u32,
) -> Result<Session, ConnectError> {
    let request = ConnectRequest {
        client_id: client.into(),
        clean_start: true,
        session_expiry_s,
        v5: true,
        hands_over: false,
        will: None,
        receive_maximum: 100,
    };
    let caller = Caller::anonymous(
        mainstem_broker::Protocol::Mqtt,
        ([127, 0, 0, 1], 1).into(),
        client,
    );
    let connected = broker.mqtt().connect(&caller, request).await?;
    Ok(connected.session)
}

pub(crate) fn payload(number: u16) -> String {
    format!("publish {number}")
}

pub(crate) async fn publish(session: &Session, number: u16) -> Result<PublishTicket, PublishError> {
    let publish = Publish {
        topic: "t/device".into(),
        payload: Bytes::from(payload(number)),
        qos: QoS::AtLeastOnce,
        retain: false,
        packet_id: number,
        properties: MessageProperties::default(),
    };
    session.publish(publish).await
}

pub(crate) fn leader(broker: &Broker) -> Option<BrokerId> {
    let image = broker.image();
    let topic = image.topic("t")?;
    leader_of(&image, topic.partitions.front()?)
}

/// A leader that is cut off takes a publish and cannot keep it. Its client has sent more meanwhile: what
/// comes later must not be stored before that. If the session has gone to another node, both are rejected.
#[test]
fn publish_of_a_replaced_leader_is_not_overtaken_by_the_next_one() {
    (0..20).for_each(publish_behind_a_kept_one);
}

fn publish_behind_a_kept_one(seed: u64) {
    run(seed, |world| async move {
        let cluster = Cluster::start(world.clone()).await;
        let any = &cluster.nodes[&1].broker;
        create_topic(any, "2").await;
        let first = cluster.ask("led", |broker| async move { leader(&broker) });
        let first = first.await.1;
        let former = &cluster.nodes[&first.0].broker;
        let session = connect(former, "device").await;
        let stored = publish(&session, 1).await.expect("taken").await;
        assert_eq!(stored, Ok(()));

        world.net().isolate(host(first.0));
        let kept = publish(&session, 2)
            .await
            .expect("it believes that it leads");
        let others = cluster.ask("another one leads", |broker| async move {
            leader(&broker).filter(|leader| *leader != first)
        });
        others.await;
        world.net().rejoin(host(first.0));
        while leader(former).is_none_or(|leader| leader == first) {
            cluster.env.sleep(Duration::from_millis(1)).await;
        }
        let next = publish(&session, 3).await;
        let kept = kept.await;
        let next = async { next?.await }.await;
        let is_acknowledged = [Ok(()), kept, next].map(|outcome| match outcome {
            Ok(()) => true,
            Err(error) => {
                assert_eq!(error, PublishError::Fenced);
                false
            }
        });
        let count = is_acknowledged.iter().take_while(|it| **it).count();
        assert!(!is_acknowledged[count..].contains(&true));
        let text = stored_text(&cluster).await;
        let places = [1, 2, 3].map(|number| text.find(&payload(number)));
        assert!(
            places[0].is_some() && places[..count].is_sorted(),
            "{places:?}"
        );
    });
}

async fn stored_text(cluster: &Cluster) -> String {
    let readable = cluster.ask(
        "readable",
        |broker| async move { fetch_partition(&broker).ok() },
    );
    let (_, part) = readable.await;
    let (batches, _) = read_all(&part, Offset::ZERO, part.high_watermark()).await;
    String::from_utf8_lossy(&batches.concat()).into_owned()
}
