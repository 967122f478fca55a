//! Stores a *late* will, which is a retained will whose node was lost (I-MQTT-15).
//!
//! The client may be back under another client id, and may have retained a new value. The
//! partition's leader then appends the will together with a repeat of that value. The will goes to
//! the leader in a call of its own, because the leader's wait for the newest value would hold up a
//! forwarding queue.
//!
//! ```text
//! MQTT_WILLS call   version, 0, partition, topic, time of the loss, item   -> version, outcome
//!                   version, 1, incarnation                                -> version, [time of its loss]
//! ```
//!
//! The leader locks the record's key against other retained publishes, waits until the earlier ones
//! have their entries, and reads the topic's value or its recent deletion. It enqueues the will and
//! the repeat as one batch, which no failover can split, and then releases the key. A last value
//! without RETAIN takes no lock. In such a topic the log watches the key instead, and rejects the
//! batch if the key has a newer record. The leader then starts again.

use std::{
    collections::BTreeSet,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::OptionFuture;
use mainstem_broker_core::{
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    codec::{self, Reader, Writer, layout},
    routing::{
        Leader, Outcome,
        wire::{Guard, Item, Payload},
    },
};
use mainstem_broker_mqtt_base::{PublishError, append_error};
use mainstem_config::BATCH_BYTES_MAX;
use mainstem_log::{Append, AppendChain, AppendError};
use mainstem_peers::{CALLS_PER_CONNECTION_MAX, Service};
use mainstem_record::{BATCH_HEADER_BYTES, Member, PartitionId, TimestampMs, murmur2};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::Wills;
use crate::{
    limits::APPLY_WAIT,
    publish::{Prepared, RECORD_FRAME_BYTES_MAX},
    rules::withhold_retained,
    session::store::fence::Fence,
};

/// The format version of the requests and the responses.
pub(super) const VERSION: u8 = 1;
/// The timeout of a call. Longer than the leader waits before it appends.
const CALL_TIMEOUT: Duration = Duration::from_secs(15);
/// The number of times that a newer value may overtake the repeat of a last value. A key that changes
/// so often gets the will alone, and its next value follows at once.
const OVERTAKEN_MAX: usize = 16;
/// The number of late wills that a leader remembers.
const REMEMBERED_MAX: usize = 65_536;

/// The state for sending and appending late wills.
pub(crate) struct LateWills {
    /// Limits this node's calls, so that a connection keeps room for other services.
    calls: Semaphore,
    /// The timestamp and a hash of the client id of the last wills that this node has appended
    /// without a repeat. Clients may share a will topic, and no will repeats another.
    appended: Mutex<BTreeSet<(TimestampMs, i32)>>,
}

/// A call of [`Service::MQTT_WILLS`].
#[expect(clippy::large_enum_variant, reason = "nearly every request is a will")]
pub(super) enum Request {
    Append(LateWill),
    /// Asks for the time at which an incarnation was lost.
    LostAt(Member),
}

/// A will for the partition's leader, with the time at which the will's node was lost.
pub(super) struct LateWill {
    partition: PartitionId,
    topic: String,
    lost_at: TimestampMs,
    item: Item,
}

layout! {
    enum Request {
        0 => Append(will),
        1 => LostAt(member),
    }
    struct LateWill { partition, topic, lost_at, item }
}

impl Default for LateWills {
    fn default() -> Self {
        Self {
            calls: Semaphore::new(CALLS_PER_CONNECTION_MAX / 4),
            appended: Mutex::default(),
        }
    }
}

async fn reply(wills: Weak<Wills>, call: Incoming) -> Reply {
    let request = codec::decode_shared(VERSION, &call.body).ok_or_else(malformed)?;
    let wills = wills.upgrade().ok_or_else(stopping)?;
    Ok(match request {
        Request::Append(will) => codec::encode(VERSION, &Box::pin(wills.append_late(&will)).await),
        Request::LostAt(member) => codec::encode(VERSION, &wills.losses.observed(member)),
    })
}

/// Returns whether one batch can hold both records.
fn fit_one_batch(will: &Item, repeat: &Append) -> bool {
    let (Payload::Record { record: first, .. }, Append::Record { record: second, .. }) =
        (&will.payload, repeat)
    else {
        return false;
    };
    let framing = BATCH_HEADER_BYTES + 2 * RECORD_FRAME_BYTES_MAX;
    first.size_bytes() + second.size_bytes() + framing <= BATCH_BYTES_MAX
}

// === impl Wills ===

impl Wills {
    /// Starts watching for lost nodes, and serving the calls of other nodes.
    pub(crate) fn start(self: &Arc<Self>) {
        Endpoint::calls(Arc::downgrade(self), reply).serve(&self.core, Service::MQTT_WILLS);
        let wills = self.clone();
        self.core.spawn("mqtt losses", async move {
            let watching = wills.losses.watch();
            wills.core.stop.run_until_cancelled(watching).await;
        });
    }

    /// Has the partition's leader append a late will, and waits until the will is durable.
    pub(super) async fn send_late(
        &self,
        guard: Guard,
        topic: &str,
        will: Prepared,
        lost_at: TimestampMs,
    ) -> Result<(), PublishError> {
        let failed = |error| append_error(&error);
        let partition = will.partition;
        let mut item = Item::new(will.append, Some(guard)).map_err(failed)?;
        item.routed = will.access.routed;
        let late = LateWill {
            partition,
            topic: topic.to_owned(),
            lost_at,
            item,
        };

        let outcome = match (
            self.core.routing.leader(partition),
            self.core.routing.access(),
        ) {
            (Leader::At(leader), Some(access)) => {
                // The semaphore is never closed.
                let _turn = self.late.calls.acquire().await;
                let body = codec::encode(VERSION, &Request::Append(late));
                let peers = access.peers();
                let call = peers.call_when_free(leader, Service::MQTT_WILLS, body, CALL_TIMEOUT);
                let answer = call.await.ok();
                let outcome = answer.and_then(|answer| codec::decode(VERSION, &answer));
                outcome.unwrap_or(Err(AppendError::NotLeader))
            }
            _ => self.append_late(&late).await,
        };
        outcome.map(drop).map_err(failed)
    }

    /// Appends a late will as the partition's leader, with a repeat of the newest value if that was
    /// retained after the loss. Returns when the retained entry is durable.
    async fn append_late(&self, will: &LateWill) -> Outcome {
        for _ in 0..OVERTAKEN_MAX {
            match self.try_append_late(will, true).await {
                Err(AppendError::NotAtEnd { .. }) => {}
                // A will is retried after either error, and only this one exists at every level.
                Err(AppendError::NotLeaderUnwritten) => return Err(AppendError::NotLeader),
                outcome => return outcome,
            }
        }
        self.try_append_late(will, false).await
    }

    /// Fails with [`AppendError::NotAtEnd`] if a newer value has overtaken the repeat.
    async fn try_append_late(&self, will: &LateWill, may_repeat: bool) -> Outcome {
        let Leader::Here(partition) = self.core.routing.leader(will.partition) else {
            return Err(AppendError::NotLeader);
        };
        let guard = will.item.guard.as_ref().ok_or(AppendError::InvalidBatch)?;
        let append = will.item.append();

        let reading = async {
            let mut pending = self.publisher.retained.begin(&partition).await?;
            let turn = pending.exclusive_turn(&partition, &append).await?;
            // A record without RETAIN takes no turn, and may still be a last value.
            let mut watch = None;
            if self.publisher.retained.is_last_value(will.partition) {
                watch = Some(pending.watch_key(&partition, &append).await?);
            }
            let found = self.repeat_after(will, &guard.client).await?;
            let repeat = if may_repeat { found } else { None };
            Ok::<_, PublishError>((pending, turn, watch, repeat))
        };
        let read = self.core.env.timeout(APPLY_WAIT, Box::pin(reading)).await;
        let Ok(Ok((pending, turn, watch, repeat))) = read else {
            return Err(AppendError::NotLeader);
        };

        let (first, second) = match repeat {
            Some(repeat) if fit_one_batch(&will.item, &repeat) => {
                let pair = Append::Pair {
                    first: Box::new(append),
                    second: Box::new(repeat),
                    unless_changed: watch,
                };
                (pair, None)
            }
            Some(repeat) => (append, Some(repeat)),
            None => {
                self.late.remember(&will.item, &guard.client);
                (append, None)
            }
        };

        let mut fence = Fence::new(&self.sessions, &partition);
        fence.check(guard).await?;

        let chain = AppendChain::default();
        let routed = will.item.routed.as_ref();
        let routes = &self.router.fence;
        let enqueue = |append| routes.append(&partition, Some(&chain), append, routed);
        let first = enqueue(first).await?;
        let second = OptionFuture::from(second.map(enqueue)).await.transpose()?;
        drop((fence, turn));

        let mut appended = first.await?;
        if let Some(second) = second {
            appended = second.await?;
        }
        let stored = pending.stored_at(appended.last_offset).await;
        stored.map_err(|_| AppendError::NotLeader)?;
        Ok(appended)
    }

    /// Returns the repeat that must follow a late will of `client`, or `None` if the will is to stay.
    async fn repeat_after(
        &self,
        will: &LateWill,
        client: &str,
    ) -> Result<Option<Append>, PublishError> {
        let retained = &self.publisher.retained;
        let newest = retained.published_since(&will.topic, will.lost_at).await?;
        // The client's own value precedes the will (I-MQTT-5). Another Kafka topic may have other
        // rules.
        let newest = newest.filter(|value| {
            let identity = (value.timestamp, murmur2(value.publisher.as_bytes()));
            *value.publisher != *client
                && !self.late.appended.lock().contains(&identity)
                && (self.rules.is_none() || value.partition.topic == will.partition.topic)
        });
        let mut values = Vec::from_iter(newest);
        withhold_retained(&self.core, self.rules.as_deref(), &mut values);
        match values.first() {
            Some(value) => self.publisher.repeat_of(value, will.partition),
            None => Ok(None),
        }
    }
}

// === impl LateWills ===

impl LateWills {
    fn remember(&self, will: &Item, client: &str) {
        if let Payload::Record { timestamp, .. } = will.payload {
            let mut appended = self.appended.lock();
            appended.insert((timestamp, murmur2(client.as_bytes())));
            if appended.len() > REMEMBERED_MAX {
                appended.pop_first();
            }
        }
    }
}
