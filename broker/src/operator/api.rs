//! What operators get and send about topics, records, groups and traffic. The conventions are those
//! of [`mainstem_broker_mqtt::mqtt_api`]: every key of a response is present, and times are milliseconds since the
//! Unix epoch.

use std::collections::BTreeMap;

use mainstem_broker_core::query::bounded::list;
use mainstem_broker_core::query::common::{Binary, Unreachable};
pub use mainstem_broker_core::traffic::TopicRates;
pub use mainstem_broker_mqtt::mqtt_api::MqttView;
pub use mainstem_broker_security::Denial;
use serde::{Deserialize, Serialize};

pub use super::change::api::*;
pub use super::search::{Decoded, Encoding, FIELDS_MAX, Grouping, Numbers, Search, Summary};

/// The maximum number of records in a page.
pub const RECORDS_PAGE_MAX: usize = 1_000;
/// The maximum number of records in one [`Produce`].
pub const PRODUCE_RECORDS_MAX: usize = 10_000;
/// The headers of a record that can be produced, and that are shown.
pub const HEADERS_MAX: usize = 1_000;
/// How long a read may wait for a record, in milliseconds.
pub const WAIT_MS_MAX: u64 = 30_000;

/// A topic.
#[derive(Debug, Serialize, Deserialize)]
pub struct Topic {
    /// Its name.
    pub name: String,
    /// Its id, as a UUID.
    pub id: String,
    /// Whether the broker uses it itself.
    pub internal: bool,
    /// The number of its partitions.
    pub partitions: usize,
    /// How many replicas each segment is meant to have.
    pub replication_factor: i16,
    /// Partitions without a leader.
    pub leaderless: usize,
    /// Partitions with fewer in-sync replicas than the replication factor.
    pub under_replicated: usize,
    /// The offsets between start and end, summed over its partitions: transaction markers and
    /// compacted records count. `None` if a leader has not answered.
    pub records: Option<i64>,
    /// The size of one copy of its sealed segments on brokers.
    pub sealed_bytes: u64,
    /// Its size in the object store; `None` if it is not tiered.
    pub tiered_bytes: Option<u64>,
    /// The size of one copy of all its segments on brokers; `None` if a leader has not answered.
    pub size_bytes: Option<u64>,
}

/// A topic with its configs.
#[derive(Debug, Serialize, Deserialize)]
pub struct TopicDetails {
    /// What a listing has.
    #[serde(flatten)]
    pub topic: Topic,
    /// By name; `None` without DescribeConfigs on the topic.
    pub configs: Option<Vec<Config>>,
    /// The percentage of a disk that it shares with other topics that MQTT created, and for which
    /// its oldest records are deleted; `None` if only its own retention applies.
    pub disk_share_percent: Option<u8>,
}

/// A config in force.
#[derive(Debug, Serialize, Deserialize)]
pub struct Config {
    /// Kafka's key.
    pub name: String,
    /// The value.
    pub value: Option<String>,
    /// `topic`, `broker`, `cluster`, `file` or `default`.
    pub source: String,
    /// One line of documentation.
    pub doc: String,
    /// The value with a unit, such as `7d`, `10GB` or `unlimited`; `None` if no unit fits.
    pub display: Option<String>,
    /// Whether only a restart can change it.
    #[serde(default)]
    pub read_only: bool,
}

/// A topic to create. What is absent has the broker's default.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTopic {
    /// Its name.
    pub name: String,
    /// The number of its partitions.
    pub partitions: Option<i32>,
    /// The number of its replicas.
    pub replication_factor: Option<i16>,
    /// By Kafka's keys.
    #[serde(default)]
    pub configs: BTreeMap<String, String>,
}

/// A partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct Partition {
    /// Its index.
    pub partition: i32,
    /// The leader of its active segment.
    pub leader: Option<i32>,
    /// The replicas of its newest segment.
    pub replicas: Vec<i32>,
    /// Those of them that are in sync.
    pub isr: Vec<i32>,
    /// The log start offset.
    pub start_offset: i64,
    /// The high watermark; `None` if the leader has not answered.
    pub end_offset: Option<i64>,
    /// The segments on brokers, with the active one.
    pub segments: usize,
    /// The size of one copy of the sealed ones.
    pub sealed_bytes: u64,
    /// Its size in the object store; `None` if nothing was uploaded.
    pub tiered_bytes: Option<u64>,
    /// The size of one copy of its segments on brokers; `None` if the leader has not answered.
    pub size_bytes: Option<u64>,
}

/// A segment, or all the history that only the object store has.
#[derive(Debug, Serialize, Deserialize)]
pub struct Segment {
    /// Where it is in its lifecycle.
    pub state: SegmentState,
    /// The offset of its first record.
    pub base_offset: i64,
    /// The offset after its last record; `None` until it is sealed.
    pub end_offset: Option<i64>,
    /// Its leader epoch; `None` for [`SegmentState::Tiered`].
    pub epoch: Option<i32>,
    /// The broker that writes it; `None` once it is sealed.
    pub leader: Option<i32>,
    /// Its size; `None` until it is sealed.
    pub bytes: Option<u64>,
    /// Its highest timestamp, if it is sealed and has one.
    pub max_timestamp_ms: Option<i64>,
    /// Its copies on brokers.
    pub copies: Vec<Replica>,
    /// Whether the object store has it.
    pub in_store: bool,
}

/// The state of a [`Segment`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SegmentState {
    /// It takes appends.
    Active,
    /// Its end is being decided.
    Sealing,
    /// It is immutable.
    Sealed,
    /// Only the object store has it.
    Tiered,
}

/// A broker's copy of a [`Segment`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Replica {
    /// The broker.
    pub node: i32,
    /// Whether it is in the ISR, or has all of a sealed segment.
    pub complete: bool,
    /// Whether the broker is up.
    pub live: bool,
}

/// Where a read begins, or where a group's offsets are put: `earliest`, `latest`, `{"offset": N}`
/// or `{"time_ms": N}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The log start.
    Earliest,
    /// The end.
    Latest,
    /// This offset, or the nearest that the partition has.
    Offset(i64),
    /// The first record of this time or later.
    TimeMs(i64),
}

/// Which records are read.
#[derive(Debug, Clone)]
pub enum Selector {
    /// Those of a Kafka topic, or of one of its partitions.
    Topic(String, Option<i32>),
    /// Those that an MQTT topic filter matches.
    Filter(String),
}

/// Where a page of records begins.
#[derive(Debug, Clone)]
pub enum Start {
    /// Oldest first, from there on.
    Forward(Origin),
    /// Newest first, from before there.
    Backward(Origin),
    /// `next` or `tail` of a page with the same selector.
    Cursor(String),
}

/// A request for a page of records.
#[derive(Debug, Clone)]
pub struct ReadRecords {
    /// Which.
    pub selector: Selector,
    /// From where.
    pub start: Start,
    /// The `tail` of an earlier page, at which a forward read ends.
    pub until: Option<String>,
    /// From 1 to [`RECORDS_PAGE_MAX`].
    pub limit: usize,
    /// Keys, values and headers are cut to this size.
    pub bytes_max: usize,
    /// What is looked for inside the records.
    pub search: Search,
}

/// Committed records: in offset order within a partition, and merged by timestamp. It may be short
/// or empty although more follows.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecordPage<T = Record> {
    /// The records, or their summaries.
    pub items: Vec<T>,
    /// The cursor that goes on in the same direction.
    pub next: String,
    /// Whether `next` has more to read now.
    pub more: bool,
    /// The cursor that reads forward from the present end.
    pub tail: String,
    /// The partitions that could not be read, at most 100. `next` tries them again.
    pub unavailable: Vec<Unavailable>,
    /// The offsets that this page has passed, whether it selected their records or not.
    #[serde(default)]
    pub scanned: u64,
    /// The offsets between `next` and the end.
    #[serde(default)]
    pub remaining: u64,
}

/// A partition that could not be read.
#[derive(Debug, Serialize, Deserialize)]
pub struct Unavailable {
    /// Its topic.
    pub topic: String,
    /// Its index.
    pub partition: i32,
    /// Why not.
    pub error: String,
}

/// A record as both protocols see it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    /// The Kafka topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The offset.
    pub offset: i64,
    /// The timestamp; -1 if it has none.
    pub timestamp_ms: i64,
    /// What it was written with: `kafka` or `mqtt`.
    pub source: String,
    /// The value, which is the MQTT payload; `None` for a tombstone.
    pub value: Option<Excerpt>,
    /// `None` if the caller may read it only by MQTT.
    pub kafka: Option<KafkaView>,
    /// `None` if MQTT subscribers do not get it.
    pub mqtt: Option<MqttView>,
    /// Absent unless the read asks to decode, and the value is CBOR or MessagePack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decoded: Option<Decoded>,
    /// The text of each field that the read asks for, if the payload has it. Absent without any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<Option<Excerpt>>,
}

/// Bytes, or their start.
#[derive(Debug, Serialize, Deserialize)]
pub struct Excerpt {
    /// `text` or `base64`.
    #[serde(flatten)]
    pub content: Binary,
    /// The size of the whole.
    pub bytes: usize,
    /// Whether `content` is only the start.
    pub truncated: bool,
}

/// What a Kafka consumer gets besides the value.
#[derive(Debug, Serialize, Deserialize)]
pub struct KafkaView {
    /// The key.
    pub key: Option<Excerpt>,
    /// Names and values: the first [`HEADERS_MAX`].
    pub headers: Vec<(Excerpt, Option<Excerpt>)>,
    /// The number of all headers.
    pub header_count: usize,
}

/// Records to append as a Kafka producer with `acks=all` would.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Produce {
    /// The Kafka topic.
    pub topic: String,
    /// Absent: by Kafka's partitioner. Records without a key all go to one partition.
    pub partition: Option<i32>,
    /// From 1 to [`PRODUCE_RECORDS_MAX`].
    #[serde(deserialize_with = "list::<PRODUCE_RECORDS_MAX, _, _>")]
    pub records: Vec<NewRecord>,
}

/// A record to append.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NewRecord {
    /// The key.
    pub key: Option<Binary>,
    /// The value; `None` for a tombstone.
    pub value: Option<Binary>,
    /// Names and values, in order; at most [`HEADERS_MAX`].
    #[serde(deserialize_with = "list::<HEADERS_MAX, _, _>")]
    pub headers: Vec<(String, Option<Binary>)>,
}

/// Records that are stored.
#[derive(Debug, Serialize, Deserialize)]
pub struct Produced {
    /// The Kafka topic.
    pub topic: String,
    /// In the order of the request.
    pub records: Vec<Position>,
}

/// Where a record is.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Position {
    /// The partition.
    pub partition: i32,
    /// The offset.
    pub offset: i64,
}

/// A consumer group or a share group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Group {
    /// The group id.
    pub id: String,
    /// Its coordinator.
    pub node: i32,
    /// In Kafka's words: `Empty`, `Stable`, `PreparingRebalance`, …
    pub state: String,
    /// `classic`, `consumer` or `share`.
    pub group_type: String,
    /// `consumer`, `connect`, …; empty if it only holds offsets.
    pub protocol_type: String,
    /// The number of its members.
    pub members: usize,
    /// The sum over its [`GroupOffset`]s; `None` without commits, or if a leader has not answered.
    pub lag: Option<i64>,
    /// How many of its partitions have no commit, and so are missing from `lag`; absent if none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncommitted_partitions: Option<usize>,
}

/// A member of a group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Member {
    /// The member id.
    pub member_id: String,
    /// Its `group.instance.id`.
    pub instance_id: Option<String>,
    /// Its client's name.
    pub client_id: String,
    /// Its client's address.
    pub host: String,
    /// Partitions by topic.
    pub assignment: BTreeMap<String, Vec<i32>>,
}

/// A partition that a group has committed in or is assigned.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupOffset {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The committed offset, or the start offset of a share group.
    pub committed: Option<i64>,
    /// The high watermark; `None` if the leader has not answered.
    pub end_offset: Option<i64>,
    /// The offsets from the commit, or from the log start if that is later, up to the end. The
    /// records that a share group is done with do not count.
    pub lag: Option<i64>,
    /// The member that it is assigned to; `None` in a share group.
    pub member_id: Option<String>,
    /// The log start offset; `None` if the leader has not answered.
    pub start_offset: Option<i64>,
}

/// Moves the offsets of a group without members.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResetGroup {
    /// The group id. With `topic`, the group need not exist.
    pub id: String,
    /// Absent: every partition that the group has committed in.
    pub topic: Option<String>,
    /// One partition of `topic`.
    pub partition: Option<i32>,
    /// Where to.
    pub to: Origin,
    /// Checks the request and changes nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// What a [`ResetGroup`] has done, or would do.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupReset {
    /// The group id.
    pub id: String,
    /// Whether nothing was changed.
    pub dry_run: bool,
    /// By topic and partition.
    pub offsets: Vec<MovedOffset>,
}

/// One partition of a [`GroupReset`].
#[derive(Debug, Serialize, Deserialize)]
pub struct MovedOffset {
    /// The topic.
    pub topic: String,
    /// The partition.
    pub partition: i32,
    /// The offset that was committed before.
    pub previous: Option<i64>,
    /// The new one.
    pub offset: i64,
}

/// The traffic of a topic in the last minute.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rates {
    /// The sum over the nodes that have answered.
    pub per_second: TopicRates,
    /// The nodes whose traffic is missing.
    pub unreachable: Vec<Unreachable>,
}

/// Something that each node reports.
#[derive(Debug, Serialize, Deserialize)]
pub struct Reports<T> {
    /// What the nodes have answered.
    pub items: Vec<T>,
    /// The nodes whose items are missing.
    pub unreachable: Vec<Unreachable>,
}

/// The clients of one node. Counters begin at 0 when the node starts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeTraffic {
    /// The node.
    pub node: i32,
    /// When it was counted, by the node's clock.
    pub time_ms: i64,
    /// Kafka clients.
    pub kafka: Traffic,
    /// MQTT clients.
    pub mqtt: Traffic,
}

/// One node at one moment. Counters begin at 0 when the node starts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeSample {
    /// The node, the time and the counters of its clients.
    #[serde(flatten)]
    pub traffic: NodeTraffic,
    /// The CPU time of the process.
    pub cpu_seconds: f64,
    /// The resident memory of the process.
    pub memory_bytes: u64,
    /// The size of the file system of the data directory.
    pub disk_size_bytes: u64,
    /// The free space there.
    pub disk_available_bytes: u64,
    /// MQTT messages that were dropped instead of delivered or stored.
    pub dropped_messages: u64,
    /// Failed logins by any protocol.
    pub failed_logins: u64,
}

/// One node now.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeUsage {
    /// Its figures.
    #[serde(flatten)]
    pub sample: NodeSample,
    /// Its release.
    pub version: String,
    /// The CPU use of about the last minute; 100 is one core.
    pub cpu_percent: f64,
}

/// The clients of one protocol.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// Open connections.
    pub connections: u64,
    /// Records produced or published.
    pub records_in: u64,
    /// Records fetched or delivered.
    pub records_out: u64,
    /// Bytes read from connections.
    pub bytes_in: u64,
    /// Bytes written to connections.
    pub bytes_out: u64,
}
