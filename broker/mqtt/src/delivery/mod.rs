//! Reads the log for subscribers.
//!
//! While a topic has followers, one [`dispatcher`] for each partition reads every committed record once,
//! decodes it once and gives it to the [`Fanout`], which shares it among the followers at the tail. A follower
//! that is behind asks for the records that match its [`filters`] instead, and waits for its turn
//! ([`read`]). Both stop at open transactions ([`horizon`]).

pub(crate) mod closed;
mod dispatcher;
mod filters;
mod horizon;
mod in_progress;
mod messages;
mod read;
mod search;
mod tails;

use std::sync::Arc;

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_routes::Router;

use self::{closed::ClosedLevels, read::CatchUpTurns, tails::Dispatchers};
pub(crate) use self::{
    dispatcher::{Fanout, MatchedRecord, Round, Wakeup},
    filters::ReadFilters,
    in_progress::{InProgress, OpenTransaction},
    read::Reading,
    tails::{OpenTopic, RunningDispatcher},
};
use crate::{metrics::MqttMetrics, rules::Rules};

/// Reads the log for the subscribers of a node.
pub(crate) struct Deliverer {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// `None` without security.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) dispatchers: Dispatchers,
    pub(crate) closed: ClosedLevels,
    pub(crate) router: Arc<Router>,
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
            closed: ClosedLevels::default(),
            router,
            fanout,
            turns: CatchUpTurns::default(),
        }
    }

    /// Waits a moment for the subscriptions to follow the present rules, if there is security.
    pub(crate) async fn until_granted(&self) {
        if let Some(rules) = &self.rules {
            rules.until_granted().await;
        }
    }
}
