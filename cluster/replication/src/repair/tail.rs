//! CopyTail (R24), in which a fenced replica with a short log copies from a replica with a longer
//! one.

use std::{sync::Arc, time::Duration};

use mainstem_record::SegmentId;

use super::{
    Repair, RepairHost, RepairInner,
    ask::AskError,
    producer_state::{self, FetchError},
};
use crate::wire::{Asked, CopyAnswer, CopyOrder, CopyQuestion, FRAME_BYTES, Fenced, Unfenced};

/// The time that the answer to an order waits for the copy. The next order continues where this one
/// stopped.
const WAIT: Duration = Duration::from_secs(3);

/// A guard for the exclusive right to fetch data of a segment: the tail, the producer state at the
/// base, or the whole segment.
pub(super) struct FetchGuard<'a, H> {
    inner: &'a RepairInner<H>,
    segment: SegmentId,
}

impl<H: RepairHost> Repair<H> {
    /// Copies tails, and returns this node's resulting fence answer for each of `orders`. Every
    /// segment must be fenced both here and at the source. With `flush=always`, the reported
    /// records are synced.
    pub(crate) async fn copy_tails(&self, orders: &[CopyOrder]) -> Vec<Fenced> {
        let tasks: Vec<_> = orders
            .iter()
            .map(|order| {
                let inner = self.inner.clone();
                let order = *order;
                let copy = async move { copy_tail(&inner, order).await };
                self.inner.env.start("copy tail", copy)
            })
            .collect();
        let mut answers = Vec::with_capacity(orders.len());
        for (task, order) in tasks.into_iter().zip(orders) {
            // A task is dropped only when the runtime stops, and then no caller needs the result.
            let outcome = task.await.unwrap_or(Err(Unfenced::NotYet));
            answers.push(Fenced {
                segment: order.segment,
                outcome,
            });
        }
        answers
    }
}

async fn copy_tail<H: RepairHost>(
    inner: &Arc<RepairInner<H>>,
    order: CopyOrder,
) -> Result<crate::machine::FenceAnswer, Unfenced> {
    let CopyOrder {
        partition, segment, ..
    } = order;
    let answer = || inner.host.answer(partition, segment);
    if answer().is_none() {
        return Err(Unfenced::NotYet);
    }
    if let Some(_fetch_guard) = FetchGuard::take(inner, segment) {
        let copying = inner.env.timeout(WAIT, copy(inner, order));
        match copying.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::info!(
                    partition = %inner.host.image().partition_name(partition),
                    %segment, from = %order.from, %error,
                    "failed to copy log tail"
                );
            }
            Err(_) => {
                tracing::debug!(
                    partition = %inner.host.image().partition_name(partition), %segment,
                    "log tail copy timed out; it resumes with the next request"
                )
            }
        }
    }
    answer().ok_or(Unfenced::NotYet)
}

/// The reason why a tail was not copied completely.
#[derive(Debug, thiserror::Error)]
enum NotCopied {
    #[error("the partition is not open")]
    NotOpen,
    #[error(transparent)]
    Ask(#[from] AskError),
    #[error(transparent)]
    NotAppended(#[from] crate::host::NotAppended),
    #[error(transparent)]
    Append(#[from] mainstem_log::AppendError),
    #[error(transparent)]
    ProducerState(#[from] FetchError),
}

async fn copy<H: RepairHost>(inner: &RepairInner<H>, order: CopyOrder) -> Result<(), NotCopied> {
    let CopyOrder {
        partition,
        segment,
        from,
        ..
    } = order;
    let log = inner.host.log(partition).ok_or(NotCopied::NotOpen)?;
    if log.needs_producer_state() {
        producer_state::fetch_for_tail(inner, from.broker, (partition, segment)).await?;
    }
    loop {
        let at = log.ends().log_end;
        let asked = Asked::Tail {
            from,
            at,
            bytes_max: FRAME_BYTES as u32,
        };
        let question = CopyQuestion {
            partition,
            segment,
            asked,
        };
        let answer = inner.asker.ask(from.broker, question).await?;
        let CopyAnswer::Batches { batches, .. } = answer else {
            return Err(AskError::Other.into());
        };
        if batches.is_empty() {
            return Ok(());
        }
        let bytes = batches.len() as u64;
        let copied = inner.host.copied(partition, segment, at, batches).await?;
        // The ticket completes when the batches are written, or synced with `flush=always`.
        copied.await?;
        inner.metrics.tail_bytes.inc_by(bytes);
    }
}

// === impl FetchGuard ===

impl<'a, H> FetchGuard<'a, H> {
    /// Acquires the guard, or returns `None` if a fetch for the segment is already in flight.
    pub(super) fn take(inner: &'a RepairInner<H>, segment: SegmentId) -> Option<Self> {
        let is_free = inner.fetching.lock().insert(segment);
        // A guard that is built and dropped would release the segment of the fetch in flight.
        is_free.then(|| Self { inner, segment })
    }
}

impl<H> Drop for FetchGuard<'_, H> {
    fn drop(&mut self) {
        self.inner.fetching.lock().remove(&self.segment);
    }
}
