//! A consumer with a group: it goes on from what is committed, and commits what it has read.

use std::time::Duration;

use mainstem_record::UNCLEAN_GAP;

use super::{PAUSE, Records, short};
use crate::{
    kafka::{Gone, Kafka, is_retriable, records_of},
    node::Door,
};

/// How long it waits when there is nothing to read.
const POLL: Duration = Duration::from_millis(250);

/// The consumer.
pub(crate) struct Consumer {
    group: String,
    topic: String,
    configs: Vec<(&'static str, &'static str)>,
    /// What it has ever read, by offset.
    read: Records,
    /// The newest leader epoch that it has heard of: who knows only older ones is not asked.
    epoch: i32,
    /// The last offset that was sent to be committed, and the last one that was answered; -1 before.
    sent: i64,
    answered: i64,
    pub(crate) commits: usize,
    /// How often it has read across the gap of an unclean recovery.
    pub(crate) gaps: usize,
}

// === impl Consumer ===

impl Consumer {
    /// Makes its topic with these configs.
    pub(crate) fn new(group: &str, topic: &str, configs: &[(&'static str, &'static str)]) -> Self {
        Self {
            group: group.to_owned(),
            topic: topic.to_owned(),
            configs: configs.to_vec(),
            read: Records::new(),
            epoch: -1,
            sent: -1,
            answered: -1,
            commits: 0,
            gaps: 0,
        }
    }

    /// Reads and commits until it has committed `enough`.
    pub(crate) async fn live(&mut self, door: &Door, enough: i64) {
        while self.connected(door, enough).await.is_err() {
            door.clients.sleep(PAUSE).await;
        }
    }

    async fn connected(&mut self, door: &Door, enough: i64) -> Result<(), Gone> {
        let mut coordinator = Kafka::coordinating(door, &self.group).await?;
        let member = coordinator.join(&self.group).await?;
        let mut next = self.begin(&mut coordinator).await?;
        let mut leader = Kafka::leading(door, &self.topic, &self.configs).await?;
        if leader.epoch < self.epoch {
            return Err(Gone);
        }
        self.epoch = leader.epoch;
        while self.answered < enough {
            let fetched = leader.fetch(&self.topic, next).await?;
            let (records, _) = fetched.map_err(|error| {
                assert!(is_retriable(error), "{} at {next}: {error}", self.group);
                Gone
            })?;
            for (offset, value) in records_of(records) {
                if offset < next {
                    continue;
                }
                // The check at the end shows that a gap has no record.
                let is_gap = offset - next > UNCLEAN_GAP / 2;
                assert!(
                    offset == next || is_gap,
                    "{}: a hole from {next} to {offset}",
                    self.group
                );
                self.gaps += usize::from(is_gap);
                let before = self.read.entry(offset).or_insert_with(|| value.clone());
                let (before, now) = (short(before), short(&value));
                assert_eq!(before, now, "{}: {offset} has changed", self.group);
                next = offset + 1;
            }
            if next > self.answered.max(0) {
                self.sent = self.sent.max(next);
                coordinator.commit_as(&member, &self.topic, next).await?;
                self.answered = next;
                self.commits += 1;
            }
            door.clients.sleep(POLL).await;
        }
        Ok(())
    }

    /// Where the group is: what was answered is not forgotten, and nothing is there that was never
    /// sent.
    async fn begin(&self, coordinator: &mut Kafka) -> Result<i64, Gone> {
        let found = coordinator.committed(&self.group, &self.topic).await?;
        let found = found.map_err(|error| {
            assert!(is_retriable(error), "{}: error {error}", self.group);
            Gone
        })?;
        let range = self.answered..=self.sent;
        assert!(
            range.contains(&found),
            "{}: {found} of {range:?}",
            self.group
        );
        Ok(found.max(0))
    }

    /// It has read all that is there, once and as it is.
    pub(crate) fn check(&self, records: &Records) {
        assert_eq!(self.read.len(), records.len(), "{}", self.group);
        let both = self.read.iter().zip(records);
        let same = |(one, other): (&str, &str)| short(one) == short(other);
        for ((offset, read), (there, value)) in both {
            assert_eq!(offset, there, "{}", self.group);
            assert!(same((read, value)), "{}: {offset} differs", self.group);
        }
    }
}
