//! An ordinary Kafka client: a producer or a consumer of one topic, and a connection for other
//! requests.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kafka_protocol::messages::{
    FetchRequest, ProduceRequest,
    fetch_request::{FetchPartition, FetchTopic},
    fetch_response::PartitionData,
    produce_request::{PartitionProduceData, TopicProduceData},
};
use mainstem_env::BoxFuture;
use mainstem_kafka::client::Call;
use mainstem_record::{BatchBuilder, RecordView, TimestampMs, partition_for_key, records};

use super::{
    accepted,
    cluster::{Cluster, FETCH_IDS_FROM, Missing},
    committed::{Committed, DECOMPRESSED_BYTES_MAX, Fetched},
    connection::Connection,
    start::list_offsets,
    topic_name,
};
use crate::{
    client::{ClientError, Endpoint},
    failure::Failure,
};

const PRODUCE_TIMEOUT_MS: i32 = 15_000;
/// The value of `acks` that waits for all in-sync replicas.
const ACKS_ALL: i16 = -1;
const FETCH_WAIT_MS: i32 = 500;
const FETCH_BYTES: i32 = 8 << 20;
const PARTITION_FETCH_BYTES: i32 = 1 << 20;
const READ_COMMITTED: i8 = 1;
/// The timestamp with which ListOffsets asks for a partition's end.
const LATEST: i64 = -1;

/// A function that is given each fetched record, with the index of the record's partition.
type Visitor<'a> = &'a mut (dyn FnMut(i32, &RecordView<'_>) + Send);

/// A record to produce. The key chooses the partition.
#[derive(Debug, Clone)]
pub struct KafkaRecord {
    pub key: String,
    pub value: Bytes,
    pub timestamp_ms: i64,
}

/// A connection to the first host of an endpoint.
pub struct KafkaConnection(Connection);

/// The connections to the leaders of one topic. A value must either produce or fetch, and not both.
pub struct KafkaTopic {
    cluster: Cluster,
    name: String,
    /// The partition indexes of each leader.
    partitions: BTreeMap<i32, Vec<i32>>,
    /// The next offset to fetch, by partition index.
    positions: BTreeMap<i32, i64>,
}

// === impl KafkaConnection ===

impl KafkaConnection {
    /// Connects and logs in.
    pub fn open(endpoint: &Endpoint) -> BoxFuture<'_, Result<Self, ClientError>> {
        let remote = &endpoint.remote;
        Box::pin(async move { Ok(Self(Connection::open(remote, &remote.hosts[0]).await?)) })
    }

    /// Sends a request and waits for the response.
    pub async fn call<R: Call>(&mut self, request: &R) -> Result<R::Response, ClientError> {
        Ok(self.0.call(request).await?)
    }

    /// Fails unless the error code of a response means success.
    pub fn check(what: &str, error_code: i16) -> Result<(), ClientError> {
        Ok(accepted(&what, error_code, None)?)
    }
}

// === impl KafkaTopic ===

impl KafkaTopic {
    /// Connects to the topic's leaders. A missing topic is created if the endpoint's spec has
    /// `create_topics`, and has the topic in `out`.
    pub fn open<'a>(
        endpoint: &'a Endpoint,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Self, ClientError>> {
        Box::pin(async move {
            let names = BTreeSet::from([name.to_owned()]);
            let known = &mut Vec::new();
            let mut cluster =
                Cluster::open(&endpoint.remote, names, Missing::Create, known).await?;
            for connection in cluster.leaders.values_mut() {
                connection.limit_version::<FetchRequest>(FETCH_IDS_FROM - 1);
            }
            let mut partitions = BTreeMap::<i32, Vec<i32>>::new();
            let leaders = cluster.topics.values().flat_map(|topic| &topic.leaders);
            for (index, leader) in (0..).zip(leaders) {
                partitions.entry(*leader).or_default().push(index);
            }
            Ok(Self {
                cluster,
                name: name.to_owned(),
                partitions,
                positions: BTreeMap::new(),
            })
        })
    }

    /// Produces with acks=all, and waits until every record is acknowledged. The records of a
    /// partition form one batch, which must fit the topic's `max.message.bytes`.
    pub fn produce<'a>(
        &'a mut self,
        records: &'a [KafkaRecord],
    ) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            let mut unanswered = self.send_batches(records)?;
            while !unanswered.is_empty() {
                let (leader, response) = self.cluster.next::<ProduceRequest>().await?;
                let connection = self.cluster.leader(leader)?;
                connection.throttled(response.throttle_time_ms);
                for topic in &response.responses {
                    for partition in &topic.partition_responses {
                        let what = format!("partition {}-{}", self.name, partition.index);
                        let message = partition.error_message.as_ref();
                        accepted(&what, partition.error_code, message)?;
                        unanswered.remove(&partition.index);
                    }
                }
                let is_owed = |index: &i32| unanswered.contains(index);
                if self.partitions[&leader].iter().any(is_owed) {
                    return Err(ClientError("malformed Produce response".to_owned()));
                }
            }
            Ok(())
        })
    }

    /// Sends one request to each leader that gets records. Returns the partitions that get a batch.
    fn send_batches(&mut self, records: &[KafkaRecord]) -> Result<BTreeSet<i32>, Failure> {
        let count = self.partitions.values().flatten().count() as i32;
        let mut builders = BTreeMap::<i32, BatchBuilder>::new();
        for record in records {
            let key = record.key.as_bytes();
            let builder = builders.entry(partition_for_key(key, count).0).or_default();
            let timestamp = TimestampMs(record.timestamp_ms);
            builder.push_record(0, timestamp, Some(key), Some(&record.value), []);
        }
        let written = builders.keys().copied().collect();

        for (leader, indexes) in &self.partitions {
            let mut batches = Vec::new();
            for (index, builder) in indexes
                .iter()
                .filter_map(|index| builders.remove_entry(index))
            {
                let batch = builder.finish().map_err(Failure::blocked_by)?;
                let data = PartitionProduceData::default().with_index(index);
                batches.push(data.with_records(Some(batch.freeze())));
            }
            if batches.is_empty() {
                continue;
            }

            let topic = TopicProduceData::default()
                .with_name(topic_name(&self.name))
                .with_partition_data(batches);
            let request = ProduceRequest::default()
                .with_transactional_id(None)
                .with_acks(ACKS_ALL)
                .with_timeout_ms(PRODUCE_TIMEOUT_MS)
                .with_topic_data(vec![topic]);
            self.cluster.leader(*leader)?.send(&request)?;
        }
        Ok(written)
    }

    /// Sets the positions for the first fetch: at the first record from `timestamp_ms` on, and
    /// otherwise at the end. Returns the offsets by partition index.
    pub fn seek(
        &mut self,
        timestamp_ms: Option<i64>,
    ) -> BoxFuture<'_, Result<BTreeMap<i32, i64>, ClientError>> {
        Box::pin(async move {
            for timestamp in [LATEST].into_iter().chain(timestamp_ms) {
                for (leader, indexes) in &self.partitions {
                    let connection = self.cluster.leader(*leader)?;
                    let offsets = list_offsets(connection, &self.name, indexes, timestamp).await?;
                    let found = indexes.iter().copied().zip(offsets);
                    self.positions
                        .extend(found.filter(|(_, offset)| *offset >= 0));
                }
            }
            Ok(self.positions.clone())
        })
    }

    /// Waits for the next Fetch response of any leader, and visits its committed records. The
    /// response may be empty. [`KafkaTopic::seek`] must have been called.
    pub fn fetch<'a>(&'a mut self, visit: Visitor<'a>) -> BoxFuture<'a, Result<(), ClientError>> {
        Box::pin(async move {
            self.send_fetches()?;
            let (leader, response) = self.cluster.next::<FetchRequest>().await?;
            let connection = self.cluster.leader(leader)?;
            connection.throttled(response.throttle_time_ms);
            accepted(&connection.address, response.error_code, None)?;
            for data in response
                .responses
                .iter()
                .flat_map(|topic| &topic.partitions)
            {
                self.visit_partition(data, visit)?;
            }
            Ok(())
        })
    }

    /// Sends a Fetch to each leader that has none in flight.
    fn send_fetches(&mut self) -> Result<(), Failure> {
        for (leader, indexes) in &self.partitions {
            let connection = self.cluster.leader(*leader)?;
            if connection.in_flight() > 0 {
                continue;
            }
            let partitions = indexes.iter().map(|index| {
                FetchPartition::default()
                    .with_partition(*index)
                    .with_fetch_offset(self.positions[index])
                    .with_partition_max_bytes(PARTITION_FETCH_BYTES)
            });
            let topic = FetchTopic::default()
                .with_topic(topic_name(&self.name))
                .with_partitions(partitions.collect());
            let request = FetchRequest::default()
                .with_max_wait_ms(FETCH_WAIT_MS)
                .with_min_bytes(1)
                .with_max_bytes(FETCH_BYTES)
                .with_isolation_level(READ_COMMITTED)
                .with_topics(vec![topic]);
            connection.send(&request)?;
        }
        Ok(())
    }

    fn visit_partition(&mut self, data: &PartitionData, visit: Visitor<'_>) -> Result<(), Failure> {
        let index = data.partition_index;
        let what = format!("partition {}-{index}", self.name);
        accepted(&what, data.error_code, None)?;

        let corrupt = |error: &dyn std::fmt::Display| Failure::blocked(format!("{what}: {error}"));
        let position = self
            .positions
            .get_mut(&index)
            .ok_or_else(|| Failure::retry("malformed Fetch response"))?;

        for fetched in Committed::new(data) {
            let header = match fetched.map_err(|error| corrupt(&error))? {
                Fetched::Hidden(header) => header,
                Fetched::Corrupt(_, error) => return Err(corrupt(&error)),
                Fetched::Records(header, batch) => {
                    let decoded = records(&batch, DECOMPRESSED_BYTES_MAX);
                    for record in &decoded.map_err(|error| corrupt(&error))? {
                        let record = record.map_err(|error| corrupt(&error))?;
                        // A batch may begin before the position.
                        if record.offset.0 >= *position {
                            visit(index, &record);
                        }
                    }
                    header
                }
            };
            *position = header.next_offset().0.max(*position);
        }
        Ok(())
    }
}
