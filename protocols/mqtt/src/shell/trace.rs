//! Describes packets for an operator's trace. A packet is described only if its client is traced.
//!
//! A trace never shows passwords, authentication data or the content of a will. It also hides the
//! values of user properties in CONNECT and AUTH, where clients put credentials too.

use std::net::SocketAddr;

use mainstem_admin_types::mqtt::EventKind;
use mainstem_broker::{Delivery, MountPoint, Traced, Tracer};

use super::{Context, convert, mount};
use crate::{
    codec::{
        Ack, AckKind, Auth, ConnAck, Connect, Disconnect, Packet, PacketId, Properties, PropertyId,
        Publish, QoS, ReasonCode, SubAck, Subscribe, UnsubAck, Unsubscribe, Version,
        properties::Value,
    },
    machine::{Outgoing, SendPublish},
};

/// The placeholder for a value that is not shown.
const HIDDEN: &str = "(hidden)";
/// The maximum number of bytes that are shown of binary data.
const BINARY_BYTES_MAX: usize = 64;

/// A packet that can be shown in a trace.
pub(crate) trait Describe {
    fn describe(&self) -> Traced;
}

/// Reports the events of one connection.
#[derive(Clone, Copy)]
pub(crate) struct Tap<'a> {
    tracer: &'a Tracer,
    client_id: &'a str,
    address: SocketAddr,
}

/// A protocol version as operators write it.
pub(crate) fn version_name(version: Version) -> &'static str {
    match version {
        Version::V31 => "3.1",
        Version::V311 => "3.1.1",
        Version::V5 => "5",
    }
}

/// Describes a client's packet. `aliased` is the topic that the alias of a PUBLISH stands for.
/// Topics and filters get the prefix of a `mount_point`, because the reader's rights to the full
/// topic decide what the trace shows.
pub(crate) fn of_client(
    packet: &Packet,
    aliased: Option<&str>,
    mount_point: Option<&MountPoint>,
) -> Traced {
    match packet {
        Packet::Connect(connect) => connect.describe(),
        Packet::Publish(publish) => of_publish(publish, aliased, mount_point),
        Packet::PubAck(ack) => of_ack(AckKind::PubAck, ack),
        Packet::PubRec(ack) => of_ack(AckKind::PubRec, ack),
        Packet::PubRel(ack) => of_ack(AckKind::PubRel, ack),
        Packet::PubComp(ack) => of_ack(AckKind::PubComp, ack),
        Packet::Subscribe(subscribe) => of_subscribe(subscribe, mount_point),
        Packet::Unsubscribe(unsubscribe) => of_unsubscribe(unsubscribe, mount_point),
        Packet::PingReq => Traced::packet("PINGREQ"),
        Packet::Disconnect(disconnect) => disconnect.describe(),
        Packet::Auth(auth) => auth.describe(),
    }
}

fn of_publish(
    publish: &Publish,
    aliased: Option<&str>,
    mount_point: Option<&MountPoint>,
) -> Traced {
    let mut traced = publish_head(publish.packet_id, publish.qos, publish.retain, publish.dup);
    let topic = publish
        .topic
        .as_ref()
        .map(|topic| topic.as_str())
        .or(aliased)
        .unwrap_or_default();
    let full = mount_point.map(|mount_point| mount_point.topic(topic));
    traced.message(full.as_deref().unwrap_or(topic), &publish.payload);
    with_properties(traced, &publish.properties, false)
}

fn publish_head(packet_id: Option<PacketId>, qos: QoS, retain: bool, dup: bool) -> Traced {
    let mut traced = Traced::packet("PUBLISH");
    if let Some(packet_id) = packet_id {
        traced.field("packet_id", packet_id.get());
    }
    traced.field("qos", qos.bits());
    traced.field("retain", retain).field("dup", dup);
    traced
}

fn of_ack(kind: AckKind, ack: &Ack) -> Traced {
    let name = match kind {
        AckKind::PubAck => "PUBACK",
        AckKind::PubRec => "PUBREC",
        AckKind::PubRel => "PUBREL",
        AckKind::PubComp => "PUBCOMP",
    };
    let traced = with_reasons(numbered(name, ack.packet_id), &[ack.reason]);
    with_properties(traced, &ack.properties, false)
}

fn of_subscribe(subscribe: &Subscribe, mount_point: Option<&MountPoint>) -> Traced {
    let mut traced = numbered("SUBSCRIBE", subscribe.packet_id);
    for subscription in &subscribe.subscriptions {
        let options = &subscription.options;
        traced.field(
            "filter",
            mount::full_filter(mount_point, &subscription.filter),
        );
        traced.field("qos", options.qos.bits());
        if options.no_local {
            traced.field("no_local", true);
        }
        if options.retain_as_published {
            traced.field("retain_as_published", true);
        }
        if options.retain_handling as u8 != 0 {
            traced.field("retain_handling", options.retain_handling as u8);
        }
    }
    with_properties(traced, &subscribe.properties, false)
}

fn of_unsubscribe(unsubscribe: &Unsubscribe, mount_point: Option<&MountPoint>) -> Traced {
    let mut traced = numbered("UNSUBSCRIBE", unsubscribe.packet_id);
    for filter in &unsubscribe.filters {
        traced.field("filter", mount::full_filter(mount_point, filter));
    }
    with_properties(traced, &unsubscribe.properties, false)
}

fn numbered(name: &'static str, packet_id: PacketId) -> Traced {
    let mut traced = Traced::packet(name);
    traced.field("packet_id", packet_id.get());
    traced
}

fn with_reasons(mut traced: Traced, reasons: &[ReasonCode]) -> Traced {
    for reason in reasons {
        traced.field("reason_code", format_args!("0x{:02X}", reason.0));
    }
    traced
}

fn with_properties(mut traced: Traced, properties: &Properties, is_login: bool) -> Traced {
    let text = String::from_utf8_lossy;
    for property in properties.iter() {
        let value = match property.value {
            _ if property.id == PropertyId::AuthenticationData => HIDDEN.to_owned(),
            Value::Byte(number) => number.to_string(),
            Value::U16(number) => number.to_string(),
            Value::U32(number) | Value::Varint(number) => number.to_string(),
            Value::Text(bytes) => text(bytes).into_owned(),
            Value::Binary(bytes) => hexadecimal(bytes),
            Value::Pair(name, _) if is_login => format!("{}:{HIDDEN}", text(name)),
            Value::Pair(name, value) => format!("{}:{}", text(name), text(value)),
        };
        traced.property(&property_name(property.id), &value);
    }
    traced
}

fn hexadecimal(bytes: &[u8]) -> String {
    let start = bytes.iter().take(BINARY_BYTES_MAX);
    let digits: String = start.map(|byte| format!("{byte:02x}")).collect();
    let is_cut = bytes.len() > BINARY_BYTES_MAX;
    format!("0x{digits}{}", if is_cut { "..." } else { "" })
}

/// The property's name in the specification, in snake case.
fn property_name(id: PropertyId) -> String {
    let mut name = String::new();
    for letter in format!("{id:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

// === impl Tap ===

impl<'a> Tap<'a> {
    #[inline]
    pub(crate) fn new(context: &'a Context, client_id: &'a str, address: SocketAddr) -> Self {
        Self {
            tracer: context.broker.mqtt().admin().tracer(),
            client_id,
            address,
        }
    }

    #[inline]
    pub(crate) fn record(self, kind: EventKind, describe: impl FnOnce() -> Traced) {
        if self.tracer.follows(self.client_id) {
            self.tracer
                .record(self.client_id, self.address, kind, describe());
        }
    }

    #[inline]
    pub(crate) fn sent(self, packet: &impl Describe) {
        self.record(EventKind::Sent, || packet.describe());
    }

    /// Records a dropped message. `reason` is the metric label.
    pub(crate) fn unsent(self, message: &SendPublish<Delivery>, reason: &str) {
        self.record(EventKind::Unsent, || {
            let mut traced = message.describe();
            traced.field("reason", reason);
            traced
        });
    }

    /// Records the end of the connection. `reason` is the metric label.
    pub(crate) fn closed(self, reason: &str, cause: Option<&str>) {
        self.record(EventKind::Closed, || {
            let mut traced = Traced::default();
            traced.field("reason", reason);
            if let Some(cause) = cause {
                traced.field("cause", cause);
            }
            traced
        });
    }
}

// === impl Describe ===

impl Describe for Connect {
    fn describe(&self) -> Traced {
        let mut traced = Traced::packet("CONNECT");
        traced.field("protocol", version_name(self.version));
        traced.field("clean_start", self.clean_start);
        traced.field("keep_alive", self.keep_alive_secs);
        if self.is_bridge {
            traced.field("bridge", true);
        }
        if let Some(name) = &self.username {
            traced.field("user_name", name.as_str());
        }
        if self.password.is_some() {
            traced.field("password", HIDDEN);
        }
        if let Some(will) = &self.will {
            traced.field("will_topic", will.topic.as_str());
            traced.field("will_qos", will.qos.bits());
            traced.field("will_retain", will.retain);
            traced.field("will_delay", will.delay_secs());
            traced.field("will_payload_bytes", will.payload.len());
        }
        with_properties(traced, &self.properties, true)
    }
}

impl Describe for ConnAck {
    fn describe(&self) -> Traced {
        let mut traced = with_reasons(Traced::packet("CONNACK"), &[self.reason]);
        traced.field("session_present", self.session_present);
        with_properties(traced, &self.properties, true)
    }
}

impl Describe for Auth {
    fn describe(&self) -> Traced {
        let traced = with_reasons(Traced::packet("AUTH"), &[self.reason]);
        with_properties(traced, &self.properties, true)
    }
}

impl Describe for Disconnect {
    fn describe(&self) -> Traced {
        let traced = with_reasons(Traced::packet("DISCONNECT"), &[self.reason]);
        with_properties(traced, &self.properties, false)
    }
}

impl Describe for SubAck {
    fn describe(&self) -> Traced {
        with_reasons(numbered("SUBACK", self.packet_id), &self.reasons)
    }
}

impl Describe for UnsubAck {
    fn describe(&self) -> Traced {
        with_reasons(numbered("UNSUBACK", self.packet_id), &self.reasons)
    }
}

impl Describe for Outgoing {
    fn describe(&self) -> Traced {
        match self {
            Self::Ack(kind, ack) => of_ack(*kind, ack),
            Self::PingResp => Traced::packet("PINGRESP"),
        }
    }
}

impl Describe for SendPublish<Delivery> {
    fn describe(&self) -> Traced {
        let delivery = &self.delivery;
        let message = &self.delivery.message;
        let mut traced = publish_head(self.packet_id, self.qos, delivery.retain, self.dup);
        for id in delivery.subscription_ids.as_slice() {
            traced.field("subscription_identifier", id);
        }
        traced.message(&message.topic, &message.payload);
        let properties = convert::properties_down(&message.properties);
        with_properties(traced, &properties, false)
    }
}
