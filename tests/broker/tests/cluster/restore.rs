//! A restore that another node takes over while an append of the first run is still queued.

use std::time::Duration;

use mainstem_admin_backup::{BackupService, Begin, Chunk, Newest, Store};
use mainstem_broker::{Caller, Principal};
use mainstem_record::{BrokerId, PartitionIndex};
use mainstem_simulation::{LinkOptions, run};
use serde_json::{Value, json};

use crate::node::{Cluster, PASSWORD_FILE, caller, host};

const FLAGS: &[(&str, &str)] = &[
    ("offsets.topic.num.partitions", "1"),
    ("broker.session.timeout.ms", "60000"),
];
/// The key of group `g`'s offset in partition 0 of topic `t`, in base64.
const KEY: &str = "AAEAAWcAAXQAAAAA";

fn chunk(value: &str) -> Value {
    json!({"store": "offsets", "partition": 0, "records": [[KEY, value]]})
}

fn parsed(value: &str) -> Chunk {
    serde_json::from_value(chunk(value)).expect("a chunk")
}

async fn stored(backups: &BackupService) -> Value {
    let mut newest = Newest::default();
    let mut next = Some(0);
    while let Some(from) = next {
        let page = backups
            .backup_page(&caller(), (Store::Offsets, 0), from)
            .await;
        let page = page.expect("a page");
        next = page.next;
        newest.add(page);
    }
    json!(newest.into_chunks(Store::Offsets, 0))
}

#[test]
fn late_append_of_a_run_that_was_taken_over_is_rejected() {
    let mut raced = 0;
    for seed in 0..12 {
        raced += u32::from(run(seed, |world| async move {
            let cluster = Cluster::start_with(world.clone(), FLAGS).await;
            let led = cluster.ask("led", |broker| async move {
                let topic = mainstem_broker::TopicRef::Name("__consumer_offsets");
                broker
                    .kafka()
                    .leader_hint(&topic, PartitionIndex(0))?
                    .leader
            });
            let BrokerId(leader) = led.await.1;
            let controller = cluster.nodes[&1].metadata.leader().expect("elected").0;
            // The first run's node must lose the partition's leader, and not the metadata.
            if leader == controller {
                return false;
            }
            let first = 6 - leader - controller;
            let [old, new] = [first, controller].map(|id| cluster.nodes[&id].backups.clone());
            let mut catalog = old.backup_catalog(&caller()).await.expect("a catalog");
            catalog.cluster_id = "another".to_owned();
            let mut begin = Begin {
                catalog,
                resume: false,
                without_tier: false,
                offset_gap: None,
            };
            let old_run = old.begin_restore(&caller(), &begin).await.expect("begun");

            let slow = LinkOptions {
                delay: Duration::from_secs(2),
                ..LinkOptions::default()
            };
            world.net().set_link(host(first), host(leader), Some(slow));
            let late = async {
                old.restore_chunk(&caller(), old_run.run, parsed("b2xk"))
                    .await
            };
            let resumed = async {
                cluster.env.sleep(Duration::from_millis(200)).await;
                begin.resume = true;
                let run = new
                    .begin_restore(&caller(), &begin)
                    .await
                    .expect("resumed")
                    .run;
                let restored = new.restore_chunk(&caller(), run, parsed("bmV3")).await;
                restored.expect("restored");
                new.finish_restore(&caller(), run).await.expect("finished");
            };
            let (late, ()) = tokio::join!(late, resumed);
            assert_eq!(stored(&new).await, json!([chunk("bmV3")]));
            assert!(late.is_err());
            true
        }));
    }
    assert!(raced > 0);
}

#[test]
fn run_that_was_taken_over_creates_no_user() {
    run(1, |world| async move {
        let flags = &[
            ("mainstem.security.enable", "true"),
            ("mainstem.bootstrap.password.file", PASSWORD_FILE),
        ];
        let cluster = Cluster::start_nodes(world, 1, flags).await;
        let broker = &cluster.nodes[&1].broker;
        let backups = &cluster.nodes[&1].backups;
        let admin = Caller {
            principal: Principal::user("admin"),
            ..caller()
        };
        let mut catalog = backups.backup_catalog(&admin).await.expect("a catalog");
        catalog.cluster_id = "another".to_owned();
        let begin = Begin {
            catalog,
            resume: true,
            without_tier: false,
            offset_gap: None,
        };
        let old = backups.begin_restore(&admin, &begin).await.expect("begun");
        let new = backups
            .begin_restore(&admin, &begin)
            .await
            .expect("resumed");
        let users = broker.security().expect("enabled").users();
        for (run, is_current) in [(old.run, false), (new.run, true)] {
            let records = vec![(b"\0late".to_vec(), Vec::new())];
            let restored = users.restore_in(run, records).await;
            assert_eq!(restored.is_ok(), is_current);
            assert_eq!(users.get("late").is_some(), is_current);
        }
    });
}
