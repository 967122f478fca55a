//! The history of this cluster's clock, as one link has seen it. This module does no I/O.
//!
//! Restarts and steps cut the past into *periods* in which the clock ran evenly. Each has a shift
//! that turns its timestamps into *elapsed time*, on which an age is a plain difference. A restart
//! counts as no time at first. The next contact shows how much more time has passed at the remote,
//! and the periods after the restart move by that.
//!
//! ```text
//!              contact                                      contact
//! elapsed   ------|--[ run 1 ]  off  [ run 2 ]  off  [ run 3 ]--|---->
//!                     certain        uncertain        certain
//! ```
//!
//! Only the sum of the two downtimes is known, so run 2 is uncertain by that sum, unless a time
//! service has set its clock. A pause of the machine leaves no trace of its moment, so it makes all
//! records between two contacts uncertain.
//!
//! Only the remote's uptime is beyond doubt, and only as the least time that has passed. Where a wall
//! clock of either end shows another time and may be the right one, the difference is uncertain.
//!
//! Timestamps repeat when a box boots in the past, so offsets decide the run of an unsent record.

use std::collections::BTreeMap;

use mainstem_env::{ClockStep, Timeline};
use mainstem_mqtt::link::{ClockReading, LocalAge};
use mainstem_record::{Offset, PartitionId};

/// Beyond this many periods, two old ones merge into an uncertain one.
pub(super) const PERIODS_MAX: usize = 16;
/// A clock can move by this much without a recorded step.
const TOLERANCE_MS: i64 = 2000;
/// Two clocks are taken to drift apart by at most one part in this many.
const DRIFT_PARTS: i64 = 10_000;

pub(super) type Ends = BTreeMap<PartitionId, Offset>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ClockHistory {
    /// The periods that have ended, oldest first, each with its last timestamp.
    pub(super) past: Vec<(Period, i64)>,
    pub(super) present: Period,
    /// The wall time up to which the history is known.
    pub(super) seen_ms: i64,
    /// The newest of the cluster's steps that the periods include.
    pub(super) last_step: Option<ClockStep>,
    pub(super) contact: Contact,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Period {
    pub(super) cause: Cause,
    /// The first timestamp.
    pub(super) from_ms: i64,
    /// The elapsed time minus the wall time.
    pub(super) shift_ms: i64,
    /// The most by which `shift_ms` may be wrong.
    pub(super) uncertainty_ms: i64,
    /// The offsets from which no record is of this or an earlier period. A partition that is not
    /// listed has no unsent record of them. `None` if later timestamps are all higher.
    pub(super) ends: Option<Ends>,
}

/// The event that has begun a period.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Cause {
    Restart = 0,
    StepForward = 1,
    Other = 2,
    /// The period stands for any number of runs, whose downtimes are not known: merged ones, or those
    /// that ended before the link's first checkpoint in them.
    Restarts = 3,
}

/// The last comparison with the remote's clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Contact {
    /// The index of the period, where the present one follows the past ones.
    pub(super) period: usize,
    pub(super) elapsed_ms: i64,
    /// `None` before the first contact. The other fields then mark the start of the link.
    pub(super) remote: Option<Sighting>,
}

/// A reading of the remote's clocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Sighting {
    /// A hash of the remote's host and port.
    pub(super) address: u32,
    pub(super) clock: ClockReading,
}

/// The result of comparing the two clocks at a contact.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Findings {
    /// The length of a pause of this machine.
    pub(super) paused_ms: Option<i64>,
    /// The most by which the remote's clock may have been wrong about that time.
    pub(super) doubt_ms: i64,
}

/// The place of a record in the log.
#[derive(Debug, Clone, Copy)]
pub(super) enum Place {
    At(PartitionId, Offset),
    /// The record is below the link's positions, so only its timestamp tells its period.
    Unknown,
    /// The message is made in the present period, and has no record.
    Now,
}

/// The most by which two clocks differ after `elapsed_ms`, if neither has lost time.
pub(super) fn tolerance_ms(elapsed_ms: i64) -> i64 {
    TOLERANCE_MS + elapsed_ms / DRIFT_PARTS
}

/// Returns `difference_ms`, or 0 if two right clocks can differ by that after `elapsed_ms`.
fn beyond_tolerance(difference_ms: i64, elapsed_ms: i64) -> i64 {
    if difference_ms > tolerance_ms(elapsed_ms.max(0)) {
        difference_ms
    } else {
        0
    }
}

// === impl Sighting ===

impl Sighting {
    /// Whether the remote's process has run without a break since `before`.
    pub(super) fn continues(&self, before: Self) -> bool {
        self.address == before.address
            && self.clock.uptime_ms >= before.clock.uptime_ms
            && (self.clock.started_ms() - before.clock.started_ms()).abs() <= TOLERANCE_MS
    }

    /// The time since `before`. The uptime is preferred, because no step moves it.
    fn ms_since(&self, before: Self) -> i64 {
        if self.continues(before) {
            self.clock.uptime_ms - before.clock.uptime_ms
        } else {
            self.clock.wall_ms - before.clock.wall_ms
        }
    }
}

// === impl Cause ===

impl Cause {
    fn is_restart(self) -> bool {
        matches!(self, Self::Restart | Self::Restarts)
    }
}

// === impl Period ===

impl Period {
    fn new(cause: Cause, from_ms: i64, shift_ms: i64) -> Self {
        Self {
            cause,
            from_ms,
            shift_ms,
            uncertainty_ms: 0,
            ends: None,
        }
    }
}

// === impl ClockHistory ===

impl ClockHistory {
    /// Begins the history of a new link with the steps that the cluster knows. `latest_ms` is the
    /// highest timestamp from before the cluster's start.
    pub(super) fn new(time: &Timeline, latest_ms: i64) -> Self {
        let mut history = Self {
            past: Vec::new(),
            present: Period::new(Cause::Other, 0, 0),
            seen_ms: 0,
            last_step: None,
            contact: Contact {
                period: 0,
                elapsed_ms: 0,
                remote: None,
            },
        };
        history.advance(time, Ends::new);

        // A box that has booted in the past will show the timestamps of its stored records again.
        if latest_ms > history.seen_ms {
            history.present.ends = Some(Ends::new());
            let next = Period::new(Cause::Other, history.seen_ms, history.present.shift_ms);
            history.begin(latest_ms, next);
        }

        history.contact = history.contact_now(None);
        history
    }

    /// Begins a run of the cluster, in a process that has started `uptime_ms` ago. With
    /// `has_missed_runs`, one period for the missed runs comes first. The caller then sets the end
    /// offsets with [`Self::end_run_before`].
    pub(super) fn restart(&mut self, time: &Timeline, uptime_ms: i64, has_missed_runs: bool) {
        let steps = time.steps().as_slice();
        let mut started_ms = time.now_ms() - uptime_ms;
        let known_step = std::mem::replace(&mut self.last_step, steps.last().copied());

        // A time service may have set the clock before the link started. `advance` takes that step.
        if let [earlier @ .., step] = steps
            && Some(*step) != known_step
            && step.from_ms < step.to_ms
            && (started_ms..=time.now_ms()).contains(&step.to_ms)
        {
            started_ms -= step.to_ms - step.from_ms;
            self.last_step = earlier.last().copied();
        }

        if has_missed_runs {
            self.present.ends = Some(Ends::new());
            let missed = Period::new(Cause::Restarts, self.seen_ms, self.present.shift_ms);
            self.begin(self.seen_ms, missed);
        }

        self.present.ends = Some(Ends::new());
        let shift_ms = self.elapsed_ms() - started_ms;
        self.begin(
            self.seen_ms,
            Period::new(Cause::Restart, started_ms, shift_ms),
        );
        self.seen_ms = started_ms;
    }

    /// Notes that a partition's records below `end` were stored before a restart. The last restart is
    /// number 0, and the one before it number 1.
    pub(super) fn end_run_before(&mut self, restart: usize, id: PartitionId, end: Offset) {
        let restarts: Vec<_> = self.restarts().collect();
        let Some(index) = restarts.iter().rev().nth(restart) else {
            return;
        };

        if let Some((period, _)) = index.checked_sub(1).and_then(|at| self.past.get_mut(at)) {
            period.ends.get_or_insert_default().insert(id, end);
        }
    }

    /// Notes that a partition's records below `end` precede the link, and so may precede any moment
    /// of this run at which the clock went back.
    pub(super) fn include_older_records(&mut self, id: PartitionId, end: Offset) {
        let run_start = self.restarts().last().unwrap_or(0);
        for (period, _) in self.past.iter_mut().skip(run_start) {
            if let Some(ends) = &mut period.ends {
                ends.entry(id).or_insert(end);
            }
        }
    }

    /// Forgets the ends that no unsent record needs.
    pub(super) fn retain_ends(&mut self, is_needed: impl Fn(PartitionId, Offset) -> bool) {
        for (period, _) in &mut self.past {
            if let Some(ends) = &mut period.ends {
                ends.retain(|id, end| is_needed(*id, *end));
            }
        }
    }

    /// Moves on to the present. `ends` returns the present ends of the link's partitions.
    pub(super) fn advance(&mut self, time: &Timeline, ends: impl Fn() -> Ends) {
        let steps = time.steps().as_slice();
        let known = steps.iter().rposition(|step| Some(*step) == self.last_step);

        for step in &steps[known.map_or(0, |index| index + 1)..] {
            let length_ms = step.to_ms - step.from_ms;
            let cause = if length_ms > 0 {
                Cause::StepForward
            } else {
                self.present.ends = Some(ends());
                Cause::Other
            };
            let shift_ms = self.present.shift_ms - length_ms;
            self.begin(step.from_ms, Period::new(cause, step.to_ms, shift_ms));
            self.last_step = Some(*step);
        }
        self.seen_ms = time.now_ms();
    }

    /// Returns the remote's last reading, and the least time that has passed since.
    pub(super) fn since_contact(&self) -> Option<(Sighting, i64)> {
        let elapsed_ms = self.elapsed_ms() - self.contact.elapsed_ms;
        Some((self.contact.remote?, elapsed_ms))
    }

    /// Places the periods since the last contact by a reading that has just arrived. A reading that
    /// may have waited on the line is not `current`.
    pub(super) fn meet(&mut self, remote: Sighting, is_current: bool) -> Findings {
        let restarts: Vec<_> = self
            .restarts()
            .filter(|index| *index > self.contact.period)
            .collect();
        let Some(before) = self.contact.remote else {
            return self.meet_first(&restarts, remote);
        };

        let own_ms = self.elapsed_ms() - self.contact.elapsed_ms;
        let lost_ms = remote.ms_since(before) - own_ms;
        let mut findings = Findings::default();

        if let Some(&first_restart) = restarts.first() {
            let (correction_ms, doubt_ms) = self.doubt_about(before, remote, first_restart);
            let lost_ms = (lost_ms + correction_ms).max(0);
            self.insert_downtimes(&restarts, lost_ms, doubt_ms);
            self.insert_corrected_pause(before, first_restart, lost_ms);
            findings.doubt_ms = doubt_ms;
        } else if lost_ms > tolerance_ms(own_ms) {
            // A remote that has restarted may have come back with a later time instead.
            if !remote.continues(before) {
                findings.doubt_ms = lost_ms;
            }
            self.insert_pause(lost_ms, findings.doubt_ms);
            findings.paused_ms = Some(lost_ms);
        } else if !is_current && lost_ms < -TOLERANCE_MS / 2 {
            // The reading is behind, and the next one would make that look like a pause.
            return findings;
        }

        self.contact = self.contact_now(Some(remote));
        findings
    }

    /// Takes the link's first reading. If the clocks differ, nothing shows whether one of them has
    /// always been wrong or has lost time. So each record's own timestamp may be the true one.
    fn meet_first(&mut self, restarts: &[usize], remote: Sighting) -> Findings {
        if !restarts.is_empty() {
            // The measure assumes that this cluster's clock was right when the link began.
            let own_ms = self.elapsed_ms() - self.contact.elapsed_ms;
            let lost_ms = remote.clock.wall_ms - self.wall_at_contact_ms() - own_ms;
            self.insert_downtimes(restarts, lost_ms.max(0), lost_ms.abs());
        }

        let behind_ms = remote.clock.wall_ms - self.seen_ms;
        let present_shift_ms = self.present.shift_ms;
        for period in self.periods_mut() {
            let moved_ms = behind_ms + period.shift_ms - present_shift_ms;
            let doubt_ms = beyond_tolerance(moved_ms.abs(), 0);
            period.uncertainty_ms = period.uncertainty_ms.max(doubt_ms);
        }
        self.begin_certain_period();

        self.contact = self.contact_now(Some(remote));
        Findings {
            paused_ms: None,
            doubt_ms: beyond_tolerance(behind_ms.abs(), 0),
        }
    }

    /// Returns the time from a record's timestamp to the present. If several periods can have
    /// produced the timestamp, the uncertainty covers all of them.
    pub(super) fn age_of(&self, place: Place, timestamp_ms: i64) -> LocalAge {
        let (first, last) = self.periods_at(place);
        let candidates = || {
            let past = self.past.iter().map(|(period, to_ms)| (period, *to_ms));
            past.chain([(&self.present, self.seen_ms)])
                .take(last + 1)
                .skip(first)
                .map(move |(period, to_ms)| {
                    let early_ms = period.from_ms.saturating_sub(timestamp_ms);
                    let late_ms = timestamp_ms.saturating_sub(to_ms);
                    (period, early_ms.max(late_ms).max(0))
                })
        };
        let least_distance_ms = candidates().map(|(_, distance_ms)| distance_ms).min();
        let nearest = || {
            candidates()
                .filter(move |(_, distance_ms)| Some(*distance_ms) == least_distance_ms)
                .map(|(period, _)| period)
        };

        // The ends at a step back are taken a moment late, and so include the next period's first
        // records. Any other record below them is of the earlier period.
        let has_just_begun = |period: &&Period| {
            (period.from_ms..period.from_ms + TOLERANCE_MS).contains(&timestamp_ms)
        };
        let chosen = nearest()
            .filter(has_just_begun)
            .last()
            .or_else(|| nearest().next())
            .unwrap_or(&self.present);

        let mut uncertainty_ms = nearest()
            .map(|period| (period.shift_ms - chosen.shift_ms).abs() + period.uncertainty_ms)
            .max()
            .unwrap_or(0);
        // The clock of a run that the history has missed can have shown any time.
        if chosen.cause == Cause::Restarts {
            uncertainty_ms = uncertainty_ms.saturating_add(least_distance_ms.unwrap_or(0));
        }

        LocalAge {
            ms: (self.elapsed_ms() - chosen.shift_ms).saturating_sub(timestamp_ms),
            uncertainty_ms,
        }
    }

    /// Returns the indices of the first and the last period in which a record can have been stored.
    fn periods_at(&self, place: Place) -> (usize, usize) {
        let present = self.past.len();
        let (id, offset) = match place {
            Place::At(id, offset) => (id, offset),
            Place::Unknown => return (0, present),
            Place::Now => return (present, present),
        };

        let mut first = 0;
        for (index, (period, next)) in self.periods().zip(self.periods().skip(1)).enumerate() {
            let Some(ends) = &period.ends else { continue };
            if ends.get(&id).is_none_or(|end| offset >= *end) {
                first = index + 1;
            } else if next.cause.is_restart() {
                return (first, index);
            }
        }
        (first, present)
    }

    /// Moves the runs that begin at the periods `restarts`, so that `lost_ms` lies between them.
    /// That sum may be wrong by `doubt_ms`.
    fn insert_downtimes(&mut self, restarts: &[usize], lost_ms: i64, doubt_ms: i64) {
        let shift_at_contact_ms = self.contact.elapsed_ms - self.wall_at_contact_ms();
        let true_shift_ms = match self.contact.remote {
            Some(before) => self.contact.elapsed_ms - before.clock.wall_ms,
            None => shift_at_contact_ms,
        };

        let mut periods: Vec<_> = self.periods_mut().collect();
        let mut moved_ms = 0;
        for (&start, &end) in restarts.iter().zip(restarts.iter().skip(1)) {
            let run = &mut periods[start..end];
            let shift_ms = run.last().map_or(0, |period| period.shift_ms);

            // A step forward that fits into the downtime has set the clock right.
            let if_right_ms = true_shift_ms - shift_ms;
            let is_set = run.iter().any(|period| period.cause == Cause::StepForward)
                && run.iter().all(|period| period.cause != Cause::Restarts)
                && (moved_ms + TOLERANCE_MS..=lost_ms + TOLERANCE_MS).contains(&if_right_ms);
            let by_own_clock_ms = shift_at_contact_ms - shift_ms;
            let wanted_ms = if is_set { if_right_ms } else { by_own_clock_ms };

            moved_ms = wanted_ms.clamp(moved_ms, lost_ms);
            for period in run {
                period.shift_ms += moved_ms;
                if !is_set {
                    period.uncertainty_ms += moved_ms.max(lost_ms - moved_ms);
                }
            }
        }

        let (earlier, last_run) = periods.split_at_mut(restarts.last().copied().unwrap_or(0));
        for period in earlier {
            period.uncertainty_ms += doubt_ms;
        }
        for period in last_run {
            period.shift_ms += lost_ms;
        }
    }

    /// Judges the remote's measure of the time since `before`, in which this cluster has restarted.
    /// Returns the time to add to it, and the uncertainty of the sum.
    fn doubt_about(&self, before: Sighting, remote: Sighting, first_restart: usize) -> (i64, i64) {
        let measured_ms = remote.ms_since(before);
        let by_own_wall_ms =
            self.seen_ms - (self.contact.elapsed_ms - self.shift_before(first_restart));
        let ahead_ms = self.seen_ms - remote.clock.wall_ms;

        if remote.continues(before) {
            // The remote's machine may have been paused, which either wall clock can show. But if the
            // two agree, this cluster's has only been set right.
            let mut longest_ms = remote.clock.wall_ms - before.clock.wall_ms;
            if ahead_ms.abs() > TOLERANCE_MS {
                longest_ms = longest_ms.max(by_own_wall_ms);
            }
            return (0, beyond_tolerance(longest_ms - measured_ms, measured_ms));
        }

        // A remote that has restarted and fallen behind this cluster has probably lost time itself.
        let ahead_before_ms = self.wall_at_contact_ms() - before.clock.wall_ms;
        let fallen_ms = beyond_tolerance(ahead_ms.min(ahead_ms - ahead_before_ms), measured_ms);

        // Otherwise either end may have come back with another time. A remote that has seen less time
        // than this cluster has run has lost some for certain.
        let own_ms = self.elapsed_ms() - self.contact.elapsed_ms;
        let apart_ms = (by_own_wall_ms - measured_ms - fallen_ms)
            .abs()
            .max(own_ms - measured_ms);
        let doubt_ms = fallen_ms.max(beyond_tolerance(apart_ms, measured_ms));
        (fallen_ms, doubt_ms)
    }

    /// Moves a part of the downtime `lost_ms` into the run of the last contact, if a time service has
    /// made up for a pause there: by a step beyond the error that the clock had at the contact.
    fn insert_corrected_pause(&mut self, before: Sighting, first_restart: usize, lost_ms: i64) {
        let wall_at_contact_ms = self.wall_at_contact_ms();
        let stepped_ms =
            self.contact.elapsed_ms - wall_at_contact_ms - self.shift_before(first_restart);
        let behind_ms = (before.clock.wall_ms - wall_at_contact_ms).max(0);
        let paused_ms = beyond_tolerance((stepped_ms - behind_ms).min(lost_ms), 0);

        let contact = self.contact.period;
        let run = self.periods_mut().enumerate().take(first_restart);
        for (index, period) in run.skip(contact) {
            period.uncertainty_ms += paused_ms;
            if index > contact {
                period.shift_ms += paused_ms;
            }
        }
    }

    /// Inserts a pause at an unknown moment since the last contact. The records of that time are
    /// dated as if they followed the pause. The earlier ones become uncertain by `doubt_ms`.
    fn insert_pause(&mut self, paused_ms: i64, doubt_ms: i64) {
        let index = self.contact.period;
        let split_ms = self.wall_at_contact_ms();
        let period = match self.past.get_mut(index) {
            Some((period, _)) => period,
            None => &mut self.present,
        };
        let before = Period {
            ends: None,
            ..period.clone()
        };
        period.cause = Cause::Other;
        period.from_ms = split_ms;
        self.past.insert(index, (before, split_ms - 1));

        for period in self.periods_mut().take(index + 1) {
            period.uncertainty_ms += doubt_ms;
        }
        for period in self.periods_mut().skip(index + 1) {
            period.shift_ms += paused_ms;
            period.uncertainty_ms += paused_ms;
        }
        self.begin_certain_period();
    }

    /// Keeps the uncertainty of the present period from the records that follow a contact.
    fn begin_certain_period(&mut self) {
        if self.present.uncertainty_ms > 0 {
            let next = Period::new(Cause::Other, self.seen_ms, self.present.shift_ms);
            self.begin(self.seen_ms - 1, next);
        }
    }

    /// Ends the present period with the timestamp `to_ms`, and begins `next`.
    fn begin(&mut self, to_ms: i64, next: Period) {
        let ended = std::mem::replace(&mut self.present, next);
        self.past.push((ended, to_ms));

        while self.past.len() >= PERIODS_MAX {
            // The period of the last contact stays as it is, because the next contact measures from it.
            let index = match self.contact.period {
                period @ (0 | 1) => period + 1,
                _ => 0,
            };
            self.merge_with_next(index);
        }
    }

    /// Merges two past periods into one, whose uncertainty covers both.
    fn merge_with_next(&mut self, index: usize) {
        let (older, older_to_ms) = self.past.remove(index);
        let (merged, to_ms) = &mut self.past[index];

        let apart_ms = (merged.shift_ms - older.shift_ms).abs();
        merged.uncertainty_ms = merged.uncertainty_ms.max(older.uncertainty_ms + apart_ms);
        merged.from_ms = merged.from_ms.min(older.from_ms);
        *to_ms = older_to_ms.max(*to_ms);

        if index < self.contact.period {
            self.contact.period -= 1;
        } else if merged.cause.is_restart() || older.cause == Cause::Restarts {
            merged.cause = Cause::Restarts;
        } else if older.cause == Cause::Restart {
            merged.cause = Cause::Restart;
        }
    }

    fn elapsed_ms(&self) -> i64 {
        self.seen_ms + self.present.shift_ms
    }

    /// The shift of the period that precedes the one at `index`.
    fn shift_before(&self, index: usize) -> i64 {
        let period = self.periods().take(index).last();
        period.unwrap_or(&self.present).shift_ms
    }

    fn wall_at_contact_ms(&self) -> i64 {
        let period = self.periods().nth(self.contact.period);
        self.contact.elapsed_ms - period.unwrap_or(&self.present).shift_ms
    }

    fn contact_now(&self, remote: Option<Sighting>) -> Contact {
        Contact {
            period: self.past.len(),
            elapsed_ms: self.elapsed_ms(),
            remote,
        }
    }

    /// The indices of the periods that begin a run.
    fn restarts(&self) -> impl Iterator<Item = usize> {
        self.periods()
            .enumerate()
            .filter(|(_, period)| period.cause.is_restart())
            .map(|(index, _)| index)
    }

    fn periods(&self) -> impl Iterator<Item = &Period> {
        let past = self.past.iter().map(|(period, _)| period);
        past.chain([&self.present])
    }

    fn periods_mut(&mut self) -> impl Iterator<Item = &mut Period> {
        let past = self.past.iter_mut().map(|(period, _)| period);
        past.chain([&mut self.present])
    }
}

#[cfg(test)]
mod tests;
