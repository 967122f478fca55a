//! A session whose positions fail a check continues from the stored ones, and loses nothing.

use super::{exactly_once::will, *};

const UNRELEASED_ID: u16 = 40;

/// A device with a will and an unreleased QoS 2 publish, on a node without periodic checkpoints.
struct Rig {
    node: Node,
    watcher: Session,
}

impl Rig {
    async fn start() -> (Self, Session) {
        let mut config = Config::default();
        config.mqtt.cursor_checkpoint_ms = 3_600_000;
        let node = Node::start_with(config).await;
        let watcher = node.connect("watcher", 0).await.session;
        watcher
            .connections
            .core
            .violations
            .session
            .expect_violations();
        put(&watcher, "cmd/a", "too early", QoS::AtLeastOnce).await;
        subscribe(&watcher, "t/state", QoS::AtLeastOnce).await;
        let with_will = |request: &mut ConnectRequest| request.will = Some(will(QoS::AtLeastOnce));
        let device = node.connect_with("device", 1000, with_will).await.session;
        subscribe(&device, "cmd/a", QoS::ExactlyOnce).await;
        let unreleased = publish("data/a", "", QoS::ExactlyOnce, UNRELEASED_ID);
        device.publish(unreleased).await.unwrap().await.unwrap();
        // A QoS 2 message stores the position after it.
        put(&watcher, "cmd/a", "done", QoS::ExactlyOnce).await;
        take(&device, 1).await;
        (Self { node, watcher }, device)
    }

    async fn hand_out(&self, device: &Session, text: &str, qos: QoS) -> Delivery {
        put(&self.watcher, "cmd/a", text, qos).await;
        next(device).await.remove(0)
    }

    async fn lose_message(&self, device: &Session) {
        self.hand_out(device, "lost", QoS::AtLeastOnce).await;
        device.entry.state.lock().lose_handed();
    }

    async fn assert_will(&self) {
        assert_eq!(texts(&take(&self.watcher, 1).await), ["off"]);
    }

    async fn assert_recovers(&self, expected: &[&str]) {
        let back = self.node.connect("device", 1000).await;
        assert!(back.session_present);
        assert_eq!(back.inbound_qos2, [UNRELEASED_ID]);
        let resent = back.outbound.iter().map(|resume| resume.packet_id);
        back.session.completed(resent.collect()).await.unwrap();
        assert_eq!(texts(&take(&back.session, expected.len()).await), expected);
        assert_drained(&self.watcher, &back.session, "cmd/a").await;
        back.session.disconnect(Disconnect::LOST).await;
        assert_eq!(self.watcher.connections.core.violations.session.count(), 1);
    }
}

#[tokio::test]
async fn a_missing_message_fails_the_qos_2_write_and_both_messages_come_again() {
    let (rig, device) = Rig::start().await;
    rig.lose_message(&device).await;
    let second = rig.hand_out(&device, "second", QoS::ExactlyOnce).await;
    let sent = device.sent(vec![(1, second)]).await;
    assert!(matches!(sent, Err(PublishError::Transient(_))));
    assert!(matches!(device.next(1).await, SessionEvent::Shutdown));
    device.disconnect(Disconnect::LOST).await;
    rig.assert_will().await;
    rig.assert_recovers(&["lost", "second"]).await;
}

#[tokio::test]
async fn a_disconnect_finds_a_missing_message_and_reloads_at_once() {
    let (rig, device) = Rig::start().await;
    rig.lose_message(&device).await;
    let entry = device.entry.clone();
    device.disconnect(Disconnect::LOST).await;
    assert!(!entry.state.lock().needs_reload());
    rig.assert_will().await;
    rig.assert_recovers(&["lost"]).await;
}

#[tokio::test]
async fn a_takeover_finds_a_missing_message_and_reloads_before_it_resumes() {
    let (rig, device) = Rig::start().await;
    rig.lose_message(&device).await;
    rig.assert_recovers(&["lost"]).await;
    rig.assert_will().await;
}

#[tokio::test]
async fn a_subscribe_with_wrong_positions_is_not_acknowledged() {
    let (rig, device) = Rig::start().await;
    rig.lose_message(&device).await;
    let filters = vec![filter("cmd/b", QoS::AtLeastOnce)];
    assert!(device.subscribe(filters).await.is_err());
    rig.assert_recovers(&["lost"]).await;
}

#[tokio::test]
async fn a_connect_that_a_failed_reload_rejects_keeps_the_delayed_will() {
    let (rig, _device) = Rig::start().await;
    let with_will = |request: &mut ConnectRequest| {
        let mut will = will(QoS::AtLeastOnce);
        will.delay_s = 600;
        request.will = Some(will);
    };
    let device = rig.node.connect_with("device", 1000, with_will).await;
    let entry = device.session.entry.clone();
    rig.lose_message(&device.session).await;
    drop(entry.state.lock().detach(0));
    assert!(entry.state.lock().awaits_reload_offline());

    // The reload begins with a write, which waits for this lock.
    let writes = entry.writes.lock().await;
    let rejected = rig.node.try_connect_with("device", 1000, |_| {}).await;
    assert!(rejected.is_err());
    assert!(entry.state.lock().will().is_some());
    drop(writes);
    assert!(rig.node.connect("device", 1000).await.session_present);
}

#[tokio::test]
async fn a_takeover_that_a_failed_reload_rejects_leaves_the_delayed_will_to_fire() {
    let (rig, _device) = Rig::start().await;
    let with_will = |request: &mut ConnectRequest| {
        let mut will = will(QoS::AtLeastOnce);
        will.delay_s = 1;
        request.will = Some(will);
    };
    let device = rig.node.connect_with("device", 1000, with_will).await;
    rig.assert_will().await;
    let entry = device.session.entry.clone();
    rig.lose_message(&device.session).await;

    let env = &rig.watcher.connections.core.env;
    // The reload waits for this lock until it gives up, and only then does the will return.
    let writes = entry.writes.lock().await;
    let release = async {
        for has_will in [false, true] {
            while entry.state.lock().will().is_some() != has_will {
                env.sleep(Duration::from_millis(10)).await;
            }
        }
        drop(writes);
    };
    let release = env.timeout(Duration::from_secs(25), release);
    let takeover = rig.node.try_connect_with("device", 1000, |_| {});
    let (rejected, _) = tokio::join!(takeover, release);
    assert!(rejected.is_err());
    rig.assert_will().await;
}
