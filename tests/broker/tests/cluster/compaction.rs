//! Compacted topics of a cluster: the cleaner of the leader works by itself, and whoever leads after it
//! has what is not superseded.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use mainstem_broker::NewTopicRequest;
use mainstem_metadata::{BeginSeal, Command, PartitionRecord, SealReason};
use mainstem_record::{
    BatchBuilder, BatchOptions, Offset, PartitionId, PartitionIndex, TimestampMs, records,
};
use mainstem_simulation::run;

use super::{
    node::{Cluster, INDEX, caller, enqueue, host},
    publishes::connect_with_expiry,
    remote_read::{fetch_partition, read_all},
};

const KEYS: usize = 20;
const ROUNDS: usize = 40;
const COMMITS: i64 = 200;

async fn create(cluster: &Cluster, configs: &[(&str, &str)]) {
    let configs = configs.iter();
    let configs = configs.map(|(key, value)| ((*key).to_owned(), Some((*value).to_owned())));
    let new = NewTopicRequest {
        name: "t".to_owned(),
        partitions: 1,
        replication_factor: 3,
        assignments: Vec::new(),
        configs: configs.collect(),
    };
    let any = cluster.nodes[&2].broker.clone();
    let created = any.kafka().create_topics(&caller(), vec![new], false).await;
    created.into_iter().next().expect("one").expect("created");
}

/// All partitions of a topic, as the first node that lives knows them.
fn partitions(cluster: &Cluster, topic: &str) -> Vec<(PartitionId, PartitionRecord)> {
    let node = cluster.nodes.values().next().expect("one");
    let image = node.broker.image();
    let topic = image.topic(topic).expect("known");
    let indexes = (0..).map(PartitionIndex);
    let ids = indexes.map(|index| PartitionId {
        topic: topic.id,
        index,
    });
    let records = topic.partitions.iter().map(|record| (**record).clone());
    ids.zip(records).collect()
}

/// Waits until something is so in the metadata, for as long as the cleaner may take.
async fn until(cluster: &Cluster, what: &str, holds: impl Fn() -> bool) {
    for _ in 0..1200 {
        if holds() {
            return;
        }
        cluster.env.sleep(Duration::from_millis(100)).await;
    }
    panic!("never: {what}");
}

/// Whether the first segment is compacted, and whole on all three.
fn is_compacted(record: &PartitionRecord) -> bool {
    let first = record.segments.front();
    first.is_some_and(|first| first.compaction.is_some() && first.complete.len() == 3)
}

#[test]
fn commits_of_a_group_survive_compaction_and_the_death_of_their_coordinator() {
    run(21, |world| async move {
        let mut cluster = Cluster::start(world).await;
        create(&cluster, &[]).await;
        let mut coordinator = 0;
        for offset in 1..=COMMITS {
            coordinator = cluster.commit(offset).await;
        }
        let mut seals = Vec::new();
        for (partition, record) in partitions(&cluster, "__consumer_offsets") {
            let open = record.active().expect("open");
            seals.push(BeginSeal {
                partition,
                segment: open.id,
                version: open.version,
            });
        }
        let command = Command::BeginSeal {
            seals,
            reason: SealReason::Requested,
        };
        let metadata = &cluster.nodes[&coordinator].metadata;
        metadata.propose(command).await.expect("sealing");
        let size = |records: &[(PartitionId, PartitionRecord)]| -> u64 {
            let segments = records.iter().flat_map(|(_, record)| &record.segments);
            segments.map(|segment| segment.bytes).sum()
        };
        let offsets = || partitions(&cluster, "__consumer_offsets");
        let compacted = || offsets().iter().any(|(_, record)| is_compacted(record));
        until(&cluster, "commits are compacted", compacted).await;
        let left = size(&offsets());
        assert!(left < 1000, "{left} bytes of one commit");
        assert_eq!(cluster.committed().await, Offset(COMMITS));

        let coordinator = cluster.commit(COMMITS + 1).await;
        let node = cluster.nodes.remove(&coordinator).expect("known");
        node.process.end();
        assert_eq!(cluster.committed().await, Offset(COMMITS + 1));
        cluster.commit(COMMITS + 2).await;
        assert_eq!(cluster.committed().await, Offset(COMMITS + 2));
    });
}

/// A batch with the next value of each key.
fn batch(round: usize) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions::default());
    for key in 0..KEYS {
        let (key, value) = (format!("{key}"), format!("{round}:{}", "v".repeat(100)));
        let (key, value) = (Some(key.as_bytes()), Some(value.as_bytes()));
        builder.push_record(0, TimestampMs(1), key, value, []);
    }
    builder.finish().expect("a batch").freeze()
}

#[test]
fn compacted_topic_shrinks_and_keeps_the_newest_record_of_each_key_when_leaders_die() {
    run(22, |world| async move {
        let mut cluster = Cluster::start(world).await;
        let configs = [
            ("cleanup.policy", "compact"),
            ("segment.bytes", "16384"),
            ("min.insync.replicas", "2"),
            ("delete.retention.ms", "0"),
            ("file.delete.delay.ms", "0"),
        ];
        create(&cluster, &configs).await;
        let env = cluster.env.clone();
        let mut newest = Offset(0);
        for round in 0..ROUNDS {
            let produced = cluster.ask("produced", |broker| {
                let env = env.clone();
                async move {
                    let ticket = enqueue(&broker, INDEX, batch(round));
                    let waited = env.timeout(Duration::from_secs(2), ticket.await.ok()?);
                    waited.await.ok()?.ok()
                }
            });
            newest = produced.await.1.base_offset;
        }
        let bytes = |cluster: &Cluster| -> u64 {
            let segments = partitions(cluster, "t").remove(0).1.segments;
            segments.iter().map(|segment| segment.bytes).sum()
        };
        let before = batch(0).len() as u64 * ROUNDS as u64;
        let shrunk =
            || is_compacted(&partitions(&cluster, "t")[0].1) && bytes(&cluster) * 4 < before;
        until(&cluster, "the topic shrinks", shrunk).await;
        for _ in 0..2 {
            let found = cluster.ask("led", |broker| async move {
                let part = fetch_partition(&broker).ok()?;
                (part.high_watermark() > newest).then_some(part)
            });
            let (leader, part) = found.await;
            let (batches, _) = read_all(&part, part.log_start(), part.high_watermark()).await;
            let mut found = BTreeMap::new();
            for batch in &batches {
                for record in records(batch, 1 << 20).expect("readable").iter() {
                    let record = record.expect("well-formed");
                    found.insert(record.key.expect("a key").to_vec(), record.offset);
                }
            }
            assert_eq!(found.len(), KEYS);
            assert!(found.values().all(|offset| *offset >= newest), "{found:?}");
            if cluster.nodes.len() == 3 {
                let node = cluster.nodes.remove(&leader).expect("known");
                node.process.end();
            }
        }
    });
}

/// Stores enough sessions for an early roll, and waits until a compaction has passed them.
async fn outgrow_sessions(cluster: &Cluster) {
    for number in 0..100 {
        let client = format!("{number:0>1000}");
        let session = connect_with_expiry(&cluster.nodes[&1].broker, &client, u32::MAX).await;
        session.expect("connected");
    }

    let compacted = || {
        let (_, record) = &partitions(cluster, "__mqtt_sessions")[0];
        let last_sealed = record
            .segments
            .iter()
            .rfind(|segment| segment.end.is_some());
        last_sealed.is_some_and(|segment| segment.compaction.is_some())
    };
    until(cluster, "sessions are compacted", compacted).await;
}

#[test]
fn presence_does_not_hold_back_the_compaction_of_idle_sessions() {
    run(1, |world| async move {
        let flags = &[
            ("mqtt.sessions.partitions", "1"),
            ("mqtt.presence.enable", "true"),
        ];
        let cluster = Cluster::start_with(world, flags).await;
        outgrow_sessions(&cluster).await;
    });
}

#[test]
fn node_that_has_slept_through_a_compaction_for_a_day_asks_for_a_restart() {
    for (hours, is_suspend, is_outdated) in
        [(23, false, false), (25, false, true), (25, true, true)]
    {
        run(1, move |world| async move {
            let flags = &[("mqtt.sessions.partitions", "1")];
            let cluster = Cluster::start_with(world.clone(), flags).await;
            let _known = connect_with_expiry(&cluster.nodes[&1].broker, "known", 60).await;
            cluster.env.sleep(Duration::from_secs(30)).await;

            if is_suspend {
                world.host_clock(host(3)).suspend_in_pauses();
            }
            cluster.nodes[&3].process.pause();
            cluster.env.sleep(Duration::from_secs(30)).await;
            outgrow_sessions(&cluster).await;
            cluster.env.sleep(Duration::from_secs(30)).await;
            world.clock().advance(Duration::from_secs(hours * 3600));
            cluster.nodes[&3].process.resume();
            cluster.env.sleep(Duration::from_secs(60)).await;

            for (id, node) in &cluster.nodes {
                let outdated = node.broker.core().outdated();
                let asks = cluster
                    .env
                    .timeout(Duration::from_millis(1), outdated)
                    .await;
                assert_eq!(
                    asks.is_ok(),
                    is_outdated && *id == 3,
                    "{id} after {hours} h"
                );
            }
        });
    }
}
