//! Encodes a message of the log as a PUBLISH, with the remote's topic, the link's properties and an
//! alias.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mainstem_broker::{Message, QoS, USER_PROPERTIES_MAX};
use mainstem_broker_mapping::{
    resent::{RESENT_HEADER, RESENT_VALUE},
    sparkplug::HISTORICAL_HEADER,
    topic,
};
use mainstem_env::Timeline;
use mainstem_log::QOS_0_HEADER;
use mainstem_mqtt::{
    codec::{self, PacketId, PropertyId, PropertyWriter, PublishOut},
    link::{self, Stamp, UNCERTAINTY_MS_MIN},
    properties_down,
};

use super::{
    aliases::{Aliases, Definition},
    login::Terms,
    rename, response_topic,
};
use crate::{
    loops::{MARK_PROPERTY, Passed, Way},
    metrics::Skip,
    outbox::Source,
    running::Running,
    spec,
};

/// The user property with a message's timestamp.
const ORIGIN_TIME: &str = "origin-time-ms";
/// The properties that `--drop-properties` can name.
const DROPPABLE: [(&str, PropertyId); 6] = [
    ("user", PropertyId::UserProperty),
    ("content-type", PropertyId::ContentType),
    ("payload-format", PropertyId::PayloadFormatIndicator),
    ("response-topic", PropertyId::ResponseTopic),
    ("correlation-data", PropertyId::CorrelationData),
    ("message-expiry", PropertyId::MessageExpiryInterval),
];

/// The reason for which a message is not encoded.
pub(super) enum Unsendable {
    Skipped(Skip),
    /// The packet exceeds the remote's limit.
    TooLarge,
    /// The remote's name for the topic is invalid.
    Invalid,
}

pub(super) struct Encoder<'a> {
    link: &'a Running,
    terms: Terms,
    /// The [`PropertyId::bit`]s of a message's own properties that are not sent.
    dropped: u64,
    adds_mark: bool,
    adds_time: bool,
    marks_resent: bool,
    pub(super) aliases: Aliases,
    /// The uptime at which the link has last observed the time, and up to which the ages count.
    pub(super) uptime: Duration,
}

impl<'a> Encoder<'a> {
    pub(super) fn new(link: &'a Running, terms: Terms) -> Self {
        let drops = |name: &str| spec::drops(&link.remote.spec, name);
        let dropped = DROPPABLE.iter().filter(|(name, _)| drops(name));
        Self {
            link,
            terms,
            dropped: dropped.map(|(_, id)| id.bit()).sum(),
            adds_mark: !drops(MARK_PROPERTY),
            adds_time: !drops(ORIGIN_TIME),
            marks_resent: spec::marks_resent(&link.remote.spec),
            aliases: Aliases::new(terms.aliases_max),
            uptime: Duration::ZERO,
        }
    }

    /// Appends the PUBLISH of a message to `out`. Returns the alias that the packet defines, if
    /// any.
    pub(super) fn encode(
        &mut self,
        message: &Message,
        source: &Source,
        packet_id: Option<PacketId>,
        is_dup: bool,
        time: &Timeline,
        out: &mut BytesMut,
    ) -> Result<Option<Definition>, Unsendable> {
        let remote = &self.link.remote;
        let terms = self.terms;
        if message.has_expired(time) {
            return Err(Unsendable::Skipped(Skip::Expired));
        }

        let name = rename(
            &message.topic,
            &remote.spec.local_prefix,
            &remote.spec.remote_prefix,
        );
        if !topic::is_safe_name(&name) {
            return Err(Unsendable::Invalid);
        }

        let keeps_expiry = self.dropped & PropertyId::MessageExpiryInterval.bit() == 0;
        let plain = PublishOut {
            dup: is_dup,
            qos: terms.qos,
            retain: message.retain && terms.keeps_retain,
            topic: &name,
            topic_alias: None,
            packet_id,
            expiry_secs: if keeps_expiry {
                message.seconds_left(time)
            } else {
                None
            },
            subscription_ids: &[],
            properties: &self.properties(message, source)?,
            payload: &message.payload,
        };

        if let Some((alias, definition)) = self.aliases.of(&name, remote.env.now()) {
            let aliased = PublishOut {
                topic: if definition.is_some() { &name } else { "" },
                topic_alias: Some(alias),
                ..plain
            };
            if aliased.encode(&terms.peer, out).is_ok() {
                return Ok(definition);
            }
        }

        let encoded = plain.encode(&terms.peer, out);
        encoded.map(|()| None).map_err(|_| Unsendable::TooLarge)
    }

    fn properties(&self, message: &Message, source: &Source) -> Result<Bytes, Unsendable> {
        if !self.terms.peer.version.is_v5() {
            return Ok(Bytes::new());
        }

        let mut user = &message.properties.user[..];
        let mark = self
            .link
            .marker
            .mark(Way::Out, &message.topic, &[], &message.payload);
        if mark.in_properties(user) == Passed::SameWay {
            return Err(Unsendable::Skipped(Skip::Loop));
        }

        if self.dropped & PropertyId::UserProperty.bit() != 0 {
            user = &[];
        }

        let mut kept = properties_down(&message.properties).without(self.dropped);
        let response_topic = self.translated_response_topic(message);
        if response_topic.is_some() {
            kept = kept.without(PropertyId::ResponseTopic.bit());
        }

        let mut block = PropertyWriter::after(&kept);
        if let Some(name) = response_topic {
            let written = block.text_bytes(PropertyId::ResponseTopic, name.as_bytes());
            written.map_err(|_| Unsendable::Invalid)?;
        }

        // A remote without the handshake may be a Mainstem that knows only the mark of Sparkplug.
        let lacks = |wanted: &str| !user.iter().any(|(name, _)| name == wanted);
        let is_resent = self.marks_resent && message.properties.is_resent();
        let adds_resent = is_resent && lacks(RESENT_HEADER);
        let adds_historical = is_resent && !self.terms.is_mainstem && lacks(HISTORICAL_HEADER);

        // A message that arrived by another link keeps the original timestamp.
        let adds_time = self.adds_time && lacks(ORIGIN_TIME);
        let origin_ms = message
            .properties
            .origin_ms
            .unwrap_or(message.timestamp_ms)
            .to_string();
        // The remote stores the copy at the link's QoS, and may remove it as it would the original.
        let adds_qos_0 = self.terms.is_mainstem
            && message.qos == QoS::AtMostOnce
            && self.terms.qos != codec::QoS::AtMostOnce
            && lacks(QOS_0_HEADER);
        let own = [
            adds_resent.then_some((RESENT_HEADER, RESENT_VALUE)),
            adds_historical.then_some((HISTORICAL_HEADER, "true")),
            self.adds_mark.then_some((MARK_PROPERTY, mark.as_str())),
            adds_time.then_some((ORIGIN_TIME, origin_ms.as_str())),
            adds_qos_0.then_some((QOS_0_HEADER, "true")),
        ];
        // The stamp needs a place too.
        let taken = user.len() + usize::from(self.terms.is_mainstem);
        let room = USER_PROPERTIES_MAX.saturating_sub(taken);
        for (name, value) in own.into_iter().flatten().take(room) {
            let written = block.user(name.as_bytes(), value.as_bytes());
            written.map_err(|_| Unsendable::Invalid)?;
        }

        let mut properties = block.finish();
        if self.terms.is_mainstem {
            properties = link::stamped(&properties, self.stamp(message, source));
        }
        Ok(properties.raw().clone())
    }

    fn stamp(&self, message: &Message, source: &Source) -> Stamp {
        let link = self.link;
        let age = link.times.age_of(source, message.timestamp_ms);
        if age.uncertainty_ms >= UNCERTAINTY_MS_MIN {
            link.counters.uncertain_time(age.uncertainty_ms, source);
        }
        Stamp::new(message, age, self.uptime)
    }

    fn translated_response_topic(&self, message: &Message) -> Option<String> {
        if self.dropped & PropertyId::ResponseTopic.bit() != 0 {
            return None;
        }

        response_topic::to_remote(self.link, message.properties.response_topic.as_deref()?)
    }
}
