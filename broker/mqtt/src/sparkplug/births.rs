//! Finds the births for the Sparkplug records in one read of an operator.
//!
//! A certificate is its sender's newest birth, so it serves all later records. For earlier records,
//! the log is searched backwards through the index of MQTT topics.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::Isolation;
use mainstem_broker_mapping::sparkplug::{BIRTHS, certificate_of};
use mainstem_broker_mqtt_base::scan::inspect;
use mainstem_log::{Chunk, LabelFilters, Read};
use mainstem_record::{Offset, PartitionId};
use mainstem_sparkplug::{Birth, Kind, Receipt, Topic};

use super::{SparkplugRecord, holds_sparkplug};
use crate::{limits::FOLLOW_READ_BYTES, starts::StartFinder};

/// The most bytes that one search reads from the log and keeps in memory, together.
const SEARCH_BYTES_MAX: usize = 128 << 20;
/// The offsets that the first step back covers, and the factor by which each step grows.
const FIRST_STEP: i64 = 4096;
const STEP_GROWTH: i64 = 8;
/// The most births that are looked up by name. For more, all births are read.
const NAMED_BIRTHS_MAX: usize = 256;

/// The birth of each Sparkplug record in one read.
#[derive(Debug, Default)]
pub struct SparkplugBirths {
    by_offset: BTreeMap<Offset, Arc<Birth>>,
    is_partial: bool,
}

struct FoundBirth {
    receipt: Receipt,
    /// `None` if the payload cannot be read.
    birth: Option<Arc<Birth>>,
    is_certified: bool,
}

struct BirthSearch<'a> {
    parts: &'a StartFinder,
    id: PartitionId,
    /// The topics of the births that are still sought, each with the first offset that needs one.
    sought: BTreeMap<String, i64>,
    /// The births by topic and offset. From a topic's first one on, none is missing.
    found: BTreeMap<String, BTreeMap<i64, FoundBirth>>,
    bytes_left: usize,
}

impl SparkplugBirths {
    /// Returns the birth that names the aliases of the record at `offset`. An unknown birth is
    /// empty, and `None` means that the record has no Sparkplug topic.
    pub fn at(&self, offset: Offset) -> Option<&Arc<Birth>> {
        self.by_offset.get(&offset)
    }

    /// Whether the search has failed or has reached a limit, so that stored births may be missing.
    pub fn is_partial(&self) -> bool {
        self.is_partial
    }

    /// Finds the births for the records of `chunk`, among the births whose topics pass `may_read`.
    pub(crate) async fn find(
        parts: &StartFinder,
        id: PartitionId,
        chunk: &Chunk,
        deadline: Duration,
        may_read: impl Fn(&str) -> bool,
    ) -> Self {
        let mut births = Self::default();
        let image = parts.core.image();
        let scan = parts.delivery.scan_in(&image, id);
        let Some(scan) = scan.filter(|scan| holds_sparkplug(&image, scan.kafka_topic)) else {
            return births;
        };
        let mut search = BirthSearch {
            parts,
            id,
            sought: BTreeMap::new(),
            found: BTreeMap::new(),
            bytes_left: SEARCH_BYTES_MAX,
        };
        let unknown = Arc::new(Birth::default());
        let mut records = Vec::new();
        inspect(&scan, chunk, Offset::ZERO, &mut String::new(), |scanned| {
            let Some(topic) = Topic::parse(scanned.topic) else {
                return ControlFlow::Continue(());
            };
            if search
                .spend(size_of::<SparkplugRecord>() + 3 * scanned.topic.len())
                .is_none()
            {
                births.is_partial = true;
                return ControlFlow::Break(());
            }
            births.by_offset.insert(scanned.offset, unknown.clone());
            if topic.kind != Kind::Birth && may_read(&topic.birth()) {
                for birth in [topic.birth(), topic.node_birth()] {
                    search.sought.entry(birth).or_insert(scanned.offset.0);
                }
                records.push(SparkplugRecord::at(id, scanned));
            }
            ControlFlow::Continue(())
        });
        let Some(last) = records.last() else {
            return births;
        };
        // A producer's birth has no certificate.
        let are_published = records.iter().all(|record| record.is_published);
        let searching = async {
            let has_certificates = !are_published || search.in_certificates().await.is_some();
            search.in_log(Offset(last.receipt.offset)).await.is_some() && has_certificates
        };
        let env = &parts.core.env;
        let finished = env
            .timeout(deadline.saturating_sub(env.now()), searching)
            .await;
        births.is_partial |= !matches!(finished, Ok(true)) && !search.sought.is_empty();
        for record in &records {
            tokio::task::consume_budget().await;
            if let Some(birth) = search.birth_of(record) {
                births
                    .by_offset
                    .insert(Offset(record.receipt.offset), birth);
            }
        }
        births
    }
}

impl BirthSearch<'_> {
    fn spend(&mut self, bytes: usize) -> Option<()> {
        self.bytes_left = self.bytes_left.checked_sub(bytes)?;
        Some(())
    }

    async fn in_certificates(&mut self) -> Option<()> {
        let retained = &self.parts.retained;
        if !retained
            .join_with(&["#"], &[], BTreeSet::from([self.id]))
            .await
        {
            return None;
        }
        for topic in Vec::from_iter(self.sought.keys().cloned()) {
            let page = retained.page(&certificate_of(&topic), None, 1).await.ok()?;
            if let Some(birth) = page.entries.first().and_then(SparkplugRecord::certified_by)
                && birth.partition == self.id
            {
                self.add(birth, true).await?;
            }
        }
        Some(())
    }

    async fn in_log(&mut self, mut end: Offset) -> Option<()> {
        let start = self.parts.core.reader(self.id).ok()?.ends().log_start;
        let mut step = FIRST_STEP;
        while start < end && !self.sought.is_empty() {
            let from = Offset(end.0.saturating_sub(step)).max(start);
            for birth in self.read(from..end).await?.into_iter().rev() {
                self.add(birth, false).await?;
            }
            end = from;
            step = step.saturating_mul(STEP_GROWTH);
        }
        Some(())
    }

    /// Returns all sought births among `offsets`, in order.
    async fn read(&mut self, mut offsets: Range<Offset>) -> Option<Vec<SparkplugRecord>> {
        let parts = self.parts;
        let reader = parts.core.reader(self.id).ok()?;
        let image = parts.core.image();
        let scan = parts.delivery.scan_in(&image, self.id)?;
        let filters = if self.sought.len() <= NAMED_BIRTHS_MAX {
            LabelFilters::new(self.sought.keys().map(String::as_str))
        } else {
            LabelFilters::new(BIRTHS)
        };
        let mut births = Vec::new();
        while !offsets.is_empty() {
            let read = Read {
                from: offsets.start,
                bytes_max: FOLLOW_READ_BYTES,
                at_least_one_batch: true,
                end: offsets.end,
            };
            let chunk = reader
                .read_matching(&filters, read, Isolation::ReadCommitted)
                .await;
            let chunk = chunk.ok().filter(|chunk| chunk.next > offsets.start)?;
            let mut bytes = chunk.bytes;
            inspect(
                &scan,
                &chunk,
                offsets.start,
                &mut String::new(),
                |scanned| {
                    if scanned.offset >= offsets.end || bytes > self.bytes_left {
                        return ControlFlow::Break(());
                    }
                    if self.sought.contains_key(scanned.topic) {
                        let birth = SparkplugRecord::of(self.id, scanned);
                        bytes += size_of_val(&birth) + birth.topic.len() + birth.payload.len();
                        births.push(birth);
                    }
                    ControlFlow::Continue(())
                },
            );
            self.spend(bytes)?;
            offsets.start = chunk.next;
            tokio::task::yield_now().await;
        }
        Some(births)
    }

    /// Adds a birth. The births of a topic must be added from the newest to the oldest.
    async fn add(&mut self, record: SparkplugRecord, is_certified: bool) -> Option<()> {
        let receipt = record.receipt;
        let Some(first_needed) = self.sought.get(&record.topic).copied() else {
            return Some(());
        };
        tokio::task::yield_now().await;
        let birth = Birth::parse(&record.payload).ok().map(Arc::new);
        self.spend(birth.as_deref().map_or(0, Birth::memory_bytes))?;
        if receipt.offset < first_needed {
            self.sought.remove(&record.topic);
        }
        let of_topic = self.found.entry(record.topic).or_default();
        of_topic.entry(receipt.offset).or_insert(FoundBirth {
            receipt,
            birth,
            is_certified,
        });
        Some(())
    }

    /// Whether neither a gap nor the disk share has taken a record among `offsets`.
    fn has_all(&self, offsets: Range<Offset>) -> bool {
        let image = self.parts.core.image();
        // The count is only an upper bound for a part of a thinned range.
        let is_thinned = image.partition(self.id).is_none_or(|record| {
            let mut ranges = record.thinned.iter().map(|thinned| &thinned.offsets);
            ranges.any(|range| range.start < offsets.end && offsets.start < range.end)
        });
        let count = offsets.end.0 - offsets.start.0;
        !is_thinned && image.count_offsets(self.id, offsets) == count
    }

    fn birth_of(&self, record: &SparkplugRecord) -> Option<Arc<Birth>> {
        let topic = Topic::parse(&record.topic)?;
        let offset = record.receipt.offset;
        let last_at = |name: String| Some(self.found.get(&name)?.range(..offset).next_back()?.1);
        let own = last_at(topic.birth())?;
        let born = own.receipt.offset;
        let is_ended = last_at(topic.node_birth()).is_some_and(|node| node.receipt.offset > born);
        let is_last = !is_ended
            && (own.is_certified
                || (self.has_all(Offset(born)..Offset(offset))
                    && !record.may_be_reborn_elsewhere(
                        &topic,
                        own.receipt,
                        &self.parts.publisher,
                    )));
        own.birth.clone().filter(|_| is_last)
    }
}
