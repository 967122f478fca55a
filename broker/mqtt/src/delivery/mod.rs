//! Reads the log for subscribers.
//!
//! While a topic has followers, one [`dispatcher`] per partition reads and decodes every committed
//! record once. The [`Fanout`] then shares the record among the followers at the tail. A follower
//! that is behind instead waits for a turn and reads the records that match its [`filters`]
//! ([`read`]). Both paths stop at open transactions ([`horizon`]).

mod all_tails;
pub(crate) mod closed;
mod dispatcher;
mod filters;
mod horizon;
mod in_progress;
mod messages;
mod read;
mod search;
mod sketch;
mod tails;

use std::sync::Arc;

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_routes::Router;
use mainstem_env::{MemoryKind, MemoryShare};

use self::{all_tails::KeptTails, closed::ClosedLevels, read::CatchUpTurns, tails::Dispatchers};
pub(crate) use self::{
    dispatcher::{Fanout, MatchedRecord, Round, Wakeup},
    filters::ReadFilters,
    in_progress::{InProgress, OpenTransaction},
    read::Reading,
    sketch::Levels,
    tails::{OpenTopic, RunningDispatcher},
};
use crate::{metrics::MqttMetrics, rules::Rules};

/// The service that reads the log for this node's MQTT subscribers, through one dispatcher per
/// partition and through catch-up reads.
pub(crate) struct Deliverer {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// The ACLs that apply to MQTT clients. `None` if security is off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) dispatchers: Dispatchers,
    pub(crate) kept_tails: KeptTails,
    pub(crate) closed: ClosedLevels,
    pub(crate) router: Arc<Router>,
    /// The node's share of memory for messages on their way to clients.
    pub(crate) memory: MemoryShare,
    fanout: Box<dyn Fanout>,
    turns: CatchUpTurns,
}

impl Deliverer {
    pub(crate) fn new(
        core: &Arc<Core>,
        metrics: Arc<MqttMetrics>,
        router: Arc<Router>,
        rules: Option<Arc<Rules>>,
        fanout: Box<dyn Fanout>,
    ) -> Self {
        Self {
            core: core.clone(),
            metrics,
            rules,
            dispatchers: Dispatchers::default(),
            kept_tails: KeptTails::default(),
            closed: ClosedLevels::default(),
            router,
            memory: core.env.memory().share(MemoryKind::Delivery),
            fanout,
            turns: CatchUpTurns::default(),
        }
    }

    /// Waits briefly until subscriptions have been checked against the current ACLs, so that
    /// delivery sees new grants. Returns at once without security.
    pub(crate) async fn until_granted(&self) {
        if let Some(rules) = &self.rules {
            rules.until_granted().await;
        }
    }
}
