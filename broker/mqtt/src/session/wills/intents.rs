//! Stores a QoS 2 will exactly once, however many owners of the session attempt it.
//!
//! Every owner derives the same identity for the will. Before the first append, the will's separate
//! record durably names the partition and the time. Later attempts go to that partition, even if
//! routes or partitions have changed. If the partition may not recognise the will, a later attempt
//! searches the partition's log first.

use std::{
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use mainstem_broker_core::coordinator::KeyValue;
use mainstem_broker_mqtt_base::{Publish, PublishError};
use mainstem_broker_security::PublishKind;
use mainstem_log::{Doubt, Qos2Id};
use mainstem_record::{Offset, PartitionId, TimestampMs};

use super::Wills;
use crate::{
    limits::{CLOCK_SKEW_MS_MAX, OVERDUE_WILL_PAUSE, RETRY_PAUSE},
    publish::{Destination, Sender},
    session::{
        records::{WillIntent, WillOrigin},
        state::{
            SessionEntry, SessionState,
            due_wills::{Attempts, DueWill, OVER, RECORDED},
            encode,
        },
    },
};

// === impl Wills ===

impl Wills {
    /// Makes one attempt to publish a due will as `publish`, and waits until the message is
    /// durable. A QoS 2 will is stored only once.
    pub(crate) async fn store_will(
        &self,
        entry: &Arc<SessionEntry>,
        due: &DueWill,
        sender: Sender<'_>,
        publish: &Publish,
    ) -> Result<(), PublishError> {
        let mut once = None;
        if let Some(identity) = due.identity() {
            self.publisher.check_publish(publish)?;
            let Some(destination) = Box::pin(self.will_destination(due, publish, identity)).await?
            else {
                return Ok(());
            };
            let partition = destination.partition_id(&publish.topic);
            let doubt = self.doubt_of_will(due, partition);
            Box::pin(self.intend_will(entry, due, partition)).await?;
            once = Some((identity, doubt, destination));
        }

        let publisher = &self.publisher;
        let prepared = Box::pin(publisher.prepare(once, None, sender, publish.clone())).await?;
        if let Some(WillOrigin::LostAt(lost_at)) = due.origin
            && ((publish.retain && prepared.candidate.is_some())
                || publisher.retained.is_last_value(prepared.partition))
        {
            let sending = self.send_late(entry.guard(), &publish.topic, prepared, lost_at);
            return Box::pin(sending).await;
        }

        let enqueued = Box::pin(publisher.enqueue_prepared(prepared, Some(entry)));
        enqueued.await?.stored().await
    }

    /// Returns the range of `partition` in which an earlier attempt may have stored a will.
    fn doubt_of_will(&self, due: &DueWill, partition: PartitionId) -> Option<Doubt> {
        let known = *due.attempts.lock();
        let attempts = known.filter(|attempts| attempts.intent.partition == partition)?;
        Some(Doubt {
            since: TimestampMs(attempts.intent.since_ms),
            searched_to: attempts.searched_to,
        })
    }

    /// Returns the destination of a QoS 2 will, or `None` if the log already has the will.
    async fn will_destination(
        &self,
        due: &DueWill,
        publish: &Publish,
        identity: Qos2Id,
    ) -> Result<Option<Destination>, PublishError> {
        let publisher = &self.publisher;
        let topic = due.will.topic.as_str();
        let rules = self.rules.as_ref();
        let kind = PublishKind::new(due.will.qos, due.will.retain);
        let rights = rules.map(|rules| rules.compile_for(&due.caller, kind));

        let mut destination = publisher
            .destination(&due.caller, topic, rights.as_ref())
            .await?;
        let known = *due.attempts.lock();
        if let Some(id) = known.map(|attempts| attempts.intent.partition)
            && destination.partition_id(topic) != id
        {
            let former = publisher.former_destination(id, topic, rights.as_ref());
            destination = former.unwrap_or(destination);
        }

        publisher
            .check_schema(&mut destination, &due.caller.client_id, publish)
            .await?;
        let Some(mut attempts) = known else {
            return Ok(Some(destination));
        };

        let id = attempts.intent.partition;
        let unavailable = || publisher.unavailable(id, &"failed to search for a QoS 2 will");
        let is_moved = destination.partition_id(topic) != id;
        if is_moved {
            self.router.until_committed(id).await?;
        }
        let offsets = self
            .offsets_of_will(attempts.intent, is_moved)
            .await
            .ok_or_else(unavailable)?;
        attempts.searched_to = attempts.searched_to.max(offsets.start);
        *due.attempts.lock() = Some(attempts);

        while attempts.searched_to < offsets.end {
            let reading = self.delivery.read_qos2(id, attempts.searched_to).await;
            let (found, next) = reading.ok_or_else(unavailable)?;
            if found.contains(&identity) {
                return Ok(None);
            }
            attempts.searched_to = next;
            *due.attempts.lock() = Some(attempts);
        }
        Ok(Some(destination))
    }

    /// Returns the offsets that may hold a will whose next append would not be recognised as a
    /// repeat. `is_moved` is true if that append goes to another partition. Returns `None` if the
    /// leader does not answer.
    async fn offsets_of_will(&self, intent: WillIntent, is_moved: bool) -> Option<Range<Offset>> {
        let core = &self.core;
        let id = intent.partition;
        if core.image().partition(id).is_none() {
            return Some(Offset::ZERO..Offset::ZERO);
        }

        let since = TimestampMs(intent.since_ms.saturating_sub(CLOCK_SKEW_MS_MAX));
        // A partition keeps the producer state of a clean session only for a limited time.
        let age_ms = core.env.wall_ms().saturating_sub(since.0);
        if is_moved || age_ms > core.config.kafka.producer_id_expiration_ms / 2 {
            let start = core.routing.leader_arrived_since(id, since).await?;
            return Some(start..core.routing.leader_end(id).await.ok()?);
        }
        core.routing.evicted_qos2(id, since).await
    }

    /// Records that a QoS 2 will is about to be appended to `partition`, so that a retry goes to
    /// the same partition. The record is durable on return.
    async fn intend_will(
        &self,
        entry: &SessionEntry,
        due: &DueWill,
        partition: PartitionId,
    ) -> Result<(), PublishError> {
        let known = *due.attempts.lock();
        let mut attempts = known
            .filter(|attempts| attempts.intent.partition == partition)
            .unwrap_or_else(|| {
                let since_ms = self.core.env.wall_ms();
                Attempts::new(
                    WillIntent {
                        partition,
                        since_ms,
                    },
                    false,
                )
            });
        *due.attempts.lock() = Some(attempts);

        while !attempts.is_durable {
            let epoch = entry.state.lock().epoch();
            let build = |_: &mut SessionState| Vec::from_iter(due.record(&entry.client_id));
            let written = self.writer.write_durable(entry, epoch, build).await;
            // The client may have reconnected meanwhile, which does not cancel the due will.
            if written == Err(PublishError::Fenced) && entry.state.lock().epoch() != epoch {
                continue;
            }
            written?;
            attempts.is_durable = true;
            *due.attempts.lock() = Some(attempts);
        }
        Ok(())
    }

    /// Gives each of a client's unpublished wills its own record in `__mqtt_sessions`, before a new
    /// connection replaces the session's record. Each write is retried until the record or the will
    /// is stored. Returns `false` if this node stops first. The caller holds `control`.
    pub(crate) async fn record_due_wills(&self, entry: &SessionEntry) -> bool {
        let (epoch, due_wills) = {
            let state = entry.state.lock();
            (state.epoch(), state.due_wills().to_vec())
        };

        // Write one batch per will, because a will can be large.
        for due in due_wills {
            loop {
                let build = |_: &mut SessionState| Vec::from_iter(due.record(&entry.client_id));
                let Err(error) = self.writer.write_durable(entry, epoch, build).await else {
                    break;
                };

                tracing::warn!(
                    client_id = %entry.client_id,
                    reason = "unavailable",
                    %error,
                    "failed to persist a due will"
                );
                if !matches!(error, PublishError::Transient(_)) {
                    break;
                }

                let pause = self.core.env.sleep(OVERDUE_WILL_PAUSE);
                if self.core.stop.run_until_cancelled(pause).await.is_none() {
                    return false;
                }
            }
        }

        true
    }

    /// Deletes the separate record of a will that is stored or rejected, if there is such a record.
    /// Returns when no later owner would publish the will, or when this node is stopping or has
    /// lost the session.
    pub(crate) async fn delete_due_will(&self, entry: &SessionEntry, due: &DueWill) {
        if due.flags.fetch_or(OVER, Ordering::SeqCst) & RECORDED == 0 {
            return;
        }
        loop {
            let epoch = match &*entry.state.lock() {
                state if state.is_gone() => return,
                state => state.epoch(),
            };
            let build = |state: &mut SessionState| {
                let key = due.key(&entry.client_id);
                let value = None;
                let mut records = vec![KeyValue { key, value }];
                // Use one batch, or the session's record could keep the will without the intent. If
                // a later connection has ended, it has replaced the session's record, which may
                // then hold that connection's due will and is left alone.
                if state.is_online() || state.connection_epoch() == due.epoch {
                    records.push(encode::session(&entry.client_id, state));
                }
                records
            };
            if self.writer.write_durable(entry, epoch, build).await.is_ok() {
                return;
            }
            let pause = self.core.env.sleep(RETRY_PAUSE);
            if self.core.stop.run_until_cancelled(pause).await.is_none() {
                return;
            }
        }
    }
}
