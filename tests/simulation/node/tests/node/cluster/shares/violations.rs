//! A planted bug makes a ledger lose released records. The group stores no position without those
//! records, reloads the stored position, and delivers the records again.

use std::time::Duration;

use mainstem_broker_core::share::Ledger;
use mainstem_simulation::{HostId, SimFs, World};

use super::{FLAGS, Run, work};
use crate::{
    mqtt::{Mqtt, Packet},
    node::{self, Door},
    nodes::Nodes,
    world::CLIENTS,
};

const WAIT: Duration = Duration::from_secs(10);

fn plant(nodes: &Nodes) {
    for (.., node) in nodes.living() {
        node.broker.core().violations.share.expect_violations();
    }
    Ledger::plant_lost_release();
}

fn violations(nodes: &Nodes) -> u64 {
    let living = nodes.living().into_iter();
    living
        .map(|(.., node)| node.broker.core().violations.share.count())
        .sum()
}

#[test]
fn a_share_group_reloads_a_ledger_that_has_lost_a_record() {
    mainstem_simulation::run(1, |world| async move {
        let run = Run::with_configs(&world, 1, |count, flags| {
            node::configs(count, &[flags, FLAGS].concat())
        });
        run.begin().await;
        let env = world.process_on(CLIENTS, &SimFs::new(), 1 << 30).env;
        let door = run.nodes.borrow().cluster_door(env);
        let planting = async {
            door.clients.sleep(WAIT).await;
            plant(&run.nodes.borrow());
            door.clients.sleep(WAIT).await;
            run.stops.set(true);
        };
        tokio::join!(planting, Box::pin(work(&run, &door)));
        assert_eq!(violations(&run.nodes.borrow()), 1);
    });
}

async fn join(door: &Door, client: &str) -> Mqtt {
    let (mut member, _) = Mqtt::connect(door, client, true).await.unwrap();
    member.subscribe(1, "$share/pool/jobs/#", 1).await.unwrap();
    assert_eq!(member.receive().await.unwrap(), Packet::SubAck(1, 1));
    member
}

/// Waits for the message with this payload, and returns the packet id.
async fn receive(door: &Door, member: &mut Mqtt, expected: &str) -> u16 {
    match member.receive_within(&door.clients, WAIT).await.unwrap() {
        Some(Packet::Publish { id, payload, .. }) if payload == expected => id,
        other => panic!("expected the message {expected:?}, found {other:?}"),
    }
}

/// A member leaves with an unacknowledged message after `plant` has run. Another member must get
/// that message, and not the acknowledged one before it.
async fn release_a_message(world: World, plant: fn(&Nodes)) {
    let mut nodes = Nodes::new(&world, vec![node::config(&[])]);
    nodes.start(HostId(1));
    nodes.started(HostId(1)).await;
    let door = nodes.door(HostId(1));
    let mut leaving = join(&door, "leaving").await;
    let (mut device, _) = Mqtt::connect(&door, "device", true).await.unwrap();
    device
        .publish(("jobs/a", 1, 1), "done", false)
        .await
        .unwrap();
    device
        .publish(("jobs/a", 1, 2), "open", false)
        .await
        .unwrap();
    let id = receive(&door, &mut leaving, "done").await;
    leaving.pub_ack(id).await.unwrap();
    receive(&door, &mut leaving, "open").await;
    let mut staying = join(&door, "staying").await;
    door.clients.sleep(WAIT).await;
    plant(&nodes);
    leaving.disconnect().await.unwrap();
    let id = receive(&door, &mut staying, "open").await;
    staying.pub_ack(id).await.unwrap();
    door.clients.sleep(WAIT).await;
    assert_eq!(violations(&nodes), 1);
}

#[test]
fn a_shared_subscription_reloads_a_ledger_that_has_lost_a_record() {
    mainstem_simulation::run(1, |world| Box::pin(release_a_message(world, plant)));
}

#[test]
fn a_violation_that_no_test_expects_fails_the_simulation() {
    let failed = crate::seeds::first_failure(1, |seed| {
        mainstem_simulation::run(seed, |world| {
            Box::pin(release_a_message(world, |_| Ledger::plant_lost_release()))
        });
    });
    assert!(failed.is_some());
}
