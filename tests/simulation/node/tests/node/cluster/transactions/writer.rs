//! A transactional Kafka producer, and what it was told of each of its transactions.

use std::{cell::Cell, collections::BTreeSet, time::Duration};

use kafka_protocol::{
    messages::{
        AddOffsetsToTxnRequest, AddPartitionsToTxnRequest, EndTxnRequest, GroupId,
        InitProducerIdRequest, OffsetFetchRequest, OffsetFetchResponse, ProducerId,
        TransactionalId, TxnOffsetCommitRequest,
        add_partitions_to_txn_request::AddPartitionsToTxnTopic,
        offset_fetch_request::OffsetFetchRequestTopic,
        txn_offset_commit_request::{TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic},
    },
    protocol::Request,
};
use mainstem_simulation::Dice;

use super::{Fates, PATIENCE, TOPICS};
use crate::{
    actors::{Records, own, short, value},
    kafka::{
        Gone, Kafka, NONE, Producer, is_retriable, produce_request, text, topic_name,
        transactional_batch,
    },
    node::Door,
};

/// `transaction.timeout.ms`: some faults last longer.
const TIMEOUT_MS: i32 = 8000;
/// The pause before a retry.
const BACKOFF: Duration = Duration::from_millis(50);
/// A request is answered within this time: longer than the faults and the recovery from them.
const ANSWERED: Duration = Duration::from_secs(150);
/// The longest pause after a batch, during which consumers meet the open transaction.
const PAUSE_MS_MAX: u64 = 200;

const CONCURRENT_TRANSACTIONS: i16 = 51;
const UNSTABLE_OFFSET_COMMIT: i16 = 88;
/// The transaction has timed out or was fenced: INVALID_PRODUCER_EPOCH, INVALID_TXN_STATE,
/// PRODUCER_FENCED and TRANSACTION_ABORTABLE.
const FENCED: [i16; 4] = [47, 48, 90, 120];

/// The transaction protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Version {
    /// The client adds partitions, and keeps its epoch.
    One,
    /// Produce adds partitions, and EndTxn bumps the epoch (KIP-890).
    Two,
}

/// What the producer knows of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fate {
    /// Its commit was acknowledged.
    Committed,
    /// No commit was sent: it was aborted, fenced or abandoned.
    Aborted,
    /// Its commit failed, perhaps after an attempt whose answer was lost.
    Unknown,
}

struct Transaction {
    /// What was sent to each topic.
    values: [Vec<String>; 2],
    /// Whether it has committed its own index as the group's offset.
    has_offset: bool,
    /// The group's stable offset after its end, if that was fetched.
    offset_after: Option<i64>,
    fate: Fate,
}

/// Whom a request goes to.
#[derive(Debug, Clone, Copy)]
enum Peer {
    /// The leader of the topic with this index.
    Leader(usize),
    Coordinator,
    /// The coordinator of its group.
    Group,
}

/// The producer has to be initialized again.
struct Fenced;

/// The producer.
pub(super) struct Writer {
    /// Also its transactional id and its group id.
    name: &'static str,
    version: Version,
    dice: Dice,
    numbers: u64,
    /// The next sequence for each topic, in the present epoch.
    sequences: [i32; 2],
    leaders: [Option<Kafka>; 2],
    coordinator: Option<Kafka>,
    group: Option<Kafka>,
    /// A request of the present epoch was not answered, and may still arrive.
    has_stray_request: bool,
    transactions: Vec<Transaction>,
}

fn fetch_error(answer: &OffsetFetchResponse) -> i16 {
    match answer.error_code {
        NONE => answer.topics[0].partitions[0].error_code,
        code => code,
    }
}

// === impl Writer ===

impl Writer {
    pub(super) fn new(name: &'static str, version: Version, seed: u64) -> Self {
        Self {
            name,
            version,
            dice: Dice::new(seed),
            numbers: 0,
            sequences: [0; 2],
            leaders: [None, None],
            coordinator: None,
            group: None,
            has_stray_request: false,
            transactions: Vec::new(),
        }
    }

    /// Runs transactions until it is told to stop, and leaves the last one open to time out.
    pub(super) async fn live(&mut self, door: &Door, stops: &Cell<bool>) {
        let mut current = None;
        loop {
            let producer = match current.take() {
                Some(producer) => producer,
                None => self.init(door).await,
            };
            self.follow_offset(door).await;
            let written = self.write(door, producer).await;
            if stops.get() {
                return;
            }
            // An abandoned transaction is aborted by the next InitProducerId.
            if written.is_ok() && !self.dice.one_in(10) {
                current = self.end(door, producer).await.ok();
            }
            // Under version 1 a late EndTxn would end the next transaction, in Kafka too.
            if self.version == Version::One && self.has_stray_request {
                current = None;
            }
        }
    }

    fn id(&self) -> TransactionalId {
        TransactionalId(text(self.name))
    }

    async fn init(&mut self, door: &Door) -> Producer {
        let request = InitProducerIdRequest::default()
            .with_transactional_id(Some(self.id()))
            .with_transaction_timeout_ms(TIMEOUT_MS);
        let answer = self.call(door, (Peer::Coordinator, 4), &request, |answer| {
            answer.error_code
        });
        let Ok(answer) = answer.await else {
            panic!("{}: a new producer is fenced", self.name);
        };
        (self.sequences, self.has_stray_request) = ([0; 2], false);
        Producer {
            id: answer.producer_id.0,
            epoch: answer.producer_epoch,
        }
    }

    /// Begins a transaction, and writes some batches in it.
    async fn write(&mut self, door: &Door, producer: Producer) -> Result<(), Fenced> {
        let at = self.transactions.len();
        self.transactions.push(Transaction {
            values: Default::default(),
            has_offset: false,
            offset_after: None,
            fate: Fate::Aborted,
        });
        for _ in 0..=self.dice.below(4) {
            let topic = self.dice.index(TOPICS.len());
            if self.version == Version::One && self.transactions[at].values[topic].is_empty() {
                self.add_partition(door, producer, topic).await?;
            }
            let mut values = Vec::new();
            for _ in 0..=self.dice.below(3) {
                self.numbers += 1;
                values.push(value(self.name, self.numbers, &mut self.dice));
            }
            self.transactions[at].values[topic].extend(values.iter().cloned());
            self.produce(door, producer, topic, &values).await?;
            let pause = Duration::from_millis(self.dice.below(PAUSE_MS_MAX));
            door.clients.sleep(pause).await;
        }
        if self.dice.one_in(2) {
            self.commit_offset(door, producer, at).await?;
            self.transactions[at].has_offset = true;
        }
        Ok(())
    }

    async fn commit_offset(
        &mut self,
        door: &Door,
        producer: Producer,
        at: usize,
    ) -> Result<(), Fenced> {
        if self.version == Version::One {
            let request = AddOffsetsToTxnRequest::default()
                .with_transactional_id(self.id())
                .with_producer_id(ProducerId(producer.id))
                .with_producer_epoch(producer.epoch)
                .with_group_id(GroupId(text(self.name)));
            let peer = (Peer::Coordinator, 3);
            self.call(door, peer, &request, |it| it.error_code).await?;
        }
        let offset = TxnOffsetCommitRequestPartition::default()
            .with_committed_offset(i64::try_from(at).expect("few transactions"));
        let topic = TxnOffsetCommitRequestTopic::default()
            .with_name(topic_name(TOPICS[0]))
            .with_partitions(vec![offset]);
        let request = TxnOffsetCommitRequest::default()
            .with_transactional_id(self.id())
            .with_producer_id(ProducerId(producer.id))
            .with_producer_epoch(producer.epoch)
            .with_group_id(GroupId(text(self.name)))
            .with_topics(vec![topic]);
        let version = match self.version {
            Version::One => 3,
            Version::Two => 5,
        };
        let answer = self.call(door, (Peer::Group, version), &request, |answer| {
            answer.topics[0].partitions[0].error_code
        });
        answer.await.map(drop)
    }

    fn stable_offset_request(&self) -> OffsetFetchRequest {
        let topic = OffsetFetchRequestTopic::default()
            .with_name(topic_name(TOPICS[0]))
            .with_partition_indexes(vec![0]);
        OffsetFetchRequest::default()
            .with_group_id(GroupId(text(self.name)))
            .with_topics(Some(vec![topic]))
            .with_require_stable(true)
    }

    /// Fetches the stable offset after a transaction that has committed one. Only from the node that
    /// accepted it: another one may be an earlier coordinator that is cut off.
    async fn follow_offset(&mut self, door: &Door) {
        let request = self.stable_offset_request();
        let Some(last) = self.transactions.last_mut().filter(|it| it.has_offset) else {
            return;
        };
        let mut kafka = self.group.take().expect("it has accepted the offset");
        let fetch = Box::pin(async {
            loop {
                let answer = kafka.call(7, &request).await.ok()?;
                match fetch_error(&answer) {
                    NONE => return Some(answer.topics[0].partitions[0].committed_offset),
                    UNSTABLE_OFFSET_COMMIT => door.clients.sleep(BACKOFF).await,
                    _ => return None,
                }
            }
        });
        last.offset_after = door.clients.timeout(PATIENCE, fetch).await.ok().flatten();
        self.group = last.offset_after.map(|_| kafka);
    }

    /// Fetches the stable offset once all is well.
    pub(super) async fn fetch_last_offset(&mut self, door: &Door) {
        self.group = None;
        let request = self.stable_offset_request();
        let answer = self.call(door, (Peer::Group, 7), &request, fetch_error);
        let offset = answer
            .await
            .ok()
            .map(|it| it.topics[0].partitions[0].committed_offset);
        assert!(offset.is_some(), "{}: no offset", self.name);
        self.transactions.last_mut().expect("some").offset_after = offset;
    }

    async fn add_partition(
        &mut self,
        door: &Door,
        producer: Producer,
        topic: usize,
    ) -> Result<(), Fenced> {
        let added = AddPartitionsToTxnTopic::default()
            .with_name(topic_name(TOPICS[topic]))
            .with_partitions(vec![0]);
        let request = AddPartitionsToTxnRequest::default()
            .with_v3_and_below_transactional_id(self.id())
            .with_v3_and_below_producer_id(ProducerId(producer.id))
            .with_v3_and_below_producer_epoch(producer.epoch)
            .with_v3_and_below_topics(vec![added]);
        let answer = self.call(door, (Peer::Coordinator, 3), &request, |answer| {
            answer.results_by_topic_v3_and_below[0].results_by_partition[0].partition_error_code
        });
        answer.await.map(drop)
    }

    async fn produce(
        &mut self,
        door: &Door,
        producer: Producer,
        topic: usize,
        values: &[String],
    ) -> Result<(), Fenced> {
        let batch = transactional_batch(
            values,
            (producer, self.sequences[topic]),
            door.clients.wall_ms(),
        );
        self.sequences[topic] += i32::try_from(values.len()).expect("a small batch");
        let request =
            produce_request(TOPICS[topic], -1, batch).with_transactional_id(Some(self.id()));
        let version = match self.version {
            Version::One => 11,
            Version::Two => 12,
        };
        let answer = self.call(door, (Peer::Leader(topic), version), &request, |answer| {
            answer.responses[0].partition_responses[0].error_code
        });
        answer.await.map(drop)
    }

    /// Commits or aborts; returns the producer of the next transaction.
    async fn end(&mut self, door: &Door, producer: Producer) -> Result<Producer, Fenced> {
        let commit = !self.dice.one_in(3);
        let request = EndTxnRequest::default()
            .with_transactional_id(self.id())
            .with_producer_id(ProducerId(producer.id))
            .with_producer_epoch(producer.epoch)
            .with_committed(commit);
        let version = match self.version {
            Version::One => 3,
            Version::Two => 5,
        };
        let answer = self.call(door, (Peer::Coordinator, version), &request, |answer| {
            answer.error_code
        });
        let answer = answer.await;
        self.transactions.last_mut().expect("one is open").fate = match (commit, &answer) {
            (false, _) => Fate::Aborted,
            (true, Ok(_)) => Fate::Committed,
            (true, Err(Fenced)) => Fate::Unknown,
        };
        let answer = answer?;
        if self.version == Version::One {
            return Ok(producer);
        }
        self.sequences = [0; 2];
        Ok(Producer {
            id: answer.producer_id.0,
            epoch: answer.producer_epoch,
        })
    }

    /// Sends a request at an API version, and retries it until the answer is final.
    async fn call<R: Request>(
        &mut self,
        door: &Door,
        (peer, version): (Peer, i16),
        request: &R,
        code_of: fn(&R::Response) -> i16,
    ) -> Result<R::Response, Fenced> {
        let (env, name) = (&door.clients, self.name);
        let began = env.now();
        let connection = match peer {
            Peer::Leader(topic) => &mut self.leaders[topic],
            Peer::Coordinator => &mut self.coordinator,
            Peer::Group => &mut self.group,
        };
        loop {
            let attempt = Box::pin(async {
                let mut kafka = match (connection.take(), peer) {
                    (Some(kafka), _) => kafka,
                    (None, Peer::Leader(topic)) => Kafka::leading(door, TOPICS[topic], &[]).await?,
                    (None, Peer::Coordinator) => {
                        Kafka::coordinating_transaction(door, name).await?
                    }
                    (None, Peer::Group) => Kafka::coordinating(door, name).await?,
                };
                let answer = kafka.call(version, request).await?;
                Ok::<_, Gone>((kafka, answer))
            });
            let mut last = None;
            if let Ok(Ok((kafka, answer))) = env.timeout(PATIENCE, attempt).await {
                let code = code_of(&answer);
                if code == NONE {
                    *connection = Some(kafka);
                    return Ok(answer);
                }
                if FENCED.contains(&code) {
                    return Err(Fenced);
                }
                let is_retried = is_retriable(code)
                    || [CONCURRENT_TRANSACTIONS, UNSTABLE_OFFSET_COMMIT].contains(&code);
                assert!(is_retried, "{name}: error {code} for API {}", R::KEY);
                last = Some(code);
            }
            self.has_stray_request |= last.is_none();
            let is_early = env.now() - began < ANSWERED;
            assert!(is_early, "{name}: API {} still fails: {last:?}", R::KEY);
            env.sleep(BACKOFF).await;
        }
    }

    /// Holds its transactions against what consumers have read of each topic, and counts their fates.
    pub(super) fn check(&self, committed: &[Records; 2], fates: &mut Fates) {
        let name = self.name;
        let read = committed.each_ref().map(|records| own(records, name));
        let all: BTreeSet<&str> = read.iter().flatten().copied().collect();
        let mut expected: [Vec<&str>; 2] = Default::default();
        let mut offset = -1;
        for (at, transaction) in (0..).zip(&self.transactions) {
            let Transaction { values, fate, .. } = transaction;
            *fates.entry(*fate).or_default() += 1;
            let sent = values.iter().flatten();
            let (seen, unseen): (Vec<_>, Vec<_>) = sent.partition(|one| all.contains(one.as_str()));
            if transaction.has_offset && !seen.is_empty() {
                offset = at;
            }
            if let Some(fetched) = transaction.offset_after {
                assert_eq!(fetched, offset, "{name}: the offset after transaction {at}");
            }
            match (fate, seen.first(), unseen.first()) {
                (Fate::Aborted, Some(seen), _) => panic!("{} is aborted, yet read", short(seen)),
                (_, Some(_), Some(unseen)) => {
                    panic!("{} is torn from its transaction", short(unseen))
                }
                (Fate::Committed, _, Some(unseen)) => panic!("{} is lost", short(unseen)),
                (_, None, _) => continue,
                (_, Some(_), None) => {}
            }
            for (expected, values) in expected.iter_mut().zip(values) {
                expected.extend(values.iter().map(|value| short(value)));
            }
        }
        for (read, expected) in read.into_iter().zip(expected) {
            let read: Vec<&str> = read.into_iter().map(short).collect();
            assert_eq!(read, expected, "{name}: once each, in order");
        }
    }
}
