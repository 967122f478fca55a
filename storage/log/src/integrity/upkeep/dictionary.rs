//! Decides which sealed segments get a label dictionary, and stores each dictionary in the
//! segment's index file.

use std::{
    collections::BTreeSet,
    io,
    sync::{Arc, atomic::Ordering},
};

use mainstem_record::{PartitionId, SegmentId};

use super::{
    SEALED_BYTES_PER_SECOND,
    labelling::{Format, Labelling, Progress},
    pause,
};
use crate::{
    log::Log,
    partition::{Partition, Tools},
    segment::{
        Segment,
        index_file::{self, IndexFileError, Labelled},
        labels::Labels,
    },
};

/// The factor by which a rewritten segment's size is weighted, because reading a repacked segment
/// requires decompression.
const REWRITTEN_WEIGHT: u64 = 16;

impl Log {
    /// Builds a dictionary for each sealed segment that should have one and has none in the newest
    /// allowed format. Returns the number built. The log does this by itself after
    /// [`Log::set_labels`].
    pub async fn make_dictionaries(&self) -> usize {
        self.make_dictionaries_in(&self.partitions(), &mut BTreeSet::new())
            .await
    }

    /// Builds the dictionaries that `partitions` lack, and adds those that lacked any to
    /// `lacking_ids`. The next call must include them again, for a retry and for the gauge.
    pub(super) async fn make_dictionaries_in(
        &self,
        partitions: &[Partition],
        lacking_ids: &mut BTreeSet<PartitionId>,
    ) -> usize {
        let Some(labels) = self.selector().labels() else {
            return 0;
        };

        let allows_seekable = labels.allows_seekable();
        let mut due = Vec::new();
        let mut unindexed = 0;
        for partition in partitions {
            // Readers have no use for a dictionary of the first format.
            let lacking = unlabelled(partition, true).len();
            if lacking > 0 && Format::of(&**labels, partition.id()).is_some() {
                unindexed += lacking;
                lacking_ids.insert(partition.id());
                let segments = unlabelled(partition, allows_seekable);
                let of_partition = |segment| (partition.clone(), Arc::downgrade(&segment));
                due.extend(segments.into_iter().map(of_partition));
            }
        }

        let gauge = &self.tools().metrics.labels.unindexed_segments;
        gauge.set(unindexed as i64);

        let mut made = 0;
        for (partition, segment) in due {
            if !self.is_open() {
                break;
            }
            let rate = Some(SEALED_BYTES_PER_SECOND);
            if let Some(segment) = segment.upgrade()
                && make(&partition, segment, &**labels, rate).await
            {
                made += 1;
                gauge.set((gauge.get() - i64::from(allows_seekable)).max(0));
            }
        }

        made
    }

    /// Builds the dictionary of sealed segment `id` at once, if the segment needs one. The work is
    /// not paced, so that an export keeps up with any producer. After a failure the segment has no
    /// dictionary.
    pub async fn settle_dictionary(&self, partition: &Partition, id: SegmentId) {
        if let Some(labels) = self.selector().labels()
            && let Some(segment) = partition.shared().segment(id)
        {
            make(partition, segment, &**labels, None).await;
        }
    }
}

/// The sealed segments of a partition that lack a dictionary.
fn unlabelled(partition: &Partition, allows_seekable: bool) -> Vec<Arc<Segment>> {
    let lacks =
        |segment: &&Arc<Segment>| lacks_dictionary(segment, partition.tools(), allows_seekable);
    let chain = partition.shared().chain.read();
    chain.iter().filter(lacks).cloned().collect()
}

fn lacks_dictionary(segment: &Segment, tools: &Tools, allows_seekable: bool) -> bool {
    let is_missing = match segment.labelled() {
        Labelled::NotYet => true,
        Labelled::Yes | Labelled::Never => allows_seekable,
        Labelled::Seekable => false,
    };
    let state = segment.state.read();
    let is_here = state.end.is_some() && segment.held && !segment.is_dropped();
    let weight = segment.rule.compacted_from.map_or(1, |_| REWRITTEN_WEIGHT);
    is_missing && is_here && state.bytes * weight >= tools.options.dictionary_segment_bytes_min
}

/// Builds a segment's dictionary, and returns true on success. A failure is logged and retried
/// later: a missing dictionary costs extra reads, but loses no records.
async fn make(
    partition: &Partition,
    segment: Arc<Segment>,
    labels: &dyn Labels,
    bytes_per_second: Option<u64>,
) -> bool {
    let tools = partition.tools();
    let Some(format) = Format::of(labels, partition.id()) else {
        return false;
    };

    let is_seekable = matches!(format, Format::Seekable(_));
    let mut labelling = Labelling::new(tools, segment.clone(), format);
    // An export may build the dictionary meanwhile.
    while lacks_dictionary(&segment, tools, is_seekable)
        && !segment.is_unlabellable.load(Ordering::Acquire)
    {
        let before = labelling.position;
        labelling = match tools.env.blocking("log-labels", || labelling.slice()).await {
            Some(Ok(Progress::More(labelling))) => labelling,
            Some(Ok(Progress::Corrupt)) => return give_up(&segment),
            Some(Ok(Progress::Done(labelled, section))) => {
                return store(partition, &segment, labelled, Arc::new(section)).await;
            }
            Some(Err(error)) => return failed(&error, &segment),
            None => return false,
        };

        if let Some(rate) = bytes_per_second {
            tools
                .env
                .sleep(pause(labelling.position - before, rate))
                .await;
        }
    }
    false
}

fn give_up(segment: &Segment) -> bool {
    tracing::warn!(
        partition = %segment.partition, path = %segment.path.display(),
        "skipping the label dictionary of a corrupt segment"
    );
    segment.is_unlabellable.store(true, Ordering::Release);
    false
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

/// Rewrites the index file with the result of labelling. Returns true if a dictionary was stored.
async fn store(
    partition: &Partition,
    segment: &Arc<Segment>,
    labelled: Labelled,
    section: Arc<Option<Vec<u8>>>,
) -> bool {
    let env = &partition.tools().env;
    let write = || {
        let fs = env.fs.clone();
        let segment = segment.clone();
        let section = section.clone();
        env.blocking("log-labels", move || {
            let change = |file: &[u8]| index_file::with_labels(file, labelled, section.as_deref());
            segment.replace_index(&*fs, change)?;
            segment.set_labelled(labelled);
            io::Result::Ok(())
        })
    };

    let mut written = write().await;
    // A corrupt dictionary also fails the checksum of the whole index file.
    if matches!(&written, Some(Err(error)) if is_unusable(error)) && !segment.is_dropped() {
        partition.rebuild_index(segment).await;
        written = write().await;
    }

    match written {
        Some(Ok(())) => section.is_some(),
        Some(Err(error)) if is_unusable(&error) && !segment.is_dropped() => give_up(segment),
        Some(Err(error)) => failed(&error, segment),
        None => false,
    }
}

/// Returns true if the index file is missing, corrupt or too large, so that a retry would fail too.
fn is_unusable(error: &io::Error) -> bool {
    let is_corrupt = error
        .get_ref()
        .is_some_and(|cause| cause.is::<IndexFileError>());
    is_corrupt
        || matches!(
            error.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::FileTooLarge
        )
}
