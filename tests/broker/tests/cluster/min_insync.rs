//! `min.insync.replicas`: segments are made with what topic, cluster or configuration file say of it.

use mainstem_broker::{Acks, AlterOp, Broker, ConfigResource, ErrorCode, NewTopicRequest};
use mainstem_record::BrokerId;
use mainstem_simulation::run;

use super::node::{Cluster, INDEX, TOPIC, batch, caller, host};

/// Makes a topic; how many replicas its segment needs in sync.
async fn min_insync_of_new(broker: &Broker, name: &str, replication_factor: i16) -> i16 {
    let new = NewTopicRequest {
        name: name.to_owned(),
        partitions: 1,
        replication_factor,
        assignments: Vec::new(),
        configs: Vec::new(),
    };
    let created = broker.create_topics(&caller(), vec![new], false).await;
    created.into_iter().next().expect("one").expect("created");
    min_insync(broker, name)
}

fn min_insync(broker: &Broker, name: &str) -> i16 {
    let image = broker.image();
    let topic = image.topic(name).expect("known");
    topic.partitions[0].active().expect("open").min_insync
}

#[test]
fn topic_made_without_a_factor_needs_two_of_its_three_replicas() {
    run(11, |world| async move {
        let cluster = Cluster::start(world).await;
        let any = &cluster.nodes[&2].broker;
        assert_eq!(min_insync_of_new(any, "usual", -1).await, 2);
        assert_eq!(
            min_insync_of_new(any, "asked", 3).await,
            1,
            "Kafka's default"
        );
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
        let alter = async |op, value: Option<&str>| {
            let change = (
                "min.insync.replicas".to_owned(),
                op,
                value.map(str::to_owned),
            );
            let every = ConfigResource::Broker(String::new());
            let caller = caller();
            let altered = any.alter_configs(&caller, &every, vec![change], false);
            altered.await.expect("altered");
            min_insync(any, "asked")
        };
        assert_eq!(alter(AlterOp::Set, Some("2")).await, 2);
        assert_eq!(alter(AlterOp::Delete, None).await, 3, "back to the file's");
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
        assert_eq!(min_insync_of_new(&any, "t", 3).await, 1);
        let caller = caller();
        let ids = any.init_producer_id().await;
        let (producer, _) = ids.expect("an id");
        cluster.produce(producer, 0).await;

        let three = Some("3".to_owned());
        let all = ("min.insync.replicas".to_owned(), AlterOp::Set, three);
        let topic = ConfigResource::Topic("t".to_owned());
        let altered = any.alter_configs(&caller, &topic, vec![all], false);
        altered.await.expect("altered");
        let refused = cluster.ask("refused by the leader", |broker| {
            let (caller, next) = (caller.clone(), batch(producer, 1));
            async move {
                let ticket = broker.produce(&caller, &TOPIC, INDEX, next, Acks::All);
                let code = ticket.await.err()?.code;
                (code != ErrorCode::NotLeaderOrFollower).then_some(code)
            }
        });
        assert_eq!(refused.await.1, ErrorCode::NotEnoughReplicas);
        world.net().rejoin(host(3));
        cluster.produce(producer, 1).await;
    });
}
