//! The requests and responses of the operator's MQTT API. The same JSON passes between nodes, over
//! admin HTTP and out of the command line. Every key of a response is always present, and is `null`
//! if the key does not apply. Times are milliseconds since the Unix epoch.

mod busiest;
pub mod device;
mod fleet;
mod login;
pub mod payloads;
mod rebalance;
mod recipients;
pub mod requests;
pub mod routes;
mod shared;
mod sites;
mod trouble;

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::{
    bounded::list,
    common::{Binary, Page, Unreachable},
    name_search::NameSearch,
};

pub use self::{
    busiest::{DeviceRate, MqttTopicRate, Ranking, check_ranking_limit},
    fleet::{CountedBranch, Fleet, FleetWaiting, ListedDevice, MessageCount, RetainedValue},
    login::{ShownRights, ShownRule},
    rebalance::{ClientCounts, MOVED_CLIENTS_MAX, MoveClients, NodeClients, RebalanceStep},
    recipients::{PublishReport, Recipients},
    shared::SharedSubscription,
    sites::{
        SITE_REPORT_BYTES_MAX, SITE_REPORT_INTERVAL, SITE_REPORT_TOPIC, Site, SiteCondition,
        SiteHealth, SiteLinkState, SiteList, SiteReport, SiteSetAside, SiteState,
    },
    trouble::{
        AccessFailures, ConnectionEnd, DeviceState, DeviceVerdict, Diagnosis, Grant,
        GrantedSubscription, RejectedConnect, SentPackets, TroubleCount, TroubleSelection,
        TroubleSummary, TroubledDevice, TroubledPage, Wave, WaveKind,
    },
};
pub use crate::lag_time::{LagTime, LagTrend};

/// The duration of a trace unless the caller asks for another, in seconds.
pub const TRACE_SECONDS_DEFAULT: u32 = 60;
/// The maximum duration of a trace, in seconds.
pub const TRACE_SECONDS_MAX: u32 = 3_600;
/// The maximum number of user properties in the [`Properties`] of a message.
pub const USER_PROPERTIES_MAX: usize = 4096;

/// The criteria that select the clients or sessions of a listing.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Selection {
    /// Restricts a listing of MQTT clients or sessions to the client ids with this prefix.
    pub prefix: String,
    /// Restricts a listing to the client ids that this search finds.
    #[serde(default)]
    pub search: NameSearch,
    /// Restricts a listing of MQTT clients or sessions to the user with this name. `None` selects
    /// all users.
    pub user: Option<String>,
    /// Restricts a listing to online MQTT sessions if true, and to offline sessions if false.
    /// `None` lists both.
    #[serde(default)]
    pub online: Option<bool>,
}

/// The current connection of an MQTT client, as the admin API shows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Client {
    pub client_id: String,
    /// The id of the node that the MQTT client is connected to.
    pub node: i32,
    pub address: SocketAddr,
    /// The name of the user that the connected MQTT client logged in as. `None` for an anonymous
    /// client.
    pub user: Option<String>,
    /// The MQTT version of the client's connection: `3.1`, `3.1.1` or `5`.
    pub protocol: String,
    /// The transport of the MQTT client's connection: `tcp`, `tls`, `ws` or `wss`.
    pub transport: String,
    /// The MQTT keep alive interval that applies to the connection. 0 turns keep alive off.
    pub keep_alive_seconds: u16,
    pub connected_at_ms: i64,
    /// The number of QoS 1 and 2 messages that were sent to this connected client and are not
    /// acknowledged yet.
    pub in_flight: usize,
    /// The number of messages in the session's memory queue. Messages that are yet to be read from
    /// the log are not counted.
    pub queued: usize,
    /// True if the client has logged in with a password that has been replaced, and is kept for a
    /// while.
    #[serde(default)]
    pub old_password: bool,
}

/// An MQTT session, online or offline, as the admin API shows it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Session {
    pub client_id: String,
    /// The node that owns the session.
    pub node: i32,
    /// The name of the user that the MQTT session belongs to. `None` for an anonymous client.
    pub user: Option<String>,
    /// True if the session has a connection.
    pub online: bool,
    /// The seconds for which the MQTT session outlives its connection (Session Expiry Interval).
    /// `u32::MAX` means that the session never expires.
    pub expiry_seconds: u32,
    /// The time at which the session's last connection ended, in milliseconds since the Unix epoch.
    /// `None` while the session is online.
    pub offline_since_ms: Option<i64>,
    /// The time at which the offline session expires, in milliseconds since the Unix epoch. `None`
    /// while the session is online, or if the session never expires.
    pub expires_at_ms: Option<i64>,
    pub subscriptions: usize,
    /// The number of this session's QoS 1 and 2 messages that were sent to the client and are not
    /// acknowledged yet.
    pub in_flight: usize,
    /// The number of QoS 2 publishes that this session has received from the client, and that still
    /// await the client's PUBREL.
    pub awaiting_release: usize,
    /// The session's will, until the will is published or dropped.
    pub will: Option<Will>,
    /// The client's current MQTT connection. `None` while the session is offline.
    pub client: Option<Client>,
}

/// The admin API's report on one MQTT client id: the session with its backlog, the last disconnect,
/// or both.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Device {
    /// The MQTT session of this client id. `None` if the session has ended.
    pub session: Option<Session>,
    /// The message and byte counts of the client's current connection. `None` while the client is
    /// offline.
    pub counters: Option<Counters>,
    /// The number of QoS 1 and 2 messages that may be in flight to the client at present. `None`
    /// while the client is offline, or if its node has a release that does not report the window.
    #[serde(default)]
    pub window: Option<usize>,
    /// The time of the client's last accepted publish on any connection, in milliseconds since the
    /// Unix epoch. `None` if no node remembers one.
    #[serde(default)]
    pub last_published_ms: Option<i64>,
    /// The time and reason of the client's last disconnect. `None` if no node remembers one.
    pub last_disconnect: Option<LastDisconnect>,
    /// The QoS 1 and 2 messages that are yet to be sent to the session. `None` without a session.
    pub backlog: Option<Backlog>,
    /// The session's shared subscriptions, whose messages wait for any member.
    #[serde(default)]
    pub shared: Vec<SharedSubscription>,
    /// The roles and access rules that a login service or token granted at the session's last
    /// login. `None` if the login brought none.
    #[serde(default)]
    pub login_rights: Option<ShownRights>,
    /// True if the login service admitted the session's last login.
    #[serde(default)]
    pub by_service: bool,
    /// The nodes that did not answer the query about this client id, and so may have a session or
    /// disconnect that is missing here.
    pub unreachable: Vec<Unreachable>,
}

/// The numbers of messages and payload bytes in each direction on one MQTT connection, since the
/// connection began.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub struct Counters {
    /// The number of publishes that the broker has accepted on this one MQTT connection, since the
    /// connection began.
    pub messages_in: u64,
    /// The payload bytes of the publishes that the broker has accepted on this one MQTT connection,
    /// since the connection began.
    pub bytes_in: u64,
    /// The number of messages that the broker has dispatched to the client on this one MQTT
    /// connection, since the connection began.
    pub messages_out: u64,
    /// The payload bytes of the messages that the broker has dispatched to the client on this one
    /// MQTT connection, since the connection began.
    pub bytes_out: u64,
}

/// The time, reason and traffic totals of an MQTT client's most recent disconnect.
#[derive(Debug, Serialize, Deserialize)]
pub struct LastDisconnect {
    pub at_ms: i64,
    /// The id of the node that the client was connected to before this disconnect.
    pub node: i32,
    /// The reason why the connection ended, spelled as the `reason` label of
    /// `mainstem_mqtt_disconnects_total`.
    pub reason: String,
    /// The total messages and payload bytes of the MQTT connection that ended with this disconnect.
    pub counters: Counters,
}

/// The QoS 1 and 2 messages that are yet to be sent to a session. Shared subscriptions and replays
/// are not counted.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Backlog {
    pub messages: u64,
    pub payload_bytes: u64,
    /// True if the count of the session's backlog read the log to the end. Otherwise more messages
    /// may be waiting.
    pub complete: bool,
    /// The oldest messages in the session's backlog by timestamp, limited to the messages that the
    /// caller may read.
    pub oldest: Vec<Waiting>,
}

/// A message that is yet to be sent to an MQTT session, as listed in the session's [`Backlog`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Waiting {
    /// The MQTT topic of the waiting message.
    pub topic: String,
    /// The QoS with which this message of the session's backlog will be sent to the client.
    pub qos: u8,
    /// The time of arrival of this message in a session's backlog, in milliseconds since the Unix
    /// epoch.
    pub timestamp_ms: i64,
    /// The first 256 bytes of the payload of this message in a session's backlog.
    pub payload: Binary,
    /// The size of the message's whole payload in bytes, although only the start is shown.
    pub payload_bytes: usize,
    pub kafka_topic: String,
    pub partition: i32,
    pub offset: i64,
}

/// The will message of an MQTT session as the admin API shows it, without the payload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Will {
    pub topic: String,
    /// The QoS with which the will is to be published: 0, 1 or 2.
    pub qos: u8,
    pub retain: bool,
    /// The seconds between the loss of the connection and the publishing of the will (Will Delay
    /// Interval).
    pub delay_seconds: u32,
    pub payload_bytes: usize,
}

/// One subscription of an MQTT session, as the admin API lists it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Subscription {
    pub client_id: String,
    /// The filter as the client wrote it, including a prefix such as `$share/GROUP/`.
    pub filter: String,
    /// The id of the node that owns the subscribing session.
    pub node: i32,
    /// True if the session that holds this subscription has a connection.
    pub online: bool,
    /// The highest QoS with which the subscription gets messages.
    pub qos: u8,
    pub no_local: bool,
    pub retain_as_published: bool,
    pub subscription_id: Option<u32>,
}

/// A retained message, without the payload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Retained {
    pub topic: String,
    /// The QoS with which the retained message was published: 0, 1 or 2.
    pub qos: u8,
    pub payload_bytes: usize,
    pub published_at_ms: i64,
    /// The time at which the retained message expires, in milliseconds since the Unix epoch. `None`
    /// if the message never expires.
    pub expires_at_ms: Option<i64>,
    /// True if no subscriber gets this retained message, because the publishing user is removed or
    /// lacks Write.
    #[serde(default)]
    pub withheld: bool,
}

/// The retained messages that a deletion by filter has deleted, or would delete in a dry run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct RetainedDeletion {
    pub messages: u64,
    /// The number of matching messages that stay, because the caller may not publish to their topics.
    pub denied: u64,
    /// The first few topics that a dry run would clear. Empty after a deletion.
    pub examples: Vec<String>,
    /// Identifies the counted messages that are yet to be deleted. `None` once the deletion is over.
    pub plan: Option<String>,
}

/// The effect of a user's removal on the user's retained messages.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UserRemoved {
    pub name: String,
    /// The number of the removed user's retained messages that subscribers no longer get. `None` if
    /// the count failed.
    pub retained_withheld: Option<usize>,
    /// The number of the removed user's retained messages that subscribers still get. They are counted
    /// only in a dry run, and when they are detached from the user.
    #[serde(default)]
    pub retained_kept: usize,
}

/// The things that the retirement of a name has cleared, or would clear in a dry run.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct UserRetired {
    pub name: String,
    /// True if a stored user had the name.
    pub was_stored: bool,
    /// The number of persistent sessions. Other sessions end with their connections.
    pub sessions: usize,
    pub retained: usize,
    /// The nodes that have not finished their part. The stored user then stays, and the retirement
    /// must be repeated.
    pub unreachable: Vec<Unreachable>,
    /// The reasons why the device may still log in, which the admin API adds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The options for removing a user.
#[derive(Debug, Clone, Copy)]
pub struct Removal {
    /// True if, after the user's removal, subscribers keep getting the user's retained messages on
    /// topics that the user may currently write.
    pub keeps_retained: bool,
    /// True to only count the retained messages that the user's removal would affect, and change
    /// nothing.
    pub is_dry_run: bool,
}

/// A topic that has a retained message, or has retained messages below it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Branch {
    /// The full MQTT topic name of this node in the tree of retained topics, including all parent
    /// levels.
    pub topic: String,
    /// True if there are retained messages below the topic.
    pub has_children: bool,
    /// The retained message of exactly this topic. `None` if only topics below have retained
    /// messages.
    pub retained: Option<Retained>,
}

/// A message with payload and properties, either to publish or retained.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Message {
    pub topic: String,
    pub payload: Binary,
    /// The QoS of the message to publish, or of the retained message: 0, 1 or 2.
    #[serde(default)]
    pub qos: u8,
    #[serde(default)]
    pub retain: bool,
    #[serde(default)]
    pub properties: Properties,
}

/// The MQTT 5 properties of a message.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Properties {
    /// The Payload Format Indicator. 1 means that the payload is UTF-8.
    pub payload_format: Option<u8>,
    /// The message's lifetime in seconds (Message Expiry Interval). For a retained message, this is
    /// the remaining time.
    pub expiry_seconds: Option<u32>,
    pub content_type: Option<String>,
    pub response_topic: Option<String>,
    pub correlation_data: Option<Binary>,
    /// The MQTT 5 User Properties as pairs of name and value, in order.
    #[serde(deserialize_with = "list::<USER_PROPERTIES_MAX, _, _>")]
    pub user_properties: Vec<(String, String)>,
}

/// The response to an operator's publish, sent once the message is stored durably.
#[derive(Debug, Serialize, Deserialize)]
pub struct Published {
    pub topic: String,
    pub payload_bytes: usize,
    /// The reason why the payload does not fit its topic's schema. Absent if it fits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

/// The response to an operator who has disconnected an MQTT client or deleted a session.
#[derive(Debug, Serialize, Deserialize)]
pub struct Ended {
    pub client_id: String,
    /// The id of the node that had the connection or session which the operator has ended.
    pub node: i32,
}

/// The response to starting a packet trace of one MQTT client.
#[derive(Debug, Serialize, Deserialize)]
pub struct Trace {
    /// The id by which the packet trace is read and stopped, at any node.
    pub id: String,
    /// The id of the MQTT client whose packets are traced.
    pub client_id: String,
    /// The number of seconds for which the packet trace records.
    pub seconds: u32,
    /// The nodes that did not answer and so are not recording the packet trace yet. Each read of
    /// the trace asks these nodes again.
    pub unreachable: Vec<Unreachable>,
}

/// The packet traces that are recording, and the ended ones whose events are still kept.
#[derive(Debug, Serialize, Deserialize)]
pub struct TraceList {
    pub items: Vec<ListedTrace>,
    pub unreachable: Vec<Unreachable>,
}

/// An entry of a [`TraceList`].
#[derive(Debug, Serialize, Deserialize)]
pub struct ListedTrace {
    pub id: String,
    pub client_id: String,
    /// The end of the recording, in milliseconds since the Unix epoch.
    pub ends_at_ms: i64,
    /// The time for which the trace goes on recording. Zero if the trace has ended.
    pub remaining_ms: u64,
}

/// The packets and other events that the trace of one MQTT client has recorded since a reader's
/// cursor.
#[derive(Debug, Serialize, Deserialize)]
pub struct TracePage {
    /// The traced packets of this page. `next` is `None` when the trace is over.
    #[serde(flatten)]
    pub page: Page<Event>,
    /// The number of trace events since the cursor that were overwritten in the ring buffer before
    /// being read.
    pub dropped: u64,
}

/// A packet of a traced client, or the end of its connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Event {
    /// The time of the traced event, in milliseconds since the Unix epoch by the clock of the
    /// connection's node.
    pub time_ms: i64,
    /// The id of the node that has the traced client's connection.
    pub node: i32,
    /// The traced client's IP address and port, which tell the client's connections apart.
    pub address: SocketAddr,
    pub kind: EventKind,
    /// The type of the traced MQTT packet, such as `PUBLISH`. `None` if the event is not a packet.
    pub packet: Option<String>,
    /// The fields of the traced packet as pairs of name and value, in order. A name may repeat.
    pub fields: Vec<(String, String)>,
    /// The topic, payload and properties of a traced PUBLISH. `None` for other packets.
    pub message: Option<TracedMessage>,
}

/// The kind of an [`Event`], from the broker's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EventKind {
    /// The broker received a packet from the traced client.
    Received,
    /// The broker sent a packet to the traced client.
    Sent,
    /// The broker dropped a message instead of sending it to the traced client, or the ACLs withhold
    /// topics of a subscription.
    Unsent,
    /// The traced client's connection has ended.
    Closed,
}

/// The message of a traced PUBLISH.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct TracedMessage {
    /// The MQTT topic of the traced PUBLISH. Empty if the topic alias is unknown, or if the reader
    /// of the trace may not describe the topic.
    pub topic: String,
    /// The size of the traced message's whole payload in bytes, although only the start is
    /// recorded.
    pub payload_bytes: usize,
    /// The start of the traced message's payload. `None` if the reader of the trace may not read
    /// the topic.
    pub payload: Option<Binary>,
    /// The MQTT 5 properties of the traced message as pairs of name and value. Empty if the reader
    /// of the trace may not read the topic.
    pub properties: Vec<(String, String)>,
}

/// The parts of a message, other than the payload, that an MQTT subscriber gets.
#[derive(Debug, Serialize, Deserialize)]
pub struct MqttView {
    pub topic: String,
    /// The QoS of the record when read as an MQTT message: 0, 1 or 2.
    pub qos: u8,
    /// The RETAIN flag with which the record's MQTT message was published.
    pub retain: bool,
    /// The MQTT 5 properties with which the record's message was published.
    pub properties: Properties,
}

/// Whether a record of `mqtt.presence` begins or ends a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PresenceEvent {
    /// The presence record reports that the client was sent a successful CONNACK.
    Connected,
    /// The presence record reports that the client's connection has ended.
    Disconnected,
}

/// The value of a record of `mqtt.presence`, with EMQX's key names. A record omits the keys of the
/// other kind of event. Delivery relies on `event` and `node` being first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Presence {
    pub event: PresenceEvent,
    /// The id of the node that had the connection which this presence record reports.
    pub node: i32,
    /// A sequence number that rises with each presence record of the client.
    pub seq: i64,
    /// The time of the connect or disconnect, in milliseconds since the Unix epoch.
    pub ts: i64,
    pub clientid: String,
    /// The name of the user that the client of this presence record logged in as. `None` for an
    /// anonymous client.
    pub username: Option<String>,
    pub ipaddress: IpAddr,
    /// The MQTT protocol level of the connection that this presence record reports: 3, 4 or 5.
    pub proto_ver: u8,
    /// The port of the listener that the client connected to. A record of release 0.3.0 lacks this
    /// key, `protocol` and `proto_name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sockport: Option<u16>,
    /// The client's protocol in a presence record, which is always `mqtt`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
    /// The protocol name in CONNECT: `MQTT`, or `MQIsdp` for level 3.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proto_name: Option<String>,
    /// The time at which the connection of this presence record began, in milliseconds since the
    /// Unix epoch.
    pub connected_at: i64,
    /// The MQTT keep alive interval of the reported connection, in seconds. Only a `connected`
    /// presence record has this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keepalive: Option<u16>,
    /// The Clean Start flag of the client's CONNECT, or Clean Session of MQTT 3. Only a `connected`
    /// presence record has this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub clean_start: Option<bool>,
    /// The Session Expiry Interval of the client's session, in seconds. Only a `connected` presence
    /// record has this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expiry_interval: Option<u32>,
    /// The Session Present flag of the client's CONNACK. Only a `connected` record has this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_present: Option<bool>,
    /// The time at which the connection ended or its node was found to be lost, in milliseconds
    /// since the Unix epoch. Only a `disconnected` presence record has this key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disconnected_at: Option<i64>,
    /// The reason why the client's connection ended: a `reason` label of
    /// `mainstem_mqtt_disconnects_total`, or `node_lost`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// A waiting delayed message, without the payload.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Delayed {
    /// The id by which an operator can cancel the delayed message.
    pub id: String,
    /// The MQTT topic that the delayed message will be published to when due.
    pub topic: String,
    pub due_at_ms: i64,
    /// The QoS with which the delayed message will be published: 0, 1 or 2.
    pub qos: u8,
    pub retain: bool,
    pub payload_bytes: usize,
    /// The id of the client that published the delayed message. Empty for an operator's publish.
    pub client_id: String,
}

/// The response to an operator's request to cancel delayed messages.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Cancelled {
    /// The number of delayed messages that were cancelled, and will not be published.
    pub cancelled: usize,
    /// The number of delayed messages that could not be cancelled, because they are already
    /// published or being published.
    pub too_late: usize,
    /// True if cancelling delayed messages ran out of time, and the operator must repeat the
    /// request for the rest.
    pub more: bool,
}

impl Presence {
    pub fn to_json(&self) -> Vec<u8> {
        // Serializing strings, numbers and booleans cannot fail.
        serde_json::to_vec(self).unwrap_or_default()
    }

    /// Whether a record's JSON reports a connect. The JSON begins with the event.
    pub fn is_connected(value: &[u8]) -> bool {
        value.starts_with(b"{\"event\":\"connected\"")
    }

    pub fn from_json(json: &[u8]) -> Option<Self> {
        serde_json::from_slice(json).ok()
    }

    /// Turns a `connected` presence record into a `disconnected` one with this reason and time. A
    /// record that already has an end keeps the first reason.
    pub fn end(&mut self, reason: &str, at_ms: i64) {
        if self.event == PresenceEvent::Connected {
            self.event = PresenceEvent::Disconnected;
            self.ts = at_ms.max(self.connected_at);
            (self.disconnected_at, self.reason) = (Some(self.ts), Some(reason.to_owned()));
        }
    }

    /// The `connected` record of the same connection.
    pub fn beginning(&self) -> Self {
        Self {
            event: PresenceEvent::Connected,
            ts: self.connected_at,
            disconnected_at: None,
            reason: None,
            ..self.clone()
        }
    }

    /// Returns the record without the fields that only `connected` has.
    pub fn ending(self) -> Self {
        Self {
            keepalive: None,
            clean_start: None,
            expiry_interval: None,
            session_present: None,
            ..self
        }
    }
}
