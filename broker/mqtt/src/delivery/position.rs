//! Where a dispatcher is in its partition, for those whom it pushes to.

use std::{
    ops::Range,
    sync::atomic::{AtomicI64, Ordering},
};

use mainstem_broker_core::Core;
use mainstem_metadata::Gaps;
use mainstem_record::{Offset, PartitionId};
use parking_lot::RwLock;

/// Gaps are looked for only in a range of at least so many offsets, which keeps that off the path of
/// a message. Those of a recovery or a restore are thousands of times as long.
const GAP_MIN: i64 = 1 << 19;

/// The records below `done` have been pushed to whom they concern; those below `begun` are being
/// pushed or have been.
#[derive(Debug)]
pub(crate) struct Position {
    begun: AtomicI64,
    done: AtomicI64,
    /// The high watermark that the dispatcher has last seen.
    known_end: AtomicI64,
    /// The largest recent range of offsets that the end of a transaction released at once.
    released_start: AtomicI64,
    released_end: AtomicI64,
    gaps: RwLock<Gaps>,
}

// === impl Position ===

impl Position {
    pub(crate) fn new(at: Offset) -> Self {
        Self {
            begun: AtomicI64::new(at.0),
            done: AtomicI64::new(at.0),
            known_end: AtomicI64::new(at.0),
            released_start: AtomicI64::new(0),
            released_end: AtomicI64::new(0),
            gaps: RwLock::default(),
        }
    }

    /// Takes the partition's gaps from the metadata, if there may be one in `range`.
    pub(crate) fn learn_gaps(&self, core: &Core, id: PartitionId, range: Range<Offset>) {
        if range.end.0 - range.start.0 >= GAP_MIN
            && let Some(record) = core.image().partition(id)
        {
            *self.gaps.write() = record.gaps(Offset::ZERO);
        }
    }

    /// How many offsets of `range` lie in no gap.
    pub(crate) fn count(&self, range: Range<Offset>) -> i64 {
        match range.end.0.saturating_sub(range.start.0) {
            length @ ..GAP_MIN => length.max(0),
            _ => self.gaps.read().count(range),
        }
    }

    /// Announces that all below `end` is about to be matched. Comes before the subscriptions are
    /// looked at, so that who subscribes and then sees an older value knows that it will be seen.
    pub(crate) fn begin(&self, end: Offset) {
        self.begun.store(end.0, Ordering::SeqCst);
    }

    /// All below `end` has been pushed.
    pub(crate) fn finish(&self, end: Offset) {
        self.done.store(end.0, Ordering::SeqCst);
    }

    /// Continues at `to` without pushing anything.
    pub(crate) fn jump(&self, to: Offset) {
        self.begin(to);
        self.finish(to);
    }

    /// Notes that `range` was held back and has become deliverable at once. It replaces the range
    /// that is known if it is larger, or if a subscriber in that one exceeds `lag_max` anyway.
    pub(crate) fn release(&self, range: Range<Offset>, lag_max: i64) {
        let known = self.released();
        let is_larger = range.end.0 - range.start.0 >= known.end - known.start;
        if is_larger || range.start.0 - known.end > lag_max {
            // The end first: a concurrent reader sees both ranges at worst, never neither.
            self.released_end.store(range.end.0, Ordering::SeqCst);
            self.released_start.store(range.start.0, Ordering::SeqCst);
        }
    }

    fn released(&self) -> Range<i64> {
        let start = self.released_start.load(Ordering::SeqCst);
        start..self.released_end.load(Ordering::SeqCst)
    }

    /// The records by which a subscriber at `offset` is behind. Released ones do not count: however
    /// fast it is, it could not have read them as they were written.
    pub(crate) fn lag(&self, offset: Offset) -> i64 {
        let (begun, released) = (self.begun(), self.released());
        let excused = Offset(released.start).max(offset)..Offset(released.end).min(begun);
        self.count(offset..begun) - self.count(excused)
    }

    pub(crate) fn set_known_end(&self, end: Offset) {
        self.known_end.store(end.0, Ordering::SeqCst);
    }

    /// The dispatcher gets here without a further append, once the open transactions have ended.
    pub(crate) fn known_end(&self) -> Offset {
        Offset(self.known_end.load(Ordering::SeqCst)).max(self.begun())
    }

    pub(crate) fn begun(&self) -> Offset {
        Offset(self.begun.load(Ordering::SeqCst))
    }

    pub(crate) fn done(&self) -> Offset {
        Offset(self.done.load(Ordering::SeqCst))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_records_do_not_count_as_lag() {
        let position = Position::new(Offset(100));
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
