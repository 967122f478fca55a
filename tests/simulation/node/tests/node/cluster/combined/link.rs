//! A link copies a device's messages to a centre that has no faults. The centre gets all, in order.

use std::{sync::Arc, time::Duration};

use mainstem_links::{AddOptions, LinkSpec};
use mainstem_metadata::MemoryDisk;

use super::Run;
use crate::{
    actors::{Publisher, own},
    cluster::{
        LOOK,
        clients::{FINISHES, go_on, read},
        security::caller,
    },
    disk::Disk,
    node::{self, Door, Node},
    world::Place,
};

/// The centre's host, beyond those of any cluster.
const CENTRE: u16 = 20;
const TOPIC: &str = "uplink";
const DEVICE: &str = "sender";
/// All has arrived by then, after the link's longest back-off.
const ARRIVES: Duration = Duration::from_secs(150);

pub(super) async fn work(run: &Run, door: &Door) {
    let (world, env) = (run.nodes.borrow().world.clone(), &door.clients);
    let place = Place::new(&world, CENTRE, 0, Arc::new(Disk::new(world.disk())));
    let centre = Node::start(&place, &node::config(&[]), &MemoryDisk::default()).await;
    let centre = centre.expect("the centre starts");
    let spec = LinkSpec {
        url: format!("mqtt://{}", place.host().ip()),
        out: vec![format!("{TOPIC}/#")],
        keep_alive: Some(2),
        ..LinkSpec::default()
    };
    let options = AddOptions {
        paused: false,
        check: false,
    };
    let node = run.nodes.borrow().living().remove(0).2;
    let added = node
        .links()
        .add(&caller("admin"), "up", spec, options)
        .await;
    added.expect("a healthy cluster adds a link");

    let mut device = Publisher::new(DEVICE, TOPIC, 2, env.random_u64());
    go_on(env, &run.stops, async || device.live(door, 2).await).await;
    let finished = env.timeout(FINISHES, device.live(door, 0)).await;
    finished.expect("everything is answered when all is well");
    let deadline = env.now() + ARRIVES;
    let last = device.sent().last().map(String::as_str);
    let copies = loop {
        let copies = read(&centre, TOPIC).await;
        if own(&copies, DEVICE).last().copied() == last || env.now() >= deadline {
            break copies;
        }
        env.sleep(LOOK * 4).await;
    };
    device.check_at_least_once(&copies);
}
