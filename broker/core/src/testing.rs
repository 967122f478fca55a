//! A node for the unit tests of this crate and of those above it, with its log and metadata in memory.

use std::{collections::BTreeMap, path::Path, sync::Arc};

use mainstem_config::Config;
use mainstem_env::{Env, MemFs};
use mainstem_log::{Log, LogOptions, Partition};
use mainstem_metadata::{Metadata, MetadataOptions, StoreKind, TopicOrigin};
use mainstem_record::{PartitionId, PartitionIndex, SegmentId};
use mainstem_tier::Store;
use uuid::Uuid;

use crate::{
    BrokerDeps, Core,
    topics::{NewTopic, Replicas},
};

/// The options of metadata that a node with the directory `dir` keeps in memory.
pub fn metadata_options(dir: &Path, node_id: u64) -> MetadataOptions {
    MetadataOptions {
        dir: dir.join("metadata"),
        node_id,
        store: StoreKind::Memory,
        feature_level_max: None,
    }
}

/// The options of a small log in the node's directory `dir`.
pub fn log_options(dir: &Path) -> LogOptions {
    LogOptions {
        low_space_bytes: 0,
        journal_bytes: 1 << 20,
        tail_cache_bytes: 1 << 20,
        ..LogOptions::new(dir.join("log"))
    }
}

/// Starts a log, and returns the inputs of a node without peers, listeners or a tier.
pub async fn deps(env: Env, config: Config, metadata: Metadata, options: LogOptions) -> BrokerDeps {
    let registry = prometheus::Registry::new();
    let (log, log_events) = Log::start(env.clone(), options, &registry)
        .await
        .expect("the log");
    BrokerDeps {
        mqtt_addresses: Default::default(),
        env,
        directory_id: Uuid::from_u128(config.node_id.unsigned_abs().into()),
        config: Arc::new(config),
        metadata,
        log,
        log_events,
        peers: None,
        peer_address: None,
        registry,
        listeners: Default::default(),
        tier_store: None,
    }
}

/// A node with the topic `t`, and that topic's one partition.
pub async fn start() -> (Arc<Core>, PartitionId, Partition) {
    start_with_cache(1 << 20).await
}

/// With a tail cache of so many bytes.
pub(crate) async fn start_with_cache(
    tail_cache_bytes: usize,
) -> (Arc<Core>, PartitionId, Partition) {
    start_with(Config::default(), None, tail_cache_bytes).await
}

/// With this configuration, and this back end for tiered storage.
pub(crate) async fn start_with(
    config: Config,
    tier_store: Option<Arc<dyn Store>>,
    tail_cache_bytes: usize,
) -> (Arc<Core>, PartitionId, Partition) {
    let env = Env::real().with_fs(Arc::new(MemFs::new()));
    let metadata = Metadata::start(env.clone(), metadata_options(Path::new("/"), 1))
        .await
        .expect("metadata");
    let options = LogOptions {
        tail_cache_bytes,
        ..log_options(Path::new("/"))
    };
    let deps = BrokerDeps {
        tier_store,
        ..deps(env, config, metadata, options).await
    };
    let core = Core::start(deps).await.expect("the core");
    let new = NewTopic {
        name: "t".to_owned(),
        partitions: 1,
        replicas: Replicas::Default,
        origin: TopicOrigin::Admin,
        configs: BTreeMap::new(),
    };
    let topic = core.topic_admin.ensure_topic(new).await.expect("a topic");
    let id = PartitionId {
        topic: topic.id,
        index: PartitionIndex(0),
    };
    let partition = core.partitions.partition(id).expect("open");
    (core, id, partition)
}

/// The active segment of a partition.
pub fn active(core: &Core, id: PartitionId) -> SegmentId {
    let image = core.image();
    let record = image.partition(id).expect("known");
    record.active().expect("an active segment").id
}
