//! A connection's side of a takeover or a kick. The old connection is asked to finish and to hand
//! the session over. The new connection holds its publishes back while they could overtake earlier
//! publishes or a will (I-MQTT-5).

use std::sync::atomic::Ordering;

use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_record::BrokerId;

use super::handle::Session;
use crate::{
    publish::Destination,
    session::state::{
        SessionState,
        order::{AppendTurn, Pending},
    },
};

// === impl Session ===

impl Session {
    /// Completes when a new connection wants the session, or when this connection [is
    /// kicked](Session::is_kicked) or [moved](Session::moved_to). The connection should then process
    /// the packets that it has received, and call [`Session::hand_over`] unless a packet ends the
    /// connection.
    pub async fn superseded(&self) {
        let is_asked = |state: &SessionState| state.is_superseded(self.epoch);
        self.entry.until(is_asked).await;
    }

    /// Signals that this superseded connection has processed its received packets, so that the new
    /// connection may take over the session.
    pub fn hand_over(&self) {
        let mut state = self.entry.state.lock();
        if state.epoch() == self.epoch {
            state.hand_over(self.epoch);
            self.entry.handover.notify_waiters();
        }
    }

    /// Whether an operator is ending this connection (v5 0x98). Ask after [`Session::superseded`].
    pub fn is_kicked(&self) -> bool {
        let state = self.entry.state.lock();
        state.epoch() == self.epoch && state.is_kicked()
    }

    /// Returns the node to which a rebalance moves this client (v5 0x9C), if it does. Ask after
    /// [`Session::superseded`].
    pub fn moved_to(&self) -> Option<BrokerId> {
        let state = self.entry.state.lock();
        if state.epoch() != self.epoch {
            return None;
        }

        state.moved_to()
    }

    /// Whether a publish may have to wait in [`Session::wait_for_earlier`], or for the
    /// confirmation in [`Session::take_turn`].
    pub(crate) fn may_wait_for_takeover(&self) -> bool {
        let stall = self.connections.sessions.last_stall();
        self.earlier
            .iter()
            .any(|earlier| !earlier.done.is_cancelled())
            || self.confirmed_stall.load(Ordering::Relaxed) != stall
    }

    /// Waits until a publish to `topic` at `destination` may follow the appends and wills of
    /// earlier connections.
    pub(crate) async fn wait_for_earlier(
        &self,
        earlier: &Pending,
        topic: &str,
        destination: &Destination,
    ) {
        if earlier.done.is_cancelled() {
            return;
        }

        let core = &self.connections.core;
        let left = earlier.overdue_at.saturating_sub(core.env.now());
        if !left.is_zero() && core.env.timeout(left, earlier.wait()).await.is_ok() {
            return;
        }

        let partition = destination.partition_id(topic);
        let due_wills = self.entry.state.lock().due_wills().to_vec();
        let is_behind_a_will = due_wills.iter().any(|due| {
            let publisher = &self.connections.publisher;
            due.will.topic == topic
                || publisher.known_partition(&core.image(), &due.will.topic) == Some(partition)
        });
        if is_behind_a_will {
            earlier.wait().await;
        }
    }

    /// Waits for a publish's place in the order of the connection's appends, which the publish
    /// holds until it is enqueued. Fails if the connection or the node has lost the session.
    pub(crate) async fn take_turn(&self, qos: QoS) -> Result<AppendTurn, PublishError> {
        self.connections.core.env.clocks_compared().await;

        // Another node may have claimed the session while this node's process was paused.
        let stall = self.connections.sessions.last_stall();
        if self.confirmed_stall.load(Ordering::Relaxed) != stall {
            Box::pin(self.connections.claims.confirm_claim(&self.entry)).await?;
            self.confirmed_stall.store(stall, Ordering::Relaxed);
        }

        let turn = self.appends().turn(qos).await;
        // A takeover from here on waits for this publish.
        self.check_owner()?;
        Ok(turn)
    }
}
