//! A Sparkplug B edge node with one pump, whose data names its metrics only by alias.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use mainstem_links::client::{ClientError, MqttClient, MqttSession};
use mainstem_payload::wire::{Wire, put};

use super::Demo;

const NODE: &str = "line-1";
const INTERVAL: Duration = Duration::from_secs(2);
/// The name and the mean value of each metric of the pump. A metric's position is its alias.
const METRICS: [(&str, f64); 3] = [("Pressure", 4.2), ("Flow", 118.0), ("Temperature", 61.0)];
/// Sparkplug's numbers for two types.
const INT64: u64 = 4;
const DOUBLE: u64 = 10;

struct EdgeNode {
    demo: Demo,
    client: MqttClient,
    /// The sequence number of the next message.
    seq: u8,
}

/// Connects the edge node, and starts it.
pub(super) async fn start(demo: &Demo) -> Result<(), ClientError> {
    demo.keep_running(EdgeNode::connect(demo).await?.run(), |demo| async move {
        EdgeNode::connect(&demo).await?.run().await
    });
    Ok(())
}

fn declaration(name: &str, datatype: u64) -> Vec<u8> {
    let mut metric = Vec::new();
    put(&mut metric, 1, Wire::Bytes(name.as_bytes()));
    put(&mut metric, 4, Wire::Varint(datatype));
    metric
}

impl EdgeNode {
    async fn connect(demo: &Demo) -> Result<Self, ClientError> {
        let mut bd_seq = declaration("bdSeq", INT64);
        put(&mut bd_seq, 11, Wire::Varint(demo.env.random_u64() % 256));
        let mut payload = Vec::new();
        put(&mut payload, 2, Wire::Bytes(&bd_seq));

        let session = MqttSession {
            client_id: NODE.to_owned(),
            is_persistent: false,
            will: Some((
                format!("spBv1.0/plant/NDEATH/{NODE}"),
                payload.clone().into(),
            )),
            host: 0,
        };
        let client = MqttClient::connect(&demo.mqtt(), &session).await?;

        let mut node = Self {
            demo: demo.clone(),
            client,
            seq: 0,
        };
        node.publish(&format!("spBv1.0/plant/NBIRTH/{NODE}"), payload)?;
        node.publish_pump("DBIRTH", |name| declaration(name, DOUBLE))?;

        Ok(node)
    }

    async fn run(mut self) -> Result<Infallible, ClientError> {
        loop {
            if self.client.has_room() {
                self.publish_pump("DDATA", |_| Vec::new())?;
            }
            let mut due = self.demo.env.sleep(INTERVAL);
            loop {
                tokio::select! {
                    () = &mut due => break,
                    event = self.client.next() => drop(event?),
                }
            }
        }
    }

    /// Publishes the pump's values. `declare` returns the other fields of a metric.
    fn publish_pump(
        &mut self,
        kind: &str,
        declare: fn(&str) -> Vec<u8>,
    ) -> Result<(), ClientError> {
        let phase = self.demo.env.now().as_secs_f64() / 15.0;
        let mut payload = Vec::new();
        for ((name, mean), alias) in METRICS.into_iter().zip(0_u8..) {
            let percent = 100.0 + 8.0 * (phase + f64::from(alias)).sin();
            let value = (mean * percent).round() / 100.0;
            let mut metric = declare(name);
            put(&mut metric, 2, Wire::Varint(alias.into()));
            put(&mut metric, 13, Wire::Fixed64(value.to_bits()));
            put(&mut payload, 2, Wire::Bytes(&metric));
        }
        self.publish(&format!("spBv1.0/plant/{kind}/{NODE}/pump"), payload)
    }

    fn publish(&mut self, topic: &str, mut payload: Vec<u8>) -> Result<(), ClientError> {
        put(
            &mut payload,
            1,
            Wire::Varint(self.demo.env.wall_ms().unsigned_abs()),
        );
        put(&mut payload, 3, Wire::Varint(self.seq.into()));
        self.seq = self.seq.wrapping_add(1);
        self.client.publish(topic, &Bytes::from(payload), 0)
    }
}
