//! Converts a message to a record, and back.

use std::borrow::Cow;

use bytes::Bytes;
use mainstem_broker_core::{LoginRights, Principal};
use mainstem_log::{BACKDATE_BIT, QOS2_HEADER, Qos2Id};
use mainstem_metadata::mqtt_routes::RoutePattern;
use mainstem_record::{
    AGE_HEADER, EncodedRecord, EncodedRecords, FrameMark, PartitionIndex, RecordView,
    partition_for_key,
};
use smallvec::SmallVec;

use crate::{
    HEADER_ERROR, HEADER_ROUTED, HEADER_TOPIC, HeaderFormat, HiddenKey, Message, MessageProperties,
    QoS, User, UserId,
    header_format::read_number,
    limits::{SHARED_BATCH_BYTES_MAX, SHARED_PAYLOAD_PART},
    properties::{self, Name},
    resent::RESENT_HEADER,
    sparkplug,
};

/// The position of the QoS in the record attributes (bits 4-5). These bits count only in a batch
/// with the MQTT mark.
const QOS_SHIFT: u8 = mainstem_record::MQTT_QOS_SHIFT;
/// Record attributes, bit 6: RETAIN.
const RETAIN_BIT: u8 = 1 << 6;

/// The number of headers that a record's header list holds without an allocation.
const HEADERS_INLINE: usize = 8;

/// The size up to which a payload is joined with its prefix without an allocation.
const FRAMED_INLINE_BYTES: usize = 256;

/// A name and a value.
type Header<'a> = (&'a [u8], Option<&'a [u8]>);

/// The key of a publish, and the header that the record also needs to recover the MQTT topic.
pub struct RecordKey<'a> {
    text: Option<Cow<'a, str>>,
    /// The first header of a routed publish. With this header a reader needs no route, which a node
    /// may not know yet or any longer.
    header: Option<(&'static str, &'a str)>,
}

/// A message that is to become a record.
pub struct Encode<'a> {
    pub key: RecordKey<'a>,
    pub payload: &'a [u8],
    pub qos: QoS,
    pub retain: bool,
    pub properties: &'a MessageProperties,
    /// The publisher's client id.
    pub client_id: &'a str,
    /// The publisher's user, if security is on. Only a retained message's record stores the user's
    /// id.
    pub user: Option<&'a User>,
    /// Whether the record stores the user's name even without RETAIN.
    pub always_names_user: bool,
    /// The login's rights, which only a retained message's record stores.
    pub login_rights: Option<&'a LoginRights>,
    /// The QoS 2 identity.
    pub qos2: Option<Qos2Id>,
    /// The milliseconds by which the record's timestamp is to precede its arrival. `None` unless a
    /// link has copied the message.
    pub age_ms: Option<u64>,
}

/// The form in which a record holds a message's payload.
#[derive(Debug, Clone, Copy)]
pub enum Stored<'a> {
    /// The value is the payload.
    Bare,
    /// The value is a schema registry's prefix and the payload. An empty payload is a null value,
    /// which deserializers accept.
    Framed { prefix: &'a [u8], mark: FrameMark },
    /// The value is the prefix alone, because the empty payload is a message.
    PrefixAlone { prefix: &'a [u8], mark: FrameMark },
    /// The value is a payload that does not fit the schema, and a header has the error.
    DeadLetter { error: &'a str },
}

/// Encodes a message as a record, with the payload in the form `stored`. Returns the record and its
/// attributes byte.
pub fn encode(
    format: HeaderFormat,
    message: &Encode<'_>,
    stored: Stored<'_>,
) -> (EncodedRecord, u8) {
    let key = message.key.text().map(str::as_bytes);
    let record = with_fields(format, message, stored, |value, headers| {
        EncodedRecord::new(key, value, headers.iter().copied())
    });
    let retain = if message.retain { RETAIN_BIT } else { 0 };
    let backdate = message.age_ms.map_or(0, |_| BACKDATE_BIT);
    (record, (message.qos as u8) << QOS_SHIFT | retain | backdate)
}

/// As [`encode`], for a Sparkplug birth. The record stores the user and the login's rights
/// even without RETAIN, because the birth's certificate needs them.
pub fn encode_birth(
    format: HeaderFormat,
    birth: Encode<'_>,
    stored: Stored<'_>,
) -> (EncodedRecord, u8) {
    let cleared = if birth.retain { 0 } else { RETAIN_BIT };
    let retained = Encode {
        retain: true,
        ..birth
    };
    let (record, attributes) = encode(format, &retained, stored);
    (record, attributes & !cleared)
}

/// As [`encode`], but appends the record to `records`. Returns its size in bytes.
pub fn encode_into(
    format: HeaderFormat,
    message: &Encode<'_>,
    stored: Stored<'_>,
    records: &mut EncodedRecords,
) -> usize {
    let key = message.key.text().map(str::as_bytes);
    with_fields(format, message, stored, |value, headers| {
        records.push(key, value, headers.iter().copied())
    })
}

/// Calls `write` with the value and the headers of a message's record.
fn with_fields<T>(
    format: HeaderFormat,
    message: &Encode<'_>,
    stored: Stored<'_>,
    write: impl FnOnce(Option<&[u8]>, &[Header<'_>]) -> T,
) -> T {
    let numbers = properties::Numbers::of(message.properties, format);
    let identity = message.qos2.map(|id| id.to_text_header());

    let age = message.age_ms.map(|age_ms| age_ms.to_string());

    let author = if message.retain { message.user } else { None };
    let author_id = author
        .and_then(|author| author.id)
        .map(|UserId(id)| format.number(id, &id.to_be_bytes()));
    let login = author
        .and(message.login_rights)
        .map(|rights| HeaderFormat::opaque(&rights.encode()));

    let user = &message.properties.user;
    let is_framed = matches!(stored, Stored::Framed { .. } | Stored::PrefixAlone { .. });
    let names: Vec<Name<'_>> = user
        .iter()
        .map(|(name, _)| properties::user_header(name, is_framed))
        .collect();

    let mut headers = SmallVec::<[Header<'_>; HEADERS_INLINE]>::new();
    if let Some((name, value)) = message.key.header {
        headers.push((name.as_bytes(), Some(value.as_bytes())));
    }
    headers.push((
        properties::CLIENT.as_bytes(),
        Some(message.client_id.as_bytes()),
    ));

    if let Some(publisher) = message.user
        && (message.retain || message.always_names_user)
    {
        let name = publisher.principal.name();
        headers.push((properties::USER.as_bytes(), Some(name.as_bytes())));
    }
    if let Some(id) = &author_id {
        headers.push((properties::USER_ID.as_bytes(), Some(id)));
    }
    if let Some(login) = &login {
        headers.push((properties::LOGIN.as_bytes(), Some(&login[..])));
    }

    properties::own_headers(message.properties, &numbers, |name, value| {
        headers.push((name.as_bytes(), Some(value)));
    });
    if let Some(identity) = &identity {
        headers.push((QOS2_HEADER.as_bytes(), Some(identity)));
    }
    if let Some(age) = &age {
        headers.push((AGE_HEADER.as_bytes(), Some(age.as_bytes())));
    }
    for (name, (_, value)) in names.iter().zip(user) {
        let name = match name {
            Name::Plain(name) => name.as_bytes(),
            Name::Escaped(name) => name.as_bytes(),
        };
        headers.push((name, Some(value.as_bytes())));
    }

    let mut framed;
    let value = match &stored {
        Stored::Bare => Some(message.payload),
        Stored::Framed { .. } if message.payload.is_empty() => None,
        Stored::Framed { prefix, mark } | Stored::PrefixAlone { prefix, mark } => {
            headers.push(mark.header());
            let bytes = prefix.len() + message.payload.len();
            framed = SmallVec::<[u8; FRAMED_INLINE_BYTES]>::with_capacity(bytes);
            framed.extend_from_slice(prefix);
            framed.extend_from_slice(message.payload);
            Some(&framed[..])
        }
        Stored::DeadLetter { error } => {
            headers.push((HEADER_ERROR.as_bytes(), Some(error.as_bytes())));
            Some(message.payload)
        }
    };

    write(value, &headers)
}

/// Whether a record that was encoded with these attributes is to be retained.
pub fn is_retained(attributes: u8) -> bool {
    attributes & RETAIN_BIT != 0
}

/// Whether a record that was encoded with these attributes was published at QoS 0.
pub fn is_at_most_once(attributes: u8) -> bool {
    QoS::from_bits((attributes >> QOS_SHIFT) & 0b11) == Some(QoS::AtMostOnce)
}

/// The batch in which a record was found.
pub struct Source<'a> {
    /// The batch's bytes, which a payload may share.
    pub batch: &'a Bytes,
}

/// A view of a record that answers delivery's questions before the message is decoded.
#[derive(Clone, Copy)]
pub struct View<'a> {
    record: &'a RecordView<'a>,
    is_mqtt: bool,
}

// === impl RecordKey ===

impl<'a> RecordKey<'a> {
    /// The key of a publish that no route matches.
    #[inline]
    pub fn plain(text: Option<&'a str>) -> Self {
        Self {
            text: text.map(Cow::Borrowed),
            header: None,
        }
    }

    /// The key of a publish that the route with `pattern` matches.
    pub fn routed(pattern: &RoutePattern, mqtt_topic: &'a str) -> Self {
        let header = match pattern.key_template() {
            Some(_) => (HEADER_TOPIC, mqtt_topic),
            None => (HEADER_ROUTED, ""),
        };
        Self {
            text: Some(pattern.key(mqtt_topic)),
            header: Some(header),
        }
    }

    /// The key of a dead letter, which is the whole MQTT topic.
    pub fn of_dead_letter(mqtt_topic: &'a str) -> Self {
        Self {
            text: Some(Cow::Borrowed(mqtt_topic)),
            header: Some((HEADER_TOPIC, mqtt_topic)),
        }
    }

    /// The key; `None` for a record without one.
    pub fn text(&self) -> Option<&str> {
        self.text.as_deref()
    }

    /// The partition that Kafka's partitioner chooses among `count`. A missing key counts as the
    /// empty key.
    #[inline]
    pub fn partition(&self, count: usize) -> PartitionIndex {
        let count = i32::try_from(count).unwrap_or(i32::MAX).max(1);
        partition_for_key(self.text().unwrap_or("").as_bytes(), count)
    }
}

// === impl View ===

impl<'a> View<'a> {
    /// Creates a view of `record`. `is_mqtt` says whether the batch consists of MQTT publishes.
    pub fn new(record: &'a RecordView<'a>, is_mqtt: bool) -> Self {
        Self { record, is_mqtt }
    }

    /// The QoS of the publish. A Kafka producer's record counts as QoS 1.
    #[inline]
    pub fn qos(&self) -> QoS {
        if !self.is_mqtt {
            return QoS::AtLeastOnce;
        }
        QoS::from_bits((self.record.attributes >> QOS_SHIFT) & 0b11).unwrap_or(QoS::AtLeastOnce)
    }

    /// Whether the record has a key, even an empty one.
    pub fn has_key(&self) -> bool {
        self.record.key.is_some()
    }

    /// The key of a producer's record whose MQTT topic is `topic`, if that does not show the key.
    #[inline]
    pub fn hidden_key(&self, topic: &str) -> Option<HiddenKey> {
        if self.is_mqtt {
            return None;
        }
        HiddenKey::of(topic, self.record.key?)
    }

    /// The RETAIN flag, which only an MQTT publish has.
    #[inline]
    pub fn retain(&self) -> bool {
        self.is_mqtt && self.record.attributes & RETAIN_BIT != 0
    }

    /// Whether the record tells of the past, and so becomes no last value: it is
    /// [resent](crate::resent), or is a decoded Sparkplug metric with a historical value.
    pub fn is_historical(&self) -> bool {
        let name = sparkplug::HISTORICAL_HEADER.as_bytes();
        self.record.headers.last(name).is_some() || self.is_resent()
    }

    /// Whether a rewound link has sent the record again.
    pub fn is_resent(&self) -> bool {
        self.record.headers.last(RESENT_HEADER.as_bytes()).is_some()
    }

    /// The client id of the publisher, if the record came by MQTT.
    pub fn publisher(&self) -> Option<&'a [u8]> {
        if !self.is_mqtt {
            return None;
        }
        self.record.headers.last(properties::CLIENT.as_bytes())
    }

    /// The QoS 2 identity, if the record came by MQTT and has one.
    pub fn qos2(&self) -> Option<Qos2Id> {
        if !self.is_mqtt {
            return None;
        }
        Qos2Id::from_header(self.record.headers.last(QOS2_HEADER.as_bytes())?)
    }

    /// The publisher's user, if the record is an MQTT publish that names one. Only the user of a
    /// retained publish or a Sparkplug birth is complete, and may decide access.
    pub fn user(&self) -> Option<User> {
        if !self.is_mqtt {
            return None;
        }
        let header = |name: &str| self.record.headers.last(name.as_bytes());
        let id = header(properties::USER_ID).and_then(|id| read_number(id, i64::from_be_bytes));
        Some(User {
            principal: Principal::user(&String::from_utf8_lossy(header(properties::USER)?)),
            id: id.map(UserId),
        })
    }

    /// The login rights that the record stores for [`Self::user`].
    pub fn login_rights(&self) -> Option<LoginRights> {
        if !self.is_mqtt {
            return None;
        }
        let value = self.record.headers.last(properties::LOGIN.as_bytes())?;
        LoginRights::decode(&HeaderFormat::read_opaque(value))
    }

    /// Decodes the message, and also returns the number of headers that were dropped. `topic` is
    /// the record's MQTT topic.
    pub fn message(&self, topic: &str, source: &Source<'_>) -> (Message, usize) {
        let payload = share(source.batch, self.record.bare_value());
        self.message_with(topic, source, payload)
    }

    /// As [`View::message`], with the caller's copy of the payload.
    #[inline]
    pub fn message_with(
        &self,
        topic: &str,
        source: &Source<'_>,
        payload: Bytes,
    ) -> (Message, usize) {
        let share = |part: &[u8]| share(source.batch, part);
        let (mut properties, dropped) =
            properties::read(&self.record.headers, self.is_mqtt, &payload, share);
        if self.record.timestamp != self.record.arrival {
            properties.origin_ms = Some(self.record.timestamp.0);
        }

        let mut message = Message::new(
            topic.to_owned(),
            payload,
            (self.qos(), self.retain()),
            properties,
            self.record.arrival.0,
        );
        message.hidden_key = self.hidden_key(topic).map(Box::new);
        (message, dropped)
    }
}

/// Returns `part` as a slice of `batch` if the part lies inside the batch and is worth keeping the
/// batch in memory for. Otherwise returns a copy, as for the body of a compressed batch.
fn share(batch: &Bytes, part: &[u8]) -> Bytes {
    let bounds = batch.as_ptr_range();
    let range = part.as_ptr_range();
    let inside = bounds.start <= range.start && range.end <= bounds.end;
    let small =
        batch.len() <= SHARED_BATCH_BYTES_MAX || part.len() >= batch.len() / SHARED_PAYLOAD_PART;
    if inside && small && !part.is_empty() {
        batch.slice_ref(part)
    } else {
        Bytes::copy_from_slice(part)
    }
}
