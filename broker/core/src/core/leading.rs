//! What this node leads, and what a request for a partition that it does not lead is answered.

use std::{sync::Arc, time::Duration};

use mainstem_log::Partition;
use mainstem_metadata::{PartitionRecord, SegmentState, Topic};
use mainstem_record::{LeaderEpoch, Member, PartitionId, PartitionIndex};
use mainstem_replication::NotLed;
use tokio::sync::watch;

use super::Core;
use crate::{TopicRef, error_code::ErrorCode};

/// How long is waited until partitions that were made or deleted are open or gone.
const SETTLE_LIMIT: Duration = Duration::from_secs(10);

/// How long a produce waits for this node to learn of a new partition, and then to open it.
const NEW_PARTITION_WAIT_MAX: Duration = Duration::from_secs(2);

/// What a client is told of a partition that does not work here: what makes it look for the leader
/// again.
fn not_led_code(why: &NotLed) -> ErrorCode {
    match why {
        NotLed::Unknown => ErrorCode::UnknownTopicOrPartition,
        // Not LEADER_NOT_AVAILABLE, which the Java consumer does not expect from a fetch.
        NotLed::OtherLeader { .. } | NotLed::NoLeader | NotLed::Opening => {
            ErrorCode::NotLeaderOrFollower
        }
        NotLed::Failed(_) => ErrorCode::KafkaStorageError,
    }
}

/// Whether one incarnation of a broker has led the partition without a break from the segment of epoch
/// `since` to its open end, and leads it now.
pub fn leads_since(record: &PartitionRecord, me: Member, since: LeaderEpoch) -> bool {
    let is_led = record
        .active()
        .is_some_and(|open| open.state == SegmentState::Active && open.leader_member() == me);
    // Newest first: chains are long, and what is asked for is almost always at their end.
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

/// Checks a client's idea of the leader epoch: -1 is unchecked, and an older one passes only if this
/// very incarnation of `leader` has led since.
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
    match is_current || leads_since(record, leader, claimed) {
        true => Ok(()),
        false => Err(ErrorCode::FencedLeaderEpoch),
    }
}

// === impl Core ===

impl Core {
    /// This broker, in this incarnation.
    pub fn me(&self) -> Member {
        self.replication.me()
    }

    /// A partition that this node leads and has open.
    pub fn led(&self, id: PartitionId) -> Result<Partition, NotLed> {
        self.replication.led(id)
    }

    /// Whether this node leads the partition, by its newest image.
    pub fn leads(&self, id: PartitionId) -> bool {
        self.led(id).is_ok()
    }

    /// Whether this node leads the partition and has not opened it yet.
    pub(crate) fn is_opening(&self, id: PartitionId) -> bool {
        matches!(self.led(id), Err(NotLed::Opening))
    }

    /// As [`Core::led`], with what a client is told; one that has failed is still read.
    pub fn partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        let led = self.led(id).or_else(|why| match why {
            NotLed::Failed(_) => self.readable_after_failure(id).ok_or(why),
            why => Err(why),
        });
        led.map_err(|why| not_led_code(&why))
    }

    /// The log of a failed partition that this node is to lead, unless its high watermark may be below one that
    /// consumers have seen. A consumer would find its position out of range, and reset it.
    fn readable_after_failure(&self, id: PartitionId) -> Option<Partition> {
        let log = self.replication.held(id)?;
        let image = self.image();
        let open = image.partition(id)?.active()?;
        // A restart forgets the high watermark, which only a sole replica can tell from its own log.
        let knows_high_watermark = open.leader_member() == self.me() || open.replicas.len() == 1;
        (knows_high_watermark && log.ends().committed_end >= open.base).then_some(log)
    }

    /// As [`Core::partition`], for appends: a partition that has failed would make them wait.
    pub fn writable_partition(&self, id: PartitionId) -> Result<Partition, ErrorCode> {
        if self.is_broken(id) {
            return Err(ErrorCode::KafkaStorageError);
        }
        self.led(id).map_err(|why| not_led_code(&why))
    }

    /// The topic of a produce. A client may hear of a new partition before its leader does, and if the
    /// first batch were rejected, a later one could overtake it. So an unknown one is looked up again in
    /// the newest metadata.
    pub async fn topic_to_produce(
        &self,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
    ) -> Result<Arc<Topic>, ErrorCode> {
        let found = self.find_topic(&self.image(), topic);
        let count = found.as_ref().map_or(0, |topic| topic.partitions.len());
        let is_known = usize::try_from(index.0).is_ok_and(|index| index < count);
        if is_known || !self.is_cluster() || self.metadata.leader().is_none() {
            return found;
        }
        let barrier = Box::pin(self.metadata.barrier());
        // Without an answer, what is known here decides.
        let _ = self.env.timeout(NEW_PARTITION_WAIT_MAX, barrier).await;
        self.find_topic(&self.image(), topic)
    }

    /// As [`Core::writable_partition`], but waits for a new partition to be opened, for the same reason.
    pub(crate) async fn partition_to_produce(
        &self,
        id: PartitionId,
    ) -> Result<Partition, ErrorCode> {
        let found = self.writable_partition(id);
        let is_new = |record: &Arc<PartitionRecord>| record.epoch() == record.first_epoch;
        if found.is_ok() || !self.image().partition(id).is_some_and(is_new) {
            return found;
        }
        if self.is_opening(id) {
            let limit = NEW_PARTITION_WAIT_MAX;
            self.replication.settled(&[id], limit).await;
        }
        self.writable_partition(id)
    }

    /// The partitions that this node leads, by id: what is decided about their segments, it decides.
    pub fn led_partitions(&self) -> Vec<Partition> {
        let mut partitions = self.replication.all_held();
        partitions.retain(|partition| self.leads(partition.id()));
        partitions
    }

    /// How many replicas of the partition are in sync and how many its high watermark needs.
    pub fn in_sync(&self, id: PartitionId) -> (usize, usize) {
        let image = self.image();
        let open = image.partition(id).and_then(|record| record.active());
        open.map_or((0, 1), |open| {
            (
                image.current(&open.isr).count(),
                open.min_insync_count().max(1),
            )
        })
    }

    /// How many replicas the open segment of a partition is placed on.
    pub fn replica_count(&self, id: PartitionId) -> usize {
        let image = self.image();
        let record = image.partition(id);
        let open = record.and_then(|record: &Arc<PartitionRecord>| record.active());
        open.map_or(0, |open| open.replicas.len())
    }

    /// Moves after each change of what is led here: look again then.
    pub fn led_changes(&self) -> watch::Receiver<u64> {
        self.replication.changes()
    }

    /// Waits, within limits, until those of the partitions that this node leads take appends, and
    /// those that were deleted are gone.
    pub(crate) async fn settled(&self, partitions: &[PartitionId]) {
        self.replication.settled(partitions, SETTLE_LIMIT).await;
    }

    /// Whether this node's image reaches `version` within `limit`.
    pub async fn has_applied(&self, version: u64, limit: Duration) -> bool {
        let mut changes = self.metadata.changes();
        let applied = async {
            while self.image().version < version {
                changes.changed().await.ok()?;
            }
            Some(())
        };
        matches!(self.env.timeout(limit, applied).await, Ok(Some(())))
    }

    /// Waits, within limits, until all partitions here have the present configs.
    pub(crate) async fn settle_configs(&self) {
        let all = self.replication.all_held();
        let ids: Vec<PartitionId> = all.iter().map(Partition::id).collect();
        self.settled(&ids).await;
    }

    /// [`Core::settle_configs`] for the partitions of one topic.
    pub(crate) async fn settle_topic_configs(&self, topic: mainstem_record::TopicId) {
        let count = self
            .image()
            .topic_by_id(topic)
            .map_or(0, |it| it.partitions.len());
        let indexes = (0..).map(PartitionIndex).take(count);
        let ids = indexes.map(|index| PartitionId { topic, index });
        let ids: Vec<_> = ids
            .filter(|id| self.replication.held(*id).is_some())
            .collect();
        self.settled(&ids).await;
    }
}
