//! Lists aborted transactions, and selects the ones that a reader of given batches must know.

use bytes::Bytes;
use mainstem_record::{BatchHeader, Offset, ProducerId, fields::Fields};

/// The encoded size of an aborted transaction.
pub(crate) const ABORTED_BYTES: usize = 24;

/// The producer id of the placeholder for the entries that [`AbortedList::drop_cleaned`] has
/// dropped.
const DROPPED: ProducerId = ProducerId(-1);

/// The fewest cleaned transactions that are dropped at once. Most partitions never have this many,
/// and so never reject a read because of dropped entries.
const DROPPED_MIN: usize = 1024;

/// A transaction that was aborted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AbortedTransaction {
    pub producer_id: ProducerId,
    /// The offset of the transaction's first record.
    pub first_offset: Offset,
    /// The offset of the abort marker.
    pub last_offset: Offset,
}

/// Aborted transactions in the order of their markers.
#[derive(Debug, Clone, Default)]
pub(crate) struct AbortedList {
    list: Vec<AbortedTransaction>,
    /// The longest offset span of any transaction in the list, which bounds a search.
    span_max: i64,
}

// === impl AbortedTransaction ===

impl AbortedTransaction {
    fn span(&self) -> i64 {
        self.last_offset.0 - self.first_offset.0
    }
}

// === impl AbortedList ===

impl AbortedList {
    pub(crate) fn as_slice(&self) -> &[AbortedTransaction] {
        &self.list
    }

    pub(crate) fn len(&self) -> usize {
        self.list.len()
    }

    /// Returns the memory use in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.list.capacity() * size_of::<AbortedTransaction>()
    }

    /// Adds a transaction whose marker follows all others.
    pub(crate) fn push(&mut self, aborted: AbortedTransaction) {
        self.span_max = self.span_max.max(aborted.span());
        self.list.push(aborted);
    }

    /// Merges `others` into the list. Of two entries with the same marker, the one that begins
    /// earlier is kept.
    pub(crate) fn merge(&mut self, others: &[AbortedTransaction]) {
        let spans = others.iter().map(AbortedTransaction::span);
        self.span_max = spans.fold(self.span_max, i64::max);
        self.list.extend_from_slice(others);
        self.list
            .sort_unstable_by_key(|aborted| (aborted.last_offset, aborted.first_offset));
        self.list.dedup_by_key(|aborted| aborted.last_offset);
    }

    /// Removes the transactions whose marker is at or above `end`.
    pub(crate) fn truncate(&mut self, end: Offset) {
        self.list.truncate(self.below(end));
    }

    /// Removes the transactions whose marker is below `start`.
    pub(crate) fn remove_below(&mut self, start: Offset) {
        self.list.drain(..self.below(start));
    }

    /// Drops the transactions whose marker is below `clean_end`, if there are many. The last such
    /// entry remains as a placeholder, so that every copy of the list shows where the list is
    /// incomplete.
    pub(crate) fn drop_cleaned(&mut self, clean_end: Offset) {
        let cleaned = self.below(clean_end);
        if cleaned < DROPPED_MIN {
            return;
        }
        self.list.drain(..cleaned - 1);
        self.list.shrink_to_fit();
        if let Some(last) = self.list.first_mut() {
            last.producer_id = DROPPED;
            last.first_offset = last.last_offset.plus(-1);
        }
        let spans = self.list.iter().map(AbortedTransaction::span);
        self.span_max = spans.max().unwrap_or(0);
    }

    /// Returns the offset from which the list is complete. The dropped transactions lie below.
    pub(crate) fn complete_from(&self) -> Offset {
        let dropped = self
            .list
            .first()
            .filter(|aborted| aborted.producer_id == DROPPED);
        dropped.map_or(Offset::ZERO, |placeholder| placeholder.last_offset)
    }

    fn below(&self, offset: Offset) -> usize {
        self.list
            .partition_point(|aborted| aborted.last_offset < offset)
    }

    /// Returns the transactions that overlap the offsets `from..end`.
    pub(crate) fn overlapping(
        &self,
        from: Offset,
        end: Offset,
    ) -> impl Iterator<Item = AbortedTransaction> {
        let later = self.list.iter().skip(self.below(from)).copied();
        let last_max = end.0.saturating_add(self.span_max);
        later
            .take_while(move |aborted| aborted.last_offset.0 < last_max)
            .filter(move |aborted| aborted.first_offset < end)
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        for aborted in &self.list {
            out.extend_from_slice(&aborted.producer_id.0.to_le_bytes());
            out.extend_from_slice(&aborted.first_offset.0.to_le_bytes());
            out.extend_from_slice(&aborted.last_offset.0.to_le_bytes());
        }
    }

    /// Decodes a list. Returns `None` if the bytes are malformed or out of order.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut all = Self::default();
        let mut fields = Fields(bytes);
        while !fields.0.is_empty() {
            let aborted = AbortedTransaction {
                producer_id: ProducerId(fields.i64()?),
                first_offset: Offset(fields.i64()?),
                last_offset: Offset(fields.i64()?),
            };
            let previous = all.list.last().map(|last| last.last_offset);
            let is_possible = (Offset::ZERO..aborted.last_offset).contains(&aborted.first_offset);
            if !is_possible || previous >= Some(aborted.last_offset) {
                return None;
            }
            all.push(aborted);
        }
        Some(all)
    }
}

impl PartialEq for AbortedList {
    fn eq(&self, other: &Self) -> bool {
        self.list == other.list
    }
}

impl Eq for AbortedList {}

/// Returns the headers of the transactional batches in runs of whole batches. A marker that
/// compaction has emptied is skipped, because such a marker ends no transaction for a client.
pub(crate) fn transactional_batches(runs: &[Bytes]) -> impl Iterator<Item = BatchHeader> {
    let headers = runs.iter().flat_map(|run| {
        let mut position = 0;
        std::iter::from_fn(move || {
            let header = BatchHeader::parse(run.get(position..)?).ok()?;
            position += header.size_bytes();
            Some(header)
        })
    });
    headers.filter(|header| {
        let attributes = header.attributes;
        attributes.is_transactional() && (header.record_count > 0 || !attributes.is_control())
    })
}

/// Keeps the transactions in `aborted` that have a batch in `runs`, once each, sorted by first
/// offset.
///
/// A client skips a producer's batches from a listed first offset up to the next abort marker. So a
/// transaction that compaction has removed entirely must not be listed, or the entry would hide the
/// producer's next transaction.
pub(crate) fn retain_in(aborted: &mut Vec<AbortedTransaction>, runs: &[Bytes]) {
    if aborted.is_empty() {
        return;
    }
    let batches =
        transactional_batches(runs).map(|header| (header.producer_id, header.base_offset));
    let mut batches: Vec<_> = batches.collect();
    batches.sort_unstable();
    aborted.retain(|transaction| {
        let at = batches
            .partition_point(|batch| *batch < (transaction.producer_id, transaction.first_offset));
        let first = batches.get(at);
        first.is_some_and(|batch| *batch <= (transaction.producer_id, transaction.last_offset))
    });
    // An index built from its segment alone lists the end of a transaction that began earlier.
    aborted.sort_unstable_by_key(|transaction| (transaction.last_offset, transaction.first_offset));
    aborted.dedup_by_key(|transaction| transaction.last_offset);
    aborted.sort_unstable_by_key(|transaction| transaction.first_offset);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(ranges: &[(i64, i64)]) -> AbortedList {
        let mut list = AbortedList::default();
        for (first, last) in ranges {
            list.push(AbortedTransaction {
                producer_id: ProducerId(1),
                first_offset: Offset(*first),
                last_offset: Offset(*last),
            });
        }
        list
    }

    #[test]
    fn search_finds_a_long_transaction_behind_short_ones() {
        let ranges = [(1, 2), (10, 11), (20, 21), (5, 30), (40, 41)];
        let list = list(&ranges);
        for from in 0..45 {
            for end in from + 1..45 {
                let found = list.overlapping(Offset(from), Offset(end));
                let found = found.map(|it| (it.first_offset.0, it.last_offset.0));
                let expected = ranges.into_iter().filter(|it| it.0 < end && it.1 >= from);
                assert!(found.eq(expected), "{from}..{end}");
            }
        }
    }

    #[test]
    fn a_stored_list_tells_below_where_transactions_were_dropped() {
        let count = DROPPED_MIN as i64;
        let ranges: Vec<_> = (0..=count).map(|at| (at, 10_000 + at)).collect();
        let mut all = list(&ranges);
        all.drop_cleaned(Offset(10_000 + count - 1));
        assert_eq!((&all, all.complete_from()), (&list(&ranges), Offset::ZERO));
        all.drop_cleaned(Offset(10_000 + count));
        let mut bytes = Vec::new();
        all.encode(&mut bytes);
        let mut read = AbortedList::decode(&bytes).expect("readable");
        assert_eq!(read.complete_from(), Offset(10_000 + count - 1));
        let kept = list(&[(count, 10_000 + count)]);
        assert_eq!(read.as_slice().get(1..), Some(kept.as_slice()));
        read.remove_below(Offset(10_000 + count));
        assert_eq!(read, kept);
    }

    #[test]
    fn only_ordered_and_possible_entries_are_decoded() {
        let decoded = |ranges: &[(i64, i64)]| {
            let mut bytes = Vec::new();
            list(ranges).encode(&mut bytes);
            AbortedList::decode(&bytes)
        };
        assert_eq!(decoded(&[(3, 4), (0, 9)]), Some(list(&[(3, 4), (0, 9)])));
        assert_eq!(decoded(&[(0, 9), (3, 4)]), None);
        assert_eq!(decoded(&[(4, 4)]), None);
        assert_eq!(decoded(&[(-1, 4)]), None);
        assert_eq!(AbortedList::decode(&[0; ABORTED_BYTES - 1]), None);
    }
}
