//! Three whole brokers, nothing of them made up, on simulated networks and disks.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_admin_backup::BackupService;
use mainstem_broker::{
    Acks, Broker, Caller, CommitPartition, CommitRequest, CommitTopic, ProduceError, ProduceTicket,
    Produced, TopicRef, op,
};
use mainstem_config::Config;
use mainstem_env::{Env, Fs as _};
use mainstem_metadata::Metadata;
use mainstem_record::{
    BatchBuilder, BatchOptions, LeaderEpoch, Offset, PartitionIndex, ProducerEpoch, ProducerId,
    Sequence, TimestampMs,
};
use mainstem_simulation::{HostId, Process, SimFs, World, metric_sum};
use tokio::sync::oneshot;

const SECRET: &str = "a secret of sixteen bytes or more";
pub(crate) const PASSWORD_FILE: &str = "/admin.password";
const PORT: u16 = 9301;
const NODES: i32 = 3;
/// Nothing takes longer.
const PATIENCE: Duration = Duration::from_secs(60);
pub(crate) const TOPIC: TopicRef<'static> = TopicRef::Name("t");
pub(crate) const INDEX: PartitionIndex = PartitionIndex(0);

pub(crate) struct Node {
    pub(crate) broker: Broker,
    pub(crate) backups: BackupService,
    pub(crate) metadata: Metadata,
    pub(crate) process: Process,
    pub(crate) fs: SimFs,
    /// Returns the number of calls that the node has made on the data lane.
    pub(crate) data_calls: Box<dyn Fn() -> u64 + Send + Sync>,
}

pub(crate) struct Cluster {
    pub(crate) env: Env,
    pub(crate) nodes: BTreeMap<i32, Node>,
}

pub(crate) fn host(id: i32) -> HostId {
    HostId(u16::try_from(id).expect("small"))
}

fn address(id: i32) -> String {
    format!("{}:{PORT}", host(id).ip())
}

pub(crate) fn caller() -> Caller {
    Caller::anonymous(
        mainstem_broker::Protocol::Kafka,
        ([127, 0, 0, 1], 1).into(),
        "client",
    )
}

/// Enqueues a batch in a partition of [`TOPIC`], with `acks=all`.
pub(crate) async fn enqueue(
    broker: &Broker,
    index: PartitionIndex,
    batch: Bytes,
) -> Result<ProduceTicket, ProduceError> {
    let kafka = broker.kafka();
    let topic = kafka.rights(&caller()).topic(op::Write, TOPIC)?;
    kafka.produce(None, topic, index, batch, Acks::All).await
}

/// Keys of the configuration of all nodes.
pub(crate) type Flags = &'static [(&'static str, &'static str)];

fn config(id: i32, nodes: i32, more: Flags) -> Arc<Config> {
    let seeds: Vec<_> = (1..=nodes).map(address).collect();
    let flags: &[(&str, &str)] = &[
        ("node.id", &id.to_string()),
        ("cluster.listen", &address(id)),
        ("cluster.seeds", &seeds.join(",")),
        ("cluster.secret", SECRET),
        ("cluster.tls", "off"),
        ("mainstem.io.shards", "1"),
        ("mainstem.low.space.bytes", "0"),
        ("mainstem.journal.bytes", "1048576"),
        ("mainstem.tail.cache.bytes", "1048576"),
        ("data.dir", "/data"),
        ("offsets.topic.num.partitions", "2"),
        ("mqtt.sessions.partitions", "2"),
        ("mqtt.retained.partitions", "1"),
        ("mqtt.sys.interval", "0"),
    ];
    mainstem_test_rig::config(&[flags, more].concat())
}

/// Starts a node on an empty disk. `number` tells its process from the world's others.
fn start(world: &World, id: i32, number: u64, config: Arc<Config>) -> oneshot::Receiver<Node> {
    let fs = world.disk();
    if config.security.enable {
        let written = fs.write_atomic(PASSWORD_FILE.as_ref(), b"the bootstrap password\n");
        written.expect("an empty disk");
    }
    let process = world.process_on(host(id), &fs, number);
    let env = process.env.clone();
    env.start("node", run_node(process, fs, config))
}

async fn run_node(process: Process, fs: SimFs, config: Arc<Config>) -> Node {
    let node = mainstem_test_rig::start(process.env.clone(), config).await;
    let registry = node.registry.clone();
    let data_calls = move || {
        let calls = metric_sum(&registry, "mainstem_peers_calls_total", Some("data"));
        calls.unwrap_or(0.0) as u64
    };
    Node {
        data_calls: Box::new(data_calls),
        broker: node.broker.expect("a broker"),
        backups: node.backups.expect("a broker"),
        metadata: node.metadata,
        process,
        fs,
    }
}

/// One record of an idempotent producer.
pub(crate) fn batch(producer: ProducerId, sequence: i32) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions {
        producer_id: producer,
        producer_epoch: ProducerEpoch(0),
        base_sequence: Sequence(sequence),
        ..BatchOptions::default()
    });
    let value = sequence.to_string();
    builder.push_record(0, TimestampMs(1), None, Some(value.as_bytes()), []);
    builder.finish().expect("a batch").freeze()
}

// === impl Cluster ===

impl Cluster {
    pub(crate) async fn start(world: World) -> Self {
        Self::start_with(world, &[]).await
    }

    pub(crate) async fn start_with(world: World, flags: Flags) -> Self {
        Self::start_nodes(world, NODES, flags).await
    }

    /// For a session that must stay at its node through a fault of a link.
    pub(crate) async fn start_without_sidelining(world: World) -> Self {
        Self::start_with(world, &[("mainstem.sideline.enable", "false")]).await
    }

    pub(crate) async fn start_single(world: World) -> Self {
        Self::start_nodes(world, 1, &[]).await
    }

    pub(crate) async fn start_nodes(world: World, count: i32, flags: Flags) -> Self {
        let env = world.process_on(HostId(99), &world.disk(), 999).env;
        let starting: Vec<_> = (1..=count)
            .map(|id| {
                let number = u64::try_from(id).expect("positive");
                start(&world, id, number * 100, config(id, count, flags))
            })
            .collect();
        let mut nodes = BTreeMap::new();
        for (id, node) in (1..).zip(starting) {
            nodes.insert(id, node.await.expect("it runs"));
        }
        Self { env, nodes }
    }

    /// A node with that id which has nothing of the former one.
    pub(crate) async fn replace(&mut self, world: &World, id: i32) {
        let number = u64::try_from(id).expect("positive") * 100 + 1;
        let node = start(world, id, number, config(id, NODES, &[]));
        self.nodes.insert(id, node.await.expect("it runs"));
    }

    /// Asks all nodes until one answers as it should, as clients do that look for the right one.
    pub(crate) async fn ask<T, F: Future<Output = Option<T>>>(
        &self,
        what: &str,
        ask: impl Fn(Broker) -> F,
    ) -> (i32, T) {
        let began = self.env.now();
        loop {
            for (id, node) in &self.nodes {
                if let Some(answer) = ask(node.broker.clone()).await {
                    return (*id, answer);
                }
            }
            assert!(self.env.now() - began < PATIENCE, "never: {what}");
            self.env.sleep(Duration::from_millis(50)).await;
        }
    }

    pub(crate) async fn produce(&self, producer: ProducerId, sequence: i32) -> (i32, Produced) {
        let env = &self.env;
        self.ask("produced", |broker| async move {
            let batch = batch(producer, sequence);
            let ticket = enqueue(&broker, INDEX, batch);
            match ticket.await {
                // Answered within the client's patience, or tried again.
                Ok(ticket) => env.timeout(Duration::from_secs(2), ticket).await.ok()?.ok(),
                Err(error) => {
                    assert!(error.code.is_retriable(), "{error:?}");
                    None
                }
            }
        })
        .await
    }

    pub(crate) async fn commit(&self, offset: i64) -> i32 {
        let committed = self.ask("committed", |broker| async move {
            let partition = CommitPartition {
                index: INDEX,
                offset: Offset(offset),
                leader_epoch: LeaderEpoch::NONE,
                metadata: None,
            };
            let request = CommitRequest {
                group: "g".to_owned(),
                generation: -1,
                member_id: String::new(),
                instance_id: None,
                topics: vec![CommitTopic {
                    name: "t".to_owned(),
                    partitions: vec![partition],
                }],
            };
            let answers = broker.groups().commit(&caller(), request).await;
            let code = answers[0].partitions[0].1;
            assert!(code.is_ok() || code.is_retriable(), "{code:?}");
            code.is_ok().then_some(())
        });
        committed.await.0
    }

    pub(crate) async fn committed(&self) -> Offset {
        let fetched = self.ask("fetched", |broker| async move {
            let wanted = Some(vec![("t".to_owned(), vec![INDEX])]);
            let caller = caller();
            let offsets = broker.groups();
            let fetched = offsets.fetch_offsets(&caller, "g", None, wanted, false);
            let topics = fetched.await.ok()?;
            Some(topics[0].partitions[0].offset)
        });
        fetched.await.1
    }
}
