//! The inputs that track what `__mqtt_sessions` holds of a session: this node's claim, and the
//! records that have to be written or deleted.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_broker_core::{coordinator::KeyValue, routing::wire::Claim};
use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::PublishError;

use super::SessionState;
use crate::session::{
    inbox::{LazyInbox, QueueLimits},
    records::{Key, OutboundRecord, SessionRecord},
    retained::stored::retained_record,
};

/// The claim by which this node owns a session.
pub(super) enum Ownership {
    /// The session has needed no claim so far (`session/store/owners.rs`).
    Unclaimed,
    /// The first claim is not known to be committed, so publishes do not carry it yet.
    Claiming(Claim),
    Claimed(Claim),
}

impl SessionState {
    pub(crate) fn claim(&self) -> Option<Claim> {
        match self.ownership {
            Ownership::Unclaimed => None,
            Ownership::Claiming(claim) | Ownership::Claimed(claim) => Some(claim),
        }
    }

    pub(crate) fn committed_claim(&self) -> Option<Claim> {
        match self.ownership {
            Ownership::Unclaimed | Ownership::Claiming(_) => None,
            Ownership::Claimed(claim) => Some(claim),
        }
    }

    pub(crate) fn claimed_for(&self) -> Option<&Arc<User>> {
        self.claimed_for.as_ref()
    }

    pub(crate) fn has_records(&self) -> bool {
        self.has_records
    }

    pub(crate) fn was_persistent(&self) -> bool {
        self.was_persistent
    }

    pub(crate) fn has_undeleted(&self) -> bool {
        !self.undeleted.is_empty()
    }

    /// Whether `__mqtt_sessions` may have any record of this session, including the ownership
    /// claim.
    pub(crate) fn is_stored(&self) -> bool {
        self.has_records || self.claim().is_some()
    }

    pub(crate) fn note_claim_enqueued(&mut self, claim: Claim) {
        debug_assert!(self.claim().is_none(), "an entry has one claim");
        self.ownership = Ownership::Claiming(claim);
        self.has_records = true;
    }

    /// Notes that `claim` is committed and names `user`.
    pub(crate) fn note_claimed(&mut self, claim: Claim, user: Option<Arc<User>>) {
        self.ownership = Ownership::Claimed(claim);
        self.claimed_for = user;
    }

    pub(crate) fn note_claimed_for(&mut self, user: Option<Arc<User>>) {
        self.claimed_for = user;
    }

    /// Makes a new session responsible for the records that the client's earlier one may have left.
    pub(crate) fn inherit(&mut self, undeleted: Vec<Bytes>, may_have_records: bool) {
        self.has_records = may_have_records || !undeleted.is_empty();
        self.undeleted = undeleted;
    }

    /// Replaces the session by an empty one with a new `id`, and returns the keys to delete.
    #[must_use]
    pub(crate) fn reset(&mut self, client: &str, id: [u8; 16], limits: QueueLimits) -> Vec<Bytes> {
        let keys = self.stored_keys(client);
        if self.was_persistent {
            self.undeleted.clone_from(&keys);
        }
        self.expire();
        self.id = id;
        self.was_persistent = false;
        self.subscriptions.clear();
        self.subscriptions_version += 1;
        self.inbound.clear();
        self.inbox = LazyInbox::new(limits);
        keys
    }

    /// Notes that the tombstones of the keys from [`Self::reset`] are durable.
    pub(crate) fn note_deleted(&mut self) {
        self.undeleted = Vec::new();
    }

    /// Returns the records to append, which `build` creates. A writer with an older epoch is
    /// rejected, and so is every writer once the session is gone (I-MQTT-4).
    pub(crate) fn write(
        &mut self,
        epoch: u32,
        build: impl FnOnce(&mut Self) -> Vec<KeyValue>,
    ) -> Result<Vec<KeyValue>, PublishError> {
        if self.epoch != epoch || self.is_gone() {
            return Err(PublishError::Fenced);
        }
        let records = build(self);
        self.has_records |= !records.is_empty();
        Ok(records)
    }

    /// Notes a change of the positions. Returns whether to list the session for a checkpoint.
    #[must_use]
    pub(crate) fn mark_dirty(&mut self) -> bool {
        self.is_persistent() && !std::mem::replace(&mut self.is_dirty, true)
    }

    /// Takes the session off the list for a checkpoint, and returns whether to write the session.
    #[must_use]
    pub(crate) fn begin_checkpoint(&mut self) -> bool {
        self.is_dirty = false;
        self.is_online() && !self.is_gone()
    }

    pub(crate) fn session_record(&self) -> SessionRecord {
        SessionRecord {
            id: self.id,
            epoch: self.connection_epoch,
            expiry_s: self.expiry_s,
            offline_since_ms: self.offline_since_ms(),
            will: self.will.as_deref().cloned(),
            will_intent: None,
            will_origin: self.will_origin,
            user: self
                .user
                .as_deref()
                .map(|user| (user.clone(), self.caller.address.ip())),
            login_rights: self.caller.login_rights.clone(),
        }
    }

    /// Builds the session's delivery state for storage, from the current log positions and messages
    /// in flight.
    pub(crate) fn outbound_record(&self) -> OutboundRecord {
        let inflight = self
            .inbox
            .inflight()
            .into_iter()
            .map(|(id, flight)| flight.record(id));
        let (retained, walks) = retained_record(&self.inbox);
        OutboundRecord {
            feeds: self.inbox.positions(),
            inflight: inflight.collect(),
            replays: self.inbox.replay_records(),
            retained,
            walks,
            progress: None,
        }
    }

    /// Returns all keys that a session may have records for. The session's own key is last, so a crash
    /// during a deletion leaves a session that is deleted again, and never orphaned parts.
    pub(super) fn stored_keys(&self, client: &str) -> Vec<Bytes> {
        if !self.has_records {
            return Vec::new();
        }
        let filters = self.subscriptions.keys();
        let mut keys = self.undeleted.clone();
        keys.extend(filters.map(|filter| Key::Subscription { client, filter }.encode()));
        let mut packet_ids: Vec<u16> = self.inbound.keys().copied().collect();
        packet_ids.sort_unstable();
        let intents = packet_ids.into_iter();
        keys.extend(intents.map(|packet_id| Key::Intent { client, packet_id }.encode()));
        keys.push(Key::Outbound { client }.encode());
        keys.push(Key::Session { client }.encode());
        keys
    }
}
