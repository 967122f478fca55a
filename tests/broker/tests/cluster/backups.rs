//! A backup's reads while other nodes do not answer.

use std::time::Duration;

use mainstem_admin_backup::Store;
use mainstem_broker::ErrorCode;
use mainstem_simulation::run;

use crate::{
    create_topic,
    node::{Cluster, Flags, caller},
};

/// No leader changes, so a read has a leader that does not answer.
const NO_FAILOVER: Flags = &[
    ("offsets.topic.num.partitions", "1"),
    ("broker.session.timeout.ms", "300000"),
    ("mainstem.sideline.enable", "false"),
];

/// Has another node read a page and the catalog, while node `silent` hangs for `hang`. Returns the
/// errors.
fn errors_while_a_node_hangs(silent: i32, hang: Duration) -> Vec<ErrorCode> {
    run(1, move |world| async move {
        let cluster = Cluster::start_with(world, NO_FAILOVER).await;
        create_topic(&cluster.nodes[&1].broker, "2").await;
        cluster.commit(1).await;
        let backups = &cluster.nodes[&(silent % 3 + 1)].backups;
        let caller = caller();

        cluster.nodes[&silent].process.pause();
        let (page, catalog, ()) = tokio::join!(
            backups.backup_page(&caller, (Store::Offsets, 0), 0),
            backups.backup_catalog(&caller),
            async {
                cluster.env.sleep(hang).await;
                cluster.nodes[&silent].process.resume();
            }
        );

        let errors = [page.err(), catalog.err()].into_iter().flatten();
        errors.map(|error| error.code).collect()
    })
}

#[test]
fn reads_outlast_a_leader_that_hangs_for_half_a_minute() {
    for silent in 1..=3 {
        let errors = errors_while_a_node_hangs(silent, Duration::from_secs(30));
        assert_eq!(errors, [], "node {silent}");
    }
}

#[test]
fn reads_give_up_on_a_leader_that_hangs_for_over_a_minute() {
    let first_error = (1..=3)
        .flat_map(|silent| errors_while_a_node_hangs(silent, Duration::from_secs(80)))
        .next();
    assert_eq!(first_error, Some(ErrorCode::LeaderNotAvailable));
}
