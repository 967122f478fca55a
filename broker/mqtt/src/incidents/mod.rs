//! This node's memory of what has gone wrong for each device.
//!
//! A clean session leaves nothing behind, and a search of all sessions for the troubled ones would
//! be slow. So each incident is noted in a small table when the incident happens. An entry only
//! makes a device a suspect, because the device may have recovered at another node;
//! `operator/trouble` decides. Each kind of incident has its own table and bound, so that failed
//! logins, which anyone can cause, evict nothing else. No other lock is taken under a table's lock.
//!
//! The tables are lost when their node stops. Without presence, that node's clean sessions then do
//! not count as lost, and an earlier loss at another node can reappear. With presence, a new leader
//! of `mqtt.presence` reads the losses again, even those whose sessions were deleted, except those
//! of a user that has a permanent ban.

mod table;
mod window;

use std::{
    borrow::Cow,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    ops::Bound,
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};

use mainstem_admin_types::mqtt::{
    ConnectionEnd, DeviceState, GrantedSubscription, RejectedConnect, SentPackets,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::{
    table::{ClientTable, Incident},
    window::EventWindow,
};

/// The window in which disconnects, takeovers and failed logins are counted.
pub(crate) const RECENT_MS: i64 = 5 * 60_000;
/// The time for which a lost, rejected or failing device is listed.
pub(crate) const LISTED_MS: i64 = 7 * 86_400_000;
/// The time for which a connection counts as throttled after reporting a pause.
pub(crate) const THROTTLED_MS: i64 = 30_000;
/// The age up to which a connection that closes without a DISCONNECT is an [`EarlyLoss`].
pub(crate) const EARLY_LOSS_MS: i64 = 10_000;
/// The maximum length of a topic or filter that a verdict names.
pub(crate) const NAMED_BYTES_MAX: usize = 300;
/// The maximum number of disconnects that a node keeps of one client.
const ENDS_MAX: usize = 10;
/// The bound of the table of losses.
const LOSSES_BYTES_MAX: usize = 16 << 20;
/// The bound of each other table.
const TABLE_BYTES_MAX: usize = 4 << 20;
/// The number of entries that a search examines while holding a table's lock.
const SEARCH_STEP: usize = 512;

pub(crate) const TAKEN_OVER: &str = "taken_over";

/// A hash of the name of an incident's user, by which a retirement finds the user's incidents.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct UserKey(u64);

/// The last publish of a connection whose publishes all fail.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FailedPublish {
    /// The time of the publish, or of the connection's end if the connection has ended since.
    pub(crate) at_ms: i64,
    /// The MQTT topic. Empty if the topic is too long, or the verdict must not name it.
    pub(crate) topic: String,
    /// A clause that can follow "because".
    pub(crate) cause: Cow<'static, str>,
}

/// A connection that has closed without a DISCONNECT soon after its start.
#[derive(Serialize, Deserialize)]
pub(crate) struct EarlyLoss {
    /// The time of the connection's end.
    pub(crate) at_ms: i64,
    pub(crate) sent: SentPackets,
}

/// An irregular disconnect.
pub(crate) struct NotedEnd {
    pub(crate) end: ConnectionEnd,
    /// `None` unless the disconnect is an [`EarlyLoss`].
    pub(crate) sent: Option<SentPackets>,
}

/// A pause that a quota has imposed on a connection.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct QuotaPause {
    pub(crate) at_ms: i64,
    /// The quota's key, such as `mqtt_message_rate`.
    pub(crate) quota: String,
}

/// A note that the ACLs have withheld topics from a subscriber.
#[derive(Clone)]
pub(crate) struct Withholding {
    pub(crate) at_ms: i64,
    /// The subscription, if SUBACK has rejected it, so that the session does not have it.
    pub(crate) rejected: Option<GrantedSubscription>,
}

/// The part of the client ids that a search for suspects covers.
pub(crate) struct SuspectSearch<'a> {
    pub(crate) from: Bound<&'a str>,
    pub(crate) prefix: &'a str,
    /// The number of suspects after which the search of one table ends.
    pub(crate) limit: usize,
    pub(crate) now_ms: i64,
}

pub(crate) struct Incidents {
    /// The node's uptime at which the tables began to fill.
    pub(crate) began_at: Duration,
    /// The time of the oldest disconnect that this node has read in `mqtt.presence`, or `i64::MAX`.
    oldest_presence_ms: AtomicI64,
    /// The last irregular disconnects of each client, newest first.
    ends: Mutex<ClientTable<Vec<NotedEnd>>>,
    /// The losses at this node, and in the partitions of `mqtt.presence` that this node leads,
    /// after which the client is not known to have come back.
    losses: Mutex<ClientTable<ConnectionEnd>>,
    /// The last rejection of each client id that is known to belong to a device.
    rejected_devices: Mutex<ClientTable<RejectedConnect>>,
    /// The last rejection of each other client id.
    rejected_strangers: Mutex<ClientTable<RejectedConnect>>,
    failing: Mutex<ClientTable<FailedPublish>>,
    withheld: Mutex<ClientTable<Withholding>>,
    throttled: Mutex<ClientTable<QuotaPause>>,
    pub(crate) failed_logins: Mutex<EventWindow>,
    pub(crate) takeovers: Mutex<EventWindow>,
}

/// Whether a connection that has ended for `reason` was lost, rather than closed on purpose by the
/// client, by a successor or by an operator.
pub(crate) fn is_loss(reason: &str) -> bool {
    !matches!(
        reason,
        "client"
            | "client_with_will"
            | TAKEN_OVER
            | "kicked"
            | "user_removed"
            | "password_changed"
            | "banned"
            | "certificate_revoked"
    )
}

/// Whether a failing device stays failing after a disconnect for `reason`: the client has left, or
/// a rejected publish has closed its MQTT 3 connection.
pub(crate) fn keeps_failing(reason: &str) -> bool {
    matches!(
        reason,
        "client" | "client_with_will" | "not_authorized" | "payload_format" | "topic" | "quota"
    )
}

/// Returns the time of the oldest incident for which a device is listed in `state`.
fn listed_since_ms(state: DeviceState, now_ms: i64) -> i64 {
    match state {
        DeviceState::Lost | DeviceState::Rejected | DeviceState::Failing => now_ms - LISTED_MS,
        DeviceState::Flapping | DeviceState::SharedId => now_ms - RECENT_MS,
        DeviceState::Throttled => now_ms - THROTTLED_MS,
        DeviceState::Withheld
        | DeviceState::Online
        | DeviceState::Offline
        | DeviceState::Silent => i64::MIN,
    }
}

impl UserKey {
    /// The key of an incident that ends with its connection, so that no retirement looks for it.
    const UNUSED: Self = Self(0);

    /// `name` is `None` for an anonymous client.
    pub(crate) fn of(name: Option<&str>) -> Self {
        Self(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
    }
}

// === impl Incidents ===

impl Incidents {
    pub(crate) fn new(began_at: Duration) -> Self {
        Self {
            began_at,
            oldest_presence_ms: AtomicI64::new(i64::MAX),
            ends: Mutex::new(ClientTable::new(TABLE_BYTES_MAX)),
            losses: Mutex::new(ClientTable::new(LOSSES_BYTES_MAX)),
            rejected_devices: Mutex::new(ClientTable::new(TABLE_BYTES_MAX)),
            rejected_strangers: Mutex::new(ClientTable::new(TABLE_BYTES_MAX)),
            failing: Mutex::new(ClientTable::new(TABLE_BYTES_MAX)),
            withheld: Mutex::new(ClientTable::new(TABLE_BYTES_MAX)),
            throttled: Mutex::new(ClientTable::new(TABLE_BYTES_MAX)),
            failed_logins: Mutex::default(),
            takeovers: Mutex::default(),
        }
    }

    /// Notes that `mqtt.presence` has recorded the losses since `at_ms`.
    pub(crate) fn note_presence(&self, at_ms: i64) {
        self.oldest_presence_ms.fetch_min(at_ms, Ordering::Relaxed);
    }

    /// Returns the time for which `mqtt.presence` is known to have recorded the losses.
    pub(crate) fn presence_age_ms(&self, now_ms: i64) -> i64 {
        let oldest_ms = self.oldest_presence_ms.load(Ordering::Relaxed);
        now_ms.saturating_sub(oldest_ms).max(0)
    }

    /// Notes a loss, a takeover, or a disconnect that has closely followed another one.
    pub(crate) fn note_end(&self, client_id: &Arc<str>, user: UserKey, noted: NotedEnd) {
        let end = &noted.end;
        if end.reason == TAKEN_OVER {
            self.takeovers.lock().add(end.at_ms);
        } else if is_loss(&end.reason) {
            self.note_loss(client_id.clone(), user, end.clone());
        }
        let mut table = self.ends.lock();
        let mut ends = table.remove(client_id).unwrap_or_default();
        ends.truncate(ENDS_MAX - 1);
        ends.reserve_exact(1);
        ends.insert(0, noted);
        table.insert(client_id.clone(), user, ends);
    }

    pub(crate) fn note_loss(&self, client_id: Arc<str>, user: UserKey, end: ConnectionEnd) {
        let mut losses = self.losses.lock();
        if losses
            .get(&client_id)
            .is_none_or(|known| known.at_ms < end.at_ms)
        {
            losses.insert(client_id, user, end);
        }
    }

    /// Forgets a client's loss up to `until_ms`, because the client has come back or was deleted.
    pub(crate) fn forget_loss(&self, client_id: &str, until_ms: i64) {
        self.losses.lock().remove_until(client_id, until_ms);
    }

    /// Forgets a client's rejection up to `until_ms`.
    pub(crate) fn forget_rejection(&self, client_id: &str, until_ms: i64) {
        self.rejected_devices
            .lock()
            .remove_until(client_id, until_ms);
        self.rejected_strangers
            .lock()
            .remove_until(client_id, until_ms);
    }

    /// Notes a rejected CONNECT. `is_device` is false for a client id that may be made up.
    pub(crate) fn note_rejection(
        &self,
        client_id: &str,
        is_device: bool,
        rejection: RejectedConnect,
    ) {
        let table = if is_device {
            &self.rejected_devices
        } else {
            &self.rejected_strangers
        };
        let user = UserKey::of(rejection.user.as_deref());
        table.lock().insert(client_id.into(), user, rejection);
    }

    pub(crate) fn note_failure(&self, client_id: &Arc<str>, user: UserKey, failure: FailedPublish) {
        self.failing.lock().insert(client_id.clone(), user, failure);
    }

    /// Forgets a client's failed publish up to `until_ms`.
    pub(crate) fn forget_failure(&self, client_id: &str, until_ms: i64) {
        self.failing.lock().remove_until(client_id, until_ms);
    }

    /// Forgets the incidents for which the offline devices of a user are listed.
    pub(crate) fn forget_user(&self, user: UserKey) {
        self.ends.lock().remove_user(user);
        self.losses.lock().remove_user(user);
        self.rejected_devices.lock().remove_user(user);
        self.rejected_strangers.lock().remove_user(user);
        self.failing.lock().remove_user(user);
    }

    pub(crate) fn count_failed_login(&self, now_ms: i64) {
        self.failed_logins.lock().add(now_ms);
    }

    pub(crate) fn note_withholding(&self, client_id: &Arc<str>, withholding: Withholding) {
        self.withheld
            .lock()
            .insert(client_id.clone(), UserKey::UNUSED, withholding);
    }

    /// Forgets that the ACLs have withheld topics from a client up to `until_ms`.
    pub(crate) fn forget_withholding(&self, client_id: &str, until_ms: i64) {
        self.withheld.lock().remove_until(client_id, until_ms);
    }

    pub(crate) fn note_pause(&self, client_id: &Arc<str>, pause: QuotaPause) {
        self.throttled
            .lock()
            .insert(client_id.clone(), UserKey::UNUSED, pause);
    }

    pub(crate) fn ends(&self, client_id: &str) -> Vec<ConnectionEnd> {
        let table = self.ends.lock();
        let ends = table.get(client_id).into_iter().flatten();
        ends.map(|noted| noted.end.clone()).collect()
    }

    pub(crate) fn early_losses(&self, client_id: &str) -> Vec<EarlyLoss> {
        let early_loss = |noted: &NotedEnd| {
            Some(EarlyLoss {
                at_ms: noted.end.at_ms,
                sent: noted.sent?,
            })
        };

        let table = self.ends.lock();
        let ends = table.get(client_id).into_iter().flatten();
        ends.filter_map(early_loss).collect()
    }

    pub(crate) fn loss(&self, client_id: &str) -> Option<ConnectionEnd> {
        self.losses.lock().get(client_id).cloned()
    }

    pub(crate) fn rejection(&self, client_id: &str) -> Option<RejectedConnect> {
        [&self.rejected_devices, &self.rejected_strangers]
            .into_iter()
            .filter_map(|table| table.lock().get(client_id).cloned())
            .max_by_key(|rejection| rejection.at_ms)
    }

    pub(crate) fn failure(&self, client_id: &str) -> Option<FailedPublish> {
        self.failing.lock().get(client_id).cloned()
    }

    pub(crate) fn withholding(&self, client_id: &str) -> Option<Withholding> {
        self.withheld.lock().get(client_id).cloned()
    }

    pub(crate) fn pause(&self, client_id: &str) -> Option<QuotaPause> {
        self.throttled.lock().get(client_id).cloned()
    }

    /// Returns the first client ids of each table whose devices may be in `state`.
    pub(crate) fn suspects(&self, state: DeviceState, search: &SuspectSearch<'_>) -> Vec<Arc<str>> {
        let since_ms = listed_since_ms(state, search.now_ms);
        match state {
            DeviceState::Lost => search.run(&self.losses, |loss| loss.at_ms >= since_ms),
            DeviceState::Rejected => [&self.rejected_devices, &self.rejected_strangers]
                .into_iter()
                .flat_map(|table| search.run(table, |rejection| rejection.at_ms >= since_ms))
                .collect(),
            // Two recent disconnects suffice, because other nodes may have further ones.
            DeviceState::Flapping | DeviceState::SharedId => search.run(&self.ends, |ends| {
                ends.get(1).is_some_and(|noted| noted.end.at_ms >= since_ms)
            }),
            DeviceState::Failing => search.run(&self.failing, |failure| failure.at_ms >= since_ms),
            DeviceState::Withheld => search.run(&self.withheld, |_| true),
            DeviceState::Throttled => search.run(&self.throttled, |pause| pause.at_ms >= since_ms),
            DeviceState::Online | DeviceState::Offline | DeviceState::Silent => Vec::new(),
        }
    }

    /// Whether a bound has evicted an incident for which a device might still be listed in `state`.
    pub(crate) fn has_evicted(&self, state: DeviceState, now_ms: i64) -> bool {
        let evicted_ms = match state {
            DeviceState::Lost => self.losses.lock().evicted_ms(),
            DeviceState::Rejected => {
                let of_devices = self.rejected_devices.lock().evicted_ms();
                of_devices.max(self.rejected_strangers.lock().evicted_ms())
            }
            DeviceState::Flapping | DeviceState::SharedId => self.ends.lock().evicted_ms(),
            DeviceState::Failing => self.failing.lock().evicted_ms(),
            DeviceState::Withheld => self.withheld.lock().evicted_ms(),
            DeviceState::Throttled => self.throttled.lock().evicted_ms(),
            DeviceState::Online | DeviceState::Offline | DeviceState::Silent => None,
        };
        evicted_ms >= Some(listed_since_ms(state, now_ms))
    }
}

// === impl SuspectSearch ===

impl SuspectSearch<'_> {
    fn run<V: Incident>(
        &self,
        table: &Mutex<ClientTable<V>>,
        is_suspect: impl Fn(&V) -> bool,
    ) -> Vec<Arc<str>> {
        let mut found = Vec::new();
        let mut after: Option<Arc<str>> = None;
        while found.len() < self.limit {
            let table = table.lock();
            let from = after.as_deref().map_or(self.from, Bound::Excluded);
            let step = table.range(from).take(SEARCH_STEP);
            let mut last = None;
            for (client_id, value) in step.take_while(|(id, _)| id.starts_with(self.prefix)) {
                if is_suspect(value) {
                    found.push(client_id.clone());
                }
                last = Some(client_id);
            }
            let Some(last) = last else { break };
            after = Some(last.clone());
        }
        found
    }
}

// === impl Incident ===

impl Incident for ConnectionEnd {
    fn at_ms(&self) -> i64 {
        self.at_ms
    }

    fn heap_bytes(&self) -> usize {
        self.reason.len()
    }
}

impl Incident for Vec<NotedEnd> {
    fn at_ms(&self) -> i64 {
        self.first().map_or(i64::MIN, |noted| noted.end.at_ms)
    }

    fn heap_bytes(&self) -> usize {
        self.iter()
            .map(|noted| size_of_val(noted) + noted.end.heap_bytes())
            .sum()
    }
}

impl Incident for RejectedConnect {
    fn at_ms(&self) -> i64 {
        self.at_ms
    }

    fn heap_bytes(&self) -> usize {
        self.reason.len() + self.user.as_ref().map_or(0, String::len)
    }
}

impl Incident for FailedPublish {
    fn at_ms(&self) -> i64 {
        self.at_ms
    }

    fn heap_bytes(&self) -> usize {
        self.topic.len()
    }
}

impl Incident for Withholding {
    fn at_ms(&self) -> i64 {
        self.at_ms
    }

    fn heap_bytes(&self) -> usize {
        self.rejected
            .as_ref()
            .map_or(0, |rejected| rejected.filter.len())
    }
}

impl Incident for QuotaPause {
    fn at_ms(&self) -> i64 {
        self.at_ms
    }

    fn heap_bytes(&self) -> usize {
        self.quota.len()
    }
}
