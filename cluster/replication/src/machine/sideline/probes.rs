//! The probes of peers and the timed writes that make up one node's report.
//!
//! Time is counted in rounds, so a process that is paused or gets no CPU does not blame its peers.
//!
//! A peer is *stuck* once a probe has failed and several rounds have passed without an answer. It
//! is *delayed* if an answer takes over a round, or if its own probes are missing. Small packets
//! may pass where large ones do not, so some probes are large: one from time to time, each one
//! after a failure, and the next ones to both ends of a line that a report newly calls delayed.
//!
//! A full line loses packets, which stalls one of its connections now and then. So while a line is
//! *busy*, its peer is stuck only once several probes in a row have failed. A line is busy if an
//! answer comes late, or if many bytes arrive from the peer while its answer is overdue.
//!
//! A broker times a synced write of one page when its disk's real work is slow to return. If that
//! write is slow too, it and the other brokers time one in each round. An idle disk is not written
//! for this otherwise.

use std::{collections::BTreeMap, time::Duration};

use mainstem_metadata::{Broker, Image, Sideline};
use mainstem_record::{BrokerId, Incarnation, Member};

use super::slow_disk;
use crate::wire::{ProbeAnswer, Report};

/// The time between two rounds.
pub(crate) const ROUND: Duration = Duration::from_secs(1);
/// The number of rounds between two large probes of a peer that answers. Small probes suffice in
/// between, because a lost packet of real work holds up everything behind it on the connection.
const LARGE_EVERY: u32 = 30;
/// The bytes that arrive in a round from which a line is busy. That is more than large probes bring.
const BUSY_BYTES: u64 = 32 << 10;
/// The number of prompt answers in a row after which a line is no longer busy.
const BUSY_ANSWERS: u32 = 10;
/// The time of a synced write from which a disk is slow enough to hurt.
const SLOW_SYNC_MS: u32 = 200;
/// The number of rounds for which a sluggish disk stays suspected, unless it proves to be fast.
const SUSPECTED_FOR: u32 = 10;

/// The result of one probe.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The peer has answered. A busy node says nothing about itself.
    Answered(Option<ProbeAnswer>),
    /// The peer answers, but neither serves nor sends probes. Such a node is still opening its
    /// partitions.
    NotProbing,
    Failed,
}

/// One node's observations.
#[derive(Debug)]
pub(crate) struct Probes {
    me: Member,
    is_gateway: bool,
    /// The number of rounds without an answer after which a peer whose probe has failed is stuck.
    patience: u32,
    peers: BTreeMap<BrokerId, Peer>,
    /// The other nodes' recent reports, each with its age in rounds.
    reports: BTreeMap<BrokerId, (Report, u32)>,
    /// The number of rounds for which this node's disk stays suspected.
    suspected: u32,
    /// The number of rounds that the timed write in flight has lasted.
    timing: Option<u32>,
    sync_ms: Option<u32>,
}

#[derive(Debug, Default)]
struct Peer {
    incarnation: Option<Incarnation>,
    /// True for a gateway. There may be many, so one is probed only while its own probes are missing.
    is_gateway: bool,
    is_in_flight: bool,
    /// The number of probes that have failed since the last answer. Only a large probe ends a run of
    /// failures.
    failures: u32,
    /// The number of prompt answers that must still come before the line is no longer busy.
    busy_for: u32,
    /// The total bytes that had arrived from the peer when this round began.
    received: u64,
    /// True if the last outcome was [`Outcome::NotProbing`].
    is_not_probing: bool,
    /// True if the last answer came late.
    was_late: bool,
    /// The number of rounds since the last answer, or since the last probe from a gateway.
    silent: u32,
    /// The number of rounds until the next large probe.
    until_large: u32,
    answer: Option<ProbeAnswer>,
}

// === impl Peer ===

impl Peer {
    /// Returns whether the next answer is overdue, which by default it is after one round.
    fn is_late(&self, patience: u32) -> bool {
        self.silent > patience / 3
    }

    fn has_failed(&self) -> bool {
        self.failures > 0
    }

    fn is_stuck(&self, patience: u32) -> bool {
        let failures_min = if self.busy_for > 0 { 2 * patience } else { 1 };
        self.failures >= failures_min && self.silent >= patience
    }

    /// Takes the total bytes that have arrived from the peer.
    fn take_received(&mut self, total: u64, patience: u32) {
        let arrived = total.saturating_sub(self.received);
        self.received = total;
        if arrived >= BUSY_BYTES && self.is_late(patience) {
            self.busy_for = BUSY_ANSWERS;
        }
    }

    fn take_answer(&mut self, patience: u32) {
        self.was_late = self.is_late(patience);
        if !self.was_late {
            self.busy_for = self.busy_for.saturating_sub(1);
        } else if !self.has_failed() {
            self.busy_for = BUSY_ANSWERS;
        }

        self.failures = 0;
        self.silent = 0;
    }
}

// === impl Probes ===

impl Probes {
    pub(crate) fn new(me: Member, patience: Duration) -> Self {
        let rounds = patience.as_millis().div_ceil(ROUND.as_millis());
        Self {
            me,
            is_gateway: false,
            patience: u32::try_from(rounds).unwrap_or(u32::MAX),
            peers: BTreeMap::new(),
            reports: BTreeMap::new(),
            suspected: 0,
            timing: None,
            sync_ms: None,
        }
    }

    /// Begins the next round. `is_sluggish` says whether the disk's real work is slow to return, and
    /// `received` has the total bytes that have arrived from each peer.
    pub(crate) fn begin_round(
        &mut self,
        image: &Image,
        is_sluggish: bool,
        received: &BTreeMap<BrokerId, u64>,
    ) {
        let mut before = std::mem::take(&mut self.peers);
        self.is_gateway = image.gateway(self.me.broker).is_some();
        let is_peer = |node: &&Broker| {
            let is_useless = node.lost || (node.roles.gateway && (self.is_gateway || node.fenced));
            node.id != self.me.broker && !is_useless
        };
        for node in image.brokers.values().filter(is_peer) {
            let mut peer = before.remove(&node.id).unwrap_or_default();
            peer.is_gateway = node.roles.gateway;
            if peer.incarnation.replace(node.incarnation) != Some(node.incarnation) {
                peer.silent = 0;
            }
            peer.silent = peer.silent.saturating_add(1);
            peer.until_large = peer.until_large.saturating_sub(1);
            if peer.silent >= self.patience {
                peer.answer = None;
            }

            let total = received.get(&node.id).copied().unwrap_or(0);
            peer.take_received(total, self.patience);
            self.peers.insert(node.id, peer);
        }

        self.reports.retain(|_, (_, age)| {
            *age += 1;
            *age <= self.patience
        });

        // A sidelined node has no real work, so only timed writes show when its disk has recovered.
        let own = image.sidelined(self.me.broker);
        self.suspected = if is_sluggish || own.is_some_and(|reason| !reason.is_cut()) {
            SUSPECTED_FOR
        } else {
            self.suspected.saturating_sub(1)
        };

        if let Some(rounds) = &mut self.timing {
            *rounds += 1;
            let waited = (ROUND * *rounds).as_millis();
            self.sync_ms = self.sync_ms.max(u32::try_from(waited).ok());
        }
    }

    /// Returns the peers to probe now, each with whether the probe is to be large. Between two
    /// rounds, only the peers that have failed are probed again.
    pub(crate) fn start_probes(&mut self, is_round: bool) -> Vec<(BrokerId, bool)> {
        let mut due = Vec::new();
        for (id, peer) in &mut self.peers {
            let is_due = is_round && (!peer.is_gateway || peer.silent >= self.patience);
            if peer.is_in_flight || !(is_due || peer.has_failed()) {
                continue;
            }
            let is_large = peer.has_failed() || peer.until_large == 0;
            if is_large {
                peer.until_large = LARGE_EVERY;
            }
            peer.is_in_flight = true;
            due.push((*id, is_large));
        }
        due
    }

    pub(crate) fn end_probe(&mut self, id: BrokerId, outcome: Outcome) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        peer.is_in_flight = false;
        if matches!(outcome, Outcome::Failed) {
            peer.failures = peer.failures.saturating_add(1);
        } else {
            peer.take_answer(self.patience);
        }

        peer.is_not_probing = matches!(outcome, Outcome::NotProbing);
        peer.answer = match outcome {
            Outcome::Answered(answer) => answer,
            Outcome::NotProbing | Outcome::Failed => None,
        };
    }

    /// Returns whether to time a write now, because this disk is suspected or a peer's is slow.
    pub(crate) fn start_timing(&mut self) -> bool {
        if self.timing.is_some() {
            return false;
        }
        if self.suspected > 0 || self.reports.values().any(|(report, _)| report.is_slow) {
            self.timing = Some(0);
        } else {
            self.sync_ms = None;
        }
        self.timing.is_some()
    }

    /// Records the time that a synced write took. `None` if the write has failed.
    pub(crate) fn end_timing(&mut self, took: Option<Duration>) {
        self.timing = None;
        self.sync_ms = took.map(|took| u32::try_from(took.as_millis()).unwrap_or(u32::MAX));
        if self.sync_ms.is_some_and(|sync_ms| sync_ms < SLOW_SYNC_MS) {
            self.suspected = 0;
        }
    }

    /// Records the report that came with another node's probe.
    pub(crate) fn take_report(&mut self, report: Report) {
        let id = report.member.broker;
        if let Some(gateway) = self.peers.get_mut(&id).filter(|peer| peer.is_gateway) {
            gateway.silent = 0;
        }
        // A wrong MTU stops one connection at a time. The other paths to both of its ends must be
        // tried before the controller blames an end.
        let known = self.reports.get(&id).map(|(known, _)| &known.delayed);
        let is_new = |other: &&BrokerId| known.is_none_or(|known| !known.contains(other));
        for other in report.delayed.iter().filter(is_new) {
            for end in [id, *other] {
                self.peers
                    .entry(end)
                    .and_modify(|peer| peer.until_large = 0);
            }
        }
        self.reports.insert(id, (report, 0));
    }

    /// Returns this node's report.
    pub(crate) fn report(&self) -> Report {
        let peers = self.peers.keys().copied();
        Report {
            member: self.me,
            stuck: peers.clone().filter(|id| self.is_stuck(*id)).collect(),
            is_slow: self.suspected > 0 && self.sync_ms >= Some(SLOW_SYNC_MS),
            sync_ms: self.sync_ms,
            delayed: peers.filter(|id| self.is_delayed(*id)).collect(),
        }
    }

    /// Returns the last round's reports of the nodes that cannot reach `controller`.
    pub(crate) fn reports_to_relay(&self, controller: BrokerId) -> impl Iterator<Item = &Report> {
        self.reports
            .values()
            .filter(|(_, age)| *age <= 1)
            .map(|(report, _)| report)
            .filter(move |report| report.stuck.contains(&controller))
    }

    /// Returns whether no work passes between this node and a peer.
    pub(super) fn is_stuck(&self, id: BrokerId) -> bool {
        let peer = self.peers.get(&id);
        peer.is_some_and(|peer| peer.is_stuck(self.patience))
    }

    /// Each node probes on the connection that it has dialled, so missing reports show a queue in the
    /// other connection.
    fn is_delayed(&self, id: BrokerId) -> bool {
        let is_late = |peer: &Peer| peer.was_late || peer.is_late(self.patience);
        let misses_reports = |peer: &Peer| !peer.is_not_probing && !self.reports.contains_key(&id);
        let peer = self.peers.get(&id).filter(|peer| !peer.is_gateway);
        !self.is_gateway
            && !self.is_stuck(id)
            && peer.is_some_and(|peer| is_late(peer) || misses_reports(peer))
    }

    pub(super) fn patience(&self) -> u32 {
        self.patience
    }

    /// Returns whether this node and `id` probe each other in every round.
    pub(super) fn has_line_to(&self, id: BrokerId) -> bool {
        !self.is_gateway && self.peers.get(&id).is_some_and(|peer| !peer.is_gateway)
    }

    /// Counts for each node the delays on its lines, in this node's report and in those of its peers.
    pub(super) fn delays_by_node(&self) -> BTreeMap<BrokerId, usize> {
        let own = self.report();
        let others = self.reports.values().map(|(report, _)| report);
        let mut counts = BTreeMap::new();
        for report in others.chain([&own]) {
            for other in &report.delayed {
                for end in [report.member.broker, *other] {
                    *counts.entry(end).or_default() += 1;
                }
            }
        }
        counts
    }

    /// Returns the peer with the fewest `delays` among those that answer promptly. Of equal peers,
    /// each node takes the one after itself, so that not all nodes take the same.
    pub(super) fn least_delayed(&self, delays: &BTreeMap<BrokerId, usize>) -> Option<BrokerId> {
        let peers = self.peers.iter().filter(|(_, peer)| !peer.has_failed());
        let prompt = peers
            .map(|(id, _)| *id)
            .filter(|id| self.has_line_to(*id) && !self.is_delayed(*id));
        prompt.min_by_key(|id| (delays.get(id), *id < self.me.broker))
    }

    /// Returns the peers' recent answers.
    pub(super) fn answers(&self) -> impl Iterator<Item = (BrokerId, &ProbeAnswer)> {
        self.peers
            .iter()
            .filter_map(|(id, peer)| Some((*id, peer.answer.as_ref()?)))
    }

    /// Returns the evidence that this node's disk is slow, if it is.
    pub(super) fn slow_disk(&self, image: &Image) -> Option<Sideline> {
        slow_disk(image, &self.report(), |peer| {
            self.reports.get(&peer.id).map(|(report, _)| report)
        })
    }
}
