//! The feature level of a cluster.

use std::time::Duration;

use futures_util::future::select_all;
use mainstem_env::Env;
use mainstem_record::BrokerId;
use serde_json::json;
use uuid::Uuid;

use super::{
    leader,
    net::{Net, Node},
    take, three,
    trust::say,
    until,
};
use crate::{
    ApplyError, Command, FeatureLevel, Metadata, MetadataError, ProposeError,
    raft::{JoinAnswer, wire::Kind},
};

fn all_at(nodes: &[Metadata], level: FeatureLevel) -> bool {
    nodes.iter().all(|node| node.image().feature_level == level)
}

/// Bootstraps a cluster whose members take each other for nodes of the first release. Returns the
/// error of the first start that ends, and the nodes with their disks as they are at that time.
async fn old_cluster() -> (MetadataError, Vec<Node>) {
    let (net, specs) = (Net::default(), three());
    net.set_outdated(&specs);
    let starting = specs.iter().map(|spec| Box::pin(net.start(spec)));
    let (first, ..) = select_all(starting).await;

    for spec in &specs {
        net.cut(spec);
    }
    let stopped = specs.iter().map(|spec| Node {
        disk: spec.disk.copy(),
        ..spec.clone()
    });
    (first.expect_err("a member is old"), stopped.collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_start_beside_an_old_member_fails_with_the_remedy() {
    let (error, _) = old_cluster().await;
    let why = error.to_string();
    assert!(why.contains("allows only level 1"), "{why}");
    assert!(why.contains("stop all nodes"), "{why}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_cluster_with_a_silent_member_rises_to_the_floor_and_no_further() {
    let (_, specs) = old_cluster().await;
    let net = Net::default();
    let mut nodes = net.start_all(&specs[..2]).await;
    // The leader asks four times a second.
    Env::real().sleep(Duration::from_secs(1)).await;
    assert!(all_at(&nodes, FeatureLevel::FLOOR));
    assert_eq!(nodes[0].feature_level_holders().await, [BrokerId(3)]);

    let (required, current) = (FeatureLevel::LATEST, FeatureLevel::FLOOR);
    let early = nodes[0].propose(Command::SetFeatureLevel {
        level: required,
        at_ms: None,
    });
    let too_low = ApplyError::FeatureLevelTooLow { required, current };
    assert!(matches!(early.await, Err(ProposeError::Apply(error)) if error == too_low));

    // The image of the third node is below the floor, and its cluster is not, so members that
    // report a low level do not end its start.
    net.set_outdated(&specs);
    nodes.push(net.start(&specs[2]).await.expect("start"));
    assert!(all_at(&nodes, FeatureLevel::FLOOR));

    net.set_outdated(&[]);
    until("the latest level", || all_at(&nodes, FeatureLevel::LATEST)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgraded_cluster_rejects_a_node_that_reports_no_level() {
    let (net, specs) = (Net::default(), three());
    let nodes = net.start_all(&specs).await;
    let leads = leader(&nodes).await;
    until("the latest level", || {
        nodes[leads].image().feature_level == FeatureLevel::LATEST
    })
    .await;
    let me = json!({"addr": "n4:1", "directory_id": Uuid::from_u128(4), "controller": true});
    let request = json!({"node": 4, "me": me, "passed_on": false});
    let answer = say(&net, (4, &specs[leads].address), Kind::Join, &request).await;
    let Ok(JoinAnswer::Refused(why)) = answer else {
        panic!("{answer:?}");
    };
    assert!(why.contains("node 4 supports only level 1"), "{why}");
    assert_eq!(nodes[leads].status().members.len(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_member_holds_the_level_until_it_restarts_without_its_limit() {
    let (net, mut specs) = (Net::default(), three());
    specs[2].feature_level_max = Some(FeatureLevel::FLOOR);
    let mut nodes = net.start_all(&specs).await;
    until("the floor", || all_at(&nodes, FeatureLevel::FLOOR)).await;

    // While it is down, another node leads.
    let held = net.kill(&specs[2], nodes.remove(2)).await;
    take(&nodes[0]).await;
    let returned = net.start(&held).await.expect("start");
    // The leader asks four times a second.
    Env::real().sleep(Duration::from_secs(1)).await;
    assert!(all_at(&nodes, FeatureLevel::FLOOR));
    assert!(
        returned
            .feature_level_holders()
            .await
            .contains(&BrokerId(3))
    );

    let mut free = net.kill(&held, returned).await;
    free.feature_level_max = None;
    let returned = net.start(&free).await.expect("start");
    until("the latest level", || all_at(&nodes, FeatureLevel::LATEST)).await;

    // A limit that comes too late neither lowers the level nor keeps the node out.
    let mut late = net.kill(&free, returned).await;
    late.feature_level_max = Some(FeatureLevel::FLOOR);
    let returned = net.start(&late).await.expect("start");
    take(&returned).await;
    assert_eq!(returned.image().feature_level, FeatureLevel::LATEST);
    assert!(returned.feature_level_holders().await.is_empty());
}
