use super::*;

fn node(addr: &str, directory: u128) -> QuorumNode {
    QuorumNode {
        addr: addr.to_owned(),
        directory_id: Uuid::from_u128(directory),
        controller: true,
        gateway: false,
    }
}

fn gateway(addr: &str, directory: u128) -> QuorumNode {
    QuorumNode {
        controller: false,
        gateway: true,
        ..node(addr, directory)
    }
}

fn request(id: NodeId, me: QuorumNode) -> JoinRequest {
    JoinRequest {
        node: id,
        me,
        passed_on: false,
        feature_level: FeatureLevel::LATEST,
    }
}

#[test]
fn a_node_may_move_but_not_take_the_place_of_another() {
    let nodes = BTreeMap::from([
        (1, node("a:1", 1)),
        (2, node("b:1", 2)),
        (3, QuorumNode::default()),
    ]);
    let asks = |id, me| admit(&nodes, &request(id, me));
    assert_eq!(asks(1, node("a:1", 1)), Admission::Known);
    assert_eq!(asks(1, node("c:1", 1)), Admission::Change);
    assert_eq!(asks(4, node("d:1", 4)), Admission::Change);
    assert_eq!(asks(3, node("e:1", 3)), Admission::Change);
    let refused = |answer| matches!(answer, Admission::Rejected(_));
    assert!(refused(asks(1, node("a:1", 9))), "another directory");
    assert!(refused(asks(4, node("d:1", 2))), "the directory of node 2");
    assert!(refused(asks(4, node("", 4))), "no address");
    assert!(refused(asks(4, node("d:1", 0))), "no directory");
    assert!(refused(asks(u64::MAX, node("d:1", 4))), "no node id");
}

#[test]
fn voters_stay_odd() {
    let set = |ids: std::ops::Range<u64>| ids.collect::<BTreeSet<_>>();
    let add =
        |voters, ready: u64, wanted| promotions(&set(0..voters), &set(10..10 + ready), wanted);
    assert_eq!(add(1, 1, 3).len(), 0);
    assert_eq!(add(1, 2, 3).len(), 2);
    assert_eq!(add(1, 9, 3).len(), 2);
    assert_eq!(add(3, 1, 5).len(), 0);
    assert_eq!(add(3, 2, 5).len(), 2);
    assert_eq!(add(2, 1, 3).len(), 1);
    assert_eq!(add(3, 5, 3).len(), 0);
}

#[test]
fn what_old_stores_say_of_a_node_is_read() {
    let old: QuorumNode = serde_json::from_str(r#"{"addr":""}"#).expect("old form");
    assert_eq!(old, QuorumNode::default());
    assert_eq!(
        serde_json::to_string(&old).expect("encode"),
        r#"{"addr":""}"#
    );
}

#[test]
fn a_gateway_may_replace_a_gateway_and_no_other_node() {
    let nodes = BTreeMap::from([(1, node("a:1", 1)), (2, gateway("b:1", 2))]);
    let asks = |id, me| admit(&nodes, &request(id, me));
    assert_eq!(asks(2, gateway("b:1", 2)), Admission::Known);
    assert_eq!(asks(2, gateway("b:1", 3)), Admission::Change);
    assert!(matches!(asks(1, gateway("a:1", 1)), Admission::Rejected(_)));
    assert!(matches!(asks(2, node("b:1", 2)), Admission::Rejected(_)));
}

#[test]
fn the_limit_of_gateways_keeps_out_only_further_gateways() {
    let ids = (1..).take(GATEWAYS_MAX);
    let nodes = ids
        .map(|id: NodeId| (id, gateway("a:1", id.into())))
        .collect();
    let asks = |id, me| admit(&nodes, &request(id, me));
    assert!(matches!(
        asks(900, gateway("b:1", 900)),
        Admission::Rejected(_)
    ));
    assert_eq!(asks(1, gateway("b:1", 900)), Admission::Change);
    assert_eq!(asks(900, node("b:1", 900)), Admission::Change);
}
