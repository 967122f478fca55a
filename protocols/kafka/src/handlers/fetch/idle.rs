//! The wait of a fetch that finds nothing new in the partitions that the connection has kept.
//!
//! Most fetches of most consumers are idle for their whole wait. So until something happens, a
//! fetch holds only three offsets for each partition, and no [`Reading`](super::reading::Reading).

use mainstem_broker_kafka::{Isolation, charge_work};
use mainstem_record::{LeaderEpoch, Offset};

use super::{
    ReadCheck,
    poll::{CHARGE_BYTES, Limits, PARTITIONS_PER_CHARGE},
};
use crate::{
    context::Call,
    fetch::{
        encode::PartitionResponse,
        kept::Sources,
        session::{Checkout, TopicKey},
    },
};

/// The offsets that a response reports for a partition without new records.
struct Marks {
    high_watermark: Offset,
    last_stable_offset: Offset,
    log_start: Offset,
}

/// Waits as an idle fetch. Returns the responses if nothing happened for the whole wait. Returns
/// `None` if the fetch must be read, and `limits` then has the remaining wait.
pub(super) async fn wait(
    call: &Call<'_>,
    limits: &mut Limits,
    checkout: &Checkout,
    check: &mut ReadCheck<'_>,
) -> Option<Vec<(u64, TopicKey, PartitionResponse)>> {
    // A higher minimum needs thresholds, and the replica that serves a rack depends on the offset.
    if limits.wait.is_zero() || limits.bytes_min != 1 || limits.rack.is_some() {
        return None;
    }

    let count = checkout.count();
    let kept = call.kept.take(call.broker(), limits.isolation, count)?;
    let Some(marks) = look(&kept, checkout, check) else {
        call.kept.put_back(kept);
        return None;
    };
    charge_work(count / PARTITIONS_PER_CHARGE * CHARGE_BYTES).await;

    let env = &call.context.env;
    let metrics = &call.context.metrics;
    let began = env.now();
    let notify = kept.notify();
    let parked = metrics.park();
    let is_woken = tokio::select! {
        biased;
        () = call.drain.cancelled() => false,
        () = notify.notified() => true,
        () = env.sleep(limits.wait) => false,
    };
    drop(parked);

    if is_woken {
        metrics.fetch_wakeups.inc();
        limits.wait = limits.wait.saturating_sub(env.now().saturating_sub(began));
        // A wake-up without new records may mean that a partition has lost its leader. The kept
        // lookups are then dropped.
        if look(&kept, checkout, check).is_none() {
            call.kept.put_back(kept);
        }
        return None;
    }

    call.kept.put_back(kept);
    let has_aborted_list = limits.isolation == Isolation::ReadCommitted;
    let mut responses = Vec::with_capacity(count);
    for ((place, wanted), marks) in checkout.wanted().zip(marks) {
        let response = PartitionResponse {
            high_watermark: marks.high_watermark.0,
            last_stable_offset: marks.last_stable_offset.0,
            log_start: marks.log_start.0,
            aborted: has_aborted_list.then(Vec::new),
            ..PartitionResponse::failed(wanted.index, 0)
        };
        responses.push((place, wanted.topic.clone(), response));
    }
    Some(responses)
}

/// Returns the marks of the fetch's partitions, if every partition is kept with a subscription, is
/// readable by the caller, and has nothing new.
fn look(kept: &Sources, checkout: &Checkout, check: &mut ReadCheck<'_>) -> Option<Vec<Marks>> {
    let (_, first) = checkout.wanted().next()?;
    let sources = kept.rotated_to(first)?;
    if kept.count() != checkout.count() {
        return None;
    }

    for source in sources.clone() {
        source.partition.prefetch_ends();
    }

    let mut marks = Vec::with_capacity(kept.count());
    for ((_, wanted), source) in checkout.wanted().zip(sources) {
        if !source.is_for(wanted) || source.subscription.is_none() {
            return None;
        }
        check.topic(&wanted.topic).ok()?;

        let from = Offset(wanted.offset);
        let last_epoch = LeaderEpoch(wanted.last_epoch);
        let ends = source.partition.ends_if_caught_up(from, last_epoch)?;
        marks.push(Marks {
            high_watermark: ends.committed_end,
            last_stable_offset: ends.stable_end,
            log_start: ends.log_start,
        });
    }
    Some(marks)
}
