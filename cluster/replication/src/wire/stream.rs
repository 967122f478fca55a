//! The messages of a replication stream, which carries many segments in one order between one
//! leader and one follower.

use bytes::Bytes;
use mainstem_env::FilePosition;
use mainstem_peers::Message;
use mainstem_record::{Incarnation, LeaderEpoch, Member, Offset, PartitionId, SegmentId};

use super::{
    BATCHES_BYTES_MAX, SEGMENTS_MAX, WireError,
    fields::{Body, Fields},
};
use crate::machine::leader::FollowRejection;

const HELLO: u8 = 1;
const FOLLOW: u8 = 2;
const UNFOLLOW: u8 = 3;
const ACK: u8 = 4;
const WANT: u8 = 5;
const APPEND: u8 = 6;
const EXPOSED: u8 = 7;
const REFUSED: u8 = 8;
const PRODUCER_STATE: u8 = 9;
const READERS: u8 = 10;

const SEGMENT_BYTES: usize = 16;
const FOLLOW_BYTES: usize = 20 + SEGMENT_BYTES + 4 + 8;
/// The size of an append's header: the segment, the offset, the high watermark and the length of
/// the batches.
const APPEND_BYTES: usize = SEGMENT_BYTES + 8 + 8 + 4;

/// The follower's first message. The stream is the session, so every request on the stream holds
/// until the stream ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowerHello {
    /// The follower's id and incarnation (R10).
    pub follower: Member,
    /// The leader's id and incarnation.
    pub leader: Member,
    /// The bytes of Append frames that may be in flight. A frame is begun while any credit is left,
    /// so the limit can be exceeded by one frame.
    pub credit: u32,
}

/// A follower's message after the hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FollowerSays {
    /// Requests these segments from their leo on. Each request is answered by an Append, Exposed or
    /// Rejected, but not before the receiver leads the segment.
    Follow(Vec<FollowOf>),
    /// Stops the sending of these segments.
    Unfollow(Vec<SegmentId>),
    /// Acknowledges appended batches, and returns credit.
    Ack {
        /// The bytes of Append frames that were processed since the last Ack, and that the leader
        /// may use again.
        credit: u32,
        /// The segments whose leo has moved.
        acks: Vec<AckOf>,
    },
    /// Requests the producer state at the base offsets of these segments.
    Want(Vec<WantOf>),
    /// Reports the segments that have gained or lost their readers at the follower. From feature
    /// level 2.
    Readers(Vec<ReadersOf>),
}

/// Whether readers at a follower wait for the high watermark of a segment. A Follow resets it to false.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadersOf {
    /// The followed segment.
    pub segment: SegmentId,
    /// If true, the leader sends each high watermark without delay.
    pub has_readers: bool,
}

/// A request to follow one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowOf {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The epoch that is followed.
    pub epoch: LeaderEpoch,
    /// The end of the records that the follower may acknowledge (R11).
    pub leo: Offset,
    /// The follower's log end, which is the first offset to send. Under `flush=always`, the value
    /// may be above `leo`.
    pub log_end: Offset,
}

/// A follower's cumulative acknowledgement of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckOf {
    pub segment: SegmentId,
    /// The end of the records for which `write()` has returned, or of the synced records with
    /// `flush=always` (R11).
    pub leo: Offset,
}

/// A request for the producer state at a segment's base offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WantOf {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The epoch that is followed.
    pub epoch: LeaderEpoch,
}

/// A leader's message to a follower.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LeaderSays {
    /// Batches of some segments.
    Append(Vec<AppendOf>),
    /// High watermarks, without batches.
    Exposed(Vec<ExposedOf>),
    /// The segments that the leader does not send, or no longer sends.
    Rejected(Vec<RejectedOf>),
    /// A part of the producer state at a segment's base offset.
    ProducerState(ProducerStateOf),
}

/// Whole batches of a segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AppendOf {
    pub segment: SegmentId,
    /// The offset of the first record.
    pub at: Offset,
    /// The leader's high watermark.
    pub high_watermark: Offset,
    pub batches: Bytes,
}

/// The high watermark of a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExposedOf {
    pub segment: SegmentId,
    /// The offset below which every record is committed (R12).
    pub high_watermark: Offset,
}

/// A segment that the leader does not send, and the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RejectedOf {
    pub segment: SegmentId,
    pub why: FollowRejection,
}

/// A part of the producer state at a segment's base offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProducerStateOf {
    pub segment: SegmentId,
    pub is_last: bool,
    /// The part's bytes. The log defines the format of the concatenated parts.
    pub bytes: Bytes,
}

/// An Append frame that is being filled. Batches are neither copied nor read, because the
/// follower's log validates each batch.
pub struct AppendFrame {
    /// The headers of all appends, which precede the batches.
    body: Body,
    runs: Vec<(Bytes, Option<FilePosition>)>,
    /// The number of segments that are still to be added.
    left: usize,
}

// === impl FollowerHello ===

impl FollowerHello {
    /// Encodes the hello.
    pub fn encode(&self) -> Bytes {
        let mut body = Body::new(HELLO, 28);
        body.member(self.follower);
        body.member(self.leader);
        body.u32(self.credit);
        body.done()
    }

    /// Decodes a hello.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let mut fields = Fields::of_kind(body, HELLO)?;
        let hello = Self {
            follower: fields.member()?,
            leader: fields.member()?,
            credit: fields.u32()?,
        };
        fields.end(hello)
    }
}

// === impl FollowerSays ===

impl FollowerSays {
    /// Encodes the message.
    ///
    /// # Panics
    /// Panics if there are more than [`SEGMENTS_MAX`] segments.
    pub fn encode(&self) -> Bytes {
        let mut body;
        match self {
            Self::Follow(follows) => {
                body = Body::new(FOLLOW, 4 + follows.len() * (FOLLOW_BYTES + 8));
                body.list(follows, |body, follow| {
                    body.partition(follow.partition);
                    body.segment(follow.segment);
                    body.epoch(follow.epoch);
                    body.offset(follow.leo);
                    body.offset(follow.log_end);
                });
            }
            Self::Unfollow(segments) => {
                body = Body::new(UNFOLLOW, 4 + segments.len() * SEGMENT_BYTES);
                body.list(segments, |body, segment| body.segment(*segment));
            }
            Self::Ack { credit, acks } => {
                body = Body::new(ACK, 8 + acks.len() * (SEGMENT_BYTES + 8));
                body.u32(*credit);
                body.list(acks, |body, ack| {
                    body.segment(ack.segment);
                    body.offset(ack.leo);
                });
            }
            Self::Want(wants) => {
                body = Body::new(WANT, 4 + wants.len() * FOLLOW_BYTES);
                body.list(wants, |body, want| {
                    body.partition(want.partition);
                    body.segment(want.segment);
                    body.epoch(want.epoch);
                });
            }
            Self::Readers(readers) => {
                body = Body::new(READERS, 4 + readers.len() * (SEGMENT_BYTES + 1));
                body.list(readers, |body, readers| {
                    body.segment(readers.segment);
                    body.bool(readers.has_readers);
                });
            }
        }
        body.done()
    }

    /// Decodes a message.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut fields, kind) = Fields::of(body)?;
        let says = match kind {
            FOLLOW => Self::Follow(fields.list(FOLLOW_BYTES + 8, |fields| {
                Ok(FollowOf {
                    partition: fields.partition()?,
                    segment: fields.segment()?,
                    epoch: fields.epoch()?,
                    leo: fields.offset()?,
                    log_end: fields.offset()?,
                })
            })?),
            UNFOLLOW => Self::Unfollow(fields.list(SEGMENT_BYTES, Fields::segment)?),
            ACK => Self::Ack {
                credit: fields.u32()?,
                acks: fields.list(SEGMENT_BYTES + 8, |fields| {
                    Ok(AckOf {
                        segment: fields.segment()?,
                        leo: fields.offset()?,
                    })
                })?,
            },
            WANT => Self::Want(fields.list(FOLLOW_BYTES - 8, |fields| {
                Ok(WantOf {
                    partition: fields.partition()?,
                    segment: fields.segment()?,
                    epoch: fields.epoch()?,
                })
            })?),
            READERS => Self::Readers(fields.list(SEGMENT_BYTES + 1, |fields| {
                Ok(ReadersOf {
                    segment: fields.segment()?,
                    has_readers: fields.bool()?,
                })
            })?),
            unknown => return Err(WireError::Kind(unknown)),
        };
        fields.end(says)
    }
}

// === impl LeaderSays ===

impl LeaderSays {
    /// Encodes the message. [`AppendFrame`] assembles batches without copying.
    ///
    /// # Panics
    /// Panics if there are more than [`SEGMENTS_MAX`] segments.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Append(appends) => {
                let mut frame = AppendFrame::new(appends.len());
                for append in appends {
                    let to = (append.segment, append.at, append.high_watermark);
                    frame.push(to, std::slice::from_ref(&append.batches), None);
                }
                frame.done().into_bytes()
            }
            Self::Exposed(exposed) => {
                let mut body = Body::new(EXPOSED, 4 + exposed.len() * (SEGMENT_BYTES + 8));
                body.list(exposed, |body, exposed| {
                    body.segment(exposed.segment);
                    body.offset(exposed.high_watermark);
                });
                body.done()
            }
            Self::Rejected(rejected) => {
                let mut body = Body::new(REFUSED, 4 + rejected.len() * (SEGMENT_BYTES + 9));
                body.list(rejected, |body, rejected| {
                    body.segment(rejected.segment);
                    encode_rejection(body, rejected.why);
                });
                body.done()
            }
            Self::ProducerState(producer_state) => {
                let mut body = Body::new(
                    PRODUCER_STATE,
                    SEGMENT_BYTES + 1 + producer_state.bytes.len(),
                );
                body.segment(producer_state.segment);
                body.bool(producer_state.is_last);
                body.slice(&producer_state.bytes);
                body.done()
            }
        }
    }

    /// Decodes a message. The batches are slices of `body`.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut fields, kind) = Fields::of(body)?;
        let says = match kind {
            APPEND => {
                let heads = fields.list(APPEND_BYTES, |fields| {
                    let segment = fields.segment()?;
                    let at = fields.offset()?;
                    let high_watermark = fields.offset()?;
                    Ok((segment, at, high_watermark, fields.u32()? as usize))
                })?;
                let appends = heads
                    .into_iter()
                    .map(|(segment, at, high_watermark, bytes)| {
                        Ok(AppendOf {
                            segment,
                            at,
                            high_watermark,
                            batches: fields.split(bytes)?,
                        })
                    });
                Self::Append(appends.collect::<Result<_, _>>()?)
            }
            EXPOSED => Self::Exposed(fields.list(SEGMENT_BYTES + 8, |fields| {
                Ok(ExposedOf {
                    segment: fields.segment()?,
                    high_watermark: fields.offset()?,
                })
            })?),
            REFUSED => Self::Rejected(fields.list(SEGMENT_BYTES + 9, |fields| {
                Ok(RejectedOf {
                    segment: fields.segment()?,
                    why: decode_rejection(fields)?,
                })
            })?),
            PRODUCER_STATE => {
                let segment = fields.segment()?;
                let is_last = fields.bool()?;
                let bytes = fields.rest();
                return Ok(Self::ProducerState(ProducerStateOf {
                    segment,
                    is_last,
                    bytes,
                }));
            }
            unknown => return Err(WireError::Kind(unknown)),
        };
        fields.end(says)
    }
}

fn encode_rejection(body: &mut Body, why: FollowRejection) {
    let (code, value) = match why {
        FollowRejection::NotLeading => (1, 0),
        FollowRejection::Epoch(epoch) => (2, i64::from(epoch.0)),
        FollowRejection::NotReplica => (3, 0),
        FollowRejection::StaleIncarnation(followed) => (4, followed.0.cast_signed()),
        FollowRejection::AboveLogEnd(end) => (5, end.0),
    };
    body.u8(code);
    body.u64(value.cast_unsigned());
}

fn decode_rejection(fields: &mut Fields) -> Result<FollowRejection, WireError> {
    let code = fields.u8()?;
    let value = fields.u64()?;
    let senseless = WireError::Value("rejection reason");
    match (code, value) {
        (1, 0) => Ok(FollowRejection::NotLeading),
        (2, epoch) => i32::try_from(epoch.cast_signed())
            .map(|epoch| FollowRejection::Epoch(LeaderEpoch(epoch)))
            .map_err(|_| senseless),
        (3, 0) => Ok(FollowRejection::NotReplica),
        (4, followed) => Ok(FollowRejection::StaleIncarnation(Incarnation(followed))),
        (5, end) => i64::try_from(end)
            .map(|end| FollowRejection::AboveLogEnd(Offset(end)))
            .map_err(|_| senseless),
        _ => Err(senseless),
    }
}

// === impl AppendFrame ===

impl AppendFrame {
    /// Creates a frame for the batches of `count` segments.
    ///
    /// # Panics
    /// Panics if `count` exceeds [`SEGMENTS_MAX`].
    pub fn new(count: usize) -> Self {
        assert!(
            count <= SEGMENTS_MAX,
            "too many segments in one frame: {count}"
        );
        let mut body = Body::new(APPEND, 4 + count * APPEND_BYTES);
        body.length(count);
        Self {
            body,
            runs: Vec::with_capacity(count),
            left: count,
        }
    }

    /// Adds the batches of a segment. `to` holds the segment, the first offset and the high
    /// watermark. `stored` is the file position of the first batch in the page cache, which the
    /// other batches follow.
    ///
    /// # Panics
    /// Panics if the batches exceed [`BATCHES_BYTES_MAX`], or if the frame already has all its
    /// segments.
    pub fn push(
        &mut self,
        to: (SegmentId, Offset, Offset),
        runs: &[Bytes],
        mut stored: Option<FilePosition>,
    ) {
        let bytes: usize = runs.iter().map(Bytes::len).sum();
        assert!(
            bytes <= BATCHES_BYTES_MAX,
            "batches of {bytes} bytes exceed the maximum frame size"
        );
        self.left = self
            .left
            .checked_sub(1)
            .expect("a frame holds exactly its declared number of segments");
        let (segment, at, high_watermark) = to;
        self.body.segment(segment);
        self.body.offset(at);
        self.body.offset(high_watermark);
        self.body.length(bytes);
        for run in runs {
            self.runs.push((run.clone(), stored.clone()));
            if let Some(stored) = &mut stored {
                stored.offset += run.len() as u64;
            }
        }
    }

    /// Returns the message to send.
    ///
    /// # Panics
    /// Panics if fewer segments were added than announced.
    pub fn done(self) -> Message {
        assert_eq!(
            self.left, 0,
            "a frame holds exactly its declared number of segments"
        );
        let mut message = Message::from(self.body.done());
        for (run, stored) in self.runs {
            message.push_checked(run, stored);
        }
        message
    }
}
