//! The periodic tasks of an idle node share their wake-ups.

use std::time::Duration;

use mainstem_env::Clock as _;
use mainstem_simulation::HostId;

use crate::{node, nodes::Nodes};

#[test]
fn an_idle_node_wakes_about_once_a_second() {
    mainstem_simulation::run(1, |world| async move {
        // These are the defaults, which the small configuration replaces.
        let flags = [
            ("mqtt.cursor.checkpoint.ms", "1000"),
            ("mqtt.sys.interval", "10"),
        ];
        let mut nodes = Nodes::new(&world, vec![node::config(&flags)]);
        nodes.start(HostId(1));
        nodes.started(HostId(1)).await;
        let clock = world.clock();
        clock.sleep(Duration::from_secs(30)).await;
        let before = clock.wake_ups();
        clock.sleep(Duration::from_secs(120)).await;
        let wake_ups = clock.wake_ups() - before;
        assert!((120..180).contains(&wake_ups), "{wake_ups} in 120 seconds");
    });
}
