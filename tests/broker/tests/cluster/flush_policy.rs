//! The flush policy that segments name: the default, and the rolls that follow a change.

use std::time::Duration;

use mainstem_broker::{AlterOp, Broker, ConfigResource};
use mainstem_metadata::{SegmentFlush, SegmentRecord};
use mainstem_record::Offset;
use mainstem_simulation::run;

use super::{
    create_topic,
    node::{Cluster, caller, host},
};

/// The time within which a changed policy is in force.
const SECONDS: Duration = Duration::from_secs(5);

fn open_segment(broker: &Broker) -> SegmentRecord {
    let image = broker.image();
    let topic = image.topic("t").expect("known");
    topic.partitions[0].active().expect("open").clone()
}

async fn set_policy(broker: &Broker, resource: ConfigResource, policy: &str) {
    let value = Some(policy.to_owned());
    let change = ("mainstem.flush".to_owned(), AlterOp::Set, value);
    let caller = caller();
    let altered = broker
        .kafka()
        .alter_configs(&caller, &resource, vec![change], false);
    altered.await.expect("altered");
}

fn topic() -> ConfigResource {
    ConfigResource::Topic("t".to_owned())
}

#[test]
fn replicated_and_internal_topics_sync_first_by_default() {
    run(21, |world| async move {
        let cluster = Cluster::start(world).await;
        let any = &cluster.nodes[&2].broker;
        create_topic(any, "2").await;

        let image = any.image();
        assert!(image.topic("__consumer_offsets").is_some());
        for (id, _, record) in image.partitions() {
            let flush = record.active().expect("open").flush;
            assert_eq!(flush, SegmentFlush::Always, "{}", image.partition_name(id));
        }
    });
}

#[test]
fn a_changed_policy_takes_one_roll_within_seconds() {
    for nodes in [1, 3] {
        run(22, move |world| async move {
            let cluster = Cluster::start_nodes(world, nodes, &[]).await;
            let any = &cluster.nodes[&1].broker;
            create_topic(any, "1").await;
            let (producer, _) = any.kafka().init_producer_id().await.expect("an id");

            let brokers = ConfigResource::Broker(String::new());
            let changes = [
                (brokers, "interval", SegmentFlush::Interval),
                (topic(), "os", SegmentFlush::Os),
                (topic(), "auto", SegmentFlush::Always),
            ];
            for (sequence, (resource, policy, expected)) in (0..).zip(changes) {
                let (_, produced) = cluster.produce(producer, sequence).await;
                assert_eq!(produced.base_offset, Offset(sequence.into()));
                let before = open_segment(any);

                set_policy(any, resource, policy).await;
                cluster.env.sleep(SECONDS).await;
                let after = open_segment(any);
                assert_eq!((after.flush, after.epoch), (expected, before.epoch.next()));
            }
        });
    }
}

#[test]
fn a_changed_policy_freezes_no_partition_without_a_metadata_quorum() {
    run(23, |world| async move {
        let cluster = Cluster::start_without_sidelining(world.clone()).await;
        let any = &cluster.nodes[&1].broker;
        super::min_insync::create(any, "t", 1).await;
        let (producer, _) = any.kafka().init_producer_id().await.expect("an id");
        let (leader, _) = cluster.produce(producer, 0).await;
        let broker = &cluster.nodes[&leader].broker;

        set_policy(broker, topic(), "os").await;
        let others = || (1..=3).filter(|id| *id != leader).map(host);
        others().for_each(|other| world.net().isolate(other));

        for sequence in 1..30 {
            let began = cluster.env.now();
            cluster.produce(producer, sequence).await;
            assert!(cluster.env.now() - began < Duration::from_millis(500));
            cluster.env.sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(open_segment(broker).flush, SegmentFlush::Always);

        others().for_each(|other| world.net().rejoin(other));
        let rolled = cluster.ask("rolled", |broker| async move {
            (open_segment(&broker).flush == SegmentFlush::Os).then_some(())
        });
        rolled.await;
    });
}
