//! Records this node's mount points in the metadata.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_broker::Core;
use mainstem_config::Config;
use mainstem_metadata::{Command, Metadata};

use super::own_templates;

/// The pause before a failed proposal is repeated.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// Keeps the metadata's entry for this node current.
struct Recorder {
    core: Arc<Core>,
    metadata: Metadata,
    templates: BTreeSet<String>,
}

/// Records this node's mount points, and keeps them recorded until the node stops. A node of a
/// cluster awaits this before it serves clients, so that no device uses a mount point that the
/// cluster could forget.
pub async fn record_mount_points(config: &Config, core: Arc<Core>, metadata: Metadata) {
    if !config.cluster.roles.serves_clients() {
        return;
    }

    let env = core.env.clone();
    let stop = core.stop.clone();
    let recorder = Recorder {
        core,
        metadata,
        templates: own_templates(config),
    };
    recorder.record().await;

    env.spawn("record mount points", async move {
        stop.run_until_cancelled(recorder.keep_recorded()).await;
    });
}

// === impl Recorder ===

impl Recorder {
    /// Whether this incarnation is registered, and the metadata lacks its mount points.
    fn is_due(&self) -> bool {
        let image = self.metadata.image();
        let me = self.core.me();

        image.member(me.broker) == Some(me)
            && image.mount_points.get(&me.broker) != Some(&self.templates)
    }

    /// Proposes the mount points until the metadata has them, or this incarnation has ended.
    async fn record(&self) {
        while self.is_due() {
            let command = Command::SetMountPoints {
                member: self.core.me(),
                templates: self.templates.clone(),
            };
            if let Err(error) = self.metadata.propose(command).await {
                tracing::info!(reason = %error, "waiting to record the mount points");
                self.core.env.sleep(RETRY_PAUSE).await;
                continue;
            }

            if !self.templates.is_empty() {
                tracing::info!(templates = ?self.templates, "recorded the mount points");
            }
            return;
        }
    }

    /// Records the mount points when this gateway registers again after the cluster has removed it.
    async fn keep_recorded(self) {
        let mut changes = self.metadata.changes();
        loop {
            self.record().await;
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}
