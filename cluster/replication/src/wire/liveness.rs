//! Heartbeats of brokers.

use bytes::Bytes;
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use super::{
    WireError,
    fields::{Body, Fields},
};

const HEARTBEAT: u8 = 1;
const ANSWER: u8 = 2;
/// The kind of an answer whose roll orders place the next segments. Sent from feature level 2.
const PLACING_ANSWER: u8 = 3;

/// The encoded size of a suspect: a member and a 32-bit integer.
const SUSPECT_BYTES: usize = 16;
/// The encoded size of a roll order: a partition and a segment.
const ROLL_BYTES: usize = 36;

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

// === impl Heartbeat ===

impl Heartbeat {
    /// Encodes the heartbeat.
    ///
    /// # Panics
    /// Panics if there are more than [`super::SEGMENTS_MAX`] suspects.
    pub fn encode(&self) -> Bytes {
        let mut body = Body::new(HEARTBEAT, 32 + SUSPECT_BYTES * self.refused.len());
        body.member(self.member);
        body.u64(self.image);
        body.bool(self.ready);
        body.bool(self.draining);
        body.list(&self.refused, |body, suspect| {
            body.member(suspect.member);
            body.u32(suspect.ago_ms);
        });
        body.done()
    }

    /// Decodes a heartbeat.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut fields = Fields::of_kind(body, HEARTBEAT)?;
        let heartbeat = Self {
            member: fields.member()?,
            image: fields.u64()?,
            ready: fields.bool()?,
            draining: fields.bool()?,
            refused: fields.list(SUSPECT_BYTES, |fields| {
                Ok(Suspect {
                    member: fields.member()?,
                    ago_ms: fields.u32()?,
                })
            })?,
        };
        fields.end(heartbeat)
    }
}

// === impl HeartbeatAnswer ===

impl HeartbeatAnswer {
    /// Encodes the answer.
    ///
    /// # Panics
    /// Panics if there are more than [`super::SEGMENTS_MAX`] roll orders.
    pub fn encode(&self) -> Bytes {
        let places = self.places();
        let kind = if places { PLACING_ANSWER } else { ANSWER };
        let mut body = Body::new(kind, 20 + ROLL_BYTES * self.rolls.len());
        body.u64(self.image);
        body.u8(match self.session {
            Session::Live => 0,
            Session::Fenced => 1,
            Session::Unknown => 2,
            Session::NotController => 3,
        });
        body.u32(self.interval_ms);
        body.list(&self.rolls, |body, roll| {
            body.partition(roll.partition);
            body.segment(roll.segment);
            if places {
                body.list(&roll.replicas, |body, id| body.u32(id.0.cast_unsigned()));
                body.u32(roll.leader.map_or(-1, |id| id.0).cast_unsigned());
            }
        });
        body.done()
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let places = body.get(1) == Some(&PLACING_ANSWER);
        let mut fields = Fields::of_kind(body, if places { PLACING_ANSWER } else { ANSWER })?;
        let answer = Self {
            image: fields.u64()?,
            session: match fields.u8()? {
                0 => Session::Live,
                1 => Session::Fenced,
                2 => Session::Unknown,
                3 => Session::NotController,
                _ => return Err(WireError::Value("session state")),
            },
            interval_ms: fields.u32()?,
            rolls: fields.list(ROLL_BYTES, |fields| {
                let mut roll = RollOrder {
                    partition: fields.partition()?,
                    segment: fields.segment()?,
                    replicas: Vec::new(),
                    leader: None,
                };
                if places {
                    roll.replicas = fields.list(4, |fields| fields.i32().map(BrokerId))?;
                    roll.leader = Some(BrokerId(fields.i32()?)).filter(|id| id.0 != -1);
                }
                Ok(roll)
            })?,
        };
        if places != answer.places() {
            return Err(WireError::Value("placement of roll orders"));
        }
        fields.end(answer)
    }

    /// Whether an order says where the next segment goes.
    fn places(&self) -> bool {
        let mut rolls = self.rolls.iter();
        rolls.any(|roll| !roll.replicas.is_empty() || roll.leader.is_some())
    }
}
