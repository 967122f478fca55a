//! The metadata leader's handling of gateways as learners. A new process can take over the id of an
//! earlier one, and an unreachable gateway is removed.
//!
//! Removal has two steps. A silent learner is removed within seconds, because the leader reads and
//! encodes entries for the learner at every retry, and many silent learners would cost the
//! leadership. The gateway's entry in the image costs nothing, and stays for the registration
//! timeout.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_record::Member;
use openraft::ChangeMembers;
use uuid::Uuid;

use super::{
    JoinAnswer, JoinRequest, NodeId, QuorumNode, RaftLog,
    members::{MembershipError, nodes_of},
    network::broker,
    node::{PROPOSE_MAX, Proposed},
};
use crate::command::{Command, Envelope};

/// The time for which a fenced gateway may leave Raft's heartbeats unanswered and remain a learner.
const FENCED_SILENCE_MAX: Duration = Duration::from_secs(1);
/// The time for which a gateway that has not registered yet may be silent and remain a learner.
const STARTING_SILENCE_MAX: Duration = Duration::from_secs(5);

/// A value that keeps changing while a gateway is reachable: the directory id, and the wall time of
/// the last answer to a heartbeat. `None` while the gateway is not a learner.
type GatewayActivity = Option<(Uuid, Option<i64>)>;

/// The time since which each gateway has been silent, as far as this leader knows.
#[derive(Debug, Default)]
pub(crate) struct GatewayAbsences(BTreeMap<NodeId, (GatewayActivity, Duration)>);

/// Returns the message that rejects a node whose id is in use with another role.
pub(super) fn role_conflict(node: NodeId, is_of_gateway: bool) -> String {
    if is_of_gateway {
        format!(
            "node id {node} belongs to a gateway; set a different node.id, or stop the gateway and \
             wait until it is removed"
        )
    } else {
        format!(
            "node id {node} belongs to a broker or controller; give the gateway a different node.id"
        )
    }
}

// === impl GatewayAbsences ===

impl GatewayAbsences {
    /// Updates the silence of every gateway from its current trace.
    fn look(&mut self, traces: impl Iterator<Item = (NodeId, GatewayActivity)>, now: Duration) {
        let traced = traces.map(|(id, trace)| {
            let known = self.0.get(&id);
            let silent = known.filter(|(before, _)| trace.is_none() || *before == trace);
            (id, (trace, silent.map_or(now, |(_, since)| *since)))
        });
        self.0 = traced.collect();
    }

    fn silent_for(&self, id: NodeId, now: Duration) -> Duration {
        let since = self.0.get(&id).map_or(now, |(_, since)| *since);
        now.saturating_sub(since)
    }
}

// === impl RaftLog ===

impl RaftLog {
    /// Rejects a node whose id the image has with another role.
    pub(super) fn role_objection(&self, request: &JoinRequest) -> Option<JoinAnswer> {
        let image = self.published.image();
        let is_of_gateway = image.brokers.get(&broker(request.node))?.roles.gateway;
        (is_of_gateway != request.me.gateway)
            .then(|| JoinAnswer::Refused(role_conflict(request.node, is_of_gateway)))
    }

    /// Returns the response that keeps a gateway process from replacing `known`, if `known` is or
    /// may be running.
    pub(super) async fn replacement_objection(
        &self,
        known: &QuorumNode,
        request: &JoinRequest,
    ) -> Option<JoinAnswer> {
        let node = request.node;
        let (at_old, objection) = tokio::join!(
            self.identify_node_at(&known.addr),
            self.objection(None, request)
        );
        let image = self.published.image();
        let has_session = image
            .gateway(broker(node))
            .is_some_and(|gateway| gateway.directory_id == known.directory_id && !gateway.fenced);
        match at_old {
            Some((_, Some(there))) if there == *known => Some(JoinAnswer::Refused(format!(
                "node id {node} is in use by the gateway that is running at {:?}; set a different \
                 node.id",
                known.addr
            ))),
            None if has_session => Some(JoinAnswer::Later(format!(
                "the previous gateway with node id {node} is not fenced yet"
            ))),
            _ => objection,
        }
    }

    /// Frees an id for a node that is admitted in place of `known`. The caller holds the admission
    /// lock. A gateway's log ends with its process, and Raft does not accept a log that shrinks, so
    /// the old learner must be removed first.
    pub(super) async fn vacate(
        &self,
        node: NodeId,
        known: Option<&QuorumNode>,
    ) -> Result<(), MembershipError> {
        if self.members().get(&node) != known {
            return Err(MembershipError::Outdated);
        }
        if !known.is_some_and(|known| known.gateway) {
            return Ok(());
        }
        let removal = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
        self.change(removal).await
    }

    /// On the leader, removes silent gateways that have no session: first from the learners, and
    /// after `timeout` from the image. A failed removal is retried at the next call.
    pub(crate) async fn expire_gateways(&self, absences: &mut GatewayAbsences, timeout: Duration) {
        if !self.leadership.borrow().leads {
            *absences = GatewayAbsences::default();
            return;
        }

        let mut learners = self.members();
        let image = self.published.image();
        let now = self.env.now();
        let registered: BTreeMap<NodeId, _> = image
            .gateways()
            .filter_map(|gateway| Some((NodeId::try_from(gateway.id.0).ok()?, gateway)))
            .collect();

        {
            let mut contacts = self.contacts.lock();
            contacts.retain(|id, _| learners.contains_key(id));
            learners.retain(|_, node| node.gateway);
            let traces = learners.keys().chain(registered.keys()).map(|id| {
                let answered = contacts.get(id).and_then(|contact| contact.answered_ms);
                (
                    *id,
                    learners
                        .get(id)
                        .map(|learner| (learner.directory_id, answered)),
                )
            });
            absences.look(traces, now);
        }

        learners.retain(|id, learner| {
            let entry = registered.get(id);
            let silent = absences.silent_for(*id, now);
            match entry.filter(|entry| entry.directory_id == learner.directory_id) {
                Some(entry) => entry.fenced && silent >= FENCED_SILENCE_MAX,
                None => silent >= STARTING_SILENCE_MAX,
            }
        });
        if let Err(why) = self.remove_learners(learners).await {
            tracing::debug!(%why, "failed to remove gateways from the metadata quorum; will retry");
        }

        for (id, gateway) in registered {
            if gateway.fenced && absences.silent_for(id, now) >= timeout {
                let member = Member::new(gateway.id, gateway.incarnation);
                let removal = Envelope::new(Command::RemoveGateway { member });
                let Proposed::Applied(_, Ok(_)) = self.write_here(removal, PROPOSE_MAX).await
                else {
                    return;
                };
                tracing::info!(%member, ?timeout, "removed unreachable gateway");
            }
        }
    }

    /// Removes the given learners, except any that were replaced meanwhile.
    async fn remove_learners(
        &self,
        mut learners: BTreeMap<NodeId, QuorumNode>,
    ) -> Result<(), MembershipError> {
        if learners.is_empty() {
            return Ok(());
        }
        let _admission = self.admission.lock().await;
        let present = self.members();
        learners.retain(|id, learner| present.get(id) == Some(learner));
        let removal = ChangeMembers::RemoveNodes(learners.into_keys().collect());
        self.change(removal).await
    }

    fn members(&self) -> BTreeMap<NodeId, QuorumNode> {
        nodes_of(&self.raft().metrics().borrow())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_ends_with_an_answer_or_a_new_process_but_not_with_the_removal_of_the_learner() {
        let mut absences = GatewayAbsences::default();
        let mut look = |now_s, trace: Option<(u128, i64)>| {
            let trace = trace.map(|(process, at)| (Uuid::from_u128(process), Some(at)));
            let now = Duration::from_secs(now_s);
            absences.look([(1, trace)].into_iter(), now);
            absences.silent_for(1, now).as_secs()
        };
        assert_eq!(look(100, Some((1, 5))), 0);
        assert_eq!(look(103, Some((1, 5))), 3);
        assert_eq!(look(104, Some((1, 6))), 0);
        assert_eq!(look(110, None), 6);
        assert_eq!(look(111, Some((2, 6))), 0);
    }
}
