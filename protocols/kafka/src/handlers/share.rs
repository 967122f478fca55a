//! ShareFetch and ShareAcknowledge: quotas, memory and leader hints around the broker's share sessions.

use std::time::Duration;

use bytes::Bytes;
use mainstem_broker_kafka::{
    ErrorCode, ShareCall, ShareLimits, ShareOutcome, ShareRequest, ShareResponse, ShareSession,
    TopicRef, security::Rate,
};
use tokio_util::sync::CancellationToken;

use super::hints::Hints;
use crate::{
    connection::{End, Served},
    context::Call,
    record_memory::{BATCH_BYTES, RecordMemory},
    share::{Envelope, decode_request},
};

/// The longest wait for records, as for Fetch.
const WAIT_MS_MAX: i32 = 60_000;

/// Serves a ShareFetch or ShareAcknowledge. Cancelling `hurry` ends the wait for records.
pub(crate) async fn handle(
    call: &Call<'_>,
    hurry: &CancellationToken,
    correlation: i32,
    body: Bytes,
) -> Result<Served, End> {
    let request = read(call, &body)?;

    let pool = &call.context.responses;
    let mut memory = pool.response();
    // The reads cannot wait for memory, so the fetch waits here. If memory is short after a wait for
    // records, the response is empty, and the client's next fetch waits here again.
    if let Some(limits) = request.limits().filter(|limits| limits.records_max > 0) {
        let wanted = BATCH_BYTES.min(limits.bytes_max.unsigned_abs() as usize);
        pool.reserve(&mut memory, wanted, call.drain).await;
    }

    let mut reserve = |bytes| pool.try_reserve(&mut memory, bytes);
    let share_call = ShareCall {
        caller: call.caller,
        connection: call.share,
        gateway: call.origin.map(|origin| origin.gateway),
        hurry,
        reserve: &mut reserve,
    };
    let mut work = Box::pin(call.broker().shares().serve(share_call, &request));
    let result = call.throttle.timed(&call.context.env, work.as_mut()).await;
    drop(work);

    if let Ok(response) = &result {
        count(call, response);
    }
    Ok(respond(call, correlation, &request, result, memory).await)
}

/// Decodes a request, and caps its limits by the node's limits and the client's quota.
pub(crate) fn read(call: &Call<'_>, body: &Bytes) -> Result<ShareRequest, End> {
    let mut request = decode_request(call.api().key, call.version, body)?;
    if !request.is_renewal
        && let Some(limits) = &mut request.fetch
    {
        let quota = call
            .throttle
            .limit(Rate::ConsumedBytes)
            .map_or(i32::MAX, |bytes| (bytes as i32).max(1));
        let configured = call.context.config.kafka.fetch_bytes_max;
        limits.bytes_max = limits.bytes_max.min(configured).min(quota);
        limits.wait_ms = limits.wait_ms.min(i32::from(call.may_park) * WAIT_MS_MAX);
        // A connection is muted after the response that exceeds the quota. Reconnecting must not
        // escape that pause.
        if !call.has_fetched && call.throttle.is_exceeded(Rate::ConsumedBytes) {
            *limits = ShareLimits::default();
        }
    }
    Ok(request)
}

/// Counts the records that a leader sends. A relaying gateway does not count them again.
fn count(call: &Call<'_>, response: &ShareResponse) {
    let with_records = response
        .partitions
        .iter()
        .filter(|entry| !entry.1.batches.is_empty());
    for (id, outcome) in with_records {
        let records = outcome.records() as u64;
        let bytes = outcome.bytes() as u64;
        call.context.metrics.fetched_records.inc_by(records);
        call.context.metrics.fetched_bytes.inc_by(bytes);
        call.broker().count_sent(id.topic, records, bytes);
    }
}

/// Reports the errors, charges the quota, and encodes the response.
pub(crate) async fn respond(
    call: &Call<'_>,
    correlation: i32,
    request: &ShareRequest,
    result: Result<ShareResponse, ErrorCode>,
    mut memory: RecordMemory,
) -> Served {
    let mut envelope = Envelope::default();
    match result {
        Ok(response) => envelope.response = response,
        Err(code) => {
            call.code_for(&request.group, code);
            envelope.error = Some(code);
        }
    }

    let bytes = envelope
        .response
        .partitions
        .values()
        .map(ShareOutcome::bytes)
        .sum();
    memory.settle(bytes);
    let lease = memory.if_used();

    // As in Kafka, this error is delayed, because the client would retry at once.
    if let (Some(ErrorCode::ShareSessionLimitReached), Some(limits)) =
        (envelope.error, request.fetch)
    {
        let wait = Duration::from_millis(u64::try_from(limits.wait_ms).unwrap_or(0));
        let sleep = call.context.env.sleep(wait);
        call.drain.run_until_cancelled(sleep).await;
    }

    // Only the first response of a session lists the partitions that have nothing to report.
    envelope.response.partitions.retain(|id, outcome| {
        let is_acknowledged = request
            .partitions
            .get(id)
            .is_some_and(|acks| !acks.is_empty());
        is_acknowledged
            || request.epoch == ShareSession::OPEN
            || *outcome != ShareOutcome::default()
    });

    let mut hints = Hints::new(call.listener.clone());
    for (id, outcome) in &envelope.response.partitions {
        for code in outcome.error.into_iter().chain(outcome.acknowledge_error) {
            let code = call.code_for(&request.group, code);
            let leader = hints.leader(call.broker(), &TopicRef::Id(id.topic), id.index.0, code);
            envelope.leaders.extend(leader.map(|leader| (*id, leader)));
        }
    }
    envelope.nodes = hints.into_nodes();

    if request.limits().is_some() {
        call.throttle.charge(Rate::ConsumedBytes, bytes);
    }
    envelope.throttle_time_ms = call.throttle.time_ms();
    let chain = envelope.encode(call.api().key, call.version, correlation);
    Served {
        lease,
        ..Served::send(chain)
    }
}
