//! The leader's side: removes the records that another node does not want from the answer to a tail
//! request.

use bytes::{Bytes, BytesMut};
use mainstem_log::Indexer;
use mainstem_record::{BatchHeader, Batches, Codec, Offset, RecordView, RetainedBatch, records};

use super::{
    keys::{KEYS, Key, Omitted, Shape},
    wire::{InterestUpdate, TailAnswer},
};
use crate::routing::read_wire::Answer;

/// The number of keys from which an answer omits no further record.
const OMITTED_KEYS_MAX: usize = 64 << 10;

/// The most bytes that are decompressed for one answer. Further compressed batches are sent whole.
const DECOMPRESSED_BYTES_MAX: usize = 2 << 20;

/// A leader's copy of the filters of one other node. The copy takes at most 512 KiB.
#[derive(Default)]
pub(in crate::routing) struct TailFilter {
    shapes: Vec<Shape>,
    /// One bit for each key. Empty until the first key arrives.
    words: Vec<u64>,
}

/// The answer to one filtered tail request. The answer grows over several reads while these find no
/// wanted record.
pub(in crate::routing) struct Selection {
    indexer: Box<dyn Indexer>,
    shapes: Vec<Shape>,
    from: Offset,
    /// The ends and the next offset of the last read, with the batches that were kept of that read.
    answer: Answer,
    keys: Vec<Key>,
    is_partial: bool,
    /// True if a transaction has ended, which may release records that were sent before.
    has_marker: bool,
    /// The bytes that may still be decompressed.
    decompression_budget: usize,
}

// === impl TailFilter ===

impl TailFilter {
    pub(in crate::routing) fn apply(&mut self, update: InterestUpdate) {
        self.shapes = update.shapes;
        if self.words.is_empty() && !update.toggled.is_empty() {
            self.words = vec![0; (KEYS / u64::BITS) as usize];
        }
        for Key(key) in update.toggled {
            self.words[(key / u64::BITS) as usize] ^= 1 << (key % u64::BITS);
        }
    }

    fn contains(&self, Key(key): Key) -> bool {
        let word = self.words.get((key / u64::BITS) as usize);
        word.is_some_and(|word| word & (1 << (key % u64::BITS)) != 0)
    }
}

// === impl Selection ===

impl Selection {
    /// Begins the answer to a request for the records from `from` on, with the first read.
    pub(in crate::routing) fn new(
        indexer: Box<dyn Indexer>,
        filter: &TailFilter,
        from: Offset,
        read: &Answer,
    ) -> Self {
        let mut selection = Self {
            indexer,
            shapes: filter.shapes.clone(),
            from,
            answer: Answer::empty(read.ends, from),
            keys: Vec::new(),
            is_partial: false,
            has_marker: false,
            decompression_budget: DECOMPRESSED_BYTES_MAX,
        };
        selection.add(filter, read);
        selection
    }

    /// Adds a read that has begun at [`Selection::next`].
    ///
    /// # Panics
    /// If an earlier read has kept a record, which would be lost.
    pub(in crate::routing) fn add(&mut self, filter: &TailFilter, read: &Answer) {
        assert!(
            self.answer.batches.is_empty(),
            "I-MQTT-14: an answer with records is sent at once"
        );

        let mut kept = BytesMut::new();
        let mut rest = &read.batches[..];
        for (header, batch) in Batches::new(read.batches.clone()).map_while(Result::ok) {
            rest = &rest[batch.len()..];
            match self.reduce(filter, &header, &batch) {
                Some(reduced) => {
                    self.is_partial = true;
                    kept.extend_from_slice(&reduced);
                }
                None => kept.extend_from_slice(&batch),
            }
        }
        // Bytes that are no batch are passed on, as they would be without a filter.
        kept.extend_from_slice(rest);

        self.answer = Answer {
            batches: kept.freeze(),
            ..Answer::empty(read.ends, read.next)
        };
    }

    /// The offset of the next read.
    pub(in crate::routing) fn next(&self) -> Offset {
        self.answer.next
    }

    /// Whether the answer only reports progress up to the high watermark, and so may wait.
    pub(in crate::routing) fn may_wait(&self) -> bool {
        self.is_partial
            && self.answer.batches.is_empty()
            && !self.has_marker
            && self.answer.next >= self.answer.ends.committed_end
    }

    pub(in crate::routing) fn finish(mut self) -> TailAnswer {
        self.keys.sort_unstable();
        self.keys.dedup();
        let end = self.answer.next;
        let omitted = self.is_partial.then(|| Omitted {
            from: self.from,
            end,
            fingerprint: self.indexer.fingerprint(self.from..end),
            shapes: self.shapes,
            keys: self.keys,
        });
        TailAnswer {
            answer: self.answer,
            omitted,
        }
    }

    /// Returns the bytes that replace a batch, which are empty if no record is wanted. Returns
    /// `None` if the batch is sent as it is.
    fn reduce(&mut self, filter: &TailFilter, header: &BatchHeader, batch: &[u8]) -> Option<Bytes> {
        if header.attributes.is_control() {
            self.has_marker = true;
            return Some(Bytes::new());
        }
        let known_keys = self.keys.len();
        let reduced = self.rebuild(filter, header, batch);
        let keys_bytes = size_of_val(&self.keys[known_keys..]);
        let reduced = reduced.filter(|reduced| reduced.len() + keys_bytes < batch.len());
        if reduced.is_none() {
            self.keys.truncate(known_keys);
        }
        reduced
    }

    /// Builds an uncompressed batch of the wanted records, and notes the keys of the others. Returns
    /// `None` if all records are wanted, or if the batch cannot be decoded within the budget.
    fn rebuild(
        &mut self,
        filter: &TailFilter,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Option<Bytes> {
        let Ok(opened) = records(batch, self.decompression_budget) else {
            self.decompression_budget = 0;
            return None;
        };
        if header.attributes.codec() != Ok(Codec::None) {
            self.decompression_budget = self
                .decompression_budget
                .saturating_sub(opened.body_bytes());
        }

        let mut wanted = Vec::new();
        let mut omits_any = false;
        for record in opened.iter() {
            let record = record.ok()?;
            if self.omit(filter, header, &record) {
                omits_any = true;
            } else {
                wanted.push(record);
            }
        }

        if !omits_any {
            return None;
        }
        if wanted.is_empty() {
            return Some(Bytes::new());
        }

        let uncompressed = BatchHeader {
            attributes: header.attributes.with_codec(Codec::None),
            ..*header
        };
        let mut reduced = RetainedBatch::new(&uncompressed, None, 0);
        for record in &wanted {
            reduced.push(record);
        }
        reduced.finish().ok().map(BytesMut::freeze)
    }

    /// Notes the keys of a record and returns true, unless `filter` has one of those keys.
    fn omit(&mut self, filter: &TailFilter, header: &BatchHeader, record: &RecordView<'_>) -> bool {
        let known_keys = self.keys.len();
        if known_keys >= OMITTED_KEYS_MAX {
            return false;
        }
        self.indexer.labels(header, record, &mut |label| {
            let keys = self.shapes.iter().map(|shape| shape.key(label));
            self.keys.extend(keys);
        });
        let own_keys = &self.keys[known_keys..];
        let is_wanted = own_keys.iter().any(|key| filter.contains(*key));
        if is_wanted {
            self.keys.truncate(known_keys);
        }
        !is_wanted
    }
}
