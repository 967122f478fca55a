//! Opens the store's back end that the configuration names.

use std::{path::PathBuf, sync::Arc};

use mainstem_config::{Config, S3Addressing, S3Credentials, TierUrl};
use mainstem_env::Env;
use mainstem_tier::{
    DirectoryStore, S3Dialect, S3Keys, S3Options, S3Store, Store, TierMetrics, TimedStore,
};

use crate::core::BrokerError;

/// Opens the configured store with timeouts, for backups and tools. The call sends no request. In a
/// directory store, only the owner can read new files, because backups hold credentials.
///
/// # Errors
/// Fails if the S3 client cannot be created.
pub fn open_store(env: &Env, config: &Config) -> Result<Arc<dyn Store>, BrokerError> {
    let metrics = TierMetrics::register(&prometheus::Registry::new())?;
    let timed = TimedStore::new(env.clone(), back_end(env, config, &metrics, true)?, metrics);
    Ok(Arc::new(timed))
}

/// Opens a node's back end. Creates the default directory, but never a configured one.
pub(super) async fn back_end_of_node(
    env: &Env,
    config: &Config,
    metrics: &TierMetrics,
) -> Result<Arc<dyn Store>, BrokerError> {
    if config.tier.url == TierUrl::Default {
        let fs = env.fs.clone();
        let root = default_root(config);
        let parent = config.data_dir.clone();
        let create = move || fs.create_dir_all(&root).and_then(|()| fs.sync_dir(&parent));
        // The health check then reports the store as down.
        if let Some(Err(error)) = env.blocking("tier directory", create).await {
            tracing::warn!(%error, "failed to create the directory of tiered storage");
        }
    }
    back_end(env, config, metrics, false)
}

/// Returns the store's location for log messages. The text contains no secret.
pub(super) fn location(config: &Config) -> String {
    let tier = &config.tier;
    match &tier.url {
        TierUrl::Default => default_root(config).display().to_string(),
        TierUrl::Directory(root) => root.display().to_string(),
        TierUrl::S3 { bucket, prefix } => {
            let server = tier.s3_endpoint.as_deref().unwrap_or(&tier.s3_region);
            format!("s3://{bucket}/{prefix} at {server}")
        }
    }
}

fn default_root(config: &Config) -> PathBuf {
    config.data_dir.join("tier")
}

fn back_end(
    env: &Env,
    config: &Config,
    metrics: &TierMetrics,
    is_private: bool,
) -> Result<Arc<dyn Store>, BrokerError> {
    let env = env.clone();
    let tier = &config.tier;
    Ok(match &tier.url {
        TierUrl::Default => Arc::new(DirectoryStore::new(env, &default_root(config))),
        TierUrl::Directory(root) => Arc::new(DirectoryStore::new(env, root).private(is_private)),
        TierUrl::S3 { bucket, prefix } => {
            let keys = match tier.s3_credentials {
                S3Credentials::Static => S3Keys::Static {
                    id: tier.s3_access_key_id.text().unwrap_or_default(),
                    secret: tier.s3_secret_access_key.text().unwrap_or_default(),
                    token: tier.s3_session_token.text(),
                },
                S3Credentials::Environment => S3Keys::Environment,
            };
            let options = S3Options {
                bucket,
                prefix,
                endpoint: tier.s3_endpoint.as_deref(),
                region: &tier.s3_region,
                keys,
                dialect: S3Dialect {
                    is_virtual_hosted: tier.s3_addressing == S3Addressing::Virtual,
                    sse_algorithm: tier.s3_sse_algorithm.as_deref(),
                    sse_kms_key_id: tier.s3_sse_kms_key_id.as_deref(),
                    checksum: tier.s3_checksum.as_deref(),
                },
            };
            Arc::new(S3Store::new(env, options, metrics).map_err(BrokerError::Tier)?)
        }
    })
}
