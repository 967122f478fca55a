//! The types of non-numeric topic configs.

use mainstem_record::{Codec, TimestampType};
use serde::{Deserialize, Serialize};

use crate::value::{Setting, words};

/// The cleanup policy for old records. If neither flag is set, all records are kept.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CleanupPolicy {
    /// Segments are deleted by age and size.
    pub delete: bool,
    /// Only the last record of each key is kept.
    pub compact: bool,
}

/// The retention limits for the local segments of a tiered partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalRetention {
    /// The maximum age in milliseconds, or -1 for no limit.
    pub ms: i64,
    /// The maximum size in bytes, or -1 for no limit.
    pub bytes: i64,
}

/// The compression of stored batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum CompressionType {
    /// Each batch keeps the producer's codec.
    Producer,
    /// Batches with a different codec are recompressed with this one.
    Codec(Codec),
}

/// The policy for syncing acknowledged records to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FlushPolicy {
    /// The operating system decides, so durability comes only from replication.
    Os,
    /// A sync starts after `mainstem.flush.interval.bytes` or `mainstem.flush.interval.ms`,
    /// whichever comes first.
    Interval,
    /// Records are synced before the acknowledgement. One sync serves all waiting appends.
    Always,
}

/// The access that MQTT clients have to a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MqttAccess {
    /// No access, as if the topic did not exist.
    None,
    /// Subscribe only.
    Read,
    /// Publish only.
    Write,
    /// Subscribe and publish.
    Both,
}

/// The isolation level of MQTT subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Isolation {
    /// Records below the last stable offset, excluding aborted records.
    ReadCommitted,
    /// All records below the high watermark.
    ReadUncommitted,
}

/// The records of a topic that become retained MQTT messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum MqttRetained {
    /// MQTT publishes with the RETAIN flag.
    Flagged,
    /// Flagged publishes, and every other record that has a key.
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
    /// Deletes segments by age and size.
    pub const DELETE: Self = Self {
        delete: true,
        compact: false,
    };
    /// Keeps only the last record of each key.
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
    /// Returns the name used in the configuration and in output.
    pub fn name(self) -> String {
        self.show()
    }
}

// === impl FlushPolicy ===

impl FlushPolicy {
    /// Returns the name used in the configuration and in output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Os => "os",
            Self::Interval => "interval",
            Self::Always => "always",
        }
    }
}
