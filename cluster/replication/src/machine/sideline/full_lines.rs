//! A line that is too thin for a broker's work fails no probe, because deadlines count from the last
//! progress. But everything on that line waits for seconds, and so do the broker's clients. This
//! module finds such lines, which then count as cuts.
//!
//! One large read also fills a line, and ends by itself. So a line counts only if it costs a
//! replica its place in the ISR, or if a second line of the same broker is full too. And a
//! producer can fill any line, so the full lines must also move far less than the other lines can.
//!
//! Delays alone blame nobody. Neither do they if a line between other brokers was delayed meanwhile,
//! as when all nodes are short of CPU. And they must outlast the trial, which may have been made just
//! after all lines have recovered.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::Image;
use mainstem_record::BrokerId;

use super::{ROUND, choice::Cut};
use crate::{
    machine::disk::SAMPLE_INTERVAL,
    wire::{LineRates, Report},
};

/// The time for which lasting delays are remembered. A full line counts for so long after its last
/// delay, because sidelining empties the line without making it any wider.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);
/// The factor by which thin lines together move less than another line can. A trial can find twice a
/// line's lasting rate, because traffic shapers allow bursts.
const THIN_FACTOR: u64 = 4;

/// The pairs of running brokers between which probes were recently delayed.
pub(super) struct FullLines {
    patience: Duration,
    lines: BTreeMap<Cut, Delays>,
    /// The recent rates of each node's lines, with the time of their arrival.
    rates: BTreeMap<BrokerId, (LineRates, Duration)>,
}

/// The latest run of delays on one line.
#[derive(Default)]
struct Delays {
    /// The length of the run. A time in which the line is stuck neither counts nor ends the run.
    lasted: Duration,
    /// The part of the run in which one broker's thin lines have explained all delays.
    thin_for: Duration,
    /// True once a run has lasted for the patience.
    is_remembered: bool,
    last_at: Duration,
    is_full: bool,
}

impl Delays {
    /// One prompt probe does not end a run.
    fn goes_on(&self, now: Duration) -> bool {
        now < self.last_at + 2 * ROUND
    }
}

impl FullLines {
    pub(super) fn new(patience: Duration) -> Self {
        Self {
            patience,
            lines: BTreeMap::new(),
            rates: BTreeMap::new(),
        }
    }

    pub(super) fn take_rates(&mut self, from: BrokerId, rates: LineRates, now: Duration) {
        self.rates.insert(from, (rates, now));
    }

    /// Forgets the delays on the lines of `broker`.
    pub(super) fn forget(&mut self, broker: BrokerId) {
        self.lines.retain(|line, _| !line.contains(&broker));
    }

    /// Takes the latest reports, and returns the lines that count as cuts.
    pub(super) fn sample<'a>(
        &mut self,
        image: &Image,
        controller: BrokerId,
        running: &BTreeSet<BrokerId>,
        reports: impl Iterator<Item = &'a Report> + Clone,
        now: Duration,
    ) -> Vec<Cut> {
        self.note_delays(reports.clone(), now);
        self.rates
            .retain(|_, (_, at)| now < *at + 2 * self.patience);

        let is_running_broker = |id: &BrokerId| {
            running.contains(id)
                && image
                    .brokers
                    .get(id)
                    .is_some_and(|node| node.roles.broker && super::serves_clients(node))
        };
        self.lines.retain(|line, delays| {
            let kept_for = if delays.is_remembered {
                REMEMBERED_FOR
            } else {
                2 * self.patience
            };
            now < delays.last_at + kept_for && line.iter().all(is_running_broker)
        });

        // A controller behind full lines hears late of the other lines. So it is blamed only once
        // a peer has found no other delay.
        let may_blame =
            |id: BrokerId| id != controller || reports.clone().any(|report| report.delayed == [id]);
        if self.has_one_thin_broker(may_blame, now) {
            for delays in self.lines.values_mut() {
                if delays.last_at == now {
                    delays.thin_for += SAMPLE_INTERVAL;
                }
            }
            if self.delays_hurt(image, now) {
                for delays in self.lines.values_mut() {
                    delays.is_full = true;
                }
            }
        }

        let full = self.lines.iter().filter(|(_, delays)| delays.is_full);
        full.map(|(line, _)| *line).collect()
    }

    /// Returns the lines on which probes are delayed or stuck now.
    pub(super) fn suspects(&self, now: Duration) -> impl Iterator<Item = &Cut> {
        let current = self
            .lines
            .iter()
            .filter(move |(_, delays)| delays.goes_on(now));
        current.map(|(line, _)| line)
    }

    fn note_delays<'a>(&mut self, reports: impl Iterator<Item = &'a Report>, now: Duration) {
        let mut delayed = BTreeSet::new();
        let mut stuck = BTreeSet::new();
        for report in reports {
            let one = report.member.broker;
            let line_to = |other: &BrokerId| [one.min(*other), one.max(*other)];
            delayed.extend(report.delayed.iter().map(line_to));
            stuck.extend(report.stuck.iter().map(line_to));
        }
        for line in delayed.union(&stuck) {
            let delays = self.lines.entry(*line).or_default();
            if !delays.goes_on(now) {
                delays.lasted = Duration::ZERO;
                delays.thin_for = Duration::ZERO;
            }
            if !stuck.contains(line) {
                delays.lasted += SAMPLE_INTERVAL;
            }
            delays.is_remembered |= delays.lasted >= self.patience;
            delays.last_at = now;
        }
    }

    /// Returns whether all delays involve one broker whose lines are thin.
    fn has_one_thin_broker(&self, may_blame: impl Fn(BrokerId) -> bool, now: Duration) -> bool {
        let Some(first) = self.lines.keys().next() else {
            return false;
        };
        let has_rates = self
            .suspects(now)
            .flatten()
            .all(|id| self.rates.contains_key(id));
        if !has_rates {
            return false;
        }

        first.iter().any(|id| {
            may_blame(*id)
                && self.lines.keys().all(|line| line.contains(id))
                && self.has_thin_lines(*id, now)
        })
    }

    /// Returns whether delays have lasted on several thin lines, or on one across which a replica is
    /// out of sync.
    fn delays_hurt(&self, image: &Image, now: Duration) -> bool {
        let has_lasted = |delays: &Delays| {
            delays.goes_on(now)
                && delays.lasted >= 2 * self.patience
                && delays.thin_for >= self.patience
        };
        let lasting: Vec<Cut> = self
            .lines
            .iter()
            .filter(|(_, delays)| has_lasted(delays))
            .map(|(line, _)| *line)
            .collect();

        match lasting[..] {
            [] => false,
            [line] => lags_across(image, line),
            _ => true,
        }
    }

    /// Compares the bytes that the delayed lines of `broker` move with the median of the trials on
    /// the lines between other nodes. The delayed lines are added up, because they may share an uplink.
    fn has_thin_lines(&self, broker: BrokerId, now: Duration) -> bool {
        let mut moved: u64 = 0;
        let mut trials = Vec::new();
        for (id, (rates, _)) in &self.rates {
            for rate in &rates.received {
                let line = self.lines.get(&[rate.peer.min(*id), rate.peer.max(*id)]);
                if line.is_some_and(|delays| delays.goes_on(now)) {
                    moved = moved.saturating_add(rate.bytes_per_second);
                }
            }
            let tried = rates
                .tried
                .filter(|tried| ![*id, tried.peer].contains(&broker));
            trials.extend(tried.map(|tried| tried.bytes_per_second));
        }
        trials.sort_unstable();
        let median = trials.get(trials.len() / 2);
        median.is_some_and(|median| moved < median / THIN_FACTOR)
    }
}

/// Returns whether one end of `line` leads a users' partition in which the other end is out of sync.
fn lags_across(image: &Image, line: Cut) -> bool {
    let partitions = image.partitions().filter(|(_, topic, _)| !topic.internal);
    let mut open = partitions.filter_map(|(.., record)| record.active());
    open.any(|open| {
        let lags = |id: &BrokerId| {
            open.replicas.contains(id) && open.isr.iter().all(|member| member.broker != *id)
        };
        line.contains(&open.leader) && line.iter().any(lags)
    })
}
