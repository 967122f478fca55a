//! DescribeLogDirs, which reports the sizes of this broker's replicas and the disk's space.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    DescribeLogDirsRequest, DescribeLogDirsResponse, TopicName,
    describe_log_dirs_response::{
        DescribeLogDirsPartition, DescribeLogDirsResult, DescribeLogDirsTopic,
    },
};
use mainstem_broker_kafka::{ErrorCode, security::Resource};

use super::text;
use crate::context::Call;

/// Describes the one data directory. Partitions without a replica here are left out.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeLogDirsRequest,
) -> DescribeLogDirsResponse {
    let response = DescribeLogDirsResponse::default();
    if let Err(code) = call.authorize(Resource::Cluster) {
        // Versions 1 and 2 have no error code, and clients interpret an empty result as a denial.
        return response.with_error_code(call.code(code));
    }

    let dir = call.broker().log_dir().await;
    let result = DescribeLogDirsResult::default().with_log_dir(text(dir.path));
    let Some(space) = dir.space else {
        let code = call.code(ErrorCode::KafkaStorageError);
        return response.with_results(vec![result.with_error_code(code)]);
    };

    let image = call.broker().image();
    let asked = request.topics.map(|topics| {
        let mut asked = BTreeSet::new();
        for topic in topics {
            if let Some(id) = image.topics.get(topic.topic.as_str()) {
                asked.extend(topic.partitions.into_iter().map(|index| (*id, index)));
            }
        }
        asked
    });

    let mut topics: BTreeMap<&str, Vec<DescribeLogDirsPartition>> = BTreeMap::new();
    for (id, bytes) in dir.partitions {
        let key = (id.topic, id.index.0);
        if asked.as_ref().is_none_or(|asked| asked.contains(&key))
            && let Some(topic) = image.topic_by_id(id.topic)
        {
            // The offset lag stays 0: a replica's high watermark is never above its log end.
            let partition = DescribeLogDirsPartition::default()
                .with_partition_index(id.index.0)
                .with_partition_size(signed(bytes));
            topics.entry(&topic.name).or_default().push(partition);
        }
    }

    let topics = topics.into_iter().map(|(name, partitions)| {
        DescribeLogDirsTopic::default()
            .with_name(TopicName(text(name)))
            .with_partitions(partitions)
    });
    let result = result
        .with_topics(topics.collect())
        .with_total_bytes(signed(space.total))
        .with_usable_bytes(signed(space.available));
    response.with_results(vec![result])
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}
