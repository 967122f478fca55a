//! A table by client id that is bounded in bytes, and evicts the entry that was written longest ago.

use std::{collections::BTreeMap, ops::Bound, sync::Arc};

use super::UserKey;

/// The estimated bytes that an entry takes in the two maps, apart from the client id and the value.
const ENTRY_BYTES: usize = 136;

pub(super) struct ClientTable<V> {
    entries: BTreeMap<Arc<str>, TableEntry<V>>,
    /// The client ids by the number of their last write.
    by_age: BTreeMap<u64, Arc<str>>,
    writes: u64,
    bytes: usize,
    bytes_max: usize,
    /// The time of the newest event that was evicted. `None` before the first eviction.
    evicted_ms: Option<i64>,
}

struct TableEntry<V> {
    user: UserKey,
    value: V,
    write: u64,
}

/// A value of a [`ClientTable`].
pub(super) trait Incident {
    /// The wall time of the latest event.
    fn at_ms(&self) -> i64;
    /// The bytes that the value owns on the heap.
    fn heap_bytes(&self) -> usize;
}

fn cost<V: Incident>(client_id: &str, value: &V) -> usize {
    ENTRY_BYTES + client_id.len() + size_of::<V>() + value.heap_bytes()
}

impl<V: Incident> ClientTable<V> {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            entries: BTreeMap::new(),
            by_age: BTreeMap::new(),
            writes: 0,
            bytes: 0,
            bytes_max,
            evicted_ms: None,
        }
    }

    pub(super) fn get(&self, client_id: &str) -> Option<&V> {
        self.entries.get(client_id).map(|entry| &entry.value)
    }

    pub(super) fn insert(&mut self, client_id: Arc<str>, user: UserKey, value: V) {
        self.remove(&client_id);
        self.bytes += cost(&client_id, &value);
        while self.bytes > self.bytes_max
            && let Some((_, oldest)) = self.by_age.pop_first()
        {
            let evicted_ms = self.remove(&oldest).map(|evicted| evicted.at_ms());
            self.evicted_ms = self.evicted_ms.max(evicted_ms);
        }
        self.writes += 1;
        let write = self.writes;
        self.by_age.insert(write, client_id.clone());
        self.entries
            .insert(client_id, TableEntry { user, value, write });
    }

    pub(super) fn remove(&mut self, client_id: &str) -> Option<V> {
        let entry = self.entries.remove(client_id)?;
        self.by_age.remove(&entry.write);
        self.bytes -= cost(client_id, &entry.value);
        Some(entry.value)
    }

    /// Removes a client's entry, unless the entry has an event after `until_ms`.
    pub(super) fn remove_until(&mut self, client_id: &str, until_ms: i64) {
        if self
            .get(client_id)
            .is_some_and(|value| value.at_ms() <= until_ms)
        {
            self.remove(client_id);
        }
    }

    pub(super) fn remove_user(&mut self, user: UserKey) {
        let own = self.entries.iter().filter(|(_, entry)| entry.user == user);
        let own: Vec<_> = own.map(|(client_id, _)| client_id.clone()).collect();
        for client_id in own {
            self.remove(&client_id);
        }
    }

    /// Returns the entries from `from` on, ordered by client id.
    pub(super) fn range(&self, from: Bound<&str>) -> impl Iterator<Item = (&Arc<str>, &V)> {
        let entries = self.entries.range::<str, _>((from, Bound::Unbounded));
        entries.map(|(client_id, entry)| (client_id, &entry.value))
    }

    pub(super) fn evicted_ms(&self) -> Option<i64> {
        self.evicted_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Incident for i64 {
        fn at_ms(&self) -> i64 {
            *self
        }

        fn heap_bytes(&self) -> usize {
            0
        }
    }

    #[test]
    fn a_long_client_id_evicts_the_entries_that_were_written_longest_ago() {
        let mut table = ClientTable::<i64>::new(3 * cost("a", &0));
        for (at_ms, client_id) in (0..).zip(["a", "b", "c", "a"]) {
            table.insert(client_id.into(), UserKey::of(None), at_ms);
        }
        assert_eq!(table.evicted_ms(), None);
        table.insert("long".into(), UserKey::of(None), 4);
        let kept: Vec<_> = table.range(Bound::Unbounded).map(|(id, _)| &**id).collect();
        assert_eq!(kept, ["a", "long"]);
        assert_eq!(table.evicted_ms(), Some(2));
    }
}
