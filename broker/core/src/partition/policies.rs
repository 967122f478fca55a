//! Resolves and caches the configs of topics, and derives the log's settings from the configs.

use std::{sync::Arc, time::Duration};

use dashmap::DashMap;
use mainstem_config::{CleanupPolicy, Config, FlushPolicy, TopicConfig, topic_key_of_synonym};
use mainstem_log::{Flush, PartitionSettings};
use mainstem_metadata::{Metadata, SegmentFlush, Topic, TopicOrigin};
use mainstem_record::{BrokerId, Codec, TopicId};
use mainstem_replication::Policies;
use rustc_hash::FxBuildHasher;

use crate::topics::configs::choices;

/// A segment of an internal topic takes at most the disk size divided by this number. The internal
/// topics have some 30 partitions.
const INTERNAL_SEGMENT_PART: u64 = 256;
/// The same divisor for a topic that MQTT has created. One segment is then an eighth of the default
/// disk share.
const MQTT_SEGMENT_PART: u64 = 40;
/// The lower bound of a segment size that is derived from the disk size.
const FITTED_SEGMENT_BYTES_MIN: u64 = 1 << 20;
/// The lower bound of `delete.retention.ms` in an internal topic. Every node follows those topics,
/// and one that misses a tombstone keeps the deleted state. A node restarts itself only after an
/// absence of over an hour (`coordinator::absence`).
const INTERNAL_DELETE_RETENTION_MS_MIN: i64 = 2 * 3_600_000;

/// Resolves the configs of topics.
pub(crate) struct TopicConfigs {
    config: Arc<Config>,
    metadata: Metadata,
    /// The size of this node's disk.
    disk_bytes: u64,
    /// The resolved configs of each topic, with the metadata version at which they were resolved.
    resolved: DashMap<TopicId, (u64, Arc<TopicConfig>), FxBuildHasher>,
}

/// Converts a configured flush policy to the form that the metadata records.
pub(crate) fn flush_of(policy: FlushPolicy) -> SegmentFlush {
    match policy {
        FlushPolicy::Os => SegmentFlush::Os,
        FlushPolicy::Interval => SegmentFlush::Interval,
        FlushPolicy::Always => SegmentFlush::Always,
    }
}

// === impl TopicConfigs ===

impl TopicConfigs {
    pub(crate) fn new(config: Arc<Config>, metadata: Metadata, disk_bytes: u64) -> Self {
        Self {
            config,
            metadata,
            disk_bytes,
            resolved: DashMap::default(),
        }
    }

    /// Returns a topic's enforced configs: the topic's overrides applied to the broker's defaults.
    /// The result is cached for each version of the metadata, because every produce needs the
    /// configs.
    pub(super) fn of(&self, topic: &Topic) -> Arc<TopicConfig> {
        let image = self.metadata.image();
        let version = image.version;
        if let Some(cached) = self.resolved.get(&topic.id) {
            let (at, config) = cached.value();
            if *at == version {
                return config.clone();
            }
        }

        let config = match &topic.layers {
            Some(layers) if !layers.reset.is_empty() => {
                let overrides = choices::in_force(layers, &self.defaults()).merged();
                self.resolve(overrides.iter(), topic.internal)
            }
            _ => self.resolve(topic.configs.iter(), topic.internal),
        };
        let config = Arc::new(config.enforced());

        // A caller with an older image must not leave an older config under a newer version.
        let newest = image.topic_by_id(topic.id);
        if newest.is_some_and(|newest| std::ptr::eq(&**newest, topic)) {
            self.resolved.insert(topic.id, (version, config.clone()));
        }

        config
    }

    /// Returns the configs that DescribeConfigs reports for a topic with these overrides.
    pub(super) fn resolve<'a>(
        &self,
        overrides: impl Iterator<Item = (&'a String, &'a String)>,
        is_internal: bool,
    ) -> TopicConfig {
        let mut defaults = self.defaults();
        if is_internal {
            defaults.cleanup = CleanupPolicy::COMPACT;
        }
        let overrides = overrides.map(|(key, value)| (key.as_str(), value.as_str()));
        let mut config = TopicConfig::resolve(&defaults, overrides);
        if is_internal {
            config.delete_retention_ms = config
                .delete_retention_ms
                .max(INTERNAL_DELETE_RETENTION_MS_MIN);
        }
        config
    }

    /// Returns the defaults of topic configs. The cluster's defaults override the node's
    /// configuration, and this broker's dynamic configs override both.
    pub(super) fn defaults(&self) -> TopicConfig {
        let image = self.metadata.image();
        let own = image.per_broker_configs.get(&BrokerId(self.config.node_id));
        let layers = std::iter::once(&image.broker_configs).chain(own);
        layers.fold(self.config.topic.clone(), |below, layer| {
            let overrides = layer.iter().filter_map(|(name, value)| {
                Some((topic_key_of_synonym(name)?.name, value.as_str()))
            });
            TopicConfig::resolve(&below, overrides)
        })
    }

    /// Returns the maximum segment size of a topic that no operator has sized. Only sealed segments
    /// are compacted or deleted, so large active segments would fill a small disk.
    fn segment_bytes_max(&self, topic: &Topic) -> u64 {
        let part = match topic.origin {
            TopicOrigin::Internal => INTERNAL_SEGMENT_PART,
            TopicOrigin::Mqtt | TopicOrigin::DeadLetters
                if !topic.configs.contains_key("segment.bytes") =>
            {
                MQTT_SEGMENT_PART
            }
            _ => return u64::MAX,
        };
        (self.disk_bytes / part).max(FITTED_SEGMENT_BYTES_MIN)
    }

    /// Drops the cached configs of a deleted topic.
    pub(super) fn forget(&self, topic: TopicId) {
        self.resolved.remove(&topic);
    }
}

impl Policies for TopicConfigs {
    fn settings(&self, topic: &Topic, flush: SegmentFlush) -> PartitionSettings {
        let config = self.of(topic);
        let flush = match flush.max(self.flush(topic)) {
            SegmentFlush::Os => Flush::Os,
            SegmentFlush::Interval => Flush::Interval {
                bytes: config.flush_interval_bytes,
                time: Duration::from_millis(config.flush_interval_ms),
            },
            SegmentFlush::Always => Flush::Always,
        };
        PartitionSettings {
            flush,
            segment_bytes: config.segment_bytes.min(self.segment_bytes_max(topic)),
            segment_ms: config.segment_ms,
            timestamp_type: config.message_timestamp_type,
            compression: config.compression().unwrap_or_else(|| Codec::None.into()),
        }
    }

    fn flush(&self, topic: &Topic) -> SegmentFlush {
        flush_of(self.of(topic).flush_policy())
    }

    /// A compacted topic is a table, so lost records are current state and not just old events. In
    /// a coordinator's topic, a loss also affects the state of all other keys of the partition.
    fn is_compacted(&self, topic: &Topic) -> bool {
        self.of(topic).cleanup.compact
    }

    fn defers_syncs(&self, topic: &Topic) -> bool {
        !topic.internal && self.of(topic).has_auto_flush()
    }

    fn delete_delay(&self, topic: &Topic) -> Duration {
        Duration::from_millis(self.of(topic).file_delete_delay_ms)
    }
}
