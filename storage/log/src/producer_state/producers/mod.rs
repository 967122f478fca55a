//! Tracks the newest epoch and the last batches of each idempotent producer.
//!
//! An exact repeat of one of the last five batches is a duplicate. A new batch must follow the
//! newest batch without a gap (Kafka's rules since KIP-98, five batches since KIP-360).
//!
//! An older sequence is a duplicate too, but with unknown offsets. A client whose leader was cut
//! off can send any number of batches to the next leader before learning that the first batches
//! were not acknowledged, although those batches may be in the log.
//!
//! A sequence from before the producer's last marker is rejected instead. librdkafka can abort
//! while a stored batch is unanswered, and then gives its sequences to the next transaction. If
//! that transaction's batch were acknowledged as a duplicate, it would commit without the batch.

use std::collections::HashMap;

use mainstem_record::{
    BatchHeader, Offset, ProducerEpoch, ProducerId, Sequence, TimestampMs, fields::Fields,
};

use super::transactions::is_transactional_data;
use crate::{error::AppendError, partition::append::VerificationGuard};

/// The marks kept per producer. A client has at most five batches in flight to one leader, and the
/// oldest mark stands for all earlier batches.
pub(crate) const MARKS_MAX: usize = 6;

/// The longest sequence range of one mark, so that past sequences can be distinguished from future
/// ones.
const BEHIND_MAX: i32 = 1 << 30;

/// The most producers that a partition tracks. Beyond this, the longest idle producers without an
/// open transaction are evicted.
pub(crate) const PRODUCERS_MAX: usize = 65_536;

/// The largest encoded size of a producer.
pub(crate) const PRODUCER_BYTES_MAX: usize = 8 + 2 + 8 + 1 + MARKS_MAX * 32;

/// The number of producers from which expired ones are swept.
const SWEEP_AT_MIN: usize = 256;

/// The sequences and offsets of an appended batch, or of several consecutive batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BatchMark {
    pub(crate) first: Sequence,
    pub(crate) last: Sequence,
    pub(crate) base: Offset,
    pub(crate) last_offset: Offset,
    pub(crate) timestamp: TimestampMs,
}

/// The state of one producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Producer {
    pub(crate) epoch: ProducerEpoch,
    pub(crate) last_seen_ms: i64,
    /// True if the producer has an open transaction, and so neither expires nor is evicted.
    pub(crate) in_transaction: bool,
    pub(crate) last_marker: Option<LastMarker>,
    /// The recent batches, oldest first. Only the first `len` entries are valid.
    marks: [BatchMark; MARKS_MAX],
    len: usize,
}

/// The newest marker of a producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastMarker {
    pub(crate) offset: Offset,
    pub(crate) coordinator_epoch: i32,
}

/// The result of the duplicate check of a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// The batch is the next in sequence.
    New,
    /// The batch was already appended. A mark without a base only gives an upper bound on the
    /// offsets.
    Duplicate(BatchMark),
}

/// The producers of one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Producers {
    /// The producers are boxed, since most partitions have one producer and the smallest table has
    /// four slots.
    map: HashMap<ProducerId, Box<Producer>>,
    expiry_ms: i64,
    sweep_at: usize,
}

const NO_MARK: BatchMark = BatchMark {
    first: Sequence::NONE,
    last: Sequence::NONE,
    base: Offset(-1),
    last_offset: Offset(-1),
    timestamp: TimestampMs::NONE,
};

// === impl BatchMark ===

impl BatchMark {
    /// Merges two marks. Returns only `next` if there is a gap, or the range would exceed
    /// [`BEHIND_MAX`].
    fn joined(&self, next: &Self) -> Self {
        let follows = self.last.next(1) == next.first;
        if !follows || distance(self.first, next.last) > BEHIND_MAX {
            return *next;
        }
        Self {
            first: self.first,
            base: self.base,
            ..*next
        }
    }

    /// Returns true if this mark includes the sequences `first` to `last`.
    fn covers(&self, first: Sequence, last: Sequence) -> bool {
        let until_last = distance(self.first, last);
        distance(self.first, first) <= until_last && until_last <= distance(self.first, self.last)
    }
}

/// Returns the number of sequences from `from` to `to`, allowing for the wrap to zero.
fn distance(from: Sequence, to: Sequence) -> i32 {
    to.0.wrapping_sub(from.0) & i32::MAX
}

// === impl Producer ===

impl Producer {
    fn new(epoch: ProducerEpoch) -> Self {
        Self {
            epoch,
            last_seen_ms: 0,
            in_transaction: false,
            last_marker: None,
            marks: [NO_MARK; MARKS_MAX],
            len: 0,
        }
    }

    pub(crate) fn marks(&self) -> &[BatchMark] {
        self.marks.get(..self.len).unwrap_or_default()
    }

    /// Returns true if the producer has written a transactional batch or a marker.
    pub(crate) fn is_transactional(&self) -> bool {
        self.in_transaction || self.last_marker.is_some()
    }

    fn is_expired(&self, now_ms: i64, expiry_ms: i64) -> bool {
        !self.in_transaction && now_ms.saturating_sub(self.last_seen_ms) > expiry_ms
    }

    /// Returns true if a marker has ended the transaction of the batches in `mark`.
    fn has_ended(&self, mark: &BatchMark) -> bool {
        self.last_marker
            .is_some_and(|marker| mark.last_offset < marker.offset)
    }

    /// Returns true if `sequence` lies before the producer's last marker.
    fn is_before_last_marker(&self, sequence: Sequence) -> bool {
        let (Some(newest), Some(_)) = (self.marks().last(), self.last_marker) else {
            return false;
        };

        let first_after_marker = match self.marks().iter().find(|mark| !self.has_ended(mark)) {
            Some(mark) => mark.first,
            None => newest.last.next(1),
        };

        // Sequences wrap, so in a very long transaction the newest ones can seem to precede it.
        first_after_marker.is_after(sequence) && newest.last.next(1).is_after(sequence)
    }

    /// Returns the mark of the stored batch that has the sequences `first` to `last`. The mark has
    /// no base if the batch is older than the last five.
    fn stored(&self, first: Sequence, last: Sequence) -> Option<BatchMark> {
        let exact = self
            .marks()
            .iter()
            .rfind(|mark| mark.first == first && mark.last == last);
        if let Some(mark) = exact {
            return Some(*mark);
        }

        let [oldest, ..] = self.marks;
        if self.len < MARKS_MAX || !oldest.covers(first, last) {
            return None;
        }
        Some(BatchMark {
            base: NO_MARK.base,
            timestamp: NO_MARK.timestamp,
            ..oldest
        })
    }

    fn push(&mut self, mark: BatchMark) {
        if self.len == MARKS_MAX {
            // No mark spans the last marker, because only the batches after it have duplicates.
            let [oldest, next, ..] = self.marks;
            if self.has_ended(&oldest) == self.has_ended(&next) {
                self.marks[1] = oldest.joined(&next);
            }
            self.marks.rotate_left(1);
            self.len -= 1;
        }
        if let Some(slot) = self.marks.get_mut(self.len) {
            *slot = mark;
            self.len += 1;
        }
    }
}

// === impl Producers ===

impl Producers {
    pub(crate) fn new(expiry_ms: i64) -> Self {
        Self {
            map: HashMap::new(),
            expiry_ms,
            sweep_at: SWEEP_AT_MIN,
        }
    }

    pub(crate) fn expiry_ms(&self) -> i64 {
        self.expiry_ms
    }

    /// Sets the expiry for all producers. This includes expired producers that are not removed yet,
    /// whose state is still complete.
    pub(crate) fn set_expiry_ms(&mut self, expiry_ms: i64) {
        self.expiry_ms = expiry_ms;
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.map.len() * size_of::<(ProducerId, Producer)>()
    }

    pub(crate) fn knows(&self, id: ProducerId, now_ms: i64) -> bool {
        let known = self.map.get(&id);
        known.is_some_and(|producer| !self.is_expired(producer, now_ms))
    }

    pub(crate) fn get(&self, id: ProducerId) -> Option<&Producer> {
        self.map.get(&id).map(Box::as_ref)
    }

    pub(crate) fn verification_guard(
        &self,
        id: ProducerId,
        epoch: ProducerEpoch,
    ) -> VerificationGuard {
        let producer = self.map.get(&id);
        let marker = producer.and_then(|producer| producer.last_marker);
        VerificationGuard {
            is_open: producer
                .is_some_and(|producer| producer.in_transaction && producer.epoch == epoch),
            last_marker: marker.map(|marker| marker.offset),
            coordinator_epoch: marker.map(|marker| marker.coordinator_epoch),
        }
    }

    /// Sets the transaction state of a producer. Returns false if the producer is unknown.
    pub(super) fn set_transaction(
        &mut self,
        id: ProducerId,
        is_open: bool,
        last_marker: Option<LastMarker>,
    ) -> bool {
        let Some(producer) = self.map.get_mut(&id) else {
            return false;
        };
        (producer.in_transaction, producer.last_marker) = (is_open, last_marker);
        true
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ProducerId, &Producer)> {
        self.map.iter().map(|(id, producer)| (id, &**producer))
    }

    /// Checks a batch's epoch and sequence. A batch without a sequence (a control batch) only needs
    /// an epoch that is not older than the newest.
    pub(crate) fn check(&self, header: &BatchHeader, now_ms: i64) -> Result<Verdict, AppendError> {
        let Some(producer) = self.map.get(&header.producer_id) else {
            return Ok(Verdict::New);
        };
        if self.is_expired(producer, now_ms) {
            return Ok(Verdict::New);
        }
        if header.producer_epoch < producer.epoch {
            return Err(AppendError::InvalidProducerEpoch);
        }
        if header.base_sequence == Sequence::NONE {
            return Ok(Verdict::New);
        }

        let expected = if header.producer_epoch > producer.epoch {
            Sequence(0)
        } else {
            if producer.is_before_last_marker(header.base_sequence) {
                return Err(AppendError::SequenceReused {
                    producer: header.producer_id,
                    got: header.base_sequence,
                });
            }
            if let Some(mark) = producer.stored(header.base_sequence, header.last_sequence()) {
                return Ok(Verdict::Duplicate(mark));
            }
            match producer.marks().last() {
                Some(mark) => mark.last.next(1),
                // A marker has begun the epoch.
                None if producer.last_marker.is_some() => Sequence(0),
                None => return Ok(Verdict::New),
            }
        };

        if header.base_sequence == expected {
            return Ok(Verdict::New);
        }
        Err(AppendError::OutOfOrderSequence {
            producer: header.producer_id,
            expected,
            got: header.base_sequence,
        })
    }

    /// Records a batch with final offsets. Returns the producer's previous state, for
    /// [`Producers::restore`].
    pub(crate) fn record(&mut self, header: &BatchHeader, now_ms: i64) -> Option<Producer> {
        let previous = self.get(header.producer_id).copied();
        if previous.is_none() {
            self.make_room(now_ms);
        }

        let mut producer = match previous {
            Some(known)
                if known.epoch == header.producer_epoch && !self.is_expired(&known, now_ms) =>
            {
                known
            }
            _ => Producer::new(header.producer_epoch),
        };
        producer.last_seen_ms = now_ms;
        // Only a marker ends a transaction, whatever the epoch.
        producer.in_transaction = is_transactional_data(header)
            || previous.is_some_and(|previous| previous.in_transaction);
        producer.last_marker = previous.and_then(|previous| previous.last_marker);

        if header.base_sequence != Sequence::NONE {
            producer.push(BatchMark {
                first: header.base_sequence,
                last: header.last_sequence(),
                base: header.base_offset,
                last_offset: header.last_offset(),
                timestamp: header.max_timestamp,
            });
        }

        match self.map.get_mut(&header.producer_id) {
            Some(known) => **known = producer,
            None => drop(self.map.insert(header.producer_id, Box::new(producer))),
        }
        previous
    }

    /// Reverts a [`Producers::record`].
    pub(crate) fn restore(&mut self, id: ProducerId, previous: Option<Producer>) {
        match previous {
            Some(previous) => self.map.insert(id, Box::new(previous)),
            None => self.map.remove(&id),
        };
    }

    fn is_expired(&self, producer: &Producer, now_ms: i64) -> bool {
        producer.is_expired(now_ms, self.expiry_ms)
    }

    fn make_room(&mut self, now_ms: i64) {
        if self.map.len() < self.sweep_at {
            return;
        }
        let expiry_ms = self.expiry_ms;
        self.map.retain(|_, p| !p.is_expired(now_ms, expiry_ms));
        if self.map.len() >= PRODUCERS_MAX {
            // After a scan all producers have the same last-seen time, so the offsets decide which
            // was idle longest. The order is total, so the same log always yields the same state.
            let age = |(id, producer): (&ProducerId, &Producer)| {
                let newest = producer.marks().last().map(|mark| mark.last_offset);
                (producer.in_transaction, producer.last_seen_ms, newest, *id)
            };
            let mut ages: Vec<_> = self.iter().map(age).collect();
            let eighth = ages.len() / 8;
            let (_, &mut limit, _) = ages.select_nth_unstable(eighth);
            self.map
                .retain(|id, producer| producer.in_transaction || age((id, producer)) >= limit);
        }
        self.sweep_at = (self.map.len() * 2).clamp(SWEEP_AT_MIN, PRODUCERS_MAX);
    }

    /// Appends the producers section of an index file, sorted by id.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut sorted: Vec<_> = self.map.iter().collect();
        sorted.sort_unstable_by_key(|(id, _)| **id);
        for (id, producer) in sorted {
            out.extend_from_slice(&id.0.to_le_bytes());
            out.extend_from_slice(&producer.epoch.0.to_le_bytes());
            out.extend_from_slice(&producer.last_seen_ms.to_le_bytes());
            out.push(producer.len as u8);
            for mark in producer.marks() {
                out.extend_from_slice(&mark.first.0.to_le_bytes());
                out.extend_from_slice(&mark.last.0.to_le_bytes());
                out.extend_from_slice(&mark.base.0.to_le_bytes());
                out.extend_from_slice(&mark.last_offset.0.to_le_bytes());
                out.extend_from_slice(&mark.timestamp.0.to_le_bytes());
            }
        }
    }

    /// Decodes the producers section of an index file. Returns `None` if malformed.
    pub(crate) fn decode(section: &[u8], expiry_ms: i64) -> Option<Self> {
        let mut producers = Self::new(expiry_ms);
        let mut fields = Fields(section);
        while !fields.0.is_empty() {
            let id = ProducerId(fields.i64()?);
            let mut producer = Producer::new(ProducerEpoch(fields.i16()?));
            producer.last_seen_ms = fields.i64()?;

            let marks = fields.u8()?;
            if usize::from(marks) > MARKS_MAX {
                return None;
            }
            for _ in 0..marks {
                producer.push(BatchMark {
                    first: Sequence(fields.i32()?),
                    last: Sequence(fields.i32()?),
                    base: Offset(fields.i64()?),
                    last_offset: Offset(fields.i64()?),
                    timestamp: TimestampMs(fields.i64()?),
                });
            }

            producers.map.insert(id, Box::new(producer));
            if producers.map.len() > PRODUCERS_MAX {
                return None;
            }
        }

        producers.sweep_at = (producers.map.len() * 2).clamp(SWEEP_AT_MIN, PRODUCERS_MAX);
        Some(producers)
    }
}

#[cfg(test)]
mod tests;
