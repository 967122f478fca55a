//! A consumer group with lag. The group's only member handles each reading ten minutes late.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    time::Duration,
};

use bytes::{BufMut as _, Bytes, BytesMut};
use kafka_protocol::{
    messages::{
        ConsumerProtocolAssignment, ConsumerProtocolSubscription, FindCoordinatorRequest, GroupId,
        HeartbeatRequest, JoinGroupRequest, OffsetCommitRequest, SyncGroupRequest, TopicName,
        consumer_protocol_assignment::TopicPartition,
        join_group_request::JoinGroupRequestProtocol,
        offset_commit_request::{OffsetCommitRequestPartition, OffsetCommitRequestTopic},
        sync_group_request::SyncGroupRequestAssignment,
    },
    protocol::{Encodable, StrBytes},
};
use mainstem_env::Env;
use mainstem_links::client::{ClientError, KafkaConnection, KafkaTopic};

use super::{Demo, fleet::SENSORS};

/// The id of the group, and of its client.
pub(super) const GROUP: &str = "analytics";
const DELAY_MS: i64 = 10 * 60_000;
const COMMIT_INTERVAL: Duration = Duration::from_secs(2);
const SESSION_TIMEOUT_MS: i32 = 30_000;
const REBALANCE_TIMEOUT_MS: i32 = 10_000;

/// The group's member.
pub(super) struct Analytics {
    env: Env,
    /// The connection to the demo's only node, which is therefore the coordinator.
    coordinator: KafkaConnection,
    sensors: KafkaTopic,
    member_id: StrBytes,
    generation: i32,
    /// The records that are fetched and not handled, oldest first.
    fetched: VecDeque<FetchedReading>,
    /// The offset after the last handled record, by partition index.
    handled: BTreeMap<i32, i64>,
}

struct FetchedReading {
    timestamp_ms: i64,
    partition: i32,
    offset: i64,
}

fn group_id() -> GroupId {
    GroupId(GROUP.into())
}

/// Encodes a message of the consumer protocol in version 0, after that version's number.
fn encoded(message: &impl Encodable) -> Result<Bytes, ClientError> {
    let mut bytes = BytesMut::new();
    bytes.put_i16(0);
    let written = message.encode(&mut bytes, 0);
    written.map_err(|error| ClientError(error.to_string()))?;
    Ok(bytes.freeze())
}

impl Analytics {
    /// Joins the group, commits the first offsets, and keeps the member running.
    pub(super) async fn start(demo: &Demo) -> Result<(), ClientError> {
        let member = Self::connect(demo).await?;
        demo.keep_running(member.run(), |demo| async move {
            Self::connect(&demo).await?.run().await
        });
        Ok(())
    }

    async fn connect(demo: &Demo) -> Result<Self, ClientError> {
        let endpoint = demo.kafka(GROUP);
        let mut sensors = KafkaTopic::open(&endpoint, SENSORS).await?;
        let handled = sensors.seek(Some(demo.env.wall_ms() - DELAY_MS)).await?;
        let mut member = Self {
            env: demo.env.clone(),
            coordinator: KafkaConnection::open(&endpoint).await?,
            sensors,
            member_id: StrBytes::default(),
            generation: 0,
            fetched: VecDeque::new(),
            handled,
        };
        member.join().await?;
        member.take_all_partitions().await?;
        member.commit().await?;
        Ok(member)
    }

    async fn join(&mut self) -> Result<(), ClientError> {
        let find = FindCoordinatorRequest::default().with_key(GROUP.into());
        let found = self.coordinator.call(&find).await?;
        KafkaConnection::check("FindCoordinator", found.error_code)?;
        let subscription =
            ConsumerProtocolSubscription::default().with_topics(vec![SENSORS.into()]);
        let protocol = JoinGroupRequestProtocol::default()
            .with_name("range".into())
            .with_metadata(encoded(&subscription)?);
        let join = JoinGroupRequest::default()
            .with_group_id(group_id())
            .with_session_timeout_ms(SESSION_TIMEOUT_MS)
            .with_rebalance_timeout_ms(REBALANCE_TIMEOUT_MS)
            .with_protocol_type("consumer".into())
            .with_protocols(vec![protocol]);
        let joined = self.coordinator.call(&join).await?;
        KafkaConnection::check("JoinGroup", joined.error_code)?;
        self.member_id = joined.member_id;
        self.generation = joined.generation_id;
        Ok(())
    }

    async fn take_all_partitions(&mut self) -> Result<(), ClientError> {
        let partitions = TopicPartition::default()
            .with_topic(TopicName(SENSORS.into()))
            .with_partitions(self.handled.keys().copied().collect());
        let assigned =
            ConsumerProtocolAssignment::default().with_assigned_partitions(vec![partitions]);
        let assignment = SyncGroupRequestAssignment::default()
            .with_member_id(self.member_id.clone())
            .with_assignment(encoded(&assigned)?);
        let sync = SyncGroupRequest::default()
            .with_group_id(group_id())
            .with_generation_id(self.generation)
            .with_member_id(self.member_id.clone())
            .with_assignments(vec![assignment]);
        let synced = self.coordinator.call(&sync).await?;
        KafkaConnection::check("SyncGroup", synced.error_code)
    }

    async fn run(mut self) -> Result<Infallible, ClientError> {
        loop {
            self.env.sleep(COMMIT_INTERVAL).await;
            if self.fetched.is_empty() {
                self.fetch().await?;
            }
            let until_ms = self.env.wall_ms() - DELAY_MS;
            let is_due = |reading: &mut FetchedReading| reading.timestamp_ms < until_ms;
            while let Some(reading) = self.fetched.pop_front_if(is_due) {
                let handled = self.handled.entry(reading.partition).or_default();
                *handled = (reading.offset + 1).max(*handled);
            }
            self.heartbeat().await?;
            self.commit().await?;
        }
    }

    async fn fetch(&mut self) -> Result<(), ClientError> {
        let fetched = &mut self.fetched;
        self.sensors
            .fetch(&mut |partition, record| {
                fetched.push_back(FetchedReading {
                    timestamp_ms: record.timestamp.0,
                    partition,
                    offset: record.offset.0,
                });
            })
            .await?;
        let readings = fetched.make_contiguous();
        readings.sort_by_key(|reading| reading.timestamp_ms);
        Ok(())
    }

    async fn heartbeat(&mut self) -> Result<(), ClientError> {
        let heartbeat = HeartbeatRequest::default()
            .with_group_id(group_id())
            .with_generation_id(self.generation)
            .with_member_id(self.member_id.clone());
        let answer = self.coordinator.call(&heartbeat).await?;
        KafkaConnection::check("Heartbeat", answer.error_code)
    }

    async fn commit(&mut self) -> Result<(), ClientError> {
        let partitions = self.handled.iter().map(|(index, offset)| {
            OffsetCommitRequestPartition::default()
                .with_partition_index(*index)
                .with_committed_offset(*offset)
        });
        let topic = OffsetCommitRequestTopic::default()
            .with_name(TopicName(SENSORS.into()))
            .with_partitions(partitions.collect());
        let commit = OffsetCommitRequest::default()
            .with_group_id(group_id())
            .with_generation_id_or_member_epoch(self.generation)
            .with_member_id(self.member_id.clone())
            .with_topics(vec![topic]);
        let committed = self.coordinator.call(&commit).await?;
        for partition in committed.topics.iter().flat_map(|topic| &topic.partitions) {
            KafkaConnection::check("OffsetCommit", partition.error_code)?;
        }
        Ok(())
    }
}
