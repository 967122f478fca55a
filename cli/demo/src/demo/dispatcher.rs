//! A service that sends commands to the devices, as a Kafka producer.

use std::{convert::Infallible, time::Duration};

use bytes::Bytes;
use mainstem_links::client::{ClientError, KafkaRecord, KafkaTopic};

use super::{
    Demo,
    fleet::{COMMANDS, Device},
};

const CLIENT_ID: &str = "dispatcher";
const INTERVAL: Duration = Duration::from_secs(2);
const REPORT: &str = r#"{"report":"status"}"#;
/// The commands for offline devices, of which each device gets the first few.
const WAITING: [&str; 3] = [r#"{"update":"2.5.0"}"#, r#"{"restart":true}"#, REPORT];

fn command(demo: &Demo, device: Device, json: &'static str) -> KafkaRecord {
    KafkaRecord {
        key: device.client_id(),
        value: Bytes::from(json),
        timestamp_ms: demo.env.wall_ms(),
    }
}

async fn connect(demo: &Demo) -> Result<KafkaTopic, ClientError> {
    KafkaTopic::open(&demo.kafka(CLIENT_ID), COMMANDS).await
}

/// Sends the commands that will wait for the offline devices, and starts the service.
pub(super) async fn start(demo: &Demo) -> Result<(), ClientError> {
    let mut topic = connect(demo).await?;
    let mut records = Vec::new();
    for device in Device::all() {
        let waiting = WAITING.into_iter().take(device.waiting_commands());
        records.extend(waiting.map(|json| command(demo, device, json)));
    }
    topic.produce(&records).await?;
    demo.keep_running(run(demo.clone(), topic), |demo| async move {
        let topic = connect(&demo).await?;
        run(demo, topic).await
    });
    Ok(())
}

/// Asks one online device after another for its status.
async fn run(demo: Demo, mut topic: KafkaTopic) -> Result<Infallible, ClientError> {
    loop {
        for device in Device::all() {
            if device.is_online() {
                topic.produce(&[command(&demo, device, REPORT)]).await?;
                demo.env.sleep(INTERVAL).await;
            }
        }
    }
}
