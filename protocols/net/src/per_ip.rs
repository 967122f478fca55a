//! The limit on connections from one IP address.

use std::{
    collections::{HashMap, hash_map::Entry},
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::Mutex;

/// The limit on connections from one IP address, over all listeners that share it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct IpLimit(Arc<Counts>);

/// Counts a connection until it is dropped.
pub(crate) struct IpPermit {
    counts: Arc<Counts>,
    address: IpAddr,
}

#[derive(Debug)]
struct Counts {
    max: AtomicUsize,
    /// The number of connections from each address that has any.
    by_address: Mutex<HashMap<IpAddr, usize>>,
}

// === impl IpLimit ===

impl IpLimit {
    /// Creates a limit of `max` connections from each address, or of one if `max` is 0.
    pub fn new(max: usize) -> Self {
        Self(Arc::new(Counts {
            max: AtomicUsize::new(max.max(1)),
            by_address: Mutex::default(),
        }))
    }

    pub(crate) fn set_max(&self, max: usize) {
        self.0.max.store(max.max(1), Ordering::Relaxed);
    }

    /// Counts a connection from `address`. Returns `None` at the limit.
    pub(crate) fn acquire(&self, address: IpAddr) -> Option<IpPermit> {
        // An IPv6 listener reports IPv4 clients as mapped addresses.
        let address = address.to_canonical();
        let mut by_address = self.0.by_address.lock();
        let count = by_address.entry(address).or_default();
        if *count >= self.0.max.load(Ordering::Relaxed) {
            return None;
        }
        *count += 1;
        let counts = self.0.clone();
        Some(IpPermit { counts, address })
    }
}

// === impl IpPermit ===

impl Drop for IpPermit {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.counts.by_address.lock().entry(self.address) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_has_its_own_count_in_either_form() {
        let limit = IpLimit::new(2);
        let acquire = |text: &str| limit.acquire(text.parse().expect("an address"));
        let held = [
            acquire("192.0.2.1"),
            acquire("::ffff:192.0.2.1"),
            acquire("192.0.2.2"),
        ];
        assert!(held.iter().all(Option::is_some));
        assert!(acquire("192.0.2.1").is_none());
        drop(held);
        assert!(limit.0.by_address.lock().is_empty());
        assert!(acquire("192.0.2.1").is_some());
    }
}
