//! Scans a sealed segment in blocking slices to build the segment's dictionary.

use std::{io, sync::Arc};

use mainstem_record::{BatchHeader, Offset, PartitionId, records};

use crate::{
    partition::Tools,
    segment::{
        Segment,
        index_file::{Labelled, LabelsBuilder},
        labels::{Indexer, Label, Labeller, Labels},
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

/// The owner's labels for one of the dictionary formats.
pub(super) enum Format {
    First(Box<dyn Labeller>),
    Seekable(Box<dyn Indexer>),
}

/// A dictionary that is being built.
pub(super) struct Labelling {
    tools: Tools,
    segment: Arc<Segment>,
    output: Output,
    pub(super) position: u64,
    /// The offset after the batches below `position`.
    next: Offset,
}

enum Output {
    First(Box<dyn Labeller>, LabelsBuilder),
    Seekable(Runs),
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
    /// The segment's new labelling state, and the encoded dictionary if there is one.
    Done(Labelled, Option<Vec<u8>>),
    /// A batch is corrupt. Readers of the batch will detect that too.
    Corrupt,
}

// === impl Format ===

impl Format {
    /// The newest format that may be written, or `None` if the partition has no labels.
    pub(super) fn of(labels: &dyn Labels, partition: PartitionId) -> Option<Self> {
        if labels.allows_seekable() {
            labels.indexer(partition).map(Self::Seekable)
        } else {
            labels.labeller(partition).map(Self::First)
        }
    }
}

// === impl Labelling ===

impl Labelling {
    pub(super) fn new(tools: &Tools, segment: Arc<Segment>, format: Format) -> Box<Self> {
        let decompressed_bytes_max = tools.options.decompressed_bytes_max;
        let end = segment.end().unwrap_or(segment.base);
        let output = match format {
            Format::First(labeller) => Output::First(labeller, LabelsBuilder::default()),
            Format::Seekable(indexer) => Output::Seekable(Runs {
                indexer,
                builder: RunBuilder::new(segment.base..end, decompressed_bytes_max),
                writer: DictionaryWriter::default(),
                end,
                decompressed_bytes_max,
            }),
        };
        Box::new(Self {
            tools: tools.clone(),
            next: segment.base,
            segment,
            output,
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
        let (file, window_bytes) = match (&self.output, segment.rule.compacted_from) {
            (Output::Seekable(_), Some(_)) => {
                let located = segment.locate_offset(&self.tools.files, segment.base)?;
                (located.file, scan::WINDOW_BYTES)
            }
            _ => {
                let fs = &self.tools.env.fs;
                let file = fs.open(&segment.path, mainstem_env::OpenMode::Read)?;
                (file, WINDOW_BYTES)
            }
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

            let limit = self.tools.options.decompressed_bytes_max;
            let has_room = match &mut self.output {
                Output::First(labeller, builder) => {
                    add_first(&mut **labeller, builder, self.position, batch, limit).is_some()
                }
                Output::Seekable(runs) => {
                    decoded_bytes += runs.add(&header, batch);
                    !runs.writer.is_full()
                }
            };

            let records = u64::try_from(header.record_count).unwrap_or(0);
            self.tools.metrics.labels.dictionary_records.inc_by(records);
            if !has_room {
                return Ok(self.output.finish(false));
            }

            self.position += header.size_bytes() as u64;
            self.next = header.next_offset();
        }

        Ok(if self.position < limit {
            Progress::More(self)
        } else {
            self.output.finish(true)
        })
    }
}

// === impl Output ===

impl Output {
    /// Finishes the dictionary. A seekable dictionary may cover only the start of the segment,
    /// while a dictionary of the first format must be complete.
    fn finish(self, is_complete: bool) -> Progress {
        match self {
            Self::First(_, builder) => {
                if is_complete && let Some(section) = builder.finish() {
                    Progress::Done(Labelled::Yes, Some(section))
                } else {
                    Progress::Done(Labelled::Never, None)
                }
            }
            Self::Seekable(mut runs) => {
                runs.end_run();
                Progress::Done(Labelled::Seekable, Some(runs.writer.finish()))
            }
        }
    }
}

/// Adds a batch to a dictionary of the first format. Returns `None` if the segment cannot have such
/// a dictionary.
fn add_first(
    labeller: &mut dyn Labeller,
    builder: &mut LabelsBuilder,
    position: u64,
    batch: &[u8],
    decompressed_bytes_max: usize,
) -> Option<()> {
    builder.begin_batch();
    let header = BatchHeader::parse(batch).ok()?;
    if header.attributes.is_control() {
        return Some(());
    }
    let position = u32::try_from(position).ok()?;
    let Ok(records) = records(batch, decompressed_bytes_max) else {
        // Readers get the batch unchanged, and count the batch as unreadable.
        return builder.add(position, None).ok();
    };
    let mut label = Vec::new();
    for record in records.iter() {
        label.clear();
        let is_known =
            record.is_ok_and(|record| labeller.label(&header, &record, &mut label) == Label::Known);
        builder.add(position, is_known.then_some(&label)).ok()?;
    }
    Some(())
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

    fn end_run(&mut self) {
        let next = RunBuilder::new(self.builder.next()..self.end, self.decompressed_bytes_max);
        let run = std::mem::replace(&mut self.builder, next).finish(&*self.indexer);
        if !run.coverage.offsets.is_empty() {
            self.writer.push(&run);
        }
    }
}
