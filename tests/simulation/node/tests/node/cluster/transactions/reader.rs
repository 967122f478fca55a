//! A Kafka consumer with `isolation.level=read_committed`.

use std::{collections::BTreeSet, time::Duration};

use kafka_protocol::messages::fetch_response::PartitionData;
use mainstem_record::Batches;

use crate::{
    actors::{Records, short},
    kafka::{Gone, Kafka, NONE, is_retriable, records_of},
    node::Door,
};

/// The pause between two fetches; shorter than most transactions.
const POLL: Duration = Duration::from_millis(100);
/// An unclean recovery skips more offsets than this.
const RECOVERY_GAP_MIN: i64 = 1 << 31;
/// `isolation_level` of Fetch.
pub(crate) const READ_COMMITTED: i8 = 1;

/// Reads partition 0 of a topic from an offset on.
pub(crate) struct Reader {
    topic: &'static str,
    /// The newest leader epoch that it has heard of: an older leader is not asked.
    epoch: i32,
    pub(crate) start: i64,
    pub(crate) next: i64,
    /// What an application would have got.
    pub(crate) records: Records,
    /// Whether an operator may remove a dead node, whose unclean recovery leaves a gap.
    pub(crate) may_meet_gaps: bool,
}

// === impl Reader ===

impl Reader {
    pub(super) fn new(topic: &'static str) -> Self {
        Self::at(topic, 0)
    }

    /// `start` may lie within a batch.
    pub(crate) fn at(topic: &'static str, start: i64) -> Self {
        Self {
            topic,
            epoch: -1,
            start,
            next: start,
            records: Records::new(),
            may_meet_gaps: false,
        }
    }

    /// Reads for ever, or with `to_end` until it has reached the high watermark.
    pub(super) async fn live(&mut self, door: &Door, to_end: bool) {
        while self.connected(door, to_end).await.is_err() {
            door.clients.sleep(POLL).await;
        }
    }

    async fn connected(&mut self, door: &Door, to_end: bool) -> Result<(), Gone> {
        let mut leader = Kafka::leading(door, self.topic, &[]).await?;
        if leader.epoch < self.epoch {
            return Err(Gone);
        }
        self.epoch = leader.epoch;
        loop {
            let fetched = leader
                .fetch_at(self.topic, self.next, READ_COMMITTED)
                .await?;
            let error = fetched.error_code;
            if error != NONE {
                assert!(
                    is_retriable(error),
                    "{} at {}: {error}",
                    self.topic,
                    self.next
                );
                return Err(Gone);
            }
            self.take(&fetched);
            if to_end && self.next >= fetched.high_watermark {
                return Ok(());
            }
            door.clients.sleep(POLL).await;
        }
    }

    /// Filters as Kafka's clients do: a listed producer's batches are skipped up to its next marker.
    pub(crate) fn take(&mut self, fetched: &PartitionData) {
        let mut listed = fetched.aborted_transactions.clone().unwrap_or_default();
        let mut aborting = BTreeSet::new();
        // Only `read_committed` responses have that list.
        let end = match fetched.aborted_transactions {
            Some(_) => fetched.last_stable_offset,
            None => fetched.high_watermark,
        };
        let batches = Batches::new(fetched.records.clone().unwrap_or_default());
        for (header, batch) in batches.map_while(Result::ok) {
            let (next, producer) = (header.next_offset().0, header.producer_id.0);
            let base = header.base_offset.0.max(self.start);
            if !(self.may_meet_gaps && base - self.next >= RECOVERY_GAP_MIN) {
                assert_eq!(base, self.next, "{}: a gap", self.topic);
            }
            assert!(next <= end, "{}: {next} is above {end}", self.topic);
            self.next = next;
            let begun = listed.extract_if(.., |aborted| aborted.first_offset < next);
            aborting.extend(begun.map(|aborted| aborted.producer_id.0));
            if header.attributes.is_control() {
                aborting.remove(&producer);
            } else if !(header.attributes.is_transactional() && aborting.contains(&producer)) {
                let records = records_of(batch).into_iter();
                self.records
                    .extend(records.filter(|(offset, _)| *offset >= base));
            }
        }
    }

    /// It has read the same as a consumer that started after all transactions had ended.
    pub(super) fn check_equals(&self, late: &Self) {
        for offset in self.records.keys().chain(late.records.keys()) {
            let [live, late] =
                [self, late].map(|one| one.records.get(offset).map(|value| short(value)));
            assert_eq!(
                live, late,
                "{} at {offset}: read live, and later",
                self.topic
            );
        }
    }
}
