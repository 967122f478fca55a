//! The bodies of `/cluster/status` and `/cluster/nodes`, which show the cluster as this node sees
//! it.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_metadata::{Broker, Image, QuorumMember, QuorumStatus};
use mainstem_record::BrokerId;
use mainstem_replication::Counts;
use serde_json::{Value, json};

/// Builds a summary of the cluster.
pub(crate) fn status(node: BrokerId, image: &Arc<Image>, quorum: &QuorumStatus) -> Value {
    let voters = quorum.members.iter().filter(|member| member.voter);
    let of = |is: fn(&Broker) -> bool| -> Vec<i32> {
        let brokers = image
            .brokers
            .values()
            .filter(|broker| is(broker) && !broker.removed);
        brokers.map(|broker| broker.id.0).collect()
    };
    let counts = Counts::of(image);
    json!({
        "cluster_id": image.cluster_id,
        "node_id": node.0,
        "feature_level": image.feature_level.0,
        "leader": quorum.leader.map(|leader| leader.0),
        "term": quorum.term,
        "applied": quorum.applied,
        "voters": voters.map(|voter| voter.node.0).collect::<Vec<_>>(),
        "nodes": quorum.members.iter().map(|member| member.node.0).collect::<Vec<_>>(),
        "brokers": of(|broker| broker.roles.broker),
        "fenced": of(|broker| broker.fenced && !broker.roles.gateway),
        "draining": of(|broker| broker.draining && !broker.roles.gateway),
        "decommissioning": of(|broker| broker.decommissioning),
        "reassigning": image
            .partitions()
            .filter(|(.., record)| record.reassigned_from().is_some())
            .count(),
        "gateways": of(|broker| broker.roles.gateway),
        "live_gateways": image.live_gateways().map(|gateway| gateway.id.0).collect::<Vec<_>>(),
        "partitions": counts.partitions,
        "leaderless": counts.leaderless,
        "under_replicated": counts.under_replicated,
        "under_replicated_here": under_replicated_at(node, image),
        "under_min_isr": counts.under_min_isr,
    })
}

/// Counts the partitions that lack an in-sync replica, and would lose another with `node`. A
/// replica for which the cluster has no broker does not count as lacking.
fn under_replicated_at(node: BrokerId, image: &Image) -> usize {
    let brokers = image
        .brokers
        .values()
        .filter(|broker| broker.stays())
        .count();
    let partitions = image.partitions().filter(|(_, topic, record)| {
        record.active().is_some_and(|open| {
            open.isr.len() < record.replication_factor(topic).min(brokers)
                && open.isr.iter().any(|member| member.broker == node)
        })
    });
    partitions.count()
}

/// Lists every node that is a member of the quorum, a registered broker, or both.
pub(crate) fn nodes(image: &Image, quorum: &QuorumStatus) -> Value {
    let mut nodes: BTreeMap<BrokerId, (Option<&QuorumMember>, Option<&Broker>)> = BTreeMap::new();
    for member in &quorum.members {
        nodes.entry(member.node).or_default().0 = Some(member);
    }
    for broker in image.brokers.values().filter(|broker| !broker.removed) {
        nodes.entry(broker.id).or_default().1 = Some(broker);
    }

    let shown = nodes.into_iter().map(|(id, (member, broker))| {
        let holdings = broker
            .filter(|broker| broker.roles.broker)
            .map(|_| image.holdings(id));
        json!({
            "node": id.0,
            "address": member.map(|member| member.address.as_str()).filter(|text| !text.is_empty()),
            "leads": quorum.leader == Some(id),
            "voter": member.is_some_and(|member| member.voter),
            "controller": member.is_some_and(|member| member.controller || member.voter),
            "matched": member.and_then(|member| member.matched),
            "broker": broker.is_some_and(|broker| broker.roles.broker),
            "gateway": member.is_some_and(|member| member.gateway) || image.gateway(id).is_some(),
            "incarnation": broker.map(|broker| broker.incarnation.0),
            "fenced": broker.map(|broker| broker.fenced),
            "draining": broker.map(|broker| broker.draining),
            "decommissioning": broker.map(|broker| broker.decommissioning),
            "rack": image.rack(id),
            "leaders": holdings.map(|held| held.leaders),
            "open_segments": holdings.map(|held| held.open_segments),
            "sealed_segments": holdings.map(|held| held.sealed_segments),
            "sealed_bytes": holdings.map(|held| held.sealed_bytes),
        })
    });
    shown.collect()
}
