//! Follows the sequence numbers of edge nodes, to find repeats and steps of their clocks.
//!
//! The numbers count the messages of an edge node and of all its devices, so following them can cost
//! far more than the read that needs them. Data stays *unchecked* until its number has been compared with
//! that of a former message. That message may itself be a repeat, so the data stays *unproven* until the
//! numbers have been followed from a full cycle before its birth.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use mainstem_record::Offset;
use mainstem_sparkplug::{Continuity, Kind, Topic, expanded_bytes, timestamp_of};

use super::{
    NamedRecord,
    last::LastBirths,
    reads::{FIRST_STEP, SEARCH_BYTES_MAX, STEP_GROWTH, SparkplugReader, node_filter},
};
use crate::sparkplug::SparkplugRecord;

/// The most bytes for the messages that lead up to the checked ones.
const LEAD_IN_BYTES_MAX: usize = 16 << 20;

/// The number of messages after which an edge node's numbers repeat.
const CYCLE_MESSAGES: usize = 256;

/// The numbers of some edge nodes, by the filter of each node's messages.
type NodeNumbers = BTreeMap<String, Continuity>;

#[derive(Default)]
pub(super) struct NumberCheck {
    /// The offsets of the read's data whose number has not been compared with that of a former message.
    unchecked: BTreeSet<i64>,
    /// The offsets of the read's data that [`NumberCheck::prove`] has not covered.
    unproven: BTreeSet<i64>,
    /// The offsets of the data that may be a repeat, by its number or as a copy of a recent message.
    suspects: BTreeSet<i64>,
    /// The offsets of the data that is repeated from before a birth.
    pub(super) repeats: BTreeSet<i64>,
    /// The offsets at which an edge node's clock has stepped back, by the topic of the node's births.
    clock_steps: BTreeMap<String, BTreeSet<i64>>,
}

fn nodes_of(records: &[&NamedRecord<'_>]) -> NodeNumbers {
    let filters = records.iter().map(|record| node_filter(&record.topic));
    filters
        .map(|filter| (filter, Continuity::default()))
        .collect()
}

impl NumberCheck {
    /// Adds a data message of the read, which is unchecked and unproven at first.
    pub(super) fn add(&mut self, offset: i64) {
        self.unchecked.insert(offset);
        self.unproven.insert(offset);
    }

    fn is_unchecked(&self, record: &NamedRecord<'_>) -> bool {
        self.unchecked.contains(&record.offset)
    }

    /// Whether the numbers have shown that `record` is no repeat.
    pub(super) fn is_live(&self, record: &NamedRecord<'_>) -> bool {
        !record.is_older
            && !self.suspects.contains(&record.offset)
            && !self.unproven.contains(&record.offset)
    }

    /// Whether a further check could show that `record` is no repeat.
    pub(super) fn may_prove_live(&self, record: &NamedRecord<'_>) -> bool {
        !record.is_older
            && !self.suspects.contains(&record.offset)
            && self.unproven.contains(&record.offset)
    }

    /// Checks the ascending records `open`. For an edge node without a message shortly before its
    /// records, the check is repeated from further back.
    pub(super) async fn check(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        births: &LastBirths,
        mut open: Vec<&NamedRecord<'_>>,
    ) -> Option<()> {
        let start = reader.log_start()?;
        let end = Offset(open.last()?.offset).next();
        let mut from = Offset(open.first()?.offset);
        let mut nodes = self.lead_in(reader, births, &open, from).await?;
        let mut step = FIRST_STEP;
        reader.bytes_left = SEARCH_BYTES_MAX;

        loop {
            self.follow_all(reader, births, &mut nodes, from..end)
                .await?;
            for record in &open {
                // No message before a birth has a number that the birth's data continues.
                if from <= start.max(Offset(record.born)) {
                    self.unchecked.remove(&record.offset);
                }
            }

            open.retain(|record| self.is_unchecked(record));
            let Some(first) = open.first() else {
                return Some(());
            };
            step = step.saturating_mul(STEP_GROWTH);
            from = Offset(first.offset.saturating_sub(step)).max(start);
            nodes = nodes_of(&open);
        }
    }

    /// Follows the numbers of the ascending records `open` from their births on. A repeat can have the
    /// due number, so the last cycle of each edge node's messages before those births is noted first.
    pub(super) async fn prove(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        births: &LastBirths,
        open: &[&NamedRecord<'_>],
    ) -> Option<()> {
        let start = reader.log_start()?;
        let born = Offset(open.iter().map(|record| record.born).min()?).max(start);

        let mut nodes = NodeNumbers::new();
        let mut lacking = nodes_of(open);
        let mut step = CYCLE_MESSAGES as i64;
        while !lacking.is_empty() {
            let from = Offset(born.0.saturating_sub(step)).max(start);
            reader.bytes_left = SEARCH_BYTES_MAX;
            self.follow_all(reader, births, &mut lacking, from..born)
                .await?;
            for (filter, numbers) in std::mem::take(&mut lacking) {
                if from == start || numbers.message_count() >= CYCLE_MESSAGES {
                    nodes.insert(filter, numbers);
                } else {
                    lacking.insert(filter, Continuity::default());
                }
            }
            step = step.saturating_mul(STEP_GROWTH);
        }

        reader.bytes_left = SEARCH_BYTES_MAX;
        let offsets = born..Offset(open.last()?.offset).next();
        self.follow_all(reader, births, &mut nodes, offsets).await?;
        for record in open {
            self.unchecked.remove(&record.offset);
            self.unproven.remove(&record.offset);
        }
        Some(())
    }

    /// Returns the numbers of the edge nodes of `records` at the offset `end`. Large messages shorten
    /// the lead-in, so that it cannot take the place of the check itself.
    async fn lead_in(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        births: &LastBirths,
        records: &[&NamedRecord<'_>],
        end: Offset,
    ) -> Option<NodeNumbers> {
        let mut step = FIRST_STEP;
        loop {
            let mut nodes = nodes_of(records);
            let offsets = end.plus(-step).max(reader.log_start()?)..end;
            reader.bytes_left = LEAD_IN_BYTES_MAX;
            if self
                .follow_all(reader, births, &mut nodes, offsets)
                .await
                .is_some()
            {
                return Some(nodes);
            }
            step /= STEP_GROWTH;
        }
    }

    /// Follows the numbers from each birth that has older data among `records`, until all that data is
    /// known to follow a step of the clock.
    pub(super) async fn seek_clock_steps(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        births: &LastBirths,
        records: &[NamedRecord<'_>],
    ) -> Option<()> {
        let start = reader.log_start()?;
        let mut open = Vec::from_iter(records.iter().filter(|record| {
            record.needs_step
                && record.born >= start.0
                && !self.repeats.contains(&record.offset)
                && !self.has_step(record)
        }));
        let Some(born) = open.iter().map(|record| record.born).min() else {
            return Some(());
        };

        let mut from = Offset(born);
        // The messages before a birth are needed to recognise their repeats.
        let mut nodes = self.lead_in(reader, births, &open, from).await?;
        reader.bytes_left = SEARCH_BYTES_MAX;
        while let Some(last) = open.last()
            && from.0 <= last.offset
        {
            let mut offsets = from..Offset(last.offset).next();
            self.follow(reader, births, &mut nodes, &mut offsets)
                .await?;
            open.retain(|record| !self.has_step(record));
            from = offsets.start;
        }
        Some(())
    }

    /// Whether the edge node's clock has stepped back between `record` and the record's birth.
    pub(super) fn has_step(&self, record: &NamedRecord<'_>) -> bool {
        let steps = self.clock_steps.get(&record.topic.node_birth());
        steps.is_some_and(|steps| {
            steps
                .range(record.born + 1..=record.offset)
                .next()
                .is_some()
        })
    }

    async fn follow_all(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        births: &LastBirths,
        nodes: &mut NodeNumbers,
        mut offsets: Range<Offset>,
    ) -> Option<()> {
        while !offsets.is_empty() {
            self.follow(reader, births, nodes, &mut offsets).await?;
        }
        Some(())
    }

    /// Notes one chunk of the messages of `nodes`, and advances the start of `offsets` beyond that chunk.
    async fn follow(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        births: &LastBirths,
        nodes: &mut NodeNumbers,
        offsets: &mut Range<Offset>,
    ) -> Option<()> {
        for record in reader.read_next_of_nodes(offsets, nodes).await? {
            let topic = Topic::parse(&record.topic)?;
            let offset = record.receipt.offset;
            let found = births.last_before(&topic.birth(), offset);
            let birth = found.and_then(|found| Some((found.birth.clone()?, found.receipt)));

            let slot = nodes.get_mut(&node_filter(&topic))?;
            let mut numbers = std::mem::take(slot);
            let note = move |record: &SparkplugRecord| {
                let sent_ms = timestamp_of(&record.payload);
                let is_in_pace = birth.zip(sent_ms).is_none_or(|((birth, born), ms)| {
                    // Soon after a birth, even a small lead on its clock is a sign of a repeat.
                    let age_ms = ms.abs_diff(birth.clock_at(born, born).unwrap_or(0));
                    birth.is_in_pace(born, record.receipt, ms, age_ms / 2)
                });
                let topic = Topic::parse(&record.topic)?;
                let is_repeat = numbers.note_paced(&topic, &record.payload, is_in_pace);
                Some((numbers, is_repeat, expanded_bytes(&record.payload)))
            };
            let (numbers, is_repeat, bytes) = record.decode(&reader.parts.core, note).await??;

            if is_repeat {
                self.repeats.insert(offset);
            }
            if topic.kind == Kind::Data && numbers.is_suspect() {
                self.suspects.insert(offset);
            }
            if !numbers.is_presumed_live() {
                self.unchecked.remove(&offset);
            }
            if numbers.is_at_clock_step() {
                let steps = self.clock_steps.entry(topic.node_birth()).or_default();
                steps.insert(offset);
            }

            *slot = numbers;
            reader.spend(bytes)?;
        }
        Some(())
    }
}
