//! Serves the copy requests and the remote reads of other nodes.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use mainstem_log::{CHUNK_BYTES, Partition, Read, ReadError, SegmentInfo};
use mainstem_peers::{Handler, PeerIdentity, Rejection};
use mainstem_record::{BrokerId, Member, Offset, SegmentId};
use parking_lot::Mutex;

use super::{Repair, RepairHost, RepairInner};
use crate::{
    throttle::Throttle,
    window::Window,
    wire::{Asked, CopyAnswer, CopyQuestion, FRAME_BYTES},
};

/// The size of each part of a value that is sent in parts.
const PART_BYTES: usize = 8 << 20;

/// The rejection code for a malformed body.
pub(super) const MALFORMED_BODY: u16 = 1;
/// The rejection code for data that this broker does not have at present.
pub(super) const NOT_HERE: u16 = 2;
/// The rejection code for data that is corrupt here, or for a disk error.
pub(super) const DAMAGED: u16 = 3;
/// The rejection code for a compacted segment that this broker failed to copy.
const NOT_COPIED: u16 = 4;

/// Serves [`mainstem_peers::Service::COPY`].
pub(super) struct CopyService<H> {
    env: Env,
    host: H,
    throttle: Throttle,
    copies: Weak<RepairInner<H>>,
    /// The memory of the answers to each node.
    windows: Mutex<BTreeMap<BrokerId, Arc<Window>>>,
}

// === impl CopyService ===

impl<H: RepairHost> CopyService<H> {
    pub(super) fn new(
        env: &Env,
        host: H,
        throttle: Throttle,
        copies: Weak<RepairInner<H>>,
    ) -> Self {
        Self {
            env: env.clone(),
            host,
            throttle,
            copies,
            windows: Mutex::default(),
        }
    }

    /// Answers a call within the caller's window.
    async fn serve(&self, from: BrokerId, body: Bytes) -> Result<Bytes, Rejection> {
        let question = CopyQuestion::decode(body).map_err(|error| Rejection {
            code: MALFORMED_BODY,
            text: error.to_string(),
        })?;
        let window = self.window_of(from);
        // A seal waits for tails and producer state, so those never wait for room.
        let _reserved = match question.asked {
            Asked::Chunk { .. } | Asked::ChunkSlice { .. } => {
                Some(window.reserve(CHUNK_BYTES as usize).await)
            }
            Asked::Batches { bytes_max, .. } => Some(window.reserve(bounded(bytes_max)).await),
            _ => None,
        };
        let answer = self.answer(from, question).await?;
        Ok(window.charge(answer.len()).attach(answer))
    }

    fn window_of(&self, node: BrokerId) -> Arc<Window> {
        let mut windows = self.windows.lock();
        // The windows that nobody uses are dropped, because gateways come and go.
        windows.retain(|_, window| Arc::strong_count(window) > 1);
        Arc::clone(
            windows
                .entry(node)
                .or_insert_with(|| Window::new(&self.env)),
        )
    }

    async fn answer(&self, from: BrokerId, question: CopyQuestion) -> Result<Bytes, Rejection> {
        let CopyQuestion {
            partition, segment, ..
        } = question;
        let log = self.host.log(partition).ok_or_else(not_here)?;
        if let Some(inner) = self.copies.upgrade()
            && let Some(answer) = Box::pin(inner.answer_from_remnant(question)).await
        {
            return Ok(answer.encode());
        }

        match question.asked {
            Asked::Tail {
                from,
                at,
                bytes_max,
            } => self.tail(&question, &log, from, at, bytes_max).await,
            Asked::ProducerState { position } => {
                let memory = log.producer_state(segment).await;
                part(&memory.map_err(|_| not_here())?, position)
            }
            Asked::Facts { position } => {
                let facts = log.copy_facts(segment).await;
                part(&facts.map_err(unread)?, position)
            }
            Asked::Chunk { number } => {
                let chunk = log.read_chunk(segment, number).await.map_err(unread)?;
                self.throttle.take(chunk.len()).await;
                Ok(CopyAnswer::Chunk(chunk).encode())
            }
            Asked::ChunkSlice {
                number,
                position,
                bytes_max,
            } => {
                let chunk = log.read_chunk(segment, number).await.map_err(unread)?;
                let mut slice = chunk.slice(chunk.len().min(position as usize)..);
                slice.truncate(bytes_max as usize);
                self.throttle.take(slice.len()).await;
                Ok(CopyAnswer::Chunk(slice).encode())
            }
            Asked::Batches { from, bytes_max } => {
                let info = self.segment(&question, &log)?;
                let end = info.end.filter(|end| info.base <= from && from < *end);
                let read = Read {
                    from,
                    bytes_max: bounded(bytes_max),
                    at_least_one_batch: true,
                    end: end.ok_or_else(not_here)?,
                };
                match log.read_with_aborted(read).await {
                    Ok(chunk) => Ok(CopyAnswer::encode_chunk(&chunk)),
                    Err(error) => {
                        let end = Box::pin(self.corrupt_until(&log, segment, read)).await;
                        let answer = end.map(|end| CopyAnswer::Corrupt { end }.encode());
                        answer.ok_or_else(|| unread(error))
                    }
                }
            }
            Asked::Time { from, sought } => {
                let found = log.find_in_segment(segment, from, sought).await;
                Ok(CopyAnswer::Found(found.map_err(unread)?).encode())
            }
            Asked::Stage(order) => {
                let inner = self.copies.upgrade().ok_or_else(not_here)?;
                if order.by.broker != from {
                    return Err(not_here());
                }

                let repair = Repair { inner };
                match repair.stage(partition, segment, order) {
                    Ok(staged) => Ok(CopyAnswer::Staged(staged).encode()),
                    Err(error) => Err(Rejection {
                        code: NOT_COPIED,
                        text: error.to_string(),
                    }),
                }
            }
            Asked::Verify => {
                Box::pin(log.verify_copy(segment)).await.map_err(unread)?;
                Ok(CopyAnswer::Staged(Some(self.host.me())).encode())
            }
            Asked::Forget => {
                let inner = self.copies.upgrade().ok_or_else(not_here)?;
                inner.forget_staged(segment, from).await;
                Ok(CopyAnswer::Staged(None).encode())
            }
        }
    }

    /// Returns the end of the corrupt batches of a failed read, if the reader may treat them as
    /// lost on this broker. The batches are read again, because only the index may be corrupt.
    async fn corrupt_until(
        &self,
        log: &Partition,
        segment: SegmentId,
        read: Read,
    ) -> Option<Offset> {
        let Err(ReadError::Damaged { end, .. }) = log.read(read).await else {
            return None;
        };
        let is_final = !self.copies.upgrade()?.awaits_rebuild(log.id(), segment);
        is_final.then_some(end)
    }

    /// Serves the tail of a segment. Both brokers have answered a fence (R24).
    async fn tail(
        &self,
        question: &CopyQuestion,
        log: &Partition,
        from: Member,
        at: Offset,
        bytes_max: u32,
    ) -> Result<Bytes, Rejection> {
        let partition = question.partition;
        let segment = question.segment;
        if from != self.host.me() {
            return Err(not_here());
        }
        let answer = self.host.answer(partition, segment).ok_or_else(not_here)?;
        let info = self.segment(question, log)?;
        if at < info.base {
            return Err(not_here());
        }
        if at >= answer.leo {
            return Ok(CopyAnswer::encode_batches::<Bytes>(answer.leo, &[]));
        }
        let chunk = log.read_tail(at, bounded(bytes_max)).await;
        Ok(CopyAnswer::encode_batches(
            answer.leo,
            &chunk.map_err(unread)?.batches,
        ))
    }

    fn segment(&self, question: &CopyQuestion, log: &Partition) -> Result<SegmentInfo, Rejection> {
        log.segments()
            .into_iter()
            .find(|info| info.id == question.segment && info.held)
            .ok_or_else(not_here)
    }
}

impl<H: RepairHost> Handler for CopyService<H> {
    fn call<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        Box::pin(self.serve(from.node, body))
    }
}

pub(super) fn bounded(bytes_max: u32) -> usize {
    usize::try_from(bytes_max).map_or(FRAME_BYTES, |max| max.min(FRAME_BYTES))
}

fn part(whole: &Bytes, position: u64) -> Result<Bytes, Rejection> {
    let begin = usize::try_from(position).unwrap_or(usize::MAX);
    if begin > whole.len() {
        return Err(not_here());
    }
    let end = whole.len().min(begin.saturating_add(PART_BYTES));
    let answer = CopyAnswer::Part {
        total: whole.len() as u64,
        bytes: whole.slice(begin..end),
    };
    Ok(answer.encode())
}

fn not_here() -> Rejection {
    Rejection {
        code: NOT_HERE,
        text: "requested data is not available on this broker".to_owned(),
    }
}

fn unread(error: ReadError) -> Rejection {
    let code = match error {
        ReadError::Damaged { .. } | ReadError::Io(_) => DAMAGED,
        ReadError::NotHeld { .. } | ReadError::OutOfRange { .. } | ReadError::Removed => NOT_HERE,
    };
    Rejection {
        code,
        text: error.to_string(),
    }
}
