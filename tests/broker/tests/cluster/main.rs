//! Three brokers that replicate: what Kafka asks of them when a leader and coordinator dies, and when
//! what is read is on other brokers.

mod backups;
mod compaction;
mod consumers;
mod flush_policy;
mod forwarding;
mod gaps;
mod min_insync;
mod node;
mod publishes;
mod read_committed;
mod remote_read;
mod restore;
mod retained;
mod rights;
mod sessions;
mod shared_ends;
mod stale_leader;
mod thin_line;

use std::time::Duration;

use mainstem_broker::{AlterOp, Broker, ConfigResource, ErrorCode, NewTopicRequest, op};
use mainstem_metadata::NO_END;
use mainstem_record::{BrokerId, LeaderEpoch, Offset};
use mainstem_simulation::run;

use self::node::{Cluster, INDEX, TOPIC, batch, caller, enqueue, host};

/// For so long a new leader asks once more before it believes in a gap (decision 0045).
const DOUBTED: Duration = Duration::from_secs(70);

async fn create_topic(broker: &Broker, min_insync_replicas: &str) {
    let min = Some(min_insync_replicas.to_owned());
    let new = NewTopicRequest {
        name: "t".to_owned(),
        partitions: 1,
        replication_factor: -1,
        assignments: Vec::new(),
        configs: vec![("min.insync.replicas".to_owned(), min)],
    };
    let created = broker
        .kafka()
        .create_topics(&caller(), vec![new], false)
        .await;
    let created = created.into_iter().next().expect("one").expect("created");
    let is_single = broker.image().brokers.len() == 1;
    assert_eq!(created.replication_factor, if is_single { 1 } else { 3 });
}

/// Kills the leader of the topic, or the coordinator of the group; often they are one.
fn fail_over(seed: u64, kill_coordinator: bool) {
    run(seed, move |world| async move {
        let mut cluster = Cluster::start(world).await;
        let any = cluster.nodes[&2].broker.clone();
        create_topic(&any, "2").await;
        let internal = any.image().topic("__consumer_offsets").cloned();
        assert_eq!(internal.expect("made").replication_factor, 3);

        let ids = any.kafka().init_producer_id().await;
        let (producer, _) = ids.expect("an id");
        let (leader, first) = cluster.produce(producer, 0).await;
        assert_eq!(first.base_offset, Offset(0));
        let coordinator = cluster.commit(1).await;
        let knowing = cluster.nodes.values().filter(|node| {
            let hint = node
                .broker
                .kafka()
                .leader_hint(&TOPIC, INDEX)
                .expect("known");
            assert_eq!(hint.leader, Some(BrokerId(leader)));
            let found = node.broker.groups().coordinator_of("g");
            found.expect("known") == BrokerId(coordinator)
        });
        assert_eq!(knowing.count(), 3, "every node knows both");

        let victim = if kill_coordinator {
            coordinator
        } else {
            leader
        };
        let node = cluster.nodes.remove(&victim).expect("known");
        node.process.end();
        // A repeated send is recognised, and the next one goes on.
        let (next, again) = cluster.produce(producer, 0).await;
        assert_ne!(next, victim);
        assert_eq!(
            again.base_offset,
            Offset(0),
            "sequence state came with the log"
        );
        let (_, second) = cluster.produce(producer, 1).await;
        assert_eq!(second.base_offset, Offset(1));
        assert_eq!(cluster.committed().await, Offset(1));
        cluster.commit(2).await;
        assert_eq!(cluster.committed().await, Offset(2));

        // What was read in the old epoch stays; who asks with it is told to look again.
        let broker = cluster.nodes[&next].broker.clone();
        let image = broker.image();
        let record = image.topic("t").expect("known").partitions[0].clone();
        let (old, new) = (LeaderEpoch(0), record.epoch());
        if victim != leader {
            assert_eq!((new, next), (old, leader), "nobody else had to lead");
            return;
        }
        assert!(new > old);
        let kafka = broker.kafka();
        let topic = kafka
            .rights(&caller())
            .topic(op::DescribeEpochs, TOPIC)
            .expect("allowed");
        let end = kafka.epoch_end(topic, INDEX, LeaderEpoch::NONE, old);
        assert_eq!(end, Ok((old, NO_END)));
        let fenced = kafka.epoch_end(topic, INDEX, old, old);
        assert_eq!(fenced, Err(ErrorCode::FencedLeaderEpoch));
    });
}

#[test]
fn producers_and_groups_go_on_when_leader_or_coordinator_dies() {
    fail_over(1, false);
    fail_over(2, true);
}

/// The partition does not know the producer yet, so nothing else tells which batch is its first.
#[test]
fn batch_that_was_sent_behind_a_refused_one_is_not_stored_before_it() {
    send_behind_refused(0);
}

/// The partition knows the producer and sees a gap, which is not the producer's fault.
#[test]
fn batch_that_was_sent_behind_a_refused_one_is_not_called_out_of_order() {
    send_behind_refused(1);
}

/// The batch with sequence `first` is refused for now, and the next one comes when it would be taken.
fn send_behind_refused(first: i32) {
    run(3, move |world| async move {
        let mut cluster = Cluster::start(world).await;
        let any = cluster.nodes[&2].broker.clone();
        create_topic(&any, "3").await;
        let ids = any.kafka().init_producer_id().await;
        let (producer, _) = ids.expect("an id");
        for sequence in 0..first {
            cluster.produce(producer, sequence).await;
        }
        let hint = any.kafka().leader_hint(&TOPIC, INDEX).expect("known");
        let is_needed = |id: &i32| *id == 2 || hint.leader == Some(BrokerId(*id));
        let follower = (1..=3).find(|id| !is_needed(id)).expect("one of three");
        let node = cluster.nodes.remove(&follower).expect("known");
        node.process.end();
        let in_sync = || {
            let image = any.image();
            let topic = image.topic("t").expect("known");
            topic.partitions[0].active().expect("open").isr.len()
        };
        while in_sync() == 3 {
            cluster.env.sleep(Duration::from_millis(100)).await;
        }
        let refused = Some(ErrorCode::NotEnoughReplicas);
        let produce = async |broker: &Broker, sequence| {
            let batch = batch(producer, sequence);
            let ticket = enqueue(broker, INDEX, batch);
            let ticket = ticket.await.map_err(|error| error.code)?;
            ticket.await.map_err(|error| error.code)
        };
        let answer = cluster.ask("refused by the leader", |broker| async move {
            (produce(&broker, first).await.err() == refused).then_some(())
        });
        let (leader, ()) = answer.await;
        let leader = cluster.nodes[&leader].broker.clone();
        let enough = (
            "min.insync.replicas".to_owned(),
            AlterOp::Set,
            Some("2".to_owned()),
        );
        let topic = ConfigResource::Topic("t".to_owned());
        let caller = caller();
        let altered = leader
            .kafka()
            .alter_configs(&caller, &topic, vec![enough], false);
        altered.await.expect("altered");
        assert_eq!(produce(&leader, first + 1).await.err(), refused);
        for sequence in [first, first + 1] {
            let (_, produced) = cluster.produce(producer, sequence).await;
            assert_eq!(produced.base_offset, Offset(i64::from(sequence)));
        }
        cluster.env.sleep(DOUBTED).await;
        let own_gap = produce(&leader, first + 3).await.err();
        assert_eq!(own_gap, Some(ErrorCode::OutOfOrderSequenceNumber));
    });
}

/// The batch before went to the leader that has died: the new one has refused nothing.
#[test]
fn new_leader_waits_for_what_was_sent_to_the_old_one() {
    for missed in [0, 1] {
        run(5, move |world| async move {
            let mut cluster = Cluster::start(world).await;
            let any = cluster.nodes[&2].broker.clone();
            create_topic(&any, "2").await;
            let new_id = async || any.kafka().init_producer_id().await;
            let (producer, _) = new_id().await.expect("an id");
            let (other, _) = new_id().await.expect("an id");
            for sequence in 0..missed {
                cluster.produce(producer, sequence).await;
            }
            let (old, _) = cluster.produce(other, 0).await;
            cluster.env.sleep(DOUBTED).await;
            cluster.nodes.remove(&old).expect("known").process.end();
            let (new, last) = cluster.produce(other, 1).await;

            let early = batch(producer, missed + 1);
            let leader = &cluster.nodes[&new].broker;
            let ticket = enqueue(leader, INDEX, early);
            let refused = ticket
                .await
                .expect("it leads")
                .await
                .expect_err("too early");
            assert!(refused.code.is_retriable(), "{refused}");
            for (after, sequence) in [(1, missed), (2, missed + 1)] {
                let (_, produced) = cluster.produce(producer, sequence).await;
                assert_eq!(produced.base_offset, last.base_offset.plus(after));
            }
        });
    }
}

/// A leader that is cut off still leads by what it knows, and others have gone on with its producer.
#[test]
fn leader_that_was_replaced_refuses_no_producer_for_good() {
    run(4, |world| async move {
        let mut cluster = Cluster::start(world.clone()).await;
        let any = cluster.nodes[&2].broker.clone();
        create_topic(&any, "2").await;
        let ids = any.kafka().init_producer_id().await;
        let (producer, _) = ids.expect("an id");
        let (leader, _) = cluster.produce(producer, 0).await;
        cluster.env.sleep(DOUBTED).await;
        world.net().isolate(host(leader));
        let former = cluster.nodes.remove(&leader).expect("known");
        cluster.produce(producer, 1).await;

        let next = batch(producer, 2);
        let ticket = enqueue(&former.broker, INDEX, next);
        let refused = ticket.await.expect("it believes that it leads").await;
        let code = refused.map_err(|error| error.code);
        assert_eq!(code, Err(ErrorCode::NotLeaderOrFollower));
        let (_, produced) = cluster.produce(producer, 2).await;
        assert_eq!(produced.base_offset, Offset(2));
    });
}

#[test]
fn node_that_is_gone_for_good_makes_room_for_another() {
    run(6, |world| async move {
        let mut cluster = Cluster::start(world.clone()).await;
        let any = cluster.nodes[&1].broker.clone();
        let metadata = cluster.nodes[&1].metadata.clone();
        let voters = || {
            let members = metadata.status().members.into_iter();
            let voters = members.filter(|member| member.voter);
            voters.map(|member| member.node.0).collect::<Vec<_>>()
        };
        let refused = any.kafka().unregister(&caller(), BrokerId(3)).await;
        let code = refused.map_err(|error| error.code);
        assert_eq!(code, Err(ErrorCode::InvalidRequest), "it is alive");
        cluster.nodes.remove(&3).expect("known").process.end();
        let unregistered = cluster.ask("unregistered", |broker| async move {
            broker.kafka().unregister(&caller(), BrokerId(3)).await.ok()
        });
        unregistered.await;
        assert_eq!(voters(), [1, 2]);

        cluster.replace(&world, 3).await;
        let votes = || std::future::ready((voters() == [1, 2, 3]).then_some(()));
        cluster.ask("it votes", |_| votes()).await;
        let unknown = any.kafka().unregister(&caller(), BrokerId(9)).await;
        let code = unknown.map_err(|error| error.code);
        assert_eq!(code, Err(ErrorCode::BrokerIdNotRegistered));
    });
}

/// It was cut off when it was unregistered: nobody tells it.
#[test]
fn node_that_was_given_up_joins_again_when_it_is_back() {
    run(7, |world| async move {
        let cluster = Cluster::start(world.clone()).await;
        let metadata = cluster.nodes[&1].metadata.clone();
        let votes = |count: usize| {
            let members = metadata.status().members.into_iter();
            let voters = members.filter(|member| member.voter).count();
            std::future::ready((voters == count).then_some(()))
        };
        world.net().isolate(host(3));
        let unregistered = cluster.ask("unregistered", |broker| async move {
            broker.kafka().unregister(&caller(), BrokerId(3)).await.ok()
        });
        unregistered.await;
        cluster.ask("two vote", |_| votes(2)).await;
        world.net().rejoin(host(3));
        cluster.ask("it votes again", |_| votes(3)).await;
    });
}

#[test]
fn topic_that_is_made_while_a_broker_is_away_is_meant_for_it_too() {
    run(5, |world| async move {
        let mut cluster = Cluster::start(world).await;
        cluster.nodes.remove(&3).expect("known").process.end();
        let fenced = cluster.ask("fenced", |broker| async move {
            let image = broker.image();
            image.brokers[&BrokerId(3)].fenced.then_some(())
        });
        fenced.await;
        // It says that there are three replicas.
        create_topic(&cluster.nodes[&1].broker, "2").await;
    });
}

/// Nothing is written, so that the node has no part in what follows.
#[test]
fn clean_stop_waits_for_nothing_that_has_moved() {
    run(8, |world| async move {
        let cluster = Cluster::start(world).await;
        create_topic(&cluster.nodes[&1].broker, "2").await;
        let hint = cluster.nodes[&1].broker.kafka().leader_hint(&TOPIC, INDEX);
        let leader = hint.expect("known").leader.expect("led").0;
        let began = cluster.env.now();
        cluster.nodes[&leader].broker.close().await;
        let took = cluster.env.now() - began;
        assert!(took < Duration::from_secs(1), "{took:?}");
        let other = (1..=3).find(|id| *id != leader).expect("one of three");
        let hint = cluster.nodes[&other]
            .broker
            .kafka()
            .leader_hint(&TOPIC, INDEX);
        assert_ne!(hint.expect("known").leader, Some(BrokerId(leader)));
    });
}
