//! The outbound record (kind 3), which stores a session's positions, messages in flight, replays
//! and pending retained messages.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_broker_mapping::QoS;
use mainstem_record::{Offset, PartitionId};

use super::{FORMAT, open, progress::ProgressReference, read_positions, write_positions};

/// The kind of subscription that a stored message in flight came from, which decides how the
/// message is read again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FlightOrigin {
    /// The message in flight was read from the log for a plain or `$replay` subscription.
    Feed,
    /// The message in flight is the retained message of this MQTT topic.
    Retained(String),
    /// The message in flight was assigned by a shared subscription.
    Shared,
    /// The QoS 2 message in flight comes from a shared subscription that has not confirmed this
    /// request for it, and may have given the message to another member.
    Taking(Take),
}

/// The identity of one request of a session to a shared subscription, to get some QoS 2 messages
/// that no other member may then get (`share/takes.rs`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Take {
    /// The shared subscription that the session asks for QoS 2 messages, as `{group}/{filter}`.
    pub(crate) group: Arc<str>,
    /// A random number that identifies this request to the shared subscription for QoS 2 messages,
    /// so that the session can ask for the outcome later.
    pub(crate) token: u64,
}

/// The stored form of a QoS 1 or 2 message that was sent to the client and is not fully
/// acknowledged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FlightRecord {
    pub(crate) packet_id: u16,
    pub(crate) qos: QoS,
    /// True if the client has sent PUBREC for this QoS 2 message in flight, so that a resumed
    /// session resends PUBREL instead of the PUBLISH.
    pub(crate) released: bool,
    pub(crate) retain: bool,
    pub(crate) origin: FlightOrigin,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
    pub(crate) subscription_ids: Vec<u32>,
}

/// The stored delivery state of a session: the next offset in each partition, the messages in
/// flight, and the progress of replays and retained messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OutboundRecord {
    pub(crate) feeds: Vec<(PartitionId, Offset)>,
    /// The session's stored QoS 1 and 2 messages that the client has not fully acknowledged, in the
    /// order in which they were sent.
    pub(crate) inflight: Vec<FlightRecord>,
    /// The positions of the session's `$replay` subscriptions. Stored here so that the positions
    /// are written together with the messages in flight.
    pub(crate) replays: Vec<ReplayRecord>,
    /// The filters of the subscriptions that have retained messages to come (`retained/stored.rs`).
    pub(crate) retained: Vec<String>,
    /// The cursors of the QoS 2 subscriptions that have retained messages to come. Stored here so
    /// that the cursors are written together with the messages in flight.
    pub(crate) walks: Vec<WalkRecord>,
    /// The reference to the node's shared progress record, which advances this session's positions
    /// without a write of the session.
    pub(crate) progress: Option<ProgressReference>,
}

/// The cursor of a QoS 2 subscription over its retained messages, in topic order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WalkRecord {
    pub(crate) filter: Arc<str>,
    /// The topic of the last retained message that was sent to this QoS 2 subscription, after which
    /// sending resumes. `None` before the first message.
    pub(crate) after: Option<Arc<str>>,
    /// For a new subscription with retained messages to come, the offsets at which live messages
    /// begin, in the partitions where that is above the subscription's start. Sorted. The filters
    /// of one SUBSCRIBE share the list, also in the record.
    pub(crate) live_from: Option<Arc<[(PartitionId, Offset)]>>,
}

/// The stored progress of a `$replay` subscription: the filter, the start time and the position in
/// each partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplayRecord {
    /// The topic filter of the stored `$replay` subscription as the client wrote it, including the
    /// prefix.
    pub(crate) filter: String,
    /// The time from which the `$replay` subscription delivers messages, in milliseconds since the
    /// Unix epoch.
    pub(crate) from_ms: i64,
    /// The offset at which the `$replay` subscription resumes in each partition that it has begun,
    /// which is the lowest offset not yet sent.
    pub(crate) positions: Vec<(PartitionId, Offset)>,
}

// === impl Take ===

impl Take {
    pub(crate) fn write<'a>(&self, writer: &'a mut Writer) -> &'a mut Writer {
        writer.text(&self.group).u64(self.token)
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        Some(Self {
            group: Arc::from(reader.text()?),
            token: reader.u64()?,
        })
    }
}

// === impl OutboundRecord ===

impl OutboundRecord {
    /// Whether the record may have outdated positions. The progress record must advance them, and
    /// pending retained messages must not hold live messages back.
    pub(crate) fn is_amendable(&self) -> bool {
        self.progress.is_some() && self.retained.is_empty() && self.walks.is_empty()
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        write_positions(&mut writer, &self.feeds);

        writer.varint(self.inflight.len() as u64);
        for flight in &self.inflight {
            let flags = u8::from(flight.released) | u8::from(flight.retain) << 1;
            writer.u16(flight.packet_id).u8(flight.qos as u8).u8(flags);
            match &flight.origin {
                FlightOrigin::Feed => writer.u8(0),
                FlightOrigin::Retained(topic) => writer.u8(1).text(topic),
                FlightOrigin::Shared => writer.u8(2),
                FlightOrigin::Taking(take) => take.write(writer.u8(3)),
            };
            writer.partition(flight.partition).offset(flight.offset);
            writer.varint(flight.subscription_ids.len() as u64);
            for id in &flight.subscription_ids {
                writer.varint(u64::from(*id));
            }
        }

        // A list is omitted only if everything after it is omitted too.
        let has_retained =
            !self.retained.is_empty() || !self.walks.is_empty() || self.progress.is_some();
        if !self.replays.is_empty() || has_retained {
            writer.varint(self.replays.len() as u64);
        }
        for replay in &self.replays {
            writer.text(&replay.filter).i64(replay.from_ms);
            write_positions(&mut writer, &replay.positions);
        }

        if has_retained {
            writer.varint(self.retained.len() as u64);
            for filter in &self.retained {
                writer.text(filter);
            }
            write_walks(&mut writer, &self.walks);
        }
        if let Some(progress) = &self.progress {
            progress.write(&mut writer);
        }

        writer.finish()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let mut reader = open(bytes)?;
        Some(Self {
            feeds: read_positions(&mut reader)?,
            inflight: reader.list(read_flight)?,
            replays: if reader.rest().is_empty() {
                Vec::new()
            } else {
                reader.list(read_replay)?
            },
            retained: if reader.rest().is_empty() {
                Vec::new()
            } else {
                reader.list(|r| r.text().map(str::to_owned))?
            },
            walks: if reader.rest().is_empty() {
                Vec::new()
            } else {
                read_walks(&mut reader)?
            },
            progress: match reader.rest() {
                [] => None,
                _ => Some(ProgressReference::read(&mut reader)?),
            },
        })
    }
}

/// Encodes the cursors of QoS 2 subscriptions over their retained messages. Each cursor ends with a
/// tag for `live_from`: 0 for none, 1 for the same list as the last one written, and 2 for a list
/// that follows.
fn write_walks(writer: &mut Writer, walks: &[WalkRecord]) {
    writer.varint(walks.len() as u64);
    let mut last = None;
    for walk in walks {
        writer.text(&walk.filter);
        writer.optional(walk.after.as_deref(), |w, after| {
            w.text(after);
        });
        match walk.live_from.as_deref() {
            None => _ = writer.u8(0),
            Some(live_from) if last == Some(live_from) => _ = writer.u8(1),
            Some(live_from) => {
                write_positions(writer.u8(2), live_from);
                last = Some(live_from);
            }
        }
    }
}

fn read_walks(reader: &mut Reader<'_>) -> Option<Vec<WalkRecord>> {
    let mut last: Option<Arc<[(PartitionId, Offset)]>> = None;
    reader.list(|r| {
        Some(WalkRecord {
            filter: Arc::from(r.text()?),
            after: r.optional(Reader::text)?.map(Arc::from),
            live_from: match r.u8()? {
                0 => None,
                1 => Some(last.clone()?),
                2 => Some(last.insert(read_positions(r)?.into()).clone()),
                _ => return None,
            },
        })
    })
}

fn read_replay(reader: &mut Reader<'_>) -> Option<ReplayRecord> {
    Some(ReplayRecord {
        filter: reader.text()?.to_owned(),
        from_ms: reader.i64()?,
        positions: read_positions(reader)?,
    })
}

fn read_flight(reader: &mut Reader<'_>) -> Option<FlightRecord> {
    let packet_id = reader.u16()?;
    let qos = QoS::read(reader)?;
    let flags = reader.u8()?;
    let origin = match reader.u8()? {
        0 => FlightOrigin::Feed,
        1 => FlightOrigin::Retained(reader.text()?.to_owned()),
        2 => FlightOrigin::Shared,
        3 => FlightOrigin::Taking(Take::read(reader)?),
        _ => return None,
    };
    Some(FlightRecord {
        packet_id,
        qos,
        released: flags & 1 != 0,
        retain: flags & 2 != 0,
        origin,
        partition: reader.partition()?,
        offset: reader.offset()?,
        subscription_ids: reader.list(|r| u32::try_from(r.varint()?).ok())?,
    })
}
