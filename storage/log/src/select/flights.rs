//! Single-flight loads: a reader that misses a cache waits for the reader that is loading the same
//! thing, and then looks again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_env::Env;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

use super::cache::Scope;

/// The longest wait for another reader's load, so that loads which time out do not add up.
const WAIT_MAX: Duration = Duration::from_secs(3);

type Lock = Arc<tokio::sync::Mutex<()>>;

/// The item that a flight loads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Load {
    /// Any run of the segment.
    Run,
    Directory,
    /// The block at this position of the dictionary.
    Block(u64),
    /// A batch in this group of offsets. The bounds of a batch are unknown before the read.
    Read(i64),
    /// The decoded form of the batch with this base offset.
    Decode(i64),
}

#[derive(Default)]
pub(super) struct Flights(Mutex<BTreeMap<(Scope, Load), Lock>>);

/// The exclusive right to load an item. Released on drop.
pub(super) struct Flight<'a> {
    flights: &'a Flights,
    key: (Scope, Load),
    lock: Option<Lock>,
    guard: Option<OwnedMutexGuard<()>>,
}

impl Flights {
    /// Waits for the earlier loads of the same item. Returns `None` after [`WAIT_MAX`].
    pub(super) async fn enter(&self, env: &Env, scope: Scope, load: Load) -> Option<Flight<'_>> {
        let key = (scope, load);
        let lock = self.0.lock().entry(key).or_default().clone();
        let mut flight = Flight {
            flights: self,
            key,
            guard: lock.clone().try_lock_owned().ok(),
            lock: Some(lock),
        };
        if flight.guard.is_none() {
            let waiting = flight.lock.clone()?.lock_owned();
            flight.guard = Some(env.timeout(WAIT_MAX, waiting).await.ok()?);
        }
        Some(flight)
    }
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        self.guard = None;
        let mut locks = self.flights.0.lock();
        self.lock = None;
        if locks
            .get(&self.key)
            .is_some_and(|lock| Arc::strong_count(lock) == 1)
        {
            locks.remove(&self.key);
        }
    }
}
