//! A Kafka consumer that reads history again and again: from the log start, an offset or a time.

use std::{collections::BTreeMap, time::Duration};

use mainstem_record::Batches;
use mainstem_simulation::Dice;

use super::{Configs, audit::Audit};
use crate::{
    actors::{Records, short},
    cluster::{
        clients::{PATIENCE, PAUSE},
        transactions::reader::{READ_COMMITTED, Reader},
    },
    kafka::{EARLIEST, Gone, KAFKA_STORAGE_ERROR, Kafka, NONE, OFFSET_OUT_OF_RANGE, is_retriable},
    node::Door,
};

/// The pause between two fetches of a pass.
const POLL: Duration = Duration::from_millis(60);
/// The most fetches of a pass.
const FETCHES_MAX: u64 = 30;

/// What a topic holds, which decides how it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content {
    /// Batches of Kafka producers, none of which is deleted: passes also begin at a time.
    Timed,
    /// Transactions: it is read with `read_committed`.
    Transactions,
    Other,
}

pub(super) struct Replayer {
    pub(super) topic: &'static str,
    configs: Configs,
    content: Content,
    dice: Dice,
    /// The newest leader epoch and the highest last stable offset that it has seen.
    epoch: i32,
    end: i64,
    passes: Vec<Reader>,
    /// The timestamp of each batch that it has read, by base offset.
    timestamps: BTreeMap<i64, i64>,
    /// The offset that each timestamp was answered with.
    lookups: Vec<(i64, i64)>,
}

// === impl Replayer ===

impl Replayer {
    pub(super) fn new(topic: &'static str, configs: &Configs, content: Content, seed: u64) -> Self {
        Self {
            topic,
            configs: configs.clone(),
            content,
            dice: Dice::new(seed),
            epoch: -1,
            end: 0,
            passes: Vec::new(),
            timestamps: BTreeMap::new(),
            lookups: Vec::new(),
        }
    }

    /// One pass, which ends at the first error.
    pub(super) async fn pass(&mut self, door: &Door, audit: &Audit<'_>) -> Result<(), Gone> {
        let mut leader = self.connect(door).await?;
        let start = self.choose_start(&mut leader, audit).await?;
        self.passes.push(Reader::at(self.topic, start));
        for _ in 0..=self.dice.below(FETCHES_MAX) {
            if self.fetch(&mut leader, audit).await? {
                break;
            }
            door.clients.sleep(POLL).await;
        }
        Ok(())
    }

    /// Reads from the log start to the high watermark, and at least to `end`, through any faults.
    pub(super) async fn read_all(&mut self, door: &Door, audit: &Audit<'_>, end: i64) -> Records {
        let mut has_begun = false;
        loop {
            let attempt = Box::pin(async {
                let mut leader = self.connect(door).await?;
                let start = self.log_start(&mut leader, audit).await?;
                if !std::mem::replace(&mut has_begun, true) || self.current().next < start {
                    self.passes.push(Reader::at(self.topic, start));
                }
                while !self.fetch(&mut leader, audit).await? || self.current().next < end {
                    door.clients.sleep(POLL / 10).await;
                }
                Ok::<_, Gone>(())
            });
            if let Ok(Ok(())) = door.clients.timeout(PATIENCE, attempt).await {
                return self.current().records.clone();
            }
            door.clients.sleep(PAUSE).await;
        }
    }

    fn current(&mut self) -> &mut Reader {
        self.passes.last_mut().expect("a pass has begun")
    }

    async fn connect(&mut self, door: &Door) -> Result<Kafka, Gone> {
        let leader = Kafka::leading(door, self.topic, &self.configs).await?;
        if leader.epoch < self.epoch {
            return Err(Gone);
        }
        self.epoch = leader.epoch;
        Ok(leader)
    }

    /// No copy is ever damaged, so no answer may say so.
    fn retry(&self, error: i16, what: &str, at: i64) -> Gone {
        let is_expected = is_retriable(error) && error != KAFKA_STORAGE_ERROR;
        assert!(is_expected, "{}: {what} {at}: error {error}", self.topic);
        Gone
    }

    async fn log_start(&self, leader: &mut Kafka, audit: &Audit<'_>) -> Result<i64, Gone> {
        let start = leader.list_offset(self.topic, EARLIEST).await?;
        let start = start.map_err(|error| self.retry(error, "ListOffsets of", EARLIEST))?;
        let real = audit.bounds(self.topic).log_start;
        assert!(
            (0..=real).contains(&start),
            "{}: the log start is {real}, not {start}",
            self.topic
        );
        Ok(start)
    }

    async fn choose_start(&mut self, leader: &mut Kafka, audit: &Audit<'_>) -> Result<i64, Gone> {
        let start = self.log_start(leader, audit).await?;
        if self.dice.one_in(2) {
            return Ok(start);
        }
        let offset = start + self.dice.below((self.end - start).max(0) as u64) as i64;
        let known = self.timestamps.range(offset..).next();
        let Some((_, &timestamp)) = known.filter(|_| self.content == Content::Timed) else {
            return Ok(offset);
        };
        let found = leader.list_offset(self.topic, timestamp).await?;
        let found = found.map_err(|error| self.retry(error, "ListOffsets of", timestamp))?;
        assert!(found >= 0, "{}: no offset for {timestamp}", self.topic);
        self.lookups.push((timestamp, found));
        Ok(found)
    }

    /// Continues the current pass; returns whether it has reached the high watermark.
    async fn fetch(&mut self, leader: &mut Kafka, audit: &Audit<'_>) -> Result<bool, Gone> {
        let (topic, from) = (self.topic, self.current().next);
        let isolation = match self.content {
            Content::Transactions => READ_COMMITTED,
            Content::Timed | Content::Other => 0,
        };
        let is_tiered = from < audit.bounds(topic).local_start;
        let fetched = leader.fetch_at(topic, from, isolation).await?;
        match fetched.error_code {
            NONE => {}
            OFFSET_OUT_OF_RANGE if from < audit.bounds(topic).log_start => {
                audit.count("readers overtaken by retention", 1);
                return Err(Gone);
            }
            error => return Err(self.retry(error, "Fetch at", from)),
        }
        self.end = self.end.max(fetched.last_stable_offset);
        self.current().take(&fetched);
        let batches = Batches::new(fetched.records.clone().unwrap_or_default());
        for (header, _) in batches.map_while(Result::ok) {
            self.timestamps
                .insert(header.base_offset.0, header.max_timestamp.0);
        }
        let next = self.current().next;
        audit.count(super::STORE_READS, u64::from(is_tiered && next > from));
        Ok(next >= fetched.high_watermark)
    }

    /// Every pass has read exactly its part of `all`. The last one must have read the whole topic if
    /// there were look-ups.
    pub(super) fn check(&self, all: &Records) {
        for pass in &self.passes {
            let expected = all.range(pass.start..pass.next);
            if expected.clone().eq(&pass.records) {
                continue;
            }
            let mut offsets = expected.chain(&pass.records).map(|(offset, _)| offset);
            let at = offsets.find(|at| all.get(at) != pass.records.get(at));
            let at = at.expect("they differ");
            let [read, real] = [&pass.records, all].map(|it| it.get(at).map(|it| short(it)));
            let (topic, start) = (self.topic, pass.start);
            panic!("{topic} at {at}, from {start}: read {read:?}, not {real:?}");
        }
        for (timestamp, found) in &self.lookups {
            let first = self.timestamps.iter().find(|(_, at)| *at >= timestamp);
            let first = first.map(|(offset, _)| offset);
            assert_eq!(Some(found), first, "{}: time {timestamp}", self.topic);
        }
    }
}
