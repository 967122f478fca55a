//! The subscriptions and assignments of classic consumers (Kafka's `ConsumerProtocol`).
//!
//! A classic group reads only the topics, to know which offsets are still in use and whether a
//! static member returned with other topics. A consumer group reads and writes the whole format.
//!
//! ```text
//! subscription  i16 version | topics | bytes user data | 1: owned partitions | 2: i32 generation |
//!               3: rack?
//! assignment    i16 version | partitions | bytes user data
//! partitions    i32 count | count x (topic | i32 count | count x i32)
//! ```

use std::collections::BTreeSet;

use bytes::Bytes;
use mainstem_broker_core::coordinator::wire::{FormatError, Reader, Writer};
use mainstem_record::PartitionIndex;

use super::{
    DescribedGroup, DescribedMember, consumer::TopicAssignment, machine::CONSUMER_PROTOCOL_TYPE,
};

/// The newest known version of subscriptions and assignments. Later versions only add fields.
const VERSION_MAX: i16 = 3;

/// Partitions by topic name.
pub(super) type NamedPartitions = Vec<(String, Vec<PartitionIndex>)>;

/// The subscription that a classic consumer sends in JoinGroup.
#[derive(Debug, Default)]
pub(super) struct Subscription {
    pub(super) topics: Vec<String>,
    pub(super) owned: NamedPartitions,
    pub(super) rack_id: Option<String>,
}

/// Parses a subscription. Returns `None` if the bytes are malformed.
pub(super) fn parse(metadata: &[u8]) -> Option<Subscription> {
    let mut reader = Reader::new(metadata);
    let version = reader.i16().ok().filter(|version| *version >= 0)?;
    let mut subscription = Subscription {
        topics: list(&mut reader, |reader| reader.string().ok())?,
        ..Subscription::default()
    };
    reader.bytes().ok()?;
    if version >= 1 {
        subscription.owned = partitions(&mut reader)?;
    }
    if version >= 3 {
        reader.i32().ok()?;
        let rack_id = reader.nullable_string().ok()?;
        subscription.rack_id = rack_id.filter(|rack_id| !rack_id.is_empty());
    }
    Some(subscription)
}

/// Parses an assignment into partitions and user data. Returns `None` if the bytes are malformed.
pub(super) fn parse_assignment(assignment: &[u8]) -> Option<(NamedPartitions, Bytes)> {
    let mut reader = Reader::new(assignment);
    reader.i16().ok().filter(|version| *version >= 0)?;
    Some((partitions(&mut reader)?, reader.bytes().ok()?))
}

impl DescribedGroup {
    /// Returns the partitions assigned to `member`. Empty unless the group's protocol type is
    /// `consumer`.
    pub fn partitions_of(&self, member: &DescribedMember) -> Vec<(String, Vec<PartitionIndex>)> {
        let is_consumer = self.protocol_type == CONSUMER_PROTOCOL_TYPE;
        let parsed = is_consumer.then(|| parse_assignment(&member.assignment));
        parsed.flatten().unwrap_or_default().0
    }
}

/// Encodes an assignment in the version of the member's `subscription`.
pub(super) fn assignment(
    subscription: &[u8],
    topics: &[TopicAssignment],
) -> Result<Bytes, FormatError> {
    let mut writer = Writer::default();
    writer.i16(Reader::new(subscription).i16()?.min(VERSION_MAX));
    writer.count(topics.len())?;
    for topic in topics {
        writer.string(&topic.name)?;
        writer.count(topic.partitions.len())?;
        for index in &topic.partitions {
            writer.i32(index.0);
        }
    }
    // The user data is null.
    writer.i32(-1);
    Ok(writer.finish())
}

fn partitions(reader: &mut Reader<'_>) -> Option<NamedPartitions> {
    list(reader, |reader| {
        let topic = reader.string().ok()?;
        let indexes = list(reader, |reader| reader.i32().ok().map(PartitionIndex))?;
        Some((topic, indexes))
    })
}

/// Reads an array. A count that is too large for the bytes fails at the first missing item.
fn list<T>(reader: &mut Reader<'_>, item: impl Fn(&mut Reader<'_>) -> Option<T>) -> Option<Vec<T>> {
    let mut items = Vec::new();
    for _ in 0..u32::try_from(reader.i32().ok()?).ok()? {
        items.push(item(reader)?);
    }
    Some(items)
}

/// Parses only the topics of a subscription. Returns `None` if the bytes are malformed.
pub(crate) fn topics(metadata: &[u8]) -> Option<BTreeSet<String>> {
    let mut reader = Reader::new(metadata);
    reader.i16().ok().filter(|version| *version >= 0)?;
    list(&mut reader, |reader| reader.string().ok()).map(BTreeSet::from_iter)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_of_a_subscription_are_found_and_rubbish_is_not() {
        let bytes = b"\0\x01\0\0\0\x02\0\x01a\0\x02bc\xff\xff\xff\xff";
        let expected = ["a", "bc"].map(str::to_owned).into_iter().collect();
        assert_eq!(topics(bytes), Some(expected));
        assert_eq!(topics(b"\0\0\0\0\0\0"), Some(BTreeSet::new()));
        assert_eq!(topics(b""), None);
        assert_eq!(topics(b"\0\0\x7f\xff\xff\xff\0\x01a"), None);
        assert_eq!(topics(b"\0\0\xff\xff\xff\xff"), None);
    }
}
