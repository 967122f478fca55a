//! Selects records, and converts each record to the Kafka view and the MQTT view.

use std::{ops::Range, sync::Arc};

use mainstem_admin_types::{
    common::Binary,
    operator::{Decoded, Encoding, Excerpt, HEADERS_MAX, KafkaView, Parts, Record},
};
use mainstem_broker_mapping::{View, topic};
use mainstem_broker_mqtt::{Lens, SparkplugBirths};
use mainstem_metadata::Topic;
use mainstem_record::{PartitionId, RecordView};
use serde_json::Value;

use super::{
    decoder::{Decoder, Stored},
    fields::{self, Fields},
    payload,
    probe::Probe,
    text::{contains, contains_escaped, is_json_text},
};

/// The estimated bytes of JSON that each record and each header adds to a page, beyond its content.
pub(super) const OVERHEAD_BYTES: usize = 256;

/// Selects the records of one partition that match an admin API read, and converts each to the
/// Kafka and MQTT views that the caller may see.
#[derive(Clone)]
pub(super) struct Viewer {
    pub(super) id: PartitionId,
    pub(super) topic: Arc<Topic>,
    pub(super) lens: Arc<Lens>,
    /// If set, only records that a subscriber of this filter would receive are selected.
    pub(super) filter: Option<Arc<str>>,
    /// If set, only records with these timestamps are selected.
    pub(super) times_ms: Option<Range<i64>>,
    /// Whether MQTT subscribers get records of the topic.
    pub(super) has_mqtt: bool,
    /// Whether the caller may read the topic over Kafka.
    pub(super) has_kafka: bool,
    pub(super) bytes_max: usize,
    pub(super) probe: Arc<Probe>,
    pub(super) decoder: Decoder,
    /// The births for the chunk that is being examined.
    pub(super) births: Arc<SparkplugBirths>,
}

/// A record with the approximate size of the record's JSON.
pub(super) struct SizedRecord {
    pub(super) record: Record,
    pub(super) bytes: usize,
}

pub(super) fn excerpt(whole: &[u8], bytes_max: usize) -> Excerpt {
    let mut start = &whole[..whole.len().min(bytes_max)];
    let truncated = start.len() < whole.len();
    // A cut inside a character is moved back, so that text stays valid UTF-8.
    if truncated
        && let Err(error) = std::str::from_utf8(start)
        && error.error_len().is_none()
    {
        start = &start[..error.valid_up_to()];
    }
    Excerpt {
        content: Binary::of(start),
        bytes: whole.len(),
        truncated,
    }
}

/// Renders a binary payload as JSON, if a read with the `requested` encoding shows it. A JSON
/// payload needs no second copy.
pub(super) fn decoded(
    requested: Encoding,
    encoding: Encoding,
    value: &Value,
    bytes_max: usize,
) -> Option<Decoded> {
    let is_shown = match encoding {
        Encoding::Json => false,
        Encoding::Cbor | Encoding::Msgpack => true,
        _ => requested == Encoding::All,
    };
    is_shown.then(|| Decoded {
        encoding,
        json: excerpt(value.to_string().as_bytes(), bytes_max),
        fields_json: None,
    })
}

impl Viewer {
    fn stored<'a>(&'a self, record: &RecordView<'a>, is_mqtt: bool) -> Option<Stored<'a>> {
        Some(Stored {
            birth: self.births.at(record.offset).map(Arc::as_ref),
            ..Stored::of(record, is_mqtt)?
        })
    }

    pub(super) fn fields<'a>(
        &'a self,
        record: &RecordView<'a>,
        is_mqtt: bool,
    ) -> Option<Fields<'a>> {
        Fields::new(&self.decoder, self.stored(record, is_mqtt)?)
    }

    /// Returns the value as the read's protocol gives it: a read by MQTT filter gets it bare.
    pub(super) fn shown_value<'a>(&self, stored: Stored<'a>) -> &'a [u8] {
        match self.filter {
            Some(_) => stored.bare(),
            None => stored.value,
        }
    }

    /// Whether the record matches the filter, if there is one. `name` is a scratch buffer.
    pub(super) fn covers(&self, record: &RecordView<'_>, is_mqtt: bool, name: &mut String) -> bool {
        self.filter.as_ref().is_none_or(|filter| {
            self.lens.name(&self.topic, self.id, record, is_mqtt, name)
                && topic::matches(filter, name)
                && self.lens.may_read(name, &self.topic)
                && !self.lens.denies_key(record, is_mqtt, name)
        })
    }

    /// Writes the record's MQTT topic to `name`. Returns false if the record has no MQTT topic.
    pub(super) fn mqtt_name(
        &self,
        record: &RecordView<'_>,
        is_mqtt: bool,
        name: &mut String,
    ) -> bool {
        self.has_mqtt && self.lens.name(&self.topic, self.id, record, is_mqtt, name)
    }

    /// Whether a record matches the filter and the search. `name` is a scratch buffer.
    pub(super) fn selects(
        &self,
        record: &RecordView<'_>,
        is_mqtt: bool,
        name: &mut String,
    ) -> bool {
        if let Some(times_ms) = &self.times_ms
            && !times_ms.contains(&record.timestamp.0)
        {
            return false;
        }
        let is_covered = self.covers(record, is_mqtt, name);
        let has_text = |text: &str| self.has_text(record, is_mqtt, name, text);
        let is_by =
            |client_id: &str| View::new(record, is_mqtt).publisher() == Some(client_id.as_bytes());
        is_covered
            && self.probe.publisher.as_deref().is_none_or(is_by)
            && self.probe.text.as_deref().is_none_or(has_text)
            && self.probe.accepts(|| self.fields(record, is_mqtt))
    }

    /// Whether the record contains `text`. Only the parts visible to the caller are searched, so
    /// that a match reveals nothing else.
    fn has_text(
        &self,
        record: &RecordView<'_>,
        is_mqtt: bool,
        name: &mut String,
        text: &str,
    ) -> bool {
        let has = |bytes: Option<&[u8]>| bytes.is_some_and(|bytes| contains(bytes, text));
        let in_headers = || {
            record
                .headers
                .iter()
                .any(|(name, value)| has(Some(name)) || has(value))
        };
        has(record.value)
            || (self.has_kafka && (has(record.key) || in_headers()))
            || (self.mqtt_name(record, is_mqtt, name) && name.contains(text))
            || self.has_decoded_text(record, is_mqtt, text)
    }

    /// Whether the payload contains `text` as a reader sees it: JSON without its escapes, and a
    /// binary encoding as JSON. A guess at Protobuf is not searched.
    fn has_decoded_text(&self, record: &RecordView<'_>, is_mqtt: bool, text: &str) -> bool {
        let Some(stored) = self.stored(record, is_mqtt) else {
            return false;
        };
        let bare = stored.bare();
        if is_json_text(bare) {
            return contains_escaped(bare, text);
        }

        match self.decoder.decode(stored) {
            None | Some((Encoding::Json | Encoding::ProtobufNumbers, _)) => false,
            Some((_, value)) => {
                let json = value.to_string();
                json.contains(text) || contains_escaped(json.as_bytes(), text)
            }
        }
    }

    /// Returns the decoded payload, if the read requests it.
    fn decoded(&self, record: &RecordView<'_>, is_mqtt: bool) -> Option<Decoded> {
        let requested = self.probe.encoding?;
        let stored = self.stored(record, is_mqtt)?;
        let (encoding, value) = self.decoder.decode(stored)?;
        let mut shown = decoded(requested, encoding, &value, self.bytes_max)?;
        shown.fields_json = fields::natural(&self.decoder, stored, encoding)
            .filter(|natural| *natural != value)
            .map(|natural| excerpt(natural.to_string().as_bytes(), self.bytes_max));
        Some(shown)
    }

    /// Returns the fields that the read extracts, and whether their values are guessed.
    fn extracted(&self, record: &RecordView<'_>, is_mqtt: bool) -> (Vec<Option<Excerpt>>, bool) {
        let paths = &self.probe.fields;
        let found = if paths.is_empty() {
            None
        } else {
            self.fields(record, is_mqtt)
        };
        let excerpts = paths.iter().map(|path| {
            let text = payload::text(found.as_ref()?.get(path)?);
            Some(excerpt(text.as_bytes(), self.bytes_max))
        });
        let excerpts = Vec::from_iter(excerpts);

        let is_guess = found.as_ref().is_some_and(Fields::is_guess);
        let is_guessed = is_guess && excerpts.iter().any(Option::is_some);
        (excerpts, is_guessed)
    }

    /// Converts a record, and leaves out the costly parts that the read does not need.
    pub(super) fn show(&self, record: &RecordView<'_>, is_mqtt: bool) -> SizedRecord {
        let parts = self.probe.parts.unwrap_or(Parts::ALL);
        let headers_max = if parts == Parts::ALL { HEADERS_MAX } else { 0 };

        let mut bytes = OVERHEAD_BYTES;
        let mut cut = |whole: &[u8]| {
            bytes += whole.len().min(self.bytes_max);
            excerpt(whole, self.bytes_max)
        };
        let value = Stored::of(record, is_mqtt).map(|stored| cut(self.shown_value(stored)));
        let kafka = (self.has_kafka && parts.contains(Parts::KEY)).then(|| {
            let key = record.key.map(&mut cut);
            let headers = record
                .headers
                .iter()
                .take(headers_max)
                .map(|(name, value)| (cut(name), value.map(&mut cut)));
            KafkaView {
                key,
                headers: headers.collect(),
                header_count: record.headers.len(),
            }
        });

        let mut name = String::new();
        let is_named =
            parts.contains(Parts::MQTT_TOPIC) && self.mqtt_name(record, is_mqtt, &mut name);
        bytes += name.len() + record.headers.len().min(headers_max) * OVERHEAD_BYTES;
        if is_named {
            // MQTT properties are never truncated.
            let size =
                |(name, value): (&[u8], Option<&[u8]>)| name.len() + value.map_or(0, <[u8]>::len);
            bytes += record.headers.iter().map(size).sum::<usize>();
        }

        let decoded = self.decoded(record, is_mqtt);
        let (fields, fields_guessed) = self.extracted(record, is_mqtt);
        let added = fields
            .iter()
            .flatten()
            .chain(decoded.as_ref().map(|shown| &shown.json))
            .chain(decoded.iter().flat_map(|shown| &shown.fields_json));
        bytes += added
            .map(|part| part.bytes.min(self.bytes_max))
            .sum::<usize>();

        let record = Record {
            topic: self.topic.name.clone(),
            partition: self.id.index.0,
            offset: record.offset.0,
            timestamp_ms: record.timestamp.0,
            source: if is_mqtt { "mqtt" } else { "kafka" }.to_owned(),
            value,
            kafka,
            mqtt: is_named.then(|| Lens::view(record, is_mqtt, &name)),
            decoded,
            fields,
            fields_guessed,
        };
        SizedRecord { record, bytes }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_keeps_text_text_and_bytes_bytes() {
        let cut = excerpt("aé".as_bytes(), 2);
        assert_eq!(cut.content, Binary::Text("a".to_owned()));
        assert_eq!((cut.bytes, cut.truncated), (3, true));
        let whole = excerpt(b"a\xc3", 2);
        assert_eq!(whole.content.into_bytes(), Some(b"a\xc3".to_vec()));
        assert!(!whole.truncated);
        let binary = excerpt(b"\xff\x00\xc3\xa9", 3);
        assert_eq!(binary.content.into_bytes(), Some(b"\xff\x00\xc3".to_vec()));
    }
}
