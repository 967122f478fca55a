//! Collects what one node knows about a device, and combines the knowledge of several nodes.

use std::cmp::Reverse;

use mainstem_admin_types::mqtt::{ConnectionEnd, Grant, GrantedSubscription, RejectedConnect};
use serde::{Deserialize, Serialize};

use crate::{
    incidents::{EarlyLoss, FailedPublish, NAMED_BYTES_MAX, QuotaPause, RECENT_MS},
    operator::sessions::{Scope, SessionAdmin},
    session::{
        pace::pace,
        state::{SessionEntry, connection::Activity},
    },
};

/// The maximum number of subscriptions in the diagnosis of a device.
const SUBSCRIPTIONS_LISTED_MAX: usize = 1_000;

/// The facts from which the verdict on one device follows.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Evidence {
    pub(super) has_session: bool,
    /// The start of the current connection. `None` while the device is offline.
    pub(super) connected_at_ms: Option<i64>,
    /// `None` unless the device has an offline session.
    pub(super) offline_since_ms: Option<i64>,
    /// The disconnects, newest first.
    pub(super) ends: Vec<ConnectionEnd>,
    /// Details of the early losses among `ends`, in any order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) early_losses: Vec<EarlyLoss>,
    /// The last noted loss, which may come from presence, and may repeat one of `ends`.
    pub(super) loss: Option<ConnectionEnd>,
    pub(super) rejection: Option<RejectedConnect>,
    /// A subscription of the current connection from which the ACLs withhold topics. The filter is
    /// empty if the verdict must not name it.
    pub(super) withheld: Option<GrantedSubscription>,
    /// True if the connection has a mount point, which may withhold topics too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_mounted: bool,
    /// The last pause of the current connection.
    pub(super) pause: Option<QuotaPause>,
    /// The last publish of the current connection if its publishes all fail. For an offline device,
    /// the last such publish of any connection.
    #[serde(default)]
    pub(super) failure: Option<FailedPublish>,
    /// The activity of the present and the remembered connections.
    #[serde(default)]
    pub(super) activity: Option<Activity>,
    /// The session's subscriptions. Empty unless the request is for a diagnosis.
    pub(super) subscriptions: Vec<GrantedSubscription>,
}

/// Describes the first subscriptions of a session, beginning with the withheld ones.
pub(super) async fn subscriptions(
    admin: &SessionAdmin,
    entry: &SessionEntry,
) -> Vec<GrantedSubscription> {
    let caller = entry.state.lock().caller().clone();
    let mount_point = entry.state.lock().mount_point().cloned();
    let all = entry.subscriptions();
    let rights = admin.rules.as_ref().map(|rules| rules.compile(&caller));
    let mut described = Vec::new();
    for (at, subscription) in all.iter().enumerate() {
        pace(at).await;
        described.push(subscription.granted_by(rights.as_ref(), mount_point.as_deref()));
    }
    described.sort_by_key(|subscription| subscription.grant == Grant::Allowed);
    described.truncate(SUBSCRIPTIONS_LISTED_MAX);
    described
}

fn without_long_names(mut subscription: GrantedSubscription) -> GrantedSubscription {
    if subscription.filter.len() > NAMED_BYTES_MAX {
        subscription.filter.clear();
    }
    if subscription
        .narrowed_to
        .iter()
        .map(String::len)
        .sum::<usize>()
        > NAMED_BYTES_MAX
    {
        subscription.narrowed_to.clear();
    }
    subscription
}

impl Evidence {
    /// Returns this node's evidence, or `None` if the node does not know the client id.
    pub(super) async fn here(
        admin: &SessionAdmin,
        client_id: &str,
        is_diagnosis: bool,
    ) -> Option<Self> {
        let incidents = &admin.sessions.incidents;
        let mut evidence = Self {
            failure: incidents.failure(client_id),
            ..Self::default()
        };

        // The session is read first, because a connection's end is noted before the session ends.
        if let Some(view) = admin.view(client_id, Scope::All) {
            evidence.add_session(admin, &view.entry, is_diagnosis).await;
        }
        if evidence.withheld.is_none() {
            // A recent note may belong to a connection that is still being set up.
            incidents.forget_withholding(client_id, admin.core.env.wall_ms() - RECENT_MS);
        }

        evidence.activity = admin.activity(client_id);
        evidence.ends = incidents.ends(client_id);
        evidence.early_losses = incidents.early_losses(client_id);
        evidence.loss = incidents.loss(client_id);
        evidence.rejection = incidents.rejection(client_id);
        if let Some(last) = admin.last_disconnect(client_id) {
            evidence.add_if_newest(ConnectionEnd {
                at_ms: last.at_ms,
                node: last.node,
                reason: last.reason,
                host: None,
            });
        }

        evidence.is_known().then_some(evidence)
    }

    async fn add_session(
        &mut self,
        admin: &SessionAdmin,
        entry: &SessionEntry,
        is_diagnosis: bool,
    ) {
        let incidents = &admin.sessions.incidents;
        self.has_session = true;
        let has_recovered = {
            let state = entry.state.lock();
            self.connected_at_ms = state.details().map(|details| details.connected_at_ms);
            self.offline_since_ms = state.offline_since_ms();
            self.is_mounted = state.mount_point().is_some();
            state
                .details()
                .is_some_and(|details| !details.counters.failures.is_failing())
        };
        if has_recovered && self.failure.take().is_some() {
            // A recent entry may be a failure that has happened since the check.
            incidents.forget_failure(&entry.client_id, admin.core.env.wall_ms() - RECENT_MS);
        }

        let withholding = incidents.withholding(&entry.client_id);
        let listed = if is_diagnosis || withholding.is_some() {
            subscriptions(admin, entry).await
        } else {
            Vec::new()
        };

        if let Some(connected_at_ms) = self.connected_at_ms {
            let pause = incidents.pause(&entry.client_id);
            self.pause = pause.filter(|pause| pause.at_ms >= connected_at_ms);
            let rejected = withholding
                .filter(|noted| noted.at_ms >= connected_at_ms)
                .and_then(|noted| noted.rejected)
                .filter(|rejected| {
                    !entry
                        .state
                        .lock()
                        .subscriptions()
                        .contains_key(&*rejected.filter)
                });
            let first = listed.first().filter(|first| first.grant != Grant::Allowed);
            self.withheld = first.cloned().or(rejected).map(without_long_names);
        }

        if is_diagnosis {
            self.subscriptions = listed;
        }
    }

    pub(super) fn is_known(&self) -> bool {
        self.has_session || !self.ends.is_empty() || self.loss.is_some() || self.rejection.is_some()
    }

    /// Adds a disconnect from a second source, unless the same or a later disconnect is known.
    pub(super) fn add_if_newest(&mut self, end: ConnectionEnd) {
        let is_older = |known: &ConnectionEnd| {
            known.at_ms < end.at_ms || (known.at_ms == end.at_ms && known.reason != end.reason)
        };
        if self.ends.iter().all(is_older) {
            self.ends.insert(0, end);
        }
    }

    /// Combines the evidence of the nodes.
    pub(super) fn combine(mut parts: Vec<Self>) -> Self {
        // While a session moves, two nodes have it. The node with the newest connection decides.
        parts.sort_by_key(|part| (part.connected_at_ms, part.has_session));
        let mut whole = parts.pop().unwrap_or_default();
        for part in parts {
            whole.ends.extend(part.ends);
            whole.early_losses.extend(part.early_losses);
            let activities = whole.activity.into_iter().chain(part.activity);
            whole.activity = activities.reduce(Activity::merge);
            let losses = whole.loss.into_iter().chain(part.loss);
            whole.loss = losses.max_by_key(|loss| loss.at_ms);
            if whole.connected_at_ms.is_none() {
                let failures = whole.failure.into_iter().chain(part.failure);
                whole.failure = failures.max_by_key(|failure| failure.at_ms);
            }
            let rejections = whole.rejection.into_iter().chain(part.rejection);
            whole.rejection = rejections.max_by_key(|rejection| rejection.at_ms);
        }
        whole.ends.sort_by_key(|end| Reverse(end.at_ms));
        if let Some(loss) = whole.loss.clone() {
            whole.add_if_newest(loss);
        }
        whole
    }

    /// Returns the time up to which the nodes can forget the device's loss and rejection, because
    /// the device has been connected since. `None` if there is nothing to forget.
    pub(super) fn outdated_until_ms(&self) -> Option<i64> {
        let before_last_end = self.ends.first().map(|end| end.at_ms - 1);
        let until_ms = self.connected_at_ms.or(before_last_end)?;
        let lost_ms = self.loss.as_ref().map(|loss| loss.at_ms);
        let rejected_ms = self.rejection.as_ref().map(|rejection| rejection.at_ms);
        let mut noted = lost_ms.into_iter().chain(rejected_ms);
        noted.any(|at_ms| at_ms <= until_ms).then_some(until_ms)
    }
}
