//! The table of topic configs.

use std::{collections::HashMap, sync::LazyLock};

use mainstem_record::{Codec, Compression, TimestampType};

use crate::{
    node::Config,
    table::BrokerKey,
    value::{Allowed, BOOLEAN, ConfigKind, int_from, ints, long_from},
};

mod types;
mod validate;

pub use types::{
    CleanupPolicy, CompressionType, FlushPolicy, Isolation, LocalRetention, MqttAccess,
    MqttRetained,
};
pub use validate::{InvalidValue, validate_topic};

/// The hard limit on the size of a batch. A batch is replicated in one inter-node message, which
/// holds 16 MiB including the framing.
pub const BATCH_BYTES_MAX: usize = (16 << 20) - 4096;

/// The name of the topic config that enables repacking of MQTT batches.
pub const HISTORY_COMPRESSION_CONFIG: &str = "mqtt.history.compression";

/// The smallest size at which a segment rolls. Every roll costs a metadata command.
const SEGMENT_BYTES_MIN: u64 = 16_384;

/// The broker's defaults of topic configs.
pub type TopicDefaults = TopicConfig;

/// One config of a topic.
#[derive(Debug, Clone)]
pub struct TopicKey {
    /// The config's name, the same as in Kafka if Kafka has the config.
    pub name: &'static str,
    /// The broker key that holds the default for all topics, if any.
    pub broker_synonym: Option<&'static str>,
    /// The type that DescribeConfigs reports.
    pub kind: ConfigKind,
    /// The documentation for operators, in a sentence or two.
    pub doc: &'static str,
    /// The built-in default, as text.
    pub default: String,
    pub allowed: Allowed,
    pub(crate) set: fn(&mut TopicConfig, &str) -> Result<(), String>,
    pub(crate) get: fn(&TopicConfig) -> String,
    broker_set: fn(&mut Config, &str) -> Result<(), String>,
    broker_get: fn(&Config) -> String,
}

/// Declares the topic configs: the struct, the defaults and the keys.
macro_rules! topic_table {
    ($(
        $(#[doc = $doc:literal])*
        $key:literal / $synonym:expr => $field:ident: $type:ty = $default:expr, $kind:ident, $allowed:expr;
    )*) => {
        /// The configs of a topic, typed. Milliseconds and bytes as the names say.
        #[derive(Debug, Clone, PartialEq)]
        pub struct TopicConfig {
            $(
                $(#[doc = $doc])*
                #[doc = concat!("\n\nTopic config `", $key, "`.")]
                pub $field: $type,
            )*
        }

        impl Default for TopicConfig {
            fn default() -> Self {
                Self { $($field: $default,)* }
            }
        }

        static KEYS: LazyLock<Vec<TopicKey>> = LazyLock::new(|| {
            let defaults = TopicConfig::default();
            vec![$(TopicKey {
                name: $key,
                broker_synonym: $synonym,
                kind: ConfigKind::$kind,
                doc: concat!($($doc),*).trim_ascii(),
                default: crate::value::Setting::show(&defaults.$field),
                allowed: $allowed,
                set: |config, text| {
                    let text = validate::without_java_suffix(ConfigKind::$kind, text);
                    crate::value::assign(&mut config.$field, text, &$allowed)
                },
                get: |config| crate::value::Setting::show(&config.$field),
                broker_set: |config, text| {
                    crate::value::assign(&mut config.topic.$field, text, &$allowed)
                },
                broker_get: |config| crate::value::Setting::show(&config.topic.$field),
            }),*]
        });
    };
}

topic_table! {
    /// The cleanup policy: `delete` removes old records by age and size, `compact` keeps the latest
    /// record of each key; both; or, if empty, neither.
    "cleanup.policy" / Some("log.cleanup.policy") => cleanup: CleanupPolicy = CleanupPolicy::DELETE,
        List, Allowed::Any("delete, compact, both separated by a comma, or empty");
    /// Milliseconds that records are retained; -1: no limit. The time counts from a segment's newest
    /// timestamp, or from its last write or restore if that is later. The broker also accepts Kafka's
    /// `log.retention.minutes` and `log.retention.hours`; the finest unit that is set wins.
    "retention.ms" / Some("log.retention.ms") => retention_ms: i64 = 604_800_000, Long, long_from(-1);
    /// Bytes retained per partition; negative: no limit.
    "retention.bytes" / Some("log.retention.bytes") => retention_bytes: i64 = -1, Long,
        long_from(i64::MIN.into());
    /// The size in bytes at which a segment is sealed and a new one is rolled. The default is 256
    /// MiB rather than Kafka's 1 GiB, because a sealed segment is the unit of repair and retention.
    "segment.bytes" / Some("log.segment.bytes") => segment_bytes: u64 = 268_435_456, Int,
        int_from(SEGMENT_BYTES_MIN.into());
    /// Kafka's setting for tests: if positive, it takes the place of `segment.bytes`. Segments roll
    /// at 16384 bytes at the earliest.
    "internal.segment.bytes" / None => internal_segment_bytes: i32 = -1, Int, int_from(i32::MIN.into());
    /// Milliseconds after which a segment is rolled even if it is not full. The broker also accepts
    /// Kafka's `log.roll.hours`.
    "segment.ms" / Some("log.roll.ms") => segment_ms: i64 = 604_800_000, Long, long_from(1);
    /// The maximum random jitter, in milliseconds, subtracted from each segment's roll time
    /// (`segment.ms`). The broker also accepts Kafka's `log.roll.jitter.hours`.
    "segment.jitter.ms" / Some("log.roll.jitter.ms") => segment_jitter_ms: i64 = 0, Long, long_from(0);
    /// The maximum size of a record batch in bytes, after compression. A batch above 16773120 bytes
    /// is rejected even if this is higher, because a batch is replicated in a single message. The
    /// default is above Kafka's, so that it takes the record of any MQTT message of the default size.
    "max.message.bytes" / Some("message.max.bytes") => max_message_bytes: i32 = 2_359_296, Int,
        int_from(0);
    /// The compression of stored batches: `producer` keeps the producer's codec, and with any other
    /// value the broker recompresses the batches that have a different one.
    "compression.type" / Some("compression.type") => compression_type: CompressionType =
        CompressionType::Producer, String,
        Allowed::OneOf(&["producer", "uncompressed", "gzip", "snappy", "lz4", "zstd"]);
    /// The level at which the broker compresses with gzip; -1: gzip's default.
    "compression.gzip.level" / Some("compression.gzip.level") => compression_gzip_level: i32 = -1, Int,
        Allowed::Matching(is_gzip_level, "an integer from 1 to 9, or -1");
    /// The level at which the broker compresses with lz4. As in Kafka, 9 selects the fast
    /// compressor, and any other level the slower LZ4 HC.
    "compression.lz4.level" / Some("compression.lz4.level") => compression_lz4_level: i32 = 9, Int,
        ints(1, 17);
    /// The level at which the broker compresses with zstd.
    "compression.zstd.level" / Some("compression.zstd.level") => compression_zstd_level: i32 = 3, Int,
        ints(-131_072, 22);
    /// Whether a record's timestamp is set by the producer (`CreateTime`) or by the broker
    /// (`LogAppendTime`).
    "message.timestamp.type" / Some("log.message.timestamp.type") => message_timestamp_type:
        TimestampType = TimestampType::CreateTime, String,
        Allowed::OneOf(&["CreateTime", "LogAppendTime"]);
    /// The maximum milliseconds that a producer's timestamp may be behind the broker's clock.
    "message.timestamp.before.max.ms" / Some("log.message.timestamp.before.max.ms") =>
        timestamp_before_max_ms: i64 = i64::MAX, Long, long_from(0);
    /// The maximum milliseconds that a producer's timestamp may be ahead of the broker's clock.
    "message.timestamp.after.max.ms" / Some("log.message.timestamp.after.max.ms") =>
        timestamp_after_max_ms: i64 = 3_600_000, Long, long_from(0);
    /// The minimum number of in-sync replicas that must have a record before acks=all, or MQTT QoS
    /// 1 or 2, is acknowledged. Unless this is set, a topic with three or more replicas requires 2.
    /// The first node that starts with this key sets it for the cluster; after that, change it with
    /// `mainstem cluster config`.
    "min.insync.replicas" / Some("min.insync.replicas") => min_insync_replicas: i32 = 1, Int,
        int_from(1);
    /// Milliseconds that a tombstone is retained after compaction first sees it. Internal topics
    /// retain their tombstones for at least two hours.
    "delete.retention.ms" / Some("log.cleaner.delete.retention.ms") => delete_retention_ms: i64 =
        86_400_000, Long, long_from(0);
    /// The ratio of uncompacted (dirty) bytes above which a partition is compacted.
    "min.cleanable.dirty.ratio" / Some("log.cleaner.min.cleanable.ratio") => min_cleanable_dirty_ratio:
        f64 = 0.5, Double, Allowed::Ratio;
    /// The minimum milliseconds that a record stays uncompacted.
    "min.compaction.lag.ms" / Some("log.cleaner.min.compaction.lag.ms") => min_compaction_lag_ms: i64 =
        0, Long, long_from(0);
    /// The maximum milliseconds until a record is eligible for compaction, regardless of the dirty
    /// ratio. Its segment is sealed by then.
    "max.compaction.lag.ms" / Some("log.cleaner.max.compaction.lag.ms") => max_compaction_lag_ms: i64 =
        i64::MAX, Long, long_from(1);
    /// Milliseconds that the files of a deleted or compacted segment are kept for reads in
    /// progress.
    "file.delete.delay.ms" / Some("log.segment.delete.delay.ms") => file_delete_delay_ms: u64 = 60_000,
        Long, long_from(0);
    /// Whether the topic is protected: nobody can delete it, by Kafka or the admin API, until this is
    /// switched off. Retention and the deletion of records still apply.
    "mainstem.deletion.protection" / None => deletion_protection: bool = false, Boolean, BOOLEAN;
    /// When records are flushed to disk (fsync): `always` before the acknowledgement, `interval`
    /// soon after it, `os` when the operating system decides. `auto` is `always`, except that a
    /// single replica delivers QoS 0 messages before their sync.
    "mainstem.flush" / Some("mainstem.flush") => flush: Option<FlushPolicy> = None, String,
        Allowed::OneOf(&["auto", "os", "interval", "always"]);
    /// With `mainstem.flush = interval`: the unflushed bytes of a partition that trigger an fsync.
    "mainstem.flush.interval.bytes" / Some("mainstem.flush.interval.bytes") => flush_interval_bytes:
        u64 = 8_388_608, Long, long_from(1);
    /// With `mainstem.flush = interval`: the maximum milliseconds from a write to the start of an
    /// fsync.
    "mainstem.flush.interval.ms" / Some("mainstem.flush.interval.ms") => flush_interval_ms: u64 = 100,
        Long, long_from(1);
    /// Kafka's number of records between forced flushes: 1 means `mainstem.flush = always`, any
    /// other non-default value means `interval`, which flushes by bytes and time and does not count
    /// records.
    "flush.messages" / Some("log.flush.interval.messages") => flush_messages: i64 = i64::MAX, Long,
        long_from(1);
    /// Milliseconds after which a flush is forced. Any non-default value means `mainstem.flush =
    /// interval` with this interval (at least 1), unless `mainstem.flush.interval.ms` is also set.
    "flush.ms" / Some("log.flush.interval.ms") => flush_ms: i64 = i64::MAX, Long, long_from(0);
    /// Accepted for compatibility; has no effect yet because the broker's
    /// `log.index.interval.bytes` applies to all topics. Bytes of log between entries of a
    /// segment's index.
    "index.interval.bytes" / Some("log.index.interval.bytes") => index_interval_bytes: u32 = 4096, Int,
        int_from(0);
    /// Accepted for compatibility; has no effect because segment indexes need no size limit.
    "segment.index.bytes" / Some("log.index.size.max.bytes") => segment_index_bytes: i32 = 10_485_760,
        Int, int_from(4);
    /// Accepted for compatibility; has no effect because segments are never preallocated.
    "preallocate" / Some("log.preallocate") => preallocate: bool = false, Boolean, BOOLEAN;
    /// Whether a replica that may be missing acknowledged records can become leader after the
    /// replicas that have them have been offline for `unclean.recovery.timeout.ms`.
    "unclean.leader.election.enable" / Some("unclean.leader.election.enable") =>
        unclean_leader_election: bool = false, Boolean, BOOLEAN;
    /// Accepted for compatibility; has no effect because replication is not throttled per replica.
    "leader.replication.throttled.replicas" / None => leader_throttled_replicas: String =
        String::new(), List, THROTTLED;
    /// Accepted for compatibility; has no effect because replication is not throttled per replica.
    "follower.replication.throttled.replicas" / None => follower_throttled_replicas: String =
        String::new(), List, THROTTLED;
    /// Whether sealed segments are copied to the object store (tiered storage). Needs
    /// `remote.log.storage.system.enable`, and a topic that is not compacted.
    "remote.storage.enable" / None => remote_storage_enable: bool = false, Boolean, BOOLEAN;
    /// Stops the uploads of a tiered topic; what is in the store stays readable.
    "remote.log.copy.disable" / None => remote_log_copy_disable: bool = false, Boolean, BOOLEAN;
    /// Milliseconds after its seal from which a segment may be uploaded, unless
    /// `remote.copy.lag.bytes` allows it sooner; -1: the local retention time.
    "remote.copy.lag.ms" / None => remote_copy_lag_ms: i64 = 0, Long, long_from(-1);
    /// Bytes of newer segments from which a segment may be uploaded, unless `remote.copy.lag.ms`
    /// allows it sooner; -1: the local retention size.
    "remote.copy.lag.bytes" / None => remote_copy_lag_bytes: i64 = -1, Long, long_from(-1);
    /// Allows switching `remote.storage.enable` off, which deletes the records that are only in the
    /// object store.
    "remote.log.delete.on.disable" / None => remote_log_delete_on_disable: bool = false, Boolean,
        BOOLEAN;
    /// Milliseconds that tiered segments are also retained locally; -2: the same as `retention.ms`;
    /// -1: no limit.
    "local.retention.ms" / Some("log.local.retention.ms") => local_retention_ms: i64 = -2, Long,
        long_from(-2);
    /// Bytes of a partition that are retained locally before tiered segments are dropped; -2: the
    /// same as `retention.bytes`; -1: no limit.
    "local.retention.bytes" / Some("log.local.retention.bytes") => local_retention_bytes: i64 = -2,
        Long, long_from(-2);
    /// Whether MQTT clients may subscribe to (`read`) and publish to (`write`) the topic. `auto` is
    /// `both`, except `none` for internal topics, compacted topics and names that start with `_`.
    "mqtt.access" / Some("mqtt.access") => mqtt_access: Option<MqttAccess> = None, String,
        Allowed::OneOf(&["auto", "none", "read", "write", "both"]);
    /// The codec with which the small batches of MQTT publishes in sealed segments are merged and
    /// compressed in the background; `none` leaves them as they are. Topics that publishes or routes
    /// create get `gzip`. A compacted topic is not repacked.
    "mqtt.history.compression" / None => mqtt_history_compression: Codec = Codec::None, String,
        Allowed::OneOf(&["none", "gzip", "lz4", "zstd"]);
    /// Whether MQTT subscribers wait for transactions to complete (`read_committed`) or see their
    /// records immediately (`read_uncommitted`).
    "mqtt.isolation" / Some("mqtt.isolation") => mqtt_isolation: Isolation = Isolation::ReadCommitted,
        String, Allowed::OneOf(&["read_committed", "read_uncommitted"]);
    /// Which records become retained MQTT messages: publishes with the RETAIN flag (`flagged`), or
    /// also every record with a key, from Kafka or MQTT (`last-value`). With `last-value`, a
    /// tombstone clears the retained message, and `mqtt.access = auto` exposes a compacted topic.
    "mqtt.retained" / None => mqtt_retained: MqttRetained = MqttRetained::Flagged, String,
        Allowed::OneOf(&["flagged", "last-value"]);
}

const THROTTLED: Allowed = Allowed::Matching(
    is_throttled_list,
    "*, or partition:broker pairs separated by commas, or empty",
);

static BY_NAME: LazyLock<HashMap<&'static str, usize>> = LazyLock::new(|| {
    let entries = KEYS.iter().enumerate();
    entries.map(|(index, key)| (key.name, index)).collect()
});

/// Returns every topic config: all configs of Kafka 4.x, and Mainstem's own.
pub fn topic_keys() -> &'static [TopicKey] {
    &KEYS
}

/// Returns the topic config called `name`, if any.
pub fn topic_key(name: &str) -> Option<&'static TopicKey> {
    BY_NAME.get(name).and_then(|index| KEYS.get(*index))
}

/// Returns the topic config whose default is the broker key `name`. Such broker keys can change at
/// run time.
pub fn topic_key_of_synonym(name: &str) -> Option<&'static TopicKey> {
    KEYS.iter().find(|key| key.broker_synonym == Some(name))
}

// === impl TopicConfig ===

impl TopicConfig {
    /// Applies a topic's `overrides` to `defaults`. Unknown keys and invalid values, which an older
    /// or newer version may have stored, are ignored.
    ///
    /// If the topic sets `flush.messages` or `flush.ms` but not `mainstem.flush`, Kafka's keys
    /// decide the policy, regardless of the broker's `mainstem.flush`. If the topic sets `flush.ms`
    /// but not `mainstem.flush.interval.ms`, `flush.ms` decides the interval.
    pub fn resolve<'a>(
        defaults: &TopicDefaults,
        overrides: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        let mut config = defaults.clone();
        let mut has_policy = false;
        let mut has_kafka_flush = false;
        let mut has_interval = false;
        let mut has_kafka_interval = false;
        for (name, value) in overrides {
            let set = topic_key(name).is_some_and(|key| (key.set)(&mut config, value).is_ok());
            has_policy |= set && name == "mainstem.flush";
            has_kafka_flush |= set && matches!(name, "flush.messages" | "flush.ms");
            has_interval |= set && name == "mainstem.flush.interval.ms";
            has_kafka_interval |= set && name == "flush.ms";
        }
        if has_kafka_interval && !has_interval {
            config.take_kafka_interval();
        }
        if has_kafka_flush && !has_policy {
            config.flush = config.kafka_flush();
        }
        config
    }

    /// Returns the configs as enforced. A value that Kafka accepts but that exceeds a hard limit of
    /// Mainstem is clamped to the limit.
    #[must_use]
    pub fn enforced(mut self) -> Self {
        self.max_message_bytes = i32::try_from(self.batch_bytes_max()).unwrap_or(i32::MAX);
        if let Ok(bytes @ 1..) = u64::try_from(self.internal_segment_bytes) {
            self.segment_bytes = bytes.max(SEGMENT_BYTES_MIN);
        }
        self
    }

    /// Returns the size of the largest batch that the topic stores.
    pub fn batch_bytes_max(&self) -> usize {
        let configured = usize::try_from(self.max_message_bytes).unwrap_or(0);
        configured.min(BATCH_BYTES_MAX)
    }

    /// Returns the local retention of a tiered topic, which never exceeds the total retention.
    pub fn local_retention(&self) -> LocalRetention {
        let within = |local: i64, total: i64| match (local, total) {
            (..0, _) => total.max(-1),
            (_, ..0) => local,
            _ => local.min(total),
        };
        LocalRetention {
            ms: within(self.local_retention_ms, self.retention_ms),
            bytes: within(self.local_retention_bytes, self.retention_bytes),
        }
    }

    /// Whether a segment that was sealed `age_ms` ago, and has `newer_bytes` behind it, may be
    /// uploaded. As in Kafka, either lag is enough, and one without a limit is not applied.
    pub fn has_copy_lag_passed(&self, age_ms: u64, newer_bytes: u64) -> bool {
        let limit = |lag: i64, local: i64| u64::try_from(lag).or(u64::try_from(local)).ok();
        let local = self.local_retention();
        let ms = limit(self.remote_copy_lag_ms, local.ms);
        let bytes = limit(self.remote_copy_lag_bytes, local.bytes);

        (ms.is_none() && bytes.is_none())
            || ms.is_some_and(|ms| age_ms >= ms)
            || bytes.is_some_and(|bytes| newer_bytes >= bytes)
    }

    /// Returns the compression of stored batches, or `None` if each batch keeps the producer's
    /// codec.
    pub fn compression(&self) -> Option<Compression> {
        let CompressionType::Codec(codec) = self.compression_type else {
            return None;
        };
        Some(self.at_level(codec))
    }

    /// Returns the compression of repacked MQTT batches, or `None` if batches are not repacked.
    pub fn history_compression(&self) -> Option<Compression> {
        let codec = self.mqtt_history_compression;
        // `uncompressed` takes precedence: the topic's consumers may support no codec, and the
        // broker sets a history codec on the topics that it creates.
        let is_uncompressed = self.compression_type == CompressionType::Codec(Codec::None);
        (codec != Codec::None && !is_uncompressed).then(|| self.at_level(codec))
    }

    fn at_level(&self, codec: Codec) -> Compression {
        let level = match codec {
            Codec::None | Codec::Snappy => return codec.into(),
            Codec::Gzip => self.compression_gzip_level,
            Codec::Lz4 => self.compression_lz4_level,
            Codec::Zstd => self.compression_zstd_level,
        };
        Compression { codec, level }
    }

    /// Returns the value of a topic config as text, for DescribeConfigs. Returns `None` for an
    /// unknown key.
    pub fn value_of(&self, key: &str) -> Option<String> {
        topic_key(key).map(|key| (key.get)(self))
    }

    /// Like [`Self::value_of`], but returns `None` for the built-in default.
    pub fn changed_value_of(&self, key: &str) -> Option<String> {
        let built_in = Self::default().value_of(key);
        let value = self.value_of(key);
        value.filter(|value| Some(value) != built_in.as_ref())
    }

    /// Returns the flush policy of new segments. `mainstem.flush` takes precedence, followed by
    /// Kafka's flush keys. The default is `always`, because all replicas can lose power at once.
    pub fn flush_policy(&self) -> FlushPolicy {
        self.flush
            .or_else(|| self.kafka_flush())
            .unwrap_or(FlushPolicy::Always)
    }

    /// Returns true if no config names a flush policy. A single replica then defers the sync of
    /// QoS 0 publishes.
    pub fn has_auto_flush(&self) -> bool {
        self.flush.is_none() && self.kafka_flush().is_none()
    }

    /// Uses `flush.ms` as the flush interval, unless `flush.ms` is at the default.
    pub(crate) fn take_kafka_interval(&mut self) {
        if self.flush_ms != i64::MAX {
            self.flush_interval_ms = self.flush_ms.max(1).unsigned_abs();
        }
    }

    /// Returns the policy that `flush.messages` and `flush.ms` imply, or `None` if both are at the
    /// default.
    fn kafka_flush(&self) -> Option<FlushPolicy> {
        if self.flush_messages == 1 {
            Some(FlushPolicy::Always)
        } else if self.flush_messages != i64::MAX || self.flush_ms != i64::MAX {
            Some(FlushPolicy::Interval)
        } else {
            None
        }
    }
}

/// Returns the broker keys that hold the defaults of topic configs.
pub(crate) fn synonym_keys(defaults: &Config) -> Vec<BrokerKey> {
    let keys = KEYS.iter().filter_map(|key| {
        Some(BrokerKey {
            name: key.broker_synonym?,
            kind: key.kind,
            doc: key.doc,
            default: (key.broker_get)(defaults),
            allowed: key.allowed,
            read_only: false,
            section: "Topic config defaults",
            set: key.broker_set,
            get: key.broker_get,
        })
    });
    keys.collect()
}

/// Whether `text` is -1, or a level from 1 to 9.
fn is_gzip_level(text: &str) -> bool {
    text.parse::<i32>()
        .is_ok_and(|level| level == -1 || (1..=9).contains(&level))
}

/// Whether `text` is a valid list of throttled replicas in Kafka: `*`, or `partition:broker` pairs
/// and empty items.
fn is_throttled_list(text: &str) -> bool {
    let is_id = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    let is_item = |item: &str| {
        let pair = item.split_once(':');
        item.is_empty() || pair.is_some_and(|(partition, broker)| is_id(partition) && is_id(broker))
    };
    text == "*" || text.split(',').map(str::trim).all(is_item)
}

#[cfg(test)]
mod tests;
