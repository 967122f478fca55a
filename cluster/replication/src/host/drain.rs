//! Before a clean stop: others lead what this node leads, and stop waiting for it as a follower.

use std::time::Duration;

use mainstem_metadata::{Command, SegmentState};
use mainstem_record::{PartitionId, SegmentId};

use super::Host;

/// The pause before the rolls that were rejected are tried again.
const RETRY: Duration = Duration::from_millis(50);

// === impl Host ===

impl Host {
    /// Marks this broker as draining, then seals what it leads and others can lead. What is not done
    /// in `limit` is sealed by the controller once this node is gone.
    pub(crate) async fn drain(&self, limit: Duration) {
        if !self.has_successors() {
            return;
        }
        let drain = async {
            let command = Command::DrainBroker { member: self.me() };
            if let Err(error) = self.inner.metadata.propose(command).await {
                tracing::warn!(%error, "failed to mark broker as draining for controlled shutdown");
                return;
            }
            while self.hand_over().await {
                self.inner.env.sleep(RETRY).await;
            }
        };
        if self.inner.env.timeout(limit, drain).await.is_err() {
            tracing::warn!(
                "controlled shutdown timed out before all partition leadership was transferred"
            );
        }
    }

    /// Has this broker fenced, so that no high watermark waits for it after it has stopped. The
    /// controller would do the same a moment later.
    pub(crate) async fn leave_isrs(&self, limit: Duration) {
        let image = self.image();
        let me = image.brokers.get(&self.me().broker);
        if !self.has_successors() || !me.is_some_and(|it| it.draining && it.roles.broker) {
            return;
        }
        let fence = Command::FenceBroker { member: self.me() };
        let fenced = self.inner.metadata.propose(fence);
        if !matches!(self.inner.env.timeout(limit, fenced).await, Ok(Ok(_))) {
            tracing::info!("failed to leave the in-sync replica sets before the shutdown");
        }
    }

    /// Whether this broker is part of a cluster in which another one can take over.
    fn has_successors(&self) -> bool {
        let (image, me) = (self.image(), self.me());
        let mut others = image.brokers.values().filter(|it| it.id != me.broker);
        image.is_current(me) && others.any(|it| it.is_available())
    }

    /// Rolls what can be handed over; whether there was anything.
    async fn hand_over(&self) -> bool {
        let (image, me) = (self.image(), self.me());
        let healthy = self.inner.placer.healthy();
        let mut led: Vec<(PartitionId, SegmentId)> = Vec::new();
        for (id, _, record) in image.partitions() {
            let open = record.active();
            let Some(open) = open.filter(|it| it.leader_member() == me) else {
                continue;
            };
            let need = open.min_insync_count();
            if open.state == SegmentState::Active
                && open.isr.iter().any(|it| healthy.contains_key(it))
                && open.isr.len().min(healthy.len()) >= need
                && self.failure(id).is_none()
            {
                led.push((id, open.id));
            }
        }
        let (host, found) = (self.clone(), !led.is_empty());
        let rolls = led.into_iter().map(move |(id, segment)| {
            let host = host.clone();
            async move {
                if let Err(error) = host.roll_synced(id, segment, &Default::default()).await {
                    tracing::debug!(
                        partition = %host.partition_name(id), %error,
                        "failed to transfer partition leadership; retrying"
                    );
                }
            }
        });
        self.all_at_once("hand over", rolls).await;
        found
    }
}
