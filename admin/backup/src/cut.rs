//! Chooses the end of a backup in each partition, so that the backup holds every transaction whole
//! or not at all.
//!
//! The partitions' ends cannot be read at one instant, so a commit may have a marker below the end
//! of one partition and above the end of another. The ends are therefore read within a **window**,
//! during which `__transaction_state` is followed. The window closes once every commit that was
//! decided by then has completed. The backup holds all commits that completed within the window,
//! including any records above the ends. An earlier commit has all markers below the ends, and a
//! later commit has none there.
//!
//! A commit in the window may have read from a commit that the window has missed. Further windows
//! add such commits ([`Causes`]).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_broker_core::{
    Core,
    coordinator::{BatchKind, InternalTopic, ReplayRecord},
    transaction::STATE_TOPIC,
};
use mainstem_broker_groups::{CommitSpans, Commits};
use mainstem_metadata::Image;
use mainstem_record::{ControlType, Offset, PartitionId, PartitionIndex, ProducerId, TopicId};

use super::{
    BackupError, Chunk, Newest, RETRY_BACKOFF, Store, add_ends,
    causes::{Causes, hold},
    ends_of, newest_image,
    records::{Entry, read_page},
};

/// The longest time that a backup tries to find end offsets at which every transaction is whole.
const CUT_WAIT_MAX: Duration = Duration::from_secs(60);
/// The interval at which a backup polls for a decided transaction's commit markers to be written.
const COMMIT_PAUSE: Duration = Duration::from_millis(5);

/// The end of a backup in all partitions.
pub(super) struct Cut {
    /// The backup's end in each partition. A partition without an entry had no records.
    pub(super) partitions: BTreeMap<PartitionId, PartitionCut>,
    /// The consumer groups' committed offsets that are consistent with the backup's end.
    pub(super) offsets: Vec<Chunk>,
}

/// The end of a backup in one partition.
pub(super) struct PartitionCut {
    /// The last stable offset: the log has the outcome of every transaction with a record below
    /// this offset.
    pub(super) stable: Offset,
    /// The backup holds the commits whose markers are below this offset.
    pub(super) committed: Offset,
    /// The committed transactions that the backup holds although their markers lie beyond
    /// `committed`, each as the offset of the first record and the offset after the last.
    pub(super) late: BTreeMap<Offset, Offset>,
}

/// A backup's reader of an internal topic, which remembers its position in each partition and
/// repeatedly reads up to the current end.
#[derive(Clone)]
struct Followed {
    name: &'static str,
    next: BTreeMap<PartitionId, Offset>,
}

/// Collects the consumer groups' committed offsets for a backup, by replaying `__consumer_offsets`.
#[derive(Default)]
struct Offsets {
    newest: BTreeMap<PartitionIndex, Newest>,
    /// The first offset of each open transaction in `__consumer_offsets`, by partition and
    /// producer.
    open: BTreeMap<(PartitionId, ProducerId), Offset>,
    causes: Causes,
}

// === impl Cut ===

impl Cut {
    /// Chooses a backup's end offset in every partition, so that each transaction is included whole
    /// or not at all. The ends cover everything acknowledged or committed before the call.
    pub(super) async fn take(core: &Arc<Core>) -> Result<Self, BackupError> {
        let mut deadline = None;
        loop {
            if let Some(cut) = Box::pin(Self::attempt(core, &mut deadline)).await? {
                return Ok(cut);
            }
        }
    }

    /// Makes one attempt to choose a backup's end offsets so that no transaction is split. Returns
    /// `None` if the attempt must be repeated, because compaction may have hidden transaction or
    /// offset records, or because the partitions of a concurrent commit could not be determined.
    async fn attempt(
        core: &Arc<Core>,
        deadline: &mut Option<Duration>,
    ) -> Result<Option<Self>, BackupError> {
        let mut states = Followed::new(STATE_TOPIC);
        let mut commits = Commits::default();
        let mut groups = Followed::new(Store::Offsets.topic_name());
        let mut offsets = Offsets::default();

        // Most of both topics is read before the first window, which keeps the window short.
        groups
            .read(core, &mut |id, record| offsets.apply(id, &record, None))
            .await?;
        states.read_commits(core, &mut commits).await?;

        let deadline = *deadline.get_or_insert(core.env.now() + CUT_WAIT_MAX);
        let (mut partitions, window, mut positions) = loop {
            check_time(core, deadline)?;
            states.read_commits(core, &mut commits).await?;
            let positions = states.next.clone();
            commits.begin();
            // The group offsets are read before the ends, so that no group's offset is ahead of the
            // records that the group has produced.
            groups
                .read(core, &mut |id, record| offsets.apply(id, &record, None))
                .await?;
            let partitions = ends(core).await?;
            match states.close_window(core, &mut commits, deadline).await? {
                Some(window) => break (partitions, window, positions),
                None => core.env.sleep(RETRY_BACKOFF).await,
            }
        };
        for (_, spans) in window {
            hold(&mut partitions, spans);
        }

        let mut ahead = groups.clone();
        let causes = &mut offsets.causes;
        // Only a commit with group offsets is known to have read anything.
        let topic = topic_id(core, groups.name);
        let mut may_lack_causes = partitions.keys().any(|id| Some(id.topic) == topic);
        while may_lack_causes {
            check_time(core, deadline)?;
            commits.begin();
            let Some(window) = states.close_window(core, &mut commits, deadline).await? else {
                return Ok(None);
            };
            ahead
                .read(core, &mut |id, record| causes.apply(id, &record))
                .await?;
            may_lack_causes = causes.add(window, &mut partitions, |name| topic_id(core, name));
        }

        positions.extend(groups.next.clone());
        groups
            .read(core, &mut |id, record| {
                offsets.apply(id, &record, Some(&partitions))
            })
            .await?;

        let image = newest_image(core).await?;
        if positions
            .iter()
            .any(|(id, next)| is_compacted_above(&image, *id, *next))
        {
            return Ok(None);
        }

        let chunks = offsets
            .newest
            .into_iter()
            .flat_map(|(index, values)| values.into_chunks(Store::Offsets, index.0));
        Ok(Some(Self {
            partitions,
            offsets: chunks.collect(),
        }))
    }
}

fn topic_id(core: &Core, name: &str) -> Option<TopicId> {
    core.image().topics.get(name).copied()
}

fn check_time(core: &Core, deadline: Duration) -> Result<(), BackupError> {
    if core.env.now() < deadline {
        return Ok(());
    }
    Err(BackupError::NoCut)
}

fn is_compacted_above(image: &Image, id: PartitionId, offset: Offset) -> bool {
    image.partition(id).is_some_and(|record| {
        record
            .segments
            .iter()
            .any(|segment| segment.compaction.is_some() && segment.end > Some(offset))
    })
}

/// Returns the ends of all partitions of non-internal topics.
async fn ends(core: &Arc<Core>) -> Result<BTreeMap<PartitionId, PartitionCut>, BackupError> {
    let image = newest_image(core).await?;
    let mut ends = BTreeMap::new();
    add_ends(core, &image, &mut ends).await?;
    let cuts = ends.into_iter().map(|(id, ends)| {
        let cut = PartitionCut {
            stable: ends.stable_end,
            committed: ends.committed_end,
            late: BTreeMap::new(),
        };
        (id, cut)
    });
    Ok(cuts.collect())
}

// === impl PartitionCut ===

impl PartitionCut {
    /// The backup's end in a partition without records.
    pub(super) const EMPTY: Self = Self {
        stable: Offset::ZERO,
        committed: Offset::ZERO,
        late: BTreeMap::new(),
    };

    /// Returns the offset from which the backup holds no records of the partition.
    pub(super) fn end(&self) -> Offset {
        self.late
            .values()
            .copied()
            .fold(self.committed, Offset::max)
    }
}

// === impl Followed ===

impl Followed {
    fn new(name: &'static str) -> Self {
        let next = BTreeMap::new();
        Self { name, next }
    }

    /// Passes the internal topic's records since the last call to `each`, including at least all
    /// records committed before this call.
    async fn read(
        &mut self,
        core: &Arc<Core>,
        each: &mut (dyn FnMut(PartitionId, ReplayRecord<'_>) + Send),
    ) -> Result<(), BackupError> {
        // Another node may have just created the topic.
        newest_image(core).await?;
        let Some(topic) = InternalTopic::find(core, self.name) else {
            return Ok(());
        };
        for index in 0..topic.partition_count() {
            let id = topic.partition_id(PartitionIndex(index));
            let end = ends_of(core.clone(), id).await?.committed_end;
            let next = self.next.entry(id).or_insert(Offset::ZERO);
            let mut page = Some(*next);
            while let Some(from) = page.filter(|from| *from < end) {
                let mut note = |record: ReplayRecord<'_>| {
                    *next = record.offset.next();
                    each(id, record);
                };
                page = read_page(&topic, id.index, from, &mut note).await?;
            }
            *next = end.max(*next);
        }
        Ok(())
    }

    /// Waits until every transaction whose commit was decided before the call has completed.
    /// Returns the transactions that committed since [`Commits::begin`], each with its offsets, or
    /// `None` if those are not all known.
    async fn close_window(
        &mut self,
        core: &Arc<Core>,
        commits: &mut Commits,
        deadline: Duration,
    ) -> Result<Option<Vec<(String, CommitSpans)>>, BackupError> {
        self.read_commits(core, commits).await?;
        commits.await_decided();
        while commits.is_waiting() {
            check_time(core, deadline)?;
            core.env.sleep(COMMIT_PAUSE).await;
            self.read_commits(core, commits).await?;
        }
        Ok(commits.finish())
    }

    async fn read_commits(
        &mut self,
        core: &Arc<Core>,
        commits: &mut Commits,
    ) -> Result<(), BackupError> {
        self.read(core, &mut |_, record| {
            commits.apply(record.key, record.value)
        })
        .await
    }
}

// === impl Offsets ===

impl Offsets {
    /// Applies a record of `__consumer_offsets` to the group offsets of a backup. If `cuts` is
    /// given, the record lies beyond the backup's end, and counts only if the backup includes the
    /// record's transaction.
    fn apply(
        &mut self,
        id: PartitionId,
        record: &ReplayRecord<'_>,
        cuts: Option<&BTreeMap<PartitionId, PartitionCut>>,
    ) {
        if cuts.is_none() {
            self.causes.apply(id, record);
            self.causes.forget_ended();
        }

        let entry = match record.batch {
            BatchKind::Plain if cuts.is_some() => None,
            BatchKind::Plain => Store::Offsets.entry(record),
            BatchKind::Transactional(producer) => {
                self.open.entry((id, producer)).or_insert(record.offset);
                Store::Offsets.entry(record)
            }
            BatchKind::Marker(producer, end) => {
                let first = self.open.remove(&(id, producer));
                let is_held = cuts.is_none_or(|cuts| {
                    let found = cuts.get(&id).zip(first);
                    found.is_some_and(|(cut, first)| cut.late.contains_key(&first))
                });
                Some(Entry::Marker(
                    producer.0,
                    is_held && end == ControlType::Commit,
                ))
            }
        };

        if let Some(entry) = entry {
            self.newest.entry(id.index).or_default().apply(entry);
        }
    }
}
