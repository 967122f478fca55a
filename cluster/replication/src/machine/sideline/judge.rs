//! The controller's judgement of which nodes to sideline, and of when they return.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::{Broker, Image, Sideline};
use mainstem_record::{BrokerId, Member};

use super::{
    choice::{Cut, Situation, cut_from},
    full_lines::FullLines,
    serves_clients, slow_disk,
};
use crate::{
    machine::quarantine::Quarantine,
    wire::{LineRates, Report},
};

/// The time for which a disk must compare as slow before its node is sidelined. The first comparison
/// takes about as long again.
const SLOW_FOR: Duration = Duration::from_secs(2);
/// The time for which a cut that has ended still hints at the node that causes the next one.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// The controller's view of the metadata quorum.
pub(crate) struct Quorum<'a> {
    pub(crate) controller: BrokerId,
    pub(crate) voters: &'a dyn Fn() -> BTreeSet<BrokerId>,
}

/// A change of whether, or why, a node is sidelined.
type Change = (Member, Option<Sideline>);

/// One controller's observations of all nodes.
pub(crate) struct Judge {
    patience: Duration,
    nodes: BTreeMap<Member, Observed>,
    /// The reported cuts, each with the time from which the judge acts on it.
    cuts: BTreeMap<Cut, Duration>,
    /// The cuts of the recent past, each with the time at which it was last reported.
    recent: BTreeMap<Cut, Duration>,
    full_lines: FullLines,
}

struct Observed {
    /// The time of the last heartbeat or report.
    heard: Duration,
    /// The time since which the node has been heard without a gap.
    heard_since: Duration,
    /// The last report, with the time of its arrival.
    report: Option<(Report, Duration)>,
    slow_since: Option<Duration>,
    /// `None` until the first sample.
    quarantine: Option<Quarantine>,
}

// === impl Judge ===

impl Judge {
    /// Creates a judge that has heard no node. [`super::patience`] gives the argument.
    pub(crate) fn new(patience: Duration) -> Self {
        Self {
            patience,
            nodes: BTreeMap::new(),
            cuts: BTreeMap::new(),
            recent: BTreeMap::new(),
            full_lines: FullLines::new(patience),
        }
    }

    /// Records that a node runs.
    pub(crate) fn hear(&mut self, member: Member, now: Duration) {
        self.observed(member, now);
    }

    pub(crate) fn take_report(&mut self, report: Report, now: Duration) {
        let node = self.observed(report.member, now);
        node.report = Some((report, now));
    }

    pub(crate) fn take_rates(&mut self, from: BrokerId, rates: LineRates, now: Duration) {
        self.full_lines.take_rates(from, rates, now);
    }

    fn observed(&mut self, member: Member, now: Duration) -> &mut Observed {
        let node = self.nodes.entry(member).or_insert(Observed {
            heard: now,
            heard_since: now,
            report: None,
            slow_since: None,
            quarantine: None,
        });
        if now >= node.heard + self.patience {
            node.heard_since = now;
        }
        node.heard = now;
        node
    }

    /// Judges the nodes, and returns the changes to commit. Must be called every
    /// [`SAMPLE_INTERVAL`](crate::machine::disk::SAMPLE_INTERVAL).
    pub(crate) fn sample(
        &mut self,
        image: &Image,
        quorum: &Quorum<'_>,
        now: Duration,
    ) -> Vec<Change> {
        self.forget_ended_runs(image);

        for node in self.nodes.values_mut() {
            node.report.take_if(|(_, at)| now >= *at + self.patience);
        }
        let running = self
            .nodes
            .iter()
            .filter(|(_, node)| now < node.heard + self.patience)
            .map(|(member, _)| member.broker)
            .collect();
        self.update_cuts(image, quorum.controller, &running, now);

        let recent = self.recent.keys().chain(self.full_lines.suspects(now));
        let situation = Situation {
            image,
            quorum,
            running: &running,
            reported: &self.cuts.keys().copied().collect(),
            recent: &recent.copied().collect(),
        };
        let slow = self.update_slow_disks(image, now);
        let wanted = self.wanted(&situation, &slow, now);
        let mut out = self.update_quarantines(&situation, &wanted, &slow);

        // A new controller does not know yet which of the fenced brokers run.
        let own = image
            .member(quorum.controller)
            .and_then(|member| self.nodes.get(&member));
        let knows_all = own.is_some_and(|own| now >= own.heard_since + self.patience);
        if knows_all && !out.is_empty() && !situation.can_spare(&out) {
            out.retain(|id| wanted.contains_key(id));
        }

        // Nodes return first, so that the old and the new choice are never out of service together.
        let returning: Vec<Change> = running
            .difference(&out)
            .filter(|id| image.sidelined(**id).is_some())
            .filter_map(|id| Some((image.member(*id)?, None)))
            .collect();
        if !returning.is_empty() {
            return returning;
        }

        let news = wanted.into_iter().filter(|(id, reason)| {
            // The times of a slow disk differ in each report, so the first ones stay.
            let known = image.sidelined(*id);
            known.is_none_or(|known| known != reason && (known.is_cut() || reason.is_cut()))
        });
        news.filter_map(|(id, reason)| Some((image.member(id)?, Some(reason))))
            .collect()
    }

    /// Forgets the incarnations that are not current, and the delays on their lines. Each start
    /// delays some probes, so quick restarts would add up to a full line.
    fn forget_ended_runs(&mut self, image: &Image) {
        let is_over = |member: &Member, _: &mut Observed| !image.is_current(*member);
        for (member, node) in self.nodes.extract_if(.., is_over) {
            // A late message of an ended run says nothing about the lines of the next one.
            let was_judged = node.quarantine.is_some();
            if was_judged {
                self.full_lines.forget(member.broker);
            }
        }
    }

    /// Updates the cuts between running nodes that need each other. A cut must last before it
    /// counts, because a node that has just stopped looks the same until it is found to be silent.
    fn update_cuts(
        &mut self,
        image: &Image,
        controller: BrokerId,
        running: &BTreeSet<BrokerId>,
        now: Duration,
    ) {
        let heard_since = |id: BrokerId| {
            if !running.contains(&id) {
                return None;
            }
            let node = image.brokers.get(&id)?;
            let observed = self.nodes.get(&image.member(id)?)?;
            (serves_clients(node) || id == controller).then_some(observed.heard_since)
        };

        let mut cuts = BTreeMap::new();
        for report in self.nodes.values().filter_map(Observed::report) {
            let one = report.member.broker;
            for other in report.stuck.iter().copied().filter(|other| *other != one) {
                let Some((since, other_since)) = heard_since(one).zip(heard_since(other)) else {
                    continue;
                };
                // The connections of a node that returns come back one by one.
                let reconnected = since.max(other_since) + self.patience * 4 / 3;
                let due = now.max(reconnected) + self.patience * 2 / 3;
                let cut = [one.min(other), one.max(other)];
                cuts.insert(cut, self.cuts.get(&cut).copied().unwrap_or(due));
            }
        }

        let reports = self.nodes.values().filter_map(Observed::report);
        let full_lines = self
            .full_lines
            .sample(image, controller, running, reports, now);
        cuts.extend(full_lines.into_iter().map(|line| (line, now)));

        self.recent.retain(|_, at| now < *at + REMEMBERED_FOR);
        self.recent.extend(cuts.keys().map(|cut| (*cut, now)));
        self.cuts = cuts;
    }

    /// Returns the brokers whose disks are slow in the latest reports, each with the evidence.
    fn update_slow_disks(&mut self, image: &Image, now: Duration) -> BTreeMap<Member, Sideline> {
        let report_of = |broker: &Broker| self.nodes.get(&image.member(broker.id)?)?.report();
        let reports = self.nodes.values().filter_map(Observed::report);
        let slow: BTreeMap<Member, Sideline> = reports
            .filter_map(|report| Some((report.member, slow_disk(image, report, report_of)?)))
            .collect();
        for (member, node) in &mut self.nodes {
            let since = node.slow_since.unwrap_or(now);
            node.slow_since = slow.contains_key(member).then_some(since);
        }
        slow
    }

    /// Returns the nodes that the lasting symptoms call for, as far as the cluster can spare them.
    fn wanted(
        &self,
        situation: &Situation<'_>,
        slow: &BTreeMap<Member, Sideline>,
        now: Duration,
    ) -> BTreeMap<BrokerId, Sideline> {
        let lasting: Vec<Cut> = self
            .cuts
            .iter()
            .filter(|(_, due)| now >= **due)
            .map(|(cut, _)| *cut)
            .collect();

        let has_lasted = |member: &Member| {
            let since = self.nodes.get(member).and_then(|node| node.slow_since);
            since.is_some_and(|since| now >= since + SLOW_FOR)
        };
        let slow = slow.iter().filter(|(member, _)| has_lasted(member));
        let slow_nodes = slow.clone().map(|(member, _)| member.broker).collect();

        let mut out = situation.explain(&lasting, &slow_nodes);
        let mut wanted = BTreeMap::new();
        for id in &out {
            let peers = cut_from(&lasting, *id);
            wanted.insert(*id, Sideline::Cut { peers });
        }

        for (member, evidence) in slow {
            if !out.insert(member.broker) {
                continue;
            }
            if situation.can_spare(&out) {
                wanted.insert(member.broker, evidence.clone());
            } else {
                out.remove(&member.broker);
            }
        }

        wanted
    }

    /// Returns the nodes that are wanted out of service, or whose quiet time is not over.
    fn update_quarantines(
        &mut self,
        situation: &Situation<'_>,
        wanted: &BTreeMap<BrokerId, Sideline>,
        slow: &BTreeMap<Member, Sideline>,
    ) -> BTreeSet<BrokerId> {
        let is_sidelined = |id: &BrokerId| situation.image.sidelined(*id).is_some();
        let mut out = BTreeSet::new();
        for (member, node) in &mut self.nodes {
            let id = member.broker;
            let is_wanted = wanted.contains_key(&id);
            // A new controller begins the quiet time again.
            let is_unproven = node.quarantine.is_none()
                || !situation.running.contains(&id)
                || slow.contains_key(member)
                || !cut_from(situation.reported, id).iter().all(is_sidelined);
            let has_symptom = is_wanted || (is_sidelined(&id) && is_unproven);
            let lasts = node.quarantine.get_or_insert_default().sample(has_symptom);
            if is_wanted || (is_sidelined(&id) && lasts) {
                out.insert(id);
            }
        }
        out
    }
}

// === impl Observed ===

impl Observed {
    fn report(&self) -> Option<&Report> {
        self.report.as_ref().map(|(report, _)| report)
    }
}
