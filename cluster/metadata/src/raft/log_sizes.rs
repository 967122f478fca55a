//! The sizes of the stored log entries, which openraft does not know.

use std::{collections::BTreeMap, ops::Range};

/// The place that each stored entry would have if all entries were laid end to end, by its index.
#[derive(Debug, Default)]
pub(super) struct LogSizes(BTreeMap<u64, Range<u64>>);

// === impl LogSizes ===

impl LogSizes {
    /// Adds an entry, which replaces all entries from `index` on.
    pub(super) fn append(&mut self, index: u64, bytes: usize) {
        self.truncate(index);
        let start = self.0.last_key_value().map_or(0, |(_, last)| last.end);
        self.0.insert(index, start..start + bytes as u64);
    }

    /// Removes all entries from `from` on.
    pub(super) fn truncate(&mut self, from: u64) {
        while let Some(last) = self.0.last_entry()
            && *last.key() >= from
        {
            last.remove();
        }
    }

    /// Removes all entries up to and including `to`.
    pub(super) fn purge(&mut self, to: u64) {
        self.0 = self.0.split_off(&to.saturating_add(1));
    }

    /// Returns the size of the stored entries among `indexes`.
    pub(super) fn bytes(&self, indexes: Range<u64>) -> u64 {
        if indexes.is_empty() {
            return 0;
        }

        let mut places = self.0.range(indexes).map(|(_, place)| place);
        let Some(first) = places.next() else {
            return 0;
        };
        places.next_back().unwrap_or(first).end - first.start
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_follow_appends_replacements_and_purges() {
        let mut sizes = LogSizes::default();
        for (index, bytes) in [(5, 1), (6, 10), (7, 100), (8, 1000)] {
            sizes.append(index, bytes);
        }
        assert_eq!(sizes.bytes(0..99), 1111);
        assert_eq!(sizes.bytes(6..7), 10);

        sizes.append(7, 200);
        assert_eq!(sizes.bytes(0..99), 211);

        sizes.purge(5);
        sizes.truncate(7);
        assert_eq!(sizes.bytes(0..99), 10);
        assert_eq!(sizes.bytes(7..99), 0);
    }
}
