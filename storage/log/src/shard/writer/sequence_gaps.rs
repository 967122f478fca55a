//! Protects producers' ordering after a partition may have missed a batch that the producer will
//! resend.
//!
//! An idempotent producer sends further batches before the first is answered. If the first batch
//! failed here, or went to the previous leader, Kafka's rules harm the following batches (decision
//! 0045):
//!
//! - An unknown producer may begin with any sequence. The first batch could then never be stored
//!   after the second, and librdkafka takes the success of the second for the success of both.
//! - A known producer gets an out-of-order error. librdkafka then begins a new epoch, in which
//!   duplicates are not recognised.
//!
//! So such a batch is rejected temporarily. Clients resend from the oldest batch on. If the same
//! batch comes back with no earlier batch, the producer has nothing that is missing, and Kafka's
//! rules decide.
//!
//! For an unknown producer the guard never expires, since the missed batch would be stored out of
//! order however late it comes. A transaction's first batch can also fail verification before
//! reaching the log. So an unknown transactional producer is guarded even if nothing has failed.

use std::{collections::BTreeMap, time::Duration};

use mainstem_record::{BatchHeader, ProducerEpoch, ProducerId, Sequence};

use crate::{
    error::AppendError,
    producer_state::{PRODUCERS_MAX, Producers, Verdict},
};

/// The time for which the guard stays armed for known producers: longer than clients wait for an
/// unresponsive leader (Java 30 s, librdkafka 60 s).
const GUARD_WINDOW: Duration = Duration::from_secs(70);

/// Tracks whether a batch may have been missed, and which producers were asked to resend.
#[derive(Debug)]
pub(super) struct SequenceGapGuard {
    may_have_missed: bool,
    until: Duration,
    /// The producers that were asked to resend, at most [`PRODUCERS_MAX`]. An evicted producer is
    /// asked again.
    asked: BTreeMap<(ProducerId, ProducerEpoch), RetryRange>,
}

/// The sequences that a producer was asked to resend. Kept beyond the guard window, so that later
/// batches still cannot overtake these.
#[derive(Debug)]
struct RetryRange {
    oldest: Sequence,
    newest: Sequence,
}

impl SequenceGapGuard {
    /// Creates the guard. `may_have_missed` is true if the partition may have had another leader.
    pub(super) fn new(may_have_missed: bool) -> Self {
        Self {
            may_have_missed,
            until: Duration::ZERO,
            asked: BTreeMap::new(),
        }
    }

    /// Begins to reject batches that may overtake a missed batch of their producer. The writer
    /// calls this after a retriable append failure, and on becoming the leader.
    pub(super) fn arm(&mut self, now: Duration) {
        self.may_have_missed = true;
        self.until = now + GUARD_WINDOW;
        // The failed append may be the very batch that an asked producer was missing.
        self.asked.clear();
    }

    /// Like [`Producers::check`], but returns [`AppendError::EarlierMissing`] for a batch that may
    /// follow a missed batch.
    pub(super) fn check(
        &mut self,
        producers: &Producers,
        header: &BatchHeader,
        now: Duration,
        wall_ms: i64,
    ) -> Result<Verdict, AppendError> {
        let verdict = producers.check(header, wall_ms);
        let is_unknown =
            || header.base_sequence.0 > 0 && !producers.knows(header.producer_id, wall_ms);
        let doubts_unknown = self.may_have_missed || header.attributes.is_transactional();
        let is_armed = now < self.until || doubts_unknown && is_unknown();
        if !is_armed && self.asked.is_empty() {
            return verdict;
        }
        let who = (header.producer_id, header.producer_epoch);
        let sequence = header.base_sequence;
        let skips = matches!(verdict, Err(AppendError::OutOfOrderSequence { .. })) || is_unknown();
        if skips && self.asks_again(who, sequence, is_armed) {
            return Err(AppendError::EarlierMissing);
        }
        self.asked.remove(&who);
        verdict
    }

    fn asks_again(
        &mut self,
        who: (ProducerId, ProducerEpoch),
        sequence: Sequence,
        is_armed: bool,
    ) -> bool {
        let Some(asked) = self.asked.get_mut(&who) else {
            if is_armed {
                if self.asked.len() >= PRODUCERS_MAX {
                    self.asked.pop_first();
                }
                self.asked.insert(who, RetryRange::only(sequence));
            }
            return is_armed;
        };
        if asked.oldest.is_after(sequence) {
            *asked = RetryRange::only(sequence);
        } else if sequence.is_after(asked.newest) {
            asked.newest = sequence;
        } else {
            // The producer restarts with this batch, and has given up any earlier batch.
            return false;
        }
        true
    }
}

impl RetryRange {
    fn only(sequence: Sequence) -> Self {
        Self {
            oldest: sequence,
            newest: sequence,
        }
    }
}
