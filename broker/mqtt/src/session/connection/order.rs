//! Holds a connection's publishes back while they could overtake earlier publishes or a will
//! (I-MQTT-5).

use std::sync::atomic::Ordering;

use mainstem_broker_mqtt_base::PublishError;
use mainstem_record::PartitionId;

use super::handle::Session;
use crate::session::state::order::Pending;

// === impl Session ===

impl Session {
    /// Waits until a publish to `topic` in `partition` may follow the appends and wills of earlier
    /// connections.
    pub(crate) async fn follow(&self, earlier: &Pending, topic: &str, partition: PartitionId) {
        if earlier.done.is_cancelled() {
            return;
        }
        let core = &self.connections.core;
        let left = earlier.overdue_at.saturating_sub(core.env.now());
        if !left.is_zero() && core.env.timeout(left, earlier.wait()).await.is_ok() {
            return;
        }
        let due_wills = self.entry.state.lock().order.due_wills.clone();
        let is_behind_a_will = due_wills.iter().any(|due| {
            let publisher = &self.connections.publisher;
            due.will.topic == topic
                || publisher.known_partition(&core.image(), &due.will.topic) == Some(partition)
        });
        if is_behind_a_will {
            earlier.wait().await;
        }
    }

    /// Fails if the session went to another node while this node was paused.
    pub(crate) async fn confirm_after_stall(&self) -> Result<(), PublishError> {
        let stall = self.connections.sessions.last_stall();
        if self.confirmed_stall.load(Ordering::Relaxed) != stall {
            Box::pin(self.connections.claims.confirm_claim(&self.entry)).await?;
            self.confirmed_stall.store(stall, Ordering::Relaxed);
        }
        Ok(())
    }
}
