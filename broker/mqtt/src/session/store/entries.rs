//! The sessions of this node that have an entry, by client id.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
};

use parking_lot::RwLock;

use crate::session::state::SessionEntry;

/// The number of separately locked shards in the node's table of in-memory sessions.
const SHARDS: usize = 16;
/// The number of sessions that [`Entries::runs`] reads while it holds the lock of a shard.
const RUN_MAX: usize = 256;

type Shard = RwLock<BTreeMap<Arc<str>, Arc<SessionEntry>>>;

/// This node's in-memory MQTT sessions by client id: the online sessions, and the offline ones that
/// are not reduced to their stored records.
#[derive(Default)]
pub(crate) struct Entries {
    shards: [Shard; SHARDS],
    len: AtomicUsize,
}

impl Entries {
    fn shard(&self, client: &str) -> &Shard {
        let hash = mainstem_record::murmur2(client.as_bytes()).unsigned_abs() as usize;
        &self.shards[hash % SHARDS]
    }

    pub(crate) fn get(&self, client: &str) -> Option<Arc<SessionEntry>> {
        self.shard(client).read().get(client).cloned()
    }

    pub(crate) fn len(&self) -> usize {
        self.len.load(Ordering::Relaxed)
    }

    /// Adds a session to the node's in-memory table, which must not have that client id. The caller
    /// holds the session's `acquiring` lock.
    pub(crate) fn insert(&self, entry: Arc<SessionEntry>) {
        let client = entry.client_id.clone();
        if self.shard(&client).write().insert(client, entry).is_none() {
            self.len.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Removes a session from the node's in-memory table, unless a later session of the same client
    /// id has replaced it.
    pub(crate) fn remove(&self, entry: &SessionEntry) {
        let mut shard = self.shard(&entry.client_id).write();
        let listed = shard.get(&entry.client_id);
        if listed.is_some_and(|listed| listed.number == entry.number) {
            shard.remove(&entry.client_id);
            self.len.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the in-memory sessions that pass `is_wanted`, oldest first.
    pub(crate) fn find(&self, is_wanted: impl Fn(&SessionEntry) -> bool) -> Vec<Arc<SessionEntry>> {
        let mut all = Vec::new();
        for shard in &self.shards {
            all.extend(shard.read().values().cloned());
        }
        all.retain(|entry| is_wanted(entry));
        all.sort_unstable_by_key(|entry| entry.number);
        all
    }

    /// Iterates over all in-memory sessions in short runs, between which no lock is held.
    pub(crate) fn runs(&self) -> impl Iterator<Item = Vec<Arc<SessionEntry>>> + Send {
        let mut shard = 0;
        let mut after: Option<Arc<str>> = None;
        std::iter::from_fn(move || {
            let entries = self.shards.get(shard)?.read();
            let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let rest = entries.range::<str, _>((from, Bound::Unbounded));
            let run: Vec<_> = rest.take(RUN_MAX).map(|(_, entry)| entry.clone()).collect();
            after = run.get(RUN_MAX - 1).map(|last| last.client_id.clone());
            if after.is_none() {
                shard += 1;
            }
            Some(run)
        })
    }

    /// Returns, for each shard of the node's table of in-memory sessions, the first `count` client
    /// ids from `from` on, for a paged listing.
    pub(crate) fn client_ids(&self, from: Bound<&str>, count: usize) -> Vec<Vec<Arc<str>>> {
        let first = |shard: &Shard| {
            let shard = shard.read();
            let first = shard.range::<str, _>((from, Bound::Unbounded)).take(count);
            first.map(|(id, _)| id.clone()).collect()
        };
        self.shards.iter().map(first).collect()
    }
}
