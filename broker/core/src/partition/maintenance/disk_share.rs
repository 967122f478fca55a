//! Limits the share of the disk that all topics created by MQTT may take together.
//!
//! The disk share is the only policy that deletes records before a topic's own retention does. So
//! the share yields to an operator's settings, and reports each deletion. The largest topics lose
//! their oldest records, so a busy topic costs a quiet topic nothing, and no topic loses its newest
//! records.
//!
//! By default, the share removes only records of QoS 0, and local copies of tiered segments. A topic
//! that stays too large is left to [`super::flood`]. If the operator has set the percentage, the
//! other records are deleted once no record of QoS 0 is left.

use std::collections::BTreeMap;

use mainstem_config::Config;
use mainstem_env::metric;
use mainstem_log::{Expendable, Partition};
use mainstem_metadata::{Topic, TopicOrigin};
use mainstem_record::{PartitionId, SegmentId, TopicId};
use parking_lot::Mutex;
use prometheus::{IntCounter, Registry};

use super::{
    Maintenance,
    spans::{self, Span},
    thin::Thinner,
};
use crate::{ConfigEntry, ConfigSource, core::Core, partition::Partitions};

const RETENTION_BYTES: &str = "retention.bytes";
/// The `retention.bytes` that Kafka clients see in place of -1 while the share applies. No partition
/// reaches these 8 PiB, and a tool that holds numbers as doubles still copies the value exactly.
pub const SHARED_RETENTION_BYTES: u64 = (1 << 53) - 1;

/// A topic over the limit is cut to the limit minus the limit divided by this number, so that the
/// topic is not rewritten at each check.
const HEADROOM_PART: u64 = 10;
/// A whole segment is deleted if the partition then falls short of the allowed size by at most that
/// size divided by this number.
pub(super) const OVERSHOOT_PART: u64 = 4;

pub(crate) struct DiskShare {
    deleted_bytes: IntCounter,
    /// The trims that the cleaner has yet to take.
    trims: Mutex<BTreeMap<PartitionId, ShareTrim>>,
    /// The records that the sealed segments of each topic are known to lack.
    thinned: Mutex<BTreeMap<TopicId, BTreeMap<SegmentId, Expendable>>>,
}

/// A request to remove the first batches of a partition's oldest segment.
#[derive(Clone, Copy)]
pub(super) struct ShareTrim {
    pub(super) segment: SegmentId,
    /// The maximum number of bytes to remove.
    pub(super) excess: u64,
}

/// Returns the size of the share, in bytes, on a disk of `disk_bytes`.
pub(super) fn budget(config: &Config, disk_bytes: u64) -> u64 {
    disk_bytes / 100 * u64::from(config.mqtt.created_topics_disk_percent)
}

fn size_of_all(partitions: &[Partition]) -> u64 {
    partitions.iter().map(Partition::size_bytes).sum()
}

/// Returns the largest size to which topics of these `sizes` can be cut so that all fit into
/// `budget` together.
pub(super) fn size_limit(mut sizes: Vec<u64>, mut budget: u64) -> u64 {
    sizes.sort_unstable();
    let mut left = sizes.len() as u64;
    for size in sizes {
        if size > budget / left {
            return budget / left;
        }
        budget -= size;
        left -= 1;
    }
    u64::MAX
}

/// Returns how many of the oldest spans to delete so that about `kept` bytes remain, and the excess
/// in bytes after that deletion. The newest span with records is deleted only if `kept` is 0.
fn whole_spans(chain: &[Span], kept: u64) -> (usize, u64) {
    let mut bytes: u64 = chain.iter().map(|span| span.bytes).sum();
    let goes = |span: &&Span| {
        let after = bytes - span.bytes;
        let goes = bytes > kept && after >= kept - kept / OVERSHOOT_PART;
        if goes {
            bytes = after;
        }
        goes
    };
    let count = chain.iter().take_while(goes).count();
    (count, bytes.saturating_sub(kept))
}

/// Returns the percentage of the disk that `topic` shares with other topics, or `None` if the topic
/// is exempt.
pub fn percent_of(core: &Core, topic: &Topic) -> Option<u8> {
    shared_percent(&core.partitions, topic)
}

/// Like [`percent_of`], for the parts of the core.
pub(super) fn shared_percent(partitions: &Partitions, topic: &Topic) -> Option<u8> {
    let mqtt = &partitions.node.config.mqtt;
    let config = partitions.topic_config(topic);
    let applies = may_share(partitions, topic)
        && !is_longer(config.retention_ms, mqtt.created_topic_retention_ms);
    applies.then_some(mqtt.created_topics_disk_percent)
}

/// Whether the share applies to `topic`, or would once a default shortens the topic's retention.
fn may_share(partitions: &Partitions, topic: &Topic) -> bool {
    matches!(topic.origin, TopicOrigin::Mqtt | TopicOrigin::DeadLetters)
        && partitions.topic_config(topic).cleanup.delete
        && !topic.configs.contains_key(RETENTION_BYTES)
}

/// Replaces an unlimited `retention.bytes` in the `entries` that DescribeConfigs reports for `topic`,
/// if the share applies or can return. Declarative tools send only the values that differ, so they
/// would never send the -1 that exempts the topic.
pub fn show_in_configs(core: &Core, topic: &Topic, entries: &mut [ConfigEntry]) {
    let is_unlimited = |entry: &&mut ConfigEntry| {
        entry.name == RETENTION_BYTES && entry.value.as_deref() == Some("-1")
    };
    if let Some(entry) = entries.iter_mut().find(is_unlimited)
        && may_share(&core.partitions, topic)
    {
        entry.value = Some(SHARED_RETENTION_BYTES.to_string());
        entry.source = ConfigSource::Default;
        let synonym = (entry.name.clone(), entry.value.clone(), entry.source);
        entry.synonyms.insert(0, synonym);
    }
}

/// Returns the config that takes or keeps `topic` out of the share. `after` holds the topic's
/// configs after a change, and `set` holds the configs that the change has set. No change puts a
/// topic back into the share.
///
/// The metadata does not keep the retention that a topic was created with, and the broker's default
/// may change. So the topic's effective `retention.bytes` becomes one of the broker's choices.
pub(crate) fn exemption(
    partitions: &Partitions,
    topic: &Topic,
    set: &BTreeMap<String, String>,
    after: &BTreeMap<String, String>,
) -> Option<(String, String)> {
    let config = partitions.resolve_topic_config(after, topic.internal);
    let before_ms = partitions.topic_config(topic).retention_ms;
    let is_lowered = (0..before_ms).contains(&config.retention_ms);
    let leaves = is_longer(config.retention_ms, before_ms)
        || (set.contains_key("retention.ms") && !is_lowered);
    let stays_out = config.cleanup.delete && shared_percent(partitions, topic).is_none();
    let is_needed = matches!(topic.origin, TopicOrigin::Mqtt | TopicOrigin::DeadLetters)
        && !after.contains_key(RETENTION_BYTES)
        && (leaves || stays_out);
    is_needed.then(|| {
        (
            RETENTION_BYTES.to_owned(),
            config.retention_bytes.to_string(),
        )
    })
}

/// Whether the retention `ms` is longer than `than_ms`. A negative retention is unlimited.
fn is_longer(ms: i64, than_ms: i64) -> bool {
    than_ms >= 0 && (ms < 0 || ms > than_ms)
}

/// Returns whether a partition's topic is tiered, or `None` if the share does not apply to the
/// topic.
pub(super) fn is_tiered_member(maintenance: &Maintenance, partition: &Partition) -> Option<bool> {
    let image = maintenance.node.image();
    let topic = image.topic_by_id(partition.id().topic)?;
    shared_percent(&maintenance.partitions, topic).map(|_| topic.is_tiered())
}

// === impl DiskShare ===

impl DiskShare {
    pub(crate) fn register(registry: &Registry) -> Result<Self, prometheus::Error> {
        let deleted_bytes = metric!(registry,
            IntCounter "mainstem_log_disk_share_deleted_bytes_total",
            "Bytes deleted before their topic's retention, to keep the topics that MQTT created \
             within their share of the disk."
        )?;
        Ok(Self {
            deleted_bytes,
            trims: Mutex::default(),
            thinned: Mutex::default(),
        })
    }

    /// Cuts the largest topics down to a common size, at which all topics fit into the share, as far
    /// as the share may remove their records.
    ///
    /// A tiered topic loses no record, because a local segment is dropped only after the upload.
    /// Such segments count as freed at once, so an outage of the store costs the other topics
    /// nothing.
    pub(crate) async fn enforce(&self, maintenance: &Maintenance) {
        let Ok(space) = maintenance
            .node
            .env
            .fs
            .space(&maintenance.node.config.data_dir)
        else {
            return;
        };
        let config = &maintenance.node.config;
        let budget = budget(config, space.total);

        let mut topics: BTreeMap<TopicId, Vec<Partition>> = BTreeMap::new();
        let is_member = |topic: &Topic| shared_percent(&maintenance.partitions, topic).is_some();
        for partition in maintenance.partitions.led_partitions_of(is_member) {
            topics
                .entry(partition.id().topic)
                .or_default()
                .push(partition);
        }
        self.thinned.lock().retain(|id, _| topics.contains_key(id));

        let sizes: Vec<u64> = topics.values().map(|led| size_of_all(led)).collect();
        let common_limit = size_limit(sizes.clone(), budget);
        for ((id, partitions), size) in topics.iter().zip(sizes) {
            // A replica also counts the partitions that others lead, and its disk may be smaller.
            // So a held topic shrinks at each check, until the hold ends.
            let limit =
                if maintenance.floods.is_held(*id) && !config.disk_share_deletes_acknowledged() {
                    common_limit.min(size.saturating_sub(1))
                } else {
                    common_limit
                };
            if size <= limit {
                continue;
            }

            let target = limit - limit / HEADROOM_PART;
            let (left, spared) = self.thin(maintenance, *id, partitions, target).await;
            if left <= limit {
                continue;
            }

            for partition in partitions {
                // Each partition of a topic keeps the same fraction of its bytes.
                let kept = u128::from(target + spared) * u128::from(partition.size_bytes());
                let kept = u64::try_from(kept / u128::from(left + spared)).unwrap_or(u64::MAX);
                self.shrink(maintenance, partition, kept).await;
            }
        }
    }

    /// Removes QoS 0 records until a topic has `target` bytes. Returns the bytes that still count
    /// against the limit, and the bytes that do not because a later check may thin them.
    async fn thin(
        &self,
        maintenance: &Maintenance,
        id: TopicId,
        partitions: &[Partition],
        target: u64,
    ) -> (u64, u64) {
        let node = &maintenance.node;
        // In a compacted topic, a key would return to an older value.
        let may_thin = node.image().topic_by_id(id).is_some_and(|topic| {
            !topic.is_tiered() && !maintenance.partitions.topic_config(topic).cleanup.compact
        });
        if !may_thin {
            return (size_of_all(partitions), 0);
        }

        let known = self.thinned.lock().remove(&id).unwrap_or_default();
        let present = partitions
            .iter()
            .flat_map(Partition::segments)
            .map(|segment| segment.id);
        let mut thinned = present
            .filter_map(|segment| Some((segment, *known.get(&segment)?)))
            .collect();
        // This cluster has acknowledged a link's copies, so it keeps them for as long as it can.
        let expendable = if maintenance.floods.is_held(id) {
            Expendable::CopiesOfQos0
        } else {
            Expendable::Qos0
        };
        let mut thinner = Thinner {
            maintenance,
            share: self,
            thinned: &mut thinned,
            expendable,
            target,
        };
        let (left, postponed) = thinner.run(partitions).await;
        self.thinned.lock().insert(id, thinned);

        // A disk that rejects appends cannot wait for a later check.
        let space = node.env.fs.space(&node.config.data_dir);
        if space.is_ok_and(|space| space.available > node.config.storage.low_space_bytes) {
            (left, postponed)
        } else {
            (left + postponed, 0)
        }
    }

    /// Frees all but about `kept` bytes of a partition, if its topic is tiered or the share may delete
    /// acknowledged records.
    async fn shrink(&self, maintenance: &Maintenance, partition: &Partition, kept: u64) {
        let is_tiered = is_tiered_member(maintenance, partition) == Some(true);
        if !is_tiered && !maintenance.node.config.disk_share_deletes_acknowledged() {
            return;
        }

        let chain = spans::of_log(partition.segments());
        let (mut count, mut excess) = whole_spans(&chain, kept);
        let mut trimmed = if excess > 0 { chain.get(count) } else { None };

        // A trim writes the rest of the segment before freeing any space. Half of the room is left
        // for other writers.
        let room = maintenance.room_for_trim().unwrap_or(0) / 2;
        if trimmed.is_some() && (is_tiered || room == 0) {
            count += 1;
            trimmed = None;
        }

        match chain.iter().take(count).next_back() {
            Some(last) if is_tiered => maintenance.tiering.release_local(partition.id(), last.base),
            Some(last) => self.delete_through(maintenance, partition, *last).await,
            None => {}
        }

        let Some(&span) = trimmed else { return };
        excess = excess.max(span.bytes.saturating_sub(room));
        if maintenance.seal(partition, span).await.is_some()
            && let Some(oldest) = partition.segments().first()
            && oldest.base == span.base
        {
            let segment = oldest.id;
            self.trims
                .lock()
                .insert(partition.id(), ShareTrim { segment, excess });
        }
    }

    pub(super) fn awaits_trim(&self) -> bool {
        !self.trims.lock().is_empty()
    }

    pub(super) fn take_trims(&self) -> BTreeMap<PartitionId, ShareTrim> {
        std::mem::take(&mut self.trims.lock())
    }

    async fn delete_through(&self, maintenance: &Maintenance, partition: &Partition, last: Span) {
        let end = maintenance.seal(partition, last).await.unwrap_or(last.base);
        // The topic's configs may have changed during the roll.
        if is_tiered_member(maintenance, partition) != Some(false) {
            return;
        }
        let segments = partition.segments().into_iter();
        let doomed =
            segments.filter(|segment| segment.end.is_some_and(|segment_end| segment_end <= end));
        let bytes: u64 = doomed.map(|segment| segment.bytes).sum();
        if maintenance.delete_below(partition, end).await && bytes > 0 {
            self.report(maintenance, partition, bytes);
        }
    }

    /// Counts and logs `bytes` of a partition's oldest records that the share has deleted.
    pub(super) fn report(&self, maintenance: &Maintenance, partition: &Partition, bytes: u64) {
        self.report_as(maintenance, partition, bytes, "any");
    }

    /// Like [`DiskShare::report`], if only records of QoS 0 were deleted.
    pub(super) fn report_qos_0(
        &self,
        maintenance: &Maintenance,
        partition: &Partition,
        bytes: u64,
    ) {
        self.report_as(maintenance, partition, bytes, "0");
    }

    fn report_as(&self, maintenance: &Maintenance, partition: &Partition, bytes: u64, qos: &str) {
        self.deleted_bytes.inc_by(bytes);
        tracing::warn!(
            partition = %maintenance.node.partition_name(partition.id()),
            bytes,
            %qos,
            log_start = partition.ends().log_start.0,
            "deleted records before the topic's retention, because the topics that MQTT created \
             exceed mqtt.created.topics.disk.percent; set the topic's retention.bytes to exempt it"
        );
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::Offset;

    use super::*;

    #[test]
    fn small_topics_keep_all_and_the_large_ones_share_the_rest() {
        assert_eq!(size_limit(vec![500, 1, 300, 9], 210), 100);
        assert_eq!(size_limit(vec![500, 1], 501), u64::MAX);
        assert_eq!(size_limit(Vec::new(), 0), u64::MAX);
    }

    #[test]
    fn a_segment_goes_whole_only_if_most_of_what_may_stay_does() {
        let span = |bytes| Span {
            base: Offset::ZERO,
            end: None,
            bytes,
            newest_ms: None,
        };
        assert_eq!(whole_spans(&[10, 10, 10, 65].map(span), 80), (2, 0));
        assert_eq!(whole_spans(&[10, 100, 0].map(span), 80), (1, 20));
        assert_eq!(whole_spans(&[100].map(span), 1), (0, 99));
    }
}
