//! CONNECTs that wait for their turn to claim a session.

use std::{
    future::poll_fn,
    sync::atomic::{AtomicBool, Ordering},
    task::Poll,
};

use futures_util::{FutureExt, future::join_all};
use mainstem_broker_core::Protocol;
use mainstem_record::{BrokerId, PartitionIndex};

use super::{cluster::Cluster, *};
use crate::{
    limits::{CLAIM_SLOTS, RELEASES_AT_ONCE},
    session::lifecycle::connect_queue::ConnectQueue,
};

/// The slots of each partition of `__mqtt_sessions`, which has two partitions in these tests.
const SLOTS: usize = CLAIM_SLOTS / 2;

type Connecting<'a> = BoxFuture<'a, Result<Connected, ConnectError>>;

async fn start_node() -> Node {
    let mut config = Config::default();
    config.mqtt.sessions_partitions = 2;
    Node::start_with(config).await
}

/// Returns `count` client ids whose sessions are stored in the partition `index`.
fn clients_of(mqtt: &Mqtt, index: i32, count: usize) -> Vec<String> {
    let owners = &mqtt.connections.sessions.owners;
    (0..)
        .map(|number| format!("device-{number}"))
        .filter(|client| owners.part_of(client).index == PartitionIndex(index))
        .take(count)
        .collect()
}

/// The CONNECT of a new persistent session, whose connection never hands the session over.
fn request(client: &str) -> ConnectRequest {
    ConnectRequest {
        client_id: client.to_owned(),
        clean_start: true,
        session_expiry_s: 60,
        v5: true,
        hands_over: true,
        will: None,
        receive_maximum: 100,
    }
}

fn caller() -> Caller {
    Caller::anonymous(Protocol::Mqtt, SocketAddr::from(([127, 0, 0, 1], 1)), "")
}

fn connect(mqtt: &Mqtt, request: ConnectRequest) -> Connecting<'_> {
    Box::pin(async move { mqtt.connect(&caller(), request).await })
}

/// Runs a CONNECT up to its first wait. It advances no further until the result is polled.
fn begin(mqtt: &Mqtt, request: ConnectRequest) -> Connecting<'_> {
    let mut connecting = connect(mqtt, request);
    let first_poll = tokio::task::unconstrained(&mut connecting).now_or_never();
    assert!(first_poll.is_none());
    connecting
}

fn begin_all<'a>(mqtt: &'a Mqtt, clients: &[String]) -> Vec<Connecting<'a>> {
    let begin = |client: &String| begin(mqtt, request(client));
    clients.iter().map(begin).collect()
}

async fn finish(all: impl IntoIterator<Item = Connecting<'_>>) -> Vec<Connected> {
    let env = Env::real();
    let results = env.timeout(Duration::from_secs(20), join_all(all)).await;
    let results = results.expect("no CONNECT is held up").into_iter();
    results.map(|result| result.expect("connected")).collect()
}

async fn connect_all(mqtt: &Mqtt, clients: &[String]) -> Vec<Connected> {
    finish(clients.iter().map(|client| connect(mqtt, request(client)))).await
}

fn waiting(mqtt: &Mqtt) -> i64 {
    mqtt.connections.metrics.connect_queue.get()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn claims_are_bounded_and_a_slow_partition_holds_up_only_its_own_clients() {
    let cluster = Box::pin(Cluster::start()).await;
    let nodes = cluster.nodes.values().map(|node| &node.mqtt);
    let sessions = &cluster.connections(1).sessions;
    let slow = sessions.store.partition_id(PartitionIndex(0));
    let mut leaders = nodes.filter(|mqtt| mqtt.connections.core.partitions.leads(slow));
    let mqtt = leaders.next().expect("a leader");
    let partition = &mqtt.connections.sessions.owners.parts()[0];

    let stall = partition.admitting.lock().await;
    let stalled = begin_all(mqtt, &clients_of(mqtt, 0, SLOTS + 5));
    assert_eq!(waiting(mqtt), 5);

    connect_all(mqtt, &clients_of(mqtt, 1, SLOTS + 5)).await;
    assert_eq!(waiting(mqtt), 5);

    drop(stall);
    finish(stalled).await;
    assert_eq!(waiting(mqtt), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_that_writes_nothing_needs_no_slot() {
    let node = start_node().await;
    let mqtt = node.mqtt();
    let clients = clients_of(mqtt, 0, SLOTS + 2);
    let partition = &mqtt.connections.sessions.owners.parts()[0];

    let _stall = partition.admitting.lock().await;
    let _stalled = begin_all(mqtt, &clients[1..]);
    assert_eq!(waiting(mqtt), 1);

    let clean = ConnectRequest {
        session_expiry_s: 0,
        ..request(&clients[0])
    };
    finish([connect(mqtt, clean)]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connects_of_one_client_id_keep_their_order() {
    let node = start_node().await;
    let mqtt = node.mqtt();
    let resume = || ConnectRequest {
        clean_start: false,
        hands_over: false,
        ..request("device")
    };
    let first = begin(mqtt, resume());
    let given_up = begin(mqtt, resume());
    let last = begin(mqtt, resume());
    drop(given_up);

    let connected = finish([last, first]).await;
    assert!(connected[0].session_present);
    assert!(!connected[1].session_present);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connect_that_is_dropped_in_its_turn_starts_the_next_one() {
    let node = start_node().await;
    let mqtt = node.mqtt();
    let resume = || ConnectRequest {
        clean_start: false,
        ..request("device")
    };
    let [first, second, third] = [(); 3].map(|()| begin(mqtt, resume()));

    drop(first);
    drop(second);
    finish([third]).await;
    assert_eq!(waiting(mqtt), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_for_an_old_connection_holds_no_slot() {
    let node = start_node().await;
    let mqtt = node.mqtt();
    let clients = clients_of(mqtt, 0, SLOTS + 1);
    let _old = connect_all(mqtt, &clients).await;

    let _takeovers = begin_all(mqtt, &clients);
    assert_eq!(waiting(mqtt), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_for_an_old_will_holds_no_slot() {
    let node = start_node().await;
    let mqtt = node.mqtt();
    let clients = clients_of(mqtt, 0, SLOTS + 1);
    let with_will = |client: &String| {
        let will = Will {
            topic: "state/all".to_owned(),
            payload: Bytes::new(),
            qos: QoS::AtLeastOnce,
            retain: false,
            delay_s: 0,
            properties: MessageProperties::default(),
        };
        let request = ConnectRequest {
            hands_over: false,
            will: Some(will),
            ..request(client)
        };
        connect(mqtt, request)
    };
    let _old = finish(clients.iter().map(with_will)).await;
    let turns = &mqtt.connections.wills.will_turns;
    turns.forget_permits(usize::MAX);

    // A CONNECT first waits briefly for the due wills of other clients.
    let takeovers = clients.iter().map(|client| connect(mqtt, request(client)));
    let mut takeovers = join_all(takeovers.map(tokio::task::unconstrained));
    let has_due_will = |client: &String| {
        let entry = mqtt.connections.sessions.entries.get(client);
        !entry
            .expect("a session")
            .state
            .lock()
            .due_wills()
            .is_empty()
    };
    while !clients.iter().all(has_due_will) {
        assert!((&mut takeovers).now_or_never().is_none());
        assert_eq!(waiting(mqtt), 0);
        Env::real().sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wait_for_another_nodes_release_holds_no_slot_and_can_be_cancelled() {
    let cluster = Box::pin(Cluster::start()).await;
    let (old, new) = (&cluster.nodes[&1].mqtt, &cluster.nodes[&2].mqtt);
    let clients = clients_of(old, 0, SLOTS + 2);
    let _old = connect_all(old, &clients).await;
    let owners = &new.connections.sessions.owners;
    owners.apply_all_committed().await.expect("applied");
    owners.release_turns(BrokerId(1)).forget_permits(usize::MAX);

    let _takeovers = begin_all(new, &clients[1..]);
    assert_eq!(waiting(new), 0);

    let (caller, cancellation) = (caller(), pin!(async {}));
    let cancelled =
        new.connect_cancellable(&caller, None, request(&clients[0]), None, cancellation);
    let env = Env::real();
    let result = env.timeout(Duration::from_secs(20), cancelled).await;
    let error = result.expect("the wait ends").err();
    assert_eq!(error, Some(ConnectError::Unavailable));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn release_keeps_its_turn_after_its_connect_has_gone() {
    let cluster = Box::pin(Cluster::start()).await;
    let (old, new) = (&cluster.nodes[&1].mqtt, &cluster.nodes[&2].mqtt);
    let clients = clients_of(old, 0, 1);
    let _old = connect_all(old, &clients).await;
    let owners = &new.connections.sessions.owners;
    owners.apply_all_committed().await.expect("applied");

    drop(begin_all(new, &clients));

    let free_turns = |node| owners.release_turns(BrokerId(node)).available_permits();
    assert_eq!(free_turns(1), RELEASES_AT_ONCE - 1);
    assert_eq!(free_turns(3), RELEASES_AT_ONCE);
}

fn queue_of_one_slot() -> ConnectQueue {
    let gauge = prometheus::IntGauge::new("waiting", "help").expect("a gauge");
    ConnectQueue::new(CLAIM_SLOTS, gauge)
}

#[test]
fn connect_that_returns_from_a_release_does_not_queue_again() {
    let queue = queue_of_one_slot();
    let mut never = [pending(), pending(), pending(), pending()];
    let mut all = never.iter_mut().enumerate().map(|(number, never)| {
        let client = number.to_string().into();
        let never = Pin::new(never);
        queue.enqueue(&client, PartitionIndex(0), never)
    });
    let [mut returning, mut holder, mut second, mut third] =
        [(); 4].map(|()| all.next().expect("four"));

    assert!(returning.take_slot().now_or_never().is_some());
    returning.free_slot();
    assert!(holder.take_slot().now_or_never().is_some());
    let mut second_wait = Box::pin(second.take_slot());
    let mut third_wait = Box::pin(third.take_slot());
    let mut returning_wait = Box::pin(returning.take_slot());
    assert!((&mut second_wait).now_or_never().is_none());
    assert!((&mut third_wait).now_or_never().is_none());
    assert!((&mut returning_wait).now_or_never().is_none());

    drop(holder);
    assert!((&mut second_wait).now_or_never().is_some());
    drop(second_wait);
    drop(second);
    assert!((&mut third_wait).now_or_never().is_none());
    assert!(returning_wait.now_or_never().is_some());
}

#[test]
fn cancellation_is_polled_only_in_a_wait_and_wins_over_a_free_slot() {
    let queue = queue_of_one_slot();
    let untouched = pin!(async { panic!("polled without a wait") });
    let mut holder = queue.enqueue(&"holder".into(), PartitionIndex(0), untouched);
    assert_eq!(holder.follow_earlier().now_or_never(), Some(Ok(())));
    assert_eq!(holder.take_slot().now_or_never(), Some(Ok(())));

    let is_denied = AtomicBool::new(false);
    let denied = pin!(poll_fn(|_| {
        if is_denied.load(Ordering::SeqCst) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }));
    let mut waiter = queue.enqueue(&"waiter".into(), PartitionIndex(0), denied);
    let mut wait = pin!(waiter.take_slot());
    assert!(wait.as_mut().now_or_never().is_none());

    is_denied.store(true, Ordering::SeqCst);
    drop(holder);
    assert_eq!(wait.now_or_never(), Some(Err(ConnectError::Unavailable)));
}
