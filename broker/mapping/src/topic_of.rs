//! Derives the MQTT topic of a record.
//!
//! The record of a publish identifies its own topic. A Kafka producer's record gets a topic from
//! the routes that held at the record's offset, and never a topic that those routes send to another
//! Kafka topic. The exception is a route that admits producers, which counts only in its own topic.

use std::ops::Range;

use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{
    Image, PRESENCE_TOPIC,
    mqtt_routes::{MqttRoute, RouteTable},
};
use mainstem_record::{Headers, Offset, PartitionId, RecordView};

use crate::{
    HEADER_ROUTED, HEADER_TOPIC, Place, goes_to_overflow, limits::SENT_TOPIC_LEVELS_MAX, place,
    presence, topic,
};

/// The context from which the MQTT topic of a record is derived.
pub struct TopicOf<'a> {
    pub kafka_topic: &'a str,
    pub partition: PartitionId,
    /// The metadata that holds the routes.
    pub image: &'a Image,
    /// Whether the batch has the MQTT mark, which nobody else can set.
    pub is_mqtt: bool,
}

/// A cheap test on the key, with which a reader skips most unwanted records without deriving
/// topics. See [`TopicOf::key_prefix`].
#[derive(Debug, Clone, Copy)]
pub struct KeyPrefix<'a>(&'a [u8]);

impl KeyPrefix<'_> {
    /// Whether the record's topic certainly lacks the prefix. A routed record is never ruled out,
    /// because its key may be anything.
    #[inline]
    pub fn rules_out(self, record: &RecordView<'_>) -> bool {
        let is_route =
            |name: &[u8]| name == HEADER_TOPIC.as_bytes() || name == HEADER_ROUTED.as_bytes();
        !self.0.is_empty()
            && !record.key.is_some_and(|key| key.starts_with(self.0))
            && !record
                .headers
                .iter()
                .next()
                .is_some_and(|(name, _)| is_route(name))
    }
}

impl<'a> TopicOf<'a> {
    /// Writes the MQTT topic of a record to `out`. Returns false if the record has no topic,
    /// because a Kafka producer wrote it here while a route sent that topic elsewhere.
    pub fn write(&self, record: &RecordView<'_>, out: &mut String) -> bool {
        out.clear();
        let key = record.key.and_then(|key| std::str::from_utf8(key).ok());
        if self.is_mqtt {
            self.write_published(key, &record.headers, out);
            return true;
        }
        if self.is_presence() {
            return key.is_some_and(|client_id| presence::write_name(client_id, out));
        }
        self.write_produced(key, record, out) && !presence::holds(self.image, out)
    }

    /// Calls `add` with every topic that [`TopicOf::write`] can give a record, now or later, and possibly
    /// with others. That holds while the [`routes_fingerprint`] of the record's offset stays the same.
    /// `name` is working memory.
    pub fn candidates(
        &self,
        record: &RecordView<'_>,
        name: &mut String,
        mut add: impl FnMut(&str),
    ) {
        let key = record.key.and_then(|key| std::str::from_utf8(key).ok());
        name.clear();
        if self.is_mqtt {
            self.write_published(key, &record.headers, name);
            return add(name);
        }

        self.write_default(key, is_usable_key, name);
        add(name);
        if let Some(named) = named(&record.headers) {
            add(named);
        }

        let Some(key) = key else { return };
        if self.kafka_topic == OVERFLOW_TOPIC {
            add(key);
        }
        if self.kafka_topic == PRESENCE_TOPIC && presence::write_name(key, name) {
            add(name);
        }

        for route in self.routes().to_topic(self.kafka_topic) {
            if !route.held_at(self.kafka_topic, self.partition, record.offset) {
                continue;
            }
            if topic::matches(route.pattern.plain(), key) {
                add(key);
            }
            if route.pattern.topic_of(key, name) {
                add(name);
            }
        }
    }

    /// Returns the prefix that a record's key must have for the MQTT topic to begin with `prefix`.
    pub fn key_prefix<'p>(&self, prefix: &'p str) -> KeyPrefix<'p> {
        if !self.is_mqtt || self.kafka_topic == OVERFLOW_TOPIC {
            return KeyPrefix(&[]);
        }

        let rest = prefix
            .strip_prefix(self.kafka_topic)
            .and_then(|rest| rest.strip_prefix('/'));
        KeyPrefix(rest.unwrap_or_default().as_bytes())
    }

    /// Whether the Kafka topic is the broker's `mqtt.presence`.
    #[inline]
    pub fn is_presence(&self) -> bool {
        self.kafka_topic == PRESENCE_TOPIC && self.image.presence_topic().is_some()
    }

    fn write_produced(&self, key: Option<&str>, record: &RecordView<'_>, out: &mut String) -> bool {
        let offset = record.offset;
        let is_ours = |name: &&str| self.routes_back(name, offset);
        let whole = if self.kafka_topic == OVERFLOW_TOPIC {
            key
        } else {
            None
        };
        let named = named(&record.headers).filter(is_ours);
        if let Some(name) = named.or_else(|| whole.filter(is_ours)) {
            out.push_str(name);
            return true;
        }

        if key.is_some_and(|key| self.write_routed(key, offset, out)) {
            return true;
        }
        self.write_default(key, is_usable_key, out);
        self.route_at(out, offset)
            .is_none_or(|route| route.topic == self.kafka_topic)
    }

    /// Writes the topic of a publish, which never changes. A topic with a control character is kept
    /// too: the message is then not sent, rather than sent under another name.
    fn write_published(&self, key: Option<&str>, headers: &Headers<'_>, out: &mut String) {
        // A route's header comes first.
        let whole = match headers.iter().next() {
            Some((name, value)) if name == HEADER_TOPIC.as_bytes() => {
                value.and_then(|value| std::str::from_utf8(value).ok())
            }
            Some((name, _)) if name == HEADER_ROUTED.as_bytes() => key,
            _ if self.kafka_topic == OVERFLOW_TOPIC => key,
            _ => None,
        };
        match whole.filter(|whole| topic::is_legal_name(whole)) {
            Some(whole) => out.push_str(whole),
            None => self.write_default(key, topic::is_legal_name, out),
        }
    }

    /// Writes the default topic: the Kafka topic, followed by the key if the key can be part of a
    /// topic name.
    fn write_default(&self, key: Option<&str>, is_usable: impl Fn(&str) -> bool, out: &mut String) {
        out.clear();
        out.push_str(self.kafka_topic);
        if let Some(key) = key
            && self.kafka_topic.len() + 1 + key.len() <= topic::TOPIC_BYTES_MAX
            && (key.is_empty() || is_usable(key))
        {
            out.push('/');
            out.push_str(key);
        }
    }

    /// Writes the topic that `key` stands for under a route into this Kafka topic, and returns
    /// whether there is one. The key is either the whole topic or follows the route's key template.
    /// If both fit, the topic whose publish would have produced this key wins.
    fn write_routed(&self, key: &str, offset: Offset, out: &mut String) -> bool {
        let routes = self.routes().to_topic(self.kafka_topic);
        if routes.is_empty() {
            return false;
        }
        let route_here = |name: &str| {
            let route = self.route_at(name, offset);
            route.filter(|route| route.topic == self.kafka_topic && is_deliverable(name))
        };
        let whole = route_here(key);
        if whole.is_none_or(|route| route.pattern.key_template().is_some()) {
            for route in routes {
                if route.pattern.topic_of(key, out)
                    && route_here(out).is_some_and(|first| std::ptr::eq(first, &**route))
                {
                    return true;
                }
            }
        }
        out.clear();
        out.push_str(key);
        whole.is_some()
    }

    /// Whether a publish to `name` went to this Kafka topic when the record at `offset` was
    /// written. Without this check, a producer could publish as any topic.
    fn routes_back(&self, name: &str, offset: Offset) -> bool {
        if !is_deliverable(name) {
            return false;
        }
        if let Some(route) = self.route_at(name, offset) {
            return route.topic == self.kafka_topic;
        }
        if goes_to_overflow(self.image, name) {
            return self.kafka_topic == OVERFLOW_TOPIC;
        }
        if self.kafka_topic == OVERFLOW_TOPIC {
            let (level, _) = topic::split_first_level(name);
            let moved = self.routes().moved_levels().get(level);
            return moved
                .is_some_and(|closure| closure.held_at(OVERFLOW_TOPIC, self.partition, offset));
        }
        matches!(place(name), Place::Own { level, .. } if level == self.kafka_topic)
    }

    /// The route that decides whether a producer's record at `offset` may have the topic `name`.
    fn route_at(&self, name: &str, offset: Offset) -> Option<&'a MqttRoute> {
        let held = |route: &MqttRoute| route.held_at(self.kafka_topic, self.partition, offset);
        let route = self.routes().first(name, held)?;
        if route.admits_producers && route.topic != self.kafka_topic {
            return None;
        }
        Some(route)
    }

    fn routes(&self) -> &'a RouteTable {
        &self.image.mqtt_routes
    }
}

/// A digest of the metadata that [`TopicOf::candidates`] uses for the records at `offsets`: the
/// routes into the partition's topic, and the part of `offsets` in which each route holds.
///
/// The digest is 0 without such routes. Dictionaries store it, so the algorithm must not change
/// between releases.
pub fn routes_fingerprint(image: &Image, partition: PartitionId, offsets: &Range<Offset>) -> u64 {
    if image.mqtt_routes.all().is_empty() {
        return 0;
    }
    let Some(topic) = image.topic_by_id(partition.topic) else {
        return 0;
    };

    let mut sum = 0_u64;
    for route in image.mqtt_routes.to_topic(&topic.name) {
        let start = route.added.offset(partition).max(offsets.start);
        let removed = route.removed.as_ref().filter(|removed| removed.is_settled);
        let end = removed.map_or(offsets.end, |removed| {
            removed.offset(partition).min(offsets.end)
        });
        if start < end {
            let parts: [&[u8]; 5] = [
                &start.0.to_le_bytes(),
                &end.0.to_le_bytes(),
                route.pattern.filter().as_bytes(),
                &[0],
                route.pattern.key_template().unwrap_or_default().as_bytes(),
            ];
            // A sum does not depend on the order of the routes, and neither do the candidates.
            sum = sum.wrapping_add(fnv1a(parts.into_iter().flatten()));
        }
    }

    sum
}

fn fnv1a<'b>(bytes: impl Iterator<Item = &'b u8>) -> u64 {
    bytes.fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

/// Whether a Kafka producer's key can follow its Kafka topic in a topic name.
pub(crate) fn is_usable_key(key: &str) -> bool {
    topic::is_safe_name(key) && topic::level_count(key) < SENT_TOPIC_LEVELS_MAX
}

/// The value of the header `mqtt.topic`.
fn named<'h>(headers: &Headers<'h>) -> Option<&'h str> {
    if headers.is_empty() {
        return None;
    }
    std::str::from_utf8(headers.last(HEADER_TOPIC.as_bytes())?).ok()
}

/// Whether a Kafka producer may give its record this topic.
fn is_deliverable(name: &str) -> bool {
    topic::is_safe_name(name)
        && !topic::is_reserved(name)
        && topic::level_count(name) <= SENT_TOPIC_LEVELS_MAX
}
