//! Clients that stop reading while `mqtt.write.stall.ms` is not set.

use std::time::Duration;

use mainstem_config::ShareStrategy;
use mainstem_env::MemoryKind;
use mainstem_mqtt::Transport;
use mainstem_tests::mqtt::{connect_with, publish};
use tokio::io::AsyncWriteExt;

use super::{Client, World};

/// A pause that is longer than the default of `mqtt.write.stall.ms`.
const PAUSE: Duration = Duration::from_secs(45);

/// Connects a subscriber over a pipe that one message fills.
async fn subscriber(world: &World, id: &str, keep_alive_s: u16, filter: &str, qos: u8) -> Client {
    let mut client = world.dial_over(Transport::Tcp, 512);
    client
        .send(&connect_with(id, 4, 2, keep_alive_s, &[]))
        .await;
    assert_eq!(client.packet().await, (0x20, vec![0, 0]));

    client.subscribe(4, filter, qos).await;
    client
}

async fn store(world: &World, topic: &str, count: u16, payload_bytes: usize) {
    let mut publisher = world.dial();
    publisher
        .send(&connect_with("publisher", 4, 2, 0, &[]))
        .await;
    publisher.packet().await;

    let payload = vec![7; payload_bytes];
    for id in 1..=count {
        publisher
            .send(&publish(4, 2, topic.as_bytes(), id, &payload))
            .await;
        assert_eq!(publisher.packet().await.0, 0x40);
    }
}

/// Reads `count` messages of `topic`, and acknowledges those of QoS 1.
async fn receive(client: &mut Client, topic: &str, count: usize) {
    for _ in 0..count {
        let (first, body) = client.packet().await;
        assert_eq!(first >> 4, 3, "PUBLISH");
        if first & 6 != 0 {
            let id = &body[2 + topic.len()..];
            client.send(&[0x40, 2, id[0], id[1]]).await;
        }
    }
}

fn stall_ends(world: &World) -> f64 {
    world.counted("mainstem_mqtt_disconnects_total", "write_stall")
}

async fn until_one_ends(world: &World, reason: &str) {
    let waiting = async {
        while world.counted("mainstem_mqtt_disconnects_total", reason) == 0.0 {
            world.env.sleep(Duration::from_millis(200)).await;
        }
    };
    let waited = world.env.timeout(Duration::from_secs(400), waiting).await;
    waited.expect("in time");
}

#[tokio::test]
async fn a_blocked_service_keeps_its_messages() {
    let world = World::hasty(|_| {}).await;
    let mut service = subscriber(&world, "service", 600, "plant/#", 1).await;
    store(&world, "plant/a", 100, 1000).await;

    world.env.sleep(PAUSE).await;
    receive(&mut service, "plant/a", 100).await;
}

#[tokio::test]
async fn a_client_that_only_writes_is_closed_after_one_and_a_half_keep_alives() {
    let world = World::hasty(|_| {}).await;
    let mut deaf = subscriber(&world, "deaf", 120, "plant/#", 0).await;
    let began = world.env.now();
    store(&world, "plant/a", 1, 5000).await;
    deaf.raw(&mut [0]).await;

    while stall_ends(&world) == 0.0 {
        assert!(world.env.now() - began < Duration::from_secs(400));
        // The pings keep the client alive, and the last ones may find the connection closed.
        let _ = deaf.stream.write_all(&[0xC0, 0]).await;
        world.env.sleep(Duration::from_secs(5)).await;
    }
    assert!(world.env.now() - began >= Duration::from_secs(180));
}

#[tokio::test]
async fn an_unread_reply_does_not_stop_the_keep_alive() {
    let world = World::hasty(|config| config.mqtt.write_stall_ms = 3_600_000).await;
    let mut dead = subscriber(&world, "dead", 120, "plant/#", 0).await;
    store(&world, "plant/a", 1, 5000).await;
    dead.raw(&mut [0]).await;
    dead.send(&[0xC0, 0]).await;

    until_one_ends(&world, "keep_alive").await;
}

#[tokio::test]
async fn a_pause_ends_once_the_node_lacks_memory_for_delivery() {
    let world = World::with_budget(64 << 20).await;
    let _stuck = subscriber(&world, "stuck", 0, "plant/#", 0).await;
    store(&world, "plant/a", 10, 1000).await;
    world.env.sleep(PAUSE).await;
    assert_eq!(stall_ends(&world), 0.0);

    let delivery = world.env.memory().share(MemoryKind::Delivery);
    let _held = delivery.take(delivery.bytes_max() / 5 * 3).await;
    until_one_ends(&world, "write_stall").await;
}

#[tokio::test]
async fn a_large_message_does_not_wait_for_a_long_pause() {
    let world = World::with_budget(16 << 20).await;
    let mut stuck = subscriber(&world, "stuck", 0, "images/a", 0).await;
    let mut other = subscriber(&world, "other", 0, "images/b", 0).await;
    store(&world, "images/a", 1, 1_300_000).await;
    stuck.raw(&mut [0]).await;

    store(&world, "images/b", 1, 1_300_000).await;
    receive(&mut other, "images/b", 1).await;
    assert_eq!(stall_ends(&world), 1.0);
}

#[tokio::test]
async fn a_member_that_waits_gets_the_messages_of_a_blocked_one() {
    for strategy in [ShareStrategy::RoundRobin, ShareStrategy::Sticky] {
        let world = World::hasty(|config| config.mqtt.share_strategy = strategy).await;
        let _stuck = subscriber(&world, "stuck", 0, "$share/g/plant/#", 1).await;
        let mut other = subscriber(&world, "other", 0, "$share/g/plant/#", 1).await;
        store(&world, "plant/a", 10, 1000).await;

        receive(&mut other, "plant/a", 10).await;
        until_one_ends(&world, "write_stall").await;
    }
}

#[tokio::test]
async fn a_blocked_member_of_qos_0_does_not_stop_its_group() {
    let world = World::hasty(|config| {
        config.mqtt.share_strategy = ShareStrategy::Sticky;
        config.mqtt.queue_messages_max = 10;
    })
    .await;
    let _stuck = subscriber(&world, "stuck", 0, "$share/g/plant/#", 0).await;
    let mut other = subscriber(&world, "other", 0, "$share/g/plant/#", 0).await;
    store(&world, "plant/a", 100, 1000).await;

    receive(&mut other, "plant/a", 1).await;
}

#[tokio::test]
async fn members_that_are_all_blocked_keep_their_messages() {
    let world = World::hasty(|_| {}).await;
    let mut first = subscriber(&world, "first", 0, "$share/g/plant/#", 1).await;
    let mut second = subscriber(&world, "second", 0, "$share/g/plant/#", 1).await;
    store(&world, "plant/a", 10, 1000).await;

    world.env.sleep(PAUSE).await;
    assert_eq!(stall_ends(&world), 0.0);
    receive(&mut first, "plant/a", 5).await;
    receive(&mut second, "plant/a", 5).await;
}
