//! MQTT publishes while leaders change.

use std::time::Duration;

use bytes::Bytes;
use mainstem_broker::{
    Broker, Caller, ConnectError, ConnectRequest, MessageProperties, NewTopicRequest, Publish,
    PublishError, PublishTicket, QoS, Session, leader_of,
};
use mainstem_record::{BrokerId, Offset};
use mainstem_simulation::{World, run};

use crate::{
    create_topic,
    node::{Cluster, INDEX, caller, host},
    remote_read::{fetch_partition, move_away_at, read_all},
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

/// Creates `t`, led by the node after the controller and followed by the other two. Returns the controller.
pub(crate) async fn create_beside_the_controller(cluster: &Cluster) -> i32 {
    let controller = cluster.nodes[&1].metadata.leader().expect("elected").0;
    let replicas = [0, 1, 2].map(|step| BrokerId((controller + step) % 3 + 1));
    let new = NewTopicRequest {
        name: "t".to_owned(),
        partitions: -1,
        replication_factor: -1,
        assignments: vec![(INDEX, replicas.to_vec())],
        configs: vec![("min.insync.replicas".to_owned(), Some("2".to_owned()))],
    };
    let broker = &cluster.nodes[&1].broker;
    let created = broker
        .kafka()
        .create_topics(&caller(), vec![new], false)
        .await;
    created.into_iter().next().expect("one").expect("created");
    controller
}

/// A leader that is cut off takes a publish and cannot keep it. Its client has sent more meanwhile: what
/// comes later must not be stored before that. The node is not fenced, so it keeps the session.
#[test]
fn publish_of_a_replaced_leader_is_not_overtaken_by_the_next_one() {
    for seed in 0..10 {
        run(seed, |world| async move {
            let flags = &[("broker.session.timeout.ms", "60000")];
            let cluster = Cluster::start_with(world.clone(), flags).await;
            let controller = create_beside_the_controller(&cluster).await;
            let cut = CutOff::new(&world, &cluster).await;
            move_away_at(&cluster, cut.former.0, controller).await;
            assert_eq!(cut.rejoin(&world, &cluster).await, [Ok(()), Ok(())]);
            let stored = places(&cluster).await;
            assert!(stored[0].is_some() && stored.is_sorted(), "{stored:?}");
        });
    }
}

/// The node is fenced, and another one adopts its session.
#[test]
fn publishes_of_a_replaced_leader_that_has_lost_the_session_are_not_stored() {
    for seed in 0..4 {
        run(seed, |world| async move {
            let cluster = Cluster::start(world.clone()).await;
            create_topic(&cluster.nodes[&1].broker, "2").await;
            let cut = CutOff::new(&world, &cluster).await;
            let former = cut.former;
            let others = cluster.ask("another one leads", |broker| async move {
                leader(&broker).filter(|leader| *leader != former)
            });
            others.await;
            cluster.env.sleep(Duration::from_secs(3)).await;
            let outcomes = cut.rejoin(&world, &cluster).await;
            assert_eq!(outcomes, [(); 2].map(|()| Err(PublishError::Fenced)));
            let is_stored = places(&cluster).await.map(|place| place.is_some());
            assert_eq!(is_stored, [true, false, false]);
        });
    }
}

/// A session at an isolated leader, which has stored publish 1 and taken publish 2.
struct CutOff {
    former: BrokerId,
    session: Session,
    kept: PublishTicket,
}

impl CutOff {
    async fn new(world: &World, cluster: &Cluster) -> Self {
        let led = cluster.ask("led", |broker| async move {
            fetch_partition(&broker).ok().and(leader(&broker))
        });
        let former = led.await.1;
        let session = connect(&cluster.nodes[&former.0].broker, "device").await;
        assert_eq!(publish(&session, 1).await.expect("taken").await, Ok(()));
        world.net().isolate(host(former.0));
        let kept = publish(&session, 2).await;
        Self {
            former,
            session,
            kept: kept.expect("it believes that it leads"),
        }
    }

    /// Sends publish 3 as soon as the node knows its successor. Returns the outcomes of 2 and 3.
    async fn rejoin(self, world: &World, cluster: &Cluster) -> [Result<(), PublishError>; 2] {
        world.net().rejoin(host(self.former.0));
        let broker = &cluster.nodes[&self.former.0].broker;
        while leader(broker).is_none_or(|leader| leader == self.former) {
            cluster.env.sleep(Duration::from_millis(1)).await;
        }
        let next = publish(&self.session, 3).await;
        [self.kept.await, async { next?.await }.await]
    }
}

/// Where publishes 1 to 3 are in the log.
async fn places(cluster: &Cluster) -> [Option<usize>; 3] {
    let readable = cluster.ask(
        "readable",
        |broker| async move { fetch_partition(&broker).ok() },
    );
    let (_, part) = readable.await;
    let (batches, _) = read_all(&part, Offset::ZERO, part.high_watermark()).await;
    let all = batches.concat();
    let text = String::from_utf8_lossy(&all);
    [1, 2, 3].map(|number| text.find(&payload(number)))
}
