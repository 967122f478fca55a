//! The schemas of topics, as text. Each node compiles them for itself, so that no publish depends
//! on a registry.

use std::sync::Arc;

use mainstem_record::TopicId;
use serde::{Deserialize, Serialize};

use crate::{Applied, ApplyError, Image, Topic, TopicOrigin};

/// The number of versions that a topic keeps.
pub const VERSIONS_MAX: usize = 8;
/// The number of former ids that a version keeps.
pub const FORMER_IDS_MAX: usize = 16;
/// The most bytes that the files of all topics' schemas may have together.
const CLUSTER_BYTES_MAX: usize = 16 << 20;
/// The ending that turns a topic's name into the name of its dead-letter topic.
pub const DEAD_LETTER_SUFFIX: &str = ".invalid";

/// The schema of a topic, and its effect on publishes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TopicSchema {
    /// The metadata version on which the last change was based.
    pub revision: u64,
    pub format: SchemaFormat,
    /// The versions, newest first.
    pub versions: Vec<SchemaVersion>,
    pub on_invalid: OnInvalid,
    /// True if Kafka readers get a registry's prefix before each payload.
    pub frame: bool,
}

/// The language of a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SchemaFormat {
    Protobuf,
    Avro,
    Json,
}

/// One version of a topic's schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchemaVersion {
    /// The topic's own count of its versions, from 1. A registry may count differently.
    pub version: u32,
    /// The schema's id in the registry. `None` if the schema is not registered.
    pub id: Option<u32>,
    /// The ids that the version had before `id`, newest first. Producers may still write them.
    /// From feature level 6.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_ids: Vec<u32>,
    pub subject: Option<String>,
    /// The full name of the Protobuf message. `None` for other formats.
    pub message: Option<String>,
    /// The schema's own file, followed by the files that it refers to.
    pub files: Vec<SchemaFile>,
}

/// A file of a schema.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SchemaFile {
    /// The name by which other files refer to this file.
    pub name: String,
    pub text: String,
}

/// The treatment of a publish that fits no version of the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnInvalid {
    /// Publishes are not checked.
    Off,
    /// The publish is counted, and stored like any other.
    Count,
    /// The publish is acknowledged, and stored in the dead-letter topic.
    DeadLetter,
    /// The publish is rejected.
    Reject,
}

/// Sets or removes the schema of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AlterSchema {
    pub topic: TopicId,
    /// The revision that the topic's schema must have. `None` if the topic must have no schema.
    pub expected: Option<u64>,
    /// The new schema. `None` removes the schema.
    pub schema: Option<Arc<TopicSchema>>,
}

impl SchemaVersion {
    /// Makes `id` the version's id, and keeps the replaced id among the former ids. Returns the
    /// oldest former id if it had to be dropped to stay within [`FORMER_IDS_MAX`].
    pub fn set_id(&mut self, id: u32) -> Option<u32> {
        if let Some(replaced) = self.id.replace(id) {
            self.former_ids.insert(0, replaced);
        }
        self.former_ids.retain(|former| *former != id);
        let is_over_limit = self.former_ids.len() > FORMER_IDS_MAX;
        self.former_ids.pop_if(|_| is_over_limit)
    }

    /// Whether `id` is the version's id, or one of its former ids.
    pub fn has_id(&self, id: u32) -> bool {
        self.id == Some(id) || self.former_ids.contains(&id)
    }
}

impl AlterSchema {
    /// Whether the schema has a field that nodes below feature level 6 cannot read.
    pub(crate) fn needs_level_6(&self) -> bool {
        let mut versions = self.schema.iter().flat_map(|schema| &schema.versions);
        versions.any(|version| !version.former_ids.is_empty())
    }
}

impl TopicSchema {
    /// Returns the number of versions, from the newest, that a bare payload is tried against. Bare
    /// Avro can fit a version that did not write it, so only the newest applies.
    pub fn applying(&self) -> usize {
        match self.format {
            SchemaFormat::Avro => 1,
            SchemaFormat::Protobuf | SchemaFormat::Json => self.versions.len(),
        }
    }

    fn size_bytes(&self) -> usize {
        let files = self.versions.iter().flat_map(|version| &version.files);
        files.map(|file| file.name.len() + file.text.len()).sum()
    }
}

impl OnInvalid {
    /// The name in commands and metrics.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Count => "count",
            Self::DeadLetter => "dead-letter",
            Self::Reject => "reject",
        }
    }
}

impl Image {
    /// Returns the topic that the broker has created for the invalid messages of the topic `name`.
    pub fn dead_letter_topic(&self, name: &str) -> Option<&Arc<Topic>> {
        let topic = self.topic(&format!("{name}{DEAD_LETTER_SUFFIX}"));
        topic.filter(|topic| topic.origin == TopicOrigin::DeadLetters)
    }
}

fn rejected(reason: impl Into<String>) -> ApplyError {
    let reason = reason.into();
    ApplyError::SchemaConflict { reason }
}

/// Applies [`crate::Command::AlterSchema`].
pub(crate) fn alter(image: &mut Image, change: &AlterSchema) -> Result<Applied, ApplyError> {
    let topic = image
        .topic_by_id(change.topic)
        .ok_or(ApplyError::UnknownTopic)?;
    let present = image.schemas.get(&change.topic);
    // A proposal with an unknown outcome may be repeated.
    if present == change.schema.as_ref() {
        return Ok(Applied::ConfigsAltered);
    }
    if present.map(|schema| schema.revision) != change.expected {
        return Err(rejected("the topic's schema was changed concurrently"));
    }

    let Some(schema) = &change.schema else {
        image.schemas.remove(&change.topic);
        return Ok(Applied::ConfigsAltered);
    };

    let has_too_many_ids = |version: &SchemaVersion| version.former_ids.len() > FORMER_IDS_MAX;
    if !(1..=VERSIONS_MAX).contains(&schema.versions.len())
        || schema.versions.iter().any(has_too_many_ids)
    {
        return Err(ApplyError::InvalidCount);
    }
    if schema.on_invalid == OnInvalid::DeadLetter && image.dead_letter_topic(&topic.name).is_none()
    {
        return Err(rejected("the dead-letter topic does not exist"));
    }

    let others = image.schemas.iter().filter(|(id, _)| **id != change.topic);
    let other_bytes: usize = others.map(|(_, other)| other.size_bytes()).sum();
    if other_bytes + schema.size_bytes() > CLUSTER_BYTES_MAX {
        return Err(rejected(format!(
            "the schemas of all topics would exceed {CLUSTER_BYTES_MAX} bytes"
        )));
    }

    image.schemas.insert(change.topic, schema.clone());
    Ok(Applied::ConfigsAltered)
}

/// Rejects the deletion of a dead-letter topic that a schema still sends messages to.
pub(crate) fn check_deletion(image: &Image, id: TopicId) -> Result<(), ApplyError> {
    let topic = image.topic_by_id(id);
    let source = topic.and_then(|topic| image.topic(topic.name.strip_suffix(DEAD_LETTER_SUFFIX)?));
    let schema = source.and_then(|source| image.schemas.get(&source.id));
    if schema.is_some_and(|schema| schema.on_invalid == OnInvalid::DeadLetter) {
        return Err(rejected(
            "a schema sends invalid messages to this topic: change or remove that schema first",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Command, FeatureLevel};

    fn level_of(version: &SchemaVersion) -> FeatureLevel {
        let schema = TopicSchema {
            revision: 0,
            format: SchemaFormat::Avro,
            versions: vec![version.clone()],
            on_invalid: OnInvalid::Off,
            frame: false,
        };
        let command = Command::AlterSchema(AlterSchema {
            topic: TopicId(uuid::Uuid::nil()),
            expected: None,
            schema: Some(Arc::new(schema)),
        });
        command.feature_level()
    }

    #[test]
    fn only_a_second_id_needs_level_6_and_the_oldest_id_goes_at_the_limit() {
        let released = r#"{"version":1,"id":1,"subject":null,"message":null,"files":[]}"#;
        let mut version: SchemaVersion = serde_json::from_str(released).expect("a version");
        assert_eq!(version.set_id(1), None);
        assert_eq!(serde_json::to_string(&version).expect("JSON"), released);
        assert_eq!(level_of(&version), FeatureLevel::V5);

        assert_eq!([2, 1].map(|id| version.set_id(id)), [None, None]);
        assert_eq!((version.id, &version.former_ids[..]), (Some(1), &[2][..]));
        assert_eq!(level_of(&version), FeatureLevel::V6);

        let dropped = Vec::from_iter((3..=18).filter_map(|id| version.set_id(id)));
        assert_eq!(dropped, [2]);
        assert!(version.has_id(1) && version.has_id(18) && !version.has_id(2));
    }
}
