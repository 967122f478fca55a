//! What a node is not believed: votes, entries and snapshots that cannot be, the name or address of another.

use bytes::Bytes;
use mainstem_record::BrokerId;
use openraft::{
    Vote,
    raft::{VoteRequest, VoteResponse},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{THREE, leader, net::Net, take, three};
use crate::{
    FeatureLevel,
    cluster::{Hello, Standing},
    raft::{
        JoinAnswer, JoinRequest, QuorumNode,
        wire::{Kind, read_answer, request},
    },
    transport::PeerName,
};

/// What the node at `address` answers to one who says that it is node `from`, with that node's directory.
pub(super) async fn say<A: DeserializeOwned>(
    net: &Net,
    (from, address): (i32, &str),
    kind: Kind,
    question: &impl Serialize,
) -> Result<A, String> {
    let cluster_id = {
        let hello = hear(net, address, (Kind::Hello, ""), from, &()).await?;
        let hello: Hello = read_answer(&hello).expect("a hello");
        match hello.standing {
            Standing::Member { cluster_id } => cluster_id,
            other => panic!("{other:?}"),
        }
    };
    let answer = hear(net, address, (kind, &cluster_id), from, question).await?;
    Ok(read_answer(&answer).expect("an answer"))
}

async fn hear(
    net: &Net,
    address: &str,
    (kind, cluster_id): (Kind, &str),
    from: i32,
    question: &impl Serialize,
) -> Result<Bytes, String> {
    let name = PeerName {
        node: BrokerId(from),
        directory_id: Uuid::from_u128(u128::from(from.unsigned_abs())),
    };
    let body = request(kind, cluster_id, question, &[]).expect("a request");
    net.at(address).call(name, body).await
}

/// Nobody could be elected after it, in no later life of any node.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_votes_for_the_last_term_there_is_or_in_the_name_of_another() {
    let net = Net::default();
    let specs = three();
    let mut nodes = net.start_all(&specs).await;
    let term = nodes[0].health().term;
    for (from, candidate, term) in [(77, 77, u64::MAX), (2, 2, 1 << 60), (77, 3, term + 1)] {
        for address in THREE {
            let vote = Vote::new(term, candidate);
            let asked = VoteRequest::new(vote, None);
            let answer: Result<VoteResponse<u64>, _> =
                say(&net, (from, address), Kind::Vote, &asked).await;
            let refused = answer.expect_err("refused");
            assert!(refused.contains("invalid vote from node"), "{refused}");
            let heartbeat: Result<(), _> = say(&net, (from, address), Kind::Heartbeat, &vote).await;
            heartbeat.expect_err("refused");
        }
    }
    let dead = leader(&nodes).await;
    net.kill(&specs[dead], nodes.remove(dead)).await;
    take(&nodes[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_runs_twice_or_says_the_address_of_another_is_refused() {
    let net = Net::default();
    let mut specs = three();
    let mut nodes = net.start_all(&specs).await;
    let leads = leader(&nodes).await;
    let follower = (leads + 1) % 3;
    let id = specs[follower].id;
    let at = specs[leads].address.clone();
    let join = async |addr: &str| {
        let asked = JoinRequest {
            node: id,
            me: QuorumNode {
                addr: addr.to_owned(),
                directory_id: Uuid::from_u128(id.into()),
                controller: true,
                gateway: false,
            },
            passed_on: false,
            feature_level: FeatureLevel::LATEST,
        };
        let from = i32::try_from(id).expect("small");
        let answer = say(&net, (from, &at), Kind::Join, &asked).await;
        match answer.expect("an answer") {
            JoinAnswer::Refused(why) | JoinAnswer::WrongAddress(why) => Some(why),
            JoinAnswer::Joined { .. } => None,
            JoinAnswer::Later(why) => panic!("{why}"),
        }
    };
    let why = join("x:1")
        .await
        .expect("its twin answers where it is known");
    assert!(why.contains("is already running"), "{why}");
    let copied = JoinRequest {
        node: specs[leads].id,
        me: QuorumNode {
            addr: "x:1".to_owned(),
            directory_id: Uuid::from_u128(specs[leads].directory),
            controller: true,
            gateway: false,
        },
        passed_on: true,
        feature_level: FeatureLevel::LATEST,
    };
    let from = i32::try_from(id).expect("small");
    let answer = say(&net, (from, &at), Kind::Join, &copied).await;
    let is_refused =
        matches!(answer, Ok(JoinAnswer::Refused(why)) if why.contains("is already running"));
    assert!(is_refused, "a copy of the leader");
    let why = join(&at).await.expect("that is the leader's");
    assert!(why.contains("cluster.advertise"), "{why}");
    // Once the other one is gone it has moved.
    specs[follower] = net.kill(&specs[follower], nodes.remove(follower)).await;
    assert_eq!(join("x:1").await, None);
}

/// A node that had stored any of these would not start again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entries_and_snapshots_that_no_leader_can_have_are_refused() {
    let net = Net::default();
    let nodes = net.start_all(&three()).await;
    let id = |term: u64, index: u64| json!({ "leader_id": { "term": term, "node_id": 99 }, "index": index });
    let vote = Vote::<u64>::new_committed(50, 99);
    let append = |before: Value, entry: Value| {
        let entries = [json!({ "log_id": entry, "payload": "Blank" })];
        (
            Kind::Append,
            json!({ "vote": vote, "prev_log_id": before, "entries": entries }),
        )
    };
    let snapshot = |last: Value| {
        let members = json!({ "membership": { "configs": [], "nodes": {} } });
        let meta = json!({ "last_log_id": last, "last_membership": members, "snapshot_id": "x" });
        (
            Kind::Snapshot,
            json!({ "vote": vote, "meta": meta, "offset": 0, "done": true }),
        )
    };
    let unelected = json!({ "vote": Vote::<u64>::new(50, 99), "entries": [] });
    let cases = [
        (append(Value::Null, id(50, 9999)), "invalid raft log entry"),
        (append(Value::Null, id(50, 0)), "invalid raft log entry"),
        (append(id(50, 900), id(49, 901)), "invalid raft log entry"),
        (append(id(50, 900), id(51, 901)), "invalid raft log entry"),
        (
            append(id(50, u64::MAX), id(50, 0)),
            "invalid raft log entry",
        ),
        ((Kind::Append, unelected), "elected"),
        (snapshot(id(51, 9999)), "invalid raft log entry"),
        (snapshot(id(50, 9999)), "failed to read snapshot"),
    ];
    for ((kind, question), why) in cases {
        for address in THREE {
            let answer: Result<Value, _> = say(&net, (99, address), kind, &question).await;
            let refused = answer.expect_err("refused");
            assert!(refused.contains(why), "{question}: {refused}");
        }
    }
    for node in &nodes {
        take(node).await;
        assert!(node.health().term < 50);
    }
}
