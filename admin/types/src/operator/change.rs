//! The request and response types of the admin API for changing configs, partitions, records and
//! groups. A request with `dry_run` is validated and answered, but changes nothing.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::operator::{Config, Origin};

/// An atomic change of a topic's or a group's configs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterTopic {
    /// The name of the topic, or the id of the group, whose configs are changed.
    pub name: String,
    /// The configs to set on the topic or group, by key. Sizes and durations may have units.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// The keys of the configs to remove from the topic or group, which then revert to the
    /// inherited value.
    #[serde(default)]
    pub unset: Vec<String>,
    #[serde(default)]
    pub dry_run: bool,
}

/// An atomic change of broker configs.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterBrokers {
    /// The node whose broker configs are changed, or `None` for the default of all nodes.
    pub node: Option<i32>,
    /// The broker configs to set, by key. Sizes and durations may have units.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// The keys of the broker configs to remove, which then revert to the inherited value.
    #[serde(default)]
    pub unset: Vec<String>,
    #[serde(default)]
    pub dry_run: bool,
}

/// The outcome of a change of configs.
#[derive(Debug, Serialize, Deserialize)]
pub struct ConfigsAltered {
    pub dry_run: bool,
    /// The current value and source of each config that the request for a change names.
    pub configs: Vec<Config>,
    /// Warnings that describe the records that the new config values delete, as after lowering the
    /// retention.
    pub warnings: Vec<String>,
    /// A note for each unset retention that keeps its value, or that does not get the default.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// A request to add partitions to a topic.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GrowTopic {
    pub name: String,
    /// The total number of partitions that the topic is to have after growing.
    pub partitions: i32,
}

/// A request to delete a topic's oldest records.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteRecords {
    pub topic: String,
    /// The partition whose oldest records are deleted. `None` means all partitions of the topic.
    pub partition: Option<i32>,
    /// The position of the first record that stays, before which all records are deleted. An offset
    /// beyond the end is rejected.
    pub before: Origin,
    /// An upper limit for the deletion in each partition, typically the start offsets from a dry
    /// run. A partition without an entry loses nothing. `None` sets no limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub at_most: Option<BTreeMap<i32, i64>>,
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to deleting a topic's oldest records, with the effect on each partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct RecordsDeleted {
    pub topic: String,
    pub dry_run: bool,
    /// The new log start and the number of deleted offsets of each partition, sorted by index.
    pub partitions: Vec<TrimmedPartition>,
}

/// The effect of deleting the oldest records on one partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct TrimmedPartition {
    pub partition: i32,
    /// The partition's log start offset after the deletion of the oldest records.
    pub start_offset: i64,
    /// The number of offsets that the request deletes from this partition. Transaction markers and
    /// compacted records count.
    pub records: i64,
}

/// A request to move a topic's partitions to other brokers.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reassign {
    /// The name of the topic whose partitions are to be reassigned.
    pub name: String,
    /// The partition to reassign. `None` means all partitions of the topic.
    pub partition: Option<i32>,
    pub to: Destination,
    #[serde(default)]
    pub dry_run: bool,
}

/// The target of a reassignment: `{"replicas": [N, …]}`, `{"replication_factor": N}` or
/// `"previous"`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Destination {
    /// Reassign the partition to exactly these brokers. The first is the preferred leader.
    Replicas(Vec<i32>),
    /// Reassign the partition to this number of brokers, preferring the current replicas.
    ReplicationFactor(usize),
    /// Reassign the partition back to the previous replicas, which cancels a reassignment in
    /// progress.
    Previous,
}

/// The response to reassigning a topic's partitions. Copying the data continues in the background.
#[derive(Debug, Serialize, Deserialize)]
pub struct Reassigned {
    /// The name of the topic whose partitions were reassigned.
    pub name: String,
    pub dry_run: bool,
    /// The previous and new replicas of each reassigned partition, sorted by index.
    pub partitions: Vec<Move>,
}

/// The reassignment of one partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct Move {
    pub partition: i32,
    /// The ids of the brokers that held the partition before the reassignment.
    pub previous: Vec<i32>,
    /// The ids of the brokers that hold the partition after the reassignment, with the preferred
    /// leader first.
    pub replicas: Vec<i32>,
}

/// A request to delete a group and all of the group's offsets.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteGroup {
    /// The id of the group to delete.
    pub id: String,
    #[serde(default)]
    pub dry_run: bool,
}

/// A request to delete a group's offsets in one topic.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeleteOffsets {
    /// The id of the group whose committed offsets are to be deleted.
    pub id: String,
    pub topic: String,
    /// The partition whose committed offset is deleted. `None` means all partitions of the topic.
    pub partition: Option<i32>,
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to deleting a group or some of its committed offsets.
#[derive(Debug, Serialize, Deserialize)]
pub struct OffsetsDeleted {
    /// The id of the group that was deleted, or whose committed offsets were deleted.
    pub id: String,
    pub dry_run: bool,
    /// The group's committed offsets that were deleted, limited to topics that the caller may
    /// describe.
    pub offsets: Vec<DeletedOffset>,
}

/// A committed offset that is deleted.
#[derive(Debug, Serialize, Deserialize)]
pub struct DeletedOffset {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
}

/// A request to elect partition leaders.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Elect {
    /// The topic whose partition leaders are elected. `None` means all topics.
    pub topic: Option<String>,
    /// The partition of `topic` whose leader is elected. `None` means all partitions.
    pub partition: Option<i32>,
    /// True to allow an unclean election, in which any live replica may become the leader of a
    /// partition without one. Acknowledged records may be lost.
    #[serde(default)]
    pub unclean: bool,
}

/// The response to an election of partition leaders. Partitions that needed no election are left
/// out.
#[derive(Debug, Serialize, Deserialize)]
pub struct Elected {
    /// The number of partitions that got a new leader in this election.
    pub elected: usize,
    /// The name of each partition whose leader election failed, with the reason.
    pub failures: Vec<String>,
}

/// A transaction that the coordinator has not completed.
#[derive(Debug, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// The `transactional.id` of the producer that has this transaction open.
    pub id: String,
    /// The id of the node that coordinates the transaction.
    pub node: i32,
    /// The transaction's state: `Ongoing`, `PrepareCommit` or `PrepareAbort`.
    pub state: String,
    pub producer_id: i64,
    /// The time at which the transaction began, in milliseconds since the Unix epoch.
    pub started_ms: i64,
    /// The transaction's timeout: the milliseconds after the start at which the coordinator aborts
    /// the transaction.
    pub timeout_ms: i32,
    /// The transaction's topics, limited to topics that the caller may describe.
    pub topics: Vec<String>,
}
