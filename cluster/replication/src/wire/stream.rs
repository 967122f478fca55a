//! The messages of a replication stream, which carries many segments in one order between one
//! leader and one follower.

use bytes::Bytes;
use mainstem_env::FilePosition;
use mainstem_peers::{
    Message,
    codec::{Decode, Encode, Input, Output},
    layout,
};
use mainstem_record::{Incarnation, LeaderEpoch, Member, Offset, PartitionId, SegmentId};

use super::{
    BATCHES_BYTES_MAX, SEGMENTS_MAX, WireError,
    fields::{Reader, Rest, Writer, messages},
};
use crate::machine::leader::FollowRejection;

const HELLO: u8 = 1;
const APPEND: u8 = 6;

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
    /// Reports the segments that have gained or lost their readers at the follower.
    Readers(Vec<ReadersOf>),
    /// Answers the oldest unanswered [`LeaderSays::Slice`].
    SliceReceived,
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
    /// The next bytes of an encoded [`Self::Append`], which counts as received with its last slice.
    /// Other messages may come between the slices. An empty slice only asks for an answer.
    Slice { is_last: bool, bytes: Bytes },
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
    /// The headers of the appends that were added.
    body: Writer,
    runs: Vec<(Bytes, Option<FilePosition>)>,
    /// The number of segments that are still to be added.
    left: usize,
}

/// The header of an [`AppendOf`]. The headers of all appends in a frame precede the batches.
struct AppendHeader {
    segment: SegmentId,
    at: Offset,
    high_watermark: Offset,
    batches_bytes: u32,
}

/// The encoding of the appends of a frame.
struct Appends;

messages!(FollowerHello = HELLO, FollowerSays, LeaderSays);

layout! {
    struct FollowerHello { follower, leader, credit }
    enum FollowerSays {
        2 => Follow(follows),
        3 => Unfollow(segments),
        4 => Ack { credit, acks },
        5 => Want(wants),
        10 => Readers(readers),
        17 => SliceReceived,
    } else kind => WireError::Kind(kind);
    struct FollowOf { partition, segment, epoch, leo, log_end }
    struct AckOf { segment, leo }
    struct WantOf { partition, segment, epoch }
    struct ReadersOf { segment, has_readers }
    enum LeaderSays {
        APPEND => Append(appends) as [appends with Appends],
        7 => Exposed(exposed),
        8 => Rejected(rejected),
        9 => ProducerState(part),
        16 => Slice { is_last, bytes } as [is_last, bytes with Rest],
    } else kind => WireError::Kind(kind);
    struct AppendHeader { segment, at, high_watermark, batches_bytes }
    struct ExposedOf { segment, high_watermark }
    struct RejectedOf { segment, why }
    struct ProducerStateOf { segment, is_last, bytes with Rest }
}

impl AppendHeader {
    fn new(segment: SegmentId, at: Offset, high_watermark: Offset, bytes: usize) -> Self {
        assert!(
            bytes <= BATCHES_BYTES_MAX,
            "batches of {bytes} bytes exceed the maximum frame size"
        );
        Self {
            segment,
            at,
            high_watermark,
            batches_bytes: bytes as u32,
        }
    }
}

impl Appends {
    /// Copies the batches, unlike [`AppendFrame`].
    fn write(appends: &[AppendOf], writer: &mut Writer) {
        writer.begin_list(appends);
        for append in appends {
            let bytes = append.batches.len();
            writer.put(&AppendHeader::new(
                append.segment,
                append.at,
                append.high_watermark,
                bytes,
            ));
        }
        for append in appends {
            writer.put_raw(&append.batches);
        }
    }

    fn read(reader: &mut Reader<'_>) -> Option<Vec<AppendOf>> {
        let headers: Vec<AppendHeader> = reader.get()?;
        let appends = headers.into_iter().map(|header| {
            Some(AppendOf {
                segment: header.segment,
                at: header.at,
                high_watermark: header.high_watermark,
                batches: reader.slice(header.batches_bytes as usize)?,
            })
        });
        appends.collect()
    }
}

/// Every rejection is a code and a 64-bit value.
impl Encode<Writer> for FollowRejection {
    fn encode_to(&self, writer: &mut Writer) {
        writer.put::<(u8, i64)>(&match *self {
            Self::NotLeading => (1, 0),
            Self::Epoch(epoch) => (2, i64::from(epoch.0)),
            Self::NotReplica => (3, 0),
            Self::StaleIncarnation(followed) => (4, followed.0.cast_signed()),
            Self::AboveLogEnd(end) => (5, end.0),
        });
    }
}

impl Decode<Reader<'_>> for FollowRejection {
    const BYTES_MIN: usize = size_of::<u8>() + size_of::<i64>();

    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        let rejection = match reader.get::<(u8, i64)>()? {
            (1, 0) => Some(Self::NotLeading),
            (2, epoch) => i32::try_from(epoch).ok().map(LeaderEpoch).map(Self::Epoch),
            (3, 0) => Some(Self::NotReplica),
            (4, followed) => Some(Self::StaleIncarnation(Incarnation(
                followed.cast_unsigned(),
            ))),
            (5, end @ 0..) => Some(Self::AboveLogEnd(Offset(end))),
            _ => None,
        };
        rejection.or_else(|| reader.invalid("rejection reason"))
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
        let mut body = Writer::new();
        body.put(&APPEND).length(count);
        body.reserve(count * AppendHeader::BYTES_MIN);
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
        let (segment, at, high_watermark) = to;
        let bytes = runs.iter().map(Bytes::len).sum();
        self.body
            .put(&AppendHeader::new(segment, at, high_watermark, bytes));
        self.left = self
            .left
            .checked_sub(1)
            .expect("a frame holds exactly its declared number of segments");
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
        let mut message = Message::from(self.body.finish());
        for (run, stored) in self.runs {
            message.push_checked(run, stored);
        }
        message
    }
}
