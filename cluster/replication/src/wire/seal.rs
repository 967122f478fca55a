//! The controller's requests in an unplanned seal, and the brokers' answers (R21 to R27).

use bytes::Bytes;
use mainstem_peers::{
    codec::{Decode, DecodeVariant, Encode, Input, Output},
    layout,
};
use mainstem_record::{Member, Offset, PartitionId, SegmentId, TimestampMs};

use super::{
    WireError,
    fields::{Reader, Writer, messages},
};
use crate::machine::FenceAnswer;

const FENCED: u8 = 4;
const DIGESTS: u8 = 5;
/// Like [`DIGESTS`], with [`DigestOf::stored_ms`] after each digest.
const DATED_DIGESTS: u8 = 16;

/// The tag of a fenced segment, which no [`Unfenced`] has.
const IS_FENCED: u8 = 0;

/// A controller's request to one broker, about many segments at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SealQuestion {
    /// Stop leading, appending and acknowledging (R22). Answered by [`SealAnswer::Fenced`].
    Fence {
        /// The image version that the broker must reach before it answers.
        image: u64,
        orders: Vec<FenceOrder>,
    },
    /// Copy tails from other fenced replicas (R24). Answered by [`SealAnswer::Fenced`].
    CopyTail(Vec<CopyOrder>),
    /// Report the digests of segments up to the given ends. Answered by [`SealAnswer::Digests`].
    DigestAt(Vec<DigestQuestion>),
}

/// An order to fence one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FenceOrder {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The minimum version of the segment's `Sealing` record.
    pub version: u32,
}

/// An order to copy the tail of one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyOrder {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The fenced broker incarnation to copy from.
    pub from: Member,
    /// The first offset to copy, which is the copier's last reported log end.
    pub at: Offset,
}

/// A request for the digest of a segment up to `end`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestQuestion {
    pub partition: PartitionId,
    pub segment: SegmentId,
    /// The offset after the last record that counts.
    pub end: Offset,
}

/// The answer to a [`SealQuestion`]. A segment that is missing from the answer has no result yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SealAnswer {
    /// The answer to Fence and CopyTail.
    Fenced {
        /// The broker incarnation that answers.
        member: Member,
        answers: Vec<Fenced>,
    },
    /// The answer to DigestAt.
    Digests {
        /// The broker incarnation that answers.
        member: Member,
        answers: Vec<DigestOf>,
    },
}

/// The result of fencing one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fenced {
    pub segment: SegmentId,
    /// The fence answer, or the reason why there is none.
    pub outcome: Result<FenceAnswer, Unfenced>,
}

/// The reason why a segment is not fenced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unfenced {
    /// The broker is waiting for an image, or is opening, syncing or copying the log. The
    /// controller should ask again.
    #[error("not ready yet")]
    NotYet,
    #[error("segment is already sealed")]
    Sealed,
    /// This broker holds no replica of the segment, and is not meant to hold one.
    #[error("broker is not a replica of the segment")]
    NotHeld,
    /// The log of the partition has failed here.
    #[error("partition log has failed")]
    Failed,
}

/// The digest, size and highest timestamp of a segment up to an end offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestOf {
    pub segment: SegmentId,
    /// The offset after the last record that counts.
    pub end: Offset,
    /// The size of the segment's file up to `end`.
    pub bytes: u64,
    /// The highest timestamp of the batches up to `end`, or [`TimestampMs::NONE`] if there is none.
    pub max_timestamp: TimestampMs,
    /// The time of the replica's last write to the segment.
    pub stored_ms: Option<i64>,
    /// The digest, as in [`mainstem_log::SealInfo`].
    pub digest: u128,
}

messages!(SealQuestion, SealAnswer);

layout! {
    enum SealQuestion {
        1 => Fence { image, orders },
        2 => CopyTail(orders),
        3 => DigestAt(questions),
    } else kind => WireError::Kind(kind);
    struct FenceOrder { partition, segment, version }
    struct CopyOrder { partition, segment, from, at }
    struct DigestQuestion { partition, segment, end }
    enum Unfenced {
        1 => NotYet,
        2 => Sealed,
        3 => NotHeld,
        4 => Failed,
    } else _ => WireError::Value("fence result");
}

// === impl SealAnswer ===

impl Encode<Writer> for SealAnswer {
    fn encode_to(&self, writer: &mut Writer) {
        match self {
            Self::Fenced { member, answers } => writer.put(&FENCED).put(member).put(answers),
            Self::Digests { member, answers } => {
                if answers.iter().any(|answer| answer.stored_ms.is_some()) {
                    let dated = answers.iter().map(|answer| (answer, answer.stored_ms));
                    let dated: Vec<_> = dated.collect();
                    writer.put(&DATED_DIGESTS).put(member).put(&dated)
                } else {
                    writer.put(&DIGESTS).put(member).put(answers)
                }
            }
        };
    }
}

impl Decode<Reader<'_>> for SealAnswer {
    fn decode_from(reader: &mut Reader<'_>) -> Option<Self> {
        match reader.get::<u8>()? {
            FENCED => {
                let member = reader.get()?;
                let bytes_min = size_of::<SegmentId>() + 1;
                let answers = reader.list(bytes_min, |reader| Fenced::read(reader, member))?;
                Some(Self::Fenced { member, answers })
            }
            kind @ (DIGESTS | DATED_DIGESTS) => {
                let member = reader.get()?;
                let is_dated = kind == DATED_DIGESTS;
                let answers = reader.list(DigestOf::BYTES_MIN, |reader| {
                    DigestOf::read(reader, is_dated)
                })?;
                Some(Self::Digests { member, answers })
            }
            kind => reader.fail(WireError::Kind(kind)),
        }
    }
}

// === impl DigestOf ===

/// Writes the fields that both kinds of the answer have.
impl Encode<Writer> for DigestOf {
    fn encode_to(&self, writer: &mut Writer) {
        writer.put(&self.segment).put(&self.end).put(&self.bytes);
        writer.put(&self.max_timestamp).put(&self.digest);
    }
}

impl DigestOf {
    const BYTES_MIN: usize = size_of::<SegmentId>() + 3 * size_of::<u64>() + size_of::<u128>();

    fn read(reader: &mut Reader<'_>, is_dated: bool) -> Option<Self> {
        Some(Self {
            segment: reader.get()?,
            end: reader.get()?,
            bytes: reader.get()?,
            max_timestamp: reader.get()?,
            digest: reader.get()?,
            stored_ms: if is_dated { reader.get()? } else { None },
        })
    }
}

// === impl Fenced ===

impl Encode<Writer> for Fenced {
    fn encode_to(&self, writer: &mut Writer) {
        writer.put(&self.segment);
        match &self.outcome {
            Ok(answer) => {
                writer.put(&IS_FENCED).put(&answer.version);
                writer.put(&answer.certificate).put(&answer.leo)
            }
            Err(reason) => writer.put(reason),
        };
    }
}

impl Fenced {
    /// Reads one result of `member`, which the body names only once.
    fn read(reader: &mut Reader<'_>, member: Member) -> Option<Self> {
        let segment = reader.get()?;
        let outcome = match reader.get::<u8>()? {
            IS_FENCED => Ok(FenceAnswer {
                segment,
                member,
                version: reader.get()?,
                certificate: reader.get()?,
                leo: reader.get()?,
            }),
            tag => Err(Unfenced::decode_variant(tag, reader)?),
        };
        Some(Self { segment, outcome })
    }
}
