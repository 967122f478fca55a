//! The progress of a node moves its quiet sessions, and passes none of their messages (I-MQTT-13).

use futures_util::FutureExt;
use mainstem_broker_core::{
    routing::wire::Claim,
    topics::{NewTopic, Replicas},
};
use mainstem_config::Config;
use mainstem_record::{BrokerId, Member};

use super::*;
use crate::{
    Disconnect, QoS, Session,
    tests::{Node, assert_drained, next, put, subscribe, take, texts},
};

const BULK_RECORDS: i64 = 20;

fn sum(positions: &[(PartitionId, Offset)]) -> i64 {
    positions.iter().map(|(_, offset)| offset.0).sum()
}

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
        // The number of records that makes the progress due grows with the partitions.
        self.checkpoints.unwritten = i64::from(i32::MAX);
        self.checkpoints.round().await;
        assert_eq!(written.get(), before + 1);
        other.disconnect(Disconnect::LOST).await;
    }

    /// The device's position, as the next owner of its session would read it.
    async fn stored_position(&self) -> Offset {
        self.stored_positions().await[0].1
    }

    async fn stored_positions(&self) -> Vec<(PartitionId, Offset)> {
        let sessions = &self.checkpoints.sessions;
        sessions.owners.apply_all_committed().await.unwrap();
        let state = sessions.rebuild("device", sessions.owners.session("device").unwrap());
        state.inbox().positions()
    }

    /// The device subscribes to `+/wide`, which makes it follow the many partitions of `bulk` too.
    async fn widen(&self) {
        let bulk = NewTopic {
            name: "bulk".to_owned(),
            partitions: AMENDED_PARTITIONS_MIN.try_into().unwrap(),
            replicas: Replicas::Default,
            origin: mainstem_metadata::TopicOrigin::Mqtt,
            configs: BTreeMap::new(),
        };
        self.checkpoints
            .core
            .topic_admin
            .ensure_topic(bulk)
            .await
            .unwrap();
        let device = self.device();
        subscribe(device, "+/wide", QoS::ExactlyOnce).await;
        let is_settled = || {
            let state = device.entry.state.lock();
            state.inbox().follower().followed_count() > AMENDED_PARTITIONS_MIN
                && state.inbox().is_caught_up()
                && state.outbound_record().retained.is_empty()
                && !state.may_drop_starts()
        };
        while !is_settled() {
            assert!(device.next(1).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
    }

    /// The device gets a message, and a round without progress stores that. Returns the positions.
    async fn command(&mut self, topic: &str) -> Vec<(PartitionId, Offset)> {
        put(&self.sender, topic, "taken", QoS::AtLeastOnce).await;
        assert_eq!(texts(&take(self.device(), 1).await), ["taken"]);
        self.checkpoints.next_look = Duration::MAX;
        self.checkpoints.round().await;
        self.stored_positions().await
    }

    /// Other devices write to `bulk`, and the tails pass their records.
    async fn write_bulk(&self) {
        let passed = || sum(&self.device().entry.state.lock().inbox().positions());
        let expected = passed() + BULK_RECORDS;
        for number in 0..BULK_RECORDS {
            let topic = format!("bulk/{number}");
            put(&self.sender, &topic, "", QoS::AtLeastOnce).await;
        }
        while passed() < expected {
            tokio::task::yield_now().await;
        }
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
async fn a_command_stores_one_position_however_many_partitions_others_have_written_to() {
    let mut rig = Rig::start().await;
    rig.widen().await;
    let before = rig.command("cmd/wide").await;
    rig.write_bulk().await;
    let after = rig.command("cmd/wide").await;
    assert_eq!(after.len(), before.len());
    let changed = before.iter().zip(&after).filter(|(old, new)| old != new);
    assert_eq!(changed.count(), 1);
    // The progress record advances the other positions.
    rig.pass_others().await;
    let advanced = rig.stored_positions().await;
    assert!(sum(&advanced) >= sum(&after) + BULK_RECORDS);
}

#[tokio::test]
async fn an_amended_checkpoint_neither_repeats_nor_passes_a_message() {
    for has_progress in [false, true] {
        let mut rig = Rig::start().await;
        rig.widen().await;
        rig.command("cmd/wide").await;
        rig.write_bulk().await;
        rig.command("bulk/wide").await;
        rig.command("cmd/wide").await;
        put(&rig.sender, "bulk/wide", "queued", QoS::AtLeastOnce).await;
        if has_progress {
            rig.pass_others().await;
        }
        assert_eq!(rig.after_crash(1).await, ["queued"]);
    }
}

#[tokio::test]
async fn no_checkpoint_or_progress_record_passes_a_message_that_the_session_has_lost() {
    for (is_wide, is_dirty) in [(false, false), (false, true), (true, true)] {
        let mut rig = Rig::start().await;
        let violations = rig.checkpoints.core.violations.session.clone();
        violations.expect_violations();
        if is_wide {
            rig.widen().await;
            rig.command("cmd/wide").await;
        }
        put(&rig.sender, "cmd/device", "own", QoS::AtLeastOnce).await;
        next(rig.device()).await;
        let entry = rig.device().entry.clone();
        entry.state.lock().lose_handed();
        rig.checkpoints.sessions.take_dirty();
        if is_dirty {
            rig.checkpoints.sessions.mark_dirty(&entry);
        } else {
            rig.checkpoints.next_look = Duration::ZERO;
            rig.checkpoints.unwritten = i64::from(i32::MAX);
        }
        rig.checkpoints.round().await;
        assert_eq!(violations.count(), 1);
        assert!(matches!(
            rig.device().next(1).await,
            crate::SessionEvent::Shutdown
        ));
        assert_eq!(rig.after_crash(1).await, ["own"]);
    }
}

#[tokio::test]
async fn a_write_for_qos_2_stores_one_position_and_neither_repeats_nor_passes_a_message() {
    for has_progress in [false, true] {
        let mut rig = Rig::start().await;
        rig.widen().await;
        let before = rig.command("cmd/wide").await;
        rig.write_bulk().await;
        put(&rig.sender, "cmd/wide", "exact", QoS::ExactlyOnce).await;
        let delivery = next(rig.device()).await.remove(0);
        assert_eq!(delivery.qos, QoS::ExactlyOnce);
        rig.device().sent(vec![(1, delivery)]).await.unwrap();
        assert_eq!(sum(&rig.stored_positions().await), sum(&before) + 1);
        rig.device().received(vec![1]).await.unwrap();
        put(&rig.sender, "bulk/wide", "queued", QoS::AtLeastOnce).await;
        if has_progress {
            rig.pass_others().await;
        }
        assert_eq!(rig.after_crash(1).await, ["queued"]);
    }
}

/// From an outdated position, changed filters or grants would match records that have passed.
#[tokio::test]
async fn a_change_of_the_subscriptions_stores_all_positions() {
    let mut rig = Rig::start().await;
    rig.widen().await;
    let before = rig.command("cmd/wide").await;
    rig.write_bulk().await;
    subscribe(rig.device(), "+/wide", QoS::AtLeastOnce).await;
    let after = rig.command("cmd/wide").await;
    assert_eq!(sum(&after), sum(&before) + BULK_RECORDS + 1);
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
    rig.checkpoints.forget_departed().await;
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
