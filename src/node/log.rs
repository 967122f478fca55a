//! Starts the node's segment log from the configuration.

use std::{sync::Arc, time::Duration};

use mainstem_config::Config;
use mainstem_env::MemFs;
use mainstem_log::{Log, LogError, LogEvent, LogOptions, SyncOverlap};
use mainstem_metadata::{INCARNATION_FILE, Metadata};
use mainstem_record::BrokerId;
use tokio::sync::mpsc;

use super::NodeDeps;

/// Opens or creates the log. A node that is already registered must find an existing log, so that a
/// node that lost the log cannot pose as new.
pub(super) async fn start_log(
    deps: &NodeDeps,
    metadata: &Metadata,
) -> Result<(Log, mpsc::Receiver<LogEvent>), LogError> {
    if deps.config.cluster.roles.is_gateway() {
        return start_empty(deps).await;
    }

    let image = metadata.image();
    let known = image.brokers.get(&BrokerId(deps.config.node_id));
    // A registration with the same id but another directory belongs to a node that was replaced.
    let is_known = known.is_some_and(|known| known.directory_id == deps.identity.directory_id);

    let env = deps.env.clone();
    let options = log_options(deps);
    if options.journal_bytes.saturating_mul(options.shards as u64) > options.journal_total_bytes_max
    {
        tracing::info!(
            shards = options.shards,
            bytes_per_shard = options.ring_bytes(),
            "mainstem.journal.total.bytes limits the journals to less than mainstem.journal.bytes"
        );
    }

    if is_known {
        Log::start_existing(env, options, &deps.registry).await
    } else {
        Log::start(env, options, &deps.registry).await
    }
}

/// Applies the cluster's `producer.id.expiration.ms` to the log.
pub(super) fn apply_metadata(log: &Log, config: &Config, metadata: &Metadata) {
    let dynamic = metadata
        .image()
        .dynamic_config(BrokerId(config.node_id), "producer.id.expiration.ms")
        .and_then(|text| text.parse().ok());
    log.set_producer_expiry_ms(dynamic.unwrap_or(config.kafka.producer_id_expiration_ms));
}

/// Starts the log of a gateway, which never gets a partition: one idle shard on an in-memory file
/// system.
async fn start_empty(deps: &NodeDeps) -> Result<(Log, mpsc::Receiver<LogEvent>), LogError> {
    let env = deps.env.clone().with_fs(Arc::new(MemFs::new()));
    let options = LogOptions {
        dir: "/log".into(),
        shards: 1,
        journal_bytes: 0,
        scrub_bytes_per_second: 0,
        ..log_options(deps)
    };
    Log::start(env, options, &deps.registry).await
}

fn log_options(deps: &NodeDeps) -> LogOptions {
    let config = &deps.config;
    let storage = &config.storage;
    let cores = mainstem_env::core_count().get();

    LogOptions {
        shards: if storage.shards == 0 {
            cores
        } else {
            storage.shards
        },
        tail_cache_bytes: storage.tail_cache_bytes,
        shard_inflight_bytes_max: storage.shard_inflight_bytes_max,
        journal_bytes: storage.journal_bytes,
        journal_total_bytes_max: storage.journal_total_bytes_max,
        sync_overlap: SyncOverlap::IfFaster,
        journal_linger: Duration::from_millis(storage.journal_linger_ms),
        forwarded_linger: Duration::from_millis(config.mqtt.linger_ms),
        forwarded_linger_follows_load: !config.is_set("mqtt.linger.ms"),
        index_interval_bytes: storage.index_interval_bytes,
        low_space_bytes: storage.low_space_bytes,
        producer_expiry: Duration::from_millis(
            config.kafka.producer_id_expiration_ms.unsigned_abs(),
        ),
        decompressed_bytes_max: storage.decompressed_batch_bytes_max,
        open_files_max: deps.open_files_max,
        scrub_bytes_per_second: storage.scrub_bytes_per_second,
        scrub_interval: Duration::from_secs(storage.scrub_interval_hours.saturating_mul(3600)),
        proof_file: Some(config.data_dir.join(INCARNATION_FILE)),
        is_in_cluster: config.cluster.listen_address().is_some(),
        ..LogOptions::new(config.data_dir.join("log"))
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use mainstem_env::{Env, Fs, MemFs};
    use mainstem_metadata::{Command, StoreKind};

    use super::*;
    use crate::node::{StartError, cluster::start_metadata};

    #[tokio::test]
    async fn registered_node_without_its_log_does_not_start() {
        let fs = Arc::new(MemFs::new());
        let env = Env::real().with_fs(fs.clone());
        let config = Config {
            data_dir: "/data".into(),
            ..Config::default()
        };
        let (config, log_dir) = (Arc::new(config), Path::new("/data/log"));
        fs.create_dir_all(&config.data_dir).expect("directory");
        let load = || NodeDeps::load(env.clone(), config.clone(), StoreKind::Memory);
        let first = load().await.expect("identity");
        let metadata = start_metadata(&first, None).await.expect("metadata");
        let start = async || start_log(&load().await.expect("identity"), &metadata).await;

        let (log, _events) = start().await.expect("the first start makes it");
        log.close().await.expect("closed");
        let register = Command::RegisterBroker {
            broker: BrokerId(config.node_id),
            directory_id: first.identity.directory_id,
            expected: None,
            listeners: Default::default(),
            peer: None,
            roles: Default::default(),
            intact: None,
            directory_life: None,
            request: Default::default(),
        };
        metadata.propose(register).await.expect("registered");
        let (log, _events) = start().await.expect("it is there");
        log.close().await.expect("closed");

        fs.remove_dir_all(log_dir).expect("removed");
        let error = StartError::from(start().await.expect_err("it is lost")).to_string();
        assert!(error.contains("/data/log"), "{error}");
        assert!(!fs.exists(log_dir).expect("looked"));
    }
}
