//! Rolls the partitions of internal topics in proportion to their live state (decision 0131).
//!
//! A start replays the internal topics, and only sealed segments are compacted. With rolls by
//! `segment.bytes` alone, a small table would be followed by a long history of overwritten values.
//! So the cleaner rolls a partition once its uncompacted records outweigh the compacted ones, and
//! then compacts it as it would any other.

use std::time::Duration;

use mainstem_config::TopicConfig;
use mainstem_env::Timeline;
use mainstem_log::SegmentInfo;
use mainstem_record::{Offset, PartitionId, PartitionIndex, SegmentId};

use super::{Maintenance, age_ms, cleaner::first_dirty};
use crate::internal_topics;

/// A smaller active segment costs a start less than its roll and compaction would cost the cluster.
const ACTIVE_BYTES_MIN: u64 = 64 << 10;
/// The lowest dirty ratio at which a partition is rolled early. At a lower one, compaction would
/// write more than the partition's clients do.
const DIRTY_RATIO_MIN: f64 = 0.5;
/// The age before which a segment that is still being written is not rolled early.
const BUSY_AGE_MS_MIN: i64 = 30_000;
/// The time without a write after which a roll is unlikely to delay a client.
const QUIET_MS: i64 = 2_000;
/// The pause of all early rolls after one has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The time that other nodes get to read a rolled segment to its end. A coordinator's standby starts
/// over if a compaction passes its position.
const READERS_PAUSE: Duration = Duration::from_millis(500);

/// Rolls the led partitions of internal topics that have outgrown their live state.
#[derive(Default)]
pub(super) struct EarlyRolls {
    paused_until: Duration,
}

// === impl EarlyRolls ===

impl EarlyRolls {
    pub(super) fn is_due(&self, maintenance: &Maintenance) -> bool {
        !self.due_segments(maintenance).is_empty()
    }

    pub(super) async fn run(&mut self, maintenance: &Maintenance) {
        let node = &maintenance.node;
        let due = self.due_segments(maintenance);
        for &(id, active) in &due {
            // The roll has logged its failure.
            if maintenance.partitions.roll(id, active).await.is_err() {
                self.paused_until = node.env.now() + RETRY_PAUSE;
            }
        }

        if !due.is_empty() && node.image().brokers.len() > 1 {
            node.env.sleep(READERS_PAUSE).await;
        }
    }

    fn due_segments(&self, maintenance: &Maintenance) -> Vec<(PartitionId, SegmentId)> {
        if maintenance.node.env.now() < self.paused_until {
            return Vec::new();
        }

        let image = maintenance.node.image();
        let topics = internal_topics::ALL
            .iter()
            .filter_map(|declared| image.topic(declared.name))
            .filter(|topic| topic.internal);

        let mut due = Vec::new();
        for topic in topics {
            let config = maintenance.partitions.topic_config(topic);
            for index in (0..).map(PartitionIndex).take(topic.partitions.len()) {
                let id = PartitionId {
                    topic: topic.id,
                    index,
                };
                if let Some(active) = outgrown_segment(maintenance, id, &config) {
                    due.push((id, active));
                }
            }
        }
        due
    }
}

/// Returns the active segment of a partition, if this node should roll that segment now.
fn outgrown_segment(
    maintenance: &Maintenance,
    id: PartitionId,
    config: &TopicConfig,
) -> Option<SegmentId> {
    let node = &maintenance.node;
    if !maintenance.partitions.leads(id) {
        return None;
    }

    let segments = maintenance.partitions.partition(id).ok()?.segments();
    let active = segments.last().filter(|last| last.end.is_none())?;
    let first_dirty = first_dirty(node.image().partition(id)?)?;

    let is_due = PartitionBytes::of(&segments, first_dirty).is_roll_due(config)
        && is_old_or_quiet(active, &node.env.timeline())
        && node.replication.has_min_insync(id);
    is_due.then_some(active.id)
}

/// Limits the rate of a busy partition's rolls, each of which pauses appends and changes the
/// metadata.
fn is_old_or_quiet(active: &SegmentInfo, time: &Timeline) -> bool {
    time.age_ms(active.created_wall_ms) >= BUSY_AGE_MS_MIN || age_ms(active, time) >= QUIET_MS
}

/// The size of a partition's segments, by their state.
#[derive(Default)]
struct PartitionBytes {
    /// The compacted segments, which measure the live state.
    clean: u64,
    /// The sealed segments that are not compacted yet.
    dirty: u64,
    active: u64,
}

// === impl PartitionBytes ===

impl PartitionBytes {
    fn of(segments: &[SegmentInfo], first_dirty: Offset) -> Self {
        let mut bytes = Self::default();
        for segment in segments {
            match segment.end {
                None => bytes.active += segment.bytes,
                Some(end) if end <= first_dirty => bytes.clean += segment.bytes,
                Some(_) => bytes.dirty += segment.bytes,
            }
        }
        bytes
    }

    fn is_roll_due(&self, config: &TopicConfig) -> bool {
        let compacts_at_once = config.cleanup.compact && config.min_compaction_lag_ms == 0;
        if !compacts_at_once || self.active < ACTIVE_BYTES_MIN {
            return false;
        }

        // A compaction that is due may be held back for long, and segments must not pile up behind it.
        let ratio = config.min_cleanable_dirty_ratio;
        if self.exceeds_ratio(self.dirty, ratio) {
            return false;
        }

        self.exceeds_ratio(self.dirty + self.active, ratio.max(DIRTY_RATIO_MIN))
    }

    /// Whether the dirty ratio would be above `ratio` with `dirty` bytes.
    fn exceeds_ratio(&self, dirty: u64, ratio: f64) -> bool {
        dirty as f64 > (self.clean + dirty) as f64 * ratio
    }
}

#[cfg(test)]
mod tests {
    use mainstem_config::CleanupPolicy;

    use super::*;

    fn compacted() -> TopicConfig {
        TopicConfig {
            cleanup: CleanupPolicy::COMPACT,
            ..TopicConfig::default()
        }
    }

    fn is_due(config: &TopicConfig, clean_kib: u64, dirty_kib: u64, active_kib: u64) -> bool {
        let bytes = PartitionBytes {
            clean: clean_kib << 10,
            dirty: dirty_kib << 10,
            active: active_kib << 10,
        };
        bytes.is_roll_due(config)
    }

    #[test]
    fn a_partition_is_rolled_once_its_history_outweighs_its_live_state() {
        let config = compacted();
        assert!(is_due(&config, 0, 0, 64));
        assert!(!is_due(&config, 1000, 0, 1000));
        assert!(is_due(&config, 1000, 0, 1001));
        assert!(
            is_due(&config, 1000, 800, 201),
            "restarts have sealed a part"
        );
    }

    #[test]
    fn a_small_or_idle_partition_is_not_rolled() {
        assert!(!is_due(&compacted(), 1, 0, 63));
        assert!(!is_due(&compacted(), 0, 0, 0));
    }

    #[test]
    fn no_roll_adds_to_a_compaction_that_is_held_back() {
        assert!(!is_due(&compacted(), 100, 200, 10_000));
        assert!(!is_due(&compacted(), 0, 200, 10_000));
    }

    #[test]
    fn configs_can_make_rolls_rarer_but_not_more_frequent() {
        let mut config = compacted();
        config.min_cleanable_dirty_ratio = 0.9;
        assert!(!is_due(&config, 100, 0, 800));
        assert!(is_due(&config, 100, 0, 1000));

        config.min_cleanable_dirty_ratio = 0.0;
        assert!(!is_due(&config, 1000, 0, 900));
        assert!(is_due(&config, 1000, 0, 1001));

        config.min_compaction_lag_ms = 1;
        assert!(!is_due(&config, 0, 0, 1000));
    }
}
