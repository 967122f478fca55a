//! Writing a session's state to `__mqtt_sessions`.

use std::sync::Arc;

use mainstem_broker_core::{
    Core,
    coordinator::KeyValue,
    routing::{
        AccessTicket, PartitionAccess,
        wire::{Claim, Guard, GuardKind, Item},
    },
};
use mainstem_broker_mqtt_base::{PublishError, append_error};
use mainstem_log::{Ack, AppendError};

use super::Sessions;
use crate::{
    leader::LeaderAppends,
    session::{
        records::{packed::AmendableCheckpoint, progress::ProgressReference},
        state::{SessionEntry, SessionState, encode::outbound},
    },
};

/// The bytes of keys at which the tombstones of a session are split into another batch for
/// `__mqtt_sessions`.
const DELETE_BYTES: usize = 256 << 10;

/// An upper bound on the size of an intent's key without its client id.
const INTENT_KEY_OVERHEAD_BYTES: usize = 16;

/// Appends the records of the sessions that this node owns, each under the session's claim.
pub(crate) struct SessionWriter {
    pub(crate) core: Arc<Core>,
    pub(crate) leader: Arc<LeaderAppends>,
    pub(crate) sessions: Arc<Sessions>,
}

/// Logs that the tombstones of a session were not stored.
pub(crate) fn report_failed_deletion(client_id: &str, error: AppendError) {
    if error == AppendError::InvalidProducerEpoch {
        // Another node has claimed the session since, or a retry has found the claim deleted.
        tracing::debug!("skipped the deletion of a session that this node no longer owns");
    } else {
        tracing::warn!(client_id, reason = "unavailable", %error, "failed to delete session records");
    }
}

impl SessionWriter {
    /// Builds records under the session's lock and enqueues them, so that the log's order is the
    /// order of the changes. Fails as fenced if `epoch` is no longer the session's. Returns no
    /// ticket if `build` returns no records.
    pub(crate) async fn write(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        build: impl FnOnce(&mut SessionState) -> Vec<KeyValue> + Send,
    ) -> Result<Option<AccessTicket>, PublishError> {
        let written = self.write_with(entry, epoch, false, build).await?;
        Ok(written.map(|(ticket, _)| ticket))
    }

    /// Like [`SessionWriter::write`], and also returns the records as they are stored. Positions
    /// that `stay` for long may get a new offset vector although the session is online.
    pub(crate) async fn write_with(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        stay: bool,
        build: impl FnOnce(&mut SessionState) -> Vec<KeyValue> + Send,
    ) -> Result<Option<(AccessTicket, Vec<KeyValue>)>, PublishError> {
        let _order = entry.writes.lock().await;
        let (mut records, claim, is_online) = {
            let mut state = entry.state.lock();
            let records = state.write(epoch, build);
            if let Some(violation) = state.take_violation() {
                self.report_violation(entry, violation);
            }
            (records?, state.claim(), state.is_online())
        };
        if records.is_empty() {
            return Ok(None);
        }

        self.sessions
            .owners
            .pack(&entry.client_id, &mut records, is_online && !stay);

        let guard = Guard {
            client: entry.client_id.clone(),
            claim,
            kind: GuardKind::Present,
        };
        let ticket = self
            .append_owned(guard, &records)
            .await
            .map_err(|error| append_error(&error))?;
        Ok(Some((ticket, records)))
    }

    /// Writes the session records that `build` returns to `__mqtt_sessions`, as
    /// [`SessionWriter::write`] does, and waits until the records are durable.
    pub(crate) async fn write_durable(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        build: impl FnOnce(&mut SessionState) -> Vec<KeyValue> + Send,
    ) -> Result<(), PublishError> {
        match self.write(entry, epoch, build).await? {
            Some(ticket) => ticket
                .await
                .map(|_| ())
                .map_err(|error| append_error(&error)),
            None => Ok(()),
        }
    }

    /// Durably deletes the intents of the released `packet_ids`, and then frees those ids. An empty
    /// list costs no write.
    pub(crate) async fn finish_pubrels(
        &self,
        entry: &SessionEntry,
        epoch: u32,
        packet_ids: &[u16],
    ) -> Result<(), PublishError> {
        let key_bytes = entry.client_id.len() + INTENT_KEY_OVERHEAD_BYTES;
        for batch in packet_ids.chunks(DELETE_BYTES.div_ceil(key_bytes)) {
            let tombstones = |state: &mut SessionState| {
                if state.was_persistent() {
                    entry.intent_tombstones(batch)
                } else {
                    Vec::new()
                }
            };
            self.write_durable(entry, epoch, tombstones).await?;

            entry.state.lock().end_pubrels(epoch, batch);
        }
        Ok(())
    }

    /// Writes a session's log positions and messages in flight to `__mqtt_sessions`, and waits
    /// until the record is durable.
    pub(crate) async fn write_outbound(
        &self,
        entry: &SessionEntry,
        epoch: u32,
    ) -> Result<(), PublishError> {
        let client = &entry.client_id;
        let checkpoint = self.amendable(entry);
        self.write_durable(entry, epoch, move |state| {
            let amended = checkpoint.and_then(|checkpoint| {
                // I-MQTT-13: the progress advances only positions that it advances for the checkpoint too.
                let reference = ProgressReference {
                    generation: checkpoint.generation,
                    excepted: state.inbox().follower().moved()?.to_vec(),
                };
                state.amend(client, &checkpoint, |record| {
                    record.progress = Some(reference)
                })
            });
            vec![amended.unwrap_or_else(|| outbound(client, state))]
        })
        .await
    }

    /// Returns the checkpoint that a session's next outbound record may amend.
    pub(crate) fn amendable(&self, entry: &SessionEntry) -> Option<Arc<AmendableCheckpoint>> {
        let checkpoint = entry.state.lock().amendable()?.clone();
        let owners = &self.sessions.owners;
        owners
            .has_vector(&entry.client_id, checkpoint.vector)
            .then_some(checkpoint)
    }

    /// Enqueues tombstones for the records of a session, and returns the ticket of the last batch.
    /// The caller holds `control`. With `is_last`, the session ends for good, and the claim ends
    /// with the last batch.
    pub(crate) async fn delete_records(
        &self,
        entry: &SessionEntry,
        keys: Vec<bytes::Bytes>,
        claim: Option<Claim>,
        is_last: bool,
    ) -> Option<AccessTicket> {
        let mut records = Vec::new();
        let mut bytes = 0;
        let mut ticket = None;
        let mut keys = keys.into_iter().peekable();
        while let Some(key) = keys.next() {
            bytes += key.len();
            records.push(KeyValue { key, value: None });
            if bytes < DELETE_BYTES && keys.peek().is_some() {
                continue;
            }

            bytes = 0;
            let guard = Guard {
                client: entry.client_id.clone(),
                claim,
                kind: if is_last && keys.peek().is_none() {
                    GuardKind::Last
                } else {
                    GuardKind::Present
                },
            };
            let batch = std::mem::take(&mut records);
            let appended = self.append_owned(guard, &batch).await;
            if let Err(error) = appended {
                report_failed_deletion(&entry.client_id, error);
            }
            ticket = Some(appended.ok()?);
        }

        ticket
    }

    /// Enqueues records of a session for `__mqtt_sessions`. The partition's leader accepts the
    /// records only if `guard` shows that this node owns the session or validly claims it.
    pub(crate) async fn append_owned(
        &self,
        guard: Guard,
        records: &[KeyValue],
    ) -> Result<AccessTicket, AppendError> {
        let index = self.sessions.store.partition_of(guard.client.as_bytes());
        let append = self.sessions.store.append_of(records, Ack::Durable);
        let id = self.sessions.store.partition_id(index);
        // The forwarding queue follows a leadership that moves away from this node. But records
        // without a claim must precede another node's claim, and a stopping node flushes only the log.
        let access = if guard.claim.is_some() && !self.sessions.is_closing() {
            self.core.routing.queued_writer(id)
        } else {
            self.sessions.store.writer(index)
        };
        match access.map_err(|_| AppendError::NotLeader)? {
            PartitionAccess::Local(..) => {
                let item = Item::new(append, Some(guard))?;
                if self.sessions.stop.has_begun() {
                    return self.enqueue_gathered(id, item).await;
                }

                let append = self.leader.enqueue_items(id, &[&item], None).await.pop();
                append.ok_or(AppendError::NotLeader)?.ticket
            }
            remote @ PartitionAccess::Remote(..) => {
                remote.append_guarded(append, || Some(guard)).await
            }
        }
    }
}
