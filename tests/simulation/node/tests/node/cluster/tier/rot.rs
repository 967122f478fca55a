//! Bit rot in a committed pack, while the brokers still have its segments.
//!
//! A node must report it, and the brokers may drop the segment only once it is uploaded again.

use std::time::Duration;

use mainstem_simulation::Dice;

use super::{
    Configs,
    audit::Audit,
    replayer::{Content, Replayer},
};
use crate::{
    actors::Idempotent,
    cluster::clients::{PATIENCE, PAUSE},
    node::Door,
};

const TOPIC: &str = "rotting";
/// The first segment is tiered long before local retention wants it gone. Rot between the last check of
/// a pack and the drop would be the loss of every copy.
const CONFIGS: [(&str, &str); 3] = [
    ("remote.storage.enable", "true"),
    ("segment.bytes", "16384"),
    ("local.retention.bytes", "50000"),
];

/// Corrupts the first tiered segment of a topic, and writes on until the brokers have dropped that segment.
/// Every record must then be readable.
pub(super) async fn survive(door: &Door, audit: &Audit<'_>, mut dice: Dice) {
    let env = &door.clients;
    let mut producer = Idempotent::new("rot", TOPIC, &CONFIGS, dice.next_u64());
    let mut write = async |pause| {
        let _ = env.timeout(PATIENCE, producer.live(door, 4)).await;
        env.sleep(pause).await;
    };
    while !audit.has_sealed(TOPIC) {
        write(PAUSE / 4).await;
    }
    while audit.first_entry(TOPIC).is_none() {
        env.sleep(PAUSE).await;
    }
    env.sleep(Duration::from_secs(1)).await;
    let entry = audit.first_entry(TOPIC).expect("it is tiered");
    audit.rot(entry, dice.below(entry.bytes));
    // With short pauses the check before the drop finds the rot, and with long ones the scrub may.
    let pause = [PAUSE / 20, PAUSE][dice.index(2)];
    while audit.bounds(TOPIC).local_start < entry.end.0 {
        write(pause).await;
    }
    while env.timeout(PATIENCE, producer.live(door, 0)).await.is_err() {}
    let end = producer
        .records()
        .keys()
        .next_back()
        .map_or(0, |last| last + 1);
    let configs: Configs = CONFIGS.to_vec();
    let mut replayer = Replayer::new(TOPIC, &configs, Content::Other, 0);
    producer.check(&replayer.read_all(door, audit, end).await);
}
