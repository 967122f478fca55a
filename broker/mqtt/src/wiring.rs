//! Builds the parts of the engine, each from the parts below it, and starts the parts in order.

use std::sync::Arc;

use mainstem_broker_core::{BrokerError, Core, coordinator::ReplayRecord};
use mainstem_broker_mqtt_delayed::Delayed;
use mainstem_broker_mqtt_retained::Retained;
use mainstem_broker_mqtt_routes::{Router, warn_if_short};
use mainstem_broker_security::Security;
use mainstem_env::Unfinished;
use tokio::sync::Semaphore;

use crate::{
    Mqtt,
    delivery::Deliverer,
    fanout::Subscribers,
    leader::LeaderAppends,
    limits::WILLS_AT_ONCE,
    links::LinkCheckpoints,
    metrics::MqttMetrics,
    operator::{
        AdminParts, MqttAdmin, Tracer, backlog_gauge, busiest::RankingGate, fleet::WaitingTotals,
        rebalance::RebalanceLease, sessions::SessionAdmin, shared::ShareLagSampler,
    },
    presence::Reporter,
    publish::{DuePublisher, Publisher},
    rules::Rules,
    session::{
        broadcast::Broadcasts,
        certificates::Announcer,
        checkpoint,
        claims::Claims,
        connection::Connections,
        keeper::Keeper,
        lifecycle::{EndedClaims, SessionLifecycle, WaitingWills, connect_queue::ConnectQueue},
        presence::ConnectionEvents,
        retained::join::RetainedJoins,
        site_reports::SiteReports,
        store::{Sessions, writer::SessionWriter},
        subscriptions::Subscriptions,
        wills::{LateWills, Losses, Wills},
    },
    share::Shares,
    sparkplug::{self, BirthSearchCache},
    starts::StartFinder,
    topic_changes::TopicChanges,
};

impl Mqtt {
    /// Opens the internal topics, rebuilds the state and starts the background work.
    #[expect(
        clippy::too_many_lines,
        reason = "one list of the parts and what each needs"
    )]
    pub(crate) async fn build(
        core: &Arc<Core>,
        security: Option<Security>,
    ) -> Result<Self, BrokerError> {
        let metrics = Arc::new(MqttMetrics::new(&core.registry)?);
        let tracer = Arc::new(Tracer::new(core));
        let rules = security
            .clone()
            .map(|security| Arc::new(Rules::new(core, security, tracer.clone())));
        let sessions = Arc::new(Sessions::open(core, &metrics, rules.clone()).await?);
        sessions.follow_failed_logins();
        let retained = Retained::open(core, metrics.drops.clone()).await?;
        let router = Router::start(core, metrics.drops.clone(), security.clone());
        let subscribers = Subscribers::default();
        let trie = subscribers.sessions.clone();
        let group_trie = subscribers.groups.clone();
        let delivery = Arc::new(Deliverer::new(
            core,
            metrics.clone(),
            router.clone(),
            rules.clone(),
            Box::new(subscribers),
        ));
        let publisher = Arc::new(Publisher {
            core: core.clone(),
            router: router.clone(),
            rules: rules.clone(),
            retained: retained.clone(),
            delayed: Arc::new(Delayed::new(core)?),
            schemas: crate::publish::SchemaChecks::new(&core.registry)?,
        });
        let leader = Arc::new(LeaderAppends {
            core: core.clone(),
            metrics: metrics.clone(),
            delivery: delivery.clone(),
            sessions: sessions.clone(),
            rules: rules.clone(),
            retained: retained.clone(),
            routes: router.fence.clone(),
        });
        let presence = Arc::new(Reporter::new(core, &sessions)?);
        let links = Arc::<LinkCheckpoints>::default();
        let starts = Arc::new(StartFinder {
            core: core.clone(),
            router: router.clone(),
            retained: retained.clone(),
            publisher: publisher.clone(),
            delivery: delivery.clone(),
        });
        let shares = Arc::new(Shares::new(&sessions, &starts, group_trie)?);
        let members = shares.members.clone();
        let coordinator = shares.coordinator.clone();

        let broadcasts = Arc::new(Broadcasts::new(trie.clone(), metrics.clone()));
        Announcer::start(core, &retained, &trie, &metrics);
        let writer = Arc::new(SessionWriter {
            core: core.clone(),
            leader: leader.clone(),
            sessions: sessions.clone(),
        });
        let events = Arc::new(ConnectionEvents {
            core: core.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
        });
        let joins = Arc::new(RetainedJoins {
            core: core.clone(),
            retained: retained.clone(),
            broadcasts: broadcasts.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            starts: starts.clone(),
        });
        let subscriptions = Arc::new(Subscriptions {
            core: core.clone(),
            metrics: metrics.clone(),
            rules: rules.clone(),
            router: router.clone(),
            retained: retained.clone(),
            publisher: publisher.clone(),
            delivery: delivery.clone(),
            trie,
            members: members.clone(),
            coordinator: coordinator.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            starts: starts.clone(),
            joins: joins.clone(),
        });
        let claims = Arc::new(Claims {
            core: core.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            subscriptions: subscriptions.clone(),
        });
        let wills = Arc::new(Wills {
            core: core.clone(),
            metrics: metrics.clone(),
            rules: rules.clone(),
            router: router.clone(),
            publisher: publisher.clone(),
            delivery: delivery.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            claims: claims.clone(),
            losses: Losses::new(core),
            late: LateWills::default(),
            unpublished: Unfinished::default(),
            will_turns: Semaphore::new(WILLS_AT_ONCE),
            overdue_will_turns: Semaphore::new(WILLS_AT_ONCE),
        });
        let lifecycle = Arc::new(SessionLifecycle {
            core: core.clone(),
            metrics: metrics.clone(),
            rules: rules.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            joins: joins.clone(),
            subscriptions: subscriptions.clone(),
            claims: claims.clone(),
            wills: wills.clone(),
            events: events.clone(),
            ended_claims: EndedClaims::default(),
            waiting_wills: WaitingWills::default(),
        });
        let keeper = Arc::new(Keeper {
            core: core.clone(),
            rules: rules.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            subscriptions: subscriptions.clone(),
            claims: claims.clone(),
            lifecycle: lifecycle.clone(),
        });
        let connections = Arc::new(Connections {
            core: core.clone(),
            metrics: metrics.clone(),
            rules: rules.clone(),
            tracer: tracer.clone(),
            router: router.clone(),
            retained: retained.clone(),
            publisher: publisher.clone(),
            delivery: delivery.clone(),
            members,
            presence: presence.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            site_reports: SiteReports::start(&writer),
            joins,
            subscriptions: subscriptions.clone(),
            claims,
            wills: wills.clone(),
            events: events.clone(),
            lifecycle: lifecycle.clone(),
            queue: ConnectQueue::new(sessions.owners.parts().len(), metrics.connect_queue.clone()),
            resumes: tokio::sync::Semaphore::new(crate::limits::RESUMES_PER_ROUND),
            is_window_configured: core.config.is_set("mqtt.max.inflight"),
            ends_slow_consumers: core.config.is_set("mqtt.max.subscriber.lag"),
        });
        let session_admin = Arc::new(SessionAdmin {
            core: core.clone(),
            rules: rules.clone(),
            delivery: delivery.clone(),
            sessions: sessions.clone(),
            writer: writer.clone(),
            subscriptions: subscriptions.clone(),
            events: events.clone(),
            lifecycle: lifecycle.clone(),
            keeper: keeper.clone(),
        });
        let changes = Arc::new(TopicChanges {
            core: core.clone(),
            router: router.clone(),
            delivery: delivery.clone(),
            coordinator: coordinator.clone(),
            sessions: sessions.clone(),
            subscriptions,
        });

        let appender = Arc::downgrade(&leader);
        core.routing.serve_appends(appender);
        retained.start().await;
        wills.start();
        let observers = (coordinator, links.clone(), presence.clone());
        let observer = move |index, record: &ReplayRecord<'_>| {
            let (coordinator, links, presence) = &observers;
            coordinator.apply(record);
            links.apply(record);
            presence.apply(index, record);
        };
        keeper.load_sessions(observer).await;
        lifecycle.serve_releases();
        core.spawn("mqtt stalls", async move {
            sessions.stalls.watch(&sessions.core).await;
        });
        core.spawn("mqtt keeper", keeper.clone().keep_sessions());
        core.spawn("mqtt memory", connections.clone().relieve_memory());
        core.spawn("mqtt timers", lifecycle.run_timers());
        core.spawn(
            "mqtt checkpoints",
            checkpoint::run(writer, delivery.clone()),
        );
        warn_if_short(core);
        keeper.follow_rules();
        shares.start();
        publisher.delayed.start(DuePublisher {
            publisher: publisher.clone(),
            reader: delivery,
            drops: metrics.drops.clone(),
        });
        let share_lag = ShareLagSampler::start(&session_admin, &shares.coordinator)?;
        backlog_gauge::start(&session_admin)?;
        let waiting = WaitingTotals::start(&session_admin)?;
        core.spawn("mqtt metadata", changes.follow_metadata());
        presence.start(events).await?;
        sparkplug::start_decoder(&starts)?;
        let admin = MqttAdmin::start(AdminParts {
            rankings: RankingGate::default(),
            rebalance: RebalanceLease::default(),
            birth_searches: BirthSearchCache::default(),
            core: core.clone(),
            rules,
            router,
            retained,
            delayed: publisher.delayed.clone(),
            publisher,
            presence,
            sessions: session_admin,
            share_lag,
            starts,
            security,
            tracer,
            waiting,
        });
        admin.start_counting_lost()?;
        admin.start_counting_sites()?;
        Ok(Self {
            connections,
            broadcasts,
            shares,
            links,
            admin,
        })
    }
}
