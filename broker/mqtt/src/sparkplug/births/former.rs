//! Finds the times at which a sender had other aliases than at one of its births.
//!
//! After a step of the clock, any former birth can be the one of a repeat's time. So all the sender's
//! stored births are read, from the oldest on, and only a summary is kept. The node caches that summary.
//! A long log is therefore read once, and a search that runs out of time is continued by the next one.

use std::{
    collections::BTreeMap,
    ops::{Range, RangeInclusive},
};

use mainstem_broker_mapping::sparkplug::BIRTHS;
use mainstem_log::LabelFilters;
use mainstem_record::{Offset, PartitionId};
use mainstem_sparkplug::{Birth, Receipt, timestamp_of};
use parking_lot::Mutex;

use super::{
    NamedRecord,
    reads::{NAMED_SENDERS_MAX, SEARCH_BYTES_MAX, SparkplugReader},
};
use crate::sparkplug::SparkplugRecord;

/// The most memory for the summaries in a node's cache. A full cache starts afresh.
const CACHE_BYTES_MAX: usize = 16 << 20;
/// The offsets before a birth that are searched first for the last data of the former birth.
const LAST_DATA_STEP: i64 = 1024;

/// The earliest and the latest of some timestamps, or `None` if there are none.
type TimeSpan = Option<RangeInclusive<u64>>;

fn widen(span: &mut TimeSpan, times: impl IntoIterator<Item = u64>) {
    for ms in times {
        let (first_ms, last_ms) = span.take().map_or((ms, ms), RangeInclusive::into_inner);
        *span = Some(first_ms.min(ms)..=last_ms.max(ms));
    }
}

#[derive(Clone, Copy)]
struct BirthSummary {
    receipt: Receipt,
    sent_ms: Option<u64>,
    /// The hash of the birth's declarations. `None` if the payload cannot be read.
    fingerprint: Option<u64>,
}

impl BirthSummary {
    /// Returns the sender's time at the birth `at`, by the clock of this birth.
    fn clock_at(&self, at: &Self) -> Option<u64> {
        let elapsed_ms = at
            .receipt
            .timestamp_ms
            .saturating_sub(self.receipt.timestamp_ms);
        Some(self.sent_ms?.saturating_add_signed(elapsed_ms))
    }
}

/// The summary of one sender's births below the offset `end`.
#[derive(Clone, Default)]
struct AliasHistory {
    end: i64,
    last: Option<BirthSummary>,
    /// The sender's times before the birth `last`.
    times: TimeSpan,
    /// The offset of each birth that has changed the aliases, with the sender's times before that birth.
    changes: Vec<(i64, TimeSpan)>,
}

impl AliasHistory {
    fn memory_bytes(&self, topic: &str) -> usize {
        // The nodes of a map are about half full.
        2 * size_of::<(SenderKey, Self)>() + topic.len() + size_of_val(self.changes.as_slice())
    }

    /// Adds the sender's next birth. `data` is the topic of the sender's data. The history stays
    /// unchanged if the call fails or is cancelled.
    async fn add(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        record: &SparkplugRecord,
        data: &str,
    ) -> Option<()> {
        let receipt = record.receipt;
        let parsing = record.decode(&reader.parts.core, move |record| {
            let birth = Birth::parse(&record.payload).ok();
            let summary = BirthSummary {
                receipt,
                sent_ms: timestamp_of(&record.payload),
                fingerprint: birth.as_ref().map(Birth::fingerprint),
            };
            (birth, summary)
        });
        let (birth, next) = parsing.await?;

        if let Some(former) = self.last {
            let mut times = self.times.clone();
            // The clock may have stepped between two births, so the clocks of both count.
            let clocks = [
                former.sent_ms,
                former.clock_at(&next),
                next.clock_at(&former),
                next.sent_ms,
            ];
            widen(&mut times, clocks.into_iter().flatten());

            let born = Offset(former.receipt.offset);
            if former.fingerprint != next.fingerprint
                && !keeps_aliases(reader, birth, &record.topic, born).await?
            {
                // The births miss a step if a link has delivered them at once, so the last data counts too.
                let offsets = born.max(reader.log_start()?)..Offset(receipt.offset);
                widen(&mut times, last_data_times(reader, data, offsets).await?);
                self.changes.push((receipt.offset, times.clone()));
            }
            self.times = times;
        }

        self.last = Some(next);
        self.end = receipt.offset + 1;
        Some(())
    }
}

/// Whether `birth` is known to decode the data of the former birth at `topic` and `offset`.
async fn keeps_aliases(
    reader: &mut SparkplugReader<'_>,
    birth: Option<Birth>,
    topic: &str,
    offset: Offset,
) -> Option<bool> {
    let offsets = offset.max(reader.log_start()?)..offset.next();
    let filters = LabelFilters::new([topic]);
    let records = reader.read(offsets, &filters, |name| name == topic).await?;
    let Some((birth, former)) = birth.zip(records.first()) else {
        return Some(false);
    };
    let comparing = former.decode(&reader.parts.core, move |former| {
        Birth::parse(&former.payload).is_ok_and(|former| birth.keeps_aliases_of(&former))
    });
    comparing.await
}

/// Returns the timestamps of the last few messages at the topic `data` among `offsets`.
async fn last_data_times(
    reader: &mut SparkplugReader<'_>,
    data: &str,
    mut offsets: Range<Offset>,
) -> Option<Vec<u64>> {
    let filters = LabelFilters::new([data]);
    let mut times = Vec::new();
    let mut has_data = false;
    let mut step = LAST_DATA_STEP;
    while !has_data && !offsets.is_empty() {
        let mut window = Offset(offsets.end.0.saturating_sub(step)).max(offsets.start)..offsets.end;
        offsets.end = window.start;
        step = step.saturating_mul(2);

        while !window.is_empty() {
            reader.bytes_left = SEARCH_BYTES_MAX.checked_sub(size_of_val(times.as_slice()))?;
            for record in reader
                .read_next(&mut window, &filters, |name| name == data)
                .await?
            {
                let reading =
                    record.decode(&reader.parts.core, |record| timestamp_of(&record.payload));
                times.extend(reading.await?);
                has_data = true;
            }
        }
    }
    Some(times)
}

/// A partition, and the topic of a sender's births.
type SenderKey = (PartitionId, String);

/// A node's summaries of the births that its operators' searches have read.
#[derive(Default)]
pub(super) struct AliasHistoryCache(Mutex<CachedHistories>);

#[derive(Default)]
struct CachedHistories {
    by_sender: BTreeMap<SenderKey, AliasHistory>,
    bytes: usize,
}

impl CachedHistories {
    fn insert(&mut self, key: SenderKey, history: &AliasHistory) {
        let bytes = history.memory_bytes(&key.1);
        let cached = self.by_sender.get(&key);
        if bytes > CACHE_BYTES_MAX || cached.is_some_and(|cached| cached.end >= history.end) {
            return;
        }
        self.bytes -= cached.map_or(0, |cached| cached.memory_bytes(&key.1));
        if self.bytes + bytes > CACHE_BYTES_MAX {
            *self = Self::default();
        }
        self.bytes += bytes;
        self.by_sender.insert(key, history.clone());
    }
}

struct SoughtHistory<'a> {
    history: AliasHistory,
    /// The topic of the sender's data.
    data: &'a str,
    /// The offset of the last birth that the history must include.
    born: i64,
}

/// The histories that one read needs, by the topic of each sender's births.
pub(super) struct FormerBirths<'a>(BTreeMap<String, SoughtHistory<'a>>);

impl<'a> FormerBirths<'a> {
    /// Begins with the cached histories for the ascending data messages `records`.
    pub(super) fn load(cache: &AliasHistoryCache, records: &[&NamedRecord<'a>]) -> Self {
        let last_records =
            BTreeMap::from_iter(records.iter().map(|record| (record.topic.birth(), record)));
        let cached = cache.0.lock();
        let senders = last_records.into_iter().map(|(topic, record)| {
            let history = cached
                .by_sender
                .get(&(record.stored.partition, topic.clone()));
            let sought = SoughtHistory {
                history: history.cloned().unwrap_or_default(),
                data: &record.stored.topic,
                born: record.born,
            };
            (topic, sought)
        });
        Self(senders.collect())
    }

    pub(super) fn store(&self, cache: &AliasHistoryCache, id: PartitionId) {
        let mut cached = cache.0.lock();
        for (topic, sought) in &self.0 {
            cached.insert((id, topic.clone()), &sought.history);
        }
    }

    /// Reads the births that the histories lack. A failed or cancelled call keeps its progress.
    pub(super) async fn complete(&mut self, reader: &mut SparkplugReader<'_>) -> Option<()> {
        let mut open = BTreeMap::from_iter(
            self.0
                .iter_mut()
                .map(|(topic, sought)| (topic.as_str(), sought)),
        );

        let mut searched = Offset::ZERO;
        loop {
            searched = searched.max(reader.log_start()?);
            open.retain(|_, sought| {
                sought.history.end = sought.history.end.max(searched.0);
                sought.history.end <= sought.born
            });
            let Some(from) = open.values().map(|sought| sought.history.end).min() else {
                return Some(());
            };

            let last = open.values().map(|sought| sought.born).max()?;
            let filters = if open.len() <= NAMED_SENDERS_MAX {
                LabelFilters::new(open.keys().copied())
            } else {
                LabelFilters::new(BIRTHS)
            };
            let mut offsets = Offset(from)..Offset(last).next();

            // Only one chunk is held at a time, so the budget applies to each read.
            reader.bytes_left = SEARCH_BYTES_MAX;
            let is_wanted = |topic: &str| open.contains_key(topic);
            for record in reader.read_next(&mut offsets, &filters, is_wanted).await? {
                let sought = open.get_mut(record.topic.as_str())?;
                if record.receipt.offset >= sought.history.end {
                    reader.bytes_left = SEARCH_BYTES_MAX;
                    sought.history.add(reader, &record, sought.data).await?;
                }
            }
            searched = offsets.start;
        }
    }

    /// Whether the sender may have had other aliases at the time of `record` than at the record's birth.
    /// Returns `None` if the search has not reached that birth.
    pub(super) fn is_foreign(&self, record: &NamedRecord<'_>) -> Option<bool> {
        let history = &self.0.get(&record.topic.birth())?.history;
        let count = history
            .changes
            .partition_point(|(offset, _)| *offset <= record.born);
        let times = history.changes[..count]
            .last()
            .and_then(|(_, times)| times.as_ref());
        let is_foreign = times
            .zip(record.sent_ms)
            .is_some_and(|(times, ms)| times.contains(&ms));
        (history.end > record.born).then_some(is_foreign)
    }
}
