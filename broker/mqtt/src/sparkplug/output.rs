//! Appends readings to the topic of decoded metrics, and counts what the decoder skips.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use mainstem_broker_core::{
    BrokerError, Core, ErrorCode,
    coordinator::code_of,
    topics::{NewTopic, Replicas, configs::choices},
};
use mainstem_broker_mapping::{
    RecordKey, sparkplug::HISTORICAL_HEADER, topic::has_control_character,
};
use mainstem_env::metric;
use mainstem_log::{Ack, Append};
use mainstem_metadata::{Command, Topic, TopicOrigin};
use mainstem_record::{EncodedRecord, PartitionId, PartitionIndex, TimestampMs};
use mainstem_sparkplug::{Error, Reading};
use prometheus::IntCounter;

/// The size in bytes at which the waiting records are appended.
const BATCH_BYTES: usize = 256 << 10;
/// The largest record. With [`BATCH_BYTES`], a batch stays within Kafka's default limit.
const RECORD_BYTES_MAX: usize = 720 << 10;
/// The most bytes of records for each byte of a payload as it is stored. Compressed data that names
/// its metrics by alias reaches a few hundred.
const EXPANSION_MAX: usize = 1000;
/// The bytes of records that the smallest and the largest payload may yield.
const ALLOWANCE_BYTES_MIN: usize = 1 << 20;
const ALLOWANCE_BYTES_MAX: usize = 64 << 20;

/// The decoder's counters. All but `written` are reasons for skipping.
pub(super) struct DecoderMetrics {
    written: IntCounter,
    unknown_alias: IntCounter,
    bad_payload: IntCounter,
    too_large: IntCounter,
    pub(super) tables_full: IntCounter,
}

/// The records that wait for the topic of decoded metrics.
pub(super) struct Output<'a> {
    core: &'a Arc<Core>,
    name: &'a str,
    metrics: &'a DecoderMetrics,
    /// Each record with its key.
    waiting: Vec<(String, EncodedRecord)>,
    bytes: usize,
}

/// Returns the bytes of keys and values that the metrics of a payload may yield.
pub(super) fn allowance_of(payload: &[u8]) -> usize {
    let earned = payload.len().saturating_mul(EXPANSION_MAX);
    earned.clamp(ALLOWANCE_BYTES_MIN, ALLOWANCE_BYTES_MAX)
}

/// Returns `GROUP/NODE/DEVICE/NAME`, with `%XX` in the name for the bytes that no MQTT topic may have.
fn key_of(reading: &Reading) -> String {
    let mut key = format!("{}/", reading.sender);
    for character in reading.name.chars() {
        let mut bytes = [0; 4];
        let bytes = character.encode_utf8(&mut bytes).as_bytes();
        if !matches!(character, '+' | '#' | '%') && !has_control_character(bytes) {
            key.push(character);
            continue;
        }
        for byte in bytes {
            // Writing to a string cannot fail.
            let _ = write!(key, "%{byte:02X}");
        }
    }
    key
}

impl DecoderMetrics {
    pub(super) fn new(core: &Core) -> Result<Self, BrokerError> {
        let registry = &core.registry;
        let written = metric!(registry, IntCounter "mainstem_mqtt_sparkplug_metrics_total",
            "Records written to the topic of decoded Sparkplug metrics.")?;
        let skipped = metric!(registry,
            IntCounterVec "mainstem_mqtt_sparkplug_skipped_total" ["reason"],
            "Sparkplug metrics, payloads and births that the decoder has skipped.")?;
        Ok(Self {
            written,
            unknown_alias: skipped.with_label_values(&["unknown_alias"]),
            bad_payload: skipped.with_label_values(&["bad_payload"]),
            too_large: skipped.with_label_values(&["too_large"]),
            tables_full: skipped.with_label_values(&["tables_full"]),
        })
    }

    pub(super) fn count(&self, skipped: Error) {
        match skipped {
            Error::Undeclared => self.unknown_alias.inc(),
            Error::Malformed => self.bad_payload.inc(),
            Error::TooLarge => self.too_large.inc(),
        }
    }
}

impl<'a> Output<'a> {
    pub(super) fn new(core: &'a Arc<Core>, name: &'a str, metrics: &'a DecoderMetrics) -> Self {
        Self {
            core,
            name,
            metrics,
            waiting: Vec::new(),
            bytes: 0,
        }
    }

    /// Adds a reading, or counts it as skipped. `allowance` is the rest of its payload's allowance.
    /// A stale mark needs none, because the metric's last value would otherwise stay good.
    pub(super) fn push(&mut self, reading: &Reading, allowance: &mut usize) {
        if reading.is_sent() && *allowance == 0 {
            return self.metrics.count(Error::TooLarge);
        }
        let key = key_of(reading);
        let value = reading.to_json();
        let bytes = key.len() + value.len();
        if bytes > RECORD_BYTES_MAX {
            return self.metrics.count(Error::TooLarge);
        }
        if reading.is_sent() {
            *allowance = allowance.saturating_sub(bytes);
            if *allowance == 0 {
                return self.metrics.count(Error::TooLarge);
            }
        }
        let header = reading
            .is_historical
            .then_some((HISTORICAL_HEADER.as_bytes(), Some(&b"true"[..])));
        let record = EncodedRecord::new(Some(key.as_bytes()), Some(value.as_bytes()), header);
        self.bytes += record.size_bytes();
        self.waiting.push((key, record));
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Appends the waiting records, and returns when they are durable. After a failure, they all
    /// still wait.
    pub(super) async fn flush(&mut self) -> Result<(), ErrorCode> {
        if self.waiting.is_empty() {
            return Ok(());
        }

        let topic = self.topic().await?;
        self.mark(&topic).await?;

        let now = TimestampMs(self.core.env.wall_ms());
        let mut batches = BTreeMap::<PartitionIndex, Vec<_>>::new();
        for (key, record) in &self.waiting {
            let index = RecordKey::plain(Some(key)).partition(topic.partitions.len());
            batches
                .entry(index)
                .or_default()
                .push((record.clone(), now));
        }

        let mut tickets = Vec::new();
        for (index, records) in batches {
            let writer = self.core.routing.queued_writer(PartitionId {
                topic: topic.id,
                index,
            })?;
            let ticket = writer
                .append(Append::Records {
                    records,
                    ack: Ack::Durable,
                })
                .await;
            tickets.push(ticket.map_err(|error| code_of(&error))?);
        }
        for ticket in tickets {
            ticket.await.map_err(|error| code_of(&error))?;
        }

        self.metrics.written.inc_by(self.waiting.len() as u64);
        self.waiting.clear();
        self.bytes = 0;
        Ok(())
    }

    /// Records in the metadata that `topic` holds metrics. The Denies on their sources then also
    /// apply on nodes that lack `mqtt.sparkplug.metrics.topic`, and after that key has changed.
    pub(super) async fn mark(&self, topic: &Topic) -> Result<(), ErrorCode> {
        if self.core.image().sparkplug_metrics.contains(&topic.id) {
            return Ok(());
        }
        let command = Command::MarkSparkplugMetrics { topic: topic.id };
        let marked = self.core.metadata.propose(command).await;
        marked.map(drop).map_err(|_| ErrorCode::LeaderNotAvailable)
    }

    /// Returns the topic. A missing one is created like the topic of a route.
    async fn topic(&self) -> Result<Arc<Topic>, ErrorCode> {
        let image = self.core.image();
        if let Some(topic) = image.topic(self.name) {
            return Ok(topic.clone());
        }
        let created = self.core.topic_admin.ensure_topic(NewTopic {
            name: self.name.to_owned(),
            partitions: 1,
            replicas: Replicas::Default,
            origin: TopicOrigin::AutoCreated,
            configs: choices::for_mqtt(&self.core.config.mqtt),
        });
        created.await.map_err(|error| error.code)
    }
}
