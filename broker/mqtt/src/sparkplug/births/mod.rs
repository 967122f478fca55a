//! Finds the births for the Sparkplug records in one read of an operator.
//!
//! A record has the names of its sender's last birth, unless a gap in the sequence numbers may hide a later
//! birth, or a link has repeated the record from the time of other aliases. Against a repeat, data needs one
//! of two proofs: the numbers since its birth show that it is live, or the sender had no other aliases at
//! its time. If a limit leaves either question open, the data gets no names, and the result is partial.
//!
//! ```text
//!   last.rs     the last birth before each record, and the deaths
//!   gaps.rs     the gaps since those births, and the node's cache for them
//!   numbers.rs  the proof by sequence numbers, and steps of the clock
//!   former.rs   the proof by former births, and the node's cache for it
//!   reads.rs    the bounded reads of all four
//! ```
//!
//! Unlike the decoder, this search notices a rebirth that a Kafka producer wrote only while that
//! record is stored.

mod former;
mod gaps;
mod last;
mod numbers;
mod reads;

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc, time::Duration};

use mainstem_broker_mqtt_base::scan::inspect;
use mainstem_env::Env;
use mainstem_log::Chunk;
use mainstem_record::{Offset, PartitionId};
use mainstem_sparkplug::{Birth, Kind, Topic, timestamp_of};

use self::{
    former::{AliasHistoryCache, FormerBirths},
    gaps::{GapCache, GapSearch},
    last::LastBirths,
    numbers::NumberCheck,
    reads::{SEARCH_BYTES_MAX, SparkplugReader},
};
use super::{SparkplugRecord, holds_sparkplug};
use crate::starts::StartFinder;

/// The first check of sequence numbers covers this many offsets at the end of a read.
const SEQUENCE_OFFSETS_MAX: i64 = 65_536;

/// The birth of each Sparkplug record in one read.
#[derive(Debug, Default)]
pub struct SparkplugBirths {
    by_offset: BTreeMap<Offset, Arc<Birth>>,
    is_partial: bool,
}

/// What a node remembers of its operators' searches for births.
#[derive(Default)]
pub(crate) struct BirthSearchCache {
    aliases: AliasHistoryCache,
    gaps: GapCache,
}

/// A record of the read, with the birth that names its aliases unless the record is a repeat.
struct NamedRecord<'a> {
    stored: &'a SparkplugRecord,
    topic: Topic<'a>,
    offset: i64,
    birth: Arc<Birth>,
    /// The offset of the birth.
    born: i64,
    /// The timestamp of a data message. `None` for other messages.
    sent_ms: Option<u64>,
    /// True if the data has an earlier timestamp than its birth.
    is_older: bool,
    /// True if the older data has only live values, which only a step of the clock can explain.
    needs_step: bool,
}

struct BirthSearch<'a> {
    reader: SparkplugReader<'a>,
    last: LastBirths,
    numbers: NumberCheck,
    deadline: Duration,
}

/// Runs one stage of a search, and returns whether the stage has succeeded before `deadline`.
async fn succeeds(env: &Env, deadline: Duration, stage: impl Future<Output = Option<()>>) -> bool {
    let limit = deadline.saturating_sub(env.now());
    matches!(env.timeout(limit, Box::pin(stage)).await, Ok(Some(())))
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
        cache: &BirthSearchCache,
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
            reader: SparkplugReader {
                parts,
                id,
                bytes_left: SEARCH_BYTES_MAX,
            },
            last: LastBirths::default(),
            numbers: NumberCheck::default(),
            deadline,
        };

        let unknown = Arc::new(Birth::default());
        let mut records = Vec::new();
        inspect(&scan, chunk, Offset::ZERO, &mut String::new(), |scanned| {
            let Some(topic) = Topic::parse(scanned.topic) else {
                return ControlFlow::Continue(());
            };
            let record = SparkplugRecord::of(id, scanned);
            let bytes = size_of::<(SparkplugRecord, NamedRecord<'_>)>()
                + 3 * record.topic.len()
                + record.payload.len();
            if search.reader.spend(bytes).is_none() {
                births.is_partial = true;
                return ControlFlow::Break(());
            }

            births.by_offset.insert(scanned.offset, unknown.clone());
            if topic.kind != Kind::Birth && may_read(&topic.birth()) {
                search.last.seek(&topic, scanned.offset.0);
                records.push(record);
            }
            ControlFlow::Continue(())
        });

        if !records.is_empty() {
            let mut named = Vec::new();
            births.is_partial |= !search.find_last_births(&records).await;
            births.is_partial |=
                !succeeds(&parts.core.env, deadline, search.pair(&records, &mut named)).await;
            search.admit(&named, cache, &mut births).await;
        }
        births
    }
}

impl BirthSearch<'_> {
    /// Returns false if a stored birth or death may have been missed.
    async fn find_last_births(&mut self, records: &[SparkplugRecord]) -> bool {
        let Self { reader, last, .. } = self;
        let env = &reader.parts.core.env;
        let searching = async {
            let end = Offset(records.last()?.receipt.offset);
            last.in_log(reader, end).await
        };
        succeeds(env, self.deadline, searching).await
    }

    /// Adds each record that follows a readable birth to `named`.
    async fn pair<'a>(
        &mut self,
        records: &'a [SparkplugRecord],
        named: &mut Vec<NamedRecord<'a>>,
    ) -> Option<()> {
        for stored in records {
            let topic = Topic::parse(&stored.topic)?;
            let offset = stored.receipt.offset;
            let found = self.last.last_before(&topic.birth(), offset);
            let Some((birth, born)) =
                found.and_then(|found| Some((found.birth.clone()?, found.receipt)))
            else {
                continue;
            };

            let born_ms = birth.clock_at(born, born);
            let mut record = NamedRecord {
                stored,
                topic,
                offset,
                birth: birth.clone(),
                born: born.offset,
                sent_ms: None,
                is_older: false,
                needs_step: false,
            };

            let core = &self.reader.parts.core;
            if record.topic.kind == Kind::Data {
                record.sent_ms = stored
                    .decode(core, |data| timestamp_of(&data.payload))
                    .await?;
            }
            if record.sent_ms.is_some() {
                self.numbers.add(offset);
                record.is_older = record.sent_ms < born_ms;
            }
            if record.is_older {
                record.needs_step = stored
                    .decode(core, move |data| birth.is_newer_than(&data.payload))
                    .await?;
            }

            named.push(record);
        }
        Some(())
    }

    /// Gives each of `records` its birth in `births`, unless the record may have other aliases.
    async fn admit(
        self,
        records: &[NamedRecord<'_>],
        cache: &BirthSearchCache,
        births: &mut SparkplugBirths,
    ) {
        let Self {
            mut reader,
            last,
            mut numbers,
            deadline,
        } = self;
        let env = &reader.parts.core.env;
        let far_end = records
            .last()
            .map_or(0, |last| last.offset - SEQUENCE_OFFSETS_MAX);
        let near = Vec::from_iter(records.iter().filter(|record| record.offset > far_end));
        let halfway = || deadline - deadline.saturating_sub(env.now()) / 2;
        let checking = numbers.check(&mut reader, &last, near);
        succeeds(env, halfway(), checking).await;
        let seeking = numbers.seek_clock_steps(&mut reader, &last, records);
        births.is_partial |= !succeeds(env, deadline, seeking).await;

        let mut open = Vec::from_iter(records.iter().filter(|record| !numbers.is_live(record)));
        let mut former = FormerBirths::load(&cache.aliases, &open);
        // Half of the time is kept for the numbers, if they can still prove anything.
        let until = if open.iter().any(|record| numbers.may_prove_live(record)) {
            halfway()
        } else {
            deadline
        };
        succeeds(env, until, former.complete(&mut reader)).await;
        former.store(&cache.aliases, reader.id);
        open.retain(|record| {
            numbers.may_prove_live(record) && former.is_foreign(record) != Some(false)
        });
        succeeds(env, deadline, numbers.prove(&mut reader, &last, &open)).await;

        let mut candidates = Vec::new();
        for record in records {
            tokio::task::consume_budget().await;
            if !numbers.repeats.contains(&record.offset) && last.is_in_force(&reader, record) {
                candidates.push(record);
            }
        }

        let mut gaps = GapSearch::load(&cache.gaps, reader.id, &last, &candidates);
        succeeds(env, deadline, gaps.complete(&mut reader)).await;
        gaps.store(&cache.gaps, reader.id);

        for record in candidates {
            tokio::task::consume_budget().await;
            let may_hide_birth = gaps.may_hide_birth(record);
            if may_hide_birth != Some(false) {
                births.is_partial |= may_hide_birth.is_none();
                continue;
            }
            if !numbers.is_live(record) {
                let is_foreign = former.is_foreign(record);
                if is_foreign != Some(false) {
                    births.is_partial |= is_foreign.is_none() || numbers.may_prove_live(record);
                    continue;
                }
            }
            let birth = if record.needs_step && numbers.has_step(record) {
                Arc::new(record.birth.without_timestamp())
            } else {
                record.birth.clone()
            };
            births.by_offset.insert(Offset(record.offset), birth);
        }
    }
}
