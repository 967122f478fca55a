//! Brings a change of a topic's flush policy into force.
//!
//! Followers and recovery rely on the policy that the metadata names for a segment, so that policy
//! holds until the segment is sealed. The leader therefore rolls a segment whose policy differs from
//! the topic's. A weaker policy begins with the next segment. A stricter one applies to the log at
//! once, but the acknowledgements of followers wait for their syncs only in the next segment.

use std::time::Duration;

use mainstem_metadata::{Image, PartitionRecord};
use mainstem_record::{PartitionId, SegmentId};

use super::{
    Host, Hosted,
    roll::{RollError, Succession},
};

/// The delay before the rolls. A failover, which may have opened the segments, finishes first.
const DELAY: Duration = Duration::from_secs(1);
/// The additional pause after a roll has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(3);

// === impl Host ===

impl Host {
    /// Gives the log the policy of a new segment before the log enters that segment, if the policy
    /// is stricter. The appends that wait for a roll are written as soon as the segment opens.
    pub(super) async fn tighten_flush(
        &self,
        hosted: &Hosted,
        image: &Image,
        record: &PartitionRecord,
    ) {
        let flush_of = |record: &PartitionRecord| record.active().map(|open| open.flush);
        let before = hosted.state.lock().record.as_deref().and_then(flush_of);
        if flush_of(record) > before
            && let Some(topic) = image.topic_by_id(hosted.id().topic)
        {
            self.update_settings(hosted, topic, record).await;
        }
    }

    /// Schedules a roll if this node leads the partition under another policy than the topic's.
    pub(super) fn check_flush_policy(&self, id: PartitionId) {
        if self.segment_with_stale_flush(id).is_some() {
            self.inner.stale_flush.add(id);
        }
    }

    /// Rolls the segments that [`Host::check_flush_policy`] has found.
    pub(super) async fn roll_for_flush_policies(&self) {
        let stale = &self.inner.stale_flush;
        loop {
            let mut ids = stale.next().await;
            self.inner.env.sleep(DELAY).await;
            ids.extend(stale.take());

            let host = self.clone();
            let rolls = ids.into_iter().map(move |id| {
                let host = host.clone();
                async move {
                    let error = host.roll_for_flush_policy(id).await.err()?;
                    tracing::debug!(
                        partition = %host.partition_name(id), %error,
                        "failed to roll segment for its flush policy; retrying"
                    );
                    Some(id)
                }
            });
            let outcomes = self.run_in_batches("flush policy roll", rolls).await;

            let failed: Vec<PartitionId> = outcomes.into_iter().flatten().collect();
            if !failed.is_empty() {
                self.inner.env.sleep(RETRY_PAUSE).await;
                stale.add_all(failed);
            }
        }
    }

    async fn roll_for_flush_policy(&self, id: PartitionId) -> Result<(), RollError> {
        let Some(segment) = self.segment_with_stale_flush(id) else {
            return Ok(());
        };
        match self.roll(id, segment, &Succession::default()).await {
            // A node that no longer hosts the partition has nothing to retry.
            Err(_) if self.hosted(id).is_none() => Ok(()),
            rolled => rolled,
        }
    }

    /// Returns the open segment, if this node leads it and its policy is not the topic's.
    fn segment_with_stale_flush(&self, id: PartitionId) -> Option<SegmentId> {
        let image = self.image();
        let open = image.partition(id)?.active()?;
        if open.leader_member() != self.me() {
            return None;
        }

        let topic = image.topic_by_id(id.topic)?;
        (open.flush != self.inner.policies.flush(topic)).then_some(open.id)
    }
}
