//! The types of topic configs that are no numbers.

use mainstem_record::{Codec, TimestampType};
use serde::{Deserialize, Serialize};

use crate::value::{Setting, words};

/// What retention does with old records. With neither, they stay.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CleanupPolicy {
    /// Segments go by age and size.
    pub delete: bool,
    /// Only the last record of each key stays.
    pub compact: bool,
}

/// The limits on the local segments of a tiered partition; -1 is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalRetention {
    /// Their age.
    pub ms: i64,
    /// Their size.
    pub bytes: i64,
}

/// The compression of stored batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CompressionType {
    /// What the producer chose.
    Producer,
    /// This codec; other batches are recompressed.
    Codec(Codec),
}

/// When acknowledged records are on the disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FlushPolicy {
    /// When the operating system likes: durable by replication only.
    Os,
    /// Some bytes or milliseconds later, whichever comes first (`mainstem.flush.interval.bytes`,
    /// `mainstem.flush.interval.ms`).
    Interval,
    /// Before the acknowledgement; one sync serves all that wait for it.
    Always,
}

/// What MQTT clients may do with a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MqttAccess {
    /// Nothing, as if the topic did not exist.
    None,
    /// Subscribe only.
    Read,
    /// Publish only.
    Write,
    /// Subscribe and publish.
    Both,
}

/// Which records MQTT subscribers get.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Isolation {
    /// Those below the last stable offset, without aborted ones.
    ReadCommitted,
    /// All below the high watermark.
    ReadUncommitted,
}

/// Which records of a topic become retained MQTT messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MqttRetained {
    /// MQTT publishes with the RETAIN flag.
    Flagged,
    /// Also every other record that has a key.
    LastValue,
}

words!(CompressionType {
    "producer" => CompressionType::Producer,
    "uncompressed" => CompressionType::Codec(Codec::None),
    "gzip" => CompressionType::Codec(Codec::Gzip),
    "snappy" => CompressionType::Codec(Codec::Snappy),
    "lz4" => CompressionType::Codec(Codec::Lz4),
    "zstd" => CompressionType::Codec(Codec::Zstd),
});
words!(Codec {
    "none" => Codec::None,
    "gzip" => Codec::Gzip,
    "lz4" => Codec::Lz4,
    "zstd" => Codec::Zstd,
});
words!(Option<FlushPolicy> {
    "auto" => None,
    "os" => Some(FlushPolicy::Os),
    "interval" => Some(FlushPolicy::Interval),
    "always" => Some(FlushPolicy::Always),
});
words!(Option<MqttAccess> {
    "auto" => None,
    "none" => Some(MqttAccess::None),
    "read" => Some(MqttAccess::Read),
    "write" => Some(MqttAccess::Write),
    "both" => Some(MqttAccess::Both),
});
words!(Isolation {
    "read_committed" => Isolation::ReadCommitted,
    "read_uncommitted" => Isolation::ReadUncommitted,
});
words!(MqttRetained {
    "flagged" => MqttRetained::Flagged,
    "last-value" => MqttRetained::LastValue,
});
words!(TimestampType {
    "CreateTime" => TimestampType::CreateTime,
    "LogAppendTime" => TimestampType::LogAppendTime,
});

// === impl CleanupPolicy ===

impl CleanupPolicy {
    /// By age and size.
    pub const DELETE: Self = Self {
        delete: true,
        compact: false,
    };
    /// To the last record of each key.
    pub const COMPACT: Self = Self {
        delete: false,
        compact: true,
    };
}

impl Setting for CleanupPolicy {
    fn parse(text: &str) -> Option<Self> {
        let mut policy = Self {
            delete: false,
            compact: false,
        };
        if text.is_empty() {
            return Some(policy);
        }
        for word in text.split(',') {
            match word.trim() {
                "delete" => policy.delete = true,
                "compact" => policy.compact = true,
                _ => return None,
            }
        }
        Some(policy)
    }

    fn show(&self) -> String {
        match (self.compact, self.delete) {
            (true, true) => "compact,delete",
            (true, false) => "compact",
            (false, true) => "delete",
            (false, false) => "",
        }
        .to_owned()
    }
}

// === impl CompressionType ===

impl CompressionType {
    /// The word for it in configuration and for people.
    pub fn name(self) -> String {
        self.show()
    }
}

// === impl FlushPolicy ===

impl FlushPolicy {
    /// The word for it in configuration and for people.
    pub fn name(self) -> &'static str {
        match self {
            Self::Os => "os",
            Self::Interval => "interval",
            Self::Always => "always",
        }
    }
}

// === impl MqttAccess ===

impl MqttAccess {
    /// Whether MQTT clients get records of the topic.
    pub fn allows_read(self) -> bool {
        matches!(self, Self::Read | Self::Both)
    }

    /// Whether MQTT clients may publish into the topic.
    pub fn allows_write(self) -> bool {
        matches!(self, Self::Write | Self::Both)
    }
}
