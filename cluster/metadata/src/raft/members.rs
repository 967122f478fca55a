//! Changes of the quorum's membership: nodes join, change their address, become voters and are
//! removed. The leader decides each change.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_env::Elapsed;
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
    network::{QuorumCallError, broker},
    wire::Kind,
};
use crate::{
    FeatureLevel,
    cluster::Hello,
    quorum::{QuorumMember, QuorumStatus},
    transport::CallError,
};

/// The maximum number of nodes in a cluster.
const NODES_MAX: usize = 1000;
/// The maximum number of gateways in a cluster. Each gateway takes up to four of a broker's 1,024
/// inter-node connections, and enough must remain for brokers and voters.
const GATEWAYS_MAX: usize = 200;
/// The maximum length of an address in bytes.
const ADDRESS_BYTES_MAX: usize = 300;
/// The maximum number of entries that a learner may lack when it becomes a voter.
const LAG_MAX: u64 = 100;
/// The timeout of the hello that checks which node answers at an address.
pub(super) const HELLO_MAX: Duration = Duration::from_secs(1);
/// The timeout of a membership change.
const CHANGE_MAX: Duration = Duration::from_secs(5);

/// The reason why the quorum's membership was not changed.
#[derive(Debug, thiserror::Error)]
pub(super) enum MembershipError {
    #[error("no metadata leader is known")]
    NoLeader,
    #[error("the node is the metadata leader")]
    IsLeader,
    #[error("this node has left the metadata quorum")]
    Left,
    #[error("the quorum membership has just changed")]
    Outdated,
    #[error("another quorum membership change is in flight")]
    InFlight,
    #[error(transparent)]
    TimedOut(#[from] Elapsed),
    #[error(transparent)]
    Raft(Box<RaftError<NodeId, ClientWriteError<NodeId, QuorumNode>>>),
    #[error(transparent)]
    Call(#[from] QuorumCallError),
    /// The leader has answered with this text.
    #[error("{0}")]
    AtLeader(String),
}

/// A node's request to join the quorum, or to change its address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub(crate) node: NodeId,
    pub(crate) me: QuorumNode,
    /// True if a node other than the leader has forwarded the request.
    pub(crate) passed_on: bool,
    /// The highest level that the node supports.
    #[serde(default)]
    pub(crate) feature_level: FeatureLevel,
}

/// The response to a [`JoinRequest`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum JoinAnswer {
    /// The node is a member of this cluster's quorum, which consists of `nodes`.
    Joined {
        cluster_id: String,
        nodes: BTreeMap<NodeId, QuorumNode>,
    },
    /// The node cannot join yet, and should retry.
    Later(String),
    /// Another node answers at the advertised address. A host name may still resolve to an old
    /// address.
    WrongAddress(String),
    /// The node is rejected until an operator changes something.
    Refused(String),
}

/// The effect that a join request has on the membership.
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

/// Returns the learners to promote. The number of voters grows in steps that keep it odd. With two
/// voters, the loss of either one would cost the majority, so a second voter waits for a third.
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
    /// Admits a node, or updates its address. A follower forwards the request, and the leader
    /// decides.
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
                    return JoinAnswer::Later(why.to_string());
                }
                let changed = BTreeMap::from([(request.node, request.me)]);
                nodes.extend(changed.clone());
                if let Err(why) = self.change(ChangeMembers::SetNodes(changed)).await {
                    return JoinAnswer::Later(why.to_string());
                }
            }
        }

        JoinAnswer::Joined {
            cluster_id: self.links.cluster_id(),
            nodes,
        }
    }

    /// Rejects the data directory of a removed node, once that node has left the quorum.
    fn removal_objection(
        &self,
        nodes: &BTreeMap<NodeId, QuorumNode>,
        request: &JoinRequest,
    ) -> Option<JoinAnswer> {
        let image = self.published.image();
        let node = broker(request.node);
        let known = image.brokers.get(&node)?;
        let is_removed = known.removed && known.directory_id == request.me.directory_id;
        (is_removed && !nodes.contains_key(&request.node))
            .then(|| JoinAnswer::Refused(crate::ApplyError::Removed { node }.to_string()))
    }

    /// Rejects a node that could not read what the cluster writes.
    fn feature_level_objection(&self, request: &JoinRequest) -> Option<JoinAnswer> {
        let level = self.published.image().feature_level;
        let supported = request.feature_level;
        (supported < level).then(|| {
            JoinAnswer::Refused(format!(
                "the cluster is at feature level {level}, but node {} supports only level \
                 {supported}; upgrade it",
                request.node
            ))
        })
    }

    /// Returns the response that denies a node its address: another node answers at the address, or
    /// the node runs twice, from two copies of one data directory. A node that is silent at its old
    /// address has moved.
    pub(super) async fn objection(
        &self,
        known: Option<&QuorumNode>,
        request: &JoinRequest,
    ) -> Option<JoinAnswer> {
        let JoinRequest { node, me, .. } = request;
        let (at_new, at_old) = tokio::join!(self.identify_node_at(&me.addr), async {
            let moved = known.filter(|known| known.addr != me.addr && !known.addr.is_empty())?;
            self.identify_node_at(&moved.addr).await
        });
        if let Some((other, _)) = at_new.filter(|(other, _)| other != node) {
            return Some(JoinAnswer::WrongAddress(format!(
                "advertised address {:?} belongs to node {other}; set cluster.advertise of node \
                 {node} to its own address",
                me.addr
            )));
        }

        // A node that is still reachable at its old address reports the new address, and so is not
        // mistaken for a copy.
        let twin = at_old.and_then(|(_, there)| there.filter(|there| Some(there) == known));
        // A hello to this node's own address cannot distinguish the node from a copy.
        let twin = twin.or_else(|| (*node == self.node && *me != self.me).then(|| self.me.clone()));
        twin.map(|there| {
            JoinAnswer::Refused(format!(
                "node {node} is already running at {:?} with another copy of the same data \
                 directory; stop the process with the outdated copy and remove its directory",
                there.addr
            ))
        })
    }

    /// Returns the id of the node that answers at `address`, and that node's description unless it
    /// is this node.
    pub(super) async fn identify_node_at(
        &self,
        address: &str,
    ) -> Option<(NodeId, Option<QuorumNode>)> {
        let asked = self.links.ask(address, Kind::Hello, &(), HELLO_MAX);
        match asked.await {
            Ok(Hello { node, me, .. }) => Some((node, Some(me))),
            Err(QuorumCallError::Call(CallError::Myself)) => Some((self.node, None)),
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

    /// Removes a node from the quorum through the leader, because a voter that never returns would
    /// count in every majority. A removed node that is still running joins again.
    pub(super) async fn remove(&self, node: NodeId) -> Result<(), MembershipError> {
        let metrics = self.raft().metrics().borrow().clone();
        match metrics.current_leader {
            Some(leader) if leader != self.node => {
                let asked = self.links.call(leader, Kind::Remove, &node, CHANGE_MAX);
                let answer: Result<(), String> = asked.await?;
                answer.map_err(MembershipError::AtLeader)
            }
            _ => self.remove_here(node).await,
        }
    }

    /// Removes a node from the quorum. Fails unless this node is the leader.
    pub(super) async fn remove_here(&self, node: NodeId) -> Result<(), MembershipError> {
        // Raft takes one change at a time, and many gateways may stop at once.
        let _admission = self.admission.lock().await;
        let metrics = self.raft().metrics().borrow().clone();
        if !self.is_heard(&metrics) {
            return Err(MembershipError::NoLeader);
        }

        let image = self.published.image();
        let is_removed = image
            .brokers
            .get(&broker(node))
            .is_some_and(|known| known.removed);
        // A leader that removes itself steps down once that is committed.
        if node == self.node && !is_removed {
            return Err(MembershipError::IsLeader);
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
    ) -> Result<(), MembershipError> {
        let changed = async {
            // A leader that has removed itself leads a little longer. Raft must not get a change in
            // that time, neither a new one nor a second step that another call has already done.
            let _changing = self.changing.lock().await;
            self.known_as()?;
            // A removed voter does not stay as a learner, so its address and directory are free
            // again.
            let changed = self
                .raft()
                .call(|raft| raft.change_membership(change, false));
            Some(changed.await)
        };
        let changed = self.env.timeout(CHANGE_MAX, changed).await.transpose();
        match changed.ok_or(MembershipError::Left)?? {
            Ok(_) => Ok(()),
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_),
            ))) => Err(MembershipError::InFlight),
            Err(error) => Err(MembershipError::Raft(Box::new(error))),
        }
    }

    /// On the leader, promotes learners that have caught up to voters.
    pub(crate) async fn promote(&self) {
        let metrics = self.raft().metrics().borrow().clone();
        if metrics.state != ServerState::Leader {
            return;
        }

        let membership = metrics.membership_config.membership();
        if membership.get_joint_config().len() > 1 {
            // A leader has died between the two steps of a change, or another change came in
            // between. Until the second step is done, commits need majorities of both the old and
            // the new voters.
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
        // `heard_leader` borrows the metrics too, so it must run before the borrow below. A borrow
        // is a read lock: a second borrow queues behind a waiting writer (Raft, publishing its
        // metrics), which waits for the first borrow.
        let leader = self.heard_leader();
        let contacts = self.contacts.lock().clone();
        let metrics_watch = self.raft().metrics();
        let metrics = metrics_watch.borrow();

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

    /// Returns the leader if this node has heard the leader recently, or if this node leads and a
    /// majority has answered recently.
    pub(crate) fn heard_leader(&self) -> Option<BrokerId> {
        let leader = self.leadership.borrow().leader?;
        if self.is_overdue() {
            None
        } else {
            Some(leader)
        }
    }

    /// Records that a member advertises a different address than the membership says.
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

    /// Returns this node's entry in the membership, or `None` if the node is not a member.
    pub(crate) fn known_as(&self) -> Option<QuorumNode> {
        let metrics_watch = self.raft().metrics();
        let metrics = metrics_watch.borrow();
        let mut nodes = metrics.membership_config.nodes();
        nodes
            .find(|(id, _)| **id == self.node)
            .map(|(_, node)| node.clone())
    }
}

/// Returns the learners that may become voters and have nearly caught up.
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
