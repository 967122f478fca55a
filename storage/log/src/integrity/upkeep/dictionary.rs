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
    labelling::{Labelling, Progress},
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
    /// Builds a dictionary for each sealed segment that should have one and has no seekable one.
    /// Returns the number built. The log does this by itself after [`Log::set_labels`].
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

        let mut due = Vec::new();
        for partition in partitions {
            let segments = unlabelled(partition);
            if !segments.is_empty() && labels.indexer(partition.id()).is_some() {
                lacking_ids.insert(partition.id());
                let of_partition = |segment| (partition.clone(), Arc::downgrade(&segment));
                due.extend(segments.into_iter().map(of_partition));
            }
        }

        let gauge = &self.tools().metrics.labels.unindexed_segments;
        gauge.set(due.len() as i64);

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
                gauge.set((gauge.get() - 1).max(0));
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
fn unlabelled(partition: &Partition) -> Vec<Arc<Segment>> {
    let lacks = |segment: &&Arc<Segment>| lacks_dictionary(segment, partition.tools());
    let chain = partition.shared().chain.read();
    chain.iter().filter(lacks).cloned().collect()
}

fn lacks_dictionary(segment: &Segment, tools: &Tools) -> bool {
    // Readers have no use for a dictionary of the first format.
    let is_missing = segment.labelled() != Labelled::Seekable;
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
    let Some(indexer) = labels.indexer(partition.id()) else {
        return false;
    };

    let mut labelling = Labelling::new(tools, segment.clone(), indexer);
    // An export may build the dictionary meanwhile.
    while lacks_dictionary(&segment, tools) && !segment.is_unlabellable.load(Ordering::Acquire) {
        let before = labelling.position;
        labelling = match tools.env.blocking("log-labels", || labelling.slice()).await {
            Some(Ok(Progress::More(labelling))) => labelling,
            Some(Ok(Progress::Corrupt)) => return give_up(&segment),
            Some(Ok(Progress::Done(section))) => {
                return store(partition, &segment, Arc::new(section)).await;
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

/// Rewrites the index file with the dictionary `section`. Returns true on success.
async fn store(partition: &Partition, segment: &Arc<Segment>, section: Arc<Vec<u8>>) -> bool {
    let env = &partition.tools().env;
    let write = || {
        let fs = env.fs.clone();
        let segment = segment.clone();
        let section = section.clone();
        env.blocking("log-labels", move || {
            let change = |file: &[u8]| index_file::with_dictionary(file, &section);
            segment.replace_index(&*fs, change)?;
            segment.set_labelled(Labelled::Seekable);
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
        Some(Ok(())) => true,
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
