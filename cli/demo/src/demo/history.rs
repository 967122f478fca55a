//! Creates the demo's topics, and fills them with a day of readings.
//!
//! The broker stamps an MQTT message with the time of its arrival. So the history comes from a Kafka
//! producer, which sets the timestamps.

use kafka_protocol::{
    messages::{
        CreateTopicsRequest, TopicName,
        create_topics_request::{CreatableTopic, CreatableTopicConfig},
    },
    protocol::StrBytes,
};
use mainstem_links::client::{ClientError, KafkaConnection, KafkaRecord, KafkaTopic};

use super::{
    Demo,
    fleet::{COMMANDS, DAY_S, Device, SENSORS},
};

const CLIENT_ID: &str = "history";
const SENSOR_PARTITIONS: i32 = 3;
/// The configs of the sensors' topic. With repacking, the bytes that a partition retains hold more
/// than a day.
const SENSOR_CONFIGS: [(&str, &str); 2] = [
    ("retention.ms", "90000000"),
    ("mqtt.history.compression", "gzip"),
];
const CREATE_TIMEOUT_MS: i32 = 15_000;
/// The last part of the history, which is as dense as the live readings.
const RECENT_S: i64 = 15 * 60;
/// The time between the older readings of a device.
const OLD_STEP_S: i64 = 5 * 60;
/// The number of records from which a request is sent.
const REQUEST_RECORDS: usize = 2000;

fn topic(name: &'static str, partitions: i32) -> CreatableTopic {
    CreatableTopic::default()
        .with_name(TopicName(name.into()))
        .with_num_partitions(partitions)
        .with_replication_factor(1)
}

pub(super) async fn create_topics(demo: &Demo) -> Result<(), ClientError> {
    let configs = SENSOR_CONFIGS.map(|(name, value)| {
        CreatableTopicConfig::default()
            .with_name(StrBytes::from(name))
            .with_value(Some(value.into()))
    });
    let sensors = topic(SENSORS, SENSOR_PARTITIONS).with_configs(configs.into());
    let request = CreateTopicsRequest::default()
        .with_topics(vec![sensors, topic(COMMANDS, 1)])
        .with_timeout_ms(CREATE_TIMEOUT_MS);
    let mut connection = KafkaConnection::open(&demo.kafka(CLIENT_ID)).await?;
    for created in connection.call(&request).await?.topics {
        KafkaConnection::check("CreateTopics", created.error_code)?;
    }
    Ok(())
}

pub(super) async fn produce(demo: &Demo) -> Result<(), ClientError> {
    let mut sensors = KafkaTopic::open(&demo.kafka(CLIENT_ID), SENSORS).await?;
    let now_s = || demo.env.wall_ms() / 1000;
    let recent_s = now_s() - RECENT_S;
    let mut second = now_s() - DAY_S;
    let mut records = Vec::new();

    // The time is read anew, so that the history reaches up to the live readings.
    while second < now_s() {
        let is_old = second < recent_s;
        let timestamp_ms = second * 1000;
        let due = Device::all().filter(|device| is_old || device.is_due(second));
        records.extend(due.map(|device| KafkaRecord {
            key: device.key(),
            value: device.reading(timestamp_ms, 0.0),
            timestamp_ms,
        }));

        if records.len() >= REQUEST_RECORDS {
            sensors.produce(&records).await?;
            records.clear();
        }

        second += if is_old { OLD_STEP_S } else { 1 };
    }

    sensors.produce(&records).await
}
