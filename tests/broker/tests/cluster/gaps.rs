//! MQTT subscribers of a partition that continues behind the gap of an unclean recovery.

use std::time::Duration;

use mainstem_record::{BrokerId, UNCLEAN_GAP};
use mainstem_simulation::run;

use crate::{
    node::{Cluster, caller},
    publishes::{connect, leader, payload, publish},
    remote_read::{create_single, fetch_partition, move_away},
    retained::{received, subscribe},
};

/// The gap is far longer than `mqtt.max.subscriber.lag`.
#[test]
fn subscriber_before_a_gap_is_not_too_slow() {
    run(22, |world| async move {
        // One drains and one is lost, and the sessions need two.
        let flags = &[("mqtt.max.queued.messages", "4")];
        let mut cluster = Cluster::start_nodes(world, 4, flags).await;
        create_single(&cluster).await;
        let led = cluster.ask("led", |broker| async move { leader(&broker) });
        let first = led.await.1;
        let broker = cluster.nodes[&first.0].broker.clone();
        let (device, slow) = (connect(&broker, "p").await, connect(&broker, "s").await);
        subscribe(&slow, "t/#").await;
        for number in 1..=10 {
            assert_eq!(publish(&device, number).await.expect("taken").await, Ok(()));
        }

        move_away(&cluster, first.0).await;
        let moved = cluster.ask("moved", |broker| async move {
            leader(&broker).filter(|leader| *leader != first)
        });
        let BrokerId(second) = moved.await.1;
        cluster.nodes.remove(&second).expect("known").process.end();
        let unregistered = cluster.ask("unregistered", |broker| async move {
            broker
                .kafka()
                .unregister(&caller(), BrokerId(second))
                .await
                .ok()
        });
        unregistered.await;
        let recovered = cluster.ask("recovered", |broker| async move {
            let part = fetch_partition(&broker).ok()?;
            (part.high_watermark().0 >= UNCLEAN_GAP).then_some(())
        });
        recovered.await;
        assert_eq!(publish(&device, 11).await.expect("taken").await, Ok(()));
        cluster.env.sleep(Duration::from_secs(10)).await;

        let expected: Vec<_> = (1..=11).map(|number| (payload(number), false)).collect();
        assert_eq!(received(&cluster.env, &slow).await, expected);
    });
}
