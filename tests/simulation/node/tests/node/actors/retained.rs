//! A retained message that is replaced again and again.

use std::time::Duration;

use super::{PAUSE, Records, own};
use crate::{
    kafka::Gone,
    mqtt::{Mqtt, Packet},
    node::Door,
};

/// The Kafka topic of all retained messages, and the first level of theirs.
pub(crate) const TOPIC: &str = "state";

/// A subscriber that has got nothing in this time gets nothing.
const PATIENCE: Duration = Duration::from_secs(1);

/// The one who replaces it and looks at it.
pub(crate) struct Retained {
    name: String,
    /// The last number that was sent, and the last one that was acknowledged; 0 before.
    sent: u64,
    pub(crate) acknowledged: u64,
}

// === impl Retained ===

impl Retained {
    /// One of the message of this name.
    pub(crate) fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            sent: 0,
            acknowledged: 0,
        }
    }

    /// Looks at it, and replaces it so many times.
    pub(crate) async fn live(&mut self, door: &Door, mut times: u64) {
        while self.connected(door, &mut times).await.is_err() {
            door.clients.sleep(PAUSE).await;
        }
    }

    /// Replaces it once, by any node of a cluster.
    pub(crate) async fn replace(&mut self, door: &Door) {
        while self.publish(door, &mut 1).await.is_err() {
            door.clients.sleep(PAUSE).await;
        }
    }

    /// Whether a new subscriber gets at every node what the log has of it last: of what was not
    /// acknowledged a part may come later than what was.
    pub(crate) async fn is_everywhere(&self, door: &Door, records: &Records) -> bool {
        let all = own(records, &self.name);
        let acknowledged = self.payload(self.acknowledged);
        let is_there = all.contains(&acknowledged.as_str());
        assert!(is_there || self.acknowledged == 0, "lost: {acknowledged}");
        let Some(last) = all.last() else { return true };
        for node in door.each() {
            let found = door.clients.timeout(PATIENCE, self.found(&node)).await;
            if !matches!(&found, Ok(Ok(found)) if found == last) {
                tracing::warn!(?found, last, "another one is retained");
                return false;
            }
        }
        true
    }

    async fn connected(&mut self, door: &Door, times: &mut u64) -> Result<(), Gone> {
        self.look(door).await?;
        self.publish(door, times).await?;
        self.look(door).await
    }

    async fn publish(&mut self, door: &Door, times: &mut u64) -> Result<(), Gone> {
        let (mut mqtt, _) = Mqtt::connect(door, "retainer", true).await?;
        while *times > 0 {
            *times -= 1;
            self.sent += 1;
            let payload = self.payload(self.sent);
            mqtt.retain(&self.topic(), 1, &payload).await?;
            let answer = mqtt.receive().await?;
            assert_eq!(answer, Packet::PubAck(1));
            self.acknowledged = self.sent;
        }
        Ok(())
    }

    /// What a new subscriber gets is at least as new as what was acknowledged.
    async fn look(&mut self, door: &Door) -> Result<(), Gone> {
        if self.acknowledged == 0 {
            return Ok(());
        }
        let found = self.found(door).await?;
        let range = self.acknowledged..=self.sent;
        assert!(
            range.clone().any(|number| found == self.payload(number)),
            "{found} of {range:?}"
        );
        Ok(())
    }

    /// What a new subscriber gets.
    async fn found(&self, door: &Door) -> Result<String, Gone> {
        let (mut mqtt, _) = Mqtt::connect(door, "looker", true).await?;
        mqtt.subscribe(7, &self.topic(), 0).await?;
        let answer = mqtt.receive().await?;
        assert_eq!(answer, Packet::SubAck(7, 0));
        match mqtt.receive().await? {
            Packet::Publish {
                payload,
                retain: true,
                ..
            } => Ok(payload),
            other => panic!("{other:?} instead of the retained message"),
        }
    }

    fn topic(&self) -> String {
        format!("{TOPIC}/{}", self.name)
    }

    fn payload(&self, number: u64) -> String {
        format!("{}-{number}", self.name)
    }
}
