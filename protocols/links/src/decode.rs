//! Decodes a read of the log into items for the outbox. Records that the link has stored itself are
//! left out (I-LINK-4).

use std::{ops::Range, sync::Arc};

use bytes::Bytes;
use mainstem_broker::{Chunk, Image};
use mainstem_broker_mapping::{self as mapping, TopicOf, View, topic};
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_record::{
    BatchHeader, Batches, EncodedRecord, Offset, PartitionId, RecordView, records,
};

use crate::{
    loops::{MARK_HEADER, Mark, Passed, Way},
    metrics::Skip,
    outbox::{Body, Item, Progress, Record, Source},
    selection::Selection,
};

/// Decoding of a read stops at this many bytes of records. A compressed batch may hold many more.
const DECODED_BYTES_MAX: usize = 4 << 20;

/// Decodes one read.
pub(crate) struct Decoder<'a> {
    selection: &'a Selection,
    image: &'a Image,
    topic: Arc<str>,
    partition: PartitionId,
    /// The offsets that are left to decode.
    left: Range<Offset>,
    items: Vec<Item>,
    bytes: usize,
    bytes_max: usize,
    /// The MQTT topic of the present record.
    mqtt_topic: String,
    /// Whether each record is a retained message, as in a topic of last values and in presence.
    is_retained: bool,
    /// Whether the messages that the link itself has stored become items too.
    has_inbound: bool,
    /// The MQTT messages below this offset are marked as resent.
    resent_end: Offset,
    /// Whether the deletions of retained messages are exempt from that.
    repeats_deletions: bool,
}

impl<'a> Decoder<'a> {
    /// Creates a decoder for the offsets from `from` up to `end`.
    pub(crate) fn new(
        selection: &'a Selection,
        image: &'a Image,
        from: Source,
        end: Offset,
    ) -> Self {
        let stored_in = image.topic_by_id(from.partition.topic);
        let of_mqtt = selection.view.as_ref().zip(stored_in);
        Self {
            is_retained: of_mqtt.is_some_and(|(view, topic)| view.retains_last_values(topic)),
            has_inbound: false,
            resent_end: Offset::ZERO,
            repeats_deletions: false,
            selection,
            image,
            topic: from.topic,
            partition: from.partition,
            left: from.offset..end,
            items: Vec::new(),
            bytes: 0,
            bytes_max: DECODED_BYTES_MAX,
            mqtt_topic: String::new(),
        }
    }

    /// Also returns the MQTT messages that the link itself has stored, as [`Item::Retained`].
    pub(crate) fn with_inbound(mut self) -> Self {
        self.has_inbound = true;
        self
    }

    /// Marks the MQTT messages below `end` as resent (I-LINK-7). With `repeats_deletions`, the caller
    /// must judge the deletions of retained messages.
    pub(crate) fn resending_below(mut self, end: Offset, repeats_deletions: bool) -> Self {
        self.resent_end = end;
        self.repeats_deletions = repeats_deletions;
        self
    }

    /// Stops at `bytes_max` of records, if that is below the usual limit.
    pub(crate) fn within(mut self, bytes_max: usize) -> Self {
        self.bytes_max = self.bytes_max.min(bytes_max);
        self
    }

    /// Returns the items of `chunk`, and the offset of the next read.
    pub(crate) fn decode(mut self, chunk: &Chunk) -> (Vec<Item>, Offset) {
        for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
            let Ok((header, bytes)) = batch else {
                self.lose(self.left.end);
                break;
            };
            let end = header.next_offset().min(self.left.end);
            if end <= self.left.start {
                continue;
            }
            let is_data = !header.attributes.is_control() && !chunk.is_aborted(&header);
            if is_data && self.batch(&header, &bytes).is_none() {
                self.left.start = self.left.start.max(header.base_offset);
                self.lose(end);
            }
            self.left.start = end.min(self.left.end);
        }
        let reached = Progress::Log(self.partition, self.left.end);
        self.items.push(Item::Reached(reached));
        (self.items, self.left.end)
    }

    fn source(&self, offset: Offset) -> Source {
        Source {
            topic: self.topic.clone(),
            partition: self.partition,
            offset,
        }
    }

    /// Reports the undecoded offsets below `end` as corrupt.
    fn lose(&mut self, end: Offset) {
        let from = self.left.start;
        if from < end {
            let count = self.image.count_offsets(self.partition, from..end);
            let lost = Item::Lost(self.source(from), end, Skip::Corrupt, count.unsigned_abs());
            self.items.push(lost);
        }
    }

    /// Decodes one batch. Returns `None` if the batch cannot be read to the end.
    fn batch(&mut self, header: &BatchHeader, bytes: &Bytes) -> Option<()> {
        let storage = &self.selection.node.config().storage;
        let opened = records(bytes, storage.decompressed_batch_bytes_max).ok()?;
        for record in opened.iter() {
            let record = record.ok()?;
            if !self.left.contains(&record.offset) {
                continue;
            }
            if let Some(body) = self.body(&record, header.attributes.is_mqtt()) {
                self.bytes += body.queued_bytes();
                let source = self.source(record.offset);
                self.items
                    .push(Item::Record(source, record.arrival.0, body));
            }
            self.left.start = record.offset.next();
            if self.bytes >= self.bytes_max {
                self.left.end = self.left.start;
                break;
            }
        }
        Some(())
    }

    /// Returns the body to send, or `None` if the record is not for the link. The body is a copy,
    /// and so keeps no read in memory.
    fn body(&mut self, record: &RecordView<'_>, is_mqtt: bool) -> Option<Body> {
        let topic_of = TopicOf {
            kafka_topic: &self.topic,
            partition: self.partition,
            image: self.image,
            is_mqtt,
        };

        let Some(view) = &self.selection.view else {
            let key = record.key.unwrap_or_default();
            let value = record.value.unwrap_or_default();
            let mark = self
                .selection
                .marker
                .mark(Way::Out, &self.topic, key, value);
            match mark.in_headers(record.headers.iter()) {
                Passed::OtherWay
                    if self
                        .selection
                        .inbound
                        .iter()
                        .any(|name| **name == *self.topic) =>
                {
                    return None;
                }
                Passed::SameWay => {
                    let source = self.source(record.offset);
                    let next = record.offset.next();
                    self.items.push(Item::Lost(source, next, Skip::Loop, 1));
                    return None;
                }
                Passed::Never | Passed::OtherWay => {}
            }

            let is_hidden = is_mqtt
                && record.headers.last(b"mqtt.topic").is_none()
                && (*self.topic == *OVERFLOW_TOPIC
                    || record.headers.last(b"mqtt.routed").is_some());
            let is_named = is_hidden && topic_of.write(record, &mut self.mqtt_topic);
            let name = is_named.then_some(self.mqtt_topic.as_str());
            return Some(Body::Record(copy(record, name, &mark)));
        };

        let marks = View::new(record, is_mqtt);
        let matches = |name: &str| {
            view.filters()
                .iter()
                .any(|filter| topic::matches(filter, name))
        };
        let is_inbound = marks.publisher() == Some(self.selection.caller.client_id.as_bytes());
        let is_wanted = (self.has_inbound || !is_inbound)
            && topic_of.write(record, &mut self.mqtt_topic)
            && (is_mqtt || view.takes_produced(&self.mqtt_topic))
            && matches(&self.mqtt_topic);
        if !is_wanted {
            return None;
        }

        let batch = &Bytes::new();
        let (mut message, _) = marks.message(&self.mqtt_topic, &mapping::Source { batch });
        message.retain |= self.is_retained && !marks.is_historical();
        let is_exempt = self.repeats_deletions && message.retain && message.payload.is_empty();
        if record.offset < self.resent_end && !is_exempt {
            message.mark_resent();
        }

        let message = Arc::new(message);
        if is_inbound {
            self.bytes += message.queued_bytes();
            let item = Item::Retained(self.source(record.offset), message, Progress::None);
            self.items.push(item);
            return None;
        }
        Some(Body::Message(message))
    }
}

fn copy<'r>(record: &RecordView<'r>, mqtt_topic: Option<&'r str>, mark: &'r Mark) -> Record {
    let named = mqtt_topic.map(|name| (&b"mqtt.topic"[..], Some(name.as_bytes())));
    let headers = named.into_iter().chain(record.headers.iter());
    let len = |bytes: Option<&[u8]>| bytes.map_or(0, <[u8]>::len);
    let header_bytes = headers.clone().map(|(name, value)| name.len() + len(value));
    let mark = (MARK_HEADER, Some(mark.as_str().as_bytes()));
    Record {
        key: record.key.map(Bytes::copy_from_slice),
        age_ms: record.arrival.0.saturating_sub(record.timestamp.0),
        is_outdated: false,
        content_bytes: len(record.key) + len(record.value) + header_bytes.sum::<usize>(),
        encoded: EncodedRecord::new(record.key, record.value, headers.chain([mark])),
    }
}
