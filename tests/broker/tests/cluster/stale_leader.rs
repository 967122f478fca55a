//! A leader that wakes from a hang, and does not know that it was replaced.

use mainstem_log::{Read, ReadError};
use mainstem_record::{Offset, PartitionId};
use mainstem_simulation::run;

use crate::{
    create_topic,
    node::{Cluster, INDEX, host},
};

/// An MQTT session that resumes here would count its unacknowledged message as lost.
#[test]
fn reader_in_the_broker_is_not_told_that_a_record_of_the_successor_does_not_exist() {
    run(1, |world| async move {
        let mut cluster = Cluster::start(world.clone()).await;
        let any = cluster.nodes[&1].broker.clone();
        create_topic(&any, "2").await;
        let (producer, _) = any.kafka().init_producer_id().await.expect("an id");
        let (leader, _) = cluster.produce(producer, 0).await;
        let topic = any.image().topic("t").expect("created").id;
        let id = PartitionId {
            topic,
            index: INDEX,
        };
        let read_from = |offset| Read {
            from: Offset(offset),
            bytes_max: 1,
            at_least_one_batch: true,
            end: Offset(i64::MAX),
        };

        let stale = cluster.nodes.remove(&leader).expect("known");
        let reader = stale.broker.core().routing.reader(id).expect("open");
        let above_end = reader.read(read_from(2)).await;
        assert!(
            matches!(above_end, Err(ReadError::OutOfRange { .. })),
            "{above_end:?}"
        );

        stale.process.pause();
        world.net().isolate(host(leader));
        for sequence in 1..=2 {
            cluster.produce(producer, sequence).await;
        }
        stale.process.resume();

        assert!(stale.broker.core().partitions.leads(id));
        let unknown = reader.read(read_from(2)).await;
        assert!(
            matches!(unknown, Err(ReadError::NotHeld { .. })),
            "{unknown:?}"
        );
    });
}
