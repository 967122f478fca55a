//! An MQTT client that moves from node to node, and does not always wait for its acknowledgements.

use std::{collections::BTreeSet, time::Duration};

use mainstem_simulation::Dice;

use super::{PAUSE, RETAINED, Records, own};
use crate::{
    kafka::Gone,
    mqtt::{Mqtt, Packet},
    node::Door,
};

/// Its client id, the last level of its topic, and the start of its values.
pub(crate) const NAME: &str = "roamer";

/// It replaces one retained message. It never repeats a publish, so whatever arrives late is out of order.
pub(crate) struct Roamer {
    dice: Dice,
    is_clean: bool,
    connections: u32,
    publishes: u16,
    acknowledged: Vec<String>,
}

// === impl Roamer ===

impl Roamer {
    pub(crate) fn new(mut dice: Dice) -> Self {
        Self {
            is_clean: dice.one_in(2),
            dice,
            connections: 0,
            publishes: 0,
            acknowledged: Vec::new(),
        }
    }

    /// Publishes at any node, leaves publishes in flight there, and at once publishes at the next one.
    pub(crate) async fn roam(&mut self, door: &Door) {
        if let Ok(mut mqtt) = self.connect(door).await {
            for _ in 0..=self.dice.below(3) {
                let _ = self.send(&mut mqtt).await;
            }
            let lingers = Duration::from_micros(self.dice.below(5000));
            door.clients.sleep(lingers).await;
        }
        self.replace(door).await;
    }

    /// Publishes until a value is acknowledged; returns its connection.
    pub(crate) async fn replace(&mut self, door: &Door) -> Mqtt {
        loop {
            if let Ok(mut mqtt) = self.connect(door).await
                && self.publish(&mut mqtt).await.is_ok()
            {
                return mqtt;
            }
            door.clients.sleep(PAUSE * 20).await;
        }
    }

    async fn connect(&mut self, door: &Door) -> Result<Mqtt, Gone> {
        self.connections += 1;
        Ok(Mqtt::connect(door, NAME, self.is_clean).await?.0)
    }

    /// Publishes on the newest connection, which has nothing in flight, and returns the acknowledged value.
    pub(crate) async fn publish(&mut self, mqtt: &mut Mqtt) -> Result<String, Gone> {
        let value = self.send(mqtt).await?;
        assert_eq!(mqtt.receive().await?, Packet::PubAck(self.publishes));
        self.acknowledged.push(value.clone());
        Ok(value)
    }

    /// Sends the next value on the newest connection. Values sort in the order in which they are sent.
    pub(crate) async fn send(&mut self, mqtt: &mut Mqtt) -> Result<String, Gone> {
        self.publishes += 1;
        let value = format!("{NAME}-{:06}-{:06}", self.connections, self.publishes);
        let topic = format!("{RETAINED}/{NAME}");
        mqtt.retain(&topic, self.publishes, &value).await?;
        Ok(value)
    }

    /// No publish follows one of a later connection, first occurrences are in order, and all that were
    /// acknowledged are there.
    pub(crate) fn check(&self, records: &Records) {
        let found = own(records, NAME);
        for pair in found.windows(2) {
            let [earlier, later] = [pair[0], pair[1]].map(super::short);
            assert!(earlier <= later, "connections are out of order: {pair:?}");
        }
        let mut seen = BTreeSet::new();
        for value in found {
            let is_first = seen.insert(value);
            let newest = seen.last().expect("it has a value");
            assert!(!is_first || *newest == value, "{value} follows {newest}");
        }
        for value in &self.acknowledged {
            assert!(seen.contains(value.as_str()), "lost: {value}");
        }
        assert!(!self.acknowledged.is_empty(), "nothing was acknowledged");
    }
}
