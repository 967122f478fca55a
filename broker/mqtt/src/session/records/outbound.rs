//! The record of kind 3: what a session has sent, has in flight and is still to get. Pure.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_broker_mapping::QoS;
use mainstem_record::{Offset, PartitionId};

use super::{FORMAT, open, progress::ProgressReference, read_positions, write_positions};

/// Where a message in flight comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FlightOrigin {
    /// A partition that the session follows.
    Feed,
    /// The retained message of this topic.
    Retained(String),
    /// A shared subscription.
    Shared,
    /// From feature level 3: a shared subscription, whose group may have given it to another member.
    Taking(Take),
}

/// One attempt of a session to take QoS 2 messages from a share group (`share/takes.rs`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Take {
    /// `{group}/{filter}`.
    pub(crate) group: Arc<str>,
    /// Random.
    pub(crate) token: u64,
}

/// A message in flight to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FlightRecord {
    pub(crate) packet_id: u16,
    pub(crate) qos: QoS,
    /// PUBREC came.
    pub(crate) released: bool,
    pub(crate) retain: bool,
    pub(crate) origin: FlightOrigin,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
    pub(crate) subscription_ids: Vec<u32>,
}

/// Outbound state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OutboundRecord {
    pub(crate) feeds: Vec<(PartitionId, Offset)>,
    /// In the order in which they were sent.
    pub(crate) inflight: Vec<FlightRecord>,
    /// Here, so that their positions are written together with their flights.
    pub(crate) replays: Vec<ReplayRecord>,
    /// The subscriptions that have not got all their retained messages (`retained/stored.rs`).
    pub(crate) retained: Vec<String>,
    /// In place of that for subscriptions of QoS 2. Here, so that they are written together with their flights.
    pub(crate) walks: Vec<WalkRecord>,
    /// The progress record that moves `feeds` on, from feature level 4.
    pub(crate) progress: Option<ProgressReference>,
}

/// How far a QoS 2 subscription has got with its retained messages, in the order of their topics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WalkRecord {
    pub(crate) filter: Arc<str>,
    /// The topic of the last one that was sent.
    pub(crate) after: Option<Arc<str>>,
    /// Of a new subscription: where its live messages begin, in the partitions where that is above
    /// its start. Sorted. The filters of one SUBSCRIBE share it, also in the record.
    pub(crate) live_from: Option<Arc<[(PartitionId, Offset)]>>,
}

/// The progress of a `$replay` subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ReplayRecord {
    /// The subscription, as the client names it.
    pub(crate) filter: String,
    /// Its FROM, in milliseconds since the Unix epoch.
    pub(crate) from_ms: i64,
    /// Per partition that it has begun, the lowest offset not yet sent.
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
        // A list is left out only if all that follows it is.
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
            replays: match reader.rest().is_empty() {
                true => Vec::new(),
                false => reader.list(read_replay)?,
            },
            retained: match reader.rest().is_empty() {
                true => Vec::new(),
                false => reader.list(|r| r.text().map(str::to_owned))?,
            },
            walks: match reader.rest().is_empty() {
                true => Vec::new(),
                false => read_walks(&mut reader)?,
            },
            progress: match reader.rest() {
                [] => None,
                _ => Some(ProgressReference::read(&mut reader)?),
            },
        })
    }
}

/// Each walk ends with a byte for its `live_from`: 0 none, 1 the last one before it, 2 one that follows.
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
