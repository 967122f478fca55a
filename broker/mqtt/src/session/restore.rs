//! A session's entry, rebuilt from its applied records.

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use mainstem_broker_core::{Caller, routing::wire::Claim};
use mainstem_broker_mapping::{
    User,
    topic::{self, ParsedFilter},
};
use mainstem_record::{Offset, PartitionId};

use super::{
    DueWill, SessionEntry, State, Subscription,
    inbox::Flight,
    intents::Inbound,
    records::{
        Intent, Key, Options, OutboundRecord, SessionRecord, SubscriptionRecord, decode_claim,
        progress::ProgressRecord,
    },
};
use crate::{delivery::InProgress, hub::Hub, share::ShareGroup};

/// What the records say of one session.
#[derive(Default)]
pub(super) struct ReplayedSession {
    pub(super) claim: Option<Claim>,
    pub(super) claimed_for: Option<Arc<User>>,
    record: Option<SessionRecord>,
    subscriptions: BTreeMap<String, SubscriptionRecord>,
    intents: HashMap<u16, Intent>,
    outbound: OutboundRecord,
    /// By the owner epoch of their connections.
    due_wills: BTreeMap<u32, SessionRecord>,
}

// === impl ReplayedSession ===

impl ReplayedSession {
    /// Takes one of its records; `None` if that is corrupt.
    pub(super) fn apply(&mut self, key: &[u8], value: &[u8]) -> Option<()> {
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
            Key::Vector { .. } => return None,
        }
        Some(())
    }

    /// Moves its positions to the progress record that it refers to, if `find` has that generation.
    pub(super) fn advance<'a>(&mut self, find: impl FnOnce(u64) -> Option<&'a ProgressRecord>) {
        if let Some(reference) = self.outbound.progress.take()
            && let Some(progress) = find(reference.generation)
        {
            progress.advance(&reference, &mut self.outbound.feeds);
        }
    }

    /// Whether it has no record but a claim.
    pub(super) fn is_fresh(&self) -> bool {
        self.record.is_none()
            && self.subscriptions.is_empty()
            && self.intents.is_empty()
            && self.due_wills.is_empty()
            && self.outbound == OutboundRecord::default()
    }
}

/// Who connected, and its user.
fn caller_of(client: &str, record: Option<&SessionRecord>) -> (Caller, Option<Arc<User>>) {
    let unknown = SocketAddr::new(IpAddr::from([0; 4]), 0);
    let mut caller = Caller::anonymous(mainstem_broker_core::Protocol::Mqtt, unknown, client);
    caller.login_rights = record.and_then(|record| record.login_rights.clone());
    let user = record.and_then(|record| record.user.as_ref());
    let user = user.map(|(user, address)| {
        caller.principal = user.principal.clone();
        caller.user_id = user.id.map(|id| id.0);
        caller.address.set_ip(*address);
        Arc::new(user.clone())
    });
    (caller, user)
}

// === impl Hub ===

impl Hub {
    /// Gives a session its entry, and starts its timers. One that is over ends.
    pub(super) async fn restore(
        self: &Arc<Self>,
        client: &Arc<str>,
        session: ReplayedSession,
    ) -> Arc<SessionEntry> {
        let mut state = self.rebuild(client, session);
        self.revoke(&mut state);
        let (epoch, expiry_s) = (state.epoch, state.expiry_s);
        let delay_s = state.will.as_ref().map(|will| will.delay_s);
        let elapsed_ms = self
            .core
            .env
            .wall_ms()
            .saturating_sub(state.offline_since_ms);
        let elapsed_s = u32::try_from(elapsed_ms.max(0) / 1000).unwrap_or(u32::MAX);
        let due_wills = state.due_wills.clone();
        let entry = Arc::new(SessionEntry::new(self.next_number(), client.clone(), state));
        // Before a connection can find it.
        let control = entry.control.lock().await;
        self.sessions.entries.insert(entry.clone());
        for due in due_wills {
            self.wind_up_due(&entry, Some(due));
        }
        if expiry_s != u32::MAX && elapsed_s >= expiry_s {
            self.metrics.sessions_expired.inc_by((expiry_s > 0).into());
            self.end_session(&entry).await;
        } else {
            self.start_timers(&entry, epoch, (expiry_s, delay_s), elapsed_s);
        }
        drop(control);
        entry
    }

    /// The state that a session's records describe. If they say that it is online, its connection
    /// counts as lost now.
    pub(super) fn rebuild(&self, client: &str, session: ReplayedSession) -> State {
        let (caller, mut user) = caller_of(client, session.record.as_ref());
        if session.record.is_none() {
            user.clone_from(&session.claimed_for);
        }
        let mut state = State::new([0; 16], caller, user, self.queue_limits());
        state.claimed_for = session.claimed_for.or(state.claimed_for);
        state.durable = true;
        state.was_persistent = !session.subscriptions.is_empty();
        state.claim = session.claim;
        state.offline_since_ms = self.core.env.wall_ms();
        if let Some(record) = session.record {
            state.id = record.id;
            (state.epoch, state.connection_epoch) = (record.epoch, record.epoch);
            state.expiry_s = record.expiry_s;
            state.offline_since_ms = record.offline_since_ms.unwrap_or(state.offline_since_ms);
            state.will = record.will.map(Box::new);
        }
        for record in session.due_wills.into_values() {
            // The session's record has the same will until the next connection's replaces it.
            if record.epoch == state.connection_epoch {
                state.will = None;
            }
            state.epoch = state.epoch.max(record.epoch);
            let sender = caller_of(client, Some(&record));
            let due = DueWill::of(record, sender);
            state.due_wills.extend(due.map(Arc::new));
        }
        for (packet_id, intent) in session.intents {
            state.inbound.insert(packet_id, Inbound::of(intent));
        }
        for (partition, next) in &session.outbound.feeds {
            state.inbox.follower_mut().park_at(*partition, *next);
        }
        for record in &session.outbound.inflight {
            state
                .inbox
                .restore_flight(record.packet_id, Flight::from_record(record));
        }
        let mut starts: Arc<[(PartitionId, Offset)]> = Arc::default();
        for (filter, mut record) in session.subscriptions {
            record.starts.sort_unstable();
            // Filters that were subscribed to together share their starts.
            if *starts != *record.starts {
                starts = record.starts.into();
            }
            let restored =
                self.restore_subscription(&filter, record.options, &starts, record.in_progress);
            let restored = restored.map(|it| (it.full.clone(), Arc::new(it)));
            state.subscriptions.extend(restored);
        }
        super::replays::restore(self, &mut state, &session.outbound.replays);
        super::retained::restore(&mut state, &session.outbound);
        state
    }

    fn restore_subscription(
        &self,
        full: &str,
        options: Options,
        starts: &Arc<[(PartitionId, Offset)]>,
        in_progress: InProgress,
    ) -> Option<Subscription> {
        let (filter, group) = match topic::parse_filter(full)? {
            ParsedFilter::Plain(filter) => (filter, None),
            ParsedFilter::Shared { group, filter } => {
                (filter, Some(ShareGroup::new(group, filter)))
            }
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
}
