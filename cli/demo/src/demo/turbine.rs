//! A device that sends Protobuf, and now and then a truncated message. The binary gives the
//! device's topic its schema.

use std::{convert::Infallible, time::Duration};

use mainstem_links::client::{ClientError, MqttClient, MqttSession};
use mainstem_payload::wire::{Wire, put};

use super::Demo;

pub(super) const CLIENT_ID: &str = "turbine-1";
/// The Kafka topic of the readings.
pub const TOPIC: &str = "turbines";
/// The schema of the readings.
pub const SCHEMA: &str = r#"syntax = "proto3";

message Turbine {
  double wind = 1;
  uint32 kilowatts = 2;
  string state = 3;
}
"#;

const INTERVAL: Duration = Duration::from_secs(2);
/// One of this many messages is truncated.
const TRUNCATED_EVERY: u64 = 30;

pub(super) async fn start(demo: &Demo) -> Result<(), ClientError> {
    demo.keep_running(run(demo.clone(), connect(demo).await?), |demo| async move {
        let client = connect(&demo).await?;
        run(demo, client).await
    });
    Ok(())
}

async fn connect(demo: &Demo) -> Result<MqttClient, ClientError> {
    let session = MqttSession {
        client_id: CLIENT_ID.to_owned(),
        ..MqttSession::default()
    };
    MqttClient::connect(&demo.mqtt(), &session).await
}

fn reading(time: Duration) -> Vec<u8> {
    let wind = (90.0 + 30.0 * (time.as_secs_f64() / 20.0).sin()).round() / 10.0;
    let mut payload = Vec::new();
    put(&mut payload, 1, Wire::Fixed64(wind.to_bits()));
    put(&mut payload, 2, Wire::Varint(wind.powi(3) as u64));
    put(&mut payload, 3, Wire::Bytes(b"running"));
    payload
}

async fn run(demo: Demo, mut client: MqttClient) -> Result<Infallible, ClientError> {
    let topic = format!("{TOPIC}/{CLIENT_ID}");
    let mut count = 0;
    loop {
        let mut payload = reading(demo.env.now());
        if count % TRUNCATED_EVERY == 1 {
            payload.pop();
        }
        client.publish(&topic, &payload.into(), 0)?;
        client.next().await?;
        count += 1;
        demo.env.sleep(INTERVAL).await;
    }
}
