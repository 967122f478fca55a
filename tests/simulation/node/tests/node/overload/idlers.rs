//! Clients that wait for no message: those that take memory and do nothing with it, and a bystander.

use std::{future::pending, time::Duration};

use mainstem_tests::mqtt::{packet, publish};
use tokio::io::AsyncWriteExt;

use super::{LARGE_BYTES, ledger::Ledger};
use crate::{
    kafka::{Gone, Kafka},
    mqtt::{LEVEL, Mqtt, Packet},
};

/// The pause between two pings, and between two fetches that are never read.
const PERIOD: Duration = Duration::from_millis(250);
/// The keep alive of a device that falls silent, and the time after which another such client leaves.
const SILENCE_S: u16 = 3;

/// Subscribes, and never reads.
pub(super) async fn deaf_device(ledger: &Ledger, topic: &str, qos: u8) -> Result<(), Gone> {
    let name = format!("deaf{}", ledger.env().random_u64());
    let (mut mqtt, _) = Mqtt::connect(&ledger.door, &name, qos == 0).await?;
    mqtt.subscribe(1, &format!("{topic}/#"), qos).await?;
    pending().await
}

/// Fetches the start of a topic again and again, and never reads.
pub(super) async fn deaf_consumer(ledger: &Ledger, topic: &str) -> Result<(), Gone> {
    ledger.load_begins().await;
    let mut kafka = Kafka::leading(&ledger.door, topic, &[]).await?;
    loop {
        kafka.send_fetch(topic, 0, 0).await?;
        ledger.env().sleep(PERIOD).await;
    }
}

/// Sends half of a large PUBLISH, and stays silent until the node closes the connection.
pub(super) async fn half_publish(ledger: &Ledger, bytes: usize) -> Result<(), Gone> {
    ledger.load_begins().await;
    let name = format!("half{}", ledger.env().random_u64());
    let (mqtt, _) = Mqtt::connect_with(&ledger.door, &name, true, SILENCE_S).await?;
    let (_incoming, mut outgoing) = mqtt.split();
    let whole = publish(LEVEL, 0b010, b"unfinished/x", 1, &vec![0; bytes]);
    let written = outgoing.write_all(&whole[..bytes / 2]).await;
    written.map_err(|_| Gone)?;
    pending().await
}

/// Sends half of a large CONNECT, and leaves after a while.
pub(super) async fn half_connect(ledger: &Ledger) -> Result<(), Gone> {
    ledger.load_begins().await;
    let mut stream = ledger.door.dial_mqtt().await.ok_or(Gone)?;
    let mut body = b"\0\x04MQTT\x04\x02\0\0\xea\x60".to_vec();
    body.resize(body.len() + 60_000, b'x');
    let written = stream.write_all(&packet(0x10, &body)[..30_000]).await;
    ledger
        .env()
        .sleep(Duration::from_secs(SILENCE_S.into()))
        .await;
    written.map_err(|_| Gone)
}

/// Sends half of a large Produce request, and leaves after a while.
pub(super) async fn half_request(ledger: &Ledger) -> Result<(), Gone> {
    ledger.load_begins().await;
    let mut stream = ledger.door.dial_kafka().await.ok_or(Gone)?;
    let length = u32::try_from(LARGE_BYTES).expect("a short request");
    let mut half = [length.to_be_bytes(), [0, 0, 0, 9]].concat();
    half.resize(LARGE_BYTES / 2, 0);
    let written = stream.write_all(&half).await;
    ledger
        .env()
        .sleep(Duration::from_secs(SILENCE_S.into()))
        .await;
    written.map_err(|_| Gone)
}

/// Pings throughout, and notes the longest wait for an answer.
pub(super) async fn bystander(ledger: &Ledger) -> Result<(), Gone> {
    let (mut mqtt, _) = Mqtt::connect(&ledger.door, "bystander", true).await?;
    while ping(ledger, &mut mqtt).await.is_ok() {
        ledger.env().sleep(PERIOD).await;
    }
    ledger.disconnected.borrow_mut().push("bystander".into());
    Err(Gone)
}

async fn ping(ledger: &Ledger, mqtt: &mut Mqtt) -> Result<(), Gone> {
    let env = ledger.env();
    let began = env.now();
    mqtt.ping().await?;
    loop {
        let answer = mqtt.receive_within(env, PERIOD).await?;
        let waited = env.now() - began;
        ledger.longest_ping.update(|longest| longest.max(waited));
        if let Some(answer) = answer {
            assert_eq!(answer, Packet::PingResp);
            return Ok(());
        }
    }
}
