//! Produce at a gateway. Each leader gets its batches at once, and the response follows when all
//! leaders have responded. No batch is sent twice, and [`super::order`] keeps the batches in order.

use std::{collections::BTreeMap, pin::pin, sync::Arc};

use bytes::Bytes;
use kafka_protocol::{
    messages::{
        ProduceRequest, ProduceResponse, TopicName,
        produce_request::TopicProduceData,
        produce_response::{PartitionProduceResponse, TopicProduceResponse},
    },
    protocol::StrBytes,
};
use mainstem_broker_kafka::{Channel, ErrorCode, TopicRef, Traffic, security::Rate};
use mainstem_record::{BatchHeader, BrokerId, PartitionIndex, TopicId};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{
    Job, decode_response, encode_body,
    order::{Batch, BatchPath, ProduceOrder},
    own_frame,
    ranks::{Name, Ranks},
    upstream,
};
use crate::{
    connection::{Answer, End, Outcome, Served},
    context::{Call, Context},
    handlers,
    produce::TOPIC_IDS_FROM,
};

/// The batches of a request for one leader, or for none.
#[derive(Default)]
struct Part {
    topics: Vec<TopicProduceData>,
    /// One entry for each partition of `topics`; `None` if there is no such partition.
    batches: Vec<Option<Batch>>,
}

/// The source of the response to a part.
enum Source {
    Broker(Arc<Channel>),
    Gateway(Served),
}

/// A relayed Produce request that waits for the responses to its parts.
struct RelayedProduce {
    context: Arc<Context>,
    order: Arc<ProduceOrder>,
    /// The gateway generation in which the client connected.
    generation: u64,
    /// Closes the connection once the accepted requests are answered.
    drain: CancellationToken,
    api: usize,
    version: i16,
    correlation: i32,
    is_acknowledged: bool,
    ranks: Ranks,
    parts: Vec<(Part, Source)>,
}

pub(super) async fn serve(job: &Job<'_>, body: Bytes) -> Result<Served, End> {
    let throttle = &job.call.throttle;
    throttle.charge(Rate::ProducedBytes, job.frame_bytes);
    let begun = pin!(begin(job, body));
    let pending = throttle.timed(&job.context.env, begun).await?;
    let throttle_time_ms = throttle.time_ms();
    let finish = async move {
        let outcome = pending.finish(throttle_time_ms).await;
        outcome.unwrap_or_else(Outcome::Close)
    };
    Ok(Served {
        answer: Answer::Pending(Box::pin(finish)),
        lease: None,
    })
}

async fn begin(job: &Job<'_>, body: Bytes) -> Result<RelayedProduce, End> {
    let call = job.call;
    let order = &job.upstreams.order;
    let mut request: ProduceRequest = handlers::decode(call.version, body.clone())?;
    let is_acknowledged = request.acks != 0;
    if !is_acknowledged {
        // The gateway must learn of an error, in order to report the error by closing the
        // connection.
        request.acks = 1;
    }

    let mut ranks = Ranks::default();
    let mut routed = Vec::new();
    for topic in &request.topic_data {
        let indexes = topic.partition_data.iter().map(|data| data.index);
        ranks.add(&name_of(&topic.name, topic.topic_id), indexes);
    }

    // The time is read before the waits for channels, so that an earlier failure does not expire
    // during those waits.
    let now = job.context.env.now();
    for (leader, part) in split(call, std::mem::take(&mut request.topic_data)).await {
        let channel = job.upstreams.channel(call, leader, Traffic::Records).await;
        let way = BatchPath::of(channel.as_ref());
        for batch in part.batches.iter().flatten() {
            order.turn(batch.partition, &way).await;
        }
        routed.push((part, channel, way));
    }

    // All batches are admitted before any is sent, so a request that closes the connection has no
    // effect.
    for (part, _, way) in &routed {
        for batch in part.batches.iter().flatten() {
            order.begin(batch, way, now).map_err(|_| End::Overtaking)?;
        }
    }

    let whole = (routed.len() == 1 && is_acknowledged).then_some(body);
    let mut parts = Vec::with_capacity(routed.len());
    for (mut part, channel, _) in routed {
        request.topic_data = part.topics;
        let body = match &whole {
            Some(body) => body.clone(),
            None => encode_body(call.version, &request)?,
        };
        part.topics = std::mem::take(&mut request.topic_data);
        parts.push((part, send(job, channel, body).await?));
    }

    Ok(RelayedProduce {
        context: job.context.clone(),
        order: order.clone(),
        generation: job.upstreams.generation,
        drain: call.drain.clone(),
        api: call.api,
        version: call.version,
        correlation: job.correlation,
        is_acknowledged,
        ranks,
        parts,
    })
}

/// Identifies a topic by name or by id. Each version has only one of the two.
fn name_of(name: &TopicName, id: Uuid) -> Name {
    if id.is_nil() {
        Name::from(&name.0)
    } else {
        Name::Id(id)
    }
}

/// Groups the batches by their leaders.
async fn split(call: &Call<'_>, topics: Vec<TopicProduceData>) -> BTreeMap<Option<BrokerId>, Part> {
    let mut parts: BTreeMap<Option<BrokerId>, Part> = BTreeMap::new();
    // A partition that is named twice stays in one part, even if its leader changes meanwhile.
    let mut leaders = BTreeMap::new();
    // The first unknown partition waits for the newest metadata, which serves the others too.
    let mut has_waited = false;

    for mut topic in topics {
        let partitions = std::mem::take(&mut topic.partition_data);
        let name = if call.version >= TOPIC_IDS_FROM {
            TopicRef::Id(TopicId(topic.topic_id))
        } else {
            TopicRef::Name(&topic.name)
        };
        for data in partitions {
            let index = PartitionIndex(data.index);
            let mut placement = call.broker().placement(&name, index);
            if placement.is_none() && !std::mem::replace(&mut has_waited, true) {
                placement = call.broker().placement_to_produce(&name, index).await;
            }

            let leader =
                placement.and_then(|place| *leaders.entry(place.partition).or_insert(place.leader));
            let part = parts.entry(leader).or_default();
            part.batches.push(placement.map(|placement| {
                Batch {
                    partition: placement.partition,
                    header: data
                        .records
                        .as_ref()
                        .and_then(|records| BatchHeader::parse(records).ok()),
                }
            }));
            match part.topics.last_mut() {
                Some(last) if last.name == topic.name && last.topic_id == topic.topic_id => {
                    last.partition_data.push(data);
                }
                _ => part
                    .topics
                    .push(topic.clone().with_partition_data(vec![data])),
            }
        }
    }

    parts
}

/// Sends a part to its leader. Without a channel, the gateway's own handler checks the ACLs and
/// then rejects the batches.
async fn send(job: &Job<'_>, channel: Option<Arc<Channel>>, body: Bytes) -> Result<Source, End> {
    if let Some(channel) = channel {
        upstream::send(job.call, &channel, body).await;
        return Ok(Source::Broker(channel));
    }
    let call = job.call.unmetered();
    let begun = handlers::produce::begin(job.context, &call, 0, body, job.frame_bytes, job.began);
    Ok(Source::Gateway(Box::pin(begun).await?.into_served(0)))
}

// === impl RelayedProduce ===

impl RelayedProduce {
    /// Collects the responses to all parts. A connection finishes requests one at a time and in
    /// order, so the next response on each channel belongs to this request.
    async fn finish(mut self, throttle_time_ms: i32) -> Result<Outcome, End> {
        let mut topics: Vec<TopicProduceResponse> = Vec::new();
        let mut places = BTreeMap::new();
        for (part, source) in std::mem::take(&mut self.parts) {
            let frame = match source {
                Source::Broker(channel) => upstream::receive(&channel).await,
                Source::Gateway(served) => Some(own_frame(served).await?),
            };
            let responses = match frame {
                Some(frame) => decode_response::<ProduceResponse>(self.version, frame)?.responses,
                None => self.unknown_outcome(&part.topics),
            };

            let now = self.context.env.now();
            let mut results = responses
                .iter()
                .flat_map(|topic| &topic.partition_responses);
            for batch in &part.batches {
                let code = results.next().map_or(-1, |result| result.error_code);
                if let Some(batch) = batch {
                    self.order.end(batch, code, now);
                    self.close_if_fenced(batch, code);
                }
            }

            for topic in responses {
                let key = name_of(&topic.name, topic.topic_id);
                let place = *places.entry(key).or_insert(topics.len());
                match topics.get_mut(place) {
                    Some(known) => known.partition_responses.extend(topic.partition_responses),
                    None => topics.push(topic),
                }
            }
        }

        if !self.is_acknowledged {
            return first_error(&topics).map_or(Ok(Outcome::Silent), Err);
        }

        let ranks = &self.ranks;
        let name = |topic: &TopicProduceResponse| name_of(&topic.name, topic.topic_id);
        ranks.sort(&mut topics, name);
        for topic in &mut topics {
            ranks.sort_partitions(&name(topic), &mut topic.partition_responses, |partition| {
                partition.index
            });
        }

        let response = ProduceResponse::default()
            .with_responses(topics)
            .with_throttle_time_ms(throttle_time_ms);
        handlers::encode(self.version, self.correlation, &response).map(Outcome::Send)
    }

    /// Closes the connection if a leader has rejected it for an old generation, because the leader
    /// would do so forever.
    fn close_if_fenced(&self, batch: &Batch, code: i16) {
        if code == ErrorCode::NotLeaderOrFollower.code()
            && batch.header.is_some_and(|header| !header.has_producer())
            && self.generation < self.context.broker.image().gateway_generation
        {
            self.drain.cancel();
        }
    }

    /// Builds the responses for batches whose outcome is unknown. All clients retry after this
    /// error code, and none assumes that nothing was stored.
    fn unknown_outcome(&self, topics: &[TopicProduceData]) -> Vec<TopicProduceResponse> {
        let code = ErrorCode::RequestTimedOut;
        let message = "the gateway lost its connection to the partition's leader";
        let failed = PartitionProduceResponse::default()
            .with_error_code(code.code())
            .with_base_offset(-1)
            .with_error_message(Some(StrBytes::from_static_str(message)));
        let topics = topics.iter().map(|topic| {
            let partitions = topic.partition_data.iter().map(|data| {
                self.context.metrics.error(self.api, code);
                failed.clone().with_index(data.index)
            });
            TopicProduceResponse::default()
                .with_name(topic.name.clone())
                .with_topic_id(topic.topic_id)
                .with_partition_responses(partitions.collect())
        });
        topics.collect()
    }
}

/// Returns the first error, which is the reason to close a connection with acks=0.
fn first_error(topics: &[TopicProduceResponse]) -> Option<End> {
    topics.iter().find_map(|topic| {
        let failed = topic
            .partition_responses
            .iter()
            .find(|partition| partition.error_code != 0)?;
        let partition = if topic.name.is_empty() {
            format!("{}-{}", topic.topic_id, failed.index)
        } else {
            format!("{}-{}", topic.name.as_str(), failed.index)
        };
        let text = ErrorCode::from_code(failed.error_code).map_or("", ErrorCode::text);
        let cause = failed.error_message.as_deref().unwrap_or(text).to_owned();
        Some(End::Unacknowledged { partition, cause })
    })
}
