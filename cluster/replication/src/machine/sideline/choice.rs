//! Chooses the nodes to sideline, so that the remaining ones work with each other.
//!
//! A cut does not show which of its ends is at fault. Of the sets of nodes that have an end of each
//! cut, and that leave enough brokers and voters, these are preferred in turn:
//!
//! 1. A set that does not contain all running ISR and ELR members of any open segment.
//! 2. A set with fewer nodes whose disks are well, and then a smaller set.
//! 3. A set that leaves a gateway.
//! 4. The nodes that are sidelined already.
//! 5. A set that also explains the cuts that do not count yet, and those of the recent past.
//! 6. Gateways rather than brokers, then other nodes rather than the controller, and then higher
//!    ids.

use std::{cmp::Reverse, collections::BTreeSet};

use mainstem_metadata::{Broker, Image};
use mainstem_record::BrokerId;

use super::judge::Quorum;

/// The maximum number of sets of nodes that are compared. The search tries the nodes with the most
/// cuts first, so the first sets are small ones.
const CANDIDATES_MAX: usize = 256;

/// Two nodes between which no work passes, the lower id first.
pub(super) type Cut = [BrokerId; 2];
type Nodes = BTreeSet<BrokerId>;

/// The state of the cluster at one judgement.
pub(super) struct Situation<'a> {
    pub(super) image: &'a Image,
    pub(super) quorum: &'a Quorum<'a>,
    /// The nodes that the controller hears, directly or by way of a peer.
    pub(super) running: &'a Nodes,
    /// All reported cuts, including those that are too young to act on.
    pub(super) reported: &'a BTreeSet<Cut>,
    /// The reported cuts, those of the last minutes, and the lines on which probes are delayed.
    pub(super) recent: &'a BTreeSet<Cut>,
}

// === impl Situation ===

impl Situation<'_> {
    /// Returns the best set of nodes that has an end of each cut. The set is empty if every such
    /// set would leave too few brokers or voters. The brokers in `slow` are unwanted in any case.
    pub(super) fn explain(&self, cuts: &[Cut], slow: &Nodes) -> Nodes {
        if cuts.is_empty() {
            return Nodes::new();
        }
        let mut candidates = Vec::new();
        search(cuts, Nodes::new(), &mut candidates);
        let voters = (self.quorum.voters)();
        let needed = self.brokers_needed();
        candidates.retain(|out| {
            let left = voters.difference(out).filter(|id| self.is_up(**id));
            left.count() > voters.len() / 2 && self.leaves(needed, out)
        });
        let holders = self.holders();
        let best = candidates
            .into_iter()
            .min_by_key(|out| self.cost(&holders, slow, out));
        best.unwrap_or_default()
    }

    /// Returns whether the other brokers can take over from the nodes `out`.
    pub(super) fn can_spare(&self, out: &Nodes) -> bool {
        self.leaves(self.brokers_needed(), out)
    }

    /// Returns the cost of sidelining the nodes `out`, with the weightiest part first.
    fn cost(&self, holders: &BTreeSet<Nodes>, slow: &Nodes, out: &Nodes) -> impl Ord + use<> {
        let image = self.image;
        let strands_records = holders.iter().any(|holders| holders.is_subset(out));
        let mut gateways = image.gateways().filter(|gateway| self.is_up(gateway.id));
        let takes_all_gateways = gateways.all(|gateway| out.contains(&gateway.id));
        let is_well = |id: &&BrokerId| !slow.contains(id) && image.disk_fault(**id).is_none();
        let newcomers = out.iter().filter(|id| image.sidelined(**id).is_none());
        let unexplained = self
            .recent
            .iter()
            .filter(|cut| !cut.iter().any(|id| out.contains(id)));

        (
            strands_records,
            out.iter().filter(is_well).count(),
            out.len(),
            takes_all_gateways,
            newcomers.count(),
            unexplained.count(),
            self.sound().filter(|id| out.contains(id)).count(),
            out.contains(&self.quorum.controller),
            Reverse(out.clone()),
        )
    }

    /// Returns the distinct sets of running brokers that hold all records of some open segment.
    fn holders(&self) -> BTreeSet<Nodes> {
        let open = self
            .image
            .partitions()
            .filter_map(|(.., record)| record.active());
        let holders = open.map(|open| {
            open.isr
                .iter()
                .chain(&open.elr)
                .map(|member| member.broker)
                .filter(|id| self.is_up(*id))
                .collect::<Nodes>()
        });
        holders.filter(|holders| !holders.is_empty()).collect()
    }

    /// Returns the number of brokers that must stay in service. That is two, unless no two brokers
    /// work with each other and some replicated partition can do with one.
    fn brokers_needed(&self) -> usize {
        let has_partner = |one: BrokerId| {
            let mut others = self.sound().filter(|other| *other > one);
            others.any(|other| !self.reported.contains(&[one, other]))
        };
        if self.sound().any(has_partner) {
            return 2;
        }
        self.image.brokers_needed()
    }

    fn leaves(&self, needed: usize, out: &Nodes) -> bool {
        let left = self.sound().filter(|id| !out.contains(id)).count();
        left >= needed || left == self.sound().count()
    }

    /// Returns the brokers that could take over segments.
    fn sound(&self) -> impl Iterator<Item = BrokerId> {
        let is_sound = |broker: &&Broker| broker.can_take_over() && self.is_up(broker.id);
        let sound = self.image.brokers.values().filter(is_sound);
        sound.map(|broker| broker.id)
    }

    /// Returns whether a node runs. One that has lost only the controller is fenced, and still runs.
    fn is_up(&self, id: BrokerId) -> bool {
        let node = self.image.brokers.get(&id);
        node.is_some_and(|node| !node.lost && (!node.fenced || self.running.contains(&id)))
    }
}

/// Collects the sets that extend `out` by an end of each cut. Each set has either the node with the
/// most cuts, or all the nodes that it is cut from.
fn search(cuts: &[Cut], out: Nodes, found: &mut Vec<Nodes>) {
    if found.len() >= CANDIDATES_MAX {
        return;
    }
    let ends: Nodes = cuts.iter().flatten().copied().collect();
    let degree = |id: &BrokerId| cuts.iter().filter(|cut| cut.contains(id)).count();
    let Some(node) = ends.into_iter().max_by_key(degree) else {
        found.push(out);
        return;
    };
    for mut taken in [Nodes::from([node]), cut_from(cuts, node)] {
        let is_open = |cut: &&Cut| !cut.iter().any(|id| taken.contains(id));
        let open: Vec<Cut> = cuts.iter().filter(is_open).copied().collect();
        taken.extend(&out);
        search(&open, taken, found);
    }
}

/// Returns the nodes that `node` is cut from.
pub(super) fn cut_from<'a>(cuts: impl IntoIterator<Item = &'a Cut>, node: BrokerId) -> Nodes {
    let own = cuts.into_iter().filter(|cut| cut.contains(&node));
    own.flatten().copied().filter(|id| *id != node).collect()
}
