//! An MQTT subscriber that keeps the last value of each retained message, as a dashboard does.

use std::{cell::RefCell, collections::BTreeMap, time::Duration};

use super::{PAUSE, RETAINED, Records};
use crate::{
    kafka::Gone,
    mqtt::{Mqtt, Packet},
    node::Door,
};

const KEEP_ALIVE: Duration = Duration::from_secs(2);

/// It subscribes again only if it has lost its session, so nothing else corrects a stale value.
pub(crate) struct Mirror {
    name: String,
    filter: String,
    is_clean: bool,
    /// The last payload, by topic.
    values: RefCell<BTreeMap<String, String>>,
}

// === impl Mirror ===

impl Mirror {
    /// One of the messages whose last level matches `level`.
    pub(crate) fn new(name: &str, level: &str, is_clean: bool) -> Self {
        Self {
            name: name.to_owned(),
            filter: format!("{RETAINED}/{level}"),
            is_clean,
            values: RefCell::default(),
        }
    }

    /// Takes what comes. Never returns.
    pub(crate) async fn live(&self, door: &Door) {
        let mut is_subscribed = false;
        while self.connected(door, &mut is_subscribed).await.is_err() {
            door.clients.sleep(PAUSE * 20).await;
        }
    }

    async fn connected(&self, door: &Door, is_subscribed: &mut bool) -> Result<(), Gone> {
        let (env, connect) = (
            &door.clients,
            Mqtt::connect(door, &self.name, self.is_clean),
        );
        let (mut mqtt, present) = env
            .timeout(KEEP_ALIVE * 2, connect)
            .await
            .map_err(|_| Gone)??;
        *is_subscribed &= present;
        if !*is_subscribed {
            mqtt.subscribe(1, &self.filter, 1).await?;
        }
        loop {
            match mqtt.receive_or_ping(env, KEEP_ALIVE).await? {
                Packet::SubAck(1, 1) => *is_subscribed = true,
                Packet::PingResp => {}
                Packet::Publish {
                    topic, id, payload, ..
                } => {
                    self.values.borrow_mut().insert(topic, payload);
                    mqtt.pub_ack(id).await?;
                }
                other => panic!("{}: {other:?}", self.name),
            }
        }
    }

    /// How it differs from the last records of its topics, if it does. A value begins with its topic's last level.
    pub(crate) fn difference(&self, records: &Records) -> Option<String> {
        let mut retained = BTreeMap::new();
        for value in records.values() {
            let (level, _) = value.split_once('-').expect("a name and a number");
            retained.insert(format!("{RETAINED}/{level}"), value.clone());
        }
        retained.retain(|topic, _| self.filter.ends_with('#') || *topic == self.filter);
        let (name, values) = (&self.name, self.values.borrow());
        (*values != retained).then(|| format!("{name} ends with {values:?}, not {retained:?}"))
    }
}
