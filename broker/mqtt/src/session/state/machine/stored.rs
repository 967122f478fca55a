//! The inputs that track what `__mqtt_sessions` holds of a session: this node's claim, and the
//! records that have to be written or deleted, or that the session is rebuilt from.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::{Caller, coordinator::KeyValue, routing::wire::Claim};
use mainstem_broker_mapping::{
    User,
    replay::{self, ReplayStart},
    topic::{self, ParsedFilter},
};
use mainstem_broker_mqtt_base::PublishError;
use mainstem_record::{Offset, PartitionId};

use super::{SessionState, life::Life, publishes::Inbound};
use crate::{
    delivery::InProgress,
    session::{
        inbox::{LazyInbox, QueueLimits, inflight::InflightMessage},
        records::{
            Intent, Key, Options, OutboundRecord, ReplayRecord, SessionRecord, SubscriptionRecord,
            WillOrigin, decode_claim,
        },
        retained::stored::retained_record,
        state::{due_wills::DueWill, subscription::Subscription},
    },
    share::name::SharedFilter,
};

/// The claim by which this node owns a session.
pub(super) enum Ownership {
    /// The session has needed no claim so far (`session/store/owners.rs`).
    Unclaimed,
    /// The first claim is not known to be committed, so publishes do not carry it yet.
    Claiming(Claim),
    Claimed(Claim),
}

/// One MQTT session as decoded from its records in `__mqtt_sessions`, from which the in-memory
/// session is rebuilt.
#[derive(Default)]
pub(crate) struct ReplayedSession {
    pub(crate) claim: Option<Claim>,
    pub(crate) claimed_for: Option<Arc<User>>,
    record: Option<SessionRecord>,
    subscriptions: BTreeMap<String, SubscriptionRecord>,
    intents: HashMap<u16, Intent>,
    pub(crate) outbound: OutboundRecord,
    /// The client's unpublished wills that have their own records, by the session epoch of each
    /// will's connection.
    due_wills: BTreeMap<u32, SessionRecord>,
    has_site_report: bool,
}

// === impl ReplayedSession ===

impl ReplayedSession {
    /// Decodes one record of `__mqtt_sessions` into the session that is being rebuilt. Returns
    /// `None` if the record is corrupt.
    pub(crate) fn apply(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
        match Key::decode(key)? {
            Key::Session { .. } => self.record = Some(SessionRecord::decode(value)?),
            Key::Subscription { filter, .. } => {
                let record = SubscriptionRecord::decode(value)?;
                self.subscriptions.insert(filter.to_owned(), record);
            }
            Key::Intent { packet_id, .. } => {
                self.intents.insert(packet_id, Intent::decode(value)?);
            }
            Key::Outbound { .. } => self.outbound = OutboundRecord::decode(value)?,
            Key::Claim { .. } => {
                let (claim, user) = decode_claim(value)?;
                (self.claim, self.claimed_for) = (Some(claim), user.map(Arc::new));
            }
            Key::Will { epoch, .. } => {
                self.due_wills.insert(epoch, SessionRecord::decode(value)?);
            }
            Key::SiteReport { .. } => self.has_site_report = true,
            Key::Vector { .. } => return None,
        }
        Some(())
    }

    /// Returns the origins of the session's wills.
    pub(crate) fn will_origins(&mut self) -> Vec<&mut Option<WillOrigin>> {
        let records = self.record.iter_mut().chain(self.due_wills.values_mut());
        let with_will = records.filter(|record| record.will.is_some());
        with_will.map(|record| &mut record.will_origin).collect()
    }

    pub(crate) fn subscription_count(&self) -> usize {
        self.subscriptions.len()
    }

    /// Whether the session has no record other than a claim.
    pub(crate) fn is_fresh(&self) -> bool {
        self.record.is_none()
            && self.subscriptions.is_empty()
            && self.intents.is_empty()
            && self.due_wills.is_empty()
            && self.outbound == OutboundRecord::default()
    }
}

/// Rebuilds the caller and the user of the last connection from a session's record.
fn caller_of(client: &str, record: Option<&SessionRecord>) -> (Caller, Option<Arc<User>>) {
    let unknown = SocketAddr::new(IpAddr::from([0; 4]), 0);
    let mut caller = Caller::anonymous(mainstem_broker_core::Protocol::Mqtt, unknown, client);
    caller.login_rights = record.and_then(|record| record.login_rights.clone());
    let user = record
        .and_then(|record| record.user.as_ref())
        .map(|(user, address)| {
            caller.principal = user.principal.clone();
            caller.user_id = user.id.map(|id| id.0);
            caller.address.set_ip(*address);
            Arc::new(user.clone())
        });
    (caller, user)
}

// === impl SessionState ===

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
        self.has_site_report = false;
        self.unwritten_site_report = None;
        self.subscriptions.clear();
        self.has_restored_subscriptions = false;
        self.subscriptions_version += 1;
        self.inbound.clear();
        self.inbox = LazyInbox::new(limits);
        self.needs_reload = false;
        keys
    }

    /// Notes that the tombstones of the keys from [`Self::reset`] are durable.
    pub(crate) fn note_deleted(&mut self) {
        self.undeleted = Vec::new();
    }

    /// Returns the records to append, which `build` creates. A writer with an older epoch is
    /// rejected, and so is every writer once the session is gone (I-MQTT-4). A batch with positions
    /// is rejected as a whole after a violation.
    pub(crate) fn write(
        &mut self,
        epoch: u32,
        build: impl FnOnce(&mut Self) -> Vec<KeyValue>,
    ) -> Result<Vec<KeyValue>, PublishError> {
        if self.epoch != epoch || self.is_gone() {
            return Err(PublishError::Fenced);
        }
        let records = build(self);
        let has_positions =
            |record: &KeyValue| matches!(Key::decode(&record.key), Some(Key::Outbound { .. }));
        if self.needs_reload && records.iter().any(has_positions) {
            return Err(PublishError::Transient(
                "the session's positions failed a check".into(),
            ));
        }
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
        self.outbound_with(self.inbox.positions())
    }

    /// Starts to track the partitions in which a checkpoint must amend the present positions.
    /// `lagging` lists those, sorted, in which the session is not at the tail.
    pub(crate) fn track_moves(&mut self, lagging: Vec<PartitionId>) {
        self.inbox.follower_mut().track_moves(lagging);
    }

    /// Like [`Self::outbound_record`], with only the positions `feeds`.
    pub(crate) fn outbound_with(&self, feeds: Vec<(PartitionId, Offset)>) -> OutboundRecord {
        let inflight = self
            .inbox
            .inflight()
            .into_iter()
            .map(|(id, flight)| flight.record(id));
        let (retained, walks) = retained_record(&self.inbox);
        OutboundRecord {
            feeds,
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
        let intents = packet_ids
            .into_iter()
            .map(|packet_id| Key::Intent { client, packet_id }.encode());
        keys.extend(intents);
        if self.has_site_report {
            keys.push(Key::SiteReport { client }.encode());
        }
        keys.push(Key::Outbound { client }.encode());
        keys.push(Key::Session { client }.encode());
        keys
    }

    /// Turns a new session into an offline one that another broker has kept until now.
    pub(crate) fn import(&mut self, expiry_s: u32, now_ms: i64) {
        self.expiry_s = expiry_s;
        self.was_persistent = true;
        // A CONNECT resumes only a session that has had a connection, and so has an epoch above 0.
        self.fence();
        self.connection_epoch = self.epoch;
        self.life = Life::offline_since(now_ms);
    }

    /// Builds the state that a session's records describe. If the records say that the session is
    /// online, the connection counts as lost now.
    pub(crate) fn restore(
        client: &str,
        session: ReplayedSession,
        limits: QueueLimits,
        now_ms: i64,
        next_number: impl Fn() -> u64,
    ) -> Self {
        let (caller, mut user) = caller_of(client, session.record.as_ref());
        if session.record.is_none() {
            user.clone_from(&session.claimed_for);
        }

        let mut state = Self::new([0; 16], caller, user, limits);
        state.claimed_for = session.claimed_for.or(state.claimed_for);
        state.has_records = true;
        state.has_site_report = session.has_site_report;
        state.was_persistent = !session.subscriptions.is_empty() || !session.intents.is_empty();
        state.ownership = session
            .claim
            .map_or(Ownership::Unclaimed, Ownership::Claimed);
        state.life = Life::offline_since(now_ms);

        if let Some(record) = session.record {
            state.id = record.id;
            (state.epoch, state.connection_epoch) = (record.epoch, record.epoch);
            state.expiry_s = record.expiry_s;
            state.life = Life::offline_since(record.offline_since_ms.unwrap_or(now_ms));
            state.will = record.will.map(Box::new);
            state.will_origin = record.will_origin;
        }

        for record in session.due_wills.into_values() {
            // The session's record holds the same will until the next connection's record replaces
            // it.
            if record.epoch == state.connection_epoch {
                state.will = None;
            }
            state.epoch = state.epoch.max(record.epoch);
            let (caller, user) = caller_of(client, Some(&record));
            let due = DueWill::of(record, caller, user);
            state.order.due_wills.extend(due.map(Arc::new));
        }

        for (packet_id, intent) in session.intents {
            state.inbound.insert(packet_id, Inbound::of(intent));
        }
        if !session.outbound.feeds.is_empty() {
            state.inbox.follower_mut().park_all(&session.outbound.feeds);
        }
        for record in &session.outbound.inflight {
            state
                .inbox
                .restore_flight(record.packet_id, InflightMessage::from_record(record));
        }

        let mut starts: Arc<[(PartitionId, Offset)]> = Arc::default();
        for (filter, mut record) in session.subscriptions {
            record.starts.sort_unstable();
            // Filters that were subscribed to together share one list of starts.
            if *starts != *record.starts {
                starts = record.starts.into();
            }
            let restored =
                restore_subscription(&filter, record.options, &starts, record.in_progress)
                    .map(|subscription| (subscription.full.clone(), Arc::new(subscription)));
            state.subscriptions.extend(restored);
        }
        state.has_restored_subscriptions = true;

        restore_replays(next_number, &mut state, &session.outbound.replays);
        state.restore_retained(&session.outbound);
        state
    }
}

fn restore_subscription(
    full: &str,
    options: Options,
    starts: &Arc<[(PartitionId, Offset)]>,
    in_progress: InProgress,
) -> Option<Subscription> {
    let (filter, group) = match topic::parse_filter(full)? {
        ParsedFilter::Plain(filter) => (filter, None),
        ParsedFilter::Shared { group, filter } => (filter, Some(SharedFilter::new(group, filter))),
    };
    Some(Subscription {
        full: Arc::from(full),
        filter: Arc::from(filter),
        narrowed: None,
        group,
        replay: None,
        options,
        starts: starts.clone(),
        in_progress,
        has_stale_record: false,
    })
}

/// Turns the restored subscriptions that `records` name into replays. A `$replay` filter without a
/// record stays a plain filter that matches nothing, because the first release accepted such
/// filters.
fn restore_replays(
    next_number: impl Fn() -> u64,
    state: &mut SessionState,
    records: &[ReplayRecord],
) {
    for record in records {
        let parsed = replay::parse_subscription(&record.filter);
        let (Some(subscription), Some((Some(_), ParsedFilter::Plain(filter)))) =
            (state.subscriptions.get_mut(record.filter.as_str()), parsed)
        else {
            continue;
        };
        let start = Arc::new(ReplayStart {
            number: next_number(),
            from_ms: record.from_ms,
        });
        *subscription = Arc::new(Subscription {
            filter: Arc::from(filter),
            replay: Some(start.clone()),
            ..Subscription::clone(subscription)
        });
        let full = subscription.full.clone();
        state.inbox.add_replay(full, start, &record.positions, None);
    }
}
