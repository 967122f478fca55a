//! The controller's requests in an unplanned seal, and the brokers' answers (R21 to R27).

use bytes::Bytes;
use mainstem_record::{Member, Offset, PartitionId, SegmentId, TimestampMs};

use super::{
    WireError,
    fields::{Body, Fields},
};
use crate::machine::FenceAnswer;

const FENCE: u8 = 1;
const COPY_TAIL: u8 = 2;
const DIGEST_AT: u8 = 3;
const FENCED: u8 = 4;
const DIGESTS: u8 = 5;

const SEGMENT_BYTES: usize = 16;
const PARTITION_BYTES: usize = 20;
const MEMBER_BYTES: usize = 12;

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
    /// The digest, as in [`mainstem_log::SealInfo`].
    pub digest: u128,
}

// === impl SealQuestion ===

impl SealQuestion {
    /// Encodes the request.
    ///
    /// # Panics
    /// Panics if there are more than [`super::SEGMENTS_MAX`] segments.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Fence { image, orders } => {
                let mut body = Body::new(FENCE, 12 + orders.len() * (PARTITION_BYTES + 20));
                body.u64(*image);
                body.list(orders, |body, order| {
                    body.partition(order.partition);
                    body.segment(order.segment);
                    body.u32(order.version);
                });
                body.done()
            }
            Self::CopyTail(orders) => {
                let mut body = Body::new(COPY_TAIL, 4 + orders.len() * 56);
                body.list(orders, |body, order| {
                    body.partition(order.partition);
                    body.segment(order.segment);
                    body.member(order.from);
                    body.offset(order.at);
                });
                body.done()
            }
            Self::DigestAt(questions) => {
                let mut body = Body::new(DIGEST_AT, 4 + questions.len() * 44);
                body.list(questions, |body, question| {
                    body.partition(question.partition);
                    body.segment(question.segment);
                    body.offset(question.end);
                });
                body.done()
            }
        }
    }

    /// Decodes a request.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut fields, kind) = Fields::of(body)?;
        let bytes_min = PARTITION_BYTES + SEGMENT_BYTES;
        let question = match kind {
            FENCE => Self::Fence {
                image: fields.u64()?,
                orders: fields.list(bytes_min + 4, |fields| {
                    Ok(FenceOrder {
                        partition: fields.partition()?,
                        segment: fields.segment()?,
                        version: fields.u32()?,
                    })
                })?,
            },
            COPY_TAIL => Self::CopyTail(fields.list(bytes_min + MEMBER_BYTES + 8, |fields| {
                Ok(CopyOrder {
                    partition: fields.partition()?,
                    segment: fields.segment()?,
                    from: fields.member()?,
                    at: fields.offset()?,
                })
            })?),
            DIGEST_AT => Self::DigestAt(fields.list(bytes_min + 8, |fields| {
                Ok(DigestQuestion {
                    partition: fields.partition()?,
                    segment: fields.segment()?,
                    end: fields.offset()?,
                })
            })?),
            unknown => return Err(WireError::Kind(unknown)),
        };
        fields.end(question)
    }
}

// === impl SealAnswer ===

impl SealAnswer {
    /// Encodes the answer.
    ///
    /// # Panics
    /// Panics if there are more than [`super::SEGMENTS_MAX`] segments.
    pub fn encode(&self) -> Bytes {
        match self {
            Self::Fenced { member, answers } => {
                let mut body = Body::new(FENCED, 16 + answers.len() * 37);
                body.member(*member);
                body.list(answers, |body, answer| answer.encode(body));
                body.done()
            }
            Self::Digests { member, answers } => {
                let mut body = Body::new(DIGESTS, 16 + answers.len() * 56);
                body.member(*member);
                body.list(answers, |body, answer| answer.encode(body));
                body.done()
            }
        }
    }

    /// Decodes an answer.
    ///
    /// # Errors
    /// [`WireError`].
    pub fn decode(body: Bytes) -> Result<Self, WireError> {
        let (mut fields, kind) = Fields::of(body)?;
        let answer = match kind {
            FENCED => {
                let member = fields.member()?;
                let answers =
                    fields.list(SEGMENT_BYTES + 1, |fields| Fenced::decode(fields, member))?;
                Self::Fenced { member, answers }
            }
            DIGESTS => Self::Digests {
                member: fields.member()?,
                answers: fields.list(SEGMENT_BYTES + 40, DigestOf::decode)?,
            },
            unknown => return Err(WireError::Kind(unknown)),
        };
        fields.end(answer)
    }
}

// === impl Fenced ===

impl Fenced {
    fn encode(&self, body: &mut Body) {
        body.segment(self.segment);
        body.u8(match &self.outcome {
            Ok(_) => 0,
            Err(Unfenced::NotYet) => 1,
            Err(Unfenced::Sealed) => 2,
            Err(Unfenced::NotHeld) => 3,
            Err(Unfenced::Failed) => 4,
        });
        if let Ok(answer) = &self.outcome {
            body.u32(answer.version);
            body.offset(answer.certificate);
            body.offset(answer.leo);
        }
    }

    fn decode(fields: &mut Fields, member: Member) -> Result<Self, WireError> {
        let segment = fields.segment()?;
        let outcome = match fields.u8()? {
            0 => Ok(FenceAnswer {
                segment,
                member,
                version: fields.u32()?,
                certificate: fields.offset()?,
                leo: fields.offset()?,
            }),
            1 => Err(Unfenced::NotYet),
            2 => Err(Unfenced::Sealed),
            3 => Err(Unfenced::NotHeld),
            4 => Err(Unfenced::Failed),
            _ => return Err(WireError::Value("fence result")),
        };
        Ok(Self { segment, outcome })
    }
}

// === impl DigestOf ===

impl DigestOf {
    fn encode(&self, body: &mut Body) {
        body.segment(self.segment);
        body.offset(self.end);
        body.u64(self.bytes);
        body.timestamp(self.max_timestamp);
        body.u128(self.digest);
    }

    fn decode(fields: &mut Fields) -> Result<Self, WireError> {
        Ok(Self {
            segment: fields.segment()?,
            end: fields.offset()?,
            bytes: fields.u64()?,
            max_timestamp: fields.timestamp()?,
            digest: fields.u128()?,
        })
    }
}
