//! Gateways as learners, on the metadata leader: a process takes over the id of an earlier one, and
//! one that stays unreachable is removed.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_record::Member;
use openraft::ChangeMembers;

use super::{
    JoinAnswer, JoinRequest, NodeId, QuorumNode, RaftLog, members::nodes_of, network::broker,
    node::PROPOSE_MAX,
};
use crate::{
    FeatureLevel,
    command::{Command, Envelope},
};

/// What changes while a gateway is reachable: its entry in the membership, and the wall time of its
/// last answer to a heartbeat.
type Trace = (Option<QuorumNode>, Option<i64>);

/// Since when each gateway has been silent, as far as this leader knows.
#[derive(Debug, Default)]
pub(crate) struct Absences(BTreeMap<NodeId, (Trace, Duration)>);

/// Why a node cannot have an id that is in use with another role.
pub(super) fn role_conflict(node: NodeId, is_of_gateway: bool) -> String {
    match is_of_gateway {
        true => format!(
            "node id {node} belongs to a gateway; set a different node.id, or stop the gateway and \
             wait until it is removed"
        ),
        false => format!(
            "node id {node} belongs to a broker or controller; give the gateway a different node.id"
        ),
    }
}

// === impl Absences ===

impl Absences {
    /// Takes the traces of all gateways; returns those that have not changed for `timeout`.
    fn expired(
        &mut self,
        traces: BTreeMap<NodeId, Trace>,
        now: Duration,
        timeout: Duration,
    ) -> BTreeSet<NodeId> {
        let traced = traces.into_iter().map(|(id, trace)| {
            let unchanged = self.0.get(&id).filter(|(before, _)| *before == trace);
            (id, (trace, unchanged.map_or(now, |(_, since)| *since)))
        });
        self.0 = traced.collect();
        let expired = self.0.iter();
        let expired = expired.filter(|(_, (_, since))| now.saturating_sub(*since) >= timeout);
        expired.map(|(id, _)| *id).collect()
    }
}

// === impl RaftLog ===

impl RaftLog {
    /// Rejects a node whose id the image has with another role, and defers a gateway until every
    /// member can read its registration.
    pub(super) fn role_objection(&self, request: &JoinRequest) -> Option<JoinAnswer> {
        let image = self.published.image();
        if request.me.gateway && image.feature_level < FeatureLevel::V2 {
            return Some(JoinAnswer::Later(
                "gateways need feature level 2".to_owned(),
            ));
        }
        let is_of_gateway = image.brokers.get(&broker(request.node))?.roles.gateway;
        (is_of_gateway != request.me.gateway)
            .then(|| JoinAnswer::Refused(role_conflict(request.node, is_of_gateway)))
    }

    /// Why a gateway process may not replace `known`: that one is running, or may be.
    pub(super) async fn replacement_objection(
        &self,
        known: &QuorumNode,
        request: &JoinRequest,
    ) -> Option<JoinAnswer> {
        let node = request.node;
        let (at_old, objection) =
            tokio::join!(self.who_is_at(&known.addr), self.objection(None, request));
        let image = self.published.image();
        let has_session = image
            .gateway(broker(node))
            .is_some_and(|it| it.directory_id == known.directory_id && !it.fenced);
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

    /// Prepares an id for a node that is admitted in place of `known`; under the admission lock. A
    /// gateway's log ends with its process, and Raft takes no log back, so it must forget that learner.
    pub(super) async fn vacate(
        &self,
        node: NodeId,
        known: Option<&QuorumNode>,
    ) -> Result<(), String> {
        if self.members().get(&node) != known {
            return Err("the quorum membership has just changed".to_owned());
        }
        if !known.is_some_and(|known| known.gateway) {
            return Ok(());
        }
        let removal = ChangeMembers::RemoveNodes(BTreeSet::from([node]));
        self.change(removal).await
    }

    /// As the leader, removes the gateways that have no session and have been silent for `timeout`.
    /// What fails is tried again at the next call.
    pub(crate) async fn expire_gateways(&self, absences: &mut Absences, timeout: Duration) {
        if !self.leadership.borrow().leads {
            *absences = Absences::default();
            return;
        }
        let (members, image) = (self.members(), self.published.image());
        let traces = {
            let mut contacts = self.contacts.lock();
            contacts.retain(|id, _| members.contains_key(id));
            let learners = members.iter().filter(|(_, node)| node.gateway);
            let registered = image.gateways().flat_map(|it| NodeId::try_from(it.id.0));
            let ids = learners.map(|(id, _)| *id).chain(registered);
            let answered = |id| contacts.get(&id).and_then(|contact| contact.answered_ms);
            ids.map(|id| (id, (members.get(&id).cloned(), answered(id))))
                .collect()
        };
        let mut expired = absences.expired(traces, self.env.now(), timeout);
        expired.retain(|id| image.gateway(broker(*id)).is_none_or(|it| it.fenced));
        if expired.is_empty() {
            return;
        }
        tracing::info!(nodes = ?expired, ?timeout, "removing unreachable gateways");
        for gateway in expired.iter().filter_map(|id| image.gateway(broker(*id))) {
            let member = Member::new(gateway.id, gateway.incarnation);
            let removal = Envelope::new(Command::RemoveGateway { member });
            self.write_here(removal, PROPOSE_MAX).await;
        }
        let _admission = self.admission.lock().await;
        let present = self.members();
        expired.retain(|id| {
            let learner = present.get(id);
            learner.is_some_and(|node| node.gateway) && learner == members.get(id)
        });
        if !expired.is_empty()
            && let Err(why) = self.change(ChangeMembers::RemoveNodes(expired)).await
        {
            tracing::debug!(%why, "failed to remove gateways from the metadata quorum; will retry");
        }
    }

    fn members(&self) -> BTreeMap<NodeId, QuorumNode> {
        nodes_of(&self.raft().metrics().borrow())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_gateway_that_is_silent_for_the_whole_timeout_expires() {
        let mut absences = Absences::default();
        let mut look = |now_s, answers: &[(NodeId, i64)]| {
            let traces = answers.iter().map(|(id, at)| (*id, (None, Some(*at))));
            let (now, timeout) = (Duration::from_secs(now_s), Duration::from_secs(10));
            Vec::from_iter(absences.expired(traces.collect(), now, timeout))
        };
        assert!(look(100, &[(1, 5), (2, 5)]).is_empty());
        assert!(look(109, &[(1, 5), (2, 6)]).is_empty());
        assert_eq!(look(110, &[(1, 5), (2, 6)]), [1]);
        assert!(look(111, &[(2, 6)]).is_empty());
        assert_eq!(look(119, &[(1, 5), (2, 6)]), [2]);
    }
}
