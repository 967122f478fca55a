//! The controlled shutdown, which hands this node's leaderships to other brokers and removes the
//! node from all ISRs.
//!
//! The broker first marks itself as draining, which excludes it from placement. While it still
//! serves clients, it rolls the segments that it leads to other leaders. After its clients have
//! left, it proposes its own FenceBroker, and the controller does not unfence a draining broker.
//! Without another available broker, all of this is skipped.

use std::time::Duration;

use mainstem_metadata::{Command, SegmentState};
use mainstem_record::{PartitionId, SegmentId};

use super::Host;

/// The pause before the rolls that were rejected are tried again.
const RETRY: Duration = Duration::from_millis(50);

// === impl Host ===

impl Host {
    /// Marks this broker as draining, then rolls the partitions that it leads and that other
    /// brokers can lead. The controller seals whatever is left after `limit`, once this node is
    /// gone.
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

    /// Fences this broker, so that no high watermark waits for the broker after the stop. The
    /// controller would do the same a moment later.
    pub(crate) async fn leave_isrs(&self, limit: Duration) {
        let image = self.image();
        let me = image.brokers.get(&self.me().broker);
        if !self.has_successors()
            || !me.is_some_and(|broker| broker.draining && broker.roles.broker)
        {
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
        let image = self.image();
        let me = self.me();
        let mut others = image
            .brokers
            .values()
            .filter(|broker| broker.id != me.broker);
        image.is_current(me) && others.any(|broker| broker.is_available())
    }

    /// Rolls the partitions that can be handed over, and returns whether there were any.
    async fn hand_over(&self) -> bool {
        let image = self.image();
        let me = self.me();
        let healthy = self.inner.placer.healthy();

        let mut led: Vec<(PartitionId, SegmentId)> = Vec::new();
        for (id, _, record) in image.partitions() {
            let open = record.active();
            let Some(open) = open.filter(|segment| segment.leader_member() == me) else {
                continue;
            };
            let need = open.min_insync_count();
            if open.state == SegmentState::Active
                && open.isr.iter().any(|member| healthy.contains_key(member))
                && open.isr.len().min(healthy.len()) >= need
                && self.failure(id).is_none()
            {
                led.push((id, open.id));
            }
        }

        let host = self.clone();
        let found = !led.is_empty();
        let rolls = led.into_iter().map(move |(id, segment)| {
            let host = host.clone();
            async move {
                if let Err(error) = host.roll(id, segment, &Default::default()).await {
                    tracing::debug!(
                        partition = %host.partition_name(id), %error,
                        "failed to transfer partition leadership; retrying"
                    );
                }
            }
        });
        self.run_in_batches("hand over", rolls).await;
        found
    }
}
