//! The stored progress of a link. A node that takes a link over resumes from the link's checkpoint.
//! This module defines the checkpoint's format and does no I/O.
//!
//! ```text
//! format 1, the link's id, per partition the next offset to send, how far the retained messages are
//! sent, per remote partition the position, the session at the remote and its subscriptions,
//! per local topic what is unsent,
//! and from feature level 4 the retained messages that the remote has, the deletions that
//! each address has missed, and the Kafka producer,
//! and from feature level 8 per partition the end of the records that a rewind sends again, and the
//! history of the clocks,
//! and from feature level 9 the remote's restores
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::{BrokerId, Incarnation, Member, Offset, PartitionId, TopicId, murmur2};
use uuid::Uuid;

use crate::{restores::RemoteRestores, times::StoredTimes};

const FORMAT: u8 = 1;
/// The most topics that are stored with a name. The limit keeps a checkpoint small.
const NAMES_MAX: usize = 1000;
/// The QoS of a filter that the session may or may not have.
pub(crate) const QOS_UNKNOWN: u8 = u8::MAX;

/// The unsent part of one local topic. If the topic is deleted before the link's next start, the
/// backlog tells how many records were lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backlog {
    pub(crate) name: Arc<str>,
    pub(crate) unsent: u64,
    /// False once the link no longer reads the topic, and only holds records of the topic in
    /// memory.
    pub(crate) is_read: bool,
}

/// The positions up to which the remote has acknowledged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Sent {
    pub(crate) offsets: BTreeMap<PartitionId, Offset>,
    pub(crate) retained: RetainedSent,
}

/// The progress in sending the retained messages from before the link's start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum RetainedSent {
    #[default]
    Nothing,
    /// The messages up to and including this topic are sent.
    Through(Arc<str>),
    All,
}

/// The position of a Kafka link in a partition of the remote.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RemotePosition {
    pub(crate) offset: i64,
    /// The leader epoch of the record before `offset`, or -1. A lower number is a hash of that record's timestamp.
    pub(crate) epoch: i32,
    pub(crate) topic_id: u128,
    pub(crate) source: Source,
}

/// Hashes of the URL and of the cluster id under which a remote topic was last seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Source {
    url: u32,
    cluster: u32,
}

/// The link's inbound progress.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Received {
    /// The positions, by remote topic and partition.
    pub(crate) positions: BTreeMap<(String, i32), RemotePosition>,
    /// The filters of the session at the remote, with their QoS.
    pub(crate) subscribed: BTreeMap<String, u8>,
    /// A hash of the URL and client id of the session at the remote.
    session: u32,
}

/// The part of the site's retained state that an MQTT remote has received.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RemoteCopies {
    /// A hash of the host and port of the last login; `None` before the first.
    pub(crate) address: Option<u32>,
    /// A hash of each filter whose retained messages are sent, with the prefixes.
    pub(crate) filters: BTreeSet<u32>,
    pub(crate) inbound: InboundValues,
    /// The local topics whose retained message was deleted while the link was at another address,
    /// by the hash of each address that has had a login. `None` if the topics were too many to
    /// keep.
    pub(crate) missed: BTreeMap<u32, Option<BTreeSet<String>>>,
}

/// The treatment that an unfinished refill gives to the retained messages that came in by the link.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum InboundValues {
    /// The messages are not sent, because the remote has them.
    #[default]
    Omitted,
    /// A message is sent only if the remote sends no retained message for the topic.
    Offered,
    /// The messages replace the remote's copies, which date from the link's last stay at this
    /// address.
    Enforced,
}

/// The producer id that the owners of a Kafka link share.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SharedProducer {
    /// A hash of the ids of this cluster and of the remote one.
    pub(crate) clusters: u32,
    pub(crate) id: i64,
    /// The lowest unreserved epoch. An owner raises this bound before using this epoch or a higher
    /// one.
    pub(crate) unused_epoch: u16,
    /// The nodes that have used the id, and may still run.
    pub(crate) owners: Vec<Member>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) link_id: u64,
    pub(crate) sent: Sent,
    pub(crate) received: Received,
    pub(crate) backlogs: BTreeMap<TopicId, Backlog>,
    /// `None` before the first checkpoint, and in one from below feature level 4.
    pub(crate) copies: Option<RemoteCopies>,
    /// Stored only together with `copies`.
    pub(crate) producer: Option<SharedProducer>,
    /// The offsets below which a rewound link has sent the records before. A partition is listed
    /// until its position is there again. Stored only together with `copies`.
    pub(crate) resent_ends: BTreeMap<PartitionId, Offset>,
    /// `None` for a Kafka link, and if it was written below feature level 8. Stored only together with
    /// `copies`.
    pub(crate) times: Option<StoredTimes>,
    /// `None` for a Kafka link, and below feature level 9. Stored only together with `times`.
    pub(crate) restores: Option<RemoteRestores>,
}

impl Sent {
    /// Returns the offsets from each of `targets` up to the position, where the position is higher.
    pub(crate) fn ranges_from(
        &self,
        targets: &BTreeMap<PartitionId, Offset>,
    ) -> BTreeMap<PartitionId, Range<Offset>> {
        targets
            .iter()
            .filter_map(|(id, target)| Some((*id, *target..*self.offsets.get(id)?)))
            .filter(|(_, range)| !range.is_empty())
            .collect()
    }
}

impl Source {
    pub(crate) fn new(url: &str, cluster_id: &str) -> Self {
        Self {
            url: murmur2(url.as_bytes()).cast_unsigned(),
            cluster: murmur2(cluster_id.as_bytes()).cast_unsigned(),
        }
    }

    /// Whether an operator has moved the link to another remote. In contrast, a new cluster under
    /// the same URL counts as having lost the topics.
    pub(crate) fn is_another_remote(self, other: Self) -> bool {
        self.url != other.url && self.cluster != other.cluster
    }

    /// The hash of the remote cluster's id.
    pub(crate) fn cluster(self) -> u32 {
        self.cluster
    }
}

// === impl Received ===

impl Received {
    /// Records the session's URL and client id. A change of either may lead to another session, so
    /// the subscriptions become unknown.
    pub(crate) fn in_session(mut self, url: &str, client_id: &str) -> Self {
        let session = murmur2(format!("{url} {client_id}").as_bytes()).cast_unsigned();
        if std::mem::replace(&mut self.session, session) != session {
            self.doubt_subscriptions();
        }
        self
    }

    pub(crate) fn doubt_subscriptions(&mut self) {
        for qos in self.subscribed.values_mut() {
            *qos = QOS_UNKNOWN;
        }
    }
}

// === impl RemoteCopies ===

impl RemoteCopies {
    fn write(&self, writer: &mut Writer) {
        writer.optional(self.address, |writer, address| {
            writer.u32(address);
        });
        writer.varint(self.filters.len() as u64);
        for filter in &self.filters {
            writer.u32(*filter);
        }
        writer.u8(self.inbound as u8);
        writer.varint(self.missed.len() as u64);
        for (address, topics) in &self.missed {
            writer.u32(*address);
            writer.optional(topics.as_ref(), |writer, topics| {
                writer.varint(topics.len() as u64);
                for topic in topics {
                    writer.text(topic);
                }
            });
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let address = reader.optional(Reader::u32)?;
        let filters = reader.list(Reader::u32)?;
        let inbound = match reader.u8()? {
            0 => InboundValues::Omitted,
            1 => InboundValues::Offered,
            2 => InboundValues::Enforced,
            _ => return None,
        };
        let missed = reader.list(|reader| {
            let address = reader.u32()?;
            let topics =
                reader.optional(|reader| reader.list(|reader| Some(reader.text()?.to_owned())))?;
            Some((address, topics.map(BTreeSet::from_iter)))
        })?;
        Some(Self {
            address,
            filters: filters.into_iter().collect(),
            inbound,
            missed: missed.into_iter().collect(),
        })
    }
}

// === impl SharedProducer ===

impl SharedProducer {
    fn write(&self, writer: &mut Writer) {
        writer
            .u32(self.clusters)
            .i64(self.id)
            .u16(self.unused_epoch);
        write_members(writer, &self.owners);
    }

    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            clusters: reader.u32()?,
            id: reader.i64()?,
            unused_epoch: reader.u16()?,
            owners: read_members(reader)?,
        })
    }
}

// === impl Checkpoint ===

pub(crate) fn write_members(writer: &mut Writer, members: &[Member]) {
    writer.varint(members.len() as u64);
    for member in members {
        writer.u32(member.broker.0.cast_unsigned());
        writer.varint(member.incarnation.0);
    }
}

pub(crate) fn read_members(reader: &mut Reader<'_>) -> Option<Vec<Member>> {
    reader.list(|reader| {
        let broker = BrokerId(reader.u32()?.cast_signed());
        Some(Member::new(broker, Incarnation(reader.varint()?)))
    })
}

pub(crate) fn write_offsets(writer: &mut Writer, offsets: &BTreeMap<PartitionId, Offset>) {
    writer.varint(offsets.len() as u64);
    for (id, offset) in offsets {
        writer.partition(*id).offset(*offset);
    }
}

pub(crate) fn read_offsets(reader: &mut Reader<'_>) -> Option<BTreeMap<PartitionId, Offset>> {
    let offsets = reader.list(|reader| Some((reader.partition()?, reader.offset()?)))?;
    Some(offsets.into_iter().collect())
}

impl Checkpoint {
    /// The offset from which the link has never sent a partition's records.
    pub(crate) fn first_unsent(&self, id: PartitionId) -> Offset {
        let highest = self.sent.offsets.get(&id).max(self.resent_ends.get(&id));
        highest.copied().unwrap_or(Offset::ZERO)
    }

    /// Moves a partition's position from the end of `range` back to its start.
    pub(crate) fn rewind(&mut self, id: PartitionId, range: &Range<Offset>) {
        self.sent.offsets.insert(id, range.start);
        // An earlier rewind may not have reached its end yet.
        let end = self.resent_ends.entry(id).or_insert(range.end);
        *end = range.end.max(*end);
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer.u64(self.link_id);

        write_offsets(&mut writer, &self.sent.offsets);
        match &self.sent.retained {
            RetainedSent::Nothing => writer.u8(0),
            RetainedSent::Through(topic) => writer.u8(1).text(topic),
            RetainedSent::All => writer.u8(2),
        };

        writer.varint(self.received.positions.len() as u64);
        for ((topic, index), at) in &self.received.positions {
            writer.text(topic).u32(index.cast_unsigned());
            writer.i64(at.offset).u32(at.epoch.cast_unsigned());
            writer.raw(&at.topic_id.to_be_bytes());
            writer.u32(at.source.url).u32(at.source.cluster);
        }

        writer.u32(self.received.session);
        writer.varint(self.received.subscribed.len() as u64);
        for (filter, qos) in &self.received.subscribed {
            writer.text(filter).u8(*qos);
        }

        writer.varint(self.backlogs.len() as u64);
        for (place, (id, backlog)) in self.backlogs.iter().enumerate() {
            let name = if place < NAMES_MAX {
                &*backlog.name
            } else {
                ""
            };
            writer.raw(id.0.as_bytes()).text(name);
            writer.varint(backlog.unsent).u8(backlog.is_read.into());
        }

        if let Some(copies) = &self.copies {
            copies.write(&mut writer);
            writer.optional(self.producer.as_ref(), |writer, producer| {
                producer.write(writer)
            });
            if !self.resent_ends.is_empty() || self.times.is_some() {
                write_offsets(&mut writer, &self.resent_ends);
            }
            if let Some(times) = &self.times {
                times.write(&mut writer);
                if let Some(restores) = &self.restores {
                    restores.write(&mut writer);
                }
            }
        }
        writer.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = Reader::versioned(bytes, FORMAT)?;
        let link_id = reader.u64()?;
        let offsets = read_offsets(&mut reader)?;

        let retained = match reader.u8()? {
            0 => RetainedSent::Nothing,
            1 => RetainedSent::Through(reader.text()?.into()),
            2 => RetainedSent::All,
            _ => return None,
        };

        let positions = reader.list(|r| {
            let key = (r.text()?.to_owned(), r.u32()?.cast_signed());
            let at = RemotePosition {
                offset: r.i64()?,
                epoch: r.u32()?.cast_signed(),
                topic_id: u128::from_be_bytes(r.id()?),
                source: Source {
                    url: r.u32()?,
                    cluster: r.u32()?,
                },
            };
            Some((key, at))
        })?;

        let session = reader.u32()?;
        let subscribed = reader.list(|r| Some((r.text()?.to_owned(), r.u8()?)))?;

        let backlogs = reader.list(|r| {
            let id = Uuid::from_bytes(r.id()?);
            let backlog = Backlog {
                name: match r.text()? {
                    "" => id.to_string().into(),
                    name => name.into(),
                },
                unsent: r.varint()?,
                is_read: r.bool()?,
            };
            Some((TopicId(id), backlog))
        })?;

        let mut copies = None;
        let mut producer = None;
        if !reader.rest().is_empty() {
            copies = Some(RemoteCopies::read(&mut reader)?);
            producer = reader.optional(SharedProducer::read)?;
        }

        let mut resent_ends = BTreeMap::new();
        if !reader.rest().is_empty() {
            resent_ends = read_offsets(&mut reader)?;
        }

        let mut times = None;
        if !reader.rest().is_empty() {
            times = Some(StoredTimes::read(&mut reader)?);
        }

        let mut restores = None;
        if !reader.rest().is_empty() {
            restores = Some(RemoteRestores::read(&mut reader)?);
        }

        Some(Self {
            times,
            restores,
            link_id,
            copies,
            producer,
            resent_ends,
            backlogs: backlogs.into_iter().collect(),
            sent: Sent { offsets, retained },
            received: Received {
                positions: positions.into_iter().collect(),
                subscribed: subscribed.into_iter().collect(),
                session,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_round_trips_and_a_part_of_one_is_rejected() {
        let mut checkpoint = Checkpoint::default();
        checkpoint.sent.retained = RetainedSent::Through("a/b".into());
        let at = RemotePosition {
            offset: 5,
            epoch: -1,
            topic_id: 9,
            source: Source::new("kafka://a", "b"),
        };
        checkpoint.received.positions.insert(("t".into(), 2), at);
        checkpoint.received.subscribed.insert("c/#".into(), 1);
        checkpoint.received.session = 4;
        let backlog = Backlog {
            name: "t".into(),
            unsent: 300,
            is_read: true,
        };
        checkpoint
            .backlogs
            .insert(TopicId(Uuid::from_u128(3)), backlog);
        let bytes = checkpoint.encode();
        assert_eq!(Checkpoint::decode(&bytes), Some(checkpoint.clone()));
        assert!((0..bytes.len()).all(|cut| Checkpoint::decode(&bytes[..cut]).is_none()));
        checkpoint.copies = Some(RemoteCopies {
            address: Some(1),
            filters: [2, 3].into(),
            inbound: InboundValues::Enforced,
            missed: [(1, None), (9, Some(["a/b".to_owned()].into()))].into(),
        });
        checkpoint.producer = Some(SharedProducer {
            clusters: 4,
            id: 5,
            unused_epoch: 6,
            owners: vec![Member::new(BrokerId(7), Incarnation(8))],
        });
        let longer = checkpoint.encode();
        assert!(longer.starts_with(&bytes));
        assert_eq!(Checkpoint::decode(&longer), Some(checkpoint.clone()));

        let id = PartitionId {
            topic: TopicId(Uuid::from_u128(3)),
            index: mainstem_record::PartitionIndex(0),
        };
        checkpoint.rewind(id, &(Offset(5)..Offset(9)));
        checkpoint.rewind(id, &(Offset(2)..Offset(6)));
        assert_eq!(checkpoint.sent.offsets[&id], Offset(2));
        assert_eq!(checkpoint.resent_ends[&id], Offset(9));
        assert_eq!(Checkpoint::decode(&checkpoint.encode()), Some(checkpoint));
    }
}
