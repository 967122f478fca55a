//! Looks up the partitions that this node leads, and chooses the error code for a request about any
//! other partition.

use std::{sync::Arc, time::Duration};

use mainstem_log::Partition;
use mainstem_metadata::{PartitionRecord, SegmentState, Topic};
use mainstem_record::{LeaderEpoch, Member, PartitionId, PartitionIndex};
use mainstem_replication::NotLed;
use tokio::sync::watch;

use super::Partitions;
use crate::{TopicRef, error_code::ErrorCode};

/// The longest wait for created partitions to open, and for deleted partitions to disappear.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// The longest time that a produce waits for this node to learn of a new partition, and again to
/// open the partition.
const NEW_PARTITION_WAIT_MAX: Duration = Duration::from_secs(2);

/// Returns the error code for a partition that this node cannot serve. Each code makes the client
/// look up the leader again.
fn not_led_code(why: &NotLed) -> ErrorCode {
    match why {
        NotLed::Unknown => ErrorCode::UnknownTopicOrPartition,
        // The Java consumer does not expect LEADER_NOT_AVAILABLE from a fetch.
        NotLed::OtherLeader { .. } | NotLed::NoLeader | NotLed::Opening => {
            ErrorCode::NotLeaderOrFollower
        }
        NotLed::Failed(_) => ErrorCode::KafkaStorageError,
    }
}

/// Whether the broker incarnation `me` leads the partition now, and has led without a break since
/// the segment of epoch `since`.
pub fn leads_since(record: &PartitionRecord, me: Member, since: LeaderEpoch) -> bool {
    let is_led = record
        .active()
        .is_some_and(|open| open.state == SegmentState::Active && open.leader_member() == me);
    // The search starts at the newest segment, because chains are long and `since` is almost always
    // near the end.
    let mut later = record.segments.iter().rev();
    let mut is_known = false;
    let unbroken = later
        .by_ref()
        .take_while(|segment| segment.epoch >= since)
        .all(|segment| {
            is_known |= (segment.first_epoch()..=segment.epoch).contains(&since);
            segment.leader_member() == me
        });
    is_led && unbroken && is_known
}

/// Like [`leads_since`], but also true if the epoch `since` has left the chain, as after retention,
/// tiering or the roll of an empty segment.
pub fn has_led_since(record: &PartitionRecord, me: Member, since: LeaderEpoch) -> bool {
    let is_unbroken = record.led_since.is_some_and(|first| first <= since);
    leads_since(record, me, if is_unbroken { record.epoch() } else { since })
}

/// Checks the leader epoch that a client claims. An epoch of -1 is not checked. An older epoch
/// passes only if the same incarnation of `leader` has led ever since.
pub(crate) fn check_epoch(
    record: &PartitionRecord,
    leader: Member,
    claimed: LeaderEpoch,
) -> Result<(), ErrorCode> {
    let present = record.epoch();
    if claimed > present {
        return Err(ErrorCode::UnknownLeaderEpoch);
    }
    let is_current = claimed == LeaderEpoch::NONE || claimed == present;
    if is_current || has_led_since(record, leader, claimed) {
        Ok(())
    } else {
        Err(ErrorCode::FencedLeaderEpoch)
    }
}

// === impl Partitions ===

impl Partitions {
    /// Returns a partition that this node leads and has open.
    pub fn led(&self, id: PartitionId) -> Result<Partition, NotLed> {
        self.node.replication.led(id)
    }

    /// Whether this node leads the partition, according to the newest image.
    pub fn leads(&self, id: PartitionId) -> bool {
        self.led(id).is_ok()
    }

    /// Whether this node leads the partition but has not opened the log yet.
    pub(crate) fn is_opening(&self, id: PartitionId) -> bool {
        matches!(self.led(id), Err(NotLed::Opening))
    }

    /// Like [`Self::led`], but fails with the error code for a client. A failed partition may still
    /// be returned for reading.
    pub fn partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        let led = self.led(id).or_else(|why| match why {
            NotLed::Failed(_) => self.readable_after_failure(id).ok_or(why),
            why => Err(why),
        });
        led.map_err(|why| not_led_code(&why))
    }

    /// Returns the log of a failed partition that this node should lead, unless the log's high
    /// watermark may be below one that consumers have seen. Such a consumer would get an
    /// out-of-range error and reset the position.
    fn readable_after_failure(&self, id: PartitionId) -> Option<Partition> {
        let log = self.node.replication.held(id)?;
        let image = self.node.image();
        let open = image.partition(id)?.active()?;
        // A restart forgets the high watermark, and only a sole replica can derive the value from
        // the local log.
        let knows_high_watermark =
            open.leader_member() == self.node.me() || open.replicas.len() == 1;
        (knows_high_watermark && log.ends().committed_end >= open.base).then_some(log)
    }

    /// Like [`Self::partition`], but rejects a failed partition, on which appends would wait.
    pub fn writable_partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        if self.is_broken(id) {
            return Err(ErrorCode::KafkaStorageError);
        }
        self.led(id).map_err(|why| not_led_code(&why))
    }

    /// Looks up the topic of a produce request. An unknown partition is looked up again in the
    /// newest metadata, because a client may learn of a new partition before the leader does. If
    /// the first batch were rejected, a later batch could overtake the first.
    pub async fn topic_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Result<Arc<Topic>, ErrorCode> {
        let found = topic.resolve(&self.node.image());
        let count = found.as_ref().map_or(0, |topic| topic.partitions.len());
        let is_known = usize::try_from(index.0).is_ok_and(|index| index < count);
        if is_known || !self.node.is_cluster() || self.node.metadata.leader().is_none() {
            return found;
        }
        let barrier = Box::pin(self.node.metadata.barrier());
        // After a timeout or an error, the local image decides.
        let _ = self.node.env.timeout(NEW_PARTITION_WAIT_MAX, barrier).await;
        topic.resolve(&self.node.image())
    }

    /// Like [`Self::writable_partition`], but waits for a new partition to be opened, so that a
    /// later batch cannot overtake a rejected first batch.
    pub(crate) async fn partition_to_produce(
        &self,
        id: PartitionId,
    ) -> Result<Partition, ErrorCode> {
        let found = self.writable_partition(id);
        let is_new = |record: &Arc<PartitionRecord>| record.epoch() == record.first_epoch;
        if found.is_ok() || !self.node.image().partition(id).is_some_and(is_new) {
            return found;
        }
        if self.is_opening(id) {
            let limit = NEW_PARTITION_WAIT_MAX;
            self.node.replication.settled(&[id], limit).await;
        }
        self.writable_partition(id)
    }

    /// Returns the partitions that this node leads, ordered by id. The leader makes all decisions
    /// about a partition's segments.
    pub fn led_partitions(&self) -> Vec<Partition> {
        self.led_partitions_of(|_| true)
    }

    /// Like [`Self::led_partitions`], but visits only the topics that `is_wanted` accepts.
    pub(crate) fn led_partitions_of(&self, is_wanted: impl Fn(&Topic) -> bool) -> Vec<Partition> {
        let image = self.node.image();
        let me = self.node.node_id();

        let mut partitions = Vec::new();
        for topic in image.topics_by_id.values() {
            if !is_wanted(topic) {
                continue;
            }
            for (index, record) in (0..).zip(&topic.partitions) {
                let id = PartitionId {
                    topic: topic.id,
                    index: PartitionIndex(index),
                };
                if record.active().is_some_and(|open| open.leader == me)
                    && let Ok(partition) = self.led(id)
                {
                    partitions.push(partition);
                }
            }
        }
        partitions
    }

    /// Returns the number of the partition's in-sync replicas, and the number that the high
    /// watermark needs.
    pub fn in_sync(&self, id: PartitionId) -> (usize, usize) {
        let image = self.node.image();
        let open = image.partition(id).and_then(|record| record.active());
        open.map_or((0, 1), |open| {
            (
                image.current(&open.isr).count(),
                open.min_insync_count().max(1),
            )
        })
    }

    /// Returns the number of replicas of a partition's open segment.
    pub fn replica_count(&self, id: PartitionId) -> usize {
        let image = self.node.image();
        let record = image.partition(id);
        let open = record.and_then(|record: &Arc<PartitionRecord>| record.active());
        open.map_or(0, |open| open.replicas.len())
    }

    /// Returns a channel that changes whenever this node gains or loses a leadership.
    pub fn led_changes(&self) -> watch::Receiver<u64> {
        self.node.replication.changes()
    }

    /// Waits up to [`SETTLE_LIMIT`] until the `partitions` that this node leads accept appends, and
    /// the deleted ones are gone.
    pub(crate) async fn settled(&self, partitions: &[PartitionId]) {
        self.node
            .replication
            .settled(partitions, SETTLE_LIMIT)
            .await;
    }

    /// Waits up to [`SETTLE_LIMIT`] until all local partitions use the current configs.
    pub(crate) async fn settle_configs(&self) {
        let all = self.node.replication.all_held();
        let ids: Vec<PartitionId> = all.iter().map(Partition::id).collect();
        self.settled(&ids).await;
    }

    /// Like [`Self::settle_configs`], for the partitions of one topic.
    pub(crate) async fn settle_topic_configs(&self, topic: mainstem_record::TopicId) {
        let count = self
            .node
            .image()
            .topic_by_id(topic)
            .map_or(0, |found| found.partitions.len());
        let indexes = (0..).map(PartitionIndex).take(count);
        let ids = indexes.map(|index| PartitionId { topic, index });
        let ids: Vec<_> = ids
            .filter(|id| self.node.replication.held(*id).is_some())
            .collect();
        self.settled(&ids).await;
    }
}
