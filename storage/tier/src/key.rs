//! The names of objects.
//!
//! ```text
//! store.json
//! restore.json
//! topics/<topic uuid>/<partition>/<seq, 20 digits>-<random uuid>.pack|.page|.manifest
//! ```
//!
//! The directory back end writes `<key>.<16 hex digits>.tmp` first. Any other name does not belong
//! to Mainstem, and is left alone.

use std::fmt;

use mainstem_env::Env;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use uuid::Uuid;

/// The kind of a partition's object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    /// The list of the partition's tiered segments.
    Manifest,
    /// Older entries of the manifest.
    Page,
    /// Sealed segments.
    Pack,
}

/// The name of a partition's object. `to_string` returns the key in the store. A name is never
/// reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Key {
    pub partition: PartitionId,
    /// The commit that the object is written for.
    pub seq: u64,
    /// A random id, so that two writers for one commit do not overwrite each other.
    pub id: Uuid,
    pub kind: Kind,
}

// === impl Kind ===

impl Kind {
    fn extension(self) -> &'static str {
        match self {
            Self::Manifest => "manifest",
            Self::Page => "page",
            Self::Pack => "pack",
        }
    }
}

// === impl Key ===

impl Key {
    /// The prefix of the objects of all topics.
    pub const TOPICS_PREFIX: &'static str = "topics/";

    /// Creates a key with a new random id.
    pub fn random(env: &Env, partition: PartitionId, seq: u64, kind: Kind) -> Self {
        Self {
            partition,
            seq,
            id: Uuid::from_bytes(env.random_uuid()),
            kind,
        }
    }

    /// The prefix of a topic's objects.
    pub fn topic_prefix(topic: TopicId) -> String {
        format!("{}{}/", Self::TOPICS_PREFIX, topic.0)
    }

    /// The prefix of a partition's objects.
    pub fn partition_prefix(partition: PartitionId) -> String {
        format!(
            "{}{}/",
            Self::topic_prefix(partition.topic),
            partition.index.0
        )
    }

    /// Parses `text`. Returns `None` unless `text` is exactly the canonical spelling of a key.
    pub fn parse(text: &str) -> Option<Self> {
        let (topic, rest) = text.strip_prefix(Self::TOPICS_PREFIX)?.split_once('/')?;
        let (index, name) = rest.split_once('/')?;
        let (seq, rest) = name.split_once('-')?;
        let (id, extension) = rest.split_once('.')?;
        let mut kinds = [Kind::Manifest, Kind::Page, Kind::Pack].into_iter();
        let key = Self {
            partition: PartitionId {
                topic: TopicId(topic.parse().ok()?),
                index: PartitionIndex(index.parse().ok().filter(|index| *index >= 0)?),
            },
            seq: seq.parse().ok()?,
            id: id.parse().ok()?,
            kind: kinds.find(|kind| kind.extension() == extension)?,
        };
        (key.to_string() == text).then_some(key)
    }

    /// Returns the key whose temporary file is named `text`. No manifest names such a file, so the
    /// file is an orphan as soon as the key's `seq` is committed.
    pub fn parse_temporary(text: &str) -> Option<Self> {
        Self::parse(temporary_of(text)?)
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = Self::partition_prefix(self.partition);
        let extension = self.kind.extension();
        write!(f, "{prefix}{:020}-{}.{extension}", self.seq, self.id)
    }
}

/// Returns the name under which `key` is written until the object is complete.
pub(crate) fn temporary_name(key: &str, random: u64) -> String {
    format!("{key}.{random:016x}.tmp")
}

/// The inverse of [`temporary_name`].
pub(crate) fn temporary_of(text: &str) -> Option<&str> {
    let (key, random) = text.strip_suffix(".tmp")?.rsplit_once('.')?;
    let random = u64::from_str_radix(random, 16).ok()?;
    (temporary_name(key, random) == text).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "topics/00000000-0000-0000-0000-0000000000ab/3/\
                        00000000000000000042-00000000-0000-0000-0000-0000000000cd.pack";

    #[test]
    fn only_our_own_spelling_is_a_key() {
        let key = Key::parse(TEXT).expect("a key");
        assert_eq!(
            (key.partition.index.0, key.seq, key.kind),
            (3, 42, Kind::Pack)
        );
        assert!(TEXT.starts_with(&Key::partition_prefix(key.partition)));
        for (from, to) in [
            ("/3/", "/03/"),
            ("/3/", "/-3/"),
            ("/3/", "/3/more/"),
            ("ab/", "AB/"),
            ("00000000000000000042", "42"),
            (".pack", ".pack.bak"),
            ("topics/", "backup/topics/"),
        ] {
            assert_eq!(Key::parse(&TEXT.replace(from, to)), None, "{to}");
        }
    }

    #[test]
    fn temporary_file_names_its_key_and_is_none_itself() {
        let temporary = temporary_name(TEXT, 7);
        assert_eq!(Key::parse_temporary(&temporary), Key::parse(TEXT));
        assert_eq!(Key::parse(&temporary), None);
        assert_eq!(Key::parse_temporary(TEXT), None);
        assert_eq!(Key::parse_temporary(&format!("{TEXT}.7.tmp")), None);
    }
}
