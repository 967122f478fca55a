//! Finds the births for the Sparkplug records in one read of an operator.
//!
//! The log is searched backwards for births and deaths, through the index of MQTT topics. A
//! certificate may be outdated, so it only stands in for records that the log has lost. Sequence
//! numbers have no index, and are checked only near the read. Only for data that is older than its
//! birth are they also followed from that birth on, until they show a step of the clock.
//! Data that may be a repeat gets no names if it dates from the time of a birth with other aliases.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{ControlFlow, Range, RangeInclusive},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::Isolation;
use mainstem_broker_mapping::sparkplug::{BIRTHS, MESSAGES, certificate_of};
use mainstem_broker_mqtt_base::scan::inspect;
use mainstem_log::{Chunk, LabelFilters, Read};
use mainstem_record::{Offset, PartitionId};
use mainstem_sparkplug::{
    Birth, Continuity, Discontinuity, Kind, Receipt, Topic, expanded_bytes, timestamp_of,
};

use super::{SparkplugRecord, holds_sparkplug};
use crate::{limits::FOLLOW_READ_BYTES, starts::StartFinder};

/// The most bytes that one search reads from the log and keeps in memory, together.
const SEARCH_BYTES_MAX: usize = 128 << 20;
/// The offsets that the first step back covers, and the factor by which each step grows.
const FIRST_STEP: i64 = 4096;
const STEP_GROWTH: i64 = 8;
/// The most births that are looked up by name. For more, all births are read.
const NAMED_BIRTHS_MAX: usize = 256;
/// The most offsets and bytes in which one search checks sequence numbers, and the offsets per step.
const SEQUENCE_OFFSETS_MAX: i64 = 65_536;
const SEQUENCE_BYTES_MAX: usize = 16 << 20;
const SEQUENCE_STEP: i64 = 1024;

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

impl FoundBirth {
    /// Returns the sender's time at the birth `at`, by the clock of this birth.
    fn clock_at(&self, at: &Self) -> Option<u64> {
        self.birth.as_ref()?.clock_at(self.receipt, at.receipt)
    }
}

struct BirthSearch<'a> {
    parts: &'a StartFinder,
    id: PartitionId,
    /// The topics of the births that are still sought, each with the first offset that needs one.
    sought: BTreeMap<String, i64>,
    /// The births by topic and offset.
    found: BTreeMap<String, BTreeMap<i64, FoundBirth>>,
    /// True once all births and deaths that matter are known.
    is_log_searched: bool,
    /// The offsets from which earlier births give no names, by the topic of those births.
    ends: BTreeMap<String, BTreeSet<i64>>,
    /// The offsets of the data that is repeated from before a birth.
    repeats: BTreeSet<i64>,
    /// The offsets of the data that is older than its birth, and has only live values.
    older: BTreeSet<i64>,
    /// The timestamps of the data that may be a repeat, by offset.
    doubtful: BTreeMap<i64, u64>,
    /// The offsets of the births whose clock does not fit some of their doubtful data.
    off_pace: BTreeSet<i64>,
    /// The offsets at which an edge node's clock has stepped back, by the topic of the node's births.
    clock_steps: BTreeMap<String, BTreeSet<i64>>,
    /// True while older data may follow a step of the clock that has not been found yet.
    is_seeking_steps: bool,
    /// The times at which a sender may have had other aliases, by the offset of its birth. A range may
    /// be empty. It is missing or ends at `u64::MAX` if the search could not bound those times.
    foreign: BTreeMap<i64, RangeInclusive<u64>>,
    bytes_left: usize,
}

/// Returns the topic or filter of the deaths that end the births at `birth`.
fn death_of(birth: &str) -> String {
    let levels = birth.split('/').enumerate().map(|level| match level {
        (2, "NBIRTH") => "NDEATH",
        (2, _) => "DDEATH",
        (_, other) => other,
    });
    Vec::from_iter(levels).join("/")
}

/// Returns the filter of all messages from the edge node of the topic `name`.
fn node_filter(name: &str) -> Option<String> {
    Topic::parse(name).map(|topic| format!("spBv1.0/{}/+/{}/#", topic.group, topic.node))
}

impl SparkplugBirths {
    /// Returns the birth that names the aliases of the record at `offset`. An unknown birth is
    /// empty, and `None` means that the record has no Sparkplug topic.
    pub fn at(&self, offset: Offset) -> Option<&Arc<Birth>> {
        self.by_offset.get(&offset)
    }

    /// Whether the read has no Sparkplug record.
    pub fn is_empty(&self) -> bool {
        self.by_offset.is_empty()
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
            is_log_searched: false,
            ends: BTreeMap::new(),
            repeats: BTreeSet::new(),
            older: BTreeSet::new(),
            doubtful: BTreeMap::new(),
            off_pace: BTreeSet::new(),
            clock_steps: BTreeMap::new(),
            is_seeking_steps: false,
            foreign: BTreeMap::new(),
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
        births.is_partial |=
            !matches!(finished, Ok(true)) && (!search.sought.is_empty() || !search.is_log_searched);
        // The check of the numbers covers as much as its limits allow.
        let checking = Box::pin(search.check_numbers(&records));
        let _ = env
            .timeout(deadline.saturating_sub(env.now()), checking)
            .await;
        let seeking = Box::pin(search.seek_former_births(&records, deadline));
        let sought = env
            .timeout(deadline.saturating_sub(env.now()), seeking)
            .await;
        births.is_partial |= search.is_seeking_steps;
        let has_former_births = matches!(sought, Ok(Some(())));
        for record in &records {
            tokio::task::consume_budget().await;
            if let Some(birth) = search.birth_of(record) {
                births
                    .by_offset
                    .insert(Offset(record.receipt.offset), birth);
            } else if search.doubtful.contains_key(&record.receipt.offset) {
                births.is_partial |= !has_former_births;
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
        let mut deaths = Vec::new();
        while start < end && !self.sought.is_empty() {
            let from = Offset(end.0.saturating_sub(step)).max(start);
            let births = self.sought.keys();
            let topics: BTreeSet<_> = births
                .flat_map(|birth| [birth.clone(), death_of(birth)])
                .collect();
            let filters = if self.sought.len() <= NAMED_BIRTHS_MAX {
                LabelFilters::new(topics.iter().map(String::as_str))
            } else {
                LabelFilters::new(
                    BIRTHS
                        .map(death_of)
                        .iter()
                        .map(String::as_str)
                        .chain(BIRTHS),
                )
            };
            let records = self
                .read(from..end, &filters, |topic| topics.contains(topic))
                .await?;
            for record in records.into_iter().rev() {
                if Topic::parse(&record.topic)?.kind == Kind::Death {
                    deaths.push(record);
                } else {
                    self.add(record, false).await?;
                }
            }
            self.sought.retain(|topic, first_needed| {
                let last = self
                    .found
                    .get(topic)
                    .and_then(|births| births.range(..*first_needed).next_back());
                last.is_none_or(|(born, _)| *born < from.0)
            });
            end = from;
            step = step.saturating_mul(STEP_GROWTH);
        }
        for death in deaths {
            let topic = Topic::parse(&death.topic)?;
            let offset = death.receipt.offset;
            let found = self
                .last_before(&topic.birth(), offset)
                .filter(|_| topic.device.is_none());
            let birth = found.and_then(|found| found.birth.clone());
            let counts = move |death: &SparkplugRecord| {
                birth.is_none_or(|birth| !birth.outlives(&death.payload))
            };
            if death.decode(&self.parts.core, counts).await? {
                self.ends.entry(topic.birth()).or_default().insert(offset);
            }
        }
        self.is_log_searched = true;
        Some(())
    }

    /// Finds restarts, repeats and steps of the clock in the numbers of the edge nodes of `records`.
    async fn check_numbers(&mut self, records: &[SparkplugRecord]) -> Option<()> {
        let nodes = records
            .iter()
            .filter_map(|record| node_filter(&record.topic));
        let mut nodes = nodes.map(|node| (node, Continuity::default())).collect();
        let end = Offset(records.last()?.receipt.offset).next();
        let near = (records.first()?.receipt.offset - FIRST_STEP).max(end.0 - SEQUENCE_OFFSETS_MAX);
        let start = self.parts.core.reader(self.id).ok()?.ends().log_start;
        let near = Offset(near).max(start);
        let mut from = near;
        self.bytes_left = SEQUENCE_BYTES_MAX;
        while from < end {
            let next = from.plus(SEQUENCE_STEP).min(end);
            self.follow(&mut nodes, from..next).await?;
            from = next;
        }
        self.seek_clock_steps(records, start, near).await
    }

    /// Follows the numbers from each birth before `near` that has older data among `records`, until
    /// all that data is known to follow a step of the clock.
    async fn seek_clock_steps(
        &mut self,
        records: &[SparkplugRecord],
        start: Offset,
        near: Offset,
    ) -> Option<()> {
        let mut open = Vec::from_iter(records.iter().filter_map(|record| {
            let offset = *self.older.get(&record.receipt.offset)?;
            let topic = Topic::parse(&record.topic)?;
            let born = self.last_before(&topic.birth(), offset)?.receipt.offset;
            let is_open = (start.0..near.0).contains(&born) && !self.has_step(&topic, born, offset);
            is_open.then_some((record, topic, born))
        }));
        let nodes = open
            .iter()
            .filter_map(|(record, ..)| node_filter(&record.topic));
        let mut nodes = nodes.map(|node| (node, Continuity::default())).collect();
        // The messages before a birth are needed to recognise their repeats.
        let mut from = Offset(open.iter().map(|(.., born)| born).min()? - FIRST_STEP).max(start);
        let mut step = SEQUENCE_STEP;
        self.bytes_left = SEQUENCE_BYTES_MAX;
        self.is_seeking_steps = true;
        while let Some((last, ..)) = open.last()
            && from.0 <= last.receipt.offset
        {
            let next = from.plus(step).min(Offset(last.receipt.offset).next());
            self.follow(&mut nodes, from..next).await?;
            open.retain(|(record, topic, born)| {
                !self.has_step(topic, *born, record.receipt.offset)
            });
            from = next;
            step = step.saturating_mul(2);
        }
        self.is_seeking_steps = false;
        Some(())
    }

    /// Finds the times of other aliases for each birth that has doubtful data among `records`.
    async fn seek_former_births(
        &mut self,
        records: &[SparkplugRecord],
        deadline: Duration,
    ) -> Option<()> {
        let open = BTreeMap::from_iter(records.iter().filter_map(|record| {
            let (&offset, _) = self.doubtful.get_key_value(&record.receipt.offset)?;
            let birth = Topic::parse(&record.topic)?.birth();
            let own = self.last_before(&birth, offset)?;
            let is_usable = self.is_log_searched && own.birth.is_some();
            is_usable.then_some((own.receipt.offset, (birth, record.topic.as_str())))
        }));
        let Some(&end) = open.keys().next_back() else {
            return Some(());
        };
        // After a step of the clock, any former birth can be the one of the data's time.
        self.sought = BTreeMap::from_iter(open.values().map(|(birth, _)| (birth.clone(), 0)));
        self.bytes_left = SEQUENCE_BYTES_MAX;
        let env = &self.parts.core.env;
        let limit = deadline.saturating_sub(env.now()) / 2;
        let searched = env.timeout(limit, self.in_log(Offset(end))).await;
        let has_all_births = matches!(searched, Ok(Some(())));
        self.bytes_left = SEARCH_BYTES_MAX;
        for (born, (birth, data)) in open {
            tokio::task::consume_budget().await;
            let times = self
                .foreign_times(&birth, data, born, has_all_births)
                .await?;
            let first_ms = times.iter().copied().min().unwrap_or(u64::MAX);
            let last_ms = times.iter().copied().max().unwrap_or(0);
            self.foreign.insert(born, first_ms..=last_ms);
        }
        has_all_births.then_some(())
    }

    /// Returns timestamps that enclose the data with other aliases than the birth at the offset `born`.
    /// `birth` and `data` are the sender's topics.
    async fn foreign_times(
        &mut self,
        birth: &str,
        data: &str,
        born: i64,
        has_all_births: bool,
    ) -> Option<Vec<u64>> {
        let births = self.found.get(birth)?;
        let mut next = births.get(&born)?;
        let own = next.birth.as_ref()?;
        let mut times = Vec::new();
        let mut last_foreign = None;
        for (&offset, former) in births.range(..born).rev() {
            if former
                .birth
                .as_ref()
                .is_none_or(|former| !own.keeps_aliases_of(former))
            {
                // The clock may have stepped between two births, so the clocks of both count.
                for clock in [former, next] {
                    times.extend(
                        [former, next]
                            .into_iter()
                            .filter_map(|at| clock.clock_at(at)),
                    );
                }
                last_foreign.get_or_insert(offset..next.receipt.offset);
            }
            next = former;
        }
        if !has_all_births {
            let known_ms = next.clock_at(next).filter(|_| next.receipt.offset < born);
            times.extend([0, known_ms.unwrap_or(u64::MAX)]);
        }
        // The births miss a step if a link has delivered them at once, so the last data counts too.
        let mut offsets = last_foreign.unwrap_or_default();
        let filters = LabelFilters::new([data]);
        let mut step = SEQUENCE_STEP;
        while !offsets.is_empty() {
            let from = offsets.end.saturating_sub(step).max(offsets.start);
            let range = Offset(from)..Offset(offsets.end);
            let records = self.read(range, &filters, |topic| topic == data).await?;
            offsets.end = if records.is_empty() {
                from
            } else {
                offsets.start
            };
            step = step.saturating_mul(2);
            for record in records {
                let reading =
                    record.decode(&self.parts.core, |record| timestamp_of(&record.payload));
                times.extend(reading.await?);
            }
        }
        Some(times)
    }

    /// Notes the messages among `offsets` of the edge nodes in `nodes`, whose keys are filters.
    async fn follow(
        &mut self,
        nodes: &mut BTreeMap<String, Continuity>,
        offsets: Range<Offset>,
    ) -> Option<()> {
        let core = &self.parts.core;
        let filters = if nodes.len() <= NAMED_BIRTHS_MAX {
            LabelFilters::new(nodes.keys().map(String::as_str))
        } else {
            LabelFilters::new([MESSAGES])
        };
        let is_wanted =
            |name: &str| node_filter(name).is_some_and(|node| nodes.contains_key(&node));
        let records = self.read(offsets, &filters, is_wanted).await?;
        for record in records {
            let topic = Topic::parse(&record.topic)?;
            let offset = record.receipt.offset;
            let found = self.last_before(&topic.birth(), offset);
            let birth = found.and_then(|found| Some((found.birth.clone()?, found.receipt)));
            let born_ms = found.and_then(|found| found.clock_at(found));
            let born_offset = found.map(|found| found.receipt.offset);
            let slot = nodes.get_mut(&node_filter(&record.topic)?)?;
            let mut numbers = std::mem::take(slot);
            let noting = record.decode(core, move |record| {
                let sent_ms = timestamp_of(&record.payload);
                let is_in_pace = birth
                    .as_ref()
                    .zip(sent_ms)
                    .is_none_or(|((birth, born), ms)| {
                        // Soon after a birth, even a small lead on its clock is a sign of a repeat.
                        let age_ms = ms.abs_diff(born_ms.unwrap_or(0));
                        birth.is_in_pace(*born, record.receipt, ms, age_ms / 2)
                    });
                let topic = Topic::parse(&record.topic)?;
                let sign = numbers.note_paced(&topic, &record.payload, is_in_pace);
                let is_older = birth.is_some_and(|(birth, _)| birth.is_newer_than(&record.payload));
                Some((
                    numbers,
                    sign,
                    sent_ms,
                    is_older,
                    is_in_pace,
                    expanded_bytes(&record.payload),
                ))
            });
            let (numbers, sign, sent_ms, is_older, is_in_pace, bytes) = noting.await??;
            let offsets = match sign {
                Some(Discontinuity::Restart) => {
                    Some(self.ends.entry(topic.node_birth()).or_default())
                }
                Some(Discontinuity::Repeat) => Some(&mut self.repeats),
                None => None,
            };
            if let Some(offsets) = offsets {
                offsets.insert(offset);
            } else if let (Kind::Data, Some(ms)) = (topic.kind, sent_ms)
                && (numbers.is_suspect() || sent_ms < born_ms)
            {
                self.doubtful.insert(offset, ms);
                self.older.extend(is_older.then_some(offset));
                if !is_in_pace || sent_ms < born_ms {
                    self.off_pace.extend(born_offset);
                }
            }
            if numbers.is_at_clock_step() {
                let steps = self.clock_steps.entry(topic.node_birth()).or_default();
                steps.insert(offset);
            }
            *slot = numbers;
            self.spend(bytes)?;
        }
        Some(())
    }

    /// Whether the edge node's clock has stepped back after the offset `born`, up to `offset`.
    fn has_step(&self, topic: &Topic<'_>, born: i64, offset: i64) -> bool {
        let steps = self.clock_steps.get(&topic.node_birth());
        steps.is_some_and(|steps| steps.range(born + 1..=offset).next().is_some())
    }

    /// Returns the records among `offsets` whose topics pass `filters` and `is_wanted`, in order.
    async fn read(
        &mut self,
        mut offsets: Range<Offset>,
        filters: &LabelFilters,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Option<Vec<SparkplugRecord>> {
        let parts = self.parts;
        let reader = parts.core.reader(self.id).ok()?;
        let image = parts.core.image();
        let scan = parts.delivery.scan_in(&image, self.id)?;
        let mut records = Vec::new();
        while !offsets.is_empty() {
            let read = Read {
                from: offsets.start,
                bytes_max: FOLLOW_READ_BYTES,
                at_least_one_batch: true,
                end: offsets.end,
            };
            let chunk = reader
                .read_matching(filters, read, Isolation::ReadCommitted)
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
                    if is_wanted(scanned.topic) {
                        let record = SparkplugRecord::of(self.id, scanned);
                        bytes += size_of_val(&record) + record.topic.len() + record.payload.len();
                        records.push(record);
                    }
                    ControlFlow::Continue(())
                },
            );
            self.spend(bytes)?;
            offsets.start = chunk.next;
            tokio::task::yield_now().await;
        }
        Some(records)
    }

    /// Adds a birth. The births of a topic must be added from the newest to the oldest.
    async fn add(&mut self, record: SparkplugRecord, is_certified: bool) -> Option<()> {
        let receipt = record.receipt;
        let Some(first_needed) = self.sought.get(&record.topic).copied() else {
            return Some(());
        };
        if self
            .found
            .get(&record.topic)
            .is_some_and(|births| births.contains_key(&receipt.offset))
        {
            return Some(());
        }
        let parsing = record.decode(&self.parts.core, |record| Birth::parse(&record.payload));
        let birth = parsing.await?.ok().map(Arc::new);
        self.spend(birth.as_deref().map_or(0, Birth::memory_bytes))?;
        if !is_certified && receipt.offset < first_needed {
            self.sought.remove(&record.topic);
        }
        let of_topic = self.found.entry(record.topic).or_default();
        of_topic.insert(
            receipt.offset,
            FoundBirth {
                receipt,
                birth,
                is_certified,
            },
        );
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

    fn last_before(&self, topic: &str, offset: i64) -> Option<&FoundBirth> {
        Some(self.found.get(topic)?.range(..offset).next_back()?.1)
    }

    fn birth_of(&self, record: &SparkplugRecord) -> Option<Arc<Birth>> {
        let topic = Topic::parse(&record.topic)?;
        let offset = record.receipt.offset;
        let last_at = |name: String| self.last_before(&name, offset);
        let own = last_at(topic.birth())?;
        let born = own.receipt.offset;
        let is_ended = last_at(topic.node_birth()).is_some_and(|node| node.receipt.offset > born);
        // A death still has the names of the birth that it ends.
        let end = offset + i64::from(topic.kind != Kind::Death);
        let has_end = |name: String| {
            self.ends
                .get(&name)
                .is_some_and(|ends| ends.range(born + 1..end).next().is_some())
        };
        let is_last = self.is_log_searched
            && !is_ended
            && !has_end(topic.birth())
            && !has_end(topic.node_birth())
            && !self.repeats.contains(&offset)
            && (own.is_certified
                || (self.has_all(Offset(born)..Offset(offset))
                    && !record.may_be_reborn_elsewhere(
                        &topic,
                        own.receipt,
                        &self.parts.publisher,
                    )));
        let birth = own.birth.as_ref().filter(|_| is_last)?;
        if let Some(sent_ms) = self.doubtful.get(&offset) {
            let may_be_foreign = match self.foreign.get(&born) {
                Some(times) if *times.end() < u64::MAX => times.contains(sent_ms),
                // In a long log, a lost message must not take the names from data that fits the clock.
                _ => self.off_pace.contains(&born),
            };
            if may_be_foreign {
                return None;
            }
        }
        if self.older.contains(&offset) && self.has_step(&topic, born, offset) {
            return Some(Arc::new(birth.without_timestamp()));
        }
        Some(birth.clone())
    }
}
