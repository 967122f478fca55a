//! Background removal of committed offsets whose retention has expired or whose topic was deleted.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::ErrorCode;

use super::{coordinator::Coordinator, group::Group};

/// The shortest interval between searches for commits of deleted topics. The metadata changes with
/// every segment, which is too often. Until a search, such commits are hidden, because a fetch
/// compares topic ids.
const TOPIC_SWEEP_INTERVAL: Duration = Duration::from_secs(1);

const MINUTE_MS: i64 = 60_000;

/// Starts the retention task and the task that removes the commits of deleted topics.
pub(crate) fn start(coordinator: &Arc<Coordinator>) {
    let task = coordinator.clone();
    let retention = async move {
        let interval = Duration::from_millis(task.config.offsets_retention_check_ms);
        while sleep(&task, interval).await {
            for group in task.all() {
                task.expire(&group).await;
            }
        }
    };
    coordinator
        .world
        .spawn("offset retention", Box::pin(retention));

    let task = coordinator.clone();
    let mut changes = coordinator.world.topic_changes();
    let topics = async move {
        loop {
            for group in task.all() {
                task.drop_orphans(&group).await;
            }
            tokio::select! {
                biased;
                () = task.world.stop().cancelled() => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
            if !sleep(&task, TOPIC_SWEEP_INTERVAL).await {
                return;
            }
        }
    };
    coordinator
        .world
        .spawn("offsets of deleted topics", Box::pin(topics));
}

/// Sleeps for `duration`. Returns false if the broker stops first.
pub(super) async fn sleep(coordinator: &Coordinator, duration: Duration) -> bool {
    tokio::select! {
        biased;
        () = coordinator.world.stop().cancelled() => false,
        () = coordinator.world.env().sleep(duration) => true,
    }
}

// === impl Coordinator ===

impl Coordinator {
    /// Removes a group's expired offsets, and the group itself after its last offset.
    pub(super) async fn expire(self: &Arc<Self>, group: &Arc<Group>) {
        let retention_ms = self
            .config
            .offsets_retention_minutes
            .saturating_mul(MINUTE_MS);
        let time = self.world.env().deletion_timeline();
        let find = || {
            let data = group.data.lock();
            data.offsets.expired(&data.retention(), retention_ms, &time)
        };

        if !find().is_empty() {
            let _alone = group.order.write().await;
            // The search is repeated, because a client may have committed or joined in the
            // meantime.
            let places = find();
            let count = places.len() as u64;
            if self.write_tombstones(group, places, false).await.is_ok() {
                self.metrics.offsets_expired.inc_by(count);
            }
        }

        let is_over = {
            let data = group.data.lock();
            data.is_unused() && data.was_stored()
        };
        if is_over {
            // A commit or join may still come first, and then the group is not deleted.
            let result = self.delete_if_unused(group).await;
            if let Err(error) = result {
                tracing::debug!(
                    group = %group.name,
                    error = error.name(),
                    "failed to delete expired group"
                );
            }
        } else {
            self.drop_if_vacant(group);
        }
    }

    async fn delete_if_unused(self: &Arc<Self>, group: &Arc<Group>) -> Result<(), ErrorCode> {
        let _alone = group.order.write().await;
        {
            let mut data = group.data.lock();
            if !data.is_unused() || !data.kill() {
                return Ok(());
            }
        }
        if let Err(error) = self.write_tombstones(group, Vec::new(), true).await {
            group.data.lock().machine.revive();
            return Err(error);
        }
        self.forget(group);
        Ok(())
    }

    /// Removes the commits of deleted topics, even if a new topic has the same name.
    pub(super) async fn drop_orphans(self: &Arc<Self>, group: &Arc<Group>) {
        let find = || {
            let current = |topic: &str| self.world.topic(topic).map(|view| view.id);
            group.data.lock().offsets.orphans(current)
        };
        if find().is_empty() {
            return;
        }
        let _alone = group.order.write().await;
        // A failure is logged. The commits stay hidden, and are removed after the next metadata
        // change.
        let _ = self.write_tombstones(group, find(), false).await;
    }
}
