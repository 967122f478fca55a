//! Finds the last birth before each record of a read, and the deaths that end those births.
//!
//! The log is searched backwards. A certificate cannot stand in for a deleted birth, because the messages
//! that were deleted with it may have had the gap of a lost rebirth.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_mapping::sparkplug::BIRTHS;
use mainstem_log::LabelFilters;
use mainstem_record::Offset;
use mainstem_sparkplug::{Birth, Kind, Receipt, Topic};

use super::{
    NamedRecord,
    reads::{FIRST_STEP, NAMED_SENDERS_MAX, STEP_GROWTH, SparkplugReader},
};
use crate::sparkplug::SparkplugRecord;

pub(super) struct FoundBirth {
    pub(super) receipt: Receipt,
    /// `None` if the payload cannot be read.
    pub(super) birth: Option<Arc<Birth>>,
}

#[derive(Default)]
pub(super) struct LastBirths {
    /// The topics of the births that are still sought, each with the first offset that needs one.
    sought: BTreeMap<String, i64>,
    /// The births by topic and offset.
    found: BTreeMap<String, BTreeMap<i64, FoundBirth>>,
    /// True once all births and deaths that matter are known.
    is_log_searched: bool,
    /// The offsets from which earlier births give no names, by the topic of those births.
    ends: BTreeMap<String, BTreeSet<i64>>,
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

impl LastBirths {
    /// Asks for the births of the record at `offset`. The offsets of the calls must ascend.
    pub(super) fn seek(&mut self, topic: &Topic<'_>, offset: i64) {
        for birth in [topic.birth(), topic.node_birth()] {
            self.sought.entry(birth).or_insert(offset);
        }
    }

    /// Ends the births at the topic `birth` that lie before `offset`.
    fn end_at(&mut self, birth: String, offset: i64) {
        self.ends.entry(birth).or_default().insert(offset);
    }

    pub(super) async fn in_log(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        mut end: Offset,
    ) -> Option<()> {
        let start = reader.log_start()?;
        let mut step = FIRST_STEP;
        let mut deaths = Vec::new();
        while start < end && !self.sought.is_empty() {
            let from = Offset(end.0.saturating_sub(step)).max(start);
            let topics: BTreeSet<_> = self
                .sought
                .keys()
                .flat_map(|birth| [birth.clone(), death_of(birth)])
                .collect();
            let filters = if self.sought.len() <= NAMED_SENDERS_MAX {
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

            let records = reader
                .read(from..end, &filters, |topic| topics.contains(topic))
                .await?;
            for record in records.into_iter().rev() {
                if Topic::parse(&record.topic)?.kind == Kind::Death {
                    deaths.push(record);
                } else {
                    self.add(reader, record).await?;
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
            let found = if topic.device.is_none() {
                self.last_before(&topic.birth(), offset)
            } else {
                None
            };
            let birth = found.and_then(|found| found.birth.clone());
            let counts = move |death: &SparkplugRecord| {
                birth.is_none_or(|birth| !birth.outlives(&death.payload))
            };
            if death.decode(&reader.parts.core, counts).await? {
                self.end_at(topic.birth(), offset);
            }
        }

        self.is_log_searched = true;
        Some(())
    }

    /// Adds a birth. The births of a topic must be added from the newest to the oldest.
    async fn add(
        &mut self,
        reader: &mut SparkplugReader<'_>,
        record: SparkplugRecord,
    ) -> Option<()> {
        let receipt = record.receipt;
        let Some(first_needed) = self.sought.get(&record.topic).copied() else {
            return Some(());
        };

        let parsing = record.decode(&reader.parts.core, |record| Birth::parse(&record.payload));
        let birth = parsing.await?.ok().map(Arc::new);
        reader.spend(birth.as_deref().map_or(0, Birth::memory_bytes))?;

        if receipt.offset < first_needed {
            self.sought.remove(&record.topic);
        }
        let of_topic = self.found.entry(record.topic).or_default();
        of_topic.insert(receipt.offset, FoundBirth { receipt, birth });
        Some(())
    }

    pub(super) fn last_before(&self, topic: &str, offset: i64) -> Option<&FoundBirth> {
        Some(self.found.get(topic)?.range(..offset).next_back()?.1)
    }

    /// Whether the birth of `record` has not ended, and no later birth can be missing.
    pub(super) fn is_in_force(
        &self,
        reader: &SparkplugReader<'_>,
        record: &NamedRecord<'_>,
    ) -> bool {
        let NamedRecord {
            ref topic,
            offset,
            born,
            ..
        } = *record;
        let last_at = |name: String| self.last_before(&name, offset);
        let Some(own) = last_at(topic.birth()) else {
            return false;
        };

        let is_ended = last_at(topic.node_birth()).is_some_and(|node| node.receipt.offset > born);
        // A death still has the names of the birth that it ends.
        let end = offset + i64::from(topic.kind != Kind::Death);
        let has_end = |name: String| {
            self.ends
                .get(&name)
                .is_some_and(|ends| ends.range(born + 1..end).next().is_some())
        };

        self.is_log_searched
            && !is_ended
            && !has_end(topic.birth())
            && !has_end(topic.node_birth())
            && reader.has_all(Offset(born)..Offset(offset))
            && !record
                .stored
                .may_be_reborn_elsewhere(topic, own.receipt, &reader.parts.publisher)
    }
}
