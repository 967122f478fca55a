//! Locks by record key, with which a partition's leader can read a topic's newest retained value
//! and append before any newer one.
//!
//! A publish holds its turn only until it is enqueued. A turn that lasted until the entry is durable
//! would deadlock, because a forwarding queue takes no outcomes while it enqueues.

use std::{
    collections::HashMap,
    sync::{Arc, Weak},
};

use mainstem_log::Append;
use mainstem_record::{murmur2, varint::read_varint};
use parking_lot::Mutex;
use tokio::sync::RwLock;

/// The locks of one partition's keys that have retained publishes in flight, by a hash of the key.
#[derive(Default)]
pub(super) struct Turns(Mutex<HashMap<i32, Weak<RwLock<()>>>>);

/// Returns the key of the record of a publish, or `None` if the record has no key.
pub(super) fn key_of(append: &Append) -> Option<&[u8]> {
    match append {
        Append::Repeat { record, .. } => key_of(record),
        Append::Record { record, .. } => {
            let mut fields = &record.bytes()[..];
            let length = usize::try_from(read_varint(&mut fields).ok()?).ok()?;
            fields.get(..length)
        }
        _ => None,
    }
}

impl Turns {
    /// Returns the lock of the key of `append`.
    pub(super) fn lock_of(&self, append: &Append) -> Arc<RwLock<()>> {
        self.lock_of_key(key_of(append).unwrap_or_default())
    }

    pub(super) fn lock_of_key(&self, key: &[u8]) -> Arc<RwLock<()>> {
        let hash = murmur2(key);
        let mut locks = self.0.lock();
        if let Some(lock) = locks.get(&hash).and_then(Weak::upgrade) {
            return lock;
        }
        if locks.len() == locks.capacity() {
            locks.retain(|_, lock| lock.strong_count() > 0);
            // The spare room spreads the cost of the next sweep.
            let in_use = locks.len();
            locks.reserve(in_use);
        }
        let lock = Arc::default();
        locks.insert(hash, Arc::downgrade(&lock));
        lock
    }
}
