//! A gateway relays a ShareFetch for as long as the leader's response moves.

use kafka_protocol::messages::{
    GroupId, ShareFetchRequest,
    share_fetch_request::{FetchPartition, FetchTopic},
};
use mainstem_simulation::HostId;

use super::{GROUP, Run, TOPIC, begin};
use crate::{
    actors::Publisher,
    kafka::{Kafka, NONE, batch, text},
    node,
};

const GATEWAY: HostId = HostId(4);
const LARGE_BYTES: usize = 900_000;
/// The large record needs 22 s at this rate.
const BYTES_PER_SECOND: u32 = 40_000;

#[test]
fn a_gateway_relays_a_large_record_over_a_thin_line() {
    mainstem_simulation::run(1, |world| async move {
        let run = Run::with_configs(&world, 1, |count, flags| {
            [node::configs(count, flags), node::gateways(count, 1, flags)].concat()
        });
        run.begin().await;
        let door = run.nodes.borrow().door(GATEWAY);
        let mut device = Publisher::new("one", TOPIC, 1, 1);
        let topic = Box::pin(begin(&run, &door, &mut device)).await;
        let mut client = Kafka::connect(&door).await.unwrap();
        let large = batch(&["x".repeat(LARGE_BYTES)], None, door.clients.wall_ms());
        client.send_batch(TOPIC, -1, large).await.unwrap();
        assert_eq!(client.produced().await.unwrap().0, NONE);
        for broker in (1..=3).map(HostId) {
            world
                .net()
                .set_bandwidth(broker, GATEWAY, Some(BYTES_PER_SECOND));
        }
        let topic = FetchTopic::default().with_topic_id(topic.0);
        let mut request = ShareFetchRequest::default()
            .with_group_id(Some(GroupId(text(GROUP))))
            .with_member_id(Some(text("worker")))
            .with_max_wait_ms(500)
            .with_max_records(10)
            .with_topics(vec![topic.with_partitions(vec![FetchPartition::default()])]);
        for epoch in 0..8 {
            request.share_session_epoch = epoch;
            let response = client.call(1, &request).await.unwrap();
            let partitions = response
                .responses
                .iter()
                .flat_map(|topic| &topic.partitions);
            let mut records = partitions.filter_map(|partition| partition.records.as_ref());
            if records.any(|records| records.len() > LARGE_BYTES) {
                return;
            }
        }
        panic!("the large record does not arrive");
    });
}
