//! Creates a topic whose history is in the object store or in a backup.

use std::sync::Arc;

use mainstem_env::BoxFuture;
use mainstem_metadata::{
    ApplyError, Command, MIN_INSYNC_CONFIG, ProposeError, RestoredPartition, RestoredSegment,
    RestoredTopic, TierRecord,
};
use mainstem_record::{LeaderEpoch, Offset};

use super::{
    Replicas, TopicAdmin, TopicError, TopicRef,
    changes::{Changed, Committed},
    create::{PLACEMENTS_MAX, is_outdated, usual_min_insync},
};
use crate::{error_code::ErrorCode, partition::policies::flush_of};

/// The minimum jump of leader epochs in a restore. The jump covers three recoveries of a lost
/// majority, and a million rolls.
const EPOCH_GAP: i64 = 1 << 22;

/// The minimum jump of offsets in a restore. The jump covers 1,000 unclean recoveries, or three
/// recoveries of a lost majority.
pub(crate) const OFFSET_GAP: i64 = 1 << 42;
/// The growth of the offset gap for each millisecond by which a restore comes later. No partition
/// takes records that fast.
const OFFSETS_PER_MS: i64 = 1 << 12;
/// The time span beyond which the gap does not grow. The limit of 35 years keeps offsets exact in
/// JavaScript.
const SPAN_MS_MAX: i64 = 1 << 40;
/// The start of 2025, which precedes every restore.
const CLOCK_START_MS: i64 = 1_735_689_600_000;

/// Returns the offset at which all partitions continue after a restore at `now_ms`, from a backup
/// or a store whose highest offset was `highest` at `written_ms`.
///
/// All partitions get the same offset, because the recovery of a lost majority lifts every
/// partition above the highest. A restore may not know of an earlier restore. So the offset grows
/// with the age of the source, and also with the clock, which covers an earlier restore from
/// another source.
pub fn restored_base(highest: Offset, written_ms: i64, now_ms: i64) -> Offset {
    let since = |ms: i64| now_ms.saturating_sub(ms).clamp(0, SPAN_MS_MAX) * OFFSETS_PER_MS;
    let above_source = highest.plus(OFFSET_GAP + since(written_ms));
    above_source.max(Offset(since(CLOCK_START_MS)))
}

/// Returns the leader epoch at which all partitions continue, by the reasoning of
/// [`restored_base`]. The epoch grows by one each second. A client that has seen a higher epoch
/// would ignore the new leaders, or reset its position.
pub fn restored_epoch(highest: LeaderEpoch, written_ms: i64, now_ms: i64) -> LeaderEpoch {
    let since = |ms: i64| now_ms.saturating_sub(ms).clamp(0, SPAN_MS_MAX) / 1000;
    let above_source = i64::from(highest.0) + EPOCH_GAP + since(written_ms.max(CLOCK_START_MS));
    let epoch = above_source.max(since(CLOCK_START_MS));
    LeaderEpoch(i32::try_from(epoch).unwrap_or(i32::MAX))
}

/// The number of offsets that an operator has chosen to skip behind each partition's restored records.
#[derive(Clone, Copy, Debug)]
pub struct OffsetGap(i64);

/// A [`RestoredPartition`] that is not placed yet.
#[derive(Clone, Debug)]
pub struct History {
    /// The offset of the next record.
    pub base: Offset,
    /// The leader epoch of the partition's first segment.
    pub epoch: LeaderEpoch,
    /// The first offset that can be read.
    pub log_start: Offset,
    /// The partition's history in the object store.
    pub tier: Option<TierRecord>,
    /// The partition's history in a backup.
    pub sealed: Vec<RestoredSegment>,
    /// The end that clients see until the first new record.
    pub records_end: Offset,
}

// === impl OffsetGap ===

impl OffsetGap {
    /// The largest gap, which keeps offsets exact in JavaScript.
    pub const MAX: u64 = 1 << 50;

    /// Checks the gap that a request asks for, if any.
    ///
    /// # Errors
    /// The gap is too large.
    pub fn checked(asked: Option<u64>) -> Result<Option<Self>, TopicError> {
        if asked.is_some_and(|gap| gap > Self::MAX) {
            let message = format!("--offset-gap must be at most {}", Self::MAX);
            return Err(TopicError::new(ErrorCode::InvalidRequest, message));
        }
        Ok(asked.map(|gap| Self(gap.cast_signed())))
    }

    /// Returns the offset at which a partition continues whose records end at `records_end`.
    pub fn after(self, records_end: Offset) -> Offset {
        records_end.plus(self.0)
    }

    /// Returns the offset at which the partitions begin that are created later.
    pub fn floor(self) -> Offset {
        self.after(Offset::ZERO)
    }

    /// Returns the warning for a topic in which some partitions had to get a larger gap.
    pub fn raise_warning(self, topic: &str, histories: &[History]) -> Option<String> {
        let gaps = histories
            .iter()
            .map(|history| history.base.0 - history.records_end.0);
        let raised = gaps.filter(|gap| *gap > self.0);
        let largest = raised.clone().max()?;
        Some(format!(
            "topic {topic}: raised the gap of {} of its partitions, to at most {largest} offsets, \
             because restored positions may lie that far behind the last restored record",
            raised.count()
        ))
    }
}

// === impl TopicAdmin ===

impl TopicAdmin {
    /// Creates `topic` with a partition for each of `histories`. Succeeds too if a topic with the
    /// same id exists.
    pub fn restore_topic(
        self: &Arc<Self>,
        topic: RestoredTopic,
        histories: Vec<History>,
    ) -> BoxFuture<'_, Changed> {
        Box::pin(async move {
            let admin = self.clone();
            let restore = async move { admin.commit_restored(topic, histories).await };
            let result = self.change_topics(vec![Ok(restore)]).await.pop();
            result.unwrap_or_else(|| Err(ErrorCode::UnknownServerError.into()))
        })
    }

    async fn commit_restored(
        &self,
        mut topic: RestoredTopic,
        histories: Vec<History>,
    ) -> Result<Committed, TopicError> {
        let factor = topic.replication_factor;
        let config = self.partitions.resolve_topic_config(&topic.configs, false);
        let flush = flush_of(config.flush_policy());
        let count = i32::try_from(histories.len()).unwrap_or(i32::MAX);

        if let Some(min_insync) = usual_min_insync(&self.node.image(), factor)
            && !topic.configs.contains_key(MIN_INSYNC_CONFIG)
        {
            let name = MIN_INSYNC_CONFIG.to_owned();
            if let Some(layers) = &mut topic.layers {
                layers.chosen.insert(name.clone(), min_insync.clone());
            }
            topic.configs.insert(name, min_insync);
        }

        let restored_ms = Some(self.node.env.wall_ms());

        for attempt in 1.. {
            let segments = self.first_segments(count, factor, &Replicas::Count(factor), flush)?;
            let placed = segments
                .into_iter()
                .zip(&histories)
                .map(|(segment, history)| RestoredPartition {
                    segment,
                    base: history.base,
                    epoch: history.epoch,
                    log_start: history.log_start,
                    tier: history.tier.clone(),
                    sealed: history.sealed.clone(),
                    records_end: Some(history.records_end),
                    restored_ms,
                });
            topic.partitions = placed.collect();

            let command = Command::RestoreTopic {
                topic: Box::new(topic.clone()),
            };
            match self.node.metadata.propose(command).await {
                Ok(_) => break,
                Err(ProposeError::Apply(ApplyError::TopicExists { id })) if id == topic.id => break,
                Err(error) if is_outdated(&error) && attempt < PLACEMENTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
        }

        let created = TopicRef::Id(topic.id).resolve(&self.node.image())?;
        Ok(Committed::whole(created))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_restore_continues_higher_from_any_source() {
        let now = CLOCK_START_MS + (1 << 36);
        let first = restored_base(Offset(100), now - 1_000_000, now);
        assert!(restored_base(Offset(200), now, now + 1) > first);
        // The source is the restored cluster, which may have recovered a lost majority since.
        let second = restored_base(first, now, now + 1);
        assert!(second > first.plus(1 << 41));
        assert!(restored_base(first, now, now + 2) > second);
    }

    #[test]
    fn epochs_pass_those_of_recoveries_and_of_earlier_restores() {
        let now = CLOCK_START_MS + (1 << 36);
        let first = restored_epoch(LeaderEpoch(100), now - 1_000_000, now);
        assert!(restored_epoch(LeaderEpoch(5), now, now + 1000) > first);
        let second = restored_epoch(first, now, now + 1000);
        assert!(second.0 > first.0 + 3 * (1 << 20));
        assert!(restored_epoch(first, now, now + 2000) > second);
    }
}
