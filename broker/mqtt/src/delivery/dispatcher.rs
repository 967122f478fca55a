//! The tail of one partition, read once for all.

use std::{ops::ControlFlow, sync::Arc};

use mainstem_broker_core::{ErrorCode, routing::Reader};
use mainstem_log::{Chunk, Read, ReadError};
use mainstem_record::Offset;

use super::{
    Dispatcher, Lost, Scan, Scanned,
    horizon::Horizon,
    plan::{MatchedRecord, Plan},
    scan,
};
use crate::{
    hub::Hub,
    limits::{FOLLOW_READ_BYTES, RETRY_PAUSE, ROUND_RECORDS_MIN},
    trie::Scratch,
};

/// Buffers that the dispatcher reuses for every read.
#[derive(Default)]
struct Buffers {
    topic: String,
    scratch: Scratch,
    plan: Plan,
}

/// Follows the partition until nobody wants it, it is removed or the node ends.
pub(super) async fn run(hub: Arc<Hub>, dispatcher: Arc<Dispatcher>, mut horizon: Horizon) {
    let mut buffers = Buffers::default();
    loop {
        let reader = dispatcher.reader.lock().clone();
        if let End::Over = follow(&hub, &dispatcher, &reader, &mut horizon, &mut buffers).await {
            return;
        }
        // Its replicas are on other nodes now.
        while let Err(code) = hub.core.reader(dispatcher.id).map(|reader| {
            *dispatcher.reader.lock() = reader;
        }) {
            if code == ErrorCode::UnknownTopicOrPartition {
                return;
            }
            tokio::select! {
                biased;
                () = dispatcher.stop.cancelled() => return,
                () = hub.core.env.sleep(RETRY_PAUSE) => {}
            }
        }
    }
}

/// Why it is not read that way any more.
enum End {
    /// Nobody wants it, or it is gone.
    Over,
    /// It is to be read elsewhere.
    Moved,
}

async fn follow(
    hub: &Hub,
    dispatcher: &Dispatcher,
    reader: &Reader,
    horizon: &mut Horizon,
    buffers: &mut Buffers,
) -> End {
    // Subscribed before the ends are looked at, so that no change is missed.
    let _subscription = reader.subscribe(&dispatcher.notify);
    // With the version of the metadata: all partitions of a topic would take the lock of its config.
    let mut known_isolation: Option<(u64, _)> = None;
    loop {
        let version = hub.core.image().version;
        known_isolation.take_if(|&mut (at, _)| at != version);
        let resolve = || (version, hub.delivery.isolation_of(dispatcher.id));
        let (_, isolation) = *known_isolation.get_or_insert_with(resolve);
        let ends = reader.ends();
        dispatcher.position.set_known_end(ends.committed_end);
        let ahead = dispatcher.position.done()..ends.committed_end;
        (dispatcher.position).learn_gaps(&hub.core, dispatcher.id, ahead);
        let end = horizon.advance(&ends, isolation, &dispatcher.position);
        let from = dispatcher.position.done();
        if from >= end {
            match wait(dispatcher, reader).await {
                Some(end) => return end,
                None => continue,
            }
        }
        if dispatcher.stop.is_cancelled() {
            return End::Over;
        }
        let read = Read {
            from,
            bytes_max: FOLLOW_READ_BYTES,
            at_least_one_batch: true,
            end,
        };
        match reader.read_isolated(read, isolation).await {
            Ok(chunk) => {
                let known = hub.core.image().version;
                if !hub.router.knows_changes(dispatcher.id, known).await {
                    hub.core.env.sleep(RETRY_PAUSE).await;
                    continue;
                }
                dispatch(hub, dispatcher, &chunk, buffers).await;
            }
            Err(ReadError::OutOfRange { log_start, .. }) => {
                pass(hub, dispatcher, log_start.max(from), Lost::Retention);
            }
            Err(ReadError::Damaged { end, .. }) => {
                pass(hub, dispatcher, end.max(from.next()), Lost::Damage);
            }
            Err(ReadError::Removed) => return End::Over,
            Err(error @ (ReadError::NotHeld { .. } | ReadError::Io(_))) => {
                tracing::warn!(
                    partition = %hub.core.partition_name(dispatcher.id),
                    %error,
                    "failed to read partition for mqtt delivery; retrying"
                );
                hub.core.env.sleep(RETRY_PAUSE).await;
                if !reader.is_current() {
                    return End::Moved;
                }
                continue;
            }
        }
        if dispatcher.position.done() > from {
            // At the end it waits anyway.
            if dispatcher.position.done() < isolation.end_of(&reader.ends()) {
                tokio::task::yield_now().await;
            }
            continue;
        }
        // It went nowhere, which must not become a busy loop: wait for a change.
        dispatcher.position.set_known_end(from);
        if let Some(end) = wait(dispatcher, reader).await {
            return end;
        }
    }
}

/// Waits for a change of the partition's end; why there will be none.
async fn wait(dispatcher: &Dispatcher, reader: &Reader) -> Option<End> {
    tokio::select! {
        biased;
        () = dispatcher.stop.cancelled() => Some(End::Over),
        is_more = reader.more(&dispatcher.notify) => (!is_more).then_some(End::Moved),
    }
}

/// Goes on at `to` without looking at what lies between.
fn pass(hub: &Hub, dispatcher: &Dispatcher, to: Offset, why: Lost) {
    hub.delivery
        .record_gap("", dispatcher.id, dispatcher.position.done()..to, why);
    dispatcher.position.jump(to);
}

/// Pushes a chunk to the subscribers, in rounds of a bounded size.
async fn dispatch(hub: &Hub, dispatcher: &Dispatcher, chunk: &Chunk, buffers: &mut Buffers) {
    // Before the trie is looked at: who subscribes after that sees it, see `Position::begin`.
    dispatcher.position.begin(chunk.next);
    loop {
        hub.until_granted().await;
        let reached = plan_round(hub, dispatcher, chunk, buffers);
        buffers.plan.pace(&hub.core.env).await;
        buffers.plan.flush(hub, dispatcher.id);
        dispatcher.position.finish(reached);
        if reached >= chunk.next {
            return;
        }
    }
}

/// Matches the chunk's records that are not done yet until the plan is full; where it stopped.
fn plan_round(hub: &Hub, dispatcher: &Dispatcher, chunk: &Chunk, buffers: &mut Buffers) -> Offset {
    let (from, mut reached, mut records) = (dispatcher.position.done(), chunk.next, 0);
    let Buffers {
        topic,
        scratch,
        plan,
    } = buffers;
    let trie = hub.trie.read();
    if !trie.is_empty() {
        let image = hub.core.image();
        let how = Scan {
            kafka_topic: &dispatcher.topic_name,
            partition: dispatcher.id,
            image: &image,
            decompressed_bytes_max: hub.core.config.storage.decompressed_batch_bytes_max,
            metrics: &hub.metrics,
            core: &hub.core,
        };
        scan(&how, chunk, from, topic, |scanned| {
            if records >= ROUND_RECORDS_MIN && plan.is_full() {
                reached = scanned.offset;
                return ControlFlow::Break(());
            }
            records += 1;
            let mut add = |scanned: &Scanned<'_>| {
                let mut current = MatchedRecord {
                    scanned,
                    partition: dispatcher.id,
                    message: None,
                };
                trie.for_each_match(scanned.topic, scratch, |target| {
                    plan.add(target, &mut current)
                });
            };
            add(scanned);
            if let Some(alias) = scanned.alias() {
                add(&scanned.named(&alias));
            }
            ControlFlow::Continue(())
        });
    }
    reached
}
