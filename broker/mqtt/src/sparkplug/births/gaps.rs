//! Finds the gaps in the sequence numbers between each record of a read and the record's birth.
//!
//! All messages of an edge node are followed from its birth on, whatever the read selects and whatever
//! its caller may see. The node caches the progress. A long log is therefore read once, and a search
//! that runs out of time is continued by the next one.

use std::{collections::BTreeMap, ops::RangeInclusive};

use mainstem_record::{Offset, PartitionId};
use mainstem_sparkplug::{Kind, Numbering, Stamp, Topic, Verdict};
use parking_lot::Mutex;

use super::{
    NamedRecord,
    last::LastBirths,
    reads::{SEARCH_BYTES_MAX, SparkplugReader, node_filter},
};

/// The most memory for a node's cache, which is enough for about 45,000 edge nodes. A full cache starts afresh.
const CACHE_BYTES_MAX: usize = 64 << 20;

/// The findings among one edge node's messages, from a birth up to the offset `end`.
#[derive(Clone, Default)]
struct GapHistory {
    end: i64,
    numbering: Numbering,
    /// The offset of each gap that has ended a birth.
    gaps: Vec<i64>,
    /// True if no birth has followed the last gap.
    is_broken: bool,
    /// The offsets of each run of doubtful messages.
    doubts: Vec<RangeInclusive<i64>>,
    /// True if the last message was doubtful.
    is_in_doubt: bool,
}

impl GapHistory {
    fn memory_bytes(&self, filter: &str) -> usize {
        // The nodes of a map are about half full.
        2 * size_of::<(BirthKey, Self)>()
            + filter.len()
            + Numbering::MEMORY_BYTES
            + size_of_val(self.gaps.as_slice())
            + size_of_val(self.doubts.as_slice())
    }

    fn note(&mut self, topic: &Topic<'_>, stamp: Option<Stamp>, offset: i64) {
        let verdict = self.numbering.note(topic, stamp);
        match (verdict, self.doubts.last_mut()) {
            (Verdict::Gap, _) if !self.is_broken => {
                self.gaps.push(offset);
                self.is_broken = true;
            }
            (Verdict::Doubtful, Some(run)) if self.is_in_doubt => *run = *run.start()..=offset,
            (Verdict::Doubtful, _) => self.doubts.push(offset..=offset),
            (Verdict::Gap | Verdict::Unbroken, _) => {}
        }

        self.is_broken &= topic.kind != Kind::Birth;
        self.is_in_doubt = verdict == Verdict::Doubtful;
        self.end = offset + 1;
    }

    /// Whether a birth may be lost between `record` and its birth. `None` if that is not known yet.
    fn may_hide_birth(&self, record: &NamedRecord<'_>) -> Option<bool> {
        let next_gap = self.gaps.partition_point(|gap| *gap <= record.born);
        if self
            .gaps
            .get(next_gap)
            .is_some_and(|gap| *gap <= record.offset)
        {
            return Some(true);
        }
        if self.end <= record.offset {
            return None;
        }

        let next_run = self
            .doubts
            .partition_point(|run| *run.end() < record.offset);
        let run = self.doubts.get(next_run);
        Some(run.is_some_and(|run| run.contains(&record.offset)))
    }
}

/// A partition, the filter of an edge node's messages, and the offset of the birth that a history begins with.
type BirthKey = (PartitionId, String, i64);

/// A node's findings among the sequence numbers that its operators' searches have followed.
#[derive(Default)]
pub(super) struct GapCache(Mutex<CachedHistories>);

#[derive(Default)]
struct CachedHistories {
    by_birth: BTreeMap<BirthKey, GapHistory>,
    bytes: usize,
}

impl CachedHistories {
    fn insert(&mut self, key: BirthKey, history: &GapHistory) {
        let bytes = history.memory_bytes(&key.1);
        let cached = self.by_birth.get(&key);
        if bytes > CACHE_BYTES_MAX || cached.is_some_and(|cached| cached.end >= history.end) {
            return;
        }

        self.bytes -= cached.map_or(0, |cached| cached.memory_bytes(&key.1));
        if self.bytes + bytes > CACHE_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += bytes;
        self.by_birth.insert(key, history.clone());
    }
}

struct SoughtHistory {
    history: GapHistory,
    /// The offsets from the first birth to the last record that the history must include.
    offsets: RangeInclusive<i64>,
}

/// The histories that one read needs, by the filter of each edge node's messages.
pub(super) struct GapSearch(BTreeMap<String, SoughtHistory>);

impl GapSearch {
    /// Begins with the cached histories for the ascending `records`.
    pub(super) fn load(
        cache: &GapCache,
        id: PartitionId,
        births: &LastBirths,
        records: &[&NamedRecord<'_>],
    ) -> Self {
        let mut spans = BTreeMap::<String, RangeInclusive<i64>>::new();
        for record in records {
            // The numbers begin anew at the edge node's birth, so every page gets the same result from there.
            let node_birth = births.last_before(&record.topic.node_birth(), record.offset);
            let born = node_birth.map_or(record.born, |found| found.receipt.offset);
            spans
                .entry(node_filter(&record.topic))
                .and_modify(|span| *span = born.min(*span.start())..=record.offset)
                .or_insert(born..=record.offset);
        }

        let cached = cache.0.lock();
        let nodes = spans.into_iter().map(|(filter, offsets)| {
            let born = *offsets.start();
            let history = match cached.by_birth.get(&(id, filter.clone(), born)) {
                Some(history) => history.clone(),
                None => GapHistory {
                    end: born,
                    ..GapHistory::default()
                },
            };
            (filter, SoughtHistory { history, offsets })
        });
        Self(nodes.collect())
    }

    pub(super) fn store(&self, cache: &GapCache, id: PartitionId) {
        let mut cached = cache.0.lock();
        for (filter, sought) in &self.0 {
            let key = (id, filter.clone(), *sought.offsets.start());
            cached.insert(key, &sought.history);
        }
    }

    /// Reads the messages that the histories lack. A failed or cancelled call keeps its progress.
    pub(super) async fn complete(&mut self, reader: &mut SparkplugReader<'_>) -> Option<()> {
        let mut open = BTreeMap::from_iter(
            self.0
                .iter_mut()
                .map(|(filter, sought)| (filter.clone(), sought)),
        );

        let mut searched = Offset::ZERO;
        loop {
            let start = reader.log_start()?;
            for SoughtHistory { history, .. } in open.values_mut() {
                history.end = history.end.max(searched.0);
                // The numbers of deleted records are unknown, rather than missing.
                if history.end < start.0 {
                    history.end = start.0;
                    history.numbering = Numbering::default();
                }
            }

            open.retain(|_, sought| sought.history.end <= *sought.offsets.end());
            let Some(from) = open.values().map(|sought| sought.history.end).min() else {
                return Some(());
            };
            let last = open.values().map(|sought| *sought.offsets.end()).max()?;
            let mut offsets = Offset(from)..Offset(last).next();

            // Only one chunk is held at a time, so the budget applies to each read.
            reader.bytes_left = SEARCH_BYTES_MAX;
            for record in reader.read_next_of_nodes(&mut offsets, &open).await? {
                let topic = Topic::parse(&record.topic)?;
                let history = &mut open.get_mut(&node_filter(&topic))?.history;
                if record.receipt.offset < history.end {
                    continue;
                }

                let stamping = record.decode(&reader.parts.core, |record| {
                    Stamp::of(&Topic::parse(&record.topic)?, &record.payload)
                });
                history.note(&topic, stamping.await?, record.receipt.offset);
            }
            searched = offsets.start;
        }
    }

    /// Whether a birth may be lost between `record` and the record's birth. Returns `None` if the search
    /// has not reached the record.
    pub(super) fn may_hide_birth(&self, record: &NamedRecord<'_>) -> Option<bool> {
        let sought = self.0.get(&node_filter(&record.topic))?;
        sought.history.may_hide_birth(record)
    }
}
