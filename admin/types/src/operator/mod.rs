//! The request and response types of the admin API for topics, records, groups and traffic. The
//! conventions follow [`crate::mqtt`]: every key of a response is present, and times are
//! milliseconds since the Unix epoch.

mod change;
mod numbers;
mod schemas;
mod search;
mod setup;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    bounded::list,
    common::{Binary, Unreachable},
    lag_time::LagTime,
    mqtt::MqttView,
};

pub use self::{
    change::*,
    numbers::{Figure, Numbers},
    schemas::*,
    search::{
        ConditionReport, Decoded, Encoding, FIELDS_MAX, Grouping, Parts, Search, SearchPage,
        Summary,
    },
    setup::{DeclareTopic, NodeDefaults, StoredLink, StoredSetup, StoredTopic},
};

/// The maximum number of records in a page, unless the read names [`Parts`].
pub const RECORDS_PAGE_MAX: usize = 1_000;
/// The maximum number of records that one [`Produce`] request of the admin API may append.
pub const PRODUCE_RECORDS_MAX: usize = 10_000;
/// The maximum number of headers per record, both when producing and in responses.
pub const HEADERS_MAX: usize = 1_000;
/// The maximum time that a read may wait for a record, in milliseconds.
pub const WAIT_MS_MAX: u64 = 30_000;

/// A topic of a listing, with the topic's traffic.
#[derive(Debug, Serialize, Deserialize)]
pub struct RatedTopic {
    #[serde(flatten)]
    pub topic: Topic,
    /// The topic's records and bytes per second, summed over all nodes. `None` if a node has not
    /// answered.
    pub per_second: Option<TopicRates>,
}

/// The summary of a topic, as in a listing.
#[derive(Debug, Serialize, Deserialize)]
pub struct Topic {
    pub name: String,
    /// The topic id, as a UUID.
    pub id: String,
    /// Whether the topic is one of the broker's internal topics.
    pub internal: bool,
    pub partitions: usize,
    /// The intended number of replicas of each of the topic's segments.
    pub replication_factor: i16,
    /// The number of the topic's partitions that have no leader.
    pub leaderless: usize,
    /// The number of the topic's partitions that have fewer in-sync replicas than the replication
    /// factor.
    pub under_replicated: usize,
    /// The number of offsets between start and end, summed over the topic's partitions. Transaction
    /// markers and compacted records count. `None` if a leader did not respond.
    pub records: Option<i64>,
    /// The bytes that one copy of the topic's sealed segments takes on brokers, summed over all
    /// partitions.
    pub sealed_bytes: u64,
    /// The bytes that the whole topic takes in the object store. `None` if the topic is not tiered.
    pub tiered_bytes: Option<u64>,
    /// The bytes that one copy of the whole topic takes on brokers, including the active segments.
    /// `None` if a leader did not respond.
    pub size_bytes: Option<u64>,
}

/// A topic's summary and configs.
#[derive(Debug, Serialize, Deserialize)]
pub struct TopicDetails {
    #[serde(flatten)]
    pub topic: Topic,
    /// The topic's configs, sorted by name. `None` if the caller lacks DescribeConfigs on the
    /// topic.
    pub configs: Option<Vec<Config>>,
    /// The percentage of a disk that all topics created by MQTT may use together, beyond which the
    /// oldest records are deleted. `None` if only the topic's own retention applies.
    pub disk_share_percent: Option<u8>,
}

/// The effective value of a config.
#[derive(Debug, Serialize, Deserialize)]
pub struct Config {
    /// The name of the config, as Kafka spells it.
    pub name: String,
    pub value: Option<String>,
    /// The layer that the config's value comes from: `topic`, `group`, `broker`, `cluster`, `file`
    /// or `default`.
    pub source: String,
    /// The one-line description of the config.
    pub doc: String,
    /// The config's value for display with a unit, such as `7d`, `10GB` or `unlimited`. `None` if
    /// no unit fits.
    pub display: Option<String>,
    /// True if changing the config requires a restart of the node.
    #[serde(default)]
    pub read_only: bool,
    /// In the configs of all nodes, the nodes that have a value of their own instead.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub overrides: Vec<ConfigOverride>,
}

/// A node's own value of a broker config.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConfigOverride {
    pub node: i32,
    /// The value, with a unit if one fits.
    pub display: String,
}

/// The traffic of a topic per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct TopicRates {
    /// Appended records, including transaction markers.
    pub records_in: f64,
    /// Bytes of the batches appended.
    pub bytes_in: f64,
    /// Records fetched by Kafka consumers, and messages delivered to MQTT subscribers.
    pub records_out: f64,
    /// Bytes of the batches fetched, and of the payloads delivered.
    pub bytes_out: f64,
}

/// The groups with the most lag.
#[derive(Debug, Serialize, Deserialize)]
pub struct LaggingGroups {
    /// The groups that have lag, highest first.
    pub items: Vec<Group>,
    /// The number of groups that were compared.
    pub groups: usize,
    /// False if a group was not compared, because a node has not answered or because of the bound.
    pub complete: bool,
}

impl ConfigOverride {
    /// Says that the default of the config `name` does not apply to the node.
    pub fn note(&self, name: &str) -> String {
        let Self { node, display } = self;
        format!("node {node} keeps its own {name} of {display}")
    }
}

/// A request to create a topic. Absent fields get the broker's defaults.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NewTopic {
    pub name: String,
    pub partitions: Option<i32>,
    pub replication_factor: Option<i16>,
    /// The configs of the topic to create, by Kafka's keys.
    #[serde(default)]
    pub configs: BTreeMap<String, String>,
}

/// A partition's leader, replicas, offsets and sizes, as the admin API shows them.
#[derive(Debug, Serialize, Deserialize)]
pub struct Partition {
    /// The partition's index within the topic.
    pub partition: i32,
    /// The id of the broker that leads the partition's active segment. `None` if the partition has
    /// no leader.
    pub leader: Option<i32>,
    /// The ids of the brokers that hold the partition's newest segment.
    pub replicas: Vec<i32>,
    /// The ids of the brokers that are the partition's in-sync replicas.
    pub isr: Vec<i32>,
    /// The partition's log start offset.
    pub start_offset: i64,
    /// The partition's high watermark. `None` if the leader did not respond.
    pub end_offset: Option<i64>,
    /// The number of the partition's segments on brokers, including the active segment.
    pub segments: usize,
    /// The bytes that one copy of this partition's sealed segments takes.
    pub sealed_bytes: u64,
    /// The bytes that this partition takes in the object store. `None` if nothing was uploaded.
    pub tiered_bytes: Option<u64>,
    /// The bytes that one copy of this partition takes on brokers, including the active segment.
    /// `None` if the leader did not respond.
    pub size_bytes: Option<u64>,
}

/// A segment, or the whole range of history that exists only in the object store.
#[derive(Debug, Serialize, Deserialize)]
pub struct Segment {
    pub state: SegmentState,
    /// The offset of the segment's first record.
    pub base_offset: i64,
    /// The offset after the segment's last record. `None` until the segment is sealed.
    pub end_offset: Option<i64>,
    /// The leader epoch in which the segment was written. `None` for [`SegmentState::Tiered`].
    pub epoch: Option<i32>,
    /// The broker that writes the segment. `None` once the segment is sealed.
    pub leader: Option<i32>,
    /// The segment's size in bytes. `None` until the segment is sealed.
    pub bytes: Option<u64>,
    /// The highest record timestamp in the segment, in milliseconds since the Unix epoch. `None`
    /// unless the segment is sealed and has a timestamp.
    pub max_timestamp_ms: Option<i64>,
    /// The segment's replicas on brokers.
    pub copies: Vec<Replica>,
    /// Whether the object store has the segment.
    pub in_store: bool,
}

/// The state of a [`Segment`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SegmentState {
    /// The segment accepts appends.
    Active,
    /// The segment is being sealed, and its end offset is not decided yet.
    Sealing,
    /// The segment is immutable.
    Sealed,
    /// The segment exists only in the object store.
    Tiered,
}

/// A broker's copy of a [`Segment`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Replica {
    pub node: i32,
    /// Whether the replica is in the ISR of an open segment, or has the whole of a sealed segment.
    pub complete: bool,
    /// Whether the broker that holds this replica of the segment is up.
    pub live: bool,
}

/// A position in a partition, for starting a read or resetting a group: `earliest`, `latest`,
/// `{"offset": N}` or `{"time_ms": N}`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// A read or a group's reset begins at the partition's log start offset.
    Earliest,
    /// A read or a group's reset begins at the end of the partition.
    Latest,
    /// A read or a group's reset begins at this offset, or at the nearest offset that the partition
    /// has.
    Offset(i64),
    /// A read or a group's reset begins at the first record with this timestamp or a later one, in
    /// milliseconds since the Unix epoch.
    TimeMs(i64),
}

/// The Kafka topic or MQTT topic filter whose records the admin API reads.
#[derive(Debug, Clone)]
pub enum Selector {
    /// Reads the records of the Kafka topic with this name, from all partitions or only from the
    /// given one.
    Topic(String, Option<i32>),
    /// Reads the records that this MQTT topic filter matches.
    Filter(String),
}

/// The starting point and direction of a page of records.
#[derive(Debug, Clone)]
pub enum Start {
    /// Read records oldest first, starting at the position.
    Forward(Origin),
    /// Read records newest first, starting before the position.
    Backward(Origin),
    /// Continue reading records from the `next` or `tail` cursor of an earlier page with the same
    /// selector.
    Cursor(String),
}

/// A request for a page of records.
#[derive(Debug, Clone)]
pub struct ReadRecords {
    pub selector: Selector,
    pub start: Start,
    /// The cursor at which a forward read of records ends, which is the `tail` of an earlier page.
    /// `None` reads to the current end.
    pub until: Option<String>,
    /// The maximum number of records in the requested page, from 1 to [`RECORDS_PAGE_MAX`]. With
    /// [`Search::parts`], any positive number.
    pub limit: usize,
    /// The size in bytes at which each returned record's key, value and headers are truncated.
    pub bytes_max: usize,
    /// The conditions that a record's content must meet to be returned, and the payload fields to
    /// extract.
    pub search: Search,
}

/// A page of committed records, in offset order within a partition and merged by timestamp across
/// partitions. A page may be short or empty although more records follow.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecordPage<T = Record> {
    /// The records of this page, or summaries of the records.
    pub items: Vec<T>,
    /// The cursor for the next page of records in the same direction.
    pub next: String,
    /// True if more records can be read from the cursor `next` right now.
    pub more: bool,
    /// The cursor that reads the records which arrive after the current end of the partitions.
    pub tail: String,
    /// The partitions that could not be read for this page of records, at most 100. The cursor
    /// `next` retries these partitions.
    pub unavailable: Vec<Unavailable>,
    /// The number of offsets that this page has scanned, whether or not the records matched.
    #[serde(default)]
    pub scanned: u64,
    /// The number of offsets that are left to scan from the cursor `next` to the end of the read.
    #[serde(default)]
    pub remaining: u64,
}

/// A partition that could not be read for a page of records, with the error.
#[derive(Debug, Serialize, Deserialize)]
pub struct Unavailable {
    pub topic: String,
    pub partition: i32,
    pub error: String,
}

/// A record, in both the Kafka view and the MQTT view.
#[derive(Debug, Serialize, Deserialize)]
pub struct Record {
    /// The Kafka topic that stores the record.
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    /// The record's timestamp in milliseconds since the Unix epoch, or -1 if the record has none.
    pub timestamp_ms: i64,
    /// The protocol that wrote the record: `kafka` or `mqtt`.
    pub source: String,
    /// The record's value, which is the MQTT payload. `None` for a tombstone.
    pub value: Option<Excerpt>,
    /// The record's key and headers as a Kafka consumer gets them. `None` if the caller may read
    /// the record only over MQTT.
    pub kafka: Option<KafkaView>,
    /// The record's topic, QoS and properties as an MQTT subscriber gets them. `None` if MQTT
    /// subscribers do not receive the record.
    pub mqtt: Option<MqttView>,
    /// The record's value, decoded for display. Absent unless the read requests decoding and the
    /// value has a known binary encoding.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decoded: Option<Decoded>,
    /// The text of each field that the read asked to extract from the record's payload, or `None`
    /// if the payload lacks the field. Absent if no fields were requested.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fields: Vec<Option<Excerpt>>,
    /// True if the values in `fields` come from Protobuf without a schema.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fields_guessed: bool,
}

/// A record's key, value or header in an admin API response, possibly truncated.
#[derive(Debug, Serialize, Deserialize)]
pub struct Excerpt {
    /// The shown part of a record's key, value or header, as `text` or `base64`.
    #[serde(flatten)]
    pub content: Binary,
    /// The full size in bytes of the key, value or header, before truncation.
    pub bytes: usize,
    pub truncated: bool,
}

/// The parts of a record besides the value, as a Kafka consumer receives them.
#[derive(Debug, Serialize, Deserialize)]
pub struct KafkaView {
    pub key: Option<Excerpt>,
    /// The names and values of the record's first [`HEADERS_MAX`] headers.
    pub headers: Vec<(Excerpt, Option<Excerpt>)>,
    /// The total number of the record's headers, including the headers that are not shown.
    pub header_count: usize,
}

/// Records to append as a Kafka producer with `acks=all` would.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Produce {
    /// The Kafka topic to append the records to.
    pub topic: String,
    /// The partition to append the records to. If absent, Kafka's partitioner decides, and all
    /// records without a key go to one partition.
    pub partition: Option<i32>,
    /// The records to append: from 1 to [`PRODUCE_RECORDS_MAX`].
    #[serde(deserialize_with = "list::<PRODUCE_RECORDS_MAX, _, _>")]
    pub records: Vec<NewRecord>,
}

/// A record to append.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NewRecord {
    pub key: Option<Binary>,
    /// The value of the record to append. `None` appends a tombstone.
    pub value: Option<Binary>,
    /// The names and values of the headers of the record to append, in order and at most
    /// [`HEADERS_MAX`].
    #[serde(deserialize_with = "list::<HEADERS_MAX, _, _>")]
    pub headers: Vec<(String, Option<Binary>)>,
}

/// The response to producing records through the admin API: the partition and offset of each
/// record.
#[derive(Debug, Serialize, Deserialize)]
pub struct Produced {
    /// The Kafka topic that the records were appended to.
    pub topic: String,
    /// The partition and offset of each appended record, in the order of the request.
    pub records: Vec<Position>,
    /// True if the topic did not exist before.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub created: bool,
}

/// The partition and offset of a record.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Position {
    pub partition: i32,
    pub offset: i64,
}

/// A consumer group or a share group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Group {
    pub id: String,
    /// The id of the node that coordinates the group.
    pub node: i32,
    /// The group's state, as Kafka names it: `Empty`, `Stable`, `PreparingRebalance`, …
    pub state: String,
    /// The group's kind of membership protocol: `classic`, `consumer` or `share`.
    pub group_type: String,
    /// The group's protocol type, such as `consumer` or `connect`. Empty if the group only holds
    /// offsets.
    pub protocol_type: String,
    pub members: usize,
    /// The sum of the lag of the group's [`GroupOffset`]s. `None` without commits, or if a leader
    /// did not respond.
    pub lag: Option<i64>,
    /// The sum of [`GroupOffset::lost`]. Unless it is 0, the lag time has no trend.
    #[serde(default)]
    pub lost: i64,
    /// The number of the group's partitions that have no committed offset, and are therefore
    /// missing from the group's `lag`. Absent if zero.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncommitted_partitions: Option<usize>,
    /// The longest lag time of the group's [`GroupOffset`]s, with its trend. `None` without commits.
    pub lag_time: Option<LagTime>,
    /// The time of the group's last commit. `None` without commits, and for a share group.
    pub last_commit_ms: Option<i64>,
}

/// A member of a group.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Member {
    pub member_id: String,
    /// The `group.instance.id` of a static member of a consumer group. `None` for other members.
    pub instance_id: Option<String>,
    pub client_id: String,
    /// The network address from which the group member's client connects.
    pub host: String,
    /// The partitions that are assigned to this group member, by topic.
    pub assignment: BTreeMap<String, Vec<i32>>,
}

/// A group's position in a partition that has a commit or is assigned to a member.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupOffset {
    pub topic: String,
    pub partition: i32,
    /// The offset that the consumer group has committed in this partition, or a share group's start
    /// offset there. `None` without a commit.
    pub committed: Option<i64>,
    /// The high watermark of the partition that the group reads. `None` if the leader did not
    /// respond.
    pub end_offset: Option<i64>,
    /// The group's lag in this partition: the number of offsets from the commit, or from the log
    /// start if that is later, to the end. Records that a share group has finished do not count.
    /// The lag is 0 if none of the offsets holds a record.
    pub lag: Option<i64>,
    /// The number of offsets from the commit to the log start, which were deleted unread. Not every
    /// offset need have held a record.
    #[serde(default)]
    pub lost: i64,
    /// The age of the first record that counts as lag, without a trend. `None` without a commit.
    pub lag_time: Option<LagTime>,
    /// The member that the partition is assigned to. Always `None` in a share group.
    pub member_id: Option<String>,
    /// The log start offset of the partition that the group reads. `None` if the leader did not
    /// respond.
    pub start_offset: Option<i64>,
}

/// A request to move the offsets of a group without members.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResetGroup {
    /// The id of the group whose offsets are reset. With `topic`, the group need not exist.
    pub id: String,
    /// The topic in which the group's offsets are reset. If absent, every topic with a commit is
    /// reset.
    pub topic: Option<String>,
    /// The one partition of `topic` whose group offset is reset. If absent, all partitions are
    /// reset.
    pub partition: Option<i32>,
    pub to: Origin,
    /// The offsets of a dry run, which are then committed instead of the present meaning of `to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub previewed: Option<Vec<MovedOffset>>,
    /// True to only preview the reset of the group's offsets, and change nothing.
    #[serde(default)]
    pub dry_run: bool,
}

/// The result of a [`ResetGroup`], or the preview for a dry run.
#[derive(Debug, Serialize, Deserialize)]
pub struct GroupReset {
    /// The id of the group whose offsets were reset.
    pub id: String,
    pub dry_run: bool,
    /// The group's previous and new offset in each partition, sorted by topic and partition.
    pub offsets: Vec<MovedOffset>,
}

/// The previous and the new committed offset of one partition, in the result of resetting a group.
#[derive(Debug, Serialize, Deserialize)]
pub struct MovedOffset {
    pub topic: String,
    pub partition: i32,
    /// The group's committed offset in the partition before the reset. `None` if there was no
    /// commit.
    pub previous: Option<i64>,
    /// The group's committed offset in the partition after the reset.
    pub offset: i64,
}

/// The traffic of a topic in the last minute.
#[derive(Debug, Serialize, Deserialize)]
pub struct Rates {
    /// The topic's records and bytes per second, summed over the nodes that responded.
    pub per_second: TopicRates,
    /// The nodes that did not respond, so that their traffic is missing from the topic's rates.
    pub unreachable: Vec<Unreachable>,
}

/// The admin API's response to a query that every node answers separately, such as traffic or
/// usage.
#[derive(Debug, Serialize, Deserialize)]
pub struct Reports<T> {
    /// The reports, such as traffic or usage, of the nodes that responded.
    pub items: Vec<T>,
    /// The nodes that did not respond, so that their reports are missing.
    pub unreachable: Vec<Unreachable>,
}

/// The client traffic of one node. Counters begin at 0 when the node starts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeTraffic {
    pub node: i32,
    /// The time at which the node read its traffic counters, in milliseconds since the Unix epoch
    /// by the node's clock.
    pub time_ms: i64,
    pub kafka: Traffic,
    pub mqtt: Traffic,
}

/// A sample of one node's usage. Counters begin at 0 when the node starts.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeSample {
    /// The node's id, the time of this usage sample, and the node's counters of Kafka and MQTT
    /// traffic.
    #[serde(flatten)]
    pub traffic: NodeTraffic,
    /// The CPU time that this node's process has used since starting, in seconds.
    pub cpu_seconds: f64,
    /// The current resident memory of this node's process, in bytes.
    pub memory_bytes: u64,
    /// The total size of the file system that holds this node's data directory, in bytes.
    pub disk_size_bytes: u64,
    /// The free space on the file system that holds this node's data directory, in bytes.
    pub disk_available_bytes: u64,
    /// The number of MQTT messages that this node has dropped instead of delivering or storing,
    /// since the node started.
    pub dropped_messages: u64,
    /// The number of failed logins at this node since the node started, over all protocols.
    pub failed_logins: u64,
}

/// The current usage of one node.
#[derive(Debug, Serialize, Deserialize)]
pub struct NodeUsage {
    #[serde(flatten)]
    pub sample: NodeSample,
    /// The version of Mainstem that the node runs.
    pub version: String,
    /// The CPU use of this node's process over about the last minute, where 100 is one core.
    pub cpu_percent: f64,
    /// The use of the node's budget of memory, by kind.
    pub memory: Vec<MemoryUse>,
}

/// The use of one share of a node's budget of memory.
#[derive(Debug, Serialize, Deserialize)]
pub struct MemoryUse {
    /// The kind of traffic for which the share is reserved.
    pub kind: String,
    /// The bytes that are charged. A message counts once for each client that holds it.
    pub used_bytes: u64,
    pub share_bytes: u64,
}

/// A node's counters of connections, records and bytes for the clients of one protocol, Kafka or
/// MQTT.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Traffic {
    /// The number of client connections of one protocol, Kafka or MQTT, that are open at this node
    /// now.
    pub connections: u64,
    /// The number of records that the clients of one protocol have produced or published to this
    /// node since the node started.
    pub records_in: u64,
    /// The number of records that this node has sent to the clients of one protocol, by fetch or
    /// delivery, since the node started.
    pub records_out: u64,
    /// The bytes that this node has read from the client connections of one protocol since the node
    /// started.
    pub bytes_in: u64,
    /// The bytes that this node has written to the client connections of one protocol since the
    /// node started.
    pub bytes_out: u64,
}

impl<T> RecordPage<T> {
    /// Converts the items, and keeps the cursors and counts.
    pub fn map_items<U>(self, convert: impl FnOnce(Vec<T>) -> Vec<U>) -> RecordPage<U> {
        RecordPage {
            items: convert(self.items),
            next: self.next,
            more: self.more,
            tail: self.tail,
            unavailable: self.unavailable,
            scanned: self.scanned,
            remaining: self.remaining,
        }
    }
}
