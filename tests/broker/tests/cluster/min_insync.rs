//! `min.insync.replicas`: segments are made with what topic, cluster or configuration file say of it.

use std::time::Duration;

use mainstem_broker::{AlterOp, Broker, ConfigResource, ErrorCode, NewTopicRequest};
use mainstem_metadata::{Command, NewSegment, SegmentFlush};
use mainstem_record::{BrokerId, PartitionId, SegmentId};
use mainstem_simulation::run;

use super::node::{Cluster, INDEX, batch, caller, enqueue, host};

/// The time of several checks for topics that lack the broker's choice.
const CHECKS: Duration = Duration::from_secs(20);

pub(crate) async fn create(broker: &Broker, name: &str, replication_factor: i16) {
    let new = NewTopicRequest {
        name: name.to_owned(),
        partitions: 1,
        replication_factor,
        assignments: Vec::new(),
        configs: Vec::new(),
    };
    let created = broker
        .kafka()
        .create_topics(&caller(), vec![new], false)
        .await;
    created.into_iter().next().expect("one").expect("created");
}

/// Makes a topic; how many replicas its segment needs in sync.
async fn min_insync_of_new(broker: &Broker, name: &str, replication_factor: i16) -> i16 {
    create(broker, name, replication_factor).await;
    min_insync(broker, name)
}

async fn alter(broker: &Broker, resource: ConfigResource, value: Option<&str>) {
    let op = value.map_or(AlterOp::Delete, |_| AlterOp::Set);
    let value = value.map(str::to_owned);
    let change = ("min.insync.replicas".to_owned(), op, value);
    let caller = caller();
    let altered = broker
        .kafka()
        .alter_configs(&caller, &resource, vec![change], false);
    altered.await.expect("altered");
}

fn all_brokers() -> ConfigResource {
    ConfigResource::Broker(String::new())
}

fn min_insync(broker: &Broker, name: &str) -> i16 {
    let image = broker.image();
    let topic = image.topic(name).expect("known");
    topic.partitions[0].active().expect("open").min_insync
}

#[test]
fn topic_needs_two_of_its_three_replicas() {
    run(11, |world| async move {
        let cluster = Cluster::start(world).await;
        let any = &cluster.nodes[&2].broker;
        assert_eq!(min_insync_of_new(any, "usual", -1).await, 2);
        assert_eq!(min_insync_of_new(any, "asked", 3).await, 2);
        assert_eq!(min_insync_of_new(any, "pair", 2).await, 1);
    });
}

#[test]
fn topic_that_is_reassigned_to_three_replicas_needs_two_unless_it_sets_one() {
    run(14, |world| async move {
        let cluster = Cluster::start(world).await;
        let any = &cluster.nodes[&2].broker;
        create(any, "open", 1).await;
        create(any, "set", 1).await;
        alter(any, ConfigResource::Topic("set".to_owned()), Some("1")).await;

        for name in ["open", "set"] {
            let id = PartitionId {
                topic: any.image().topic(name).expect("known").id,
                index: INDEX,
            };
            let all = (1..=3).map(BrokerId).collect();
            let results = any.kafka().reassign(vec![(id, Some(all))]).await;
            results.expect("accepted").remove(0).expect("valid");
        }
        cluster.env.sleep(CHECKS).await;

        assert_eq!(
            any.image().topic("set").expect("known").replication_factor,
            3
        );
        assert_eq!((min_insync(any, "open"), min_insync(any, "set")), (2, 1));
    });
}

#[test]
fn existing_topic_gets_two_only_once_two_replicas_are_in_sync() {
    run(15, |world| async move {
        let cluster = Cluster::start(world).await;
        let any = &cluster.nodes[&1].broker;
        alter(any, all_brokers(), Some("1")).await;
        assert_eq!(min_insync_of_new(any, "t", 3).await, 1);

        // One of two partitions has a single replica, which two required ones would stop.
        let id = PartitionId {
            topic: any.image().topic("t").expect("known").id,
            index: INDEX,
        };
        let more = Command::CreatePartitions {
            topic: id.topic,
            expected_count: 1,
            add: vec![NewSegment {
                id: SegmentId(id.topic.0),
                replicas: (1..=3).map(BrokerId).collect(),
                leader: None,
                flush: SegmentFlush::Always,
            }],
        };
        cluster.nodes[&1]
            .metadata
            .propose(more)
            .await
            .expect("added");
        let move_to = async |last: i32| {
            let replicas = (1..=last).map(BrokerId).collect();
            let results = any.kafka().reassign(vec![(id, Some(replicas))]).await;
            results.expect("accepted").remove(0).expect("valid");
        };
        move_to(1).await;
        alter(any, all_brokers(), None).await;
        cluster.env.sleep(CHECKS).await;
        assert_eq!(min_insync(any, "t"), 1);

        move_to(3).await;
        cluster.env.sleep(CHECKS).await;
        assert_eq!(min_insync(any, "t"), 2);
    });
}

#[test]
fn one_in_the_configuration_file_counts_as_set() {
    run(16, |world| async move {
        let cluster = Cluster::start_with(world, &[("min.insync.replicas", "1")]).await;
        let any = &cluster.nodes[&2].broker;
        create(any, "usual", -1).await;
        alter(any, all_brokers(), None).await;
        cluster.env.sleep(CHECKS).await;
        assert_eq!(min_insync(any, "usual"), 1);
    });
}

#[test]
fn only_a_higher_value_of_the_cluster_replaces_the_choice() {
    run(17, |world| async move {
        let cluster = Cluster::start(world).await;
        let any = &cluster.nodes[&2].broker;
        cluster.env.sleep(CHECKS).await;
        create(any, "t", 3).await;

        alter(any, all_brokers(), Some("1")).await;
        assert_eq!(min_insync(any, "t"), 2);
        alter(any, all_brokers(), Some("3")).await;
        assert_eq!(min_insync(any, "t"), 3);
        assert_eq!(min_insync(any, "__consumer_offsets"), 2);

        alter(any, all_brokers(), None).await;
        cluster.env.sleep(CHECKS).await;
        assert_eq!(min_insync(any, "t"), 2);
    });
}

#[test]
fn configuration_file_holds_for_segments_until_the_cluster_has_another_value() {
    run(12, |world| async move {
        let cluster = Cluster::start_with(world, &[("min.insync.replicas", "3")]).await;
        let any = &cluster.nodes[&2].broker;
        assert_eq!(min_insync_of_new(any, "usual", -1).await, 3);
        assert_eq!(min_insync_of_new(any, "asked", 3).await, 3);
        assert_eq!(
            min_insync_of_new(any, "single", 1).await,
            1,
            "all that it has"
        );

        alter(any, all_brokers(), Some("2")).await;
        assert_eq!(min_insync(any, "asked"), 2);
        alter(any, all_brokers(), None).await;
        assert_eq!(min_insync(any, "asked"), 3, "back to the file's");
    });
}

/// The open segment has no more replicas than there were brokers, whatever is asked for later.
#[test]
fn more_than_the_open_segment_can_have_is_refused_until_the_broker_is_back() {
    run(13, |world| async move {
        let cluster = Cluster::start(world.clone()).await;
        world.net().isolate(host(3));
        let fenced = cluster.ask("fenced", |broker| async move {
            let image = broker.image();
            image.brokers[&BrokerId(3)].fenced.then_some(())
        });
        fenced.await;
        let any = cluster.nodes[&2].broker.clone();
        assert_eq!(min_insync_of_new(&any, "t", 3).await, 2);
        let caller = caller();
        let ids = any.kafka().init_producer_id().await;
        let (producer, _) = ids.expect("an id");
        cluster.produce(producer, 0).await;

        let three = Some("3".to_owned());
        let all = ("min.insync.replicas".to_owned(), AlterOp::Set, three);
        let topic = ConfigResource::Topic("t".to_owned());
        let altered = any.kafka().alter_configs(&caller, &topic, vec![all], false);
        altered.await.expect("altered");
        let refused = cluster.ask("refused by the leader", |broker| {
            let next = batch(producer, 1);
            async move {
                let ticket = enqueue(&broker, INDEX, next);
                let code = ticket.await.err()?.code;
                (code != ErrorCode::NotLeaderOrFollower).then_some(code)
            }
        });
        assert_eq!(refused.await.1, ErrorCode::NotEnoughReplicas);
        world.net().rejoin(host(3));
        cluster.produce(producer, 1).await;
    });
}
