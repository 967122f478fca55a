//! Builds one run from the batches of a range of offsets, without an allocation for each record.

use std::{
    hash::{BuildHasher, RandomState},
    ops::Range,
};

use mainstem_record::{BatchHeader, Offset, records};
use twox_hash::XxHash3_64;

use super::{
    cache::ENTRY_BYTES,
    decoded::DecodedBatch,
    filters::LABEL_BYTES_MAX,
    table::{Coverage, Run, Table},
};
use crate::segment::labels::Indexer;

/// A run ends at the record that reaches one of these limits, which bound a builder's memory.
const POSTINGS_MAX: usize = 1 << 20;
const LABELS_BYTES_MAX: usize = 8 << 20;

/// Marks a free slot of the hash table.
const FREE: u32 = u32::MAX;

/// Collects the labels of consecutive records.
pub(crate) struct RunBuilder {
    /// The offsets that the run may cover.
    bounds: Range<Offset>,
    /// All records below this offset have been added.
    next: Offset,
    records: u32,
    decoded_bytes: usize,
    decompressed_bytes_max: usize,
    labels: Interner,
    /// Pairs of a label's number and a posting, in the order of the records.
    postings: Vec<(u32, u32)>,
    unlabelled: Vec<u32>,
    /// The decoded batches that are kept for readers, and the bytes that further ones may take.
    kept: Vec<DecodedBatch>,
    keep_bytes: usize,
}

/// Numbers distinct labels in the order of their first appearance.
struct Interner {
    /// Producers choose the labels, so the hash is seeded. The built run does not depend on the seed.
    seed: u64,
    bytes: Vec<u8>,
    entries: Vec<Interned>,
    /// Open addressing. The length is a power of two, and at most half of the slots are taken.
    slots: Vec<u32>,
}

#[derive(Clone, Copy)]
struct Interned {
    hash: u32,
    start: u32,
    end: u32,
    count: u32,
    last_posting: u32,
}

// === impl RunBuilder ===

impl RunBuilder {
    pub(crate) fn new(bounds: Range<Offset>, decompressed_bytes_max: usize) -> Self {
        let end = bounds.end.min(bounds.start.plus(i64::from(u32::MAX)));
        Self {
            next: bounds.start,
            bounds: bounds.start..end,
            records: 0,
            decoded_bytes: 0,
            decompressed_bytes_max,
            labels: Interner::new(),
            postings: Vec::new(),
            unlabelled: Vec::new(),
            kept: Vec::new(),
            keep_bytes: 0,
        }
    }

    /// Keeps up to `bytes` of the batches that are added from now on, in their decoded form.
    pub(super) fn keep(&mut self, bytes: usize) {
        self.keep_bytes = bytes;
    }

    pub(super) fn take_kept(&mut self) -> Vec<DecodedBatch> {
        std::mem::take(&mut self.kept)
    }

    /// The end of the offsets that are covered so far.
    pub(crate) fn next(&self) -> Offset {
        self.next
    }

    pub(crate) fn records(&self) -> u32 {
        self.records
    }

    /// The size of the added batches after decompression.
    pub(crate) fn decoded_bytes(&self) -> usize {
        self.decoded_bytes
    }

    /// Returns true if the builder takes no more records.
    pub(crate) fn is_full(&self) -> bool {
        self.next >= self.bounds.end
            || self.postings.len() + self.unlabelled.len() >= POSTINGS_MAX
            || self.labels.bytes.len() >= LABELS_BYTES_MAX
    }

    /// Notes that no record lies between the added ones and `offset`.
    pub(crate) fn skip_to(&mut self, offset: Offset) {
        self.next = self.next.max(offset.min(self.bounds.end));
    }

    /// Adds the records of a checked batch from [`RunBuilder::next`] on. Returns false if the builder
    /// became full before the end of the batch.
    pub(crate) fn add(
        &mut self,
        indexer: &mut dyn Indexer,
        header: &BatchHeader,
        batch: &[u8],
    ) -> bool {
        if header.next_offset() <= self.next {
            return true;
        }

        let is_readable = if header.attributes.is_control() {
            Some(true)
        } else {
            self.add_records(indexer, header, batch)
        };
        match is_readable {
            Some(true) => {}
            Some(false) => return false,
            // A reader with a higher decompression limit may decode the batch, so every offset is
            // listed as unlabelled.
            None => {
                self.skip_to(header.base_offset);
                while self.next < header.next_offset() {
                    if self.is_full() {
                        return false;
                    }
                    self.unlabelled.push(self.posting(self.next));
                    self.next = self.next.next();
                }
            }
        }

        self.skip_to(header.next_offset());
        self.next == header.next_offset()
    }

    /// Returns whether all records were added, or `None` if the batch cannot be decoded.
    fn add_records(
        &mut self,
        indexer: &mut dyn Indexer,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Option<bool> {
        self.decoded_bytes += batch.len();
        let opened = records(batch, self.decompressed_bytes_max).ok()?;
        self.decoded_bytes += opened.body_bytes().saturating_sub(batch.len());

        let count = usize::try_from(header.record_count).unwrap_or(0);
        let bytes = opened.body_bytes() + count * size_of::<(i32, u32)>() + ENTRY_BYTES;
        // A scan does not know the outcome of a transaction.
        let is_kept = bytes <= self.keep_bytes
            && u32::try_from(bytes).is_ok()
            && !header.attributes.is_transactional();
        let mut places = Vec::with_capacity(if is_kept { count } else { 0 });

        let mut walk = opened.iter();
        while let Some(record) = walk.next() {
            let record = record.ok()?;
            if is_kept {
                let end = opened.body_bytes() - walk.remaining_bytes();
                places.push(((record.offset.0 - header.base_offset.0) as i32, end as u32));
            }

            if record.offset < self.next {
                continue;
            }
            self.skip_to(record.offset);
            if self.is_full() {
                return Some(false);
            }

            let posting = self.posting(record.offset);
            indexer.labels(header, &record, &mut |label| {
                let label = &label[..label.len().min(LABEL_BYTES_MAX)];
                if let Some(number) = self.labels.count(label, posting) {
                    self.postings.push((number, posting));
                }
            });
            self.records += 1;
            self.next = record.offset.next();
        }

        if is_kept {
            self.keep_bytes -= bytes;
            let batch = DecodedBatch::from_parts(*header, opened.into_body(), places);
            self.kept.push(batch);
        }
        Some(true)
    }

    fn posting(&self, offset: Offset) -> u32 {
        (offset.0 - self.bounds.start.0) as u32
    }

    pub(crate) fn finish(self, indexer: &dyn Indexer) -> Run {
        let order = self.labels.sorted();
        // A counting sort keeps the postings of each label in the order of the records.
        let mut places = vec![0; order.len()];
        let mut total = 0;
        for number in &order {
            places[*number] = total;
            total += self.labels.entries[*number].count as usize;
        }

        let mut postings = vec![0; total];
        for (number, posting) in &self.postings {
            let place = &mut places[*number as usize];
            postings[*place] = *posting;
            *place += 1;
        }

        let mut table = Table::with_capacity(order.len(), self.labels.bytes.len(), total);
        let mut start = 0;
        for number in order {
            let own = &postings[start..places[number]];
            table.push(self.labels.label(number), own.iter().copied());
            start = places[number];
        }

        let offsets = self.bounds.start..self.next;
        let coverage = Coverage {
            fingerprint: indexer.fingerprint(offsets.clone()),
            offsets,
            records: self.records,
            unlabelled: self.unlabelled,
        };
        Run { coverage, table }
    }
}

// === impl Interner ===

impl Interner {
    fn new() -> Self {
        Self {
            seed: RandomState::new().hash_one(0_u8),
            bytes: Vec::new(),
            entries: Vec::new(),
            slots: vec![FREE; 64],
        }
    }

    fn label(&self, number: usize) -> &[u8] {
        let entry = &self.entries[number];
        &self.bytes[entry.start as usize..entry.end as usize]
    }

    /// Counts a posting of `label`, and returns the label's number. `None` if the posting is a repeat.
    fn count(&mut self, label: &[u8], posting: u32) -> Option<u32> {
        let hash = XxHash3_64::oneshot_with_seed(self.seed, label) as u32;
        let mask = self.slots.len() - 1;
        let mut slot = hash as usize & mask;
        while let number = self.slots[slot]
            && number != FREE
        {
            if self.entries[number as usize].hash == hash && self.label(number as usize) == label {
                let entry = &mut self.entries[number as usize];
                if entry.last_posting == posting {
                    return None;
                }
                entry.last_posting = posting;
                entry.count += 1;
                return Some(number);
            }
            slot = (slot + 1) & mask;
        }

        let number = self.entries.len() as u32;
        let start = self.bytes.len() as u32;
        self.bytes.extend_from_slice(label);
        self.entries.push(Interned {
            hash,
            start,
            end: self.bytes.len() as u32,
            count: 1,
            last_posting: posting,
        });
        self.slots[slot] = number;

        if self.entries.len() * 2 > self.slots.len() {
            self.grow();
        }
        Some(number)
    }

    fn grow(&mut self) {
        self.slots = vec![FREE; self.slots.len() * 4];
        let mask = self.slots.len() - 1;
        for (number, entry) in self.entries.iter().enumerate() {
            let mut slot = entry.hash as usize & mask;
            while self.slots[slot] != FREE {
                slot = (slot + 1) & mask;
            }
            self.slots[slot] = number as u32;
        }
    }

    /// Returns the label numbers in label order. Most comparisons need only the eight bytes after
    /// the prefix that all labels share.
    fn sorted(&self) -> Vec<usize> {
        let numbers = 0..self.entries.len();
        let shared = numbers
            .clone()
            .map(|number| shared_bytes(self.label(0), self.label(number)))
            .min()
            .unwrap_or(0);
        let keyed = numbers.map(|number| {
            let rest = &self.label(number)[shared..];
            let mut key = [0; 8];
            let len = rest.len().min(key.len());
            key[..len].copy_from_slice(&rest[..len]);
            (u64::from_be_bytes(key), number)
        });
        let mut keyed: Vec<_> = keyed.collect();
        keyed.sort_unstable_by(|one, other| {
            let by_label = || self.label(one.1).cmp(self.label(other.1));
            one.0.cmp(&other.0).then_with(by_label)
        });
        keyed.into_iter().map(|(_, number)| number).collect()
    }
}

/// The length of the common prefix.
pub(super) fn shared_bytes(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(a, b)| a == b).count()
}
