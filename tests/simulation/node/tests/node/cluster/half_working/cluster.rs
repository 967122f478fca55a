//! The cluster of a scene, as its clients and its faults see it.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_env::Env;
use mainstem_metadata::Image;
use mainstem_simulation::{HostId, SimFs, World};

use super::{Scene, names};
use crate::{
    cluster::{LOOK, Run, STARTS, placement::host_of, until_well, watch::newest_image},
    kafka::{Kafka, NONE},
    node::{self, Door},
    world::CLIENTS,
};

/// The interval at which a client looks for a ready node while there is none.
const READINESS_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Cluster {
    pub(super) world: World,
    pub(super) run: Run,
    /// The process of all clients.
    pub(super) clients: Env,
    /// The brokers, followed by the gateways.
    pub(super) hosts: Vec<HostId>,
    brokers: usize,
}

impl Cluster {
    /// Starts the nodes with the default timers. Odd seeds have the default flush policy.
    pub(super) async fn start(world: &World, scene: Scene) -> Self {
        let partitions = scene.brokers.to_string();
        let flush = if world.seed().is_multiple_of(2) {
            "interval"
        } else {
            "auto"
        };
        let segment_bytes = if scene.rolls_often {
            "16384"
        } else {
            "16777216"
        };
        let has_sidelining = scene.has_sidelining.to_string();
        let flags = [
            ("mainstem.flush", flush),
            ("log.segment.bytes", segment_bytes),
            ("mainstem.io.shards", "1"),
            ("mqtt.cursor.checkpoint.ms", "1000"),
            ("mqtt.sessions.partitions", &partitions),
            ("mainstem.sideline.enable", &has_sidelining),
        ];
        let mut configs = node::configs(scene.brokers, &flags);
        configs.extend(node::gateways(scene.brokers, scene.gateways, &flags));
        if scene.has_names {
            names::configure(world, &mut configs);
        }
        let run = Run::with_configs(world, world.seed(), |_, _| configs);
        run.begin().await;
        let hosts = run.nodes.borrow().hosts();
        let cluster = Self {
            world: world.clone(),
            run,
            clients: world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env,
            hosts,
            brokers: scene.brokers.into(),
        };
        if scene.has_scratch_topics {
            cluster.create_topic_at_each_broker("scratch", 1).await;
        }
        cluster
    }

    pub(super) fn door(&self, host: HostId) -> Door {
        self.run.nodes.borrow().door(host)
    }

    /// The newest image that any node has.
    pub(super) fn image(&self) -> Arc<Image> {
        newest_image(&self.run.nodes.borrow().living()).expect("a node runs")
    }

    pub(super) async fn create_topic(&self, topic: &str, replicas: i16) {
        let mut kafka = Kafka::connect(&self.door(HostId(1))).await.unwrap();
        let min_insync = replicas.min(2).to_string();
        let configs = [("min.insync.replicas", min_insync.as_str())];
        assert_eq!(
            kafka.create_replicated(topic, replicas, &configs).await,
            Ok(NONE)
        );
    }

    /// Creates topics of one partition until each broker leads one. Returns the name of one topic of each broker.
    pub(super) async fn create_topic_at_each_broker(
        &self,
        prefix: &str,
        replicas: i16,
    ) -> Vec<String> {
        let mut topics = Vec::new();
        let mut leaders = BTreeSet::new();
        // Placement evens out the leaders, so a broker that leads many partitions gets its turn late.
        for number in 0..20 * self.brokers {
            let topic = format!("{prefix}{number}");
            self.create_topic(&topic, replicas).await;
            if leaders.insert(self.replicas(&topic)[0]) {
                topics.push(topic);
            }
            if topics.len() == self.brokers {
                break;
            }
        }
        assert_eq!(topics.len(), self.brokers, "only {leaders:?} lead");

        self.clients.sleep(LOOK).await;
        until_well(&self.run.nodes, STARTS).await;
        topics
    }

    /// The replicas of a topic's open segment, with the leader first.
    pub(super) fn replicas(&self, topic: &str) -> Vec<HostId> {
        let image = self.image();
        let partition = &image.topic(topic).expect("the topic").partitions[0];
        let segment = partition.segments.last().expect("a segment");
        let mut replicas = segment.replicas.to_vec();
        replicas.sort_by_key(|replica| *replica != segment.leader);
        replicas.into_iter().map(host_of).collect()
    }

    /// The voters, with the controller first.
    pub(super) fn voters(&self) -> Vec<HostId> {
        let (.., node) = self.run.nodes.borrow().living().remove(0);
        let status = node.metadata().status();
        let voters = status.members.iter().filter(|member| member.voter);
        let mut voters: Vec<_> = voters.map(|member| member.node).collect();
        voters.sort_by_key(|voter| Some(*voter) != status.leader);
        voters.into_iter().map(host_of).collect()
    }

    /// All nodes: the controller, the other voters, the other brokers, and then the gateways.
    pub(super) fn by_role(&self) -> Vec<HostId> {
        let voters = self.voters();
        let others = self.hosts.iter().filter(|host| !voters.contains(host));
        voters.iter().chain(others).copied().collect()
    }

    /// Waits until `/readyz` of a node would answer 200. The nodes are tried in turn, from `first` on.
    pub(super) async fn first_ready_from(&self, first: HostId) -> HostId {
        loop {
            let mut nodes = self.run.nodes.borrow().living();
            nodes.sort_by_key(|(host, ..)| *host < first);
            let mut nodes = nodes.into_iter();
            if let Some((host, ..)) = nodes.find(|(.., node)| node.broker.readiness().is_empty()) {
                return host;
            }
            self.clients.sleep(READINESS_INTERVAL).await;
        }
    }

    /// Waits for the ready node that a load balancer chooses after `last`.
    pub(super) async fn next_ready(&self, last: HostId) -> HostId {
        self.first_ready_from(HostId(last.0 + 1)).await
    }
}
