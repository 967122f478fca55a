//! CopyTail (R24), in which a fenced replica with a short log copies from a replica with a longer
//! one.

use std::time::Duration;

use mainstem_record::SegmentId;
use tokio::sync::mpsc;

use super::{
    Repair, RepairHost, RepairInner,
    ask::AskError,
    producer_state::{self, FetchError},
};
use crate::{
    window,
    wire::{Asked, CopyAnswer, CopyOrder, CopyQuestion, FRAME_BYTES, Fenced, Unfenced},
};

/// The time that the answer to an order waits for the copy, and the timeout of one request. A copy
/// continues after the answer, because one batch may need longer on a thin line.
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
        let inner = &self.inner;
        let answer = |order: &CopyOrder| inner.host.answer(order.partition, order.segment);
        let (running, mut ended) = mpsc::channel::<()>(1);
        for &order in orders.iter().filter(|order| answer(order).is_some()) {
            let inner = inner.clone();
            let running = running.clone();
            self.spawn("copy tail", async move {
                copy_tail(&inner, order).await;
                drop(running);
            });
        }
        drop(running);
        // After a timeout, the answers report what is copied so far.
        let _ = inner.env.timeout(WAIT, ended.recv()).await;
        let fenced = |order: &CopyOrder| Fenced {
            segment: order.segment,
            outcome: answer(order).ok_or(Unfenced::NotYet),
        };
        orders.iter().map(fenced).collect()
    }
}

/// Copies a tail, unless the copy of an earlier order is still in flight.
async fn copy_tail<H: RepairHost>(inner: &RepairInner<H>, order: CopyOrder) {
    if let Some(_fetch_guard) = FetchGuard::take(inner, order.segment)
        && let Err(error) = copy(inner, order).await
    {
        tracing::info!(
            partition = %inner.host.image().partition_name(order.partition),
            segment = %order.segment, from = %order.from, %error,
            "failed to copy log tail"
        );
    }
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
        let answer = inner.asker.ask_within(from.broker, question, WAIT).await?;
        let CopyAnswer::Batches { batches, .. } = answer else {
            return Err(AskError::Other.into());
        };
        if batches.is_empty() {
            return Ok(());
        }

        let mut memory = window::lease(&inner.env);
        memory.set(batches.len());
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
