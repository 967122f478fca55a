//! A connection's side of a session: CONNECT, and then the handle `Session`, through which the
//! connection publishes, subscribes and gets messages.

pub(crate) mod adopt;
pub(crate) mod attach;
mod burst;
mod catch_up;
pub(crate) mod events;
mod failures;
mod flood;
pub(crate) mod handle;
pub(crate) mod import;
mod inbound;
mod obstruction;
mod qos2;
mod relief;
mod reports;
mod resume;
mod route_memo;
mod search;
mod site_report;
mod step;
mod takeover;
mod takes;

use std::sync::Arc;

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_retained::Retained;
use mainstem_broker_mqtt_routes::Router;

use super::{
    claims::Claims,
    lifecycle::{SessionLifecycle, connect_queue::ConnectQueue},
    presence::ConnectionEvents,
    retained::join::RetainedJoins,
    site_reports::SiteReports,
    store::{Sessions, writer::SessionWriter},
    subscriptions::Subscriptions,
    wills::Wills,
};
use crate::{
    Tracer, delivery::Deliverer, metrics::MqttMetrics, presence::Reporter, publish::Publisher,
    rules::Rules, share::members::Members,
};

/// Attaches connections to sessions, and holds the services that each `Session` calls.
pub(crate) struct Connections {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// The ACLs that apply to connecting and connected MQTT clients. `None` if security is off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) router: Arc<Router>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) delivery: Arc<Deliverer>,
    pub(crate) members: Arc<Members>,
    pub(crate) presence: Arc<Reporter>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) site_reports: Arc<SiteReports>,
    pub(crate) joins: Arc<RetainedJoins>,
    pub(crate) subscriptions: Arc<Subscriptions>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) wills: Arc<Wills>,
    pub(crate) events: Arc<ConnectionEvents>,
    pub(crate) lifecycle: Arc<SessionLifecycle>,
    pub(crate) queue: ConnectQueue,
    /// The permits that limit how many connections begin to resume a persistent session at once.
    pub(crate) resumes: tokio::sync::Semaphore,
    /// True if the operator has set `mqtt.max.inflight`, so that no window adapts.
    pub(crate) is_window_configured: bool,
    /// True if the operator has set `mqtt.max.subscriber.lag`. Only then is a clean session ended
    /// for its lag, because that loses the acknowledged messages that wait for it.
    pub(crate) ends_slow_consumers: bool,
}
