//! Making the dictionaries of sealed segments.

use std::{io, sync::Arc};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{BatchHeader, SegmentId, records};

use super::{SEALED_BYTES_PER_SECOND, pause};
use crate::{
    log::Log,
    partition::{Partition, Tools},
    segment::{
        Segment,
        index_file::{self, Labelled, LabelsBuilder},
        labels::{Label, Labeller},
        scan::BatchReader,
    },
};

/// Bytes that are read before the task pauses.
const SLICE_BYTES: u64 = 4 << 20;

/// Bytes of one read. They are cleared, copied, checked and decoded while they are in the processor's cache.
const WINDOW_BYTES: usize = 128 << 10;

/// A byte of a rewritten segment counts as so many, because reading a repacked one means unpacking it.
const REWRITTEN_WEIGHT: u64 = 16;

/// A dictionary that is being made.
struct Making {
    segment: Arc<Segment>,
    file: Arc<dyn File>,
    labeller: Box<dyn Labeller>,
    builder: LabelsBuilder,
    position: u64,
    bytes: u64,
    decompressed_bytes_max: usize,
}

/// How far it is.
enum Progress {
    More(Making),
    /// The section, or that there can be none.
    Done(Option<Vec<u8>>),
    /// It was given up: a batch is damaged, which its readers will meet.
    GivenUp,
}

impl Log {
    /// Makes the dictionaries of all sealed segments that have none and are to have one; returns
    /// how many were made. The log does so by itself after [`Log::set_labels`].
    pub async fn make_dictionaries(&self) -> usize {
        let tools = self.tools();
        let Some(labels) = self.labels() else {
            return 0;
        };
        let mut made = 0;
        for partition in self.partitions() {
            for segment in unlabelled(&partition, tools) {
                if !self.is_open() {
                    return made;
                }
                let Some(labeller) = labels.labeller(partition.id()) else {
                    break;
                };
                made += usize::from(
                    make(tools, segment, labeller, Some(SEALED_BYTES_PER_SECOND)).await,
                );
            }
        }
        made
    }

    /// Builds the dictionary of sealed segment `id` at once, if it is to have one and has none. It is not
    /// paced, so that an export keeps up with any producer. After a failure the segment has none.
    pub async fn settle_dictionary(&self, partition: &Partition, id: SegmentId) {
        let (tools, segment) = (self.tools(), partition.shared().segment(id));
        let segment = segment.filter(|segment| needs_dictionary(segment, tools));
        let labeller = || self.labels()?.labeller(partition.id());
        if let Some(segment) = segment
            && let Some(labeller) = labeller()
        {
            make(tools, segment, labeller, None).await;
        }
    }
}

/// The sealed segments of a partition that nobody has tried to make a dictionary of.
fn unlabelled(partition: &Partition, tools: &Tools) -> Vec<Arc<Segment>> {
    let chain = partition.shared().chain.read();
    let without = chain.iter().filter(|it| needs_dictionary(it, tools));
    without.cloned().collect()
}

fn needs_dictionary(segment: &Segment, tools: &Tools) -> bool {
    let state = segment.state.read();
    let is_here = state.end.is_some() && segment.held;
    let weight = segment.rule.compacted_from.map_or(1, |_| REWRITTEN_WEIGHT);
    let is_large = state.bytes * weight >= tools.options.dictionary_segment_bytes_min;
    is_here && is_large && segment.labelled() == Labelled::NotYet
}

/// Whether a dictionary was made. A failure is logged and tried again later: it costs reads, no
/// records.
async fn make(
    tools: &Tools,
    segment: Arc<Segment>,
    labeller: Box<dyn Labeller>,
    bytes_per_second: Option<u64>,
) -> bool {
    let (fs, path) = (tools.env.fs.clone(), segment.path.clone());
    let decompressed_bytes_max = tools.options.decompressed_bytes_max;
    let opened = tools
        .env
        .blocking("log-labels", {
            let segment = segment.clone();
            move || {
                let file = fs.open(&segment.path, OpenMode::Read)?;
                let bytes = segment.state.read().bytes;
                Ok(Making {
                    segment,
                    file,
                    labeller,
                    builder: LabelsBuilder::default(),
                    position: 0,
                    bytes,
                    decompressed_bytes_max,
                })
            }
        })
        .await;
    let mut making = match opened {
        Some(Ok(making)) => making,
        Some(Err(error)) => return failed(&error, &segment),
        None => return false,
    };
    loop {
        if segment.labelled() != Labelled::NotYet {
            // An export has built it meanwhile.
            return false;
        }
        let before = making.position;
        let progress = tools.env.blocking("log-labels", || making.slice()).await;
        making = match progress {
            Some(Ok(Progress::More(making))) => making,
            Some(Ok(Progress::GivenUp)) => {
                tracing::warn!(
                    partition = %segment.partition, path = %path.display(),
                    "skipping the label dictionary of a corrupt segment"
                );
                segment.set_labelled(Labelled::Never);
                return false;
            }
            Some(Ok(Progress::Done(section))) => return store(tools, segment, section).await,
            Some(Err(error)) => return failed(&error, &segment),
            None => return false,
        };
        if let Some(rate) = bytes_per_second {
            tools.env.sleep(pause(making.position - before, rate)).await;
        }
    }
}

fn failed(error: &io::Error, segment: &Segment) -> bool {
    if error.kind() != io::ErrorKind::NotFound {
        tracing::warn!(
            partition = %segment.partition, %error, path = %segment.path.display(),
            "failed to build the label dictionary of a segment"
        );
    }
    false
}

/// Whether there is a dictionary now; that there can be none is noted in the file, too.
async fn store(tools: &Tools, segment: Arc<Segment>, section: Option<Vec<u8>>) -> bool {
    let (files, of) = (tools.files.clone(), segment.clone());
    let work = move || add_labels(&*files.fs, &segment, section.as_deref());
    match tools.env.blocking("log-labels", work).await {
        Some(Ok(labelled)) => labelled == Labelled::Yes,
        Some(Err(error)) => failed(&error, &of),
        None => false,
    }
}

/// Replaces the index file by one with the dictionary.
fn add_labels(fs: &dyn Fs, segment: &Segment, section: Option<&[u8]>) -> io::Result<Labelled> {
    segment.replace_index(fs, |index| index_file::with_labels(index, section))?;
    let labelled = match section {
        Some(_) => Labelled::Yes,
        None => Labelled::Never,
    };
    segment.set_labelled(labelled);
    Ok(labelled)
}

// === impl Making ===

impl Making {
    fn slice(mut self) -> io::Result<Progress> {
        let file = self.file.clone();
        let mut reader = BatchReader::new(&*file, self.bytes, WINDOW_BYTES);
        let until = self.position.saturating_add(SLICE_BYTES);
        while self.position < self.bytes.min(until) {
            if self.segment.is_dropped() {
                return Err(io::ErrorKind::NotFound.into());
            }
            let Ok(header) = reader.header(self.position)? else {
                return Ok(Progress::GivenUp);
            };
            let Ok(batch) = reader.batch(self.position, &header)? else {
                return Ok(Progress::GivenUp);
            };
            if !self.add(&header, batch) {
                return Ok(Progress::Done(None));
            }
            self.position += header.size_bytes() as u64;
        }
        if self.position < self.bytes {
            return Ok(Progress::More(self));
        }
        Ok(Progress::Done(self.builder.finish()))
    }

    /// Whether there can still be a dictionary.
    fn add(&mut self, header: &BatchHeader, batch: &[u8]) -> bool {
        self.builder.begin_batch();
        if header.attributes.is_control() {
            return true;
        }
        let Ok(position) = u32::try_from(self.position) else {
            return false;
        };
        let Ok(records) = records(batch, self.decompressed_bytes_max) else {
            // Readers shall meet it, and count it, as ever.
            return self.builder.add(position, None).is_ok();
        };
        let mut label = Vec::new();
        for record in records.iter() {
            let known = match record {
                Ok(record) => {
                    label.clear();
                    self.labeller.label(header, &record, &mut label) == Label::Known
                }
                Err(_) => false,
            };
            let added = self.builder.add(position, known.then_some(&label));
            if added.is_err() {
                return false;
            }
        }
        true
    }
}
