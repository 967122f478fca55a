//! The offsets at which an inbound link begins.

use std::collections::BTreeMap;

use kafka_protocol::messages::{
    BrokerId, ListOffsetsRequest,
    list_offsets_request::{ListOffsetsPartition, ListOffsetsTopic},
};
use mainstem_metadata::links::RemoteStart;

use super::{
    accepted,
    cluster::{Cluster, Missing},
    connection::Connection,
    remote_names, topic_name,
};
use crate::{failure::Failure, remote::Remote};

pub(super) const READ_COMMITTED: i8 = 1;
pub(super) const LATEST: i64 = -1;
pub(super) const EARLIEST: i64 = -2;

/// The present ends of the topics of `--in` that exist.
pub(crate) async fn ends(remote: &Remote) -> Result<BTreeMap<String, RemoteStart>, Failure> {
    let names = remote_names(&remote.spec, &remote.spec.inbound);
    let mut cluster = Cluster::open(remote, names, Missing::Validate, &mut Vec::new()).await?;
    let mut ends = BTreeMap::new();
    for (name, topic) in std::mem::take(&mut cluster.topics) {
        let mut led = BTreeMap::<i32, Vec<i32>>::new();
        for (index, leader) in (0..).zip(&topic.leaders) {
            led.entry(*leader).or_default().push(index);
        }
        let mut offsets = vec![0; topic.leaders.len()];
        for (leader, partitions) in led {
            let connection = cluster.leader(leader)?;
            let found = list_offsets(connection, &name, &partitions, LATEST).await?;
            for (index, offset) in partitions.into_iter().zip(found) {
                offsets[index as usize] = offset;
            }
        }
        let topic_id = topic.id.to_be_bytes();
        ends.insert(name, RemoteStart { topic_id, offsets });
    }
    Ok(ends)
}

/// The offset of `timestamp` in each of `partitions`; negative if no record is that late.
pub(super) async fn list_offsets(
    connection: &mut Connection,
    topic: &str,
    partitions: &[i32],
    timestamp: i64,
) -> Result<Vec<i64>, Failure> {
    let asked = partitions.iter().map(|index| {
        ListOffsetsPartition::default()
            .with_partition_index(*index)
            .with_timestamp(timestamp)
    });
    let asked = ListOffsetsTopic::default()
        .with_name(topic_name(topic))
        .with_partitions(asked.collect());
    let request = ListOffsetsRequest::default()
        .with_replica_id(BrokerId(-1))
        .with_isolation_level(READ_COMMITTED)
        .with_topics(vec![asked]);
    let response = connection.call(&request).await?;

    let found: BTreeMap<_, _> = response
        .topics
        .iter()
        .flat_map(|topic| &topic.partitions)
        .map(|partition| (partition.partition_index, partition))
        .collect();

    let offset = |index: &i32| {
        let what = format!("remote partition {topic}-{index}");
        let missing = || Failure::retry(format!("{what} has no offset"));
        let found = found.get(index).ok_or_else(missing)?;
        accepted(&what, found.error_code, None)?;
        if found.offset < 0 && timestamp < 0 {
            Err(missing())
        } else {
            Ok(found.offset)
        }
    };
    partitions.iter().map(offset).collect()
}
