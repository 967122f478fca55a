//! Decodes the records of a chunk of the log as MQTT messages. A scan derives each record's MQTT
//! topic from the routes and passes the record to a visitor, which builds a message only for the
//! records that it wants.

use std::ops::ControlFlow;

use bytes::{Bytes, BytesMut};
use mainstem_broker_core::Core;
use mainstem_broker_mapping::{Message, SHARED_BATCH_BYTES_MAX, Source, TopicOf, View, presence};
use mainstem_log::Chunk;
use mainstem_metadata::Image;
use mainstem_record::{
    BatchHeader, Batches, Codec, Offset, PartitionId, ProducerId, RecordView, TimestampMs, records,
};

use crate::{
    drops::{DropMetrics, Dropped},
    is_guarded_certificate, is_reserved_for_presence,
};

/// Payloads up to this size share a block of memory, which holds at most `PAYLOADS_PER_BLOCK_MAX`
/// payloads.
const SMALL_PAYLOAD_BYTES: usize = 256;
const PAYLOADS_PER_BLOCK_MAX: usize = 32;

/// The bytes that a payload may keep in memory beyond twice its size, when it shares a run of batches
/// or a block with payloads for other clients. A queue charges half as much for each entry.
const SHARED_SLACK_BYTES: usize = 768;

/// The context that is needed to decode the records of one partition.
pub struct Scan<'a> {
    pub kafka_topic: &'a str,
    pub partition: PartitionId,
    /// The metadata image, which has the routes.
    pub image: &'a Image,
    /// The counters for records that cannot be read.
    pub drops: &'a DropMetrics,
    /// The node, whose configuration bounds unpacked batches and switches presence on.
    pub core: &'a Core,
}

/// One record that a scan visits.
pub struct Scanned<'a> {
    /// The record's MQTT topic.
    pub topic: &'a str,
    pub offset: Offset,
    /// The time of arrival, which is the record's timestamp unless a link has copied the message.
    pub arrival: TimestampMs,
    /// The producer of the record's transaction. `None` if the record is not transactional.
    pub transaction: Option<ProducerId>,
    /// The bytes that the scan has decompressed from earlier MQTT batches.
    pub unpacked: usize,
    /// The record's MQTT metadata, such as the RETAIN flag and the publisher.
    pub view: View<'a>,
    /// The record's value. `None` unless the record belongs to `mqtt.presence`.
    presence: Option<&'a [u8]>,
    payload: &'a [u8],
    batch: &'a Bytes,
    drops: &'a DropMetrics,
}

/// An allocator for the small payloads of messages that are queued together. Each new block has
/// room for as many payloads as were copied before, so that little memory is wasted.
#[derive(Default)]
pub struct Payloads {
    block: BytesMut,
    count: usize,
    /// True if the messages may go to different clients, each of which keeps the whole block.
    is_scattered: bool,
}

/// The running totals of a scan.
#[derive(Default)]
struct ScanCounts {
    /// Records without an MQTT topic.
    skipped: u64,
    /// See [`Scanned::unpacked`].
    unpacked: usize,
}

// === impl Scanned ===

impl Scanned<'_> {
    /// Returns the second, EMQX-style MQTT topic of a presence record. Returns `None` for other
    /// records.
    #[inline]
    pub fn alias(&self) -> Option<String> {
        presence::alias(self.topic, self.presence?)
    }

    /// Returns the same record with `alias` as the MQTT topic.
    #[inline]
    pub fn named<'b>(&'b self, alias: &'b str) -> Scanned<'b> {
        Scanned {
            topic: alias,
            presence: None,
            ..*self
        }
    }

    /// Builds the message. Headers that MQTT cannot carry are counted as dropped for `subscriber`,
    /// the first receiver.
    #[inline]
    pub fn message(&self, subscriber: &str) -> Message {
        let (message, dropped) = self.view.message(self.topic, &self.source(&Bytes::new()));
        self.counted(message, dropped, subscriber)
    }

    /// Like [`Scanned::message`], but copies a small payload into `payloads`.
    #[inline]
    pub fn message_in(&self, payloads: &mut Payloads, subscriber: &str) -> Message {
        let is_small = (1..=SMALL_PAYLOAD_BYTES).contains(&self.payload.len());
        if !is_small || (payloads.is_scattered && self.may_share_batch()) {
            return self.message(subscriber);
        }
        let nothing = Bytes::new();
        let source = self.source(&nothing);
        let payload = payloads.copy(self.payload);
        let (message, dropped) = self.view.message_with(self.topic, &source, payload);
        self.counted(message, dropped, subscriber)
    }

    /// Returns the memory that the message may share, which is `nothing` if the message would keep
    /// much more in memory than a queue is charged for it.
    #[inline]
    fn source<'b>(&'b self, nothing: &'b Bytes) -> Source<'b> {
        let batch = if self.may_share_batch() {
            self.batch
        } else {
            nothing
        };
        Source { batch }
    }

    #[inline]
    fn may_share_batch(&self) -> bool {
        self.batch.len() <= 2 * self.payload.len() + SHARED_SLACK_BYTES
    }

    #[inline]
    fn counted(&self, message: Message, dropped: usize, subscriber: &str) -> Message {
        if dropped > 0 {
            self.drops
                .record(Dropped::Header, subscriber, dropped as u64, &self.topic);
        }
        message
    }
}

// === impl Payloads ===

impl Payloads {
    /// Creates an allocator for messages that may go to different clients. Its blocks are small.
    pub fn scattered() -> Self {
        Self {
            is_scattered: true,
            ..Self::default()
        }
    }

    #[inline]
    fn copy(&mut self, payload: &[u8]) -> Bytes {
        if self.block.capacity() < payload.len() {
            self.block = BytesMut::with_capacity(if self.is_scattered {
                2 * payload.len() + SHARED_SLACK_BYTES
            } else {
                self.count.clamp(1, PAYLOADS_PER_BLOCK_MAX) * payload.len()
            });
        }
        self.count += 1;
        self.block.extend_from_slice(payload);
        self.block.split().freeze()
    }
}

/// Passes each data record of `chunk` at or above `from` to `visit`, in order, until `visit`
/// breaks. `topic` is a scratch buffer.
///
/// Records of aborted transactions are skipped. Records without an MQTT topic are counted and
/// skipped. So is a batch that cannot be decoded, because a retry would never succeed.
pub fn scan(
    scan: &Scan<'_>,
    chunk: &Chunk,
    from: Offset,
    topic: &mut String,
    visit: impl FnMut(&Scanned<'_>) -> ControlFlow<()>,
) {
    scan_below(scan, chunk, (from, ""), topic, visit);
}

/// Like [`scan`], but may leave out records whose MQTT topic does not begin with `prefix`. The
/// first record of each batch is always visited.
pub fn scan_below(
    scan: &Scan<'_>,
    chunk: &Chunk,
    (from, prefix): (Offset, &str),
    topic: &mut String,
    visit: impl FnMut(&Scanned<'_>) -> ControlFlow<()>,
) {
    let skipped = walk(scan, chunk, from, prefix, topic, visit);
    if skipped > 0 {
        scan.drops
            .record(Dropped::RoutedElsewhere, "", skipped, &scan.kafka_topic);
    }
}

/// Like [`scan`], for a reader that delivers nothing. Returns the number of records without an MQTT
/// topic instead of counting them as drops.
pub fn inspect(
    scan: &Scan<'_>,
    chunk: &Chunk,
    from: Offset,
    topic: &mut String,
    visit: impl FnMut(&Scanned<'_>) -> ControlFlow<()>,
) -> u64 {
    walk(scan, chunk, from, "", topic, visit)
}

fn walk(
    scan: &Scan<'_>,
    chunk: &Chunk,
    from: Offset,
    prefix: &str,
    topic: &mut String,
    mut visit: impl FnMut(&Scanned<'_>) -> ControlFlow<()>,
) -> u64 {
    let mut counts = ScanCounts::default();
    let unreadable = || {
        scan.drops
            .record(Dropped::Unreadable, "", 1, &scan.kafka_topic)
    };

    for run in &chunk.batches {
        // A shared payload keeps the whole read in memory, not just one batch. A short run from the
        // disk may be the remainder of a long read, so payloads do not share such a run.
        let is_whole = chunk.from_cache || run.len() > SHARED_BATCH_BYTES_MAX;
        let shared = if is_whole { run } else { &Bytes::new() };
        for batch in Batches::new(run.clone()) {
            let Ok((header, bytes)) = batch else {
                unreadable();
                break;
            };
            if header.attributes.is_control()
                || header.next_offset() <= from
                || chunk.is_aborted(&header)
            {
                continue;
            }

            let batch = (&header, &bytes);
            match scan_batch(
                scan,
                batch,
                shared,
                WantedRecords { from, prefix },
                topic,
                &mut counts,
                &mut visit,
            ) {
                Some(ControlFlow::Continue(())) => {}
                Some(ControlFlow::Break(())) => return counts.skipped,
                None => unreadable(),
            }
        }
    }

    counts.skipped
}

/// Whether a batch holds MQTT publishes and is compressed.
#[inline]
pub fn is_packed(header: &BatchHeader) -> bool {
    header.attributes.is_mqtt() && header.attributes.codec() != Ok(Codec::None)
}

/// The records that a scan must visit: from an offset on, and with a prefix of the MQTT topic.
#[derive(Clone, Copy)]
struct WantedRecords<'a> {
    from: Offset,
    prefix: &'a str,
}

/// Visits the records of one batch. Returns `None` if the batch cannot be decoded to the end.
/// Payloads may share the memory of `shared`.
fn scan_batch(
    scan: &Scan<'_>,
    (header, bytes): (&BatchHeader, &Bytes),
    shared: &Bytes,
    WantedRecords { from, prefix }: WantedRecords<'_>,
    topic: &mut String,
    counts: &mut ScanCounts,
    visit: &mut impl FnMut(&Scanned<'_>) -> ControlFlow<()>,
) -> Option<ControlFlow<()>> {
    let is_mqtt = header.attributes.is_mqtt();
    let transaction = header
        .attributes
        .is_transactional()
        .then_some(header.producer_id);
    let topic_of = TopicOf {
        kafka_topic: scan.kafka_topic,
        partition: scan.partition,
        image: scan.image,
        is_mqtt,
    };
    let is_presence = topic_of.is_presence();

    let bytes_max = scan.core.config.storage.decompressed_batch_bytes_max;
    let opened = records(bytes, bytes_max).ok()?;
    let key_prefix = topic_of.key_prefix(prefix);
    for (index, record) in opened.iter().enumerate() {
        let record: RecordView<'_> = record.ok()?;
        if record.offset < from || (index > 0 && key_prefix.rules_out(&record)) {
            continue;
        }
        // A client may have published under `$presence` while presence was off.
        if !topic_of.write(&record, topic)
            || (is_mqtt && is_reserved_for_presence(scan.core, topic))
            || (!is_mqtt && is_guarded_certificate(scan.core, topic))
        {
            counts.skipped += 1;
            continue;
        }

        let scanned = Scanned {
            topic,
            offset: record.offset,
            arrival: record.arrival,
            transaction,
            unpacked: counts.unpacked,
            view: View::new(&record, is_mqtt),
            presence: if is_presence { record.value } else { None },
            payload: record.bare_value(),
            batch: shared,
            drops: scan.drops,
        };
        if visit(&scanned).is_break() {
            return Some(ControlFlow::Break(()));
        }
    }

    if is_packed(header) {
        counts.unpacked += opened.body_bytes();
    }
    Some(ControlFlow::Continue(()))
}
