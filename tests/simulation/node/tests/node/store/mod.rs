//! An object store that all nodes share, with the faults of a real one.
//!
//! A write or a delete that was sent takes effect at its own time, whether or not its caller is still
//! running. Everything is drawn from the seed.

mod client;
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::Clock as _;
use mainstem_simulation::{Dice, HostId, World};
use mainstem_tier::{Store, StoreError};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use self::client::Client;

/// The only object that may be overwritten.
pub(crate) const MARKER: &str = "store.json";
/// The longest that a request or a reply travels, unless the store is slow.
const LATENCY_MAX: Duration = Duration::from_millis(15);
/// The same while it is slow: longer than a Fetch waits.
const SLOW_LATENCY_MAX: Duration = Duration::from_millis(700);
/// The longest that a write or a delete takes effect after it was reported as failed.
pub(crate) const LATE_MAX: Duration = Duration::from_secs(12);

/// A fault that lasts for a while.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outage {
    /// Every request fails.
    Down,
    /// Requests are held, and served when the outage ends.
    Hang,
    /// Writes fail.
    Full,
    Slow,
}

/// How often in ten thousand a single request goes wrong.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Chances {
    /// It fails without effect.
    pub(crate) failure: u16,
    /// A write or a delete takes effect, and is reported as failed.
    pub(crate) lost_reply: u16,
    /// A write or a delete is reported as failed, and takes effect within [`LATE_MAX`].
    pub(crate) late: u16,
    /// A write stores a flipped bit, and is reported as successful.
    pub(crate) corrupt_write: u16,
    /// A read returns a flipped bit; once for a host and a key, since twice means damage.
    pub(crate) corrupt_read: u16,
}

/// A write or a delete, as it is sent.
#[derive(Debug, Clone, Default)]
pub(crate) struct Change {
    pub(crate) host: u16,
    pub(crate) key: String,
    pub(crate) is_delete: bool,
}

/// An object.
#[derive(Debug, Clone)]
pub(crate) struct Stored {
    pub(crate) bytes: Bytes,
    /// When it appeared.
    pub(crate) since: Duration,
    /// The write has stored other bytes than were sent.
    pub(crate) is_corrupt: bool,
}

/// The store. Clones are the same store.
#[derive(Clone)]
pub(crate) struct SimStore {
    world: World,
    state: Arc<Mutex<State>>,
    changes: watch::Sender<Change>,
}

struct State {
    dice: Dice,
    objects: BTreeMap<String, Stored>,
    /// Writes, and as `None` deletes, that have yet to take effect: by time, then as they were sent.
    in_flight: BTreeMap<(Duration, u64), (String, Option<Stored>)>,
    sent: u64,
    /// How many of those have taken effect.
    version: u64,
    /// Each with the host that it is limited to, and its end.
    outages: Vec<(Outage, Option<HostId>, Duration)>,
    chances: Chances,
    /// Every key for which a write was sent.
    written: BTreeSet<String>,
    misread: BTreeSet<(HostId, String)>,
    counts: BTreeMap<&'static str, u64>,
}

// === impl Outage ===

impl Outage {
    pub(crate) const ALL: [Self; 4] = [Self::Down, Self::Hang, Self::Full, Self::Slow];
}

// === impl SimStore ===

impl SimStore {
    /// An empty store without faults.
    pub(crate) fn new(world: &World) -> Self {
        let state = State {
            dice: world.dice(8000),
            objects: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            version: 0,
            outages: Vec::new(),
            chances: Chances::default(),
            written: BTreeSet::new(),
            misread: BTreeSet::new(),
            counts: BTreeMap::new(),
        };
        Self {
            world: world.clone(),
            state: Arc::new(Mutex::new(state)),
            changes: watch::Sender::default(),
        }
    }

    /// The store as a host reaches it.
    pub(crate) fn client(&self, host: HostId) -> Arc<dyn Store> {
        Arc::new(Client::new(self.clone(), Some(host)))
    }

    /// The store for checks: without latency, faults or counts.
    pub(crate) fn inspector(&self) -> Arc<dyn Store> {
        Arc::new(Client::new(self.clone(), None))
    }

    /// Begins an outage, for one host or for all.
    pub(crate) fn begin(&self, outage: Outage, host: Option<HostId>, lasts: Duration) {
        self.trace(format_args!("{outage:?} for {host:?}, {lasts:?}"));
        let ends = self.now() + lasts;
        self.state().outages.push((outage, host, ends));
    }

    pub(crate) fn set_chances(&self, chances: Chances) {
        self.state().chances = chances;
    }

    /// The newest write or delete that was sent. A receiver wakes before it takes effect.
    pub(crate) fn changes(&self) -> watch::Receiver<Change> {
        self.changes.subscribe()
    }

    /// A number that grows whenever the objects change.
    pub(crate) fn version(&self) -> u64 {
        self.state().version
    }

    /// Whether everything that was sent has taken effect.
    pub(crate) fn is_idle(&self) -> bool {
        self.state().in_flight.is_empty()
    }

    pub(crate) fn object(&self, key: &str) -> Option<Stored> {
        self.state().objects.get(key).cloned()
    }

    /// Flips a bit of an object that was stored intact: bit rot.
    pub(crate) fn rot(&self, key: &str, at: u64) {
        self.trace(format_args!("{key} rots at {at}"));
        let mut state = self.state();
        let stored = state.objects.get_mut(key).expect("the object exists");
        let mut bytes = stored.bytes.to_vec();
        bytes[at as usize] ^= 1 << (at % 8);
        stored.bytes = bytes.into();
        state.version += 1;
        state.count("bit rot");
    }

    pub(crate) fn keys(&self) -> Vec<String> {
        self.state().objects.keys().cloned().collect()
    }

    /// How often each kind of request and of fault has happened.
    pub(crate) fn counts(&self) -> BTreeMap<&'static str, u64> {
        self.state().counts.clone()
    }

    fn now(&self) -> Duration {
        self.world.clock().now()
    }

    fn trace(&self, what: std::fmt::Arguments<'_>) {
        let now = self.now();
        tracing::info!(?now, "store: {what}");
        self.world.trace().add(now, format_args!("store: {what}"));
    }

    /// The state, after everything that is due has taken effect.
    fn state(&self) -> MutexGuard<'_, State> {
        let now = self.now();
        let mut state = self.state.lock();
        while let Some(due) = state.in_flight.first_entry().filter(|it| it.key().0 <= now) {
            match due.remove() {
                (key, Some(stored)) => state.objects.insert(key, stored),
                (key, None) => state.objects.remove(&key),
            };
            state.version += 1;
        }
        state
    }
}

// === impl State ===

impl State {
    fn count(&mut self, what: &'static str) {
        *self.counts.entry(what).or_default() += 1;
    }

    /// Draws a fault, and counts it if it happens.
    fn happens(&mut self, what: &'static str, per_10_000: u16) -> bool {
        let happens = self.dice.chance(per_10_000);
        if happens {
            self.count(what);
        }
        happens
    }

    /// The end of an outage of this kind that affects the host.
    fn ends(&self, wanted: Outage, host: HostId, now: Duration) -> Option<Duration> {
        let outages = self.outages.iter().filter(|(outage, only, ends)| {
            *outage == wanted && only.is_none_or(|only| only == host) && *ends > now
        });
        outages.map(|(_, _, ends)| *ends).max()
    }

    /// A time of at least a microsecond and at most `max`.
    fn up_to(&mut self, max: Duration) -> Duration {
        Duration::from_micros(1 + self.dice.below(max.as_micros() as u64))
    }

    /// How long a request or a reply of the host travels.
    fn latency(&mut self, host: HostId, now: Duration) -> Duration {
        let held = self.ends(Outage::Hang, host, now).map(|ends| ends - now);
        if held.is_some() {
            self.count("held by a hang");
        }
        let max = match self.ends(Outage::Slow, host, now) {
            Some(_) => SLOW_LATENCY_MAX,
            None => LATENCY_MAX,
        };
        held.unwrap_or_default() + self.up_to(max)
    }

    /// Whether a request is served.
    fn admit(&mut self, host: HostId, now: Duration, writes: bool) -> Result<(), StoreError> {
        let reason = if self.ends(Outage::Down, host, now).is_some() {
            "failed: down"
        } else if writes && self.ends(Outage::Full, host, now).is_some() {
            "failed: full"
        } else if self.dice.chance(self.chances.failure) {
            "failed: by chance"
        } else {
            return Ok(());
        };
        self.count(reason);
        Err(StoreError::Unavailable(reason.to_owned()))
    }

    fn flip_bit(&mut self, bytes: &Bytes) -> Bytes {
        let mut bytes = bytes.to_vec();
        let at = self.dice.index(bytes.len());
        bytes[at] ^= 1 << self.dice.below(8);
        bytes.into()
    }
}
