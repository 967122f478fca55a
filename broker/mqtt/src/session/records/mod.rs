//! The record formats of `__mqtt_sessions`.
//!
//! All records of a client have the client id in the key and are hashed by that id, so they are in
//! one partition, in order. A key is a kind, the owner's name and any fields that the kind adds.
//! The first byte of a value is the format.
//!
//! ```text
//! 0 client             -> the session: id, owner epoch, expiry, connected or since when not, will;
//!                         then, unless it is anonymous, its user and address; then the rights that
//!                         came with its login, if any did. Bit 1 of the will's RETAIN byte announces
//!                         the will's origin, which follows
//! 1 client, filter     -> a subscription: options, and where it began in each partition; then the
//!                         transactions that were open there, if any were
//! 2 client, packet id  -> an inbound QoS 2 publish that is not released: its sequence, whether
//!                         stored; unless stored, the partition that it goes to, and when it first came
//! 3 client             -> outbound: per partition the lowest offset not yet sent, and what is in
//!                         flight (of QoS 1 possibly stale, of QoS 2 exact); then, if there are any,
//!                         the replays: each one's filter, FROM and positions; then the filters that
//!                         have retained messages to come, and the walks of those of QoS 2, if any;
//!                         then a reference to a record of kind 14, if it has one
//! 4, 8, 9              -> shared subscriptions: see `share/records.rs`
//! 5 client             -> a claim: who owns the session, and its term; then, unless
//!                         it is anonymous, its user
//! 6 vector id          -> an offset vector ([`vector`]), to which records of kinds 1 and 3 of its
//!                         partition refer in format 2 ([`packed`])
//! 10 client, epoch     -> a will that is not stored though its client is back, or
//!                         one of QoS 2 that is being published, as the record of kind 0 of its
//!                         connection; QoS byte 3 means QoS 2, followed by a partition and a time
//! 11                   -> shared subscriptions: see `share/takes.rs`
//! 12, 13               -> presence: see `presence/records.rs`
//! 14 node              -> how far its quiet sessions have got ([`progress`])
//! 15 client            -> from feature level 8: the last report of a site's link ([`site`])
//! 20                   -> links: see `links.rs`
//! ```

mod outbound;
pub(crate) mod packed;
pub(crate) mod progress;
pub(crate) mod site;
pub(crate) mod vector;

use std::{net::IpAddr, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::{
    LoginRights,
    codec::{Input, Output, Reader, Writer, layout},
    routing::wire::{Claim, read_claim, write_claim},
};
use mainstem_broker_mapping::{MessageProperties, QoS, User};
use mainstem_record::{Member, Offset, PartitionId, TimestampMs};

pub(crate) use self::outbound::{
    FlightOrigin, FlightRecord, OutboundRecord, ReplayRecord, Take, WalkRecord,
};
use self::vector::VectorId;
use crate::{delivery::InProgress, types::Will};

/// The format byte that begins each value of `__mqtt_sessions` that is not [`packed`].
const FORMAT: u8 = 1;

/// The marker that a stored will has in place of the QoS byte, if the will has QoS 2 and is
/// followed by a [`WillIntent`].
const QOS2_INTENDED: u8 = 3;

/// The flag in a stored will's RETAIN byte that announces a [`WillOrigin`].
const HAS_ORIGIN: u8 = 2;

/// The first byte of the key of a session's main record in `__mqtt_sessions`. The following
/// constants are the other kinds of key.
pub(super) const SESSION: u8 = 0;
pub(super) const SUBSCRIPTION: u8 = 1;
const INTENT: u8 = 2;
const OUTBOUND: u8 = 3;
pub(super) const CLAIM: u8 = 5;
pub(super) const VECTOR: u8 = 6;
pub(super) const WILL: u8 = 10;
pub(super) const PROGRESS: u8 = 14;
pub(super) const SITE_REPORT: u8 = 15;

/// The key of a record in `__mqtt_sessions`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Key<'a> {
    Session {
        client: &'a str,
    },
    /// The key of one stored subscription of a client. The filter includes any `$share/{group}/`
    /// prefix.
    Subscription {
        client: &'a str,
        filter: &'a str,
    },
    /// The key of a client's QoS 2 publish that was received and awaits PUBREL.
    Intent {
        client: &'a str,
        packet_id: u16,
    },
    /// The key of a session's delivery state: the log positions and the messages in flight.
    Outbound {
        client: &'a str,
    },
    /// The key of the claim that names the node that owns a client's session.
    Claim {
        client: &'a str,
    },
    /// The key of a will that is due and not yet published, from the connection with this session
    /// epoch.
    Will {
        client: &'a str,
        epoch: u32,
    },
    /// The key of the last report of a client that is another cluster's link.
    SiteReport {
        client: &'a str,
    },
    Vector {
        id: VectorId,
    },
}

/// The stored main record of an MQTT session: id, epoch, expiry, will and user. A due will that has
/// its own record ([`Key::Will`]) uses the same format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SessionRecord {
    pub(crate) id: [u8; 16],
    pub(crate) epoch: u32,
    pub(crate) expiry_s: u32,
    /// The time at which the stored session's last connection ended, in milliseconds since the Unix
    /// epoch. `None` while the session is online.
    pub(crate) offline_since_ms: Option<i64>,
    pub(crate) will: Option<Will>,
    /// The partition to which the will may already have been published. Set only in the record of a
    /// due will at QoS 2.
    pub(crate) will_intent: Option<WillIntent>,
    /// The node that had the will's connection. `None` in a record from below feature level 5.
    pub(crate) will_origin: Option<WillOrigin>,
    /// The session's user, and the address of the last connection. `None` for an anonymous client.
    pub(crate) user: Option<(User, IpAddr)>,
    /// The access rules and roles that came with the stored session's last login. Set only together
    /// with `user`.
    pub(crate) login_rights: Option<Arc<LoginRights>>,
}

/// The partition in which a QoS 2 will may already be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WillIntent {
    pub(crate) partition: PartitionId,
    /// The time of the first attempt to publish the QoS 2 will to `partition`, in milliseconds
    /// since the Unix epoch.
    pub(crate) since_ms: i64,
}

/// The node that had a will's connection, or the time at which that node was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WillOrigin {
    Node(Member),
    LostAt(TimestampMs),
}

layout! {
    enum WillOrigin {
        0 => Node(member),
        1 => LostAt(time),
    }
}

/// The expiry interval, the offline time and the presence of a will in a stored [`SessionRecord`],
/// which can be read without allocating.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SessionHead {
    pub(crate) expiry_s: u32,
    pub(crate) offline_since_ms: Option<i64>,
    pub(crate) has_will: bool,
}

/// The MQTT options of one subscription: the maximum QoS, No Local, Retain As Published and the
/// Subscription Identifier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Options {
    pub(crate) qos: QoS,
    pub(crate) no_local: bool,
    pub(crate) retain_as_published: bool,
    pub(crate) subscription_id: Option<u32>,
}

/// The stored form of an MQTT subscription in `__mqtt_sessions`: the options and the start offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SubscriptionRecord {
    pub(crate) options: Options,
    /// The start offset in each partition that existed when the subscription was made. No earlier
    /// record belongs to the subscription.
    pub(crate) starts: Vec<(PartitionId, Offset)>,
    pub(crate) in_progress: InProgress,
}

// === impl Key ===

impl<'a> Key<'a> {
    pub(crate) fn encode(&self) -> Bytes {
        let (kind, name) = match self {
            Self::Session { client } => (SESSION, client),
            Self::Subscription { client, .. } => (SUBSCRIPTION, client),
            Self::Intent { client, .. } => (INTENT, client),
            Self::Outbound { client } => (OUTBOUND, client),
            Self::Claim { client } => (CLAIM, client),
            Self::Will { client, .. } => (WILL, client),
            Self::SiteReport { client } => (SITE_REPORT, client),
            Self::Vector { id } => return [&[VECTOR], &id.0[..]].concat().into(),
        };

        let mut writer = Writer::new(kind);
        writer.text(name);
        match self {
            Self::Subscription { filter, .. } => {
                writer.raw(filter.as_bytes());
            }
            Self::Intent { packet_id, .. } => {
                writer.u16(*packet_id);
            }
            Self::Will { epoch, .. } => {
                writer.u32(*epoch);
            }
            _ => {}
        }
        writer.finish()
    }

    pub(crate) fn decode(bytes: &'a [u8]) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let kind = reader.u8()?;
        if kind == VECTOR {
            let id = VectorId(reader.id()?);
            return Some(Self::Vector { id });
        }

        let name = reader.text()?;
        Some(match kind {
            SESSION => Self::Session { client: name },
            SUBSCRIPTION => Self::Subscription {
                client: name,
                filter: std::str::from_utf8(reader.rest()).ok()?,
            },
            INTENT => Self::Intent {
                client: name,
                packet_id: reader.u16()?,
            },
            OUTBOUND => Self::Outbound { client: name },
            CLAIM => Self::Claim { client: name },
            SITE_REPORT => Self::SiteReport { client: name },
            WILL => Self::Will {
                client: name,
                epoch: reader.u32()?,
            },
            _ => return None,
        })
    }
}

/// Whether the records of `__mqtt_sessions` whose keys begin with the byte `kind` belong to one
/// client's session.
pub(super) fn is_of_client(kind: u8) -> bool {
    matches!(
        kind,
        SESSION | SUBSCRIPTION | INTENT | OUTBOUND | CLAIM | WILL | SITE_REPORT
    )
}

/// Whether the records of `__mqtt_sessions` whose keys begin with the byte `kind` serve the other
/// records of their partition, instead of being hashed by a name.
pub(crate) fn is_of_partition(kind: u8) -> bool {
    matches!(kind, VECTOR | PROGRESS)
}

// === impl SessionHead ===

impl SessionHead {
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = open(bytes)?;
        let _id = reader.id()?;
        let _epoch = reader.u32()?;
        Some(Self {
            expiry_s: reader.u32()?,
            offline_since_ms: reader.optional(Reader::i64)?,
            has_will: reader.bool()?,
        })
    }
}

// === impl SessionRecord ===

impl SessionRecord {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer.raw(&self.id).u32(self.epoch).u32(self.expiry_s);
        writer.optional(self.offline_since_ms, |w, since| {
            w.i64(since);
        });

        writer.optional(self.will.as_ref(), |w, will| {
            w.text(&will.topic).bytes(&will.payload);
            match self.will_intent {
                None => w.u8(will.qos as u8),
                Some(intent) => w
                    .u8(QOS2_INTENDED)
                    .partition(intent.partition)
                    .i64(intent.since_ms),
            };
            match &self.will_origin {
                None => w.u8(will.retain.into()),
                Some(origin) => w.u8(u8::from(will.retain) | HAS_ORIGIN).put(origin),
            };
            w.u32(will.delay_s);
            will.properties.write(w);
        });

        if let Some((user, address)) = &self.user {
            user.write(&mut writer);
            match address {
                IpAddr::V4(address) => writer.bytes(&address.octets()),
                IpAddr::V6(address) => writer.bytes(&address.octets()),
            };
            LoginRights::write_trailing(self.login_rights.as_deref(), &mut writer);
        }
        writer.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = open(bytes)?;
        let mut will_intent = None;
        let mut will_origin = None;
        Some(Self {
            id: reader.id()?,
            epoch: reader.u32()?,
            expiry_s: reader.u32()?,
            offline_since_ms: reader.optional(Reader::i64)?,
            will: reader.optional(|r| {
                Some(Will {
                    topic: r.text()?.to_owned(),
                    payload: Bytes::copy_from_slice(r.bytes()?),
                    qos: match r.u8()? {
                        QOS2_INTENDED => {
                            will_intent = Some(WillIntent {
                                partition: r.partition()?,
                                since_ms: r.i64()?,
                            });
                            QoS::ExactlyOnce
                        }
                        bits => QoS::from_bits(bits)?,
                    },
                    retain: {
                        let flags = r.u8().filter(|flags| *flags <= HAS_ORIGIN | 1)?;
                        if flags & HAS_ORIGIN != 0 {
                            will_origin = Some(r.get()?);
                        }
                        flags & 1 != 0
                    },
                    delay_s: r.u32()?,
                    properties: MessageProperties::read(r)?,
                })
            })?,
            will_intent,
            will_origin,
            user: match User::read_trailing(&mut reader)? {
                Some(user) => Some((user, read_address(&mut reader)?)),
                None => None,
            },
            login_rights: LoginRights::read_trailing(&mut reader)?,
        })
    }
}

fn read_address(reader: &mut Reader<'_>) -> Option<IpAddr> {
    let octets = reader.bytes()?;
    let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
    v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from))
        .ok()
}

// === impl SubscriptionRecord ===

impl SubscriptionRecord {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        let Options {
            qos,
            no_local,
            retain_as_published,
            subscription_id,
        } = self.options;
        writer
            .u8(qos as u8)
            .u8(no_local.into())
            .u8(retain_as_published.into());
        writer.optional(subscription_id, |w, id| {
            w.u32(id);
        });
        write_positions(&mut writer, &self.starts);
        self.in_progress.write(&mut writer);
        writer.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = open(bytes)?;
        Some(Self {
            options: read_options(&mut reader)?,
            starts: read_positions(&mut reader)?,
            in_progress: InProgress::read(&mut reader)?,
        })
    }
}

fn read_options(reader: &mut Reader<'_>) -> Option<Options> {
    Some(Options {
        qos: QoS::read(reader)?,
        no_local: reader.bool()?,
        retain_as_published: reader.bool()?,
        subscription_id: reader.optional(Reader::u32)?,
    })
}

/// The stored state of a client's QoS 2 publish that awaits PUBREL. The record is written before
/// the publish is appended, so that a resend reuses the sequence and is recognised.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Intent {
    pub(crate) sequence: u64,
    /// True if this unreleased QoS 2 publish is durable in its partition, so that a resend is only
    /// acknowledged. Stored as a trailing byte, which readers may ignore.
    pub(crate) is_stored: bool,
    /// The partition that this QoS 2 publish is appended to, which is the only one that can
    /// recognise a resend. Stored after the trailing byte. `None` in a record from below feature
    /// level 3.
    pub(crate) partition: Option<PartitionId>,
    /// The time at which this QoS 2 publish first arrived, in milliseconds since the Unix epoch,
    /// from which the log is searched after a resend. Stored after the partition.
    pub(crate) since_ms: Option<i64>,
}

// === impl Intent ===

impl Intent {
    pub(crate) fn encode(self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        if self.partition.is_some() {
            // One allocation for the sequence, the flag, the topic id, a small index and the time.
            writer.reserve(8 + 1 + 16 + 1 + 8);
        }
        writer.u64(self.sequence);
        if self.is_stored || self.partition.is_some() {
            writer.u8(u8::from(self.is_stored));
        }
        if let Some(partition) = self.partition {
            writer.partition(partition);
            if let Some(since_ms) = self.since_ms {
                writer.i64(since_ms);
            }
        }
        writer.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = open(bytes)?;
        Some(Self {
            sequence: reader.u64()?,
            is_stored: reader.u8() == Some(1),
            partition: reader.partition(),
            since_ms: reader.i64(),
        })
    }
}

/// Encodes the value of a session's ownership claim in `__mqtt_sessions`: the owning node, the term
/// and the session's user.
pub(crate) fn encode_claim(claim: Claim, user: Option<&User>) -> Bytes {
    let mut writer = Writer::new(FORMAT);
    write_claim(&mut writer, claim);
    if let Some(user) = user {
        user.write(&mut writer);
    }
    writer.finish()
}

pub(crate) fn decode_claim(bytes: &[u8]) -> Option<(Claim, Option<User>)> {
    let mut reader = open(bytes)?;
    Some((read_claim(&mut reader)?, User::read_trailing(&mut reader)?))
}

/// Decodes the owning node and term from the stored value of a session's claim, without the user.
/// Returns `None` if the value is corrupt.
pub(crate) fn claim_of(bytes: &[u8]) -> Option<Claim> {
    read_claim(&mut open(bytes)?)
}

fn open(bytes: &[u8]) -> Option<Reader<'_>> {
    let mut reader = Reader::new(bytes);
    (reader.u8()? == FORMAT).then_some(reader)
}

fn write_positions(writer: &mut Writer, positions: &[(PartitionId, Offset)]) {
    writer.reserve(size_of_val(positions));
    writer.varint(positions.len() as u64);
    for (partition, offset) in positions {
        writer.partition(*partition).offset(*offset);
    }
}

fn read_positions(reader: &mut Reader<'_>) -> Option<Vec<(PartitionId, Offset)>> {
    let count = reader.count()?;
    let mut positions = vector::room_for(count, reader);
    for _ in 0..count {
        positions.push((reader.partition()?, reader.offset()?));
    }
    Some(positions)
}

#[cfg(test)]
mod tests;
