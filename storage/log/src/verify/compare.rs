//! Compares an index file with the segment's batches.

use std::collections::HashMap;

use mainstem_record::{BatchHeader, Offset, ProducerId};

use super::transactions::Transactions;
use crate::{
    producer_state::Producers,
    segment::{index::Entry, index_file::Contents},
};

/// The running comparison of an index with the batches.
pub(super) struct Compare<'a> {
    pub(super) entries: &'a [Entry],
    pub(super) next_entry: usize,
    base: Offset,
    /// The lowest and the highest timestamp so far.
    pub(super) times: (i64, i64),
    /// Each producer's last offset according to the index file, and according to the batches.
    pub(super) producers: HashMap<ProducerId, (Offset, Offset)>,
    pub(super) transactions: Transactions,
}

// === impl Compare ===

impl<'a> Compare<'a> {
    pub(super) fn new(contents: &'a Contents) -> Self {
        Self {
            entries: contents.index.entries(),
            next_entry: 0,
            base: contents.header.base,
            times: (i64::MAX, i64::MIN),
            producers: remembered(&contents.dedupe.producers),
            transactions: Transactions::default(),
        }
    }

    /// Compares the next valid batch. Returns true if the index agrees.
    pub(super) fn batch(&mut self, header: &BatchHeader, position: u64) -> bool {
        let mut agrees = true;
        while let Some(entry) = self.entries.get(self.next_entry) {
            let at = u64::from(entry.position);
            if at > position {
                break;
            }
            self.next_entry += 1;
            // A skipped entry lay in a corrupt range, which is already reported.
            if at == position {
                let offset = self.base.plus(i64::from(entry.offset));
                agrees = offset == header.base_offset && entry.max_before >= self.times.1;
            }
        }

        self.times.0 = self.times.0.min(header.base_timestamp.0);
        self.times.1 = self.times.1.max(header.max_timestamp.0);
        if header.has_producer()
            && header.base_sequence.0 >= 0
            && let Some((_, newest)) = self.producers.get_mut(&header.producer_id)
        {
            *newest = header.last_offset();
        }

        agrees
    }
}

/// Returns each producer's last offset in the index file, paired with -1 for the offset that the
/// batches will supply.
fn remembered(producers: &Producers) -> HashMap<ProducerId, (Offset, Offset)> {
    let with_marks = producers.iter().filter_map(|(id, producer)| {
        let last = producer.marks().last()?;
        Some((*id, (last.last_offset, Offset(-1))))
    });
    with_marks.collect()
}
