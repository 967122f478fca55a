//! Walks all retained messages that match a filter, in bounded steps.
//!
//! A walk starts in topic order, and reads each page of entries by location. Entries that are
//! scattered over the log take one read each. Once those reads have cost as much as reading the
//! whole log, the walk scans the log for the remaining topics, and takes the entries that the index
//! points to. So no walk costs more than about twice the cheaper strategy. A walk whose position is
//! stored stays in topic order, which is the same at every node.

use std::{ops::ControlFlow, sync::Arc};

use mainstem_broker_mapping::topic;
use mainstem_broker_mqtt_base::{PublishError, limits::RETAINED_SCAN_STEP};
use mainstem_record::{Offset, PartitionIndex};

use super::{Retained, RetainedEntry, index::IndexSlot, read::Page, records::Entry};

/// A read of a few entries costs about as much as this many bytes of a sequential read.
const READ_COST_BYTES: u64 = 32 << 10;
/// A walk that takes no more reads than this stays in the order of topics.
const READS_MIN: u64 = 256;
/// Bytes that a scan of the log reads at once.
const SCAN_READ_BYTES: usize = 128 << 10;

/// The position of a walk.
#[derive(Debug, Clone, Default)]
pub struct Walk {
    /// The last topic that is done.
    after: Option<Arc<str>>,
    phase: WalkPhase,
}

#[derive(Debug, Clone)]
enum WalkPhase {
    /// Reading by index, in topic order.
    Index { reads: u64 },
    /// Scanning in log order, each partition up to its offset in `ends`.
    Log {
        ends: Arc<[Offset]>,
        index: PartitionIndex,
        from: Offset,
    },
    /// Reading in topic order the entries that were written after the scan began.
    Recent { ends: Arc<[Offset]> },
    /// Returning the topics that were cleared since a cut, as empty messages. The location of such
    /// a message is the number of the deletion. [`WalkPhase::Recent`] follows.
    Cleared(Cut),
}

/// The position of the index at one moment, which tells later entries from earlier ones.
#[derive(Debug, Clone)]
pub struct Cut {
    ends: Arc<[Offset]>,
    deletions: usize,
}

/// One step of a walk.
pub struct Stride {
    /// The messages of this step.
    pub entries: Vec<RetainedEntry>,
    /// The position after all of `entries`. `None` if the walk is over.
    pub next: Option<Walk>,
}

impl Default for WalkPhase {
    fn default() -> Self {
        Self::Index { reads: 0 }
    }
}

fn end_of(ends: &[Offset], index: PartitionIndex) -> Option<Offset> {
    ends.get(usize::try_from(index.0).ok()?).copied()
}

// === impl Walk ===

impl Walk {
    /// Creates a walk over the messages that have changed since `cut`.
    pub fn since(cut: Cut) -> Self {
        Self {
            after: None,
            phase: WalkPhase::Cleared(cut),
        }
    }

    /// A walk over the topics after `after`.
    pub fn after(after: Option<Arc<str>>) -> Self {
        let phase = WalkPhase::default();
        Self { after, phase }
    }

    /// Moves past one entry of the next stride, for a caller that cannot take the whole stride.
    pub fn pass(&mut self, entry: &RetainedEntry) {
        match &mut self.phase {
            WalkPhase::Log { from, .. } => *from = entry.location.next(),
            WalkPhase::Cleared(cut) => cut.deletions = entry.location.0 as usize + 1,
            WalkPhase::Index { .. } | WalkPhase::Recent { .. } => {
                self.after = Some(entry.topic.clone())
            }
        }
    }

    /// Whether the next stride has only messages that changed during the walk. The walk may already
    /// have returned earlier messages of the same topics.
    pub fn is_revisiting(&self) -> bool {
        matches!(self.phase, WalkPhase::Recent { .. })
    }
}

// === impl Retained ===

impl Retained {
    /// Returns at most `limit` next messages of a walk. The stride may be empty although the walk
    /// continues.
    pub async fn stride(
        &self,
        filter: &str,
        walk: &Walk,
        limit: usize,
    ) -> Result<Stride, PublishError> {
        let after = walk.after.as_deref();
        let selection = match &walk.phase {
            WalkPhase::Index { .. } => self.select(filter, after, limit, |_, _| true),
            WalkPhase::Recent { ends } => self.select(filter, after, limit, |topic, slot| {
                Some(slot.location) >= end_of(ends, self.store.index_of(topic))
            }),
            WalkPhase::Cleared(cut) => return Ok(self.cleared(filter, cut, limit)),
            WalkPhase::Log { ends, index, from } => {
                let scanning = self.scan(filter, after, ends, *index, *from, limit);
                let (mut entries, phase) = scanning.await?;
                self.remove_outdated(&mut entries);

                let after = walk.after.clone();
                let next = Some(Walk { after, phase });
                return Ok(Stride { entries, next });
            }
        };

        let loaded = self.load(selection.found).await?;
        let next = selection.next.map(|after| Walk {
            after: Some(after),
            phase: match &walk.phase {
                WalkPhase::Index { reads } => self.phase_after(reads + loaded.reads),
                phase => phase.clone(),
            },
        });
        let mut entries = loaded.entries;
        self.remove_outdated(&mut entries);
        Ok(Stride { entries, next })
    }

    /// Like [`Retained::stride`], for the messages that match any of `filters`, and always in topic
    /// order.
    pub async fn stride_in_order(
        &self,
        filters: &[Arc<str>],
        walk: &Walk,
        limit: usize,
    ) -> Result<Stride, PublishError> {
        let page = self.page_of_any(filters, walk.after.as_deref(), limit);
        let Page { mut entries, next } = page.await?;
        self.remove_outdated(&mut entries);

        let next = next.map(|end| Walk::after(Some(end)));
        Ok(Stride { entries, next })
    }

    /// Like [`Retained::page`], for the messages that match any of `filters`.
    pub async fn page_of_any(
        &self,
        filters: &[Arc<str>],
        after: Option<&str>,
        limit: usize,
    ) -> Result<Page, PublishError> {
        let mut found = Vec::<(Arc<str>, IndexSlot)>::new();
        let mut end = None::<Arc<str>>;
        for filter in filters {
            let limit = limit.div_ceil(filters.len());
            let selection = self.select(filter, after, limit, |_, _| true);
            found.extend(selection.found);
            end = end.into_iter().chain(selection.next).min();
        }
        // Beyond the first end, some filter has not been searched.
        found.retain(|(topic, _)| end.as_ref().is_none_or(|end| topic <= end));
        found.sort_by(|one, other| one.0.cmp(&other.0));
        found.dedup_by(|one, other| one.0 == other.0);
        let entries = self.load(found).await?.entries;
        Ok(Page { entries, next: end })
    }

    /// Returns the current position of the index.
    pub fn cut(&self) -> Cut {
        let ends = self.store.indexes().map(|index| self.store.applied(index));
        Cut {
            ends: ends.collect(),
            deletions: self.index.read().deletions_end(),
        }
    }

    /// Whether [`Walk::since`] finds this message.
    pub fn is_since(&self, cut: &Cut, entry: &RetainedEntry) -> bool {
        Some(entry.location) >= end_of(&cut.ends, self.store.index_of(&entry.topic))
    }

    fn cleared(&self, filter: &str, cut: &Cut, limit: usize) -> Stride {
        let index = self.index.read();
        let ends = cut.ends.clone();
        let mut entries = Vec::new();
        let mut next = None;
        for (examined, (number, name, place)) in index.cleared(cut.deletions).enumerate() {
            if entries.len() >= limit || examined >= RETAINED_SCAN_STEP {
                next = Some(number);
                break;
            }
            if topic::matches(filter, name) {
                entries.push(Entry::deletion(place).into_retained(name, Offset(number as i64)));
            }
        }
        let phase = match next {
            Some(deletions) => WalkPhase::Cleared(Cut { ends, deletions }),
            None => WalkPhase::Recent { ends },
        };
        let next = Some(Walk { after: None, phase });
        Stride { entries, next }
    }

    fn phase_after(&self, reads: u64) -> WalkPhase {
        let log_bytes = || {
            let stored_bytes = self.index.read().stored_bytes();
            stored_bytes.max(self.store.local_bytes())
        };
        if reads <= READS_MIN || reads * READ_COST_BYTES < log_bytes() {
            return WalkPhase::Index { reads };
        }
        WalkPhase::Log {
            ends: self.cut().ends,
            index: PartitionIndex(0),
            from: Offset::ZERO,
        }
    }

    /// Reads the log once, for the topics after `after`. Returns the entries and the next phase.
    async fn scan(
        &self,
        filter: &str,
        after: Option<&str>,
        ends: &Arc<[Offset]>,
        index: PartitionIndex,
        from: Offset,
        limit: usize,
    ) -> Result<(Vec<RetainedEntry>, WalkPhase), PublishError> {
        let ends = ends.clone();
        let mut entries = Vec::new();
        let Some(end) = end_of(&ends, index) else {
            return Ok((entries, WalkPhase::Recent { ends }));
        };
        if from >= end {
            let index = PartitionIndex(index.0 + 1);
            let from = Offset::ZERO;
            return Ok((entries, WalkPhase::Log { ends, index, from }));
        }

        let _room = Box::pin(self.room_to_load(SCAN_READ_BYTES)).await;
        let (chunk, is_corrupt) = self.store.read(index, from, SCAN_READ_BYTES).await?;
        if is_corrupt {
            self.report_corrupt(&self.store.topic.partition_name(index));
        }

        let (count, stored_bytes) = {
            let index = self.index.read();
            (index.len(), index.stored_bytes())
        };
        // A scan of more than the cache holds would only evict the messages that other
        // subscriptions use.
        let is_cached = self.cache.lock().could_hold(count, stored_bytes);

        let is_live = self.liveness();
        let mut next = chunk.next;
        self.each_entry(&chunk, from, |name, location, value| {
            if location >= end || entries.len() >= limit {
                next = location;
                return ControlFlow::Break(());
            }
            let is_current = |slot: IndexSlot| slot.location == location && is_live(name, &slot);
            let is_wanted = after < Some(name)
                && topic::matches(filter, name)
                && self.index.read().get(name).is_some_and(is_current);
            if is_wanted {
                entries.extend(if is_cached {
                    self.decode((index, location), name, value)
                } else {
                    Entry::decode(value).map(|entry| entry.into_retained(name, location))
                });
            }
            ControlFlow::Continue(())
        });

        let from = next;
        Ok((entries, WalkPhase::Log { ends, index, from }))
    }
}
