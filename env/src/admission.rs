//! The order in which a node does the costly work for clients that have not logged in, which is
//! their TLS handshakes and password hashes.
//!
//! Devices give up after seconds. Under overload, a queue in order of arrival would therefore serve
//! only clients that are about to leave. An [`AdmissionQueue`] gives its turns by these rules:
//!
//! 1. Work that has begun comes first.
//! 2. The admin listener has a share of the turns, and the other clients have the rest.
//! 3. Within each of those, addresses with a recent failure come last, but keep a share.
//! 4. Among equals the oldest comes first, unless the node is overloaded: the oldest has waited
//!    long, or the one before it has left unserved. Then the newest comes first, and the oldest
//!    keep a share.

use std::{
    collections::{BTreeMap, HashSet},
    net::{IpAddr, Ipv6Addr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;

/// A failure counts for at least this long, and for at most twice as long.
const FAILURE_PERIOD: Duration = Duration::from_secs(30);
/// The maximum number of failed addresses in one period. Reaching it ends the period early.
const FAILED_ADDRESSES_MAX: usize = 50_000;
/// The wait of the oldest entry from which the newest entries are preferred.
const OVERLOAD_WAIT: Duration = Duration::from_millis(500);
/// Every Nth turn goes to the admin listener, even while other clients wait.
const ADMIN_TURN: u64 = 4;
/// Every Nth turn of a share goes to an address with failures, even while others wait.
const SUSPECT_TURN: u64 = 8;
/// Under overload, every Nth turn among equals goes to the oldest.
const OLDEST_TURN: u64 = 8;

/// The claim that a piece of work has to a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AdmissionClass {
    /// The work continues work for which the client has had a turn.
    Begun,
    /// The work is for a client of the admin listener.
    Admin,
    /// The work is for an MQTT or Kafka client.
    Client,
}

/// The state that the queues of one node share: the addresses with recent failures, and the number
/// of running password hashes. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct AdmissionLoad {
    failures: Arc<Mutex<Failures>>,
    hashes: Arc<AtomicUsize>,
}

/// The work that waits for a turn, and its order. The queue does no I/O.
#[derive(Debug)]
pub struct AdmissionQueue<T> {
    /// The record of failures by which the queue orders its entries.
    pub load: AdmissionLoad,
    entries: BTreeMap<u64, T>,
    begun: Arrivals,
    admin: TurnShare,
    clients: TurnShare,
    last_number: u64,
    turns: u64,
}

/// The entries of the admin listener, or of the other listeners.
#[derive(Debug, Default)]
struct TurnShare {
    ordinary: Arrivals,
    /// The entries from addresses with a recent failure.
    suspect: Arrivals,
    turns: u64,
}

/// Entries with an equal claim.
#[derive(Debug, Default)]
struct Arrivals {
    /// The address and the time of each entry, by arrival number.
    waiting: BTreeMap<u64, (IpAddr, Duration)>,
    /// True if the oldest entry has left without a turn, and no oldest entry has had one since. A
    /// flood evicts the oldest connections before they have waited for [`OVERLOAD_WAIT`], and a
    /// turn is wasted on a connection that is evicted next.
    is_losing_oldest: bool,
    turns: u64,
}

/// The addresses that failed in this period and in the one before.
#[derive(Debug, Default)]
struct Failures {
    period_began: Duration,
    current: HashSet<IpAddr>,
    previous: HashSet<IpAddr>,
}

// === impl AdmissionLoad ===

impl AdmissionLoad {
    /// Records a failed login or handshake.
    pub fn note_failure(&self, address: IpAddr, now: Duration) {
        let mut failures = self.failures.lock();
        failures.expire(now);
        failures.current.insert(network_of(address));
    }

    /// Whether `address` has had a recent failure.
    pub fn has_failed(&self, address: IpAddr, now: Duration) -> bool {
        let mut failures = self.failures.lock();
        failures.expire(now);
        let network = network_of(address);
        failures.current.contains(&network) || failures.previous.contains(&network)
    }

    /// Runs `hash`, and meanwhile counts it in [`Self::hashes`].
    pub fn count_hash(&self, hash: impl FnOnce()) {
        self.hashes.fetch_add(1, Relaxed);
        hash();
        self.hashes.fetch_sub(1, Relaxed);
    }

    /// The number of threads that are hashing a password.
    pub fn hashes(&self) -> usize {
        self.hashes.load(Relaxed)
    }
}

// === impl AdmissionQueue ===

impl<T> AdmissionQueue<T> {
    pub fn new(load: AdmissionLoad) -> Self {
        Self {
            load,
            entries: BTreeMap::new(),
            begun: Arrivals::default(),
            admin: TurnShare::default(),
            clients: TurnShare::default(),
            last_number: 0,
            turns: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Adds an entry, and returns its number for [`Self::remove`].
    pub fn push(&mut self, class: AdmissionClass, address: IpAddr, entry: T, now: Duration) -> u64 {
        let arrivals = match (class, self.load.has_failed(address, now)) {
            (AdmissionClass::Begun, _) => &mut self.begun,
            (AdmissionClass::Admin, false) => &mut self.admin.ordinary,
            (AdmissionClass::Admin, true) => &mut self.admin.suspect,
            (AdmissionClass::Client, false) => &mut self.clients.ordinary,
            (AdmissionClass::Client, true) => &mut self.clients.suspect,
        };
        self.last_number += 1;
        arrivals.waiting.insert(self.last_number, (address, now));
        self.entries.insert(self.last_number, entry);
        self.last_number
    }

    /// Removes the entry that has the next turn.
    pub fn pop(&mut self, now: Duration) -> Option<T> {
        if let Some((number, _)) = self.begun.waiting.pop_first() {
            return self.entries.remove(&number);
        }
        let mut shares = [&mut self.clients, &mut self.admin];
        if (self.turns + 1).is_multiple_of(ADMIN_TURN) {
            shares.reverse();
        }
        let number = shares
            .into_iter()
            .find_map(|share| share.pop(&self.load, now))?;
        self.turns += 1;
        self.entries.remove(&number)
    }

    /// Removes an entry, unless it has left the queue already.
    pub fn remove(&mut self, number: u64) -> Option<T> {
        let entry = self.entries.remove(&number)?;
        for arrivals in [
            &mut self.begun,
            &mut self.admin.ordinary,
            &mut self.admin.suspect,
            &mut self.clients.ordinary,
            &mut self.clients.suspect,
        ] {
            arrivals.remove_unserved(number);
        }
        Some(entry)
    }

    /// Makes room in a full queue: removes the newest entry whose claim is weaker than that of a
    /// newcomer with this class and address. Returns `None` if there is no such entry.
    pub fn displace(&mut self, class: AdmissionClass, address: IpAddr, now: Duration) -> Option<T> {
        let weakest_first = [
            &self.clients.suspect,
            &self.admin.suspect,
            &self.clients.ordinary,
        ];
        let weaker = match (class, self.load.has_failed(address, now)) {
            (AdmissionClass::Client, true) => 0,
            (AdmissionClass::Admin, true) => 1,
            (AdmissionClass::Client, false) => 2,
            (AdmissionClass::Admin | AdmissionClass::Begun, _) => 3,
        };
        let mut weaker = weakest_first.iter().take(weaker);
        let newest = *weaker.find_map(|arrivals| arrivals.waiting.keys().next_back())?;
        self.remove(newest)
    }
}

// === impl TurnShare ===

impl TurnShare {
    fn pop(&mut self, load: &AdmissionLoad, now: Duration) -> Option<u64> {
        // A flood is queued before its first failure is known, so entries are classified again.
        while let Some((number, arrival)) = self.ordinary.next(now)
            && load.has_failed(arrival.0, now)
        {
            self.ordinary.waiting.remove(&number);
            self.suspect.waiting.insert(number, arrival);
        }
        let mut both = [&mut self.ordinary, &mut self.suspect];
        if (self.turns + 1).is_multiple_of(SUSPECT_TURN) {
            both.reverse();
        }
        let number = both.into_iter().find_map(|arrivals| arrivals.pop(now))?;
        self.turns += 1;
        Some(number)
    }
}

// === impl Arrivals ===

impl Arrivals {
    /// Returns the entry that has the next turn.
    fn next(&self, now: Duration) -> Option<(u64, (IpAddr, Duration))> {
        let mut next = self.waiting.first_key_value()?;
        let (_, (_, arrived_at)) = next;
        let has_waited_long = now.saturating_sub(*arrived_at) >= OVERLOAD_WAIT;
        let is_overloaded = has_waited_long || self.is_losing_oldest;
        if is_overloaded && !(self.turns + 1).is_multiple_of(OLDEST_TURN) {
            next = self.waiting.last_key_value()?;
        }
        Some((*next.0, *next.1))
    }

    fn pop(&mut self, now: Duration) -> Option<u64> {
        let (number, _) = self.next(now)?;
        if self.is_oldest(number) {
            self.is_losing_oldest = false;
        }

        self.waiting.remove(&number);
        self.turns += 1;
        Some(number)
    }

    /// Removes an entry that leaves without a turn, if the entry is here.
    fn remove_unserved(&mut self, number: u64) {
        if self.is_oldest(number) {
            self.is_losing_oldest = self.waiting.len() > 1;
        }
        self.waiting.remove(&number);
    }

    fn is_oldest(&self, number: u64) -> bool {
        self.waiting.keys().next() == Some(&number)
    }
}

// === impl Failures ===

impl Failures {
    fn expire(&mut self, now: Duration) {
        let age = now.saturating_sub(self.period_began);
        if age >= 2 * FAILURE_PERIOD {
            self.current.clear();
        }
        if age >= FAILURE_PERIOD || self.current.len() >= FAILED_ADDRESSES_MAX {
            self.previous = std::mem::take(&mut self.current);
            self.period_began = now;
        }
    }
}

/// The network by which failures are counted. One IPv6 host usually has a whole /64.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::{AdmissionClass::*, *};

    const GOOD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
    const BAD: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 2));
    const NOW: Duration = Duration::ZERO;

    /// Queues the entries under their indexes. Only then does `BAD` fail.
    fn queue_of(parts: &[&[(AdmissionClass, IpAddr)]]) -> AdmissionQueue<usize> {
        let mut queue = AdmissionQueue::new(AdmissionLoad::default());
        for (index, (class, address)) in parts.concat().into_iter().enumerate() {
            queue.push(class, address, index, NOW);
        }
        queue.load.note_failure(BAD, NOW);
        queue
    }

    fn order(mut queue: AdmissionQueue<usize>, now: Duration) -> Vec<usize> {
        std::iter::from_fn(|| queue.pop(now)).collect()
    }

    #[test]
    fn an_address_that_fails_goes_last_but_is_not_starved() {
        let queue = queue_of(&[&[(Client, BAD); 3], &[(Client, GOOD); 9]]);
        assert_eq!(order(queue, NOW), [3, 4, 5, 6, 7, 8, 9, 0, 10, 11, 1, 2]);
    }

    #[test]
    fn overload_finishes_begun_work_and_then_prefers_the_newest() {
        let queue = queue_of(&[&[(Client, GOOD); 10], &[(Begun, BAD); 2]]);
        let expected = [10, 11, 9, 8, 7, 6, 5, 4, 3, 0, 2, 1];
        assert_eq!(order(queue, OVERLOAD_WAIT), expected);
    }

    #[test]
    fn the_newest_come_first_while_the_oldest_leave_unserved() {
        let mut queue = queue_of(&[&[(Client, GOOD); 12]]);
        assert_eq!(queue.remove(1), Some(0));
        assert_eq!(order(queue, NOW), [11, 10, 9, 8, 7, 6, 5, 1, 2, 3, 4]);
    }

    #[test]
    fn a_younger_entry_that_leaves_changes_no_order() {
        let mut queue = queue_of(&[&[(Client, GOOD); 4]]);
        assert_eq!(queue.remove(2), Some(1));
        assert_eq!(order(queue, NOW), [0, 2, 3]);
    }

    #[test]
    fn the_newest_go_last_under_overload_if_their_address_fails() {
        let queue = queue_of(&[&[(Client, GOOD); 2], &[(Client, BAD); 2]]);
        assert_eq!(order(queue, OVERLOAD_WAIT), [1, 0, 3, 2]);
    }

    #[test]
    fn the_admin_listener_has_a_share_whatever_its_address() {
        let queue = queue_of(&[&[(Admin, BAD); 3], &[(Client, GOOD); 7]]);
        assert_eq!(order(queue, NOW), [3, 4, 5, 0, 6, 7, 8, 1, 9, 2]);
    }

    #[test]
    fn a_newcomer_displaces_only_a_weaker_claim() {
        let mut queue = queue_of(&[&[(Client, GOOD), (Admin, GOOD), (Begun, GOOD)]]);
        queue.push(Client, BAD, 3, NOW);
        assert_eq!(queue.displace(Client, BAD, NOW), None);
        assert_eq!(queue.displace(Client, GOOD, NOW), Some(3));
        assert_eq!(queue.displace(Client, GOOD, NOW), None);
        assert_eq!(queue.displace(Admin, BAD, NOW), None);
        assert_eq!(queue.displace(Admin, GOOD, NOW), Some(0));
        assert_eq!(queue.displace(Admin, GOOD, NOW), None);
        assert_eq!(order(queue, NOW), [2, 1]);
    }

    #[test]
    fn failures_expire_and_cover_an_ipv6_network() {
        let address = |text: &str| text.parse::<IpAddr>().expect("an address");
        let load = AdmissionLoad::default();
        load.note_failure(address("2001:db8::1"), NOW);
        load.note_failure(address("::ffff:192.0.2.2"), NOW);
        assert!(load.has_failed(address("2001:db8::2"), NOW));
        assert!(!load.has_failed(address("2001:db8:0:1::1"), NOW));
        assert!(load.has_failed(BAD, FAILURE_PERIOD) && !load.has_failed(GOOD, FAILURE_PERIOD));
        assert!(!load.has_failed(BAD, 2 * FAILURE_PERIOD));
    }
}
