//! An edge node gives its one alias another name at each birth. Every value comes out under its right
//! name (I-MQTT-16), and the certificate is the last birth.
//!
//! The payloads have only bytes below 128, because the simulation's clients handle text.

use std::collections::BTreeSet;

use super::Run;
use crate::{
    cluster::clients::{FINISHES, PATIENCE, PAUSE, go_on, read},
    kafka::Gone,
    mqtt::{Mqtt, Packet},
    node::Door,
};

pub(super) const METRICS: &str = "plant-metrics";
const BIRTH: &str = "spBv1.0/plant/NBIRTH/edge";
const DATA: &str = "spBv1.0/plant/NDATA/edge";
const VALUES_PER_BIRTH: usize = 4;

#[derive(Default)]
struct EdgeNode {
    births: usize,
    /// The acknowledged values, each of which begins with the name of its metric.
    values: Vec<String>,
}

/// Encodes a short Protobuf field that has a length.
fn field(number: u8, content: &str) -> String {
    let tag = char::from(number << 3 | 2);
    format!("{tag}{}{content}", char::from(content.len() as u8))
}

/// Returns a payload with a string under the alias 1, after the metric's fields `declaration`.
fn payload(declaration: &str, value: &str) -> String {
    field(2, &format!("{declaration}\x10\x01{}", field(15, value)))
}

/// Returns a string member of a decoded metric.
fn member<'a>(json: &'a str, name: &str) -> &'a str {
    let mut strings = json.split('"').skip_while(|string| *string != name);
    strings.nth(2).expect("a member")
}

/// Publishes at QoS 1, so that the test knows what is stored.
async fn store(client: &mut Mqtt, topic: &str, payload: &str) -> Result<(), Gone> {
    client.publish((topic, 1, 1), payload, false).await?;
    assert_eq!(client.receive().await?, Packet::PubAck(1));
    Ok(())
}

impl EdgeNode {
    /// Connects, and sends a birth and some data. Returns the birth.
    async fn live(&mut self, door: &Door) -> Result<String, Gone> {
        let (mut client, _) = Mqtt::connect(door, "edge-node", false).await?;
        self.births += 1;
        let name = format!("m{}.", self.births);
        let birth = payload(&format!("{}\x20\x0c", field(1, &name)), &name);
        store(&mut client, BIRTH, &birth).await?;
        for number in 0..VALUES_PER_BIRTH {
            door.clients.sleep(PAUSE).await;
            let value = format!("{name}{number}");
            store(&mut client, DATA, &payload("", &value)).await?;
            self.values.push(value);
        }
        Ok(birth)
    }
}

async fn certificate(door: &Door) -> Result<String, Gone> {
    let (mut host, _) = Mqtt::connect(door, "late-host", true).await?;
    host.subscribe(1, "$sparkplug/certificates/#", 0).await?;
    loop {
        if let Packet::Publish { payload, .. } = host.receive().await? {
            return Ok(payload);
        }
    }
}

/// Repeats `attempt` until it succeeds. The limit of the whole run ends an endless loop.
async fn insist(door: &Door, mut attempt: impl AsyncFnMut() -> Result<String, Gone>) -> String {
    loop {
        if let Ok(Ok(text)) = door.clients.timeout(PATIENCE, attempt()).await {
            return text;
        }
        door.clients.sleep(PAUSE).await;
    }
}

pub(super) async fn work(run: &Run, door: &Door) {
    let env = &door.clients;
    let mut node = EdgeNode::default();
    Box::pin(go_on(env, &run.stops, async || drop(node.live(door).await))).await;
    let birth = Box::pin(insist(door, async || node.live(door).await)).await;
    assert_eq!(
        Box::pin(insist(door, async || certificate(door).await)).await,
        birth
    );

    let source = read(door, "spBv1.0").await;
    if !source.keys().copied().eq(0..source.len() as i64) {
        // A gap of offsets leaves values without names until the next birth.
        node.values.drain(..node.values.len() - VALUES_PER_BIRTH);
    }
    let deadline = env.now() + FINISHES;
    loop {
        let records = read(door, METRICS).await;
        let mut found = BTreeSet::new();
        for json in records
            .values()
            .filter(|json| member(json, "quality") != "stale")
        {
            let value = member(json, "value");
            assert!(
                value.starts_with(member(json, "name")),
                "a wrong name: {json}"
            );
            found.insert(value);
        }
        let Some(missing) = node
            .values
            .iter()
            .find(|value| !found.contains(value.as_str()))
        else {
            return;
        };
        assert!(env.now() < deadline, "{missing} is not decoded");
        env.sleep(PAUSE).await;
    }
}
