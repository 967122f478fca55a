//! Makes this node the owner of a session. The node asks the former owner to release the session,
//! writes a claim with a higher term, and then rebuilds the session from the applied records.

use std::sync::Arc;

use mainstem_broker_core::{Caller, ErrorCode, routing::wire::Claim};
use mainstem_broker_mapping::User;

use super::{DisplacementAudit, SessionLifecycle, connect_queue::QueuedConnect};
use crate::{
    limits::{CLAIM_ATTEMPTS_MAX, CLAIM_CATCH_UP_WAIT, CLAIM_PAUSE},
    rules::Standing,
    session::{
        state::{SessionEntry, SessionState},
        store::restore::ReplayedSession,
    },
    types::ConnectError,
};

// === impl SessionLifecycle ===

impl SessionLifecycle {
    /// Makes this node the owner of a client's session, and returns the entry with the state that
    /// the last owner left. Another user's session stays with its owner, unless `user` displaces it.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        caller: &Caller,
        user: Option<&Arc<User>>,
        is_persistent: bool,
        queued: &mut QueuedConnect<'_, '_>,
        displacement: &mut DisplacementAudit<'_>,
    ) -> Result<Arc<SessionEntry>, ConnectError> {
        let client = &caller.client_id;
        let mut term = 0;
        for attempt in 0..CLAIM_ATTEMPTS_MAX {
            // Ask outside the lock, because the other node's own release request would wait for
            // that lock.
            let released = self
                .request_release(client, user.map(Arc::as_ref), queued, displacement)
                .await?;
            if self.needs_claim(client) {
                queued.take_slot().await?;
            }

            let _turn = self.sessions.owners.acquiring(client).lock().await;
            if let Some(entry) = self.sessions.entries.get(client) {
                self.claims.register(&entry).await;
                return Ok(entry);
            }
            if self.is_foreign(client, user.map(Arc::as_ref)).await? {
                return Err(self.sessions.reject_foreign(caller));
            }
            if is_persistent && self.sessions.lacks_room_for(client) {
                return Err(ConnectError::TooManySessions);
            }
            let known = self.sessions.owners.claim(client);
            // Only the claim that was released is replaced, unless the client keeps connecting to
            // several nodes at once.
            if attempt < CLAIM_ATTEMPTS_MAX / 2 {
                if known.is_some() && known != released {
                    continue;
                }
                term = 0;
            }
            term = known.map_or(0, |claim| claim.term).max(term) + 1;
            let taken = self.take_session(client, term, Some(caller), user.cloned());
            match taken.await {
                Ok(entry) => return Ok(entry),
                // Another node has claimed the session, or this node's claim is not applied yet.
                Err(ErrorCode::NotCoordinator | ErrorCode::CoordinatorLoadInProgress) => {
                    Box::pin(self.catch_up_on_claims(client)).await?;
                    if self.sessions.owners.claim(client) == known {
                        self.core.env.sleep(CLAIM_PAUSE).await;
                    }
                }
                Err(_) => return Err(ConnectError::Unavailable),
            }
        }
        Err(ConnectError::Unavailable)
    }

    /// Whether this node has to write a claim before it can give a client its session.
    pub(crate) fn needs_claim(&self, client: &str) -> bool {
        !self.sessions.owners.needs_no_claim(client) && self.sessions.entries.get(client).is_none()
    }

    /// Whether the log says that a session belongs to a user other than `claimant`.
    async fn is_foreign(
        &self,
        client: &str,
        claimant: Option<&User>,
    ) -> Result<bool, ConnectError> {
        let seems_foreign = || {
            let user = self.sessions.owners.user(client);
            Standing::of(self.rules.as_deref(), client, user.as_deref(), claimant)
                == Standing::Foreign
        };
        if self.rules.is_none() || !seems_foreign() {
            return Ok(false);
        }
        // The session may just have ended, so catch up and check again.
        Box::pin(self.catch_up_on_claims(client)).await?;
        Ok(seems_foreign())
    }

    /// Waits until this node has applied the committed records of a client's partition of
    /// `__mqtt_sessions`, even if that partition is changing its leader.
    async fn catch_up_on_claims(&self, client: &str) -> Result<(), ConnectError> {
        let env = &self.core.env;
        let owners = &self.sessions.owners;
        let deadline = env.now() + CLAIM_CATCH_UP_WAIT;
        let part = owners.part_of(client);
        while owners.apply_committed(part).await.is_err() {
            if env.now() >= deadline || self.sessions.is_closing() {
                return Err(ConnectError::Unavailable);
            }
            env.sleep(CLAIM_PAUSE).await;
        }
        Ok(())
    }

    /// Makes this node the owner of a client's session and loads the session into memory. An
    /// ownership claim of `term` for `user` is written first, if a claim is needed. With a
    /// connecting `caller`, a missing session is begun as a new one. The caller holds the session's
    /// `acquiring` lock.
    pub(crate) async fn take_session(
        self: &Arc<Self>,
        client: &Arc<str>,
        term: u32,
        caller: Option<&Caller>,
        user: Option<Arc<User>>,
    ) -> Result<Arc<SessionEntry>, ErrorCode> {
        let part = self.sessions.owners.part_of(client);
        let owner = self.core.me();
        let former = self.sessions.owners.claim(client);
        let mut claim = former.filter(|claim| claim.owner == owner);
        // Under an older claim of this node, records may be in flight that are not applied yet.
        let mut may_have_records = claim.is_some();
        if claim.is_none() && !self.sessions.owners.needs_no_claim(client) {
            let term = term.max(self.sessions.lowest_term(client));
            let new = Claim { term, owner };
            let at = Box::pin(self.claims.claim(client, new, user.as_deref())).await?;
            // No other node has written after the claim, so the state applied up to the claim is
            // the last owner's final state.
            self.sessions.owners.applied_to(part, at.next()).await?;
            claim = Some(new);
            may_have_records = !self.sessions.owners.has_only_claim(client);
        }

        let session = self.sessions.owners.session(client).unwrap_or_default();
        if session.claim != claim {
            return Err(ErrorCode::NotCoordinator);
        }

        let entry = match caller {
            Some(caller) if session.is_fresh() => {
                let id = self.core.env.random_uuid();
                let mut state =
                    SessionState::new(id, caller.clone(), user, self.sessions.queue_limits());
                state.inherit(self.sessions.owners.undeleted(client), may_have_records);
                if let Some(claim) = claim {
                    state.note_claimed(claim, session.claimed_for);
                }

                let entry = Arc::new(SessionEntry::new(
                    self.sessions.next_number(),
                    client.clone(),
                    state,
                ));
                self.sessions.entries.insert(entry.clone());
                entry
            }
            _ => Box::pin(self.restore(client, session, former)).await,
        };

        // A later claim may have been admitted or applied before there was an entry to be lost.
        let newer = {
            let known = part.known.lock();
            let admitted = if claim.is_none() {
                known.admitted.claim(client)
            } else {
                None
            };
            admitted.or_else(|| known.claim(client))
        };
        if let Some(newer) = newer {
            self.claims.learned_claim(client, newer);
        }

        // The partition may have got another replica meanwhile.
        self.claims.register(&entry).await;
        Ok(entry)
    }

    /// Rebuilds a stored session in memory, and starts the timers of its will and expiry. A session
    /// that has expired ends. `former` is the claim of the previous owner.
    pub(crate) async fn restore(
        self: &Arc<Self>,
        client: &Arc<str>,
        mut session: ReplayedSession,
        former: Option<Claim>,
    ) -> Arc<SessionEntry> {
        for origin in session.will_origins() {
            self.wills.losses.resolve(origin, former).await;
        }

        let mut state = self.sessions.rebuild(client, session);
        self.sessions.revoke(&mut state);
        let epoch = state.epoch();
        let expiry_s = state.expiry_s();
        let delay_s = state.will().map(|will| will.delay_s);
        let age_ms = |since_ms| self.core.env.deletion_timeline().age_ms(since_ms);
        let elapsed_ms = state.offline_since_ms().map_or(0, age_ms);
        let elapsed_s = u32::try_from(elapsed_ms.max(0) / 1000).unwrap_or(u32::MAX);
        let due_wills = state.due_wills().to_vec();

        let entry = Arc::new(SessionEntry::new(
            self.sessions.next_number(),
            client.clone(),
            state,
        ));
        // Take `control` before a connection can find the entry.
        let control = entry.control.lock().await;
        self.sessions.entries.insert(entry.clone());
        for due in due_wills {
            self.wills.wind_up_due(&entry, Some(due));
        }

        if expiry_s != u32::MAX && elapsed_s >= expiry_s {
            self.metrics.sessions_expired.inc_by((expiry_s > 0).into());
            self.end_session(&entry).await;
        } else {
            self.start_timers(&entry, epoch, expiry_s, delay_s, elapsed_s);
        }
        drop(control);
        entry
    }
}
