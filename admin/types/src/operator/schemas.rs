//! The request and response types of the admin API for the schemas of topics.

use std::collections::BTreeMap;

pub use mainstem_metadata::schemas::{OnInvalid, SchemaFile, SchemaFormat, SchemaVersion};
use serde::{Deserialize, Serialize};

use crate::operator::Unavailable;

/// The most records that one check of a schema reads.
pub const CHECKED_RECORDS_MAX: u64 = 100_000;

/// A schema that a request brings as files, or names in the registry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SchemaSource {
    /// The schema's own file, whose extension or content gives the format, and the files that it
    /// refers to.
    pub files: Vec<SchemaFile>,
    /// The Protobuf message. `None` is the message of the topic's newest version, or else the
    /// file's first.
    pub message: Option<String>,
    pub subject: Option<String>,
    /// The subject's version. `None` is the latest.
    pub version: Option<u32>,
}

/// A change of a topic's schema. Whatever is absent stays as it is.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetSchema {
    pub topic: String,
    /// The version to add.
    #[serde(default)]
    pub source: SchemaSource,
    /// True to add the files to the registry, as the subject `TOPIC-value`.
    #[serde(default)]
    pub register: bool,
    pub on_invalid: Option<OnInvalid>,
    pub frame: Option<bool>,
    /// True to keep only the newest version.
    #[serde(default)]
    pub drop_older: bool,
}

/// The whole schema that a topic is to have, as a set-up file states it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DeclareSchema {
    pub topic: String,
    /// `protobuf`, `avro` or `json`. If absent, the files show their format.
    pub format: Option<String>,
    /// The topic's newest versions, oldest first.
    pub versions: Vec<SchemaSource>,
    /// True to drop the versions that are not listed.
    pub drop_older: bool,
    /// True to register the versions that apply and lack an id. `frame` implies this.
    pub register: bool,
    pub on_invalid: OnInvalid,
    pub frame: bool,
    /// True to change nothing. The topic need not exist then.
    #[serde(default)]
    pub dry_run: bool,
}

/// The outcome of a [`DeclareSchema`].
#[derive(Debug, Serialize, Deserialize)]
pub struct SchemaDeclared {
    /// The differences from the former schema. Empty if nothing was to be done.
    pub changes: Vec<String>,
    /// True if a stored version is dropped.
    pub drops_versions: bool,
    pub warnings: Vec<String>,
}

/// The schema of a topic. In a list, the versions have no files.
#[derive(Debug, Serialize, Deserialize)]
pub struct SchemaInfo {
    pub topic: String,
    pub format: SchemaFormat,
    pub on_invalid: OnInvalid,
    pub frame: bool,
    /// The topic of invalid messages. `None` if there is none that the caller may describe.
    pub dead_letter_topic: Option<String>,
    /// The versions, newest first.
    pub versions: Vec<SchemaVersion>,
    /// The former ids of each version that has some, by the version's number.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub former_ids: BTreeMap<u32, Vec<u32>>,
    /// The effects of a change that the caller may not expect.
    pub warnings: Vec<String>,
}

/// A request to try a topic's newest records against a schema.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckSchema {
    pub topic: String,
    /// The schema to try. If empty, the topic's own versions are tried.
    #[serde(default)]
    pub source: SchemaSource,
    /// The number of records, from 1 to [`CHECKED_RECORDS_MAX`].
    pub limit: u64,
}

/// The result of trying records against a schema.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SchemaChecked {
    pub checked: u64,
    pub invalid: u64,
    /// True if every record of the topic was checked.
    pub complete: bool,
    /// The newest invalid records.
    pub examples: Vec<InvalidRecord>,
    /// The partitions that could not be read.
    pub unavailable: Vec<Unavailable>,
    /// The signs that the schema is the wrong one, although records fit it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// A stored record that does not fit a schema.
#[derive(Debug, Serialize, Deserialize)]
pub struct InvalidRecord {
    pub partition: i32,
    pub offset: i64,
    pub mqtt_topic: Option<String>,
    /// The publisher. `None` for a Kafka producer's record.
    pub client_id: Option<String>,
    pub error: String,
}
