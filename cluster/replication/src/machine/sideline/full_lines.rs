//! A line that is too thin for a broker's work fails no probe, because deadlines count from the last
//! progress. But everything on that line waits for seconds, and so do the broker's clients. This
//! module finds such lines, which then count as cuts.
//!
//! One large read also fills a line, and ends by itself. So a line counts only if it costs a
//! replica its place in the ISR, or if a second line of the same broker is full too.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_metadata::Image;
use mainstem_record::BrokerId;

use super::{ROUND, choice::Cut};
use crate::{machine::disk::SAMPLE_INTERVAL, wire::Report};

/// The time for which lasting delays are remembered. A full line counts for so long after its last
/// delay, because sidelining empties the line without making it any wider.
const REMEMBERED_FOR: Duration = Duration::from_secs(30);

/// The pairs of running brokers between which probes were recently delayed.
pub(super) struct FullLines {
    patience: Duration,
    lines: BTreeMap<Cut, Delays>,
}

/// The latest run of delays on one line.
#[derive(Default)]
struct Delays {
    /// The length of the run. A time in which the line is stuck neither counts nor ends the run.
    lasted: Duration,
    /// True once a run has lasted for the patience. A shorter one is forgotten when it ends.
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
        }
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
        let is_running_broker = |id: &BrokerId| {
            let node = image.brokers.get(id).filter(|_| running.contains(id));
            node.is_some_and(|node| node.roles.broker && super::serves_clients(node))
        };
        self.lines.retain(|line, delays| {
            let is_recent = delays.is_remembered && now < delays.last_at + REMEMBERED_FOR;
            (is_recent || delays.goes_on(now)) && line.iter().all(is_running_broker)
        });
        // A controller behind full lines hears late of the other lines. So it is blamed only once
        // a peer has found no other delay.
        let may_blame =
            |id: BrokerId| id != controller || reports.clone().any(|report| report.delayed == [id]);
        if self.is_one_broker_overloaded(image, may_blame, now) {
            for delays in self.lines.values_mut() {
                delays.is_full = true;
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
            }
            if !stuck.contains(line) {
                delays.lasted += SAMPLE_INTERVAL;
            }
            delays.is_remembered |= delays.lasted >= self.patience;
            delays.last_at = now;
        }
    }

    /// Returns whether all delays involve one broker, and have lasted long enough to hurt.
    fn is_one_broker_overloaded(
        &self,
        image: &Image,
        may_blame: impl Fn(BrokerId) -> bool,
        now: Duration,
    ) -> bool {
        let lasting = self
            .lines
            .iter()
            .filter(|(_, delays)| delays.goes_on(now) && delays.lasted >= 2 * self.patience);
        let mut lasting = lasting.map(|(line, _)| *line);
        let Some(first) = lasting.next() else {
            return false;
        };
        let explains_all =
            |id: &BrokerId| may_blame(*id) && self.lines.keys().all(|line| line.contains(id));
        first.iter().any(explains_all) && (lasting.next().is_some() || lags_across(image, first))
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
