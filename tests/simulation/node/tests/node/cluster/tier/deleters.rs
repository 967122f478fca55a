//! Clients whose records are deleted: by retention, by DeleteRecords, and with their topic.

use std::{cell::Cell, time::Duration};

use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteTopicsRequest,
    delete_records_request::{DeleteRecordsPartition, DeleteRecordsTopic},
    delete_topics_request::DeleteTopicState,
};
use mainstem_record::TopicId;
use mainstem_simulation::Dice;

use super::{
    Configs,
    audit::Audit,
    replayer::{Content, Replayer},
};
use crate::{
    actors::{Idempotent, Records},
    cluster::clients::{PATIENCE, PAUSE, go_on},
    kafka::{Gone, Kafka, NONE, topic_name},
    node::Door,
};

pub(super) const EXPIRING: &str = "expiring";
const RECREATED: &str = "recreated";
/// `retention.bytes` of [`EXPIRING`].
pub(super) const RETENTION_BYTES: &str = "65536";
/// A record takes at most so many bytes more than its value, with the header of a batch.
const OVERHEAD_MAX: usize = 80;
/// A segment holds at most so many bytes: its limit, and the largest batch.
const SEGMENT_BYTES_MAX: usize = 16384 + 3 * 6100;
/// The longest time between two DeleteRecords.
const TRIMS_MS_MAX: u64 = 30_000;

/// A producer, a consumer and an administrator of a topic with total retention.
pub(super) struct Expiring {
    pub(super) producer: Idempotent,
    replayer: Replayer,
    trimmer: Trimmer,
}

/// Sends DeleteRecords.
struct Trimmer {
    dice: Dice,
    /// The highest offset that was sent, and the highest that was acknowledged.
    sent: i64,
    acknowledged: i64,
}

/// Deletes the records below an offset.
pub(super) async fn delete_records(door: &Door, topic: &str, offset: i64) -> Result<(), Gone> {
    let mut leader = Kafka::leading(door, topic, &[]).await?;
    let partition = DeleteRecordsPartition::default().with_offset(offset);
    let topic = DeleteRecordsTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(vec![partition]);
    let request = DeleteRecordsRequest::default()
        .with_timeout_ms(60_000)
        .with_topics(vec![topic]);
    let response = leader.call(2, &request).await?;
    let is_done = response.topics[0].partitions[0].error_code == NONE;
    is_done.then_some(()).ok_or(Gone)
}

/// Asks to delete a topic by its id, so that a delayed request cannot hit its successor.
async fn delete_topic(door: &Door, id: TopicId) -> Result<(), Gone> {
    let topic = DeleteTopicState::default()
        .with_name(None)
        .with_topic_id(id.0);
    let request = DeleteTopicsRequest::default()
        .with_timeout_ms(60_000)
        .with_topics(vec![topic]);
    Kafka::connect(door).await?.call(6, &request).await?;
    Ok(())
}

/// Fills a topic, reads it and deletes it, again and again under one name. The last one stays.
pub(super) async fn recreate(
    door: &Door,
    audit: &Audit<'_>,
    configs: &Configs,
    (mut dice, stops): (Dice, &Cell<bool>),
) {
    let env = &door.clients;
    for generation in 0.. {
        let name = format!("generation{generation}");
        let mut producer = Idempotent::new(&name, RECREATED, configs, dice.next_u64());
        for _ in 0..3 + dice.below(10) {
            let _ = env.timeout(PATIENCE, producer.live(door, 8)).await;
            env.sleep(PAUSE).await;
        }
        while env.timeout(PATIENCE, producer.live(door, 1)).await.is_err() {}
        let end = producer.records().pop_last().map_or(0, |(at, _)| at + 1);
        let mut replayer = Replayer::new(RECREATED, configs, Content::Other, 0);
        producer.check(&replayer.read_all(door, audit, end).await);
        if stops.get() {
            return;
        }
        // The deletion meets the upload of these.
        let _ = env.timeout(PATIENCE, producer.live(door, 30)).await;
        env.sleep(Duration::from_millis(dice.below(300))).await;
        let id = audit.topic_id(RECREATED);
        // A node that lags would acknowledge the next producer's records in the deleted topic.
        while audit.is_known(id) {
            let _ = env.timeout(PATIENCE, delete_topic(door, id)).await;
            env.sleep(PAUSE).await;
        }
        audit.count("topics deleted", 1);
    }
}

// === impl Expiring ===

impl Expiring {
    pub(super) fn new(configs: &Configs, dice: &mut Dice) -> Self {
        Self {
            producer: Idempotent::new("fleeting", EXPIRING, configs, dice.next_u64()),
            replayer: Replayer::new(EXPIRING, configs, Content::Other, dice.next_u64()),
            trimmer: Trimmer {
                dice: dice.fork(),
                sent: 0,
                acknowledged: 0,
            },
        }
    }

    pub(super) async fn live(&mut self, door: &Door, audit: &Audit<'_>, stops: &Cell<bool>) {
        let env = &door.clients;
        let Self {
            producer,
            replayer,
            trimmer,
        } = self;
        tokio::join!(
            go_on(env, stops, async || producer.live(door, 5).await),
            go_on(env, stops, async || {
                let _ = replayer.pass(door, audit).await;
            }),
            trimmer.live(door, audit, stops),
        );
    }

    /// The topic holds the acknowledged records from its log start on, which only retention and
    /// DeleteRecords have moved, and no more than retention allows.
    pub(super) async fn check(&mut self, door: &Door, audit: &Audit<'_>) {
        let read = self.replayer.read_all(door, audit, 0).await;
        let mut all: Records = self.producer.records();
        self.replayer.check(&all);
        let start = audit.bounds(EXPIRING).log_start;
        let kept = all.split_off(&start);
        assert!(read == kept, "{EXPIRING} differs from {start} on");
        let Trimmer {
            sent, acknowledged, ..
        } = self.trimmer;
        assert!(start >= acknowledged, "DeleteRecords is undone: {start}");
        let limit: usize = RETENTION_BYTES.parse().expect("a number");
        let bytes: usize = kept.values().map(String::len).sum();
        assert!(
            start <= sent || bytes + kept.len() * OVERHEAD_MAX >= limit,
            "retention has left only {bytes} bytes, from {start} on"
        );
        assert!(
            bytes <= limit + SEGMENT_BYTES_MAX,
            "retention has left {bytes} bytes"
        );
    }
}

// === impl Trimmer ===

impl Trimmer {
    async fn live(&mut self, door: &Door, audit: &Audit<'_>, stops: &Cell<bool>) {
        let env = &door.clients;
        let mut due = env.now() + Duration::from_millis(self.dice.below(TRIMS_MS_MAX));
        go_on(env, stops, async || {
            if env.now() < due {
                return;
            }
            let bounds = audit.bounds(EXPIRING);
            let sealed = (bounds.sealed_end - bounds.log_start).max(0);
            let offset = bounds.log_start + self.dice.below(sealed as u64 + 1) as i64;
            self.sent = self.sent.max(offset);
            if delete_records(door, EXPIRING, offset).await.is_ok() {
                self.acknowledged = self.acknowledged.max(offset);
                due = env.now() + Duration::from_millis(self.dice.below(TRIMS_MS_MAX));
            }
        })
        .await;
    }
}
