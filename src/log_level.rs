//! Applies the dynamic value of `mainstem.log.level` to the process, whatever the node's roles.

use std::sync::Arc;

use mainstem_config::{Config, LOG_LEVEL_KEY};
use mainstem_metadata::Metadata;
use mainstem_process::logging;
use mainstem_record::BrokerId;

/// Sets the log level whenever the dynamic value changes, until the metadata service stops.
pub(crate) async fn follow(config: Arc<Config>, metadata: Metadata) {
    let node = BrokerId(config.node_id);
    let mut changes = metadata.changes();
    let mut applied = None;
    loop {
        let dynamic = metadata
            .image()
            .dynamic_config(node, LOG_LEVEL_KEY)
            .cloned();
        if dynamic != applied {
            let filter = dynamic.as_deref().unwrap_or(&config.log_level);
            match logging::set_level(&config, dynamic.as_deref()) {
                Ok(()) => tracing::info!(filter, "changed the log level"),
                Err(error) => tracing::warn!(%error, "failed to change the log level"),
            }
            applied = dynamic;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}
