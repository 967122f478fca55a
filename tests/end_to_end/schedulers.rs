//! `mainstem.scheduler`. `make test-long` runs all end-to-end tests with both values.

use mainstem_tests::{Node, NodeOptions, mqtt::Connection, until};

const PUBLISH: u8 = 3;

fn has_thread(node: &Node, prefix: &str) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).expect("/proc");
    threads.flatten().any(|thread| {
        std::fs::read_to_string(thread.path().join("comm"))
            .is_ok_and(|name| name.starts_with(prefix))
    })
}

#[test]
fn the_default_scheduler_follows_the_number_of_workers() {
    for (workers, thread) in [(4, "worker-"), (5, "tokio-worker")] {
        let count = format!("TOKIO_WORKER_THREADS={workers}");
        let runner = ["env", "-u", "MAINSTEM_SCHEDULER", &count];
        let mut node = Node::start_with(NodeOptions {
            runner: runner.map(str::to_owned).into(),
            ..NodeOptions::default()
        });

        until(std::time::Duration::from_secs(30), thread, || {
            has_thread(&node, thread).then_some(())
        });
        node.stop();
    }
}

#[test]
fn a_node_on_tokios_workers_delivers_a_message_and_drains() {
    let mut node = Node::start_set(&[("mainstem.scheduler", "tokio")]);
    let mut subscriber = Connection::session(node.mqtt(), "subscriber", 4);
    assert_eq!(subscriber.subscribe("sensors/#", 1), 1);
    let mut publisher = Connection::session(node.mqtt(), "publisher", 4);
    assert_eq!(publisher.publish("sensors/a", b"21.5"), 0);
    let delivered = subscriber.receive().expect("a message");
    assert_eq!(delivered.kind(), PUBLISH);
    assert!(delivered.body.ends_with(b"21.5"), "{delivered:?}");

    // A thread names itself once it runs.
    until(
        std::time::Duration::from_secs(30),
        "tokio's threads",
        || (has_thread(&node, "tokio-worker") && has_thread(&node, "log-shard-0")).then_some(()),
    );
    assert!(!has_thread(&node, "worker-"));
    drop((subscriber, publisher));
    node.stop();
}
