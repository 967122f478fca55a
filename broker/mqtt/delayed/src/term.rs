//! The work of the leader of a partition of `__mqtt_delayed`. The leader starts a round in each
//! lane that has a due message, and cancels messages for operators.
//!
//! The leader changes the table only by writing to the log and waiting until the write is applied.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream::FuturesUnordered};
use mainstem_broker_core::{
    ErrorCode,
    coordinator::{Batch, InternalTopic, KeyValue, StateLog},
};
use mainstem_broker_mqtt_base::{PublishError, limits::RETRY_PAUSE};
use mainstem_env::{BoxFuture, Timeline};
use mainstem_log::Qos2Id;
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::RwLock;

use super::{Delayed, Id, Intent, PartitionSlot, records::Lane, table::DelayedTable};

/// The longest sleep while a message waits, since the wall clock may be set meanwhile.
const SLEEP_MS_MAX: i64 = 1000;
/// The longest time that a durable write may take to reach the table.
const APPLIED_WAIT: Duration = Duration::from_secs(5);

/// Appends due messages to their topics.
pub trait PublishDue: Send + Sync {
    /// Publishes the messages of [`Term::next_round`] once, and removes them with [`Term::finish`]. After an
    /// error the round is repeated.
    fn publish<'a>(&'a self, term: &'a Term, lane: Lane)
    -> BoxFuture<'a, Result<(), PublishError>>;
}

/// An unbroken leadership of one partition.
pub struct Term {
    delayed: Arc<Delayed>,
    topic: InternalTopic,
    index: PartitionIndex,
    since: LeaderEpoch,
    table: Arc<Mutex<DelayedTable>>,
    /// Held shared while an intent is written, and exclusively during a cancellation, so that no
    /// message is both published and cancelled.
    deciding: RwLock<()>,
}

// === impl Term ===

impl Term {
    pub(super) fn new(
        delayed: &Arc<Delayed>,
        topic: &InternalTopic,
        index: PartitionIndex,
        since: LeaderEpoch,
        table: &Arc<Mutex<DelayedTable>>,
    ) -> Self {
        Self {
            delayed: delayed.clone(),
            topic: topic.clone(),
            index,
            since,
            table: table.clone(),
            deciding: RwLock::new(()),
        }
    }

    fn slot(&self) -> &PartitionSlot {
        let index = self.index.0.unsigned_abs() as usize;
        &self.delayed.slots[index]
    }

    /// Starts rounds as messages become due. Never returns: the future is dropped when the
    /// leadership ends.
    pub(super) async fn run(&self, publisher: &dyn PublishDue) {
        let env = &self.delayed.core.env;
        let mut applied = self.slot().applied.subscribe();
        let mut rounds = FuturesUnordered::new();
        let mut busy = BTreeSet::new();
        loop {
            applied.borrow_and_update();
            let time = env.timeline();
            self.table.lock().follow_steps(&time);

            let now_ms = time.now_ms();
            let deadlines = self.table.lock().deadlines();
            let mut sleep_ms = None;
            for (lane, due_ms) in deadlines {
                if due_ms > now_ms {
                    sleep_ms = Some(sleep_ms.unwrap_or(SLEEP_MS_MAX).min(due_ms - now_ms));
                } else if busy.insert(lane) {
                    rounds.push(Box::pin(self.round(publisher, lane)));
                }
            }

            let sleep = env.sleep(Duration::from_millis(sleep_ms.unwrap_or(0).unsigned_abs()));
            tokio::select! {
                biased;
                Some(lane) = rounds.next() => {
                    busy.remove(&lane);
                }
                _ = applied.changed() => {}
                () = sleep, if sleep_ms.is_some() => {}
            }
        }
    }

    async fn round(&self, publisher: &dyn PublishDue, lane: Lane) -> Lane {
        if let Err(error) = publisher.publish(self, lane).await {
            let partition = self.topic.partition_name(self.index);
            tracing::warn!(%partition, %error, "failed to publish delayed messages; retrying");
            self.delayed.core.env.sleep(RETRY_PAUSE).await;
        }
        lane
    }

    /// Returns the session id under which the target partitions deduplicate the messages of a lane.
    pub fn session(&self, lane: Lane) -> [u8; 16] {
        let mut session = *self.topic.partition_id(self.index).topic.0.as_bytes();
        session[..4].copy_from_slice(b"dlyd");
        session[4..8].copy_from_slice(&((self.index.0 << 16) | lane.0).to_be_bytes());
        session
    }

    /// Returns the identity under which a message is stored once. Every leader derives the same
    /// session and sequence, and a later leader's epoch fences an earlier leader.
    pub fn identity(&self, lane: Lane, id: Id) -> Qos2Id {
        Qos2Id {
            session: self.session(lane),
            epoch: self.since.0.unsigned_abs(),
            sequence: id.number,
        }
    }

    /// The encoded messages of a lane's next round, and the intent of an unfinished earlier round.
    pub fn next_round(&self, lane: Lane, time: &Timeline) -> (Vec<(Id, Bytes)>, Option<Intent>) {
        let mut table = self.table.lock();
        table.follow_steps(time);
        table.next_round(lane, time.now_ms())
    }

    /// Stores an intent. Returns the ids of the intent's messages, except those that were cancelled
    /// first.
    pub async fn intend(&self, lane: Lane, intent: Intent) -> Result<BTreeSet<Id>, PublishError> {
        let _deciding = self.deciding.read().await;
        self.write(vec![intent.record(lane)]).await?;
        let table = self.table.lock();
        let ids = intent.partitions.into_keys();
        Ok(ids
            .filter(|id| table.is_intended(*id) == Some(true))
            .collect())
    }

    /// Deletes the messages `ids`, and counts `published` of them as published.
    pub async fn finish(&self, ids: &[Id], published: usize) -> Result<(), PublishError> {
        self.write(ids.iter().map(|id| id.tombstone()).collect())
            .await?;
        self.delayed.metrics.published.inc_by(published as u64);
        Ok(())
    }

    /// Appends one batch, and waits until the table has applied the batch. After an error, the
    /// batch may still be stored.
    async fn write(&self, records: Vec<KeyValue>) -> Result<(), PublishError> {
        let id = self.topic.partition_id(self.index);
        let count = records.len() as i64;
        let failed = |code: ErrorCode| {
            let name = self.delayed.core.node.partition_name(id);
            PublishError::Transient(format!("partition {name}: {code}"))
        };
        let leads = || {
            if StateLog::leads_since(&self.topic, self.index, self.since) {
                Ok(())
            } else {
                Err(failed(ErrorCode::NotLeaderOrFollower))
            }
        };
        leads()?;
        let enqueued = self.topic.enqueue(self.index, Batch::Plain(records)).await;
        let first = enqueued.map_err(failed)?.await.map_err(failed)?;
        let applied = self.slot().until_applied(Offset(first.0 + count));
        let applied = self.delayed.core.env.timeout(APPLIED_WAIT, applied).await;
        applied.map_err(|_| failed(ErrorCode::RequestTimedOut))?;
        leads()
    }

    /// Deletes the messages of `ids` that wait in this partition and are not being published.
    /// Returns the number deleted and the number being published.
    async fn cancel(&self, ids: &[Id]) -> Result<(usize, usize), PublishError> {
        let _deciding = self.deciding.write().await;
        let mut tombstones = Vec::new();
        let mut intended = 0;
        for id in ids {
            match self.table.lock().is_intended(*id) {
                Some(false) => tombstones.push(id.tombstone()),
                Some(true) => intended += 1,
                None => {}
            }
        }
        let count = tombstones.len();
        if count > 0 {
            self.write(tombstones).await?;
        }
        Ok((count, intended))
    }
}

// === impl Delayed ===

impl Delayed {
    /// Cancels the messages of `ids` whose partitions this node leads. Returns the number
    /// cancelled, and the number left alone because they are being published.
    pub async fn cancel(&self, ids: &[Id]) -> Result<(usize, usize), PublishError> {
        let mut total = (0, 0);
        for slot in &self.slots {
            let term = slot.term.lock().clone();
            let Some(term) = term else { continue };
            let (count, intended) = term.cancel(ids).await?;
            self.metrics.cancelled.inc_by(count as u64);
            total = (total.0 + count, total.1 + intended);
        }
        Ok(total)
    }
}
