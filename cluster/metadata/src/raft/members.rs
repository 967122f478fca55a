//! Who is in the quorum: nodes that join, move, and become voters. The leader decides.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_record::BrokerId;
use openraft::{
    ChangeMembers, ServerState,
    error::{ChangeMembershipError, ClientWriteError, RaftError},
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{
    Metrics, NodeId, QuorumNode, RaftLog,
    gateways::role_conflict,
    network::{LinkError, broker},
    wire::Kind,
};
use crate::{
    FeatureLevel,
    cluster::Hello,
    quorum::{QuorumMember, QuorumStatus},
    transport::CallError,
};

/// Nodes of a cluster.
const NODES_MAX: usize = 1000;
/// Gateways of a cluster. Each takes up to four of a broker's 1,024 connections to other nodes, and
/// must leave enough for brokers and voters.
const GATEWAYS_MAX: usize = 200;
/// Bytes of an address.
const ADDRESS_BYTES_MAX: usize = 300;
/// Entries that a learner may lack when it becomes a voter.
const LAG_MAX: u64 = 100;
/// How long a node at an address may take to say who it is, when another one is to be known by it.
pub(super) const HELLO_MAX: Duration = Duration::from_secs(1);
/// How long a change of the membership may take.
const CHANGE_MAX: Duration = Duration::from_secs(5);

/// A node that wants to be in the quorum, or to be known by another address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) node: NodeId,
    pub(crate) me: QuorumNode,
    /// Whether a node that does not lead has passed it on.
    pub(crate) passed_on: bool,
    /// The highest level that the node supports.
    #[serde(default)]
    pub(crate) feature_level: FeatureLevel,
}

/// What became of it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    /// It is in the quorum of this cluster, whose nodes are these.
    Joined {
        cluster_id: String,
        nodes: BTreeMap<NodeId, QuorumNode>,
    },
    /// Not now.
    Later(String),
    /// Not at that address, where another node answers: a name may still stand for an address of before.
    WrongAddress(String),
    /// Never, as it stands.
    Refused(String),
}

/// What the membership makes of a request.
#[derive(Debug, PartialEq, Eq)]
enum Admission {
    Known,
    Change,
    Rejected(String),
}

fn admit(nodes: &BTreeMap<NodeId, QuorumNode>, request: &JoinRequest) -> Admission {
    let JoinRequest { node, me, .. } = request;
    if i32::try_from(*node).is_err() {
        return Admission::Rejected(format!("invalid node id {node}"));
    }
    if me.addr.is_empty() || me.addr.len() > ADDRESS_BYTES_MAX || me.directory_id.is_nil() {
        return Admission::Rejected(
            "address is missing or too long, or data directory id is missing".to_owned(),
        );
    }
    let twin = nodes
        .iter()
        .find(|(id, known)| **id != *node && known.directory_id == me.directory_id);
    if let Some((id, _)) = twin {
        return Admission::Rejected(format!("the data directory belongs to node {id}"));
    }
    let gateways = nodes.values().filter(|known| known.gateway).count();
    match nodes.get(node) {
        Some(known) if known == me => Admission::Known,
        Some(known) if known.gateway != me.gateway => {
            Admission::Rejected(role_conflict(*node, known.gateway))
        }
        Some(_) if me.gateway => Admission::Change,
        Some(known) if known.directory_id.is_nil() || known.directory_id == me.directory_id => {
            Admission::Change
        }
        Some(known) => Admission::Rejected(format!(
            "node id {node} is already in use by the node at {:?} with data directory {}; if that \
             node's data is gone, run `mainstem cluster remove {node}` and start this node again, \
             and otherwise set a different node.id",
            known.addr, known.directory_id
        )),
        None if nodes.len() >= NODES_MAX => Admission::Rejected(format!(
            "the cluster already has the maximum of {NODES_MAX} nodes"
        )),
        None if me.gateway && gateways >= GATEWAYS_MAX => Admission::Rejected(format!(
            "the cluster already has the maximum of {GATEWAYS_MAX} gateways"
        )),
        None => Admission::Change,
    }
}

/// The voters to add. They grow in steps that keep their number odd: a second voter would make the
/// quorum lose its majority with either of two nodes, and so a third is waited for.
fn promotions(
    voters: &BTreeSet<NodeId>,
    ready: &BTreeSet<NodeId>,
    wanted: usize,
) -> BTreeSet<NodeId> {
    let room = wanted.saturating_sub(voters.len());
    let mut count = ready.len().min(room);
    if (voters.len() + count).is_multiple_of(2) && voters.len() % 2 == 1 {
        count = count.saturating_sub(1);
    }
    ready.iter().take(count).copied().collect()
}

// === impl RaftLog ===

impl RaftLog {
    /// Takes a node in, or its new address. Any node may be asked; the leader decides.
    pub(crate) async fn join(&self, request: JoinRequest) -> JoinAnswer {
        let metrics = self.raft().metrics().borrow().clone();
        if !self.is_heard(&metrics) {
            return match metrics.current_leader {
                Some(leader) if leader != self.node && !request.passed_on => {
                    self.pass_on(leader, request).await
                }
                _ => JoinAnswer::Later("no metadata leader is known".to_owned()),
            };
        }
        let mut nodes = nodes_of(&metrics);
        let objection = self.feature_level_objection(&request);
        if let Some(answer) = objection.or_else(|| self.role_objection(&request)) {
            return answer;
        }
        if let Some(answer) = self.removal_objection(&nodes, &request) {
            return answer;
        }
        match admit(&nodes, &request) {
            Admission::Rejected(why) => return JoinAnswer::Refused(why),
            Admission::Known => {}
            Admission::Change => {
                let known = nodes.get(&request.node);
                let objection = match known.filter(|known| known.gateway) {
                    Some(known) => self.replacement_objection(known, &request).await,
                    None => self.objection(known, &request).await,
                };
                if let Some(answer) = objection {
                    return answer;
                }
                let _admission = self.admission.lock().await;
                // The previous leader may have raised the level in an entry that is not applied yet.
                if request.feature_level < FeatureLevel::LATEST
                    && let Err(error) = self.read_barrier().await
                {
                    return JoinAnswer::Later(error.to_string());
                }
                if let Some(answer) = self.feature_level_objection(&request) {
                    return answer;
                }
                if let Err(why) = self.vacate(request.node, known).await {
                    return JoinAnswer::Later(why);
                }
                let changed = BTreeMap::from([(request.node, request.me)]);
                nodes.extend(changed.clone());
                if let Err(why) = self.change(ChangeMembers::SetNodes(changed)).await {
                    return JoinAnswer::Later(why);
                }
            }
        }
        JoinAnswer::Joined {
            cluster_id: self.links.cluster_id(),
            nodes,
        }
    }

    /// Rejects the data directory of a removed node, once that has left the quorum.
    fn removal_objection(
        &self,
        nodes: &BTreeMap<NodeId, QuorumNode>,
        request: &JoinRequest,
    ) -> Option<JoinAnswer> {
        let (image, node) = (self.published.image(), broker(request.node));
        let known = image.brokers.get(&node)?;
        let is_removed = known.removed && known.directory_id == request.me.directory_id;
        (is_removed && !nodes.contains_key(&request.node))
            .then(|| JoinAnswer::Refused(crate::ApplyError::Removed { node }.to_string()))
    }

    /// Rejects a node that could not read what the cluster writes.
    fn feature_level_objection(&self, request: &JoinRequest) -> Option<JoinAnswer> {
        let (level, supported) = (self.published.image().feature_level, request.feature_level);
        (supported < level).then(|| {
            JoinAnswer::Refused(format!(
                "the cluster is at feature level {level}, but node {} supports only level \
                 {supported}; upgrade it",
                request.node
            ))
        })
    }

    /// Why a node may not be known by its address: another one answers there, or it runs twice, from two copies of
    /// one data directory. Who is silent has moved.
    pub(super) async fn objection(
        &self,
        known: Option<&QuorumNode>,
        request: &JoinRequest,
    ) -> Option<JoinAnswer> {
        let JoinRequest { node, me, .. } = request;
        let (at_new, at_old) = tokio::join!(self.who_is_at(&me.addr), async {
            let moved = known.filter(|known| known.addr != me.addr && !known.addr.is_empty())?;
            self.who_is_at(&moved.addr).await
        });
        if let Some((other, _)) = at_new.filter(|(other, _)| other != node) {
            return Some(JoinAnswer::WrongAddress(format!(
                "advertised address {:?} belongs to node {other}; set cluster.advertise of node \
                 {node} to its own address",
                me.addr
            )));
        }
        // A node that can still be reached by its old address says its new one.
        let twin = at_old.and_then(|(_, there)| there.filter(|there| Some(there) == known));
        // Where this node asks itself it cannot tell itself from a copy of itself.
        let twin = twin.or_else(|| (*node == self.node && *me != self.me).then(|| self.me.clone()));
        twin.map(|there| {
            JoinAnswer::Refused(format!(
                "node {node} is already running at {:?} with another copy of the same data \
                 directory; stop the process with the outdated copy and remove its directory",
                there.addr
            ))
        })
    }

    /// The node that answers there, and what it says of itself unless it is this one.
    pub(super) async fn who_is_at(&self, address: &str) -> Option<(NodeId, Option<QuorumNode>)> {
        let asked = self.links.ask(address, Kind::Hello, &(), HELLO_MAX);
        match asked.await {
            Ok(Hello { node, me, .. }) => Some((node, Some(me))),
            Err(LinkError::Call(CallError::Myself)) => Some((self.node, None)),
            Err(_) => None,
        }
    }

    async fn pass_on(&self, leader: NodeId, request: JoinRequest) -> JoinAnswer {
        let request = JoinRequest {
            passed_on: true,
            ..request
        };
        let asked = self.links.call(leader, Kind::Join, &request, CHANGE_MAX);
        asked
            .await
            .unwrap_or_else(|error| JoinAnswer::Later(error.to_string()))
    }

    /// Takes a node out of the quorum, by whoever leads: a voter that never comes back counts in every
    /// majority. One that lives joins again.
    pub(super) async fn remove(&self, node: NodeId) -> Result<(), String> {
        let metrics = self.raft().metrics().borrow().clone();
        match metrics.current_leader {
            Some(leader) if leader != self.node => {
                let asked = self.links.call(leader, Kind::Remove, &node, CHANGE_MAX);
                asked.await.unwrap_or_else(|error| Err(error.to_string()))
            }
            _ => self.remove_here(node).await,
        }
    }

    /// The same as the leader.
    pub(super) async fn remove_here(&self, node: NodeId) -> Result<(), String> {
        // Raft takes one change at a time, and many gateways may stop at once.
        let _admission = self.admission.lock().await;
        let metrics = self.raft().metrics().borrow().clone();
        if !self.is_heard(&metrics) {
            return Err("no metadata leader is known".to_owned());
        }
        let image = self.published.image();
        let is_removed = image
            .brokers
            .get(&broker(node))
            .is_some_and(|it| it.removed);
        // A leader that removes itself steps down once that is committed.
        if node == self.node && !is_removed {
            return Err("the node is the metadata leader".to_owned());
        }
        let membership = &metrics.membership_config;
        let ids = BTreeSet::from([node]);
        if membership.voter_ids().any(|voter| voter == node) {
            self.change(ChangeMembers::RemoveVoters(ids)).await
        } else if membership.nodes().any(|(id, _)| *id == node) {
            self.change(ChangeMembers::RemoveNodes(ids)).await
        } else {
            Ok(())
        }
    }

    pub(super) async fn change(
        &self,
        change: ChangeMembers<NodeId, QuorumNode>,
    ) -> Result<(), String> {
        let changed = async {
            // A leader that has removed itself leads a little longer, and Raft must not be given a
            // change then: neither a new one, nor a second step that another call has done already.
            let _changing = self.changing.lock().await;
            self.known_as()?;
            // A voter that is removed does not stay as a learner: its address and directory are free again.
            let changed = self
                .raft()
                .call(|raft| raft.change_membership(change, false));
            Some(changed.await)
        };
        let changed = self.env.timeout(CHANGE_MAX, changed).await.transpose();
        match changed.ok_or("this node has left the metadata quorum")? {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            )))) => Err("another quorum membership change is in flight".to_owned()),
            Ok(Err(error)) => Err(error.to_string()),
            Err(elapsed) => Err(elapsed.to_string()),
        }
    }

    /// As the leader, makes voters of learners that have caught up.
    pub(crate) async fn promote(&self) {
        let metrics = self.raft().metrics().borrow().clone();
        if metrics.state != ServerState::Leader {
            return;
        }
        let membership = metrics.membership_config.membership();
        if membership.get_joint_config().len() > 1 {
            // Its leader has died between the two steps of a change, or another change came between
            // them: until the second is done, majorities of the voters before and after are needed.
            let second = ChangeMembers::AddVoterIds(BTreeSet::new());
            if let Err(why) = self.change(second).await {
                tracing::warn!(%why, "failed to complete a change of quorum voters; retrying");
            }
            return;
        }
        let voters: BTreeSet<NodeId> = metrics.membership_config.voter_ids().collect();
        if voters.len() >= self.voters_wanted {
            return;
        }
        let chosen = promotions(&voters, &ready(&metrics, &voters), self.voters_wanted);
        if chosen.is_empty() {
            return;
        }
        tracing::info!(?chosen, "promoting nodes to metadata quorum voters");
        if let Err(why) = self.change(ChangeMembers::AddVoterIds(chosen)).await {
            tracing::warn!(%why, "failed to add quorum voters; retrying");
        }
    }

    /// Does only the first step of adding voters.
    #[cfg(test)]
    pub(crate) async fn begin_voters(&self, voters: BTreeSet<NodeId>) {
        let change = ChangeMembers::AddVoterIds(voters);
        let changed = self
            .raft()
            .call(|raft| raft.change_membership(change, false));
        let mut metrics = self.raft().metrics();
        let joint = metrics.wait_for(|metrics| {
            let membership = metrics.membership_config.membership();
            membership.get_joint_config().len() > 1
        });
        tokio::select! {
            biased;
            joint = joint => drop(joint.expect("it runs")),
            _ = changed => panic!("both steps are done"),
        }
    }

    /// The quorum as this node sees it.
    pub(super) fn quorum_status(&self) -> QuorumStatus {
        // Before the borrow, since it borrows too. A borrow is a read lock: a second one queues behind
        // a waiting writer (Raft, publishing its metrics), which waits for the first.
        let leader = self.heard_leader();
        let contacts = self.contacts.lock().clone();
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow();
        let membership = &metrics.membership_config;
        let configs = membership.membership().get_joint_config();
        let members = membership.nodes().map(|(id, node)| {
            let progress = metrics.replication.as_ref().and_then(|all| all.get(id));
            QuorumMember {
                node: broker(*id),
                address: node.addr.clone(),
                voter: configs.iter().all(|voters| voters.contains(id)),
                controller: node.controller,
                gateway: node.gateway,
                matched: progress.map(|matched| matched.map_or(0, |id| id.index)),
                contact: contacts.get(id).copied().unwrap_or_default(),
            }
        });
        QuorumStatus {
            leader,
            term: metrics.current_term,
            applied: metrics.last_applied.map_or(0, |id| id.index),
            members: members.collect(),
        }
    }

    /// Whether Raft has stopped, or is about to.
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_closing() || self.raft().metrics().borrow().running_state.is_err()
    }

    /// Who leads, as far as that was heard lately: by this node or, if it leads, by a majority.
    pub(crate) fn heard_leader(&self) -> Option<BrokerId> {
        let leader = self.leadership.borrow().leader;
        leader.filter(|_| !self.is_overdue())
    }

    /// A member was found at another address than the membership says.
    pub(crate) fn found_at(&self, node: NodeId, directory_id: Uuid, address: String) {
        let metrics = self.raft().metrics().borrow().clone();
        let mut nodes = metrics.membership_config.nodes();
        let known = nodes.find(|(id, _)| **id == node).map(|(_, known)| known);
        if known.is_some_and(|known| known.directory_id == directory_id) {
            let before = self.found_at.lock().insert(node, address.clone());
            if before.as_ref() != Some(&address) {
                self.set_addresses(&metrics);
            }
        }
    }

    /// What the membership says of this node; `None` if it is not in it.
    pub(crate) fn known_as(&self) -> Option<QuorumNode> {
        let metrics = self.raft().metrics();
        let metrics = metrics.borrow();
        let mut nodes = metrics.membership_config.nodes();
        nodes
            .find(|(id, _)| **id == self.node)
            .map(|(_, node)| node.clone())
    }
}

/// Learners that may become voters and lack little.
fn ready(metrics: &Metrics, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let last = metrics.last_log_index.unwrap_or(0);
    let caught_up = |id: &NodeId| {
        let progress = metrics.replication.as_ref().and_then(|all| all.get(id));
        let matched = progress.and_then(|matched| matched.map(|id| id.index));
        matched.is_some_and(|matched| matched.saturating_add(LAG_MAX) >= last)
    };
    metrics
        .membership_config
        .nodes()
        .filter(|(id, node)| node.controller && !voters.contains(id) && caught_up(id))
        .map(|(id, _)| *id)
        .collect()
}

pub(super) fn nodes_of(metrics: &Metrics) -> BTreeMap<NodeId, QuorumNode> {
    let nodes = metrics.membership_config.nodes();
    nodes.map(|(id, node)| (*id, node.clone())).collect()
}

#[cfg(test)]
mod tests;
