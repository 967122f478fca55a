//! The parts of the MQTT side of a node, and the order in which they start and stop.

use std::sync::{
    Arc,
    atomic::{AtomicU64, Ordering},
};

use mainstem_broker_core::{BrokerError, Core};
use mainstem_broker_security::Security;

use crate::{
    MqttStats, PublishError, Publisher,
    delayed::Delayed,
    delivery::Deliverer,
    drops::Dropped,
    fanout::Subscribers,
    leader::LeaderAppends,
    links::LinkCheckpoints,
    metrics::MqttMetrics,
    presence::Reporter,
    publish::DuePublisher,
    readers::Scanner,
    retained::Retained,
    routes::{self, Router},
    rules::Rules,
    session::{Broadcasts, Sessions, admin::SessionAdmin, backlog_gauge},
    share::Shares,
};

/// The parts of the MQTT side of a node.
pub(crate) struct Hub {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// `None` without security.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) broadcasts: Broadcasts,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) leader: Arc<LeaderAppends>,
    /// Subscriptions of sessions with a connection, and shared ones with such a member.
    pub(crate) subscribers: Subscribers,
    pub(crate) delivery: Arc<Deliverer>,
    pub(crate) shares: Shares,
    pub(crate) links: Arc<LinkCheckpoints>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) router: Arc<Router>,
    pub(crate) presence: Arc<Reporter>,
    numbers: AtomicU64,
}

// === impl Hub ===

impl Hub {
    /// Opens the internal topics, rebuilds the state and starts the background work.
    pub(crate) async fn start(
        core: &Arc<Core>,
        security: Option<Security>,
    ) -> Result<Arc<Self>, BrokerError> {
        let metrics = Arc::new(MqttMetrics::new(&core.registry)?);
        let sessions = Arc::new(Sessions::open(core, &metrics).await?);
        let scanner = Arc::new(Scanner {
            core: core.clone(),
            metrics: metrics.clone(),
        });
        let retained = Retained::open(core, scanner.clone(), metrics.drops.clone()).await?;
        let router = Router::start(core, scanner, security.clone());
        let rules = security.map(|security| Arc::new(Rules::new(core, security)));
        let subscribers = Subscribers::default();
        let fanout = Box::new(subscribers.clone());
        let delivery = Arc::new(Deliverer::new(
            core,
            metrics.clone(),
            router.clone(),
            rules.clone(),
            fanout,
        ));
        let hub = Arc::new(Self {
            core: core.clone(),
            delivery: delivery.clone(),
            metrics: metrics.clone(),
            publisher: Arc::new(Publisher {
                core: core.clone(),
                router: router.clone(),
                rules: rules.clone(),
                retained: retained.clone(),
                delayed: Arc::new(Delayed::new(core)?),
            }),
            leader: Arc::new(LeaderAppends {
                core: core.clone(),
                metrics,
                delivery,
                sessions: sessions.clone(),
                rules: rules.clone(),
                retained: retained.clone(),
                routes: router.fence.clone(),
            }),
            router,
            rules,
            broadcasts: Broadcasts::default(),
            subscribers,
            presence: Arc::new(Reporter::new(core, &sessions)?),
            links: Arc::default(),
            shares: Shares::new(&sessions.store)?,
            retained,
            sessions,
            numbers: AtomicU64::new(1),
        });
        let appender = Arc::downgrade(&hub.leader);
        hub.core.serve_appends(appender);
        hub.retained.start().await;
        Sessions::start(&hub).await;
        routes::warn_if_short(core);
        hub.follow_rules();
        Shares::start(&hub);
        hub.publisher.delayed.start(DuePublisher {
            publisher: hub.publisher.clone(),
            reader: hub.delivery.clone(),
            drops: hub.metrics.drops.clone(),
        });
        backlog_gauge::start(&hub)?;
        core.spawn("mqtt metadata", hub.follow_metadata());
        hub.presence.start(SessionAdmin::new(&hub)).await?;
        Ok(hub)
    }

    /// Unique in this process, never 0.
    pub(crate) fn next_number(&self) -> u64 {
        self.numbers.fetch_add(1, Ordering::Relaxed)
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.sessions.is_closing()
    }

    /// `count` QoS 0 publishes could not be stored.
    pub(crate) fn report_shed(&self, client_id: &str, count: usize, error: &PublishError) {
        self.metrics
            .record_drop(Dropped::Shed, client_id, count as u64, error);
    }

    pub(crate) fn stats(&self) -> MqttStats {
        MqttStats {
            sessions_online: self.sessions.online.len(),
            sessions_offline: self.sessions.offline_count(),
            subscriptions: usize::try_from(self.metrics.subscriptions.get()).unwrap_or(0),
            retained: self.retained.count(),
        }
    }

    /// Tells every connection that the node is ending, and writes what is not yet written.
    pub(crate) async fn close(self: &Arc<Self>) {
        Sessions::close(self).await;
        self.shares.close(self).await;
        self.sessions.flush().await;
    }
}
