//! The state transitions of a session. This node acquires the session, a connection takes the
//! session over or leaves it, and finally the session is released to another node or ends.

mod acquire;
pub(crate) mod connect_queue;
mod detach;
mod displacement;
mod ended_claims;
mod release;
mod stop;
mod takeover;

use std::sync::Arc;

use mainstem_broker_core::Core;

pub(crate) use self::{
    displacement::DisplacementAudit, ended_claims::EndedClaims, stop::WaitingWills,
};
use super::{
    claims::Claims,
    presence::ConnectionEvents,
    retained::join::RetainedJoins,
    store::{Sessions, writer::SessionWriter},
    subscriptions::Subscriptions,
    wills::Wills,
};
use crate::{metrics::MqttMetrics, rules::Rules};

/// The service that acquires MQTT sessions for this node, hands them to a new connection or another
/// node, takes them offline, and ends them.
pub(crate) struct SessionLifecycle {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// The security rules that decide which user may take over an MQTT session. `None` if security
    /// is off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) joins: Arc<RetainedJoins>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) wills: Arc<Wills>,
    pub(crate) events: Arc<ConnectionEvents>,
    pub(crate) ended_claims: EndedClaims,
    pub(crate) waiting_wills: WaitingWills,
}
