//! The time after a partition may have missed a batch that its producer will send again.
//!
//! An idempotent producer sends the next batches before the first is answered. If that one has failed here, or went
//! to the leader before, Kafka's rules do harm to those behind it (decision 0045):
//!
//! - A producer that is not known may begin with any sequence. Its first batch could never be stored after the
//!   second, and librdkafka takes the success of the second for that of both.
//! - One that is known is told of a gap. librdkafka then begins a new epoch, in which its repeats are not recognised.
//!
//! So such a batch is rejected for now. Clients send again from their oldest batch on: if the same one comes back with
//! none before it, nothing is missing that the producer still has, and Kafka's rules decide.
//!
//! For a producer that is not known this never ends, since its batch would be stored out of order, however late it
//! comes. A transaction's first batch can also fail its verification, before it reaches the log. So a transactional
//! producer that is not known is treated so even where nothing has failed.

use std::{collections::BTreeMap, time::Duration};

use mainstem_record::{BatchHeader, ProducerEpoch, ProducerId, Sequence};

use crate::{
    error::AppendError,
    producer_state::{PRODUCERS_MAX, Producers, Verdict},
};

/// How long the guard stays armed for known producers: more than clients wait for a leader that does not answer (Java 30 s, librdkafka 60 s).
const GUARD_WINDOW: Duration = Duration::from_secs(70);

/// Whether a batch may have been missed, and who was asked since.
#[derive(Debug)]
pub(super) struct SequenceGapGuard {
    may_have_missed: bool,
    until: Duration,
    /// At most [`PRODUCERS_MAX`]. One that is dropped from here is asked again.
    asked: BTreeMap<(ProducerId, ProducerEpoch), RetryRange>,
}

/// The batches that a producer was asked to send again. Kept beyond the guard window: later ones must not
/// overtake them then.
#[derive(Debug)]
struct RetryRange {
    oldest: Sequence,
    newest: Sequence,
}

impl SequenceGapGuard {
    /// `may_have_missed`: the partition may have had another leader.
    pub(super) fn new(may_have_missed: bool) -> Self {
        Self {
            may_have_missed,
            until: Duration::ZERO,
            asked: BTreeMap::new(),
        }
    }

    /// An append has failed that may succeed later, or the lead was taken over.
    pub(super) fn arm(&mut self, now: Duration) {
        self.may_have_missed = true;
        self.until = now + GUARD_WINDOW;
        // What has failed may be the very batch that one of them was missing.
        self.asked.clear();
    }

    /// As [`Producers::check`], but [`AppendError::EarlierMissing`] for what may be behind a batch that was missed.
    pub(super) fn check(
        &mut self,
        producers: &Producers,
        header: &BatchHeader,
        (now, wall_ms): (Duration, i64),
    ) -> Result<Verdict, AppendError> {
        let verdict = producers.check(header, wall_ms);
        let is_unknown =
            || header.base_sequence.0 > 0 && !producers.knows(header.producer_id, wall_ms);
        let doubts_unknown = self.may_have_missed || header.attributes.is_transactional();
        let is_armed = now < self.until || doubts_unknown && is_unknown();
        if !is_armed && self.asked.is_empty() {
            return verdict;
        }
        let (who, sequence) = (
            (header.producer_id, header.producer_epoch),
            header.base_sequence,
        );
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
            // It begins again with this one; any before it were given up.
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
