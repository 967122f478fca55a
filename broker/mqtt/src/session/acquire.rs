//! How a node becomes the owner of a session, and how it stops being it.

use std::sync::Arc;

use mainstem_broker_core::{
    Caller, ErrorCode,
    coordinator::KeyValue,
    routing::{
        AccessTicket, PartitionAccess,
        wire::{Claim, Guard, GuardKind, Item},
    },
};
use mainstem_broker_mapping::User;
use mainstem_log::{Ack, AppendError};
use mainstem_record::Offset;

use super::{
    SessionEntry, State, append_error,
    records::{Key, encode_claim},
};
use crate::{
    ConnectError, PublishError,
    hub::Hub,
    limits::{CLAIM_ATTEMPTS_MAX, CLAIM_PAUSE, SESSIONS_MAX},
    rules::Standing,
};

// === impl State ===

impl State {
    fn claim_and_user(&self) -> (Option<Claim>, Option<Arc<User>>) {
        (self.claim, self.claimed_for.clone())
    }
}

// === impl Hub ===

impl Hub {
    /// Appends records of a session under the claim of its owner.
    pub(crate) async fn append_owned(
        &self,
        guard: Guard,
        records: &[KeyValue],
    ) -> Result<AccessTicket, AppendError> {
        let index = self.sessions.store.partition_of(guard.client.as_bytes());
        let append = self.sessions.store.append_of(records, Ack::Durable);
        let access = self.sessions.store.writer(index);
        match access.map_err(|_| AppendError::NotLeader)? {
            PartitionAccess::Local(..) => {
                let item = Item::new(append, Some(guard))?;
                let id = self.sessions.store.partition_id(index);
                let append = self.leader.enqueue_items(id, &[&item], None).await.pop();
                append.ok_or(AppendError::NotLeader)?.ticket
            }
            remote @ PartitionAccess::Remote(..) => {
                remote.append_guarded(append, || Some(guard)).await
            }
        }
    }

    /// Makes this node the owner of a client's session, if it is not. Returns its entry, with the
    /// state that the last owner has left. Another user's session stays where it is.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        caller: &Caller,
        user: Option<&Arc<User>>,
    ) -> Result<Arc<SessionEntry>, ConnectError> {
        let client = &caller.client_id;
        let mut term = 0;
        for attempt in 0..CLAIM_ATTEMPTS_MAX {
            // Outside the lock, which the other node's request would wait for in turn.
            let released = self.request_release(client, user.map(Arc::as_ref)).await;
            let _turn = self.sessions.owners.acquiring(client).lock().await;
            if let Some(entry) = self.sessions.entries.get(client) {
                self.register(&entry).await;
                return Ok(entry);
            }
            if self.is_foreign(client, user.map(Arc::as_ref)).await? {
                return Err(self.reject_foreign(caller));
            }
            let offline = usize::try_from(self.metrics.sessions_offline.get()).unwrap_or(0);
            if self.sessions.entries.len() + offline >= SESSIONS_MAX
                && !self.sessions.owners.has(client)
            {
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
                // Another node has claimed it.
                Err(ErrorCode::NotCoordinator) => {
                    let applied = self
                        .sessions
                        .owners
                        .apply_committed(self.sessions.owners.part_of(client));
                    applied.await.map_err(|_| ConnectError::Unavailable)?;
                    if self.sessions.owners.claim(client) == known {
                        self.core.env.sleep(CLAIM_PAUSE).await;
                    }
                }
                Err(_) => return Err(ConnectError::Unavailable),
            }
        }
        Err(ConnectError::Unavailable)
    }

    /// Whether the log says that a session is another user's than `claimant`'s.
    async fn is_foreign(
        &self,
        client: &str,
        claimant: Option<&User>,
    ) -> Result<bool, ConnectError> {
        let seems_foreign = || {
            let user = self.sessions.owners.user(client);
            Standing::of(self.rules.as_deref(), user.as_deref(), claimant) == Standing::Foreign
        };
        if self.rules.is_none() || !seems_foreign() {
            return Ok(false);
        }
        // It may just have ended.
        let applied = self
            .sessions
            .owners
            .apply_committed(self.sessions.owners.part_of(client));
        applied.await.map_err(|_| ConnectError::Unavailable)?;
        Ok(seems_foreign())
    }

    /// Gives a session that has no entry one, after a claim of `term` for `user` if it needs one. A new
    /// session is begun for a `caller` that connects. The caller holds the turn to acquire it.
    pub(super) async fn take_session(
        self: &Arc<Self>,
        client: &Arc<str>,
        term: u32,
        caller: Option<&Caller>,
        user: Option<Arc<User>>,
    ) -> Result<Arc<SessionEntry>, ErrorCode> {
        let (part, owner) = (self.sessions.owners.part_of(client), self.core.me());
        let mut claim = self
            .sessions
            .owners
            .claim(client)
            .filter(|it| it.owner == owner);
        // Under an older claim of this node, records may be in flight that are not applied yet.
        let mut may_have_records = claim.is_some();
        if claim.is_none() && !self.sessions.owners.needs_no_claim(client) {
            let term = term.max(self.sessions.lowest_term(client));
            let new = Claim { term, owner };
            let at = Box::pin(self.claim(client, new, user.as_deref())).await?;
            // Nobody else has written after the claim: what is applied then is what its owner left.
            self.sessions.owners.applied_to(part, at.next()).await?;
            claim = Some(new);
            may_have_records = !self.sessions.owners.has_only_claim(client);
        }
        let session = self.sessions.owners.session(client).unwrap_or_default();
        if session.claim != claim {
            return Err(ErrorCode::NotCoordinator);
        }
        let entry = match caller.filter(|_| session.is_fresh()) {
            Some(caller) => {
                let id = self.core.env.random_uuid();
                let mut state = State::new(id, caller.clone(), user, self.queue_limits());
                state.claim = claim;
                state.undeleted = self.sessions.owners.undeleted(client);
                state.durable = may_have_records || !state.undeleted.is_empty();
                if claim.is_some() {
                    state.claimed_for = session.claimed_for;
                }
                let entry = Arc::new(SessionEntry::new(self.next_number(), client.clone(), state));
                self.sessions.entries.insert(entry.clone());
                entry
            }
            None => Box::pin(self.restore(client, session)).await,
        };
        // A later claim may have been admitted or applied before there was an entry to be lost.
        let newer = {
            let known = part.known.lock();
            let admitted = known.admitted.claim(client).filter(|_| claim.is_none());
            admitted.or_else(|| known.claim(client))
        };
        if let Some(newer) = newer {
            self.learned_claim(client, newer);
        }
        // The partition may have got another replica meanwhile.
        self.register(&entry).await;
        Ok(entry)
    }

    /// Claims a session; returns the offset of the claim's record.
    async fn claim(
        &self,
        client: &str,
        claim: Claim,
        user: Option<&User>,
    ) -> Result<Offset, ErrorCode> {
        let appended = match self
            .append_claim(client, (claim, user), GuardKind::New)
            .await
        {
            Ok(ticket) => ticket.await,
            Err(error) => Err(error),
        };
        match appended {
            Ok(appended) => Ok(appended.base_offset),
            // Somebody has claimed it whose claim is not applied here yet.
            Err(AppendError::InvalidProducerEpoch) => Err(ErrorCode::NotCoordinator),
            Err(_) => Err(ErrorCode::CoordinatorNotAvailable),
        }
    }

    async fn append_claim(
        &self,
        client: &str,
        (claim, user): (Claim, Option<&User>),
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
        self.append_owned(guard, &[record]).await
    }

    /// Proves that this node still owns a session, by writing its claim again: the partition's leader
    /// admits that only from the owner. What is applied here may be out of date.
    pub(crate) async fn confirm_claim(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
    ) -> Result<(), PublishError> {
        if entry.state.lock().claim.is_none() {
            return Ok(());
        }
        let order = entry.writes.lock().await;
        let (Some(claim), user) = entry.state.lock().claim_and_user() else {
            return Ok(());
        };
        let named = (claim, user.as_deref());
        let appended = self
            .append_claim(&entry.client_id, named, GuardKind::Present)
            .await;
        drop(order);
        let confirmed = async { appended?.await }.await;
        if confirmed == Err(AppendError::InvalidProducerEpoch) {
            self.lose(entry);
        }
        confirmed.map(drop).map_err(|error| append_error(&error))
    }

    /// Makes the claim on a session name `user`, before that connects to it. The caller holds
    /// `control`. [`PublishError::Fenced`]: another node was first, and the entry is gone.
    pub(super) async fn claim_for(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        user: Option<&Arc<User>>,
    ) -> Result<(), PublishError> {
        let _order = entry.writes.lock().await;
        let (claim, former) = entry.state.lock().claim_and_user();
        if let Some(claim) = claim.filter(|_| former.as_ref() != user) {
            let named = (claim, user.map(Arc::as_ref));
            let appended = self.append_claim(&entry.client_id, named, GuardKind::New);
            let claimed = async { appended.await?.await }.await;
            if claimed == Err(AppendError::InvalidProducerEpoch) {
                self.lose(entry);
            }
            claimed.map_err(|error| append_error(&error))?;
        }
        entry.state.lock().claimed_for = user.cloned();
        Ok(())
    }

    /// Claims a session that has an entry and no claim, unless its partition is private.
    async fn register(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let is_claimed = entry.state.lock().claim.is_some();
        if !is_claimed
            && !self
                .sessions
                .owners
                .is_private(self.sessions.owners.part_of(&entry.client_id))
        {
            Box::pin(self.claim_entry(entry)).await;
        }
    }

    /// Claims a session that this node owns without a claim. Whether nothing is left to do.
    pub(super) async fn claim_entry(self: &Arc<Self>, entry: &Arc<SessionEntry>) -> bool {
        // No record may be enqueued between the claim and the knowledge of it.
        let _order = entry.writes.lock().await;
        let user = match &*entry.state.lock() {
            state if state.gone || state.claim.is_some() => return true,
            state => state.claimed_for.clone(),
        };
        let claim = Claim {
            term: 1,
            owner: self.core.me(),
        };
        let claimed = async {
            let named = (claim, user.as_deref());
            let appended = self.append_claim(&entry.client_id, named, GuardKind::New);
            let ticket = appended.await?;
            {
                let mut state = entry.state.lock();
                state.claim = Some(claim);
                state.is_claim_in_flight = true;
                state.durable = true;
            }
            ticket.await
        };
        match claimed.await {
            Ok(_) => entry.state.lock().is_claim_in_flight = false,
            Err(AppendError::InvalidProducerEpoch) => self.lose(entry),
            Err(error) => {
                tracing::warn!(%error, "failed to claim session ownership");
                return false;
            }
        }
        true
    }

    /// A claim is committed. If it is another node's, this one is not the owner any more.
    pub(super) fn learned_claim(self: &Arc<Self>, client: &str, claim: Claim) {
        if claim.owner == self.core.me() {
            return;
        }
        let Some(entry) = self.sessions.entries.get(client) else {
            return;
        };
        let is_newer = {
            let state = entry.state.lock();
            state.claim.is_none_or(|mine| claim.term > mine.term)
        };
        if is_newer {
            self.lose(&entry);
        }
    }

    /// The session has gone to another node: its connection here is told so, and nothing is kept or
    /// written of it.
    fn lose(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        {
            let mut state = entry.state.lock();
            if state.gone {
                return;
            }
            state.gone = true;
            if let Some(claim) = state.claim
                && (state.online || state.pending().is_some())
            {
                self.sessions.remember_lost(&entry.client_id, claim.term);
            }
            // Refuses what the connection still tries, and lets it see that it was taken over.
            state.raise_epoch();
            state.will = None;
            state.appends = None;
            self.sessions.timers.cancel(&mut state.timers);
        }
        self.sessions.entries.remove(entry);
        entry.notify.notify_one();
        entry.handover.notify_waiters();
        let (hub, entry) = (self.clone(), entry.clone());
        self.core.spawn("mqtt session lost", async move {
            let _control = entry.control.lock().await;
            if entry.state.lock().online {
                hub.detach(&entry);
            }
            entry.notify.notify_one();
        });
    }
}
