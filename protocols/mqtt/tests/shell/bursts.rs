//! Publishes that arrive in one read are stored together, and each is judged as if it had come alone.

use std::collections::BTreeMap;

use mainstem_tests::mqtt::{packet, publish, string};

use super::{World, client::Client};

/// A subscriber of everything, and a version 5 publisher.
async fn pair(world: &World) -> (Client, Client) {
    let mut reader = world.dial().enter(4, "reader").await;
    reader.subscribe(4, "#", 0).await;
    (reader, world.dial().enter(5, "sender").await)
}

/// The topic and payload of the next message.
async fn message(reader: &mut Client) -> (String, Vec<u8>) {
    let (first, body) = reader.packet().await;
    assert_eq!(first, 0x30);
    let (topic, payload) = body[2..].split_at(usize::from(body[1]));
    (String::from_utf8(topic.to_vec()).unwrap(), payload.to_vec())
}

#[tokio::test]
async fn each_publish_reaches_its_own_topic_in_order() {
    let world = World::new().await;
    let (mut reader, mut sender) = pair(&world).await;
    let topic = |number: u16| format!("level{}/{}", number / 40 % 2, number / 3 % 5);
    let mut expected = BTreeMap::<_, Vec<_>>::new();
    let mut bytes = Vec::new();
    for number in 1..=600u16 {
        let flags = if number <= 300 { 0 } else { 2 };
        let payload = number.to_be_bytes();
        bytes.extend(publish(
            5,
            flags,
            topic(number).as_bytes(),
            number,
            &payload,
        ));
        expected
            .entry(topic(number))
            .or_default()
            .push(payload.to_vec());
    }
    let writing = async {
        sender.send(&bytes).await;
        for number in 301..=600u16 {
            assert_eq!(sender.packet().await, (0x40, number.to_be_bytes().to_vec()));
        }
    };
    let reading = async {
        let mut received = BTreeMap::<_, Vec<_>>::new();
        for _ in 0..600 {
            let (topic, payload) = message(&mut reader).await;
            received.entry(topic).or_default().push(payload);
        }
        received
    };
    assert_eq!(tokio::join!(writing, reading).1, expected);
    assert_eq!(
        world.counted("mainstem_produced_records_total", "mqtt"),
        600.0
    );
}

#[tokio::test]
async fn a_rejected_publish_leaves_those_around_it_stored() {
    let world = World::with(|config| config.topic.max_message_bytes = 1000).await;
    let (mut reader, mut sender) = pair(&world).await;
    // It says that it is UTF-8, and is not.
    let mut mislabelled = string(b"burst/a");
    mislabelled.extend([0, 6, 2, 1, 1, 0xFF]);
    let packets = [
        publish(5, 2, b"burst/a", 1, b"1"),
        publish(5, 2, b"burst/a", 2, &[0; 1000]),
        publish(5, 2, b"burst/a", 3, b"3"),
        publish(5, 2, b"$SYS/forged", 4, b"4"),
        publish(5, 2, b"burst/a", 5, b"5"),
        packet(0x32, &mislabelled),
        publish(5, 2, b"burst/b", 7, b"7"),
    ];
    sender.send(&packets.concat()).await;
    for (id, reason) in (1..).zip([0, 0x97, 0, 0x87, 0, 0x99, 0]) {
        let (first, body) = sender.packet().await;
        let answer = (first, body[1], body.get(2).copied().unwrap_or(0));
        assert_eq!(answer, (0x40, id, reason));
    }
    for payload in [b"1", b"3", b"5", b"7"] {
        assert_eq!(message(&mut reader).await.1, payload);
    }
}

#[tokio::test]
async fn a_malformed_publish_ends_the_connection_after_those_before_it_are_stored() {
    let world = World::new().await;
    let (mut reader, mut sender) = pair(&world).await;
    let topics = ["burst/a", "burst/a", "other/a", "burst/#", "burst/late"];
    let packets = topics.map(|topic| publish(5, 0, topic.as_bytes(), 0, b"x"));
    sender.send(&packets.concat()).await;
    assert_eq!(sender.rest().await.first(), Some(&0xE0));
    let mut received = Vec::new();
    for _ in 0..3 {
        received.push(message(&mut reader).await.0);
    }
    received.sort();
    assert_eq!(received, topics[..3]);
    let mut other = world.dial().enter(4, "other").await;
    other.send(&publish(4, 0, b"burst/end", 0, b"x")).await;
    assert_eq!(message(&mut reader).await.0, "burst/end");
}
