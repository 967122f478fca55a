//! ListOffsets, OffsetForLeaderEpoch and DeleteRecords.

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kafka_protocol::messages::{
    DeleteRecordsRequest, DeleteRecordsResponse, ListOffsetsRequest, ListOffsetsResponse,
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    delete_records_response::{DeleteRecordsPartitionResult, DeleteRecordsTopicResult},
    list_offsets_request::ListOffsetsPartition,
    list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
    offset_for_leader_epoch_response::{EpochEndOffset, OffsetForLeaderTopicResult},
};
use mainstem_broker_kafka::{
    ErrorCode, FoundOffset, Isolation, NO_END, OffsetQuery, Permit, TopicRef, op,
};
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex, TimestampMs};
use tokio::sync::OnceCell;

use crate::context::Call;

/// The first version whose responses carry leader epochs.
const LIST_EPOCH_FROM: i16 = 4;

/// The most partitions of one request that are looked up at once. Each lookup may wait for the
/// object store.
const LOOKUPS_AT_ONCE: usize = 32;

/// Keeps a request from saying by stale metadata that an offset or an epoch does not exist. The
/// metadata is checked at most once for all partitions of the request.
#[derive(Default)]
struct AbsenceCheck {
    has_current_metadata: OnceCell<bool>,
}

impl AbsenceCheck {
    /// Returns the result of `look_up`. If that result `is_absent`, the look-up is repeated with
    /// current metadata, or else fails with a retriable error.
    async fn confirmed<T, F: Future<Output = Result<T, ErrorCode>>>(
        &self,
        call: &Call<'_>,
        look_up: impl Fn() -> F,
        is_absent: impl Fn(&Result<T, ErrorCode>) -> bool,
    ) -> Result<T, ErrorCode> {
        let was_current = self.has_current_metadata.get() == Some(&true);
        let result = look_up().await;
        if was_current || !is_absent(&result) {
            return result;
        }

        let check = || call.broker().has_current_metadata();
        if !*self.has_current_metadata.get_or_init(check).await {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        look_up().await
    }
}

/// Looks up offsets by timestamp, or at the start or end of partitions.
pub(crate) async fn list(call: &Call<'_>, request: ListOffsetsRequest) -> ListOffsetsResponse {
    let isolation = match request.isolation_level {
        1 => Isolation::ReadCommitted,
        _ => Isolation::ReadUncommitted,
    };
    let mut times_asked: BTreeMap<(&str, i32), usize> = BTreeMap::new();
    for topic in &request.topics {
        for asked in &topic.partitions {
            *times_asked
                .entry((&topic.name, asked.partition_index))
                .or_default() += 1;
        }
    }
    let mut topics = Vec::with_capacity(request.topics.len());
    let mut lookups = Vec::new();
    for (at, topic) in request.topics.iter().enumerate() {
        let authorized = call
            .rights()
            .topic(op::Describe, TopicRef::Name(&topic.name));
        for asked in &topic.partitions {
            // A partition that is named twice gets one answer.
            let times = times_asked.remove(&(topic.name.as_str(), asked.partition_index));
            let accepted = match (times, authorized) {
                (None, _) => continue,
                (Some(2..), Ok(_)) => Err(ErrorCode::InvalidRequest),
                (Some(_), authorized) => authorized,
            };
            lookups.push((at, topic.name.as_str(), asked, accepted));
        }
        topics.push(ListOffsetsTopicResponse::default().with_name(topic.name.clone()));
    }

    let check = &AbsenceCheck::default();
    for group in lookups.chunks(LOOKUPS_AT_ONCE) {
        let mut pending = Vec::with_capacity(group.len());
        for &(at, topic, asked, accepted) in group {
            pending.push(async move {
                let result = match accepted {
                    Ok(permit) => list_one(call, check, permit, asked, isolation).await,
                    Err(code) => Err(code),
                };
                (at, listed(call, topic, asked.partition_index, result))
            });
        }
        for (at, answer) in join_all(pending).await {
            if let Some(topic) = topics.get_mut(at) {
                topic.partitions.push(answer);
            }
        }
    }
    ListOffsetsResponse::default().with_topics(topics)
}

async fn list_one(
    call: &Call<'_>,
    check: &AbsenceCheck,
    topic: Permit<op::Describe, TopicRef<'_>>,
    asked: &ListOffsetsPartition,
    isolation: Isolation,
) -> Result<FoundOffset, ErrorCode> {
    let index = PartitionIndex(asked.partition_index);
    let epoch = LeaderEpoch(asked.current_leader_epoch);
    let query = query(call.version, asked.timestamp).ok_or(ErrorCode::UnsupportedVersion)?;

    let broker = call.broker();
    let look_up = || broker.list_offset(topic, index, epoch, isolation, query);
    // A consumer that finds no record for a time goes to the end, and so would skip records.
    let is_absent =
        |found: &Result<FoundOffset, _>| found.is_ok_and(|found| found.offset < Offset::ZERO);
    check.confirmed(call, look_up, is_absent).await
}

fn listed(
    call: &Call<'_>,
    topic: &str,
    index: i32,
    result: Result<FoundOffset, ErrorCode>,
) -> ListOffsetsPartitionResponse {
    let response = ListOffsetsPartitionResponse::default().with_partition_index(index);
    match result {
        Ok(found) => {
            let response = response
                .with_timestamp(found.timestamp.0)
                .with_offset(found.offset.0);
            if call.version >= LIST_EPOCH_FROM {
                response.with_leader_epoch(found.epoch.0)
            } else {
                response
            }
        }
        Err(code) => response
            .with_error_code(call.code_for(topic, code))
            .with_timestamp(-1)
            .with_offset(-1),
    }
}

/// Translates a request's timestamp. Negative values have special meanings, depending on the
/// version.
fn query(version: i16, timestamp: i64) -> Option<OffsetQuery> {
    match timestamp {
        0.. => Some(OffsetQuery::Timestamp(TimestampMs(timestamp))),
        -1 => Some(OffsetQuery::Latest),
        -2 => Some(OffsetQuery::Earliest),
        -3 if version >= 7 => Some(OffsetQuery::MaxTimestamp),
        -4 if version >= 8 => Some(OffsetQuery::EarliestLocal),
        -5 if version >= 9 => Some(OffsetQuery::LatestTiered),
        _ => None,
    }
}

/// Returns the end offset of a leader epoch in each partition, from which a consumer detects
/// truncation (KIP-320).
pub(crate) async fn for_leader_epoch(
    call: &Call<'_>,
    request: OffsetForLeaderEpochRequest,
) -> OffsetForLeaderEpochResponse {
    let broker = call.broker();
    let check = AbsenceCheck::default();
    // Every other answer says that the epoch is unknown, or has lost records.
    let is_absent =
        |found: &Result<(LeaderEpoch, Offset), _>| found.is_ok_and(|(_, end)| end != NO_END);

    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let permit = call
            .rights()
            .topic(op::DescribeEpochs, TopicRef::Name(&topic.topic));
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for asked in &topic.partitions {
            let index = PartitionIndex(asked.partition);
            let current = LeaderEpoch(asked.current_leader_epoch);
            let epoch = LeaderEpoch(asked.leader_epoch);
            let look_up = || async move { broker.epoch_end(permit?, index, current, epoch) };
            let result = check.confirmed(call, look_up, is_absent).await;

            let response = EpochEndOffset::default().with_partition(asked.partition);
            partitions.push(match result {
                Ok((epoch, end)) => response.with_leader_epoch(epoch.0).with_end_offset(end.0),
                Err(code) => response
                    .with_error_code(call.code(code))
                    .with_leader_epoch(-1)
                    .with_end_offset(-1),
            });
        }
        let response = OffsetForLeaderTopicResult::default()
            .with_topic(topic.topic)
            .with_partitions(partitions);
        topics.push(response);
    }
    OffsetForLeaderEpochResponse::default().with_topics(topics)
}

/// Deletes the records before an offset in each partition.
pub(crate) async fn delete_records(
    call: &Call<'_>,
    request: DeleteRecordsRequest,
) -> DeleteRecordsResponse {
    let broker = call.broker();
    let check = AbsenceCheck::default();
    let is_absent = |result: &Result<Offset, _>| *result == Err(ErrorCode::OffsetOutOfRange);

    let mut topics = Vec::with_capacity(request.topics.len());
    for topic in request.topics {
        let authorized = call.rights().topic(op::Delete, TopicRef::Name(&topic.name));
        let mut partitions = Vec::with_capacity(topic.partitions.len());
        for asked in &topic.partitions {
            let index = PartitionIndex(asked.partition_index);
            let before = Offset(asked.offset);
            let result = match authorized {
                Ok(permit) => {
                    let delete = || broker.delete_records(permit, index, before);
                    check.confirmed(call, delete, is_absent).await
                }
                Err(code) => Err(code),
            };
            let response =
                DeleteRecordsPartitionResult::default().with_partition_index(asked.partition_index);
            partitions.push(match result {
                Ok(low) => response.with_low_watermark(low.0),
                Err(code) => response
                    .with_error_code(call.code_for(&topic.name, code))
                    .with_low_watermark(-1),
            });
        }
        let response = DeleteRecordsTopicResult::default()
            .with_name(topic.name)
            .with_partitions(partitions);
        topics.push(response);
    }
    DeleteRecordsResponse::default().with_topics(topics)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_timestamps_came_with_their_versions() {
        for (timestamp, from) in [(-1, 1), (-2, 1), (-3, 7), (-4, 8), (-5, 9)] {
            for version in 1..=10 {
                let known = query(version, timestamp).is_some();
                assert_eq!(known, version >= from, "{timestamp} in version {version}");
            }
        }
        assert_eq!(query(10, -6), None);
        assert_eq!(query(1, 0), Some(OffsetQuery::Timestamp(TimestampMs(0))));
    }
}
