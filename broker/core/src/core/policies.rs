//! The configs of topics, resolved, and what the log has to know of them.

use std::{sync::Arc, time::Duration};

use dashmap::DashMap;
use mainstem_config::{CleanupPolicy, Config, FlushPolicy, TopicConfig, topic_key_of_synonym};
use mainstem_log::{Flush, PartitionSettings};
use mainstem_metadata::{Metadata, SegmentFlush, Topic, TopicOrigin};
use mainstem_record::{BrokerId, Codec, TopicId};
use mainstem_replication::Policies;

/// The part of the disk that one segment of the broker's own topics takes at most. They have some 30 partitions.
const INTERNAL_SEGMENT_PART: u64 = 256;
/// The same for a topic that MQTT has created. It is an eighth of the default disk share.
const MQTT_SEGMENT_PART: u64 = 40;
/// No disk makes segments smaller than this.
const FITTED_SEGMENT_BYTES_MIN: u64 = 1 << 20;

/// Resolves the configs of topics.
pub(crate) struct TopicConfigs {
    config: Arc<Config>,
    metadata: Metadata,
    /// The size of this node's disk.
    disk_bytes: u64,
    /// Resolved configs by topic, with the version of the metadata that they come from.
    resolved: DashMap<TopicId, (u64, Arc<TopicConfig>)>,
}

/// A policy as metadata records it.
pub(crate) fn flush_of(policy: FlushPolicy) -> SegmentFlush {
    match policy {
        FlushPolicy::Os => SegmentFlush::Os,
        FlushPolicy::Interval => SegmentFlush::Interval,
        FlushPolicy::Always => SegmentFlush::Always,
    }
}

// === impl TopicConfigs ===

impl TopicConfigs {
    pub(super) fn new(config: Arc<Config>, metadata: Metadata, disk_bytes: u64) -> Self {
        Self {
            config,
            metadata,
            disk_bytes,
            resolved: DashMap::new(),
        }
    }

    /// A topic's configs over the broker's defaults, as they are enforced. Resolved once per version of the metadata,
    /// since every produce asks.
    pub(super) fn of(&self, topic: &Topic) -> Arc<TopicConfig> {
        let image = self.metadata.image();
        let version = image.version;
        if let Some(cached) = self.resolved.get(&topic.id) {
            let (at, config) = cached.value();
            if *at == version {
                return config.clone();
            }
        }
        let config = Arc::new(
            self.resolve(topic.configs.iter(), topic.internal)
                .enforced(),
        );
        // A caller with an older image must not leave an older config under a newer version.
        let newest = image.topic_by_id(topic.id);
        if newest.is_some_and(|newest| std::ptr::eq(&**newest, topic)) {
            self.resolved.insert(topic.id, (version, config.clone()));
        }
        config
    }

    /// The configs of a topic with these overrides, as they are described.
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
        TopicConfig::resolve(&defaults, overrides)
    }

    /// The defaults of topic configs: the node's configuration, the cluster default over it, and this
    /// broker's own configs over that.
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

    /// The size at which a segment of a topic that no operator has sized is rolled at the latest. Only sealed
    /// segments are compacted or deleted, so large active ones would fill a small disk.
    fn segment_bytes_max(&self, topic: &Topic) -> u64 {
        let part = match topic.origin {
            TopicOrigin::Internal => INTERNAL_SEGMENT_PART,
            TopicOrigin::Mqtt if !topic.configs.contains_key("segment.bytes") => MQTT_SEGMENT_PART,
            _ => return u64::MAX,
        };
        (self.disk_bytes / part).max(FITTED_SEGMENT_BYTES_MIN)
    }

    /// Forgets a topic that is gone.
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
        let replicas = usize::try_from(topic.replication_factor).unwrap_or(1);
        // One replica has nothing to lean on, so acknowledged means synced unless told otherwise.
        flush_of(self.of(topic).flush_policy(replicas))
    }

    /// A compacted topic is a table: what is lost of it is not old news but how things are, and in a topic
    /// of a coordinator the state of all keys beside it.
    fn is_compacted(&self, topic: &Topic) -> bool {
        self.of(topic).cleanup.compact
    }

    fn delete_delay(&self, topic: &Topic) -> Duration {
        Duration::from_millis(self.of(topic).file_delete_delay_ms)
    }
}
