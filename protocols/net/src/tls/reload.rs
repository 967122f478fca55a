//! The task that reloads changed TLS files, and puts their contents in force.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use mainstem_env::Env;
use tokio::sync::Notify;

use super::{LOG_TARGET, TlsShared, material::Material};

/// The pause between two readings of the files. Contents are compared, not times or inodes, so any way
/// of replacing a file is noticed.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The time before its expiry from which a client's certificate counts as expiring.
const EXPIRY_NOTICE_MS: i64 = 30 * 86_400_000;

/// Reloads the files until the last handle is dropped or the node stops.
pub(super) async fn reload_while_used(
    env: Env,
    shared: Weak<TlsShared>,
    requests: Arc<Notify>,
    mut material: Material,
) {
    loop {
        let is_requested = env
            .timeout(RELOAD_INTERVAL, requests.notified())
            .await
            .is_ok();
        let Some(shared) = shared.upgrade() else {
            return;
        };
        shared.ticket_keys.load().erase_expired();

        let reloaded = env.blocking("tls-reload", move || {
            if material.reload(is_requested) {
                shared.install(&material);
            }
            shared.refresh(&material);
            material
        });
        match reloaded.await {
            Some(returned) => material = returned,
            None => return,
        }
    }
}

// === impl TlsShared ===

impl TlsShared {
    /// Updates the metrics and the faults.
    pub(super) fn refresh(&self, material: &Material) {
        self.expiry.set(material.expires_in_s());
        let expiring = self
            .live
            .count_expiring(self.env.host_wall_ms() + EXPIRY_NOTICE_MS);
        self.clients_expiring
            .set(i64::try_from(expiring).unwrap_or(i64::MAX));
        let rejected = material.rejected_files();
        self.file_rejected.set(i64::from(!rejected.is_empty()));
        self.rejected_files.store(Arc::new(rejected));
        self.keystore_faults
            .store(Arc::new(material.keystore_faults()));
    }

    fn install(&self, material: &Material) {
        let configs = match material.configs() {
            Ok(configs) => Arc::new(configs),
            Err(error) => {
                return tracing::error!(
                    target: LOG_TARGET,
                    %error,
                    "failed to apply the reloaded TLS files"
                );
            }
        };
        // A reload stores the configs and then scans the connections. A new connection registers
        // and then loads the configs. So at least one of the two sees the other.
        self.configs.store(configs.clone());
        let revoked_connections = self.live.close_revoked(&configs.revocations);
        if material.is_current() {
            tracing::info!(target: LOG_TARGET, revoked_connections, "reloaded TLS files");
        } else {
            tracing::warn!(
                target: LOG_TARGET,
                revoked_connections,
                "the TLS reload is incomplete: only the good files were applied"
            );
        }
    }
}
