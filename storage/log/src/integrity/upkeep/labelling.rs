//! Scans a sealed segment in blocking slices to build the segment's dictionary.

use std::{io, sync::Arc};

use mainstem_record::{BatchHeader, Offset};

use crate::{
    partition::Tools,
    segment::{
        Segment,
        labels::Indexer,
        scan::{self, BatchReader},
    },
    select::{builder::RunBuilder, dictionary::DictionaryWriter},
};

/// A slice ends after this many file bytes, or after `SLICE_DECODED_BYTES` decompressed bytes.
const SLICE_BYTES: u64 = 4 << 20;
const SLICE_DECODED_BYTES: usize = 16 << 20;

/// The size of one read: small enough to be cleared, copied, checked and decoded within the CPU
/// cache.
const WINDOW_BYTES: usize = 128 << 10;

/// A dictionary that is being built.
pub(super) struct Labelling {
    tools: Tools,
    segment: Arc<Segment>,
    runs: Runs,
    pub(super) position: u64,
    /// The offset after the batches below `position`.
    next: Offset,
}

/// The finished runs of a seekable dictionary, and the run that is being built.
struct Runs {
    indexer: Box<dyn Indexer>,
    builder: RunBuilder,
    writer: DictionaryWriter,
    end: Offset,
    decompressed_bytes_max: usize,
}

/// The result of one slice.
pub(super) enum Progress {
    More(Box<Labelling>),
    /// The encoded dictionary. A full one covers only the start of the segment.
    Done(Vec<u8>),
    /// A batch is corrupt. Readers of the batch will detect that too.
    Corrupt,
}

// === impl Labelling ===

impl Labelling {
    pub(super) fn new(
        tools: &Tools,
        segment: Arc<Segment>,
        indexer: Box<dyn Indexer>,
    ) -> Box<Self> {
        let decompressed_bytes_max = tools.options.decompressed_bytes_max;
        let end = segment.end().unwrap_or(segment.base);
        let runs = Runs {
            indexer,
            builder: RunBuilder::new(segment.base..end, decompressed_bytes_max),
            writer: DictionaryWriter::default(),
            end,
            decompressed_bytes_max,
        };
        Box::new(Self {
            tools: tools.clone(),
            next: segment.base,
            segment,
            runs,
            position: 0,
        })
    }

    /// Labels the next batches. Blocks.
    pub(super) fn slice(self: Box<Self>) -> io::Result<Progress> {
        match self.try_slice() {
            // A chunk of a compacted segment does not match its digest.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => Ok(Progress::Corrupt),
            progress => progress,
        }
    }

    fn try_slice(mut self: Box<Self>) -> io::Result<Progress> {
        let segment = self.segment.clone();
        let limit = segment.state.read().bytes;
        // Postings are offsets, which a batch's checksum does not cover. In a compacted segment,
        // only the chunk digests protect the offsets.
        let (file, window_bytes) = if segment.rule.compacted_from.is_some() {
            let located = segment.locate_offset(&self.tools.files, segment.base)?;
            (located.file, scan::WINDOW_BYTES)
        } else {
            let fs = &self.tools.env.fs;
            let file = fs.open(&segment.path, mainstem_env::OpenMode::Read)?;
            (file, WINDOW_BYTES)
        };

        let mut reader = BatchReader::new(&*file, limit, window_bytes);
        let until = limit.min(self.position.saturating_add(SLICE_BYTES));
        let mut decoded_bytes = 0;
        while self.position < until && decoded_bytes < SLICE_DECODED_BYTES {
            if segment.is_dropped() {
                return Err(io::ErrorKind::NotFound.into());
            }

            let header = reader.header(self.position)?.ok();
            let is_in_order = |header: &BatchHeader| segment.rule.check(header, self.next).is_ok();
            let Some(header) = header.filter(is_in_order) else {
                return Ok(Progress::Corrupt);
            };
            let Ok(batch) = reader.batch(self.position, &header)? else {
                return Ok(Progress::Corrupt);
            };

            decoded_bytes += self.runs.add(&header, batch);

            let records = u64::try_from(header.record_count).unwrap_or(0);
            self.tools.metrics.labels.dictionary_records.inc_by(records);
            if self.runs.writer.is_full() {
                return Ok(Progress::Done(self.runs.finish()));
            }

            self.position += header.size_bytes() as u64;
            self.next = header.next_offset();
        }

        Ok(if self.position < limit {
            Progress::More(self)
        } else {
            Progress::Done(self.runs.finish())
        })
    }
}

// === impl Runs ===

impl Runs {
    /// Adds a batch, starting new runs as needed. Returns the number of bytes decoded.
    fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> usize {
        let mut decoded_bytes = 0;
        loop {
            let before = self.builder.decoded_bytes();
            let is_added = self.builder.add(&mut *self.indexer, header, batch);
            decoded_bytes += self.builder.decoded_bytes() - before;
            if is_added || self.builder.next() >= self.end || self.writer.is_full() {
                return decoded_bytes;
            }
            self.end_run();
        }
    }

    /// Ends the last run, and encodes the dictionary.
    fn finish(mut self) -> Vec<u8> {
        self.end_run();
        self.writer.finish()
    }

    fn end_run(&mut self) {
        let next = RunBuilder::new(self.builder.next()..self.end, self.decompressed_bytes_max);
        let run = std::mem::replace(&mut self.builder, next).finish(&*self.indexer);
        if !run.coverage.offsets.is_empty() {
            self.writer.push(&run);
        }
    }
}
