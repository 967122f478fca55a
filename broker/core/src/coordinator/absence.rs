//! Notices that a node was away from its cluster for so long that it may have missed deletions.
//!
//! A node that follows an internal topic keeps the topic's state in memory, and learns of a deletion
//! from a tombstone. Compaction drops tombstones after `delete.retention.ms`. A node that was cut off
//! or paused for longer would continue behind them, and keep removed users, sessions and retained
//! messages. Such a node restarts, and so reads its state anew.

use std::{
    sync::atomic::{AtomicI64, Ordering},
    time::Duration,
};

use mainstem_record::{Offset, PartitionIndex};

use super::{InternalTopic, replay::compacted_end};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The interval during a long absence, so that a returning node stops before clients find it.
const ABSENT_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The shortest absence that counts. Internal topics keep their tombstones for at least twice as
/// long, so a shorter absence misses none.
const ABSENCE_MIN: Duration = Duration::from_secs(3600);

/// The last check at which a follower had read everything that was compacted.
#[derive(Clone, Copy)]
struct UpToDate {
    /// The uptime, which includes a suspend or a pause of the machine.
    at: Duration,
    position: Offset,
}

// === impl UpToDate ===

impl UpToDate {
    fn is_absent(self, now: Duration) -> bool {
        now.saturating_sub(self.at) > ABSENCE_MIN
    }

    /// Whether compaction may have dropped a tombstone that the follower has not read. The follower's
    /// present position proves nothing, because it may have passed the gap already.
    fn may_have_missed(self, now: Duration, compacted: Offset, retention: Duration) -> bool {
        let may_have_expired = now.saturating_sub(self.at) > retention;
        self.is_absent(now) && may_have_expired && self.position < compacted
    }
}

// === impl InternalTopic ===

impl InternalTopic {
    /// Watches the `position` of a partition's follower. Asks for a restart, and returns, if the
    /// follower may have missed tombstones.
    pub(super) async fn watch_absence(&self, index: PartitionIndex, position: &AtomicI64) {
        let core = &self.core;
        let id = self.partition_id(index);
        let mut last = UpToDate {
            at: core.env.uptime(),
            position: Offset::ZERO,
        };

        loop {
            let interval = if last.is_absent(core.env.uptime()) {
                ABSENT_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            core.env.sleep_until_tick(interval).await;
            core.env.clocks_compared().await;

            let now = core.env.uptime();
            let position = Offset(position.load(Ordering::Relaxed));
            if position == Offset::ZERO {
                // A follower that has read nothing keeps nothing that could be deleted.
                last.at = now;
                continue;
            }

            // After a suspend, a node seems to be in contact although its image is old.
            if core.replication.may_be_fenced()
                || (last.is_absent(now) && !Box::pin(core.node.has_current_metadata()).await)
            {
                continue;
            }
            let image = core.image();
            let (Some(topic), Some(record)) = (image.topic_by_id(id.topic), image.partition(id))
            else {
                continue;
            };

            let compacted = compacted_end(record);
            let retention_ms = core.partitions.topic_config(topic).delete_retention_ms;
            let retention = Duration::from_millis(retention_ms.try_into().unwrap_or(u64::MAX));
            if last.may_have_missed(now, compacted, retention) {
                tracing::error!(
                    partition = %self.partition_name(index),
                    "this node was away for longer than delete.retention.ms, and may have missed deletions"
                );
                return core.outdated.cancel();
            }

            if position >= compacted {
                last = UpToDate { at: now, position };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    fn has_missed(position: i64, hours_away: u32, compacted: i64, retention: Duration) -> bool {
        let last = UpToDate {
            at: HOUR,
            position: Offset(position),
        };
        last.may_have_missed(HOUR + HOUR * hours_away, Offset(compacted), retention)
    }

    #[test]
    fn only_a_compaction_during_a_long_absence_can_hide_a_deletion() {
        let day = 24 * HOUR;
        assert!(has_missed(10, 25, 11, day));
        assert!(!has_missed(10, 23, 11, day));
        assert!(!has_missed(10, 25, 10, day), "nothing unread is compacted");
        assert!(has_missed(0, 25, 11, day), "it was cut off while loading");
        assert!(!has_missed(10, 1, 11, Duration::ZERO));
        assert!(has_missed(10, 2, 11, Duration::ZERO));
    }
}
