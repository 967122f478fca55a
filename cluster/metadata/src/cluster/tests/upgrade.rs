//! The feature level of a cluster.

use serde_json::json;
use uuid::Uuid;

use super::{leader, net::Net, take, three, trust::say, until};
use crate::{
    ApplyError, Command, FeatureLevel, ProposeError,
    raft::{JoinAnswer, wire::Kind},
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn level_rises_only_when_every_member_supports_it() {
    let (net, specs) = (Net::default(), three());
    // Two, so that the leader has one of them to ask.
    net.set_outdated(&specs[1..]);
    let nodes = net.start_all(&specs).await;
    for node in &nodes {
        take(node).await;
        assert_eq!(node.image().feature_level, FeatureLevel::V1);
    }
    let (required, current) = (FeatureLevel::V2, FeatureLevel::V1);
    let early = nodes[0].propose(Command::SetFeatureLevel { level: required });
    let too_low = ApplyError::FeatureLevelTooLow { required, current };
    assert!(matches!(early.await, Err(ProposeError::Apply(error)) if error == too_low));

    net.set_outdated(&[]);
    until("the latest level on every node", || {
        let mut levels = nodes.iter().map(|node| node.image().feature_level);
        levels.all(|level| level == FeatureLevel::LATEST)
    })
    .await;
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
