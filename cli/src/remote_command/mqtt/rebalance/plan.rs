//! Decides which node disconnects how many clients next. This module does no I/O.
//!
//! A disconnected client chooses its next node itself, after a pause of its own. The plan therefore
//! counts such clients as on their way, and corrects itself by each new count of the nodes' clients.
//!
//! No node counts a client that is on its way. The plan adds those clients to the total, because
//! the average would otherwise fall with each step, and too many clients would move. If a load
//! balancer sends moved clients to full nodes, more clients move than were planned.

use std::cmp::Reverse;

use mainstem_admin_types::mqtt::{MOVED_CLIENTS_MAX, NodeClients};
use serde::Serialize;

/// Nodes are even if they differ by at most their average divided by this number, or by one client.
const TOLERANCE_DIVISOR: usize = 20;
/// A plan gives up early only after more than this number of clients for each node have come back.
const RETURNS_PER_NODE_MIN: usize = 10;
/// A plan gives up if an empty node gets less than its fair share of the moved clients, divided by
/// this number.
const FAIR_SHARE_DIVISOR: usize = 4;

/// One node's part in a rebalance.
#[derive(Debug, Clone, Serialize)]
pub(super) struct NodePlan {
    pub(super) node: i32,
    pub(super) role: &'static str,
    pub(super) clients_before: usize,
    /// The number of clients that must leave if each goes to a node that has too few.
    pub(super) planned: usize,
    pub(super) moved: usize,
    pub(super) clients: usize,
    /// True once every client of the node has connected during the rebalance, so that none may move.
    #[serde(skip)]
    is_exhausted: bool,
}

/// The plan for nodes that share their clients: the brokers, or the gateways.
pub(super) struct GroupPlan {
    pub(super) nodes: Vec<NodePlan>,
    /// The node to which each moved client was referred, in the order of the moves.
    referred: Vec<i32>,
}

impl GroupPlan {
    /// Plans for the gateways or the brokers among `counts`.
    pub(super) fn new(counts: &[NodeClients], of_gateways: bool) -> Self {
        let members = counts.iter().filter(|count| count.gateway == of_gateways);
        let nodes = members.map(|count| NodePlan {
            node: count.node,
            role: if of_gateways { "gateway" } else { "broker" },
            clients_before: count.clients,
            planned: 0,
            moved: 0,
            clients: count.clients,
            is_exhausted: false,
        });
        let mut plan = Self {
            nodes: nodes.collect(),
            referred: Vec::new(),
        };
        let excess = plan.excess();
        for (node, excess) in plan.nodes.iter_mut().zip(excess) {
            node.planned = excess;
        }
        plan
    }

    pub(super) fn sum(&self, of: fn(&NodePlan) -> usize) -> usize {
        self.nodes.iter().map(of).sum()
    }

    /// Returns the number of moved clients that have not connected to one of the nodes again.
    pub(super) fn on_their_way(&self) -> usize {
        let before = self.sum(|node| node.clients_before);
        let missing = before.saturating_sub(self.sum(|node| node.clients));
        missing.min(self.referred.len())
    }

    /// Returns the number of clients that each node has too many. All are 0 if the nodes are even.
    fn excess(&self) -> Vec<usize> {
        let count = self.nodes.len();
        let mut excess = vec![0; count];
        let clients = |index: usize| self.nodes[index].clients;
        let mut fullest_first: Vec<_> = (0..count).collect();
        fullest_first.sort_by_key(|index| Reverse(clients(*index)));
        let [fullest, .., emptiest] = fullest_first[..] else {
            return excess;
        };
        let total = self.sum(|node| node.clients) + self.on_their_way();
        let average = total / count;
        if clients(fullest) - clients(emptiest) > (average / TOLERANCE_DIVISOR).max(1) {
            for (rank, index) in fullest_first.into_iter().enumerate() {
                // The fullest nodes keep the remainder of the division.
                let keeps_one_more = rank < total % count;
                let share = if keeps_one_more { average + 1 } else { average };
                excess[index] = clients(index).saturating_sub(share);
            }
        }
        excess
    }

    /// Returns the number of clients that would still have to move.
    pub(super) fn left(&self) -> usize {
        self.excess().into_iter().sum()
    }

    /// Returns whether enough moved clients are back to tell that they avoid the emptier nodes.
    pub(super) fn is_futile(&self) -> bool {
        let arrived =
            |node: &NodePlan| (node.clients + node.moved).saturating_sub(node.clients_before);
        let sources = self.nodes.iter().filter(|node| node.planned > 0);
        let returned: usize = sources.map(arrived).sum();
        let gained = self.sum(arrived) - returned;
        let count = self.nodes.len();
        returned.min(self.referred.len()) > RETURNS_PER_NODE_MIN * count
            && gained * count * FAIR_SHARE_DIVISOR < returned
    }

    /// Returns the node that disconnects clients next, with the node to which each is referred.
    /// Returns `None` if no client is to move at present.
    pub(super) fn next_move(&self) -> Option<(i32, Vec<i32>)> {
        let (source, excess) = self
            .nodes
            .iter()
            .zip(self.excess())
            .filter(|(node, excess)| *excess > 0 && !node.is_exhausted)
            .max_by_key(|(_, excess)| *excess)?;
        if self.is_futile() {
            return None;
        }

        let latest = &self.referred[self.referred.len() - self.on_their_way()..];
        let mut expected = Vec::new();
        for node in self.nodes.iter().filter(|node| node.node != source.node) {
            let coming = latest.iter().filter(|to| **to == node.node).count();
            expected.push((node.clients + coming, node.node));
        }

        let mut to = Vec::new();
        for _ in 0..excess.min(MOVED_CLIENTS_MAX) {
            let (clients, emptiest) = expected.iter_mut().min()?;
            *clients += 1;
            to.push(*emptiest);
        }
        Some((source.node, to))
    }

    /// Records that node `from` has disconnected a client for each entry of `to`.
    pub(super) fn note_move(&mut self, from: i32, to: &[i32]) {
        if let Some(node) = self.nodes.iter_mut().find(|node| node.node == from) {
            node.moved += to.len();
            node.is_exhausted = to.is_empty();
            self.referred.extend(to);
        }
    }

    /// Records a new count of clients. Fails with the id of a node that the count lacks.
    pub(super) fn note_counts(&mut self, counts: &[NodeClients]) -> Result<(), i32> {
        for node in &mut self.nodes {
            let count = counts.iter().find(|count| count.node == node.node);
            node.clients = count.ok_or(node.node)?.clients;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    /// The number of clients that a node of the model disconnects in a step.
    const STEP: usize = 50;

    fn counts(clients: &[usize]) -> Vec<NodeClients> {
        let count = |(node, clients): (i32, &usize)| NodeClients {
            node,
            gateway: false,
            clients: *clients,
        };
        (0..).zip(clients).map(count).collect()
    }

    /// Runs a plan to its end. A client reconnects `delay` steps after its move, to the node that
    /// `choose` returns for its former node and its Server Reference.
    fn run(before: &[usize], delay: usize, mut choose: impl FnMut(i32, i32) -> i32) -> GroupPlan {
        let mut plan = GroupPlan::new(&counts(before), false);
        let mut clients = before.to_vec();
        let mut unmoved = before.to_vec();
        let mut away = VecDeque::from(vec![Vec::new(); delay]);
        while plan.next_move().is_some() || plan.on_their_way() > 0 {
            let mut leaving = Vec::new();
            if let Some((from, mut to)) = plan.next_move() {
                to.truncate(STEP.min(unmoved[from as usize]));
                unmoved[from as usize] -= to.len();
                clients[from as usize] -= to.len();
                plan.note_move(from, &to);
                leaving.extend(to.iter().map(|to| choose(from, *to)));
            }
            away.push_back(leaving);
            for node in away.pop_front().unwrap() {
                clients[node as usize] += 1;
            }
            plan.note_counts(&counts(&clients)).unwrap();
        }
        plan
    }

    fn column(plan: &GroupPlan, of: fn(&NodePlan) -> usize) -> Vec<usize> {
        plan.nodes.iter().map(of).collect()
    }

    #[test]
    fn just_enough_clients_are_planned() {
        let planned =
            |before: &[usize]| column(&GroupPlan::new(&counts(before), false), |node| node.planned);
        assert_eq!(planned(&[75, 75, 0]), [25, 25, 0]);
        assert_eq!(planned(&[4, 4, 2]), [0, 1, 0]);
        assert_eq!(planned(&[1, 0, 0]), [0, 0, 0]);
        assert_eq!(planned(&[1020, 1000, 980]), [0, 0, 0]);
        assert_eq!(planned(&[9]), [0]);
        assert_eq!(GroupPlan::new(&counts(&[9, 0]), true).next_move(), None);
    }

    #[test]
    fn slow_clients_do_not_make_more_clients_move() {
        for delay in [0, 3, 100] {
            let plan = run(&[900, 600, 100, 0], delay, |_, reference| reference);
            assert_eq!(column(&plan, |node| node.moved), [500, 200, 0, 0]);
            assert_eq!(column(&plan, |node| node.clients), [400; 4]);
        }
    }

    #[test]
    fn a_round_robin_over_many_nodes_is_not_taken_for_returning_clients() {
        let mut turns = (0..10).cycle();
        let mut before = [1000; 10];
        before[9] = 0;
        let plan = run(&before, 2, |_, _| turns.next().unwrap());
        assert!(!plan.is_futile());
        assert!(plan.nodes[9].clients > 800, "{:?}", plan.nodes);
    }

    #[test]
    fn returning_clients_end_the_plan_early() {
        let plan = run(&[30_000, 0, 0], 2, |from, _| from);
        assert!(plan.is_futile());
        assert_eq!(plan.sum(|node| node.moved), 3 * STEP);
        let few = run(&[9, 0, 0], 0, |from, _| from);
        assert_eq!((few.sum(|node| node.moved), few.left()), (9, 6));
    }
}
