//! The packet ids and deadlines of the publishes that wait for an acknowledgement. This module does
//! no I/O.
//!
//! On a slow line a message can spend minutes in buffers that the link cannot see. So a deadline
//! begins only with proof that the remote has read the message: an answer to a later publish or a
//! later ping.
//!
//! A new connection publishes the unacknowledged messages as new messages. At QoS 2 the remote's
//! session may still hold packet ids of the previous connection, and would mistake a new message
//! under such an id for a duplicate. So these ids rise from 1 and restart only when none is in
//! flight, and a new connection first releases all QoS 2 ids.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::RangeInclusive,
    time::Duration,
};

use mainstem_mqtt::codec::AckKind;

use super::{aliases::Definition, throttle::Sample, window::Attempt};

/// The packet ids of QoS 2, and those of QoS 1.
pub(super) const EXACT_IDS: RangeInclusive<u16> = 1..=1024;
const PLAIN_IDS: RangeInclusive<u16> = 1025..=65_000;
/// The packet ids from here on are for subscriptions and the state topic.
pub(super) const FIRST_SETUP_ID: u16 = 65_001;
/// The most ids of unanswered publishes. A connection never reuses such an id.
const ABANDONED_MAX: usize = 40_000;
/// The time that an acknowledgement may take after the acknowledgement of a later publish.
const OVERTAKEN_WAIT: Duration = Duration::from_secs(2);
/// The time that an acknowledgement may take after the answer to a ping, if no other has come since.
const READ_WAIT: Duration = Duration::from_secs(8);
/// Both waits double when an acknowledgement comes too late, up to this factor.
const PATIENCE_MAX: u32 = 8;
/// A ping follows a publish after this long without an acknowledgement.
const PING_AFTER: Duration = Duration::from_secs(2);

pub(super) struct Flight {
    pub(super) id: u16,
    pub(super) attempt: Attempt,
    /// The acknowledgement that is due.
    pub(super) awaits: AckKind,
    pub(super) sample: Sample,
    pub(super) alias: Option<Definition>,
    pub(super) bytes: usize,
}

struct Waiting {
    flight: Flight,
    overtaken_at: Option<Duration>,
    /// The time at which a later ping was answered.
    read_at: Option<Duration>,
}

pub(super) struct Flights {
    /// The flights, by position in the stream to the remote.
    waiting: BTreeMap<u64, Waiting>,
    places: BTreeMap<u16, u64>,
    next_place: u64,
    is_exact: bool,
    next_id: u16,
    abandoned: BTreeSet<u16>,
    /// The stream position of each unanswered ping.
    pings: VecDeque<u64>,
    acknowledged_at: Duration,
    /// The time since which the connection has read without a pause.
    listens_since: Duration,
    patience: u32,
}

impl Flights {
    pub(super) fn new(is_exact: bool) -> Self {
        Self {
            waiting: BTreeMap::new(),
            places: BTreeMap::new(),
            next_place: 0,
            is_exact,
            next_id: *if is_exact { EXACT_IDS } else { PLAIN_IDS }.start(),
            abandoned: BTreeSet::new(),
            pings: VecDeque::new(),
            acknowledged_at: Duration::ZERO,
            listens_since: Duration::ZERO,
            patience: 1,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.waiting.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Flight> {
        self.waiting.values().map(|waiting| &waiting.flight)
    }

    /// Returns the oldest publish and the time at which the line became free for that publish.
    /// Returns `None` if the remote has provably read the publish.
    pub(super) fn oldest_unread(&self) -> Option<(&Flight, Duration)> {
        let (_, oldest) = self.waiting.first_key_value()?;
        let since = oldest.flight.sample.sent_at.max(self.acknowledged_at);
        let is_read = oldest.read_at.or(oldest.overtaken_at).is_some();
        (!is_read).then_some((&oldest.flight, since))
    }

    /// Returns the packet id of the next publish, or `None` while the QoS 2 ids are used up.
    pub(super) fn free_id(&self) -> Option<u16> {
        if self.is_exact {
            let first = self.waiting.is_empty().then_some(*EXACT_IDS.start());
            return Some(self.next_id)
                .filter(|id| EXACT_IDS.contains(id))
                .or(first);
        }
        let mut ids = (self.next_id..=*PLAIN_IDS.end()).chain(PLAIN_IDS);
        ids.find(|id| !self.places.contains_key(id) && !self.abandoned.contains(id))
    }

    /// Adds a publish under [`Flights::free_id`], or the release that follows a PUBREC.
    pub(super) fn add(&mut self, flight: Flight) {
        if flight.awaits != AckKind::PubComp {
            self.next_id = flight.id + 1;
        }
        self.places.insert(flight.id, self.next_place);
        let waiting = Waiting {
            flight,
            overtaken_at: None,
            read_at: None,
        };
        self.waiting.insert(self.next_place, waiting);
        self.next_place += 1;
    }

    /// Ends the flight that waits for this acknowledgement, if one does.
    pub(super) fn answer(&mut self, id: u16, kind: AckKind, now: Duration) -> Option<Flight> {
        let place = *self.places.get(&id)?;
        if self.waiting.get(&place)?.flight.awaits != kind {
            return None;
        }
        self.places.remove(&id);
        self.acknowledged_at = now;
        if self.is_exact {
            // PUBREC and PUBCOMP are not ordered relative to each other.
            let earlier = self.waiting.range_mut(..place);
            for (_, waiting) in earlier.filter(|(_, waiting)| waiting.flight.awaits == kind) {
                waiting.overtaken_at.get_or_insert(now);
            }
        } else {
            let earlier = self.waiting.range_mut(..place).rev();
            for (_, waiting) in earlier.take_while(|(_, waiting)| waiting.overtaken_at.is_none()) {
                waiting.overtaken_at = Some(now);
            }
        }
        self.waiting.remove(&place).map(|waiting| waiting.flight)
    }

    /// Returns whether `id` was abandoned. In that case the deadline was too short, and later
    /// deadlines are extended.
    pub(super) fn answer_late(&mut self, id: u16) -> bool {
        let is_being_released = self.is_exact && self.places.contains_key(&id);
        let was_abandoned = is_being_released || self.abandoned.remove(&id);
        if was_abandoned {
            self.patience = PATIENCE_MAX.min(self.patience * 2);
        }
        was_abandoned
    }

    pub(super) fn ping(&mut self) {
        self.pings.push_back(self.next_place);
    }

    pub(super) fn pong(&mut self, now: Duration) {
        let place = self.pings.pop_front().unwrap_or(0);
        for (_, waiting) in self.waiting.range_mut(..place) {
            waiting.read_at.get_or_insert(now);
        }
    }

    /// Records that the connection did not read until `now`, and so could not receive an
    /// acknowledgement.
    pub(super) fn note_read_pause(&mut self, now: Duration) {
        self.listens_since = now;
    }

    /// Returns the time for a ping that tests whether the remote has read the oldest publish.
    pub(super) fn ping_at(&self) -> Option<Duration> {
        let (_, oldest) = self.waiting.first_key_value()?;
        let since = oldest.flight.sample.sent_at.max(self.acknowledged_at);
        (oldest.read_at.is_none() && self.pings.is_empty()).then_some(since + PING_AFTER)
    }

    /// The deadline of the oldest publish. No other has an earlier one.
    pub(super) fn deadline(&self) -> Option<Duration> {
        let (_, oldest) = self.waiting.first_key_value()?;
        let end = |since: Duration, wait| since.max(self.listens_since) + wait * self.patience;
        let overtaken = oldest.overtaken_at.map(|at| end(at, OVERTAKEN_WAIT));
        let read = oldest
            .read_at
            .map(|at| end(at.max(self.acknowledged_at), READ_WAIT));
        overtaken.into_iter().chain(read).min()
    }

    /// Abandons the oldest publish if the deadline has passed. At QoS 2 the caller releases the
    /// packet id, since the remote may hold the message and would deliver it after later messages.
    pub(super) fn take_overdue(&mut self, now: Duration) -> Option<Flight> {
        self.deadline().filter(|deadline| *deadline <= now)?;
        let (_, Waiting { flight, .. }) = self.waiting.pop_first()?;
        self.places.remove(&flight.id);
        if flight.awaits != AckKind::PubRec {
            self.abandoned.insert(flight.id);
        }
        Some(flight)
    }

    /// Whether the link must reconnect, because too many ids or a QoS 2 release were abandoned.
    pub(super) fn needs_reconnect(&self) -> bool {
        self.abandoned.len() > if self.is_exact { 0 } else { ABANDONED_MAX }
    }
}
