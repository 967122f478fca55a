//! A planted bug makes a link's position pass a record that is not copied. The link stores no such
//! position, starts again from its checkpoint, and copies the record.

use std::time::Duration;

use mainstem_env::Clock as _;
use mainstem_links::LinkSpec;
use mainstem_simulation::{Fault, HostId, Step};

use super::{Scene, Side, add_link, kafka_link, mqtt_link, settle};

async fn publish(side: &mut Side) {
    let before = side.acknowledged.len();
    let is_done = |side: &Side| side.acknowledged.len() > before;
    Box::pin(side.publish_until(is_done)).await;
}

/// Starts a site of one node whose link has stored a position in each direction, and plants the bug.
async fn plant(world: &mainstem_simulation::World, link_to: fn(HostId) -> LinkSpec) -> Scene {
    let mut scene = Box::pin(Scene::start(world, 1)).await;
    let host = scene.hosts[0];
    // Reading creates the topic.
    Box::pin(scene.site.log("site")).await;
    Box::pin(scene.centre.log("centre")).await;
    Box::pin(add_link(&scene.nodes, host, link_to(scene.far))).await;
    publish(&mut scene.site).await;
    publish(&mut scene.centre).await;
    Box::pin(settle(&mut scene.nodes, host)).await;
    let node = scene.nodes.started(host).await;
    node.broker.core().violations.link.expect_violations();
    mainstem_links::planted::plant_skipped_record();
    scene
}

async fn violations(scene: &Scene) -> u64 {
    let node = scene.nodes.started(scene.hosts[0]).await;
    node.broker.core().violations.link.count()
}

/// The line is down and the node is then killed, so only the stored position can save the record.
fn recover_outbound(link_to: fn(HostId) -> LinkSpec) {
    mainstem_simulation::run(1, |world| async move {
        let mut scene = Box::pin(plant(&world, link_to)).await;
        let host = scene.hosts[0];
        scene.nodes.apply(Step {
            at: Duration::ZERO,
            fault: Fault::Partition(host, scene.far),
            begins: true,
        });
        publish(&mut scene.site).await;
        world.clock().sleep(Duration::from_secs(60)).await;
        let counted = violations(&scene).await;
        scene.nodes.kill(host);
        world.net().heal_all();
        scene.nodes.start(host);
        Box::pin(scene.site.check_copied_to(&scene.centre)).await;
        assert_eq!(counted, 1);
    });
}

#[test]
fn an_mqtt_link_stores_no_position_past_an_unacknowledged_record() {
    recover_outbound(|far| mqtt_link(far, 0));
}

#[test]
fn a_kafka_link_stores_no_position_past_an_unacknowledged_record() {
    recover_outbound(|far| kafka_link(&[far]));
}

#[test]
fn a_kafka_link_fetches_a_record_again_that_it_has_not_stored() {
    mainstem_simulation::run(1, |world| async move {
        let mut scene = Box::pin(plant(&world, |far| kafka_link(&[far]))).await;
        let before = scene.centre.acknowledged.len();
        publish(&mut scene.centre).await;
        Box::pin(settle(&mut scene.nodes, scene.hosts[0])).await;
        // The bug lets later records overtake the skipped one, and the link then repeats them all.
        let copies = Box::pin(scene.site.log("centre")).await;
        let published = &scene.centre.acknowledged[before..];
        assert!(copies.ends_with(published), "{copies:?}");
        assert_eq!(violations(&scene).await, 1);
    });
}
