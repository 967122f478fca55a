//! Deduplicates QoS 2 publishes, by tracking the newest owner epoch and the last sequences of each
//! session.
//!
//! The sequence keeps counting when the epoch rises, because a session's new owner repeats the
//! appends that the old owner had begun, and no record may be stored twice.
//!
//! A persistent session may repeat a publish at any time in its lifetime, which each reconnect
//! extends. So the state of a persistent session does not expire, and is evicted only at
//! [`SESSIONS_MAX`]. Transient sessions ([`Qos2Id::transient_session`]) expire, and are evicted
//! first.

use std::{
    collections::{HashMap, VecDeque},
    ops::Range,
};

use mainstem_record::{Offset, fields::Fields};

use crate::{error::AppendError, partition::append::Qos2Id};

/// The most sequences that are tracked per session.
pub(crate) const SEQUENCES_MAX: usize = 128;

/// The most sessions that a partition tracks. Beyond this, the longest idle sessions are evicted.
pub(crate) const SESSIONS_MAX: usize = 65_536;

/// The fewest sessions that remain after an eviction.
const SESSIONS_KEPT_MIN: usize = SESSIONS_MAX - SESSIONS_MAX / 8;

/// The largest encoded size of a session.
pub(crate) const SESSION_BYTES_MAX: usize = 16 + 4 + 8 + 1 + SEQUENCES_MAX * 8;

/// The number of sessions from which expired ones are swept.
const SWEEP_AT_MIN: usize = 256;

/// The offset bound when the real bound is unknown. Only a leader records bounds, and no file
/// stores any.
const UNKNOWN: Offset = Offset(i64::MAX);

#[derive(Debug, Clone)]
struct Session {
    epoch: u32,
    last_seen_ms: i64,
    /// The partition-wide number of the session's last publish in this process. Orders sessions
    /// with equal times.
    place: u64,
    /// An exclusive upper bound on the offsets of the session's records.
    below: Offset,
    /// The session's recent sequences, oldest first.
    seen: VecDeque<u64>,
}

/// The QoS 2 sessions of one partition.
#[derive(Debug, Clone)]
pub(crate) struct Qos2 {
    map: HashMap<[u8; 16], Session>,
    /// The number of publishes recorded since the process began.
    places: u64,
    /// The expiry of transient sessions.
    expiry_ms: i64,
    /// The wall time that clock steps have skipped, which is added to the expiry.
    pub(super) skipped_ms: i64,
    sweep_at: usize,
    /// The records of evicted sessions are below this offset.
    evicted_below: Offset,
}

/// The data that [`Qos2::restore`] needs to revert a publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Qos2Undo {
    session: [u8; 16],
    /// The session's previous epoch, last-seen time and publish number. `None` if the session was
    /// unknown.
    previous: Option<(u32, i64, u64)>,
    /// The sequence that was evicted to make room.
    evicted: Option<u64>,
}

// === impl Session ===

impl Session {
    fn is_expired(&self, id: &[u8; 16], now_ms: i64, expiry_ms: i64) -> bool {
        Qos2Id::is_transient(id) && now_ms.saturating_sub(self.last_seen_ms) > expiry_ms
    }
}

/// Compares only the fields that are stored in a file.
impl PartialEq for Session {
    fn eq(&self, other: &Self) -> bool {
        let told = |session: &Self| (session.epoch, session.last_seen_ms);
        told(self) == told(other) && self.seen == other.seen
    }
}

impl Eq for Session {}

// === impl Qos2 ===

/// Compares only the expiry and the stored fields of the sessions.
impl PartialEq for Qos2 {
    fn eq(&self, other: &Self) -> bool {
        self.map == other.map && self.expiry_ms == other.expiry_ms
    }
}

impl Eq for Qos2 {}

impl Qos2 {
    pub(crate) fn new(expiry_ms: i64) -> Self {
        Self {
            map: HashMap::new(),
            places: 0,
            expiry_ms,
            skipped_ms: 0,
            sweep_at: SWEEP_AT_MIN,
            evicted_below: Offset::ZERO,
        }
    }

    pub(crate) fn expiry_ms(&self) -> i64 {
        self.expiry_ms
    }

    /// Returns the number of tracked sessions.
    pub(crate) fn len(&self) -> usize {
        self.map.len()
    }

    fn wall_expiry_ms(&self) -> i64 {
        self.expiry_ms.saturating_add(self.skipped_ms)
    }

    /// Returns true if a session may have been evicted. Persistent sessions are evicted last and do
    /// not expire, so after one was evicted, the result stays true.
    pub(crate) fn may_have_evicted(&self) -> bool {
        self.map.len() >= SESSIONS_KEPT_MIN
    }

    /// Returns true if an evicted session may have a record in `tail`, which extends to the log
    /// end.
    pub(crate) fn may_have_forgotten(&mut self, tail: Range<Offset>) -> bool {
        // The bound is stored, so that a search up to here suffices however much the log grows.
        self.evicted_below = self.evicted_below.min(tail.end);
        self.may_have_evicted() && tail.start < self.evicted_below
    }

    /// Returns an approximate upper bound on the memory use in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.map.len() * (size_of::<Session>() + SEQUENCES_MAX * size_of::<u64>())
    }

    /// Returns true if the publish was already appended. Fails if the owner epoch is stale.
    pub(crate) fn check(&self, id: &Qos2Id, now_ms: i64) -> Result<bool, AppendError> {
        match self.map.get(&id.session) {
            Some(session) if !session.is_expired(&id.session, now_ms, self.wall_expiry_ms()) => {
                if id.epoch < session.epoch {
                    return Err(AppendError::InvalidProducerEpoch);
                }
                Ok(session.seen.iter().rev().any(|seen| *seen == id.sequence))
            }
            _ => Ok(false),
        }
    }

    /// Records a publish whose offset is unknown.
    pub(crate) fn record(&mut self, id: &Qos2Id, now_ms: i64) -> Qos2Undo {
        self.record_below(id, now_ms, UNKNOWN)
    }

    /// Like [`Qos2::record`], for a publish after which the log ends at `end`.
    pub(crate) fn record_below(&mut self, id: &Qos2Id, now_ms: i64, end: Offset) -> Qos2Undo {
        if !self.map.contains_key(&id.session) {
            self.make_room(now_ms);
        }

        self.evicted_below = self.evicted_below.min(end);
        self.places += 1;

        let mut previous = None;
        let session = self
            .map
            .entry(id.session)
            .and_modify(|known| previous = Some((known.epoch, known.last_seen_ms, known.place)))
            .or_insert_with(|| Session {
                epoch: id.epoch,
                last_seen_ms: now_ms,
                place: 0,
                below: end,
                seen: VecDeque::new(),
            });

        session.epoch = session.epoch.max(id.epoch);
        session.last_seen_ms = now_ms;
        session.place = self.places;
        session.below = end;
        session.seen.push_back(id.sequence);

        let evicted = if session.seen.len() > SEQUENCES_MAX {
            session.seen.pop_front()
        } else {
            None
        };
        Qos2Undo {
            session: id.session,
            previous,
            evicted,
        }
    }

    /// Reverts the session's newest [`Qos2::record`].
    pub(crate) fn restore(&mut self, undo: Qos2Undo) {
        let Some((epoch, last_seen_ms, place)) = undo.previous else {
            self.map.remove(&undo.session);
            return;
        };
        if let Some(session) = self.map.get_mut(&undo.session) {
            session.epoch = epoch;
            session.last_seen_ms = last_seen_ms;
            session.place = place;
            session.seen.pop_back();
            if let Some(evicted) = undo.evicted {
                session.seen.push_front(evicted);
            }
        }
    }

    fn make_room(&mut self, now_ms: i64) {
        if self.map.len() < self.sweep_at {
            return;
        }

        let expiry_ms = self.wall_expiry_ms();
        self.map
            .retain(|id, session| !session.is_expired(id, now_ms, expiry_ms));

        if self.map.len() >= SESSIONS_MAX {
            // After a scan all sessions have the same last-seen time, so the publish order decides
            // which was idle longest. The order is total, so the same log always yields the same
            // state.
            let age = |(id, session): (&[u8; 16], &Session)| {
                (
                    !Qos2Id::is_transient(id),
                    session.last_seen_ms,
                    session.place,
                    *id,
                )
            };

            let mut ages: Vec<_> = self.map.iter().map(age).collect();
            let transient = ages
                .iter()
                .filter(|(is_persistent, ..)| !is_persistent)
                .count();
            // Persistent sessions are evicted only if almost no transient sessions are left to
            // evict.
            let evicted = transient.clamp(ages.len() / 64, ages.len() / 8);
            let (_, &mut limit, _) = ages.select_nth_unstable(evicted);

            self.evicted_below = self
                .map
                .iter()
                .filter(|entry| age(*entry) < limit)
                .map(|(_, session)| session.below)
                .fold(self.evicted_below, Offset::max);
            self.map.retain(|id, session| age((id, session)) >= limit);
        }

        self.sweep_at = (self.map.len() * 2).clamp(SWEEP_AT_MIN, SESSIONS_MAX);
    }

    /// Appends the QoS 2 section of an index file, sorted by session id.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        let mut sorted: Vec<_> = self.map.iter().collect();
        sorted.sort_unstable_by_key(|(id, _)| **id);
        for (id, session) in sorted {
            out.extend_from_slice(id);
            out.extend_from_slice(&session.epoch.to_le_bytes());
            out.extend_from_slice(&session.last_seen_ms.to_le_bytes());
            out.push(session.seen.len() as u8);
            for sequence in &session.seen {
                out.extend_from_slice(&sequence.to_le_bytes());
            }
        }
    }

    /// Decodes the QoS 2 section of an index file. Returns `None` if malformed.
    pub(crate) fn decode(section: &[u8], expiry_ms: i64) -> Option<Self> {
        let mut qos2 = Self::new(expiry_ms);
        qos2.evicted_below = UNKNOWN;

        let mut fields = Fields(section);
        while !fields.0.is_empty() {
            let id = fields.take::<16>()?;
            let epoch = fields.u32()?;
            let last_seen_ms = fields.i64()?;
            let count = fields.u8()?;
            if usize::from(count) > SEQUENCES_MAX {
                return None;
            }
            let seen = (0..count)
                .map(|_| fields.u64())
                .collect::<Option<VecDeque<u64>>>()?;

            qos2.map.insert(
                id,
                Session {
                    epoch,
                    last_seen_ms,
                    place: 0,
                    below: UNKNOWN,
                    seen,
                },
            );
            if qos2.map.len() > SESSIONS_MAX {
                return None;
            }
        }

        qos2.sweep_at = (qos2.map.len() * 2).clamp(SWEEP_AT_MIN, SESSIONS_MAX);
        Some(qos2)
    }
}

const _: () = assert!(SEQUENCES_MAX <= u8::MAX as usize);

#[cfg(test)]
mod tests {
    use super::*;

    fn id(epoch: u32, sequence: u64) -> Qos2Id {
        Qos2Id {
            session: [9; 16],
            epoch,
            sequence,
        }
    }

    #[test]
    fn sequence_is_seen_across_epochs_and_older_epochs_are_refused() {
        let mut qos2 = Qos2::new(1000);
        assert_eq!(qos2.check(&id(3, 10), 0), Ok(false));
        qos2.record(&id(3, 10), 0);
        assert_eq!(qos2.check(&id(3, 10), 0), Ok(true));
        assert_eq!(qos2.check(&id(4, 10), 0), Ok(true));
        assert_eq!(
            qos2.check(&id(2, 11), 0),
            Err(AppendError::InvalidProducerEpoch)
        );
    }

    #[test]
    fn only_transient_sessions_expire_also_across_an_index_file() {
        let transient = Qos2Id {
            session: Qos2Id::transient_session([9; 16]),
            ..id(1, 10)
        };
        let mut qos2 = Qos2::new(1000);
        qos2.record(&id(1, 10), 0);
        qos2.record(&transient, 0);
        let mut section = Vec::new();
        qos2.encode(&mut section);
        let qos2 = Qos2::decode(&section, 1000).expect("decoded");
        assert_eq!(qos2.check(&transient, 1000), Ok(true));
        assert_eq!(qos2.check(&transient, 1001), Ok(false));
        assert_eq!(qos2.check(&id(2, 10), i64::MAX), Ok(true));
    }

    #[test]
    fn any_number_of_transient_sessions_leaves_a_persistent_one_alone() {
        let mut qos2 = Qos2::new(1000);
        qos2.record(&id(1, 10), 0);
        for number in 0..2 * SESSIONS_MAX as u128 {
            let session = Qos2Id::transient_session(number.to_be_bytes());
            qos2.record(
                &Qos2Id {
                    session,
                    ..id(1, 0)
                },
                5000,
            );
        }
        assert!(qos2.len() <= SESSIONS_MAX);
        assert_eq!(qos2.check(&id(2, 10), 5000), Ok(true));
    }

    #[test]
    fn where_all_were_seen_at_one_time_the_first_to_publish_go() {
        let mut qos2 = Qos2::new(i64::MAX);
        let session = |number: u32| Qos2Id {
            session: u128::from(number).to_be_bytes(),
            epoch: 1,
            sequence: 7,
        };
        let all = SESSIONS_MAX as u32;
        for number in 0..all {
            qos2.record(&session(number), 5);
        }
        // Seen again, it is not the first any more.
        qos2.record(&session(0), 5);
        qos2.record(&session(all), 5);
        assert!(qos2.may_have_evicted());
        let gone = all / 64;
        for number in 0..=all {
            let stays = number == 0 || number > gone;
            let known = qos2.map.contains_key(&session(number).session);
            assert_eq!(known, stays, "{number}");
        }
    }

    #[test]
    fn search_must_reach_past_the_records_of_evicted_sessions() {
        let mut qos2 = Qos2::new(i64::MAX);
        let all = SESSIONS_MAX as i64;
        for offset in 0..=all {
            assert!(!qos2.may_have_forgotten(Offset::ZERO..Offset(offset)));
            let publish = Qos2Id {
                session: i128::from(offset).to_be_bytes(),
                ..id(1, 0)
            };
            qos2.record_below(&publish, 5, Offset(offset + 1));
        }
        let (gone, end) = (all / 64, Offset(all + 1));
        assert!(qos2.may_have_forgotten(Offset(gone - 1)..end));
        assert!(!qos2.may_have_forgotten(Offset(gone)..end));

        // A file has no offsets, so the search must reach the end at which the log was first asked.
        let mut section = Vec::new();
        qos2.encode(&mut section);
        let mut qos2 = Qos2::decode(&section, i64::MAX).expect("decoded");
        assert!(qos2.may_have_forgotten(Offset(all)..end));
        assert!(!qos2.may_have_forgotten(end..end.next()));
    }

    #[test]
    fn restore_takes_records_back_in_reverse_order() {
        let mut qos2 = Qos2::new(1000);
        for sequence in 0..SEQUENCES_MAX as u64 {
            qos2.record(&id(1, sequence), 3);
        }
        let before = qos2.clone();
        let undos = [qos2.record(&id(2, 500), 4), qos2.record(&id(2, 501), 5)];
        assert_eq!(qos2.check(&id(2, 0), 5), Ok(false));
        for undo in undos.into_iter().rev() {
            qos2.restore(undo);
        }
        assert_eq!(qos2, before);
        let mut section = Vec::new();
        qos2.encode(&mut section);
        assert_eq!(Qos2::decode(&section, 1000), Some(before));
    }
}
