//! The progress of a node moves its quiet sessions, and passes none of their messages (I-MQTT-13).

use futures_util::FutureExt;
use mainstem_broker_core::routing::wire::Claim;
use mainstem_config::Config;
use mainstem_record::{BrokerId, Member};

use super::*;
use crate::{
    Disconnect, QoS, Session,
    tests::{Node, assert_drained, next, put, subscribe, take, texts},
};

/// A node with one device, whose rounds only the test runs.
struct Rig {
    node: Node,
    checkpoints: Checkpoints,
    sender: Session,
    device: Option<Session>,
}

impl Rig {
    async fn start() -> Self {
        let mut config = Config::default();
        config.mqtt.cursor_checkpoint_ms = 3_600_000;
        config.mqtt.sessions_partitions = 1;
        let node = Node::start_with(config).await;
        let sender = node.connect("sender", 0).await.session;
        put(&sender, "cmd/other", "first", QoS::AtLeastOnce).await;
        let device = node.connect("device", 1000).await.session;
        subscribe(&device, "cmd/device", QoS::AtLeastOnce).await;
        while !device.entry.state.lock().inbox().is_caught_up() {
            assert!(device.next(1).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        let mut rig = Self {
            checkpoints: Checkpoints::new(
                device.connections.writer.clone(),
                device.connections.delivery.clone(),
            ),
            node,
            sender,
            device: Some(device),
        };
        rig.pass_others().await;
        rig
    }

    fn device(&self) -> &Session {
        self.device.as_ref().unwrap()
    }

    /// Another device gets a message, and the progress is written once the tail has passed it.
    async fn pass_others(&mut self) {
        let other = self.node.connect("other", 1000).await.session;
        subscribe(&other, "cmd/other", QoS::AtLeastOnce).await;
        // The tail has passed the first message when the second one arrives.
        for _ in 0..2 {
            put(&self.sender, "cmd/other", "", QoS::AtLeastOnce).await;
            take(&other, 1).await;
        }
        let written = self.checkpoints.metrics.progress_records.clone();
        let before = written.get();
        self.checkpoints.next_look = Duration::ZERO;
        self.checkpoints.unwritten = PROGRESS_RECORDS_MIN;
        self.checkpoints.round().await;
        assert_eq!(written.get(), before + 1);
        other.disconnect(Disconnect::LOST).await;
    }

    /// The device's position, as the next owner of its session would read it.
    async fn stored_position(&self) -> Offset {
        let sessions = &self.checkpoints.sessions;
        sessions.owners.apply_all_committed().await.unwrap();
        let state = sessions.rebuild("device", sessions.owners.session("device").unwrap());
        state.inbox().positions()[0].1
    }

    /// What the device gets after a crash of the node: first what it is sent again.
    async fn after_crash(mut self, count: usize) -> Vec<String> {
        // The node has no time to store the end of the connection.
        std::mem::forget(self.device.take());
        self.node.crash().await;
        let connected = self.node.connect("device", 1000).await;
        let mut all = Vec::new();
        for resume in connected.outbound {
            if let crate::OutboundPhase::Published(delivery) = resume.phase {
                all.push(delivery);
            }
        }
        all.extend(take(&connected.session, count - all.len()).await);
        let sender = self.node.connect("sender", 0).await.session;
        assert_drained(&sender, &connected.session, "cmd/device").await;
        texts(&all)
    }
}

#[tokio::test]
async fn a_quiet_session_moves_without_a_write_of_its_own() {
    let mut rig = Rig::start().await;
    let before = rig.stored_position().await;
    rig.pass_others().await;
    assert!(
        rig.checkpoints
            .outdated()
            .await
            .iter()
            .all(|entry| &*entry.client_id != "device")
    );
    assert!(rig.stored_position().await > before);
    assert_eq!(rig.after_crash(0).await, [""; 0]);
}

#[tokio::test]
async fn a_message_that_is_queued_handed_out_or_in_flight_is_not_passed() {
    for steps in 0..3 {
        let mut rig = Rig::start().await;
        put(&rig.sender, "cmd/device", "own", QoS::AtLeastOnce).await;
        if steps > 0 {
            let delivery = next(rig.device()).await.remove(0);
            if steps > 1 {
                rig.device().sent(vec![(1, delivery)]).await.unwrap();
                // The round must not rely on that mark.
                rig.checkpoints.sessions.take_dirty();
            }
        }
        rig.pass_others().await;
        assert_eq!(rig.after_crash(1).await, ["own"], "after {steps} steps");
    }
}

#[tokio::test]
async fn a_session_that_has_left_is_not_moved() {
    let mut rig = Rig::start().await;
    let entry = rig.device().entry.clone();
    // Its connection has ended, and the record of that is not written.
    rig.device().connections.subscriptions.detach(&entry);
    put(&rig.sender, "cmd/device", "own", QoS::AtLeastOnce).await;
    rig.pass_others().await;
    assert_eq!(rig.after_crash(1).await, ["own"]);
}

#[tokio::test]
async fn a_session_that_another_node_has_claimed_is_not_moved() {
    let mut rig = Rig::start().await;
    let (connections, entry) = (rig.device().connections.clone(), rig.device().entry.clone());
    let owner = Member {
        broker: BrokerId(9),
        ..connections.core.me()
    };
    connections
        .claims
        .learned_claim("device", Claim { term: 1, owner });
    while entry.state.lock().is_online() {
        tokio::task::yield_now().await;
    }
    put(&rig.sender, "cmd/device", "own", QoS::AtLeastOnce).await;
    rig.pass_others().await;
    assert_eq!(rig.after_crash(1).await, ["own"]);
}

/// Another node may have claimed it before, in which case its tombstones are rejected.
#[tokio::test]
async fn the_record_of_a_session_that_was_deleted_here_is_not_moved() {
    let mut rig = Rig::start().await;
    let before = rig.checkpoints.generations.clone();
    let for_good = Disconnect {
        publish_will: false,
        session_expiry_s: Some(0),
    };
    let entry = rig.device().entry.clone();
    rig.device.take().unwrap().disconnect(for_good).await;
    while !entry.state.lock().is_gone() {
        tokio::task::yield_now().await;
    }
    rig.checkpoints
        .referrers
        .retain(|number, _| *number == entry.number);
    rig.checkpoints.forget_departed();
    assert_ne!(rig.checkpoints.generations, before);
}

#[tokio::test]
async fn an_idle_node_writes_nothing() {
    let mut rig = Rig::start().await;
    rig.pass_others().await;
    let checkpoints = &mut rig.checkpoints;
    let before = checkpoints.metrics.progress_records.get();
    checkpoints.next_look = Duration::ZERO;
    checkpoints.round().await;
    assert_eq!(checkpoints.metrics.progress_records.get(), before);
}
