//! Tiered storage: this node's access to the object store.
//!
//! [`Tier`] exists only with `remote.log.storage.system.enable`. Every user of the store gets the
//! handle from [`Tier::store`], which fails unless `store.json` named this cluster at the last
//! health check.

mod copies;
pub(crate) mod describe;
mod health;
mod open;
mod peers;
mod producer_state;
mod restore;
mod retention;
mod scrub;
mod status;
pub(crate) mod stored;
mod sweep;
pub mod upload;

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::AtomicBool},
};

use mainstem_admin_types::topic_text::TopicText;
use mainstem_env::Env;
use mainstem_metadata::{Image, Metadata};
use mainstem_record::PartitionId;
use mainstem_tier::{Store, TierMetrics, TimedStore};
use parking_lot::Mutex;

use self::health::Health;
pub(crate) use self::status::tiered_topics;
pub use self::{
    health::TierDown,
    open::open_store,
    restore::{
        planner::{
            Continuation, LosesTopics, LoweredLimit, RetentionLimits, RouteAction, RouteConflict,
            RoutePlanner, RouteSource, SourceTopic, check_route_fits, restored_replicas,
        },
        restore_status, start_restore,
    },
    status::tier_status,
};
use crate::{
    core::{BrokerDeps, BrokerError},
    node::LocalNode,
    partition::Partitions,
    tier::stored::StoreReads,
};

/// Reads from the object store, and runs the background work of tiered storage. Every node has
/// this part, even if tiered storage is disabled.
pub struct Tiering {
    node: Arc<LocalNode>,
    partitions: Arc<Partitions>,
    /// `None` if tiered storage is disabled.
    tier: Option<Arc<Tier>>,
}

/// The object store, with health checks, metrics and the state of uploads and reads.
pub struct Tier {
    env: Env,
    metadata: Metadata,
    /// The store's location, for log messages.
    location: String,
    timed: TimedStore,
    /// `timed` as the trait object that callers use.
    store: Arc<dyn Store>,
    pub(crate) metrics: TierMetrics,
    /// The uploads of the partitions that this node leads.
    pub uploads: upload::Uploads,
    health: Health,
    /// True once another node has found an object of this node's store.
    is_shared: AtomicBool,
    pub(crate) reads: StoreReads,
    restore: restore::LatestRestore,
    /// The problems of single partitions, by partition and reporting component.
    degraded: Mutex<BTreeMap<(PartitionId, &'static str), String>>,
}

// === impl Tiering ===

impl Tiering {
    pub(crate) fn new(
        node: Arc<LocalNode>,
        partitions: Arc<Partitions>,
        tier: Option<Arc<Tier>>,
    ) -> Self {
        Self {
            node,
            partitions,
            tier,
        }
    }

    /// Returns the tiered storage, or `None` if tiered storage is disabled.
    pub fn tier(&self) -> Option<&Arc<Tier>> {
        self.tier.as_ref()
    }

    /// Starts the background work of tiering, on a node of any role, if tiering is on.
    pub(crate) fn start(self: &Arc<Self>) {
        let Some(tier) = self.tier() else { return };
        let node = &self.node;
        peers::serve(self);
        node.spawn("tier health", health::watch(self.clone(), tier.clone()));
        node.spawn(
            "tier probes",
            restore::answer_probes(self.clone(), tier.clone()),
        );
        let indexes = producer_state::NewestIndexes(Arc::downgrade(tier));
        node.replication.set_tiered_indexes(Box::new(indexes));
        let packs = copies::PackCopies(Arc::downgrade(self));
        node.replication.set_tiered_copies(Box::new(packs));
        node.spawn(
            "tier gauges",
            status::refresh_gauges(self.clone(), tier.clone()),
        );
    }

    /// Describes the problems of tiered storage for an operator: first the store, then partitions.
    /// Each line begins with `tier: `.
    pub(crate) fn degraded(&self, image: &Image) -> Vec<TopicText> {
        match self.tier() {
            Some(tier) => tier.degraded(image),
            None if image.tier.store_marked && tiered_topics(image).next().is_some() => {
                let line = "tier: topics are tiered, but remote.log.storage.system.enable is false";
                vec![line.into()]
            }
            None => Vec::new(),
        }
    }
}

// === impl Tier ===

impl Tier {
    /// Opens tiered storage, or returns `None` if tiering is off. The call sends no request, so the
    /// store cannot delay the start.
    pub(crate) async fn open(deps: &BrokerDeps) -> Result<Option<Arc<Self>>, BrokerError> {
        if !deps.config.tier.enable {
            return Ok(None);
        }

        let metrics = TierMetrics::register(&deps.registry)?;
        let back_end = match &deps.tier_store {
            Some(injected) => injected.clone(),
            None => open::back_end_of_node(&deps.env, &deps.config, &metrics).await?,
        };
        let timed = TimedStore::new(deps.env.clone(), back_end, metrics.clone());
        let store: Arc<dyn Store> = Arc::new(timed.clone());

        Ok(Some(Arc::new(Self {
            reads: StoreReads::start(&deps.env, &deps.config, store.clone(), &metrics),
            env: deps.env.clone(),
            metadata: deps.metadata.clone(),
            location: open::location(&deps.config),
            store,
            timed,
            metrics,
            uploads: upload::Uploads::new(&deps.env, &deps.config, deps.metadata.clone()),
            health: Health::default(),
            is_shared: AtomicBool::new(false),
            restore: restore::LatestRestore::default(),
            degraded: Mutex::default(),
        })))
    }

    /// Returns the store if the last health check has passed. Every request has a timeout, and
    /// fails at once when the node stops.
    pub(crate) fn store(&self) -> Result<&Arc<dyn Store>, TierDown> {
        self.health.get().map(|()| &self.store)
    }

    /// Returns the store, regardless of the store's owner and health.
    pub(crate) fn unchecked_store(&self) -> &Arc<dyn Store> {
        &self.store
    }

    /// Reports a problem of one partition in `/readyz` and `/status` until `source` clears the
    /// report.
    pub(crate) fn set_degraded(&self, id: PartitionId, source: &'static str, reason: String) {
        self.degraded.lock().insert((id, source), reason);
    }

    /// Clears a report of [`Self::set_degraded`].
    pub(crate) fn clear_degraded(&self, id: PartitionId, source: &'static str) {
        self.degraded.lock().remove(&(id, source));
    }

    fn degraded(&self, image: &Image) -> Vec<TopicText> {
        let store = self
            .health
            .get()
            .err()
            .filter(|down| *down != TierDown::NotChecked);
        // The health check touches only `store.json`, so its errors name no topic.
        let mut lines = Vec::from_iter(store.map(|down| TopicText::plain(format!("tier: {down}"))));
        for ((id, _), reason) in &*self.degraded.lock() {
            if image.topic_by_id(id.topic).is_some() {
                let fault = TopicText::of_partition(image, *id, reason);
                lines.push(TopicText::plain("tier: ").then(fault));
            }
        }
        lines
    }

    fn forget_deleted(&self, image: &Image) {
        let mut degraded = self.degraded.lock();
        degraded.retain(|(id, _), _| image.topic_by_id(id.topic).is_some());
    }

    /// Fails every request, so that no task waits for the store while the node stops.
    pub(crate) fn close(&self) {
        self.timed.close();
    }
}
