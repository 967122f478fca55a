//! Limits the connections that have not logged in.
//!
//! Silent connections could otherwise fill a listener and keep real clients out. Each new
//! connection joins a queue, and leaves it at its login. At the limit, the oldest connection in the
//! queues is evicted.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::{CertificateSubject, CertifiedName, FileLimit};

/// A connection's entry among the connections that have not logged in, of which the oldest is
/// closed when there are too many.
///
/// The protocol drops this value once the client has logged in, or at once if no login is needed.
/// Eviction drops the handler's future, and never happens after the handler has dropped this value.
#[derive(Debug, Default)]
pub struct PendingLogin {
    /// The time spent on the PROXY header and the TLS handshake, which counts against the login
    /// timeout.
    pub elapsed: Duration,
    /// The mapped subject of the verified client certificate, the identity of the pre-shared key,
    /// or the name from the PROXY header. Empty if no mapping rule matched, or the header has none.
    pub certificate_user: Option<String>,
    /// The names in the client certificate, whether or not they decide the user.
    pub certificate: Option<Box<CertificateSubject>>,
    /// The names by which the connection can be revoked: those of its client certificate, and the
    /// name from the PROXY header.
    pub certificate_names: Vec<CertifiedName>,
    /// True if session tickets have followed a TLS 1.3 handshake. A client reads them only with the
    /// protocol's first answer.
    pub has_tls13_tickets: bool,
    /// The port of the listener that accepted the connection.
    pub listener_port: u16,
    /// `None` on a listener without a limit.
    _place: Option<Arc<PendingEntry>>,
}

/// The limit on connections that have not logged in, over all listeners that share it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct PendingLimit {
    max: usize,
    queues: Arc<Mutex<Queues>>,
}

/// One listener's part of a [`PendingLimit`].
#[derive(Debug)]
pub(crate) struct PendingQueue {
    limit: PendingLimit,
    index: usize,
}

/// The signal that tells a connection's task to close the connection.
pub(crate) struct Eviction {
    evicted: oneshot::Receiver<()>,
    place: Weak<PendingEntry>,
}

#[derive(Debug, Default)]
struct Queues {
    /// The connections of each listener, keyed by an arrival number that all listeners share.
    by_listener: Vec<BTreeMap<u64, oneshot::Sender<()>>>,
    arrivals: u64,
}

/// A guard that removes its entry from [`Queues`] on drop.
#[derive(Debug)]
struct PendingEntry {
    queues: Arc<Mutex<Queues>>,
    index: usize,
    arrival: u64,
}

// === impl PendingLimit ===

impl PendingLimit {
    /// Creates a limit of `max` connections.
    pub fn new(max: usize) -> Self {
        Self {
            max,
            queues: Arc::default(),
        }
    }

    pub(crate) fn add_listener(&self) -> PendingQueue {
        let mut queues = self.queues.lock();
        queues.by_listener.push(BTreeMap::new());
        PendingQueue {
            limit: self.clone(),
            index: queues.by_listener.len() - 1,
        }
    }
}

// === impl PendingQueue ===

impl PendingQueue {
    /// Adds a connection. At the limit, first evicts the oldest connection of any listener.
    pub(crate) fn push(&self) -> (PendingLogin, Eviction) {
        let (evict, evicted) = oneshot::channel();
        let mut queues = self.limit.queues.lock();
        if queues.len() >= self.limit.max
            && let Some(index) = queues.listener_of_oldest(|_| true)
        {
            queues.evict_oldest(index);
        }

        queues.arrivals += 1;
        let arrival = queues.arrivals;
        queues.by_listener[self.index].insert(arrival, evict);
        drop(queues);

        let place = Arc::new(PendingEntry {
            queues: self.limit.queues.clone(),
            index: self.index,
            arrival,
        });
        let eviction = Eviction {
            evicted,
            place: Arc::downgrade(&place),
        };
        let login = PendingLogin {
            _place: Some(place),
            ..PendingLogin::default()
        };
        (login, eviction)
    }

    /// Evicts this listener's oldest connection; `false` if all have logged in.
    pub(crate) fn evict_oldest(&self) -> bool {
        self.limit.queues.lock().evict_oldest(self.index)
    }

    /// Lets [`Self::evict_oldest_within`] evict this listener's connections for `files`.
    pub(crate) fn count_against(&self, files: &FileLimit) {
        files.add_pending_queue(self.index);
    }

    /// Evicts the oldest connection that counts against `files`; `false` if all have logged in.
    pub(crate) fn evict_oldest_within(&self, files: &FileLimit) -> bool {
        let mut queues = self.limit.queues.lock();
        let index = queues.listener_of_oldest(|index| files.covers(index));
        index.is_some_and(|index| queues.evict_oldest(index))
    }
}

// === impl Queues ===

impl Queues {
    fn len(&self) -> usize {
        self.by_listener.iter().map(BTreeMap::len).sum()
    }

    fn listener_of_oldest(&self, is_eligible: impl Fn(usize) -> bool) -> Option<usize> {
        self.by_listener
            .iter()
            .enumerate()
            .filter(|(index, _)| is_eligible(*index))
            .filter_map(|(index, queue)| Some((queue.keys().next()?, index)))
            .min()
            .map(|(_, index)| index)
    }

    fn evict_oldest(&mut self, index: usize) -> bool {
        let oldest = self.by_listener[index].pop_first();
        // The send may fail, because the connection's task may already be ending.
        oldest.map(|(_, evict)| evict.send(())).is_some()
    }
}

// === impl Eviction ===

impl Eviction {
    /// Completes if the connection is evicted while it is still pending, and otherwise never.
    pub(crate) async fn evicted(self) {
        // The client may have logged in on another thread just as its connection was chosen.
        let is_evicted = self.evicted.await.is_ok() && self.place.strong_count() > 0;
        drop(self.place);
        if !is_evicted {
            std::future::pending().await
        }
    }
}

// === impl PendingEntry ===

impl Drop for PendingEntry {
    fn drop(&mut self) {
        self.queues.lock().by_listener[self.index].remove(&self.arrival);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    fn is_evicted(eviction: Eviction) -> bool {
        let mut context = Context::from_waker(Waker::noop());
        pin!(eviction.evicted()).poll(&mut context).is_ready()
    }

    #[test]
    fn the_oldest_of_all_listeners_is_evicted() {
        let limit = PendingLimit::new(2);
        let (kafka, mqtt) = (limit.add_listener(), limit.add_listener());
        let (_first, first) = mqtt.push();
        let (_second, second) = kafka.push();
        let (_third, third) = kafka.push();
        assert_eq!([first, second, third].map(is_evicted), [true, false, false]);
    }

    #[test]
    fn a_file_limit_evicts_only_connections_that_count_against_it() {
        let limit = PendingLimit::new(10);
        let clients = FileLimit::new(2);
        let devices = clients.part(1);
        let [admin, kafka, mqtt] = [(); 3].map(|()| limit.add_listener());
        kafka.count_against(&clients);
        mqtt.count_against(&devices);
        let pending = [admin.push(), kafka.push(), mqtt.push()];
        assert!(mqtt.evict_oldest_within(&devices));
        assert!(!mqtt.evict_oldest_within(&devices));
        assert!(kafka.evict_oldest_within(&clients));
        assert!(!kafka.evict_oldest_within(&clients));
        let evicted = pending.map(|(_login, eviction)| is_evicted(eviction));
        assert_eq!(evicted, [false, true, true]);
    }

    #[test]
    fn a_login_frees_its_place() {
        let queue = PendingLimit::new(2).add_listener();
        let (_first, first) = queue.push();
        for _ in 0..3 {
            drop(queue.push());
        }
        assert!(!is_evicted(first));
    }

    #[test]
    fn a_login_wins_over_an_eviction_that_was_not_yet_seen() {
        let queue = PendingLimit::new(1).add_listener();
        let (login, eviction) = queue.push();
        assert!(queue.evict_oldest());
        drop(login);
        assert!(!is_evicted(eviction));
        assert!(!queue.evict_oldest());
    }
}
