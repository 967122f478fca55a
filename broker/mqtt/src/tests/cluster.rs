//! Three nodes in one process, over real connections: each leads some partitions.

use std::collections::BTreeMap;

use mainstem_broker_core::topics::{NewTopic, Replicas};
use mainstem_metadata::{ClusterOptions, TopicOrigin, transport::PeersTransport};
use mainstem_peers::{Peers, PeersOptions, TlsMode};
use mainstem_record::{BrokerId, Offset, PartitionId, PartitionIndex};

use super::*;

/// Three nodes, numbered from 1.
pub(crate) struct Cluster {
    pub(super) nodes: BTreeMap<i32, RunningNode>,
    _dir: tempfile::TempDir,
}

/// Starts one of the nodes whose peers listen at `seeds`.
async fn start_node(
    dir: &Path,
    (node, peers): (i32, &Peers),
    seeds: &[String],
    copy_rate: u64,
) -> RunningNode {
    let directory_id = Uuid::from_u128(node.unsigned_abs().into());
    let together = ClusterOptions {
        transport: Arc::new(PeersTransport::new(peers.clone())),
        seeds: seeds.to_vec(),
        address: peers.local_addr().expect("it listens").to_string(),
        directory_id,
        controller: true,
        gateways: Default::default(),
    };
    let dir = dir.join(node.to_string());
    std::fs::create_dir(&dir).expect("a directory");
    let options = testing::metadata_options(&dir, node.unsigned_abs().into());
    let metadata = Metadata::start_in_cluster(Env::real(), options, together);
    let metadata = metadata.await.expect("metadata");
    let mut config = Config {
        node_id: node,
        ..Config::default()
    };
    // With seeds, the first node waits for the others before it creates the internal topics.
    config.cluster.seeds = seeds.to_vec();
    config.cluster.copy_bytes_per_second = copy_rate;
    config.mqtt.sessions_partitions = 2;
    config.mqtt.retained_partitions = 1;
    let config = Arc::new(config);
    RunningNode::start_with_peers(&dir, &metadata, &config, Some(peers.clone())).await
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        let copy_rate = Config::default().cluster.copy_bytes_per_second;
        Box::pin(Self::start_with(copy_rate)).await
    }

    /// Nodes that copy sealed segments at `copy_rate` bytes per second.
    pub(super) async fn start_with(copy_rate: u64) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut all = Vec::new();
        for node in 1..=3_i32 {
            let options = PeersOptions {
                node: BrokerId(node),
                directory_id: Uuid::from_u128(node.unsigned_abs().into()),
                listen: Some("127.0.0.1:0".parse().expect("an address")),
                secret: None,
                tls: TlsMode::Off,
            };
            let registry = prometheus::Registry::new();
            let started = Peers::start(&Env::real(), options, &registry).await;
            all.push(started.expect("peers"));
        }
        let address = |peers: &Peers| peers.local_addr().expect("it listens").to_string();
        let seeds: Vec<String> = all.iter().map(address).collect();
        let start = |node: usize| {
            let number = i32::try_from(node + 1).expect("one of three");
            start_node(dir.path(), (number, &all[node]), &seeds, copy_rate)
        };
        let (one, two, three) = tokio::join!(start(0), start(1), start(2));
        Self {
            nodes: BTreeMap::from([(1, one), (2, two), (3, three)]),
            _dir: dir,
        }
    }

    pub(super) fn core(&self, node: i32) -> &Arc<Core> {
        &self.nodes[&node].core
    }

    pub(crate) fn connections(&self, node: i32) -> &Arc<Connections> {
        &self.nodes[&node].mqtt.connections
    }

    /// A topic with one partition that `node` leads.
    async fn topic(&self, name: &str, node: i32) {
        self.topic_of(name, node, TopicOrigin::Admin).await;
    }

    pub(crate) async fn topic_of(&self, name: &str, node: i32, origin: TopicOrigin) -> PartitionId {
        let new = NewTopic {
            name: name.to_owned(),
            partitions: 1,
            replicas: Replicas::Assigned(vec![vec![BrokerId(node)]]),
            origin,
            configs: BTreeMap::new(),
        };
        let topic = self
            .core(node)
            .topic_admin
            .ensure_topic(new)
            .await
            .expect("a topic");
        let index = PartitionIndex(0);
        let id = PartitionId {
            topic: topic.id,
            index,
        };
        assert!(self.core(node).partitions.leads(id));
        id
    }

    pub(crate) async fn connect(&self, node: i32, client: &str, expiry_s: u32) -> Connected {
        self.connect_with(node, client, expiry_s, |_| ()).await
    }

    async fn connect_with(
        &self,
        node: i32,
        client: &str,
        expiry_s: u32,
        change: impl FnOnce(&mut ConnectRequest),
    ) -> Connected {
        let mut request = ConnectRequest {
            client_id: client.into(),
            clean_start: expiry_s == 0,
            session_expiry_s: expiry_s,
            v5: true,
            hands_over: false,
            will: None,
            receive_maximum: 100,
        };
        change(&mut request);
        let caller = Caller::anonymous(
            mainstem_broker_core::Protocol::Mqtt,
            SocketAddr::from(([127, 0, 0, 1], 1)),
            client,
        );
        let mqtt = &self.nodes[&node].mqtt;
        mqtt.connect(&caller, request).await.expect("connected")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publish_reaches_subscribers_wherever_all_three_are() {
    let cluster = Box::pin(Cluster::start()).await;
    for (topic, leader) in [("one", 1), ("two", 2), ("three", 3)] {
        cluster.topic(topic, leader).await;
        for publisher in 1..=3 {
            let subscriber = cluster.connect(3, "s", 0).await.session;
            subscribe(&subscriber, &format!("{topic}/#"), QoS::ExactlyOnce).await;
            let session = cluster.connect(publisher, "p", 60).await.session;
            for (payload, qos) in [
                ("0", QoS::AtMostOnce),
                ("1", QoS::AtLeastOnce),
                ("2", QoS::ExactlyOnce),
            ] {
                put(&session, &format!("{topic}/x"), payload, qos).await;
            }
            let taken = take(&subscriber, 3).await;
            assert_eq!(texts(&taken), ["0", "1", "2"]);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_goes_with_its_client_from_node_to_node() {
    let cluster = Box::pin(Cluster::start()).await;
    cluster.topic("t", 2).await;
    let publisher = cluster.connect(2, "p", 0).await.session;
    let first = cluster.connect(1, "s", 600).await;
    assert!(!first.session_present);
    subscribe(&first.session, "t/#", QoS::ExactlyOnce).await;
    put(&publisher, "t/x", "1", QoS::ExactlyOnce).await;
    let deliveries = next(&first.session).await;
    assert_eq!(texts(&deliveries), ["1"]);
    first
        .session
        .sent(vec![(9, deliveries[0].clone())])
        .await
        .expect("sent");
    // The client comes to another node while the old one still thinks that it has it.
    let second = cluster.connect(3, "s", 600).await;
    assert!(second.session_present);
    assert!(matches!(
        first.session.next(10).await,
        SessionEvent::TakenOver
    ));
    let flight: Vec<u16> = second
        .outbound
        .iter()
        .map(|resume| resume.packet_id)
        .collect();
    assert_eq!(flight, [9]);
    let rejected = first.session.received(vec![9]).await;
    assert!(matches!(rejected, Err(PublishError::Fenced)));
    second.session.received(vec![9]).await.expect("received");
    second.session.completed(vec![9]).await.expect("completed");
    put(&publisher, "t/x", "2", QoS::ExactlyOnce).await;
    assert_eq!(texts(&take(&second.session, 1).await), ["2"]);
    // Back to the first node, which had given everything up.
    drop(first);
    let third = cluster.connect(1, "s", 600).await;
    assert!(third.session_present);
    assert!(matches!(
        second.session.next(10).await,
        SessionEvent::TakenOver
    ));
    put(&publisher, "t/x", "3", QoS::AtLeastOnce).await;
    let taken = take(&third.session, 1).await;
    assert_eq!(texts(&taken), ["3"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn session_that_moves_while_online_is_stored_once_by_each_node() {
    let cluster = Box::pin(Cluster::start()).await;
    // A new cluster's partition may have one replica, whose node claims a session only when it moves.
    let _unclaimed = cluster.connect(3, "s", 600).await;
    let _first = cluster.connect(1, "s", 600).await;
    let sessions = &cluster.connections(2).sessions;
    let part = sessions.owners.part_of("s");
    sessions
        .owners
        .apply_committed(part)
        .await
        .expect("applied");
    let before = part.applied_end();
    let second = cluster.connect(2, "s", 600).await;
    assert!(second.session_present);
    sessions
        .owners
        .apply_committed(part)
        .await
        .expect("applied");
    // The old node writes the session and its positions, and the new one its claim and the session.
    assert_eq!(part.applied_end().0 - before.0, 4);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exact_publish_is_stored_once_though_its_client_changes_nodes() {
    let cluster = Box::pin(Cluster::start()).await;
    cluster.topic("t", 3).await;
    let subscriber = cluster.connect(3, "s", 600).await.session;
    subscribe(&subscriber, "t/#", QoS::ExactlyOnce).await;
    for round in 0..6 {
        let node = round % 3 + 1;
        let connected = cluster.connect(node, "p", 600).await;
        let text = format!("{round}");
        if round > 0 {
            // Resent: the former node has stored it, and no PUBREL has come.
            assert_eq!(connected.inbound_qos2, [5]);
            let before = format!("{}", round - 1);
            let again = publish("t/x", &before, QoS::ExactlyOnce, 5);
            connected
                .session
                .publish(again)
                .await
                .expect("taken")
                .await
                .expect("stored");
            connected.session.release(5).await.expect("released");
        }
        let fresh = publish("t/x", &text, QoS::ExactlyOnce, 5);
        connected
            .session
            .publish(fresh)
            .await
            .expect("taken")
            .await
            .expect("stored");
    }
    let taken = take(&subscriber, 6).await;
    assert_eq!(texts(&taken), ["0", "1", "2", "3", "4", "5"]);
    assert_drained(
        &cluster.connect(1, "q", 0).await.session,
        &subscriber,
        "t/x",
    )
    .await;
}

/// The retained messages that a new subscriber of a node gets, `count` of them.
async fn retained_at(cluster: &Cluster, node: i32, count: usize) -> Vec<String> {
    let subscriber = cluster.connect(node, "reader", 0).await.session;
    subscribe(&subscriber, "t/#", QoS::AtLeastOnce).await;
    let taken = take(&subscriber, count).await;
    assert!(taken.iter().all(|delivery| delivery.retain));
    texts(&taken).into_iter().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retained_messages_are_the_same_on_every_node() {
    let cluster = Box::pin(Cluster::start()).await;
    cluster.topic("t", 2).await;
    let retain = |topic: &str, payload: &str| Publish {
        retain: true,
        ..publish(topic, payload, QoS::AtLeastOnce, 1)
    };
    for node in 1..=3 {
        let text = node.to_string();
        let publisher = cluster.connect(node, "p", 0).await.session;
        for topic in ["t/gone", "t/stays"] {
            let stored = publisher.publish(retain(topic, &text)).await;
            stored.expect("taken").await.expect("stored");
        }
        for other in 1..=3 {
            let found = retained_at(&cluster, other, 2).await;
            assert_eq!(found, [text.as_str(), &text]);
        }
        let stored = publisher.publish(retain("t/gone", "")).await;
        stored.expect("taken").await.expect("stored");
        let stored = publisher.publish(retain("t/stays", "")).await;
        stored.expect("taken").await.expect("stored");
        let last = format!("{node} again");
        let stored = publisher.publish(retain(&format!("t/{node}"), &last)).await;
        stored.expect("taken").await.expect("stored");
        for other in 1..=3 {
            assert_eq!(retained_at(&cluster, other, 1).await, [last.as_str()]);
        }
        let stored = publisher.publish(retain(&format!("t/{node}"), "")).await;
        stored.expect("taken").await.expect("stored");
    }
}

/// Two publishes may be committed at once, and share one entry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_message_is_acknowledged_when_its_successor_is_stored() {
    let cluster = Box::pin(Cluster::start()).await;
    cluster.topic("t", 2).await;
    let publisher = cluster.connect(1, "p", 0).await.session;
    let mut tickets = Vec::new();
    for number in 0..50 {
        let retained = Publish {
            retain: true,
            ..publish("t/a", &number.to_string(), QoS::AtLeastOnce, 1)
        };
        tickets.push(publisher.publish(retained).await.expect("taken"));
    }
    let retained = &cluster.nodes[&3].mqtt.connections.retained;
    for (number, ticket) in (0..).zip(tickets) {
        ticket.await.expect("stored");
        retained.catch_up(&["t/a"]).await;
        let page = retained.page("t/a", None, 1).await.expect("read");
        assert!(page.entries[0].offset >= Offset(number));
    }
    assert_eq!(retained_at(&cluster, 2, 1).await, ["49"]);
}
