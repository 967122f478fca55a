//! What operators get and send. The same JSON passes between nodes, over admin HTTP and out of the
//! command line. Every key of a response is always present, and `null` if it does not apply. Times
//! are milliseconds since the Unix epoch.

mod login;

use std::net::{IpAddr, SocketAddr};

use mainstem_broker_core::query::bounded::list;
pub use mainstem_broker_core::query::common::{
    Binary, Error, PAGE_ITEMS_DEFAULT, PAGE_ITEMS_MAX, Page, Paging, Unreachable,
};
use mainstem_broker_mapping::{MessageProperties, USER_PROPERTIES_MAX};
use serde::{Deserialize, Serialize};

pub use self::login::{ShownRights, ShownRule};

/// The duration of a trace unless the caller asks for another, in seconds.
pub const TRACE_SECONDS_DEFAULT: u32 = 60;
/// The maximum duration of a trace, in seconds.
pub const TRACE_SECONDS_MAX: u32 = 3_600;

/// Which clients or sessions are listed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Selection {
    /// What the client id starts with.
    pub prefix: String,
    /// The user's name.
    pub user: Option<String>,
    /// Whether it has a connection.
    #[serde(default)]
    pub online: Option<bool>,
}

/// A connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Client {
    /// The client identifier.
    pub client_id: String,
    /// The node that it is connected to.
    pub node: i32,
    /// The client's address.
    pub address: SocketAddr,
    /// `None` if it is anonymous.
    pub user: Option<String>,
    /// `3.1`, `3.1.1` or `5`.
    pub protocol: String,
    /// `tcp`, `tls`, `ws` or `wss`.
    pub transport: String,
    /// The keep alive in force; 0 is none.
    pub keep_alive_seconds: u16,
    /// When it was accepted.
    pub connected_at_ms: i64,
    /// Messages of QoS 1 and 2 that it has not acknowledged.
    pub in_flight: usize,
    /// Messages in its memory queue. What it has yet to read from the log is not counted.
    pub queued: usize,
}

/// A session, with or without a connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Session {
    /// The client identifier.
    pub client_id: String,
    /// The node that owns it.
    pub node: i32,
    /// `None` if it is anonymous.
    pub user: Option<String>,
    /// Whether a connection has it.
    pub online: bool,
    /// How long it outlives its connection; `u32::MAX` is forever.
    pub expiry_seconds: u32,
    /// `None` while it is online.
    pub offline_since_ms: Option<i64>,
    /// `None` while it is online, and if it never expires.
    pub expires_at_ms: Option<i64>,
    /// The number of its subscriptions.
    pub subscriptions: usize,
    /// Messages of QoS 1 and 2 that the client has not acknowledged.
    pub in_flight: usize,
    /// Publishes of QoS 2 that the client has not released.
    pub awaiting_release: usize,
    /// Its will, until that is published or dropped.
    pub will: Option<Will>,
    /// Its connection.
    pub client: Option<Client>,
}

/// What is known of a client id. It has a session, a last disconnect or both.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Device {
    /// `None` if it has ended.
    pub session: Option<Session>,
    /// Those of the present connection.
    pub counters: Option<Counters>,
    /// `None` if no node remembers one.
    pub last_disconnect: Option<LastDisconnect>,
    /// `None` without a session.
    pub backlog: Option<Backlog>,
    /// Those of the session's last login; `None` if that brought none.
    #[serde(default)]
    pub login_rights: Option<ShownRights>,
    /// Whether the login service has admitted that login.
    #[serde(default)]
    pub by_service: bool,
    /// The nodes that may know more.
    pub unreachable: Vec<Unreachable>,
}

/// The traffic of one connection.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Counters {
    /// The client's publishes that were accepted.
    pub messages_in: u64,
    /// The size of their payloads.
    pub bytes_in: u64,
    /// The messages that were dispatched to the client.
    pub messages_out: u64,
    /// The size of their payloads.
    pub bytes_out: u64,
}

/// The end of a connection.
#[derive(Debug, Serialize, Deserialize)]
pub struct LastDisconnect {
    /// When it ended.
    pub at_ms: i64,
    /// The node that had it.
    pub node: i32,
    /// The label `reason` of the metric of disconnects.
    pub reason: String,
    /// Its traffic.
    pub counters: Counters,
}

/// The messages of QoS 1 and 2 that a session has yet to be sent for subscriptions that are neither
/// shared nor replays.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Backlog {
    /// Their number.
    pub messages: u64,
    /// The size of their payloads.
    pub payload_bytes: u64,
    /// Whether the log was read to its end. Otherwise more may wait.
    pub complete: bool,
    /// The first of them by timestamp, as far as the caller may read them.
    pub oldest: Vec<Waiting>,
}

/// A message of a [`Backlog`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Waiting {
    /// The topic name.
    pub topic: String,
    /// The QoS with which it will be sent.
    pub qos: u8,
    /// The timestamp of its record.
    pub timestamp_ms: i64,
    /// The first 256 bytes of its payload.
    pub payload: Binary,
    /// The size of the whole.
    pub payload_bytes: usize,
    /// The Kafka topic of its record.
    pub kafka_topic: String,
    /// The partition of its record.
    pub partition: i32,
    /// The offset of its record.
    pub offset: i64,
}

/// A will, without its content.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Will {
    /// The topic name.
    pub topic: String,
    /// 0, 1 or 2.
    pub qos: u8,
    /// The RETAIN flag.
    pub retain: bool,
    /// The Will Delay Interval.
    pub delay_seconds: u32,
    /// The size of its payload.
    pub payload_bytes: usize,
}

/// A subscription of a session.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Subscription {
    /// The client identifier.
    pub client_id: String,
    /// As the client wrote it, with a prefix such as `$share/GROUP/`.
    pub filter: String,
    /// The node that owns the session.
    pub node: i32,
    /// Whether a connection has the session.
    pub online: bool,
    /// The maximum QoS.
    pub qos: u8,
    /// The No Local option.
    pub no_local: bool,
    /// The Retain As Published option.
    pub retain_as_published: bool,
    /// The Subscription Identifier.
    pub subscription_id: Option<u32>,
}

/// A retained message, without its content.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Retained {
    /// The topic name.
    pub topic: String,
    /// 0, 1 or 2.
    pub qos: u8,
    /// The size of its payload.
    pub payload_bytes: usize,
    /// When it was published.
    pub published_at_ms: i64,
    /// `None` if it never expires.
    pub expires_at_ms: Option<i64>,
    /// Whether no subscriber gets it, because its publisher is removed or lacks Write.
    #[serde(default)]
    pub withheld: bool,
}

/// What the removal of a user does to its retained messages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UserRemoved {
    /// The user's name.
    pub name: String,
    /// Those that no subscriber gets afterwards; `None` if they could not be counted.
    pub retained_withheld: Option<usize>,
    /// Those that subscribers go on getting.
    #[serde(default)]
    pub retained_kept: usize,
}

/// How a user is removed.
#[derive(Debug, Clone, Copy)]
pub struct Removal {
    /// Whether subscribers go on getting the retained messages that the user may write now.
    pub keeps_retained: bool,
    /// Whether only to count, and to change nothing.
    pub is_dry_run: bool,
}

/// A topic that has a retained message, or has some below it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Branch {
    /// The whole topic name.
    pub topic: String,
    /// Whether there are retained messages below it.
    pub has_children: bool,
    /// Its own.
    pub retained: Option<Retained>,
}

/// A message with its content: one to publish, or a retained one.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Message {
    /// The topic name.
    pub topic: String,
    /// The payload.
    pub payload: Binary,
    /// 0, 1 or 2.
    #[serde(default)]
    pub qos: u8,
    /// The RETAIN flag.
    #[serde(default)]
    pub retain: bool,
    /// Its MQTT 5 properties.
    #[serde(default)]
    pub properties: Properties,
}

/// The MQTT 5 properties of a message.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Properties {
    /// 1 says that the payload is UTF-8.
    pub payload_format: Option<u8>,
    /// The Message Expiry Interval; of a retained message, what remains of it.
    pub expiry_seconds: Option<u32>,
    /// The Content Type.
    pub content_type: Option<String>,
    /// The Response Topic.
    pub response_topic: Option<String>,
    /// The Correlation Data.
    pub correlation_data: Option<Binary>,
    /// Names and values, in order.
    #[serde(deserialize_with = "list::<USER_PROPERTIES_MAX, _, _>")]
    pub user_properties: Vec<(String, String)>,
}

/// A message that is stored durably.
#[derive(Debug, Serialize, Deserialize)]
pub struct Published {
    /// The topic name.
    pub topic: String,
    /// The size of its payload.
    pub payload_bytes: usize,
}

/// A client that was disconnected, or a session that was deleted.
#[derive(Debug, Serialize, Deserialize)]
pub struct Ended {
    /// The client identifier.
    pub client_id: String,
    /// Where it was.
    pub node: i32,
}

/// A trace that has started.
#[derive(Debug, Serialize, Deserialize)]
pub struct Trace {
    /// Names it at every node.
    pub id: String,
    /// The client identifier that it follows.
    pub client_id: String,
    /// How long it records.
    pub seconds: u32,
    /// The nodes that do not record yet. Each read asks them again.
    pub unreachable: Vec<Unreachable>,
}

/// What a trace has recorded since a cursor.
#[derive(Debug, Serialize, Deserialize)]
pub struct TracePage {
    /// The events. `next` is `None` when the trace is over.
    #[serde(flatten)]
    pub page: Page<Event>,
    /// How many events since the cursor were overwritten before they were read.
    pub dropped: u64,
}

/// A packet of a traced client, or the end of its connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Event {
    /// By the clock of its node.
    pub time_ms: i64,
    /// The node of the connection.
    pub node: i32,
    /// The client's address, which tells connections apart.
    pub address: SocketAddr,
    /// What happened.
    pub kind: EventKind,
    /// The packet type, such as `PUBLISH`.
    pub packet: Option<String>,
    /// Names and values, in order. A name may repeat.
    pub fields: Vec<(String, String)>,
    /// The message of a PUBLISH.
    pub message: Option<TracedMessage>,
}

/// What an [`Event`] is about, as the broker sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// A packet from the client.
    Received,
    /// A packet to the client.
    Sent,
    /// A message that was dropped instead of being sent.
    Unsent,
    /// The connection has ended.
    Closed,
}

/// The message of a traced PUBLISH.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TracedMessage {
    /// The topic name; empty if its alias is unknown, or the reader may not describe it.
    pub topic: String,
    /// The size of the whole payload.
    pub payload_bytes: usize,
    /// The start of the payload; `None` if the reader of the trace may not read the topic.
    pub payload: Option<Binary>,
    /// Names and values; empty if the reader of the trace may not read the topic.
    pub properties: Vec<(String, String)>,
}

impl From<MessageProperties> for Properties {
    fn from(properties: MessageProperties) -> Self {
        Self {
            payload_format: properties.payload_format,
            expiry_seconds: properties.expiry_s,
            content_type: properties.content_type,
            response_topic: properties.response_topic,
            correlation_data: properties.correlation_data.as_deref().map(Binary::of),
            user_properties: properties.user,
        }
    }
}

/// What an MQTT subscriber gets besides the payload.
#[derive(Debug, Serialize, Deserialize)]
pub struct MqttView {
    /// The topic name.
    pub topic: String,
    /// 0, 1 or 2.
    pub qos: u8,
    /// The RETAIN flag, as published.
    pub retain: bool,
    /// Its MQTT 5 properties, as published.
    pub properties: Properties,
}

/// Whether a record of `mqtt.presence` begins or ends a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PresenceEvent {
    /// The client was sent a successful CONNACK.
    Connected,
    /// That connection has ended.
    Disconnected,
}

/// The value of a record of `mqtt.presence`, with EMQX's names. It lacks the keys of the other event.
/// Delivery relies on `event` and `node` being first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    /// What has happened.
    pub event: PresenceEvent,
    /// The node that had the connection.
    pub node: i32,
    /// Rises with each record of the client.
    pub seq: i64,
    /// When it happened.
    pub ts: i64,
    /// The client id.
    pub clientid: String,
    /// The user; `None` if the client is anonymous.
    pub username: Option<String>,
    /// The client's address.
    pub ipaddress: IpAddr,
    /// The protocol level: 3, 4 or 5.
    pub proto_ver: u8,
    /// The port of the listener. A record of release 0.3.0 lacks this key and the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sockport: Option<u16>,
    /// Always `mqtt`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// The protocol name in CONNECT: `MQTT`, or `MQIsdp` for level 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proto_name: Option<String>,
    /// When the connection began.
    pub connected_at: i64,
    /// The keep alive in force, in seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<u16>,
    /// Clean Start, or Clean Session of MQTT 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clean_start: Option<bool>,
    /// Seconds that the session outlives the connection.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_interval: Option<u32>,
    /// Session Present.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_present: Option<bool>,
    /// When the connection ended, or when its node was found to be lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disconnected_at: Option<i64>,
    /// The label of `mainstem_mqtt_disconnects_total`, or `node_lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A delayed message that waits, without its content.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Delayed {
    /// Names it in a cancellation.
    pub id: String,
    /// The topic that it is for.
    pub topic: String,
    /// When it is published.
    pub due_at_ms: i64,
    /// 0, 1 or 2.
    pub qos: u8,
    /// Whether it is to be retained.
    pub retain: bool,
    /// The size of its payload.
    pub payload_bytes: usize,
    /// Its publisher's; empty for an operator's.
    pub client_id: String,
}

/// What a cancellation has done.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Cancelled {
    /// How many messages will not be published.
    pub cancelled: usize,
    /// How many were selected, and are published or being published.
    pub too_late: usize,
    /// Whether it has stopped for lack of time, and is to be repeated.
    pub more: bool,
}
