//! Writes the claims by which this node owns sessions, and drops a session once another node has
//! claimed it.

use std::sync::Arc;

use mainstem_broker_core::{
    Core, ErrorCode,
    coordinator::KeyValue,
    routing::{
        AccessTicket,
        wire::{Claim, Guard, GuardKind},
    },
};
use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::{PublishError, append_error};
use mainstem_log::AppendError;
use mainstem_record::Offset;

use super::{
    records::{Key, encode_claim},
    state::{SessionEntry, SessionState},
    store::{Sessions, writer::SessionWriter},
    subscriptions::Subscriptions,
};

/// Writes the claims in `__mqtt_sessions` that make this node the owner of MQTT sessions, and drops
/// a session that another node has claimed.
pub(crate) struct Claims {
    pub(crate) core: Arc<Core>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) subscriptions: Arc<Subscriptions>,
}

// === impl SessionState ===

impl SessionState {
    fn claim_and_user(&self) -> (Option<Claim>, Option<Arc<User>>) {
        (self.claim(), self.claimed_for().cloned())
    }
}

// === impl Claims ===

impl Claims {
    /// Durably records this node as the owner of a client's MQTT session, and returns the offset of
    /// the claim's record. Fails with `NotCoordinator` if another node was first.
    pub(crate) async fn claim(
        &self,
        client: &str,
        claim: Claim,
        user: Option<&User>,
    ) -> Result<Offset, ErrorCode> {
        let appended = match self.append_claim(client, claim, user, GuardKind::New).await {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        match appended {
            Ok(appended) => Ok(appended.base_offset),
            // Another node has claimed the session, and that claim is not applied here yet.
            Err(AppendError::InvalidProducerEpoch) => Err(ErrorCode::NotCoordinator),
            Err(_) => Err(ErrorCode::CoordinatorNotAvailable),
        }
    }

    async fn append_claim(
        &self,
        client: &str,
        claim: Claim,
        user: Option<&User>,
        kind: GuardKind,
    ) -> Result<AccessTicket, AppendError> {
        let record = KeyValue {
            key: Key::Claim { client }.encode(),
            value: Some(encode_claim(claim, user)),
        };
        let guard = Guard {
            client: Arc::from(client),
            claim: Some(claim),
            kind,
        };
        self.writer.append_owned(guard, &[record]).await
    }

    /// Proves that this node still owns a session by writing the claim again, which the partition's
    /// leader admits only from the owner. The locally applied state may be out of date.
    pub(crate) async fn confirm_claim(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
    ) -> Result<(), PublishError> {
        if entry.state.lock().claim().is_none() {
            return Ok(());
        }
        let order = entry.writes.lock().await;
        let (Some(claim), user) = entry.state.lock().claim_and_user() else {
            return Ok(());
        };
        let appended = self
            .append_claim(&entry.client_id, claim, user.as_deref(), GuardKind::Present)
            .await;
        drop(order);
        let confirmed = async { appended?.await }.await;
        if confirmed == Err(AppendError::InvalidProducerEpoch) {
            self.lose(entry);
        }
        confirmed.map(drop).map_err(|error| append_error(&error))
    }

    /// Rewrites this node's ownership claim on a session so that the claim names `user`, before
    /// that user connects. The caller holds the session's `control` lock. Fails with
    /// [`PublishError::Fenced`] if another node was first, in which case the session's entry is
    /// gone.
    pub(crate) async fn claim_for(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        user: Option<&Arc<User>>,
    ) -> Result<(), PublishError> {
        let _order = entry.writes.lock().await;
        let (claim, former) = entry.state.lock().claim_and_user();
        if let Some(claim) = claim
            && former.as_ref() != user
        {
            let named = user.map(Arc::as_ref);
            let appended = self.append_claim(&entry.client_id, claim, named, GuardKind::New);
            let claimed = async { appended.await?.await }.await;
            if claimed == Err(AppendError::InvalidProducerEpoch) {
                self.lose(entry);
            }
            claimed.map_err(|error| append_error(&error))?;
        }

        entry.state.lock().note_claimed_for(user.cloned());
        Ok(())
    }

    /// Writes an ownership claim for a session that is in memory without one. No claim is needed if
    /// only this node has the session's partition of `__mqtt_sessions`.
    pub(crate) async fn register(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let is_claimed = entry.state.lock().claim().is_some();
        if !is_claimed
            && !self
                .sessions
                .owners
                .is_private(self.sessions.owners.part_of(&entry.client_id))
        {
            Box::pin(self.claim_entry(entry)).await;
        }
    }

    /// Claims a session that this node owns without a claim. Returns `false` if the claim must be
    /// retried.
    pub(crate) async fn claim_entry(self: &Arc<Self>, entry: &Arc<SessionEntry>) -> bool {
        // No record may be enqueued between appending the claim and noting the claim in the state.
        let _order = entry.writes.lock().await;
        let user = match &*entry.state.lock() {
            state if state.is_gone() || state.claim().is_some() => return true,
            state => state.claimed_for().cloned(),
        };

        let claim = Claim {
            term: 1,
            owner: self.core.me(),
        };
        let claimed = async {
            let named = user.as_deref();
            let appended = self.append_claim(&entry.client_id, claim, named, GuardKind::New);
            let ticket = appended.await?;
            entry.state.lock().note_claim_enqueued(claim);
            ticket.await
        };

        match claimed.await {
            Ok(_) => entry.state.lock().note_claimed(claim, user),
            Err(AppendError::InvalidProducerEpoch) => self.lose(entry),
            Err(error) => {
                tracing::warn!(
                    client_id = %entry.client_id,
                    reason = "unavailable",
                    %error,
                    "failed to claim session ownership"
                );
                return false;
            }
        }
        true
    }

    /// Handles a committed ownership claim on a client's session. If another node's claim is newer
    /// than this node's, this node drops the session.
    pub(crate) fn learned_claim(self: &Arc<Self>, client: &str, claim: Claim) {
        if claim.owner == self.core.me() {
            return;
        }
        let Some(entry) = self.sessions.entries.get(client) else {
            return;
        };
        let is_newer = {
            let state = entry.state.lock();
            state.claim().is_none_or(|mine| claim.term > mine.term)
        };
        if is_newer {
            self.lose(&entry);
        }
    }

    /// Drops the session that this node holds under a claim which the log has replaced or deleted.
    /// A node that was behind may never see the next owner's claim: once that session has ended,
    /// compaction leaves only a tombstone, or a new claim whose term begins again.
    pub(crate) fn claim_ended(self: &Arc<Self>, client: &str, claim: Claim) {
        if claim.owner != self.core.me() {
            return;
        }
        let entry = self.sessions.entries.get(client);
        if let Some(entry) = entry.filter(|entry| entry.state.lock().claim() == Some(claim)) {
            self.lose(&entry);
        }
    }

    /// Drops a session that has gone to another node. The local connection is notified, and nothing
    /// more is kept or written for the session.
    fn lose(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        {
            let mut state = entry.state.lock();
            let Some(loss) = state.lose() else { return };
            if let Some(claim) = loss.claim_to_fence {
                self.sessions.remember_lost(&entry.client_id, claim.term);
            }
            self.sessions.timers.cancel(loss.timers_to_cancel);
        }
        self.sessions.entries.remove(entry);
        entry.notify.notify_one();
        entry.handover.notify_waiters();
        let claims = self.clone();
        let entry = entry.clone();
        self.core.spawn("mqtt session lost", async move {
            let _control = entry.control.lock().await;
            if entry.state.lock().is_online() {
                claims.subscriptions.detach(&entry);
            }
            entry.notify.notify_one();
        });
    }
}
