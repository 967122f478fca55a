//! The progress of the readers that push each partition's newest records to the followers at the
//! tail.

use std::{
    any::Any,
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
};

use mainstem_metadata::{Gaps, Image};
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use parking_lot::RwLock;

/// The smallest range of offsets in which gaps are looked for, which keeps that lookup off the path
/// of a message. The shortest gaps, which are the reserved offsets of a power cut, are longer.
const GAP_MIN: i64 = 1 << 12;

/// The progress of the one reader of a partition's tail. The position never moves back.
#[derive(Debug)]
pub struct TailPosition {
    partition: PartitionId,
    begun: AtomicI64,
    done: AtomicI64,
    /// The high watermark that the reader has last seen.
    known_end: AtomicI64,
    /// The largest recent range of offsets that the end of a transaction released at once.
    released_start: AtomicI64,
    released_end: AtomicI64,
    gaps: RwLock<Gaps>,
}

/// A snapshot of the tails of a topic's partitions, shared by all followers of the topic.
///
/// A partition that opens or is added later appears only in a new snapshot, so that no follower is
/// at a tail without having started there.
#[derive(Debug)]
pub struct TopicTails {
    topic: TopicId,
    /// The tail of each partition, by index. `None` if the partition cannot be read yet.
    tails: Vec<Option<Arc<TailPosition>>>,
    _readers: Box<dyn Any + Send + Sync>,
}

// === impl TopicTails ===

impl TopicTails {
    /// Creates a snapshot. `readers` is dropped with the last follower, and may keep the tails'
    /// readers running until then.
    pub fn new(
        topic: TopicId,
        tails: Vec<Option<Arc<TailPosition>>>,
        readers: impl Any + Send + Sync,
    ) -> Self {
        Self {
            topic,
            tails,
            _readers: Box::new(readers),
        }
    }

    /// The id of the topic.
    pub fn topic(&self) -> TopicId {
        self.topic
    }

    /// The number of partitions.
    pub fn partition_count(&self) -> usize {
        self.tails.len()
    }

    /// The ids that the partitions of a topic have or will have, in order.
    pub fn partition_ids(topic: TopicId) -> impl Iterator<Item = PartitionId> {
        let indexes = (0..).map(PartitionIndex);
        indexes.map(move |index| PartitionId { topic, index })
    }

    /// Lists each partition, with the tail if the partition can be read.
    pub fn partitions(&self) -> impl Iterator<Item = (PartitionId, Option<&Arc<TailPosition>>)> {
        Self::partition_ids(self.topic).zip(self.tails.iter().map(Option::as_ref))
    }

    pub(crate) fn get(&self, index: PartitionIndex) -> Option<&Arc<TailPosition>> {
        self.tails.get(usize::try_from(index.0).ok()?)?.as_ref()
    }
}

// === impl TailPosition ===

impl TailPosition {
    /// A tail that is read from `at` on.
    pub fn new(partition: PartitionId, at: Offset) -> Self {
        Self {
            partition,
            begun: AtomicI64::new(at.0),
            done: AtomicI64::new(at.0),
            known_end: AtomicI64::new(at.0),
            released_start: AtomicI64::new(0),
            released_end: AtomicI64::new(0),
            gaps: RwLock::default(),
        }
    }

    /// The partition whose tail this is.
    #[inline]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    /// Takes the partition's gaps from the metadata, if there may be one in `range`.
    pub fn learn_gaps(&self, image: &Image, range: Range<Offset>) {
        if range.end.0 - range.start.0 >= GAP_MIN
            && let Some(record) = image.partition(self.partition)
        {
            *self.gaps.write() = record.gaps(Offset::ZERO);
        }
    }

    /// The number of offsets in `range` that lie in no gap.
    pub fn count(&self, range: Range<Offset>) -> i64 {
        match range.end.0.saturating_sub(range.start.0) {
            length @ ..GAP_MIN => length.max(0),
            _ => self.gaps.read().count(range),
        }
    }

    /// Announces that the records below `end` are about to be matched. The reader calls this before
    /// looking at the subscriptions, so the reader will find any subscriber that registers and then
    /// sees a lower value.
    pub fn begin(&self, end: Offset) {
        self.begun.store(end.0, Ordering::SeqCst);
    }

    /// Announces that the records below `end` have been pushed.
    ///
    /// # Panics
    /// If the tail would move back, which would repeat records for the followers without a cursor.
    pub fn finish(&self, end: Offset) {
        let former = self.done.swap(end.0, Ordering::SeqCst);
        assert!(former <= end.0, "I-MQTT-1: a tail never moves back");
    }

    /// Continues at `to` without pushing anything.
    pub fn jump(&self, to: Offset) {
        self.begin(to);
        self.finish(to);
    }

    /// Records that `range` was held back and has become deliverable all at once. The new range
    /// replaces the recorded one if it is larger, or if a subscriber in the recorded range exceeds
    /// `lag_max` anyway.
    pub fn release(&self, range: Range<Offset>, lag_max: i64) {
        let known = self.released();
        let is_larger = range.end.0 - range.start.0 >= known.end - known.start;
        if is_larger || range.start.0 - known.end > lag_max {
            // The end is stored first, so a concurrent reader sees both ranges at worst, and never
            // neither.
            self.released_end.store(range.end.0, Ordering::SeqCst);
            self.released_start.store(range.start.0, Ordering::SeqCst);
        }
    }

    fn released(&self) -> Range<i64> {
        let start = self.released_start.load(Ordering::SeqCst);
        start..self.released_end.load(Ordering::SeqCst)
    }

    /// The number of records by which a subscriber at `offset` is behind. Released records do not
    /// count, because not even the fastest subscriber could have read them as they were written.
    pub fn lag(&self, offset: Offset) -> i64 {
        let begun = self.begun();
        let released = self.released();
        let excused = Offset(released.start).max(offset)..Offset(released.end).min(begun);
        self.count(offset..begun) - self.count(excused)
    }

    /// Notes the partition's high watermark.
    pub fn set_known_end(&self, end: Offset) {
        self.known_end.store(end.0, Ordering::SeqCst);
    }

    /// The offset that the tail reaches without a further append, once the open transactions have
    /// ended.
    #[inline]
    pub fn known_end(&self) -> Offset {
        Offset(self.known_end.load(Ordering::SeqCst)).max(self.begun())
    }

    /// The offset below which all records are being pushed, or have been.
    #[inline]
    pub fn begun(&self) -> Offset {
        Offset(self.begun.load(Ordering::SeqCst))
    }

    /// The offset below which all records have been pushed.
    #[inline]
    pub fn done(&self) -> Offset {
        Offset(self.done.load(Ordering::SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_records_do_not_count_as_lag() {
        let position = TailPosition::new(crate::follower::tests::partition(0), Offset(100));
        position.release(Offset(100)..Offset(1100), 50);
        position.jump(Offset(1100));
        assert_eq!(position.lag(Offset(90)), 10);
        assert_eq!(position.lag(Offset(500)), 0);

        // A smaller release counts while a subscriber may still be within the larger one.
        position.release(Offset(1100)..Offset(1160), 50);
        position.jump(Offset(1160));
        assert_eq!(position.lag(Offset(500)), 60);

        position.release(Offset(1160)..Offset(1260), 50);
        position.jump(Offset(1260));
        assert_eq!(position.lag(Offset(1160)), 0);
        assert_eq!(position.lag(Offset(500)), 660);
    }
}
