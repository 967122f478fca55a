//! A damaged partition of an internal topic costs its own keys, not the start.

use std::path::{Path, PathBuf};

use super::*;

const PARTITIONS: i32 = 4;

/// The clients whose sessions lie in the same partition as that of `a0`, and the others.
fn split(node: &Node, clients: &[String]) -> (Vec<String>, Vec<String>) {
    let store = &node.mqtt().connections.sessions.store;
    let at = store.partition_of(b"a0");
    let with_a0 = |client: &&String| store.partition_of(client.as_bytes()) == at;
    let (same, others): (Vec<&String>, Vec<&String>) = clients.iter().partition(with_a0);
    let owned = |clients: Vec<&String>| clients.into_iter().cloned().collect();
    (owned(same), owned(others))
}

/// A node, and clients that have sessions there.
async fn with_sessions() -> (Node, Vec<String>) {
    let mut config = Config::default();
    config.mqtt.sessions_partitions = PARTITIONS;
    let node = Node::start_with(config).await;
    let clients: Vec<String> = (0..24).map(|n| format!("a{n}")).collect();
    for client in &clients {
        let session = node.connect(client, 3600).await.session;
        subscribe(&session, "x/y", QoS::AtLeastOnce).await;
    }
    (node, clients)
}

/// Ends the incarnation; says where the partition with the session of `a0` lies.
async fn stop(node: &mut Node) -> PathBuf {
    let running = node.running.take().expect("the node runs");
    let image = running.core.image();
    let topic = image.topic("__mqtt_sessions").expect("the topic");
    let index = running.mqtt.connections.sessions.store.partition_of(b"a0");
    running.core.close().await;
    running.log.close().await.expect("the log closes");
    let dir = node.dir.path().join("log").join("partitions");
    dir.join(topic.id.0.to_string()).join(index.0.to_string())
}

/// Ends the incarnation and flips a bit of the one segment, active or sealed, that holds the session of `a0`.
async fn stop_and_flip(node: &mut Node, active: bool) {
    flip(&stop(node).await, active);
}

/// Flips a bit of the one segment, active or sealed, that has records in a partition's directory.
pub(super) fn flip(dir: &Path, active: bool) {
    let mut damaged = 0;
    for entry in std::fs::read_dir(dir).expect("the partition") {
        let path = entry.expect("an entry").path();
        let mut bytes = std::fs::read(&path).expect("a file");
        let is_wanted = path.with_extension("idx").exists() != active;
        if path.extension().is_some_and(|e| e == "log") && bytes.len() > 80 && is_wanted {
            bytes[80] ^= 1;
            std::fs::write(&path, bytes).expect("written");
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn flipped_bit_in_a_sealed_segment_of_sessions_costs_no_session() {
    let (mut node, clients) = with_sessions().await;
    // A start seals what was written before it.
    stop(&mut node).await;
    let running = RunningNode::start(node.dir.path(), &node.metadata, &node.config).await;
    running.log.make_parities().await;
    node.running = Some(running);
    stop_and_flip(&mut node, false).await;

    node.running = Some(RunningNode::start(node.dir.path(), &node.metadata, &node.config).await);
    for client in &clients {
        assert!(node.connect(client, 3600).await.session_present);
    }
    let core = &node.running.as_ref().expect("the node runs").core;
    assert!(core.degraded().is_empty(), "{:?}", core.degraded());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_partition_of_sessions_refuses_its_clients_and_the_rest_is_served() {
    let (mut node, clients) = with_sessions().await;
    let (same, others) = split(&node, &clients);
    assert!(!same.is_empty() && !others.is_empty());
    stop_and_flip(&mut node, true).await;

    node.running = Some(RunningNode::start(node.dir.path(), &node.metadata, &node.config).await);
    for client in &others {
        assert!(node.connect(client, 3600).await.session_present);
    }
    let caller = Caller::anonymous(
        mainstem_broker_core::Protocol::Mqtt,
        SocketAddr::from(([127, 0, 0, 1], 1)),
        "c",
    );
    for client in same {
        let request = ConnectRequest {
            client_id: client,
            clean_start: false,
            session_expiry_s: 3600,
            v5: true,
            hands_over: false,
            will: None,
            receive_maximum: 100,
        };
        let rejected = node.mqtt().connect(&caller, request).await;
        assert_eq!(rejected.err(), Some(ConnectError::Unavailable));
    }
    let core = &node.running.as_ref().expect("the node runs").core;
    assert!(core.readiness().is_empty());
    let degraded = core.degraded();
    // The partition, and the segment if somebody has read it.
    let is_of_sessions = |reason: String| reason.contains("__mqtt_sessions");
    assert!(
        !degraded.is_empty() && degraded.iter().map(ToString::to_string).all(is_of_sessions),
        "{degraded:?}"
    );
}
