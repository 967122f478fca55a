//! DescribeShareGroupOffsets. The codec lacks version 1, so the response is written by hand.
//!
//! ```text
//! response   i32 throttle time | groups
//! group      id | topics | i16 error | message?
//! topic      name | id | partitions
//! partition  i32 index | i64 start offset | i32 leader epoch | 1: i64 lag | i16 error | message?
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::{BufMut, Bytes, BytesMut};
use futures_util::{FutureExt, StreamExt, stream};
use kafka_protocol::messages::{
    DescribeShareGroupOffsetsRequest,
    describe_share_group_offsets_request::DescribeShareGroupOffsetsRequestGroup,
};
use mainstem_broker_kafka::{ErrorCode, GroupError, ShareOffset, security::Resource};
use mainstem_record::{PartitionId, PartitionIndex, TopicId};

use crate::{
    chain::Chain,
    context::Call,
    handlers::{self, message},
    wire::{DecodeError, Reader, put_varint},
};

/// The codec's version of the request, which is the same in all versions.
pub(crate) const REQUEST_VERSION: i16 = 0;
/// The first version with the lag (KIP-1226).
const LAG_FROM: i16 = 1;
/// A start offset, leader epoch or lag that is not known.
const UNKNOWN: i8 = -1;

/// The most partitions that a request may name. Each partition takes many more bytes in the
/// response.
const PARTITIONS_MAX: usize = 200_000;

/// The most concurrent requests to leaders for the end of a partition.
const END_REQUESTS_MAX: usize = 16;
/// The longest wait for the leaders. A partition whose leader is slower reports an unknown lag.
const ENDS_WAIT_MAX: Duration = Duration::from_secs(5);

/// The encoded groups of a response.
#[derive(Default)]
pub(crate) struct Described {
    pub(crate) count: usize,
    pub(crate) groups: BytesMut,
}

/// One topic of a response.
struct Topic<'a> {
    name: &'a str,
    /// `None` if the topic does not exist, or with an error.
    id: Option<TopicId>,
    error: ErrorCode,
    partitions: Vec<i32>,
}

/// Decodes a request into its distinct groups.
pub(crate) fn decode(
    body: Bytes,
) -> Result<Vec<DescribeShareGroupOffsetsRequestGroup>, DecodeError> {
    let request: DescribeShareGroupOffsetsRequest = handlers::decode(REQUEST_VERSION, body)?;
    let mut groups = request.groups;
    let mut seen = BTreeSet::new();
    groups.retain(|group| seen.insert(group.group_id.clone()));
    let topics = groups
        .iter()
        .flat_map(|group| group.topics.iter().flatten());
    if topics.map(|topic| topic.partitions.len()).sum::<usize>() > PARTITIONS_MAX {
        return Err(DecodeError::Codec(format!(
            "it names more than {PARTITIONS_MAX} partitions"
        )));
    }
    Ok(groups)
}

/// Describes the start offsets and the lag of share groups.
pub(crate) async fn describe(
    call: &Call<'_>,
    groups: &[DescribeShareGroupOffsetsRequestGroup],
) -> Described {
    let mut out = BytesMut::new();
    for group in groups {
        put_text(&mut out, &group.group_id);
        let coordinator = call.broker().groups();
        match coordinator
            .share_offsets(call.caller, &group.group_id)
            .await
        {
            Ok(offsets) => {
                put_topics(call, &mut out, group, &offsets).await;
                end_struct(call, &mut out, &group.group_id, None);
            }
            Err(error) => {
                put_count(&mut out, 0);
                end_struct(call, &mut out, &group.group_id, Some(error));
            }
        }
    }
    Described {
        count: groups.len(),
        groups: out,
    }
}

async fn put_topics(
    call: &Call<'_>,
    out: &mut BytesMut,
    group: &DescribeShareGroupOffsetsRequestGroup,
    offsets: &BTreeMap<PartitionId, Option<ShareOffset>>,
) {
    let image = call.broker().image();
    let mut topics = Vec::new();
    for asked in group.topics.iter().flatten() {
        let name = asked.topic_name.as_str();
        let denial = call.authorize(Resource::Topic(name)).err();
        topics.push(Topic {
            name,
            id: match denial {
                None => image.topic(name).map(|topic| topic.id),
                Some(_) => None,
            },
            error: denial.unwrap_or(ErrorCode::None),
            partitions: asked.partitions.clone(),
        });
    }

    if group.topics.is_none() {
        let all: Vec<_> = offsets.keys().collect();
        for ids in all.chunk_by(|one, other| one.topic == other.topic) {
            topics.extend(image.topic_by_id(ids[0].topic).map(|topic| Topic {
                name: &topic.name,
                id: Some(topic.id),
                error: ErrorCode::None,
                partitions: ids.iter().map(|id| id.index.0).collect(),
            }));
        }
    }

    let stored = |topic: Option<TopicId>, index: i32| {
        let topic = topic?;
        let index = PartitionIndex(index);
        *offsets.get(&PartitionId { topic, index })?
    };
    let mut lagging = BTreeMap::new();
    if call.version >= LAG_FROM {
        for topic in &topics {
            let found = topic
                .partitions
                .iter()
                .filter_map(|index| stored(topic.id, *index));
            lagging.extend(found.map(|offset| (offset.partition, offset)));
        }
    }
    let lags = lags(call, lagging.into_values().collect()).await;

    put_count(out, topics.len());
    for topic in topics {
        put_text(out, topic.name);
        out.put_u128(topic.id.map_or(0, |id| id.0.as_u128()));
        put_count(out, topic.partitions.len());
        for index in topic.partitions {
            let offset = stored(topic.id, index);
            out.put_i32(index);
            out.put_i64(offset.map_or(UNKNOWN.into(), |stored| stored.start.0));
            out.put_i32(UNKNOWN.into());
            if call.version >= LAG_FROM {
                let lag = offset.and_then(|stored| lags.get(&stored.partition).copied());
                out.put_i64(lag.unwrap_or(UNKNOWN.into()));
            }
            let error = (!topic.error.is_ok()).then(|| topic.error.into());
            end_struct(call, out, topic.name, error);
        }
        out.put_u8(0);
    }
}

/// Returns the lag of the partitions whose leaders respond in time.
async fn lags(call: &Call<'_>, offsets: Vec<ShareOffset>) -> BTreeMap<PartitionId, i64> {
    let broker = call.broker();
    let mut lags = BTreeMap::new();
    let mut asked = Vec::new();
    for offset in offsets {
        asked.push(async move { (offset, broker.leader_end(offset.partition).await) }.boxed());
    }
    let asking = async {
        let mut responses = stream::iter(asked).buffer_unordered(END_REQUESTS_MAX);
        while let Some((offset, end)) = responses.next().await {
            if let Ok(end) = end {
                lags.insert(offset.partition, offset.unfinished(&broker.image(), end));
            }
        }
    };
    let _ = call
        .context
        .env
        .timeout(ENDS_WAIT_MAX, asking.boxed())
        .await;
    lags
}

fn put_count(out: &mut BytesMut, count: usize) {
    put_varint(out, u32::try_from(count + 1).unwrap_or(u32::MAX));
}

fn put_text(out: &mut BytesMut, text: &str) {
    put_count(out, text.len());
    out.put_slice(text.as_bytes());
}

/// Writes the error code, the error message, and an empty list of tagged fields.
fn end_struct(call: &Call<'_>, out: &mut BytesMut, resource: &str, error: Option<GroupError>) {
    match error {
        Some(error) => {
            out.put_i16(call.code_because(resource, error.code, &error.message));
            put_text(out, &message(error.message));
        }
        None => out.put_slice(&[0, 0, 0]),
    }
    out.put_u8(0);
}

// === impl Described ===

impl Described {
    /// Extracts the groups from a broker's response. `frame` excludes the length prefix.
    pub(crate) fn of_frame(frame: &[u8]) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(frame);
        // This skips the correlation id, the empty tagged fields and the throttle time.
        reader.take(4 + 1 + 4)?;
        let count = reader.count(true)?.ok_or(DecodeError::Null)?;
        let groups = reader.take(reader.remaining().saturating_sub(1))?.into();
        Ok(Self { count, groups })
    }

    /// Builds the whole response frame.
    pub(crate) fn into_frame(mut self, correlation: i32, throttle_ms: i32) -> Chain {
        let mut head = BytesMut::new();
        head.put_i32(correlation);
        head.put_u8(0);
        head.put_i32(throttle_ms);
        put_count(&mut head, self.count);
        let length = u32::try_from(head.len() + self.groups.len() + 1).unwrap_or(u32::MAX);
        let mut frame = Chain::from(Bytes::from([&length.to_be_bytes()[..], &head[..]].concat()));
        self.groups.put_u8(0);
        frame.push(self.groups.freeze());
        frame
    }
}
