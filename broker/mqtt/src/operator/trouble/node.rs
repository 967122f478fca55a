//! One node's answers to the questions about troubled devices.

use std::{collections::BTreeSet, ops::Bound};

use mainstem_admin_types::mqtt::{AccessFailures, DeviceState, Grant};
use mainstem_broker_core::query::page::{Collector, Item, Range, Scan};
use serde::{Deserialize, Serialize};

use super::{
    evidence::{self, Evidence},
    silent,
};
use crate::{
    incidents::{LISTED_MS, SuspectSearch},
    operator::sessions::{Scope, SessionAdmin},
    session::pace::pace,
};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum TroubleRequest {
    /// Asks for a page of the client ids that may be in one of the states.
    Suspects {
        states: Vec<DeviceState>,
        prefix: String,
        range: Range,
    },
    /// Asks for a page of the connected clients that may have been silent since a wall time.
    SilentSuspects {
        since_ms: i64,
        prefix: String,
        range: Range,
    },
    Evidence {
        client_ids: Vec<String>,
        is_diagnosis: bool,
    },
    /// Makes the node forget each client's loss, rejection and failed publish up to the given wall time.
    Forget(Vec<(String, i64)>),
    Totals,
    AccessFailures,
}

#[derive(Serialize, Deserialize)]
pub(crate) enum TroubleAnswer {
    Suspects(Scan<Suspect>),
    /// The node's evidence on each requested client id, in the order of the request.
    Evidence(Vec<Option<Evidence>>),
    Forgotten,
    Totals(NodeTotals),
    AccessFailures(AccessFailures),
}

/// The client id of a device that may be in trouble.
#[derive(Serialize, Deserialize)]
pub(crate) struct Suspect(pub(super) String);

/// One node's online sessions and recent events, from which the waves follow.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct NodeTotals {
    pub(super) online: usize,
    pub(super) failed_logins: usize,
    pub(super) takeovers: usize,
    /// The states whose suspects the node has partly evicted.
    pub(super) incomplete: Vec<DeviceState>,
    /// The time for which the node has noted incidents.
    pub(super) noted_ms: i64,
    /// The time for which the node's partitions of `mqtt.presence` are known to have recorded losses.
    pub(super) presence_ms: i64,
}

impl NodeTotals {
    /// Returns the time for which all losses are known, unless that is as long as a loss is listed.
    pub(super) fn covered_seconds(&self) -> Option<u64> {
        let covered_ms = self.noted_ms.max(self.presence_ms);
        (covered_ms < LISTED_MS).then_some(covered_ms.unsigned_abs() / 1000)
    }
}

impl Item for Suspect {
    fn key(&self) -> String {
        self.0.clone()
    }
}

pub(crate) async fn answer(admin: &SessionAdmin, request: TroubleRequest) -> TroubleAnswer {
    match request {
        TroubleRequest::Suspects {
            states,
            prefix,
            range,
        } => TroubleAnswer::Suspects(suspects(admin, &states, &prefix, &range)),
        TroubleRequest::SilentSuspects {
            since_ms,
            prefix,
            range,
        } => TroubleAnswer::Suspects(silent::suspects(admin, since_ms, &prefix, &range).await),
        TroubleRequest::Evidence {
            client_ids,
            is_diagnosis,
        } => {
            let mut found = Vec::new();
            for client_id in &client_ids {
                pace(found.len()).await;
                found.push(Evidence::here(admin, client_id, is_diagnosis).await);
            }
            TroubleAnswer::Evidence(found)
        }
        TroubleRequest::Forget(outdated) => {
            let incidents = &admin.sessions.incidents;
            for (client_id, until_ms) in outdated {
                incidents.forget_loss(&client_id, until_ms);
                incidents.forget_rejection(&client_id, until_ms);
                // A connection's first publish can fail in the millisecond of its CONNECT.
                incidents.forget_failure(&client_id, until_ms - 1);
            }
            TroubleAnswer::Forgotten
        }
        TroubleRequest::Totals => TroubleAnswer::Totals(totals(admin)),
        TroubleRequest::AccessFailures => {
            let audit = admin.rules.as_ref().map(|rules| rules.security.audit());
            let failures = audit.map(|audit| AccessFailures {
                failed_logins: audit.recent_failed_logins(),
                narrowed_subscriptions: audit.recent_narrowed(),
            });
            TroubleAnswer::AccessFailures(failures.unwrap_or_default())
        }
    }
}

/// Begins a new trace with the subscriptions from which the ACLs already withhold topics.
pub(crate) async fn trace_withheld(admin: &SessionAdmin, client_id: &str) {
    if let Some(rules) = &admin.rules
        && let Some(view) = admin.view(client_id, Scope::Unparked)
    {
        let caller = view.entry.state.lock().caller().clone();
        for subscription in evidence::subscriptions(admin, &view.entry).await {
            if subscription.grant != Grant::Allowed {
                rules.trace_subscription(&caller, &subscription);
            }
        }
    }
}

fn suspects(
    admin: &SessionAdmin,
    states: &[DeviceState],
    prefix: &str,
    range: &Range,
) -> Scan<Suspect> {
    let after = range.after.as_deref().filter(|after| *after >= prefix);
    let search = SuspectSearch {
        from: after.map_or(Bound::Included(prefix), Bound::Excluded),
        prefix,
        // One more suspect than fits tells the collector that another page follows.
        limit: range.limit + 1,
        now_ms: admin.core.env.wall_ms(),
    };
    let incidents = &admin.sessions.incidents;
    let found = states
        .iter()
        .flat_map(|state| incidents.suspects(*state, &search));
    let mut collector = Collector::new(range.limit);
    for client_id in found.collect::<BTreeSet<_>>() {
        if !collector.examine(&client_id, || Some(Suspect(client_id.to_string()))) {
            break;
        }
    }
    collector.finish()
}

fn totals(admin: &SessionAdmin) -> NodeTotals {
    let incidents = &admin.sessions.incidents;
    let now_ms = admin.core.env.wall_ms();
    let failed_logins = incidents.failed_logins.lock().count(now_ms);
    let takeovers = incidents.takeovers.lock().count(now_ms);
    let states = DeviceState::TROUBLES.into_iter();
    let noted = admin.core.env.uptime().saturating_sub(incidents.began_at);
    NodeTotals {
        online: admin.sessions.online.len(),
        failed_logins,
        takeovers,
        noted_ms: i64::try_from(noted.as_millis()).unwrap_or(i64::MAX),
        presence_ms: incidents.presence_age_ms(now_ms),
        incomplete: states
            .filter(|state| incidents.has_evicted(*state, now_ms))
            .collect(),
    }
}
