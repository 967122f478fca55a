//! Changing the offsets of a topic needs the right to read that topic.

use mainstem_broker_core::rights::{Rights, op};
use mainstem_record::PartitionIndex;

use super::requests::{CommitTopic, CommitTopicAnswer};

/// Removes the topics that the caller may not read, and returns their answers.
pub(super) fn take_denied(
    rights: Rights<'_>,
    topics: &mut Vec<CommitTopic>,
) -> Vec<CommitTopicAnswer> {
    let mut denied = Vec::new();
    topics.retain(|topic| {
        let indexes = topic.partitions.iter().map(|partition| partition.index);
        may_read(rights, &topic.name, indexes, &mut denied)
    });
    denied
}

/// Returns whether the caller may read `topic`. If not, adds the topic's answer to `denied`.
pub(super) fn may_read(
    rights: Rights<'_>,
    topic: &str,
    indexes: impl Iterator<Item = PartitionIndex>,
    denied: &mut Vec<CommitTopicAnswer>,
) -> bool {
    let denial = rights.topic(op::Read, topic).err();
    denied.extend(denial.map(|code| CommitTopicAnswer {
        name: topic.to_owned(),
        partitions: indexes.map(|index| (index, code)).collect(),
    }));
    denial.is_none()
}
