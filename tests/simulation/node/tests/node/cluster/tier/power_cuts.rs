//! One node with a `file://` store on its own disk loses power before each change of that disk, from
//! the first upload of a topic to the deletion of its first pack.
//!
//! Every record must stay readable, and every leftover must be swept.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{
    IncrementalAlterConfigsRequest,
    incremental_alter_configs_request::{AlterConfigsResource, AlterableConfig},
};
use mainstem_config::Config;
use mainstem_metadata::MemoryDisk;
use mainstem_simulation::{Seeds, SimFs, World};
use mainstem_tier::{Store, verify_store};

use super::{
    FLAGS,
    audit::{load, unsettled},
    deleters::delete_records,
};
use crate::{
    actors::{Idempotent, Records},
    disk::{Crash, Disk},
    kafka::{Kafka, NONE, NOT_LEADER, records_of, text},
    node::{self, Node},
    seeds,
    store::MARKER,
    world::Place,
};

const SEEDS: Seeds = Seeds { short: 1, long: 4 };
const TOPIC: &str = "history";
/// Enough for two packs.
const BATCHES: u64 = 100;
/// An upload and a deletion take at least so many changes of the disk.
const STEPS_MIN: u64 = 20;
const LOOK: Duration = Duration::from_millis(100);
/// A node has nothing left to do after this time.
const SETTLES: Duration = Duration::from_secs(20);
/// Where the default store is.
const ROOT: &str = "/data/tier/";

/// One incarnation.
struct Life {
    place: Place,
    disk: Disk,
    node: Node,
    store: Arc<dyn Store>,
}

// === impl Life ===

impl Life {
    async fn start(world: &World, number: u64, fs: SimFs, metadata: &MemoryDisk) -> Self {
        let config: Arc<Config> = node::config(FLAGS);
        let disk = Disk::new(fs);
        let place = Place::new(world, 1, number, Arc::new(disk.clone()));
        let node = Box::pin(Node::start(&place, &config, metadata)).await;
        let store = mainstem_broker::open_store(&place.env, &config);
        Self {
            node: node.expect("the node starts"),
            store: store.expect("a store"),
            place,
            disk,
        }
    }

    /// What is on its disk afterwards.
    fn end(self) -> SimFs {
        self.place.process.end();
        self.disk.left()
    }

    /// Tiers the topic, then deletes its records below `start`. It may be repeated.
    async fn tier_and_trim(&self, start: i64) {
        let set = |(name, value)| {
            AlterableConfig::default()
                .with_name(text(name))
                .with_value(Some(text(value)))
        };
        let configs = [
            ("remote.storage.enable", "true"),
            ("local.retention.bytes", "0"),
        ];
        let resource = AlterConfigsResource::default()
            .with_resource_type(2)
            .with_resource_name(text(TOPIC))
            .with_configs(configs.map(set).into());
        let request = IncrementalAlterConfigsRequest::default().with_resources(vec![resource]);
        let mut kafka = Kafka::connect(&self.node).await.expect("a connection");
        let response = kafka.call(1, &request).await.expect("an answer");
        assert_eq!(response.responses[0].error_code, NONE);
        self.until_settled().await;
        let deleted = delete_records(&self.node, TOPIC, start).await;
        deleted.expect("records are deleted");
        self.until_settled().await;
    }

    async fn until_settled(&self) {
        let env = &self.node.clients;
        let began = env.now();
        while let Some(reason) = self.unsettled().await {
            assert!(env.now() - began < SETTLES, "not settled: {reason}");
            env.sleep(LOOK).await;
        }
    }

    async fn unsettled(&self) -> Option<String> {
        let image = self.node.broker.image();
        let topic = image.topic(TOPIC).expect("the topic");
        let record = &topic.partitions[0];
        let (None, Some(manifest)) = (unsettled(topic, record), record.manifest()) else {
            return Some(format!("{record:?}"));
        };
        let listed = load(&*self.store, manifest).await;
        if listed.entries.iter().any(|it| it.end <= record.log_start) {
            return Some("the manifest names deleted records".to_owned());
        }
        let mut named = listed.keys;
        named.insert(MARKER.to_owned());
        let files = self.disk.present().files("");
        let files = files
            .iter()
            .filter_map(|it| it.to_str()?.strip_prefix(ROOT));
        let files: BTreeSet<String> = files.map(str::to_owned).collect();
        (files != named).then(|| format!("the store has {files:?}, not {named:?}"))
    }

    /// The topic has exactly the records from its log start on, which is at most `start`.
    async fn check(&self, all: &Records, start: i64) {
        let mut kafka = Kafka::connect(&self.node).await.expect("a connection");
        let mut next = kafka.log_start(TOPIC).await.expect("an answer");
        assert!(next <= start, "the log starts at {next}");
        let began = self.node.clients.now();
        while all.contains_key(&next) {
            assert!(self.node.clients.now() - began < SETTLES, "none at {next}");
            let fetched = kafka.fetch(TOPIC, next).await.expect("an answer");
            // Until the node has checked its store.
            let batches = fetched.map(|(batches, _)| batches).unwrap_or_else(|error| {
                assert_eq!(error, NOT_LEADER);
                Bytes::new()
            });
            let from = next;
            for (offset, value) in records_of(batches).into_iter().filter(|it| it.0 >= from) {
                assert!(offset == next && all[&offset] == value, "{next} differs");
                next += 1;
            }
            self.node.clients.sleep(LOOK / 10).await;
        }
    }
}

/// Returns how many steps there are.
async fn cut_at_every_step(world: World) -> u64 {
    let mut dice = world.dice(1);
    let metadata = MemoryDisk::default();
    let first = Life::start(&world, 0, world.disk(), &metadata).await;
    let mut producer = Idempotent::new("producer", TOPIC, &[], dice.next_u64());
    producer.live(&first.node, BATCHES).await;
    first.node.drain().await;
    let (written, all) = (first.end(), producer.records());
    let start = all.len() as i64 * 3 / 4;
    for step in 0.. {
        let metadata = metadata.copy();
        let life = Life::start(&world, 1 + 2 * step, written.copy(), &metadata).await;
        life.disk.end_in(step, Crash::PowerCut, dice.next_u64());
        tokio::select! {
            biased;
            () = life.disk.ended() => {}
            () = Box::pin(life.tier_and_trim(start)) => return step,
        }
        let life = Life::start(&world, 2 + 2 * step, life.end(), &metadata.copy()).await;
        life.check(&all, start).await;
        Box::pin(life.tier_and_trim(start)).await;
        life.check(&all, start).await;
        let report = Box::pin(verify_store(&life.place.env, &*life.store, |_| {})).await;
        let report = report.expect("the store answers");
        let is_clean = report.damage.is_empty() && report.orphans.is_empty();
        assert!(is_clean, "step {step}: {report:?}");
        life.end();
    }
    unreachable!("the steps end")
}

mod slow {
    mod seeded {
        use super::super::*;

        #[test]
        fn power_cut_at_any_step_of_an_upload_loses_nothing() {
            seeds::all("tier power cuts", SEEDS.count(), |seed| {
                let steps =
                    mainstem_simulation::run(seed, |world| Box::pin(cut_at_every_step(world)));
                println!("seed {seed}: {steps} steps");
                assert!(steps >= STEPS_MIN, "only {steps} steps");
            });
        }
    }
}
