//! The ownership of MQTT sessions when a write to `__mqtt_sessions` fails.

use std::{io::ErrorKind, time::Duration};

use mainstem_broker::{Disconnect, leader_of};
use mainstem_simulation::{FaultKind, Faults, run};

use crate::{
    node::Cluster,
    publishes::{connect, connect_with_expiry},
};

const QUIET: Duration = Duration::from_secs(2);

#[test]
fn client_connects_again_after_the_end_of_its_session_was_not_written() {
    for kind in [ErrorKind::StorageFull, ErrorKind::Other] {
        for is_at_leader in [true, false] {
            reconnect_after(kind, is_at_leader);
        }
    }
}

fn reconnect_after(kind: ErrorKind, is_at_leader: bool) {
    run(1, move |world| async move {
        let cluster = Cluster::start_with(world, &[("mqtt.sessions.partitions", "1")]).await;
        let led = cluster.ask("led", |broker| async move {
            let image = broker.image();
            leader_of(&image, image.topic("__mqtt_sessions")?.partitions.front()?)
        });
        let leader = led.await.1.0;
        let owner = if is_at_leader { leader } else { leader % 3 + 1 };
        let (broker, fs) = (&cluster.nodes[&owner].broker, &cluster.nodes[&leader].fs);
        let session = connect(broker, "device").await;
        cluster.env.sleep(QUIET).await;

        fs.set_faults(Faults {
            write: Some((0, kind)),
            ..Faults::default()
        });
        let end = Disconnect {
            publish_will: false,
            session_expiry_s: None,
        };
        session.disconnect(end).await;
        cluster.env.sleep(QUIET).await;
        let failed = [FaultKind::NoSpace, FaultKind::WriteError].map(|it| fs.counts().get(it));
        assert_eq!(failed[0] + failed[1], 1);

        let again = connect_with_expiry(broker, "device", 60).await;
        assert_eq!(again.err(), None, "{kind}, at the leader: {is_at_leader}");
    });
}
