//! A share consumer that accepts most records, always releases some, and at times hangs or is killed.

use std::{cell::Cell, collections::BTreeMap, time::Duration};

use kafka_protocol::messages::{
    GroupId, ShareAcknowledgeRequest, ShareFetchRequest,
    share_acknowledge_request::{self as acknowledge, AcknowledgePartition, AcknowledgeTopic},
    share_fetch_request::{AcknowledgementBatch, FetchPartition, FetchTopic},
    share_fetch_response::PartitionData,
};
use mainstem_record::TopicId;
use mainstem_simulation::Dice;

use super::{DELIVERIES_MAX, GROUP, Jobs, PAUSE, TOPIC};
use crate::{
    kafka::{Gone, Kafka, NONE, is_retriable, records_of, text},
    node::Door,
};

const ACCEPT: i8 = 1;
const RELEASE: i8 = 2;
/// The codes of an acknowledgement whose records the member does not hold.
const NOT_HELD: [i16; 2] = [42, 121];
/// Each record at a multiple of this offset is always released.
const POISON_EVERY: i64 = 97;
/// Longer than a lock.
const HANG: Duration = Duration::from_secs(4);
/// Longer than a leader waits for the coordinator.
const ANSWER_LIMIT: Duration = Duration::from_secs(12);

pub(super) struct Worker<'a> {
    number: u64,
    topic: TopicId,
    dice: Dice,
    jobs: &'a Jobs,
    member: String,
    epoch: i32,
    /// What the next request says of each record.
    verdicts: Vec<(i64, i8)>,
}

impl<'a> Worker<'a> {
    pub(super) fn new(number: u64, topic: TopicId, dice: Dice, jobs: &'a Jobs) -> Self {
        Self {
            number,
            topic,
            dice,
            jobs,
            member: String::new(),
            epoch: 0,
            verdicts: Vec::new(),
        }
    }

    pub(super) async fn live(mut self, door: &Door, is_done: &Cell<bool>) {
        let (env, mut starts) = (&door.clients, 0);
        while !is_done.get() {
            starts += 1;
            (self.member, self.epoch) = (format!("{}-{starts}", self.number), 0);
            self.verdicts.clear();
            let found = env.timeout(HANG, Kafka::leading(door, TOPIC, &[])).await;
            if let Ok(Ok(mut leader)) = found {
                while !is_done.get() && self.turn(door, &mut leader).await.is_ok() {}
            }
            env.sleep(PAUSE).await;
        }
    }

    /// Fetches and works. Half of the workers acknowledge in a request of its own.
    async fn turn(&mut self, door: &Door, leader: &mut Kafka) -> Result<(), Gone> {
        let env = &door.clients;
        let fetched = env.timeout(ANSWER_LIMIT, self.fetch(door, leader)).await;
        fetched.map_err(|_| Gone)??;
        if self.verdicts.is_empty() {
            return Ok(());
        }
        let work = Duration::from_millis(self.dice.below(300));
        env.sleep(if self.dice.one_in(50) { HANG } else { work })
            .await;
        if self.dice.one_in(20) {
            return Err(Gone);
        }
        if self.number.is_multiple_of(2) {
            let answered = env.timeout(ANSWER_LIMIT, self.acknowledge(door, leader));
            answered.await.map_err(|_| Gone)??;
        }
        Ok(())
    }

    async fn fetch(&mut self, door: &Door, leader: &mut Kafka) -> Result<(), Gone> {
        let batch = |(offset, kind): &(i64, i8)| {
            AcknowledgementBatch::default()
                .with_first_offset(*offset)
                .with_last_offset(*offset)
                .with_acknowledge_types(vec![*kind])
        };
        let batches = self.verdicts.iter().map(batch).collect();
        let partition = FetchPartition::default().with_acknowledgement_batches(batches);
        let topic = FetchTopic::default().with_topic_id(self.topic.0);
        let request = ShareFetchRequest::default()
            .with_group_id(Some(GroupId(text(GROUP))))
            .with_member_id(Some(text(&self.member)))
            .with_share_session_epoch(self.begin_request())
            .with_max_wait_ms(500)
            .with_max_records(1 + self.dice.below(6) as i32)
            .with_topics(vec![topic.with_partitions(vec![partition])]);
        let sent = door.clients.now();
        let response = leader.call(1, &request).await?;
        assert_eq!(response.error_code, NONE);
        let Some(partition) = response.responses.first().map(|it| &it.partitions[0]) else {
            assert!(self.verdicts.is_empty(), "an acknowledgement has no answer");
            return Ok(());
        };
        self.end_request(door, partition.acknowledge_error_code);
        self.receive(partition, sent);
        match partition.error_code {
            NONE => Ok(()),
            code => {
                assert!(is_retriable(code), "error {code}");
                Err(Gone)
            }
        }
    }

    async fn acknowledge(&mut self, door: &Door, leader: &mut Kafka) -> Result<(), Gone> {
        let batch = |(offset, kind): &(i64, i8)| {
            acknowledge::AcknowledgementBatch::default()
                .with_first_offset(*offset)
                .with_last_offset(*offset)
                .with_acknowledge_types(vec![*kind])
        };
        let batches = self.verdicts.iter().map(batch).collect();
        let partition = AcknowledgePartition::default().with_acknowledgement_batches(batches);
        let topic = AcknowledgeTopic::default().with_topic_id(self.topic.0);
        let request = ShareAcknowledgeRequest::default()
            .with_group_id(Some(GroupId(text(GROUP))))
            .with_member_id(Some(text(&self.member)))
            .with_share_session_epoch(self.begin_request())
            .with_topics(vec![topic.with_partitions(vec![partition])]);
        let response = leader.call(1, &request).await?;
        assert_eq!(response.error_code, NONE);
        self.end_request(door, response.responses[0].partitions[0].error_code);
        Ok(())
    }

    /// Notes the accepts that are sent, and returns the epoch of their request.
    fn begin_request(&mut self) -> i32 {
        let mut jobs = self.jobs.borrow_mut();
        for (offset, _) in self.verdicts.iter().filter(|it| it.1 == ACCEPT) {
            jobs.get_mut(offset).unwrap().accepts += 1;
        }
        self.epoch += 1;
        self.epoch - 1
    }

    fn end_request(&mut self, door: &Door, code: i16) {
        let mut jobs = self.jobs.borrow_mut();
        for (offset, _) in self.verdicts.drain(..).filter(|it| it.1 == ACCEPT) {
            let job = jobs.get_mut(&offset).unwrap();
            match code {
                NONE => job.confirmed = job.confirmed.or(Some(door.clients.now())),
                code if NOT_HELD.contains(&code) => job.accepts -= 1,
                code => assert!(is_retriable(code), "error {code}"),
            }
        }
    }

    /// Takes the records of a fetch that was `sent` then.
    fn receive(&mut self, partition: &PartitionData, sent: Duration) {
        let batches = partition.records.clone().expect("records are not null");
        let values: BTreeMap<_, _> = records_of(batches).into_iter().collect();
        let mut jobs = self.jobs.borrow_mut();
        for acquired in &partition.acquired_records {
            assert!((1..=DELIVERIES_MAX).contains(&acquired.delivery_count));
            for offset in acquired.first_offset..=acquired.last_offset {
                let job = jobs.entry(offset).or_default();
                assert!(
                    job.confirmed.is_none_or(|confirmed| confirmed >= sent),
                    "offset {offset} returns after a confirmed accept"
                );
                job.value.clone_from(&values[&offset]);
                job.deliveries = job.deliveries.max(acquired.delivery_count);
                let is_released = offset % POISON_EVERY == 0 || self.dice.one_in(30);
                self.verdicts
                    .push((offset, if is_released { RELEASE } else { ACCEPT }));
            }
        }
    }
}
