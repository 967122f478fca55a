//! Heartbeats of brokers.

use bytes::Bytes;
use mainstem_peers::{
    codec::{Decode, Encode, Input, Output},
    layout,
};
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use super::{
    WireError,
    fields::{Reader, Writer, messages},
};

const HEARTBEAT: u8 = 1;
const ANSWER: u8 = 2;
/// The kind of an answer whose roll orders place the next segments.
const PLACING_ANSWER: u8 = 3;

/// The message that a broker sends to the controller every `broker.heartbeat.interval.ms`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Heartbeat {
    /// The sender's id and incarnation.
    pub member: Member,
    /// The version of the sender's image.
    pub image: u64,
    /// True once the sender has opened all its partitions.
    pub ready: bool,
    /// True if the sender is shutting down.
    pub draining: bool,
    /// The nodes that reject the sender's connections, and whose processes are probably gone.
    pub refused: Vec<Suspect>,
}

/// A registered broker incarnation that rejects connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Suspect {
    /// The incarnation that was known before the rejection.
    pub member: Member,
    /// The time since the last rejected connection, in milliseconds.
    pub ago_ms: u32,
}

/// The controller's answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeartbeatAnswer {
    /// The version of the controller's image.
    pub image: u64,
    /// The state of the sender's session.
    pub session: Session,
    /// The time until the next heartbeat is expected, in milliseconds.
    pub interval_ms: u32,
    /// The segments that the sender leads and should roll, so that the next ones get a new
    /// placement.
    pub rolls: Vec<RollOrder>,
}

/// An order to a segment's leader to roll the segment (R28), if the broker still leads it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RollOrder {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The replicas of the next segment; empty if the leader chooses.
    pub replicas: Vec<BrokerId>,
    /// The in-sync replica that is to lead the next segment; `None` if the leader chooses.
    pub leader: Option<BrokerId>,
}

/// The controller's view of the incarnation that sent a heartbeat.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Session {
    /// The incarnation has a session.
    Live,
    /// The incarnation is fenced, and will be unfenced.
    Fenced,
    /// The incarnation is not the broker's current one, or is not registered. The broker must
    /// register again.
    Unknown,
    /// The responder does not lead the metadata quorum.
    NotController,
}

/// The encoding of an optional broker, in which -1 means `None`.
struct BrokerOrNone;

messages!(Heartbeat = HEARTBEAT, HeartbeatAnswer);

layout! {
    struct Heartbeat { member, image, ready, draining, refused }
    struct Suspect { member, ago_ms }
    struct RollOrder { partition, segment, replicas, leader with BrokerOrNone }
    enum Session {
        0 => Live,
        1 => Fenced,
        2 => Unknown,
        3 => NotController,
    } else _ => WireError::Value("session state");
}

impl BrokerOrNone {
    fn write(broker: &Option<BrokerId>, writer: &mut Writer) {
        writer.put(&broker.unwrap_or(BrokerId(-1)));
    }

    fn read(reader: &mut Reader<'_>) -> Option<Option<BrokerId>> {
        let broker: BrokerId = reader.get()?;
        Some((broker.0 != -1).then_some(broker))
    }
}

// === impl HeartbeatAnswer ===

impl HeartbeatAnswer {
    /// Whether an order says where the next segment goes.
    fn places(&self) -> bool {
        self.rolls
            .iter()
            .any(|roll| !roll.replicas.is_empty() || roll.leader.is_some())
    }
}

impl Encode<Writer> for HeartbeatAnswer {
    fn encode_to(&self, writer: &mut Writer) {
        let places = self.places();
        writer.put(if places { &PLACING_ANSWER } else { &ANSWER });
        writer
            .put(&self.image)
            .put(&self.session)
            .put(&self.interval_ms);
        if places {
            writer.put(&self.rolls);
        } else {
            let rolls = self.rolls.iter().map(|roll| (roll.partition, roll.segment));
            writer.put(&rolls.collect::<Vec<_>>());
        }
    }
}

impl Decode<Reader<'_>> for HeartbeatAnswer {
    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        let places = match reader.get::<u8>()? {
            ANSWER => false,
            PLACING_ANSWER => true,
            kind => return reader.fail(WireError::Kind(kind)),
        };
        let answer = Self {
            image: reader.get()?,
            session: reader.get()?,
            interval_ms: reader.get()?,
            rolls: reader.list(RollOrder::BYTES_MIN, |reader| {
                if places {
                    return reader.get();
                }
                Some(RollOrder {
                    partition: reader.get()?,
                    segment: reader.get()?,
                    replicas: Vec::new(),
                    leader: None,
                })
            })?,
        };
        if places != answer.places() {
            return reader.invalid("placement of roll orders");
        }
        Some(answer)
    }
}
