use mainstem_env::ClockSteps;
use mainstem_record::{PartitionIndex, TopicId};
use uuid::Uuid;

use super::*;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const T: i64 = 500_000 * HOUR;
const CERTAIN: [i64; 0] = [];
const PARTITION: PartitionId = PartitionId {
    topic: TopicId(Uuid::from_u128(1)),
    index: PartitionIndex(0),
};

/// A box with one partition, and a remote that has started at the true time `remote_started_ms`.
struct Site {
    history: ClockHistory,
    true_ms: i64,
    /// The error of the box's clock.
    ahead_ms: i64,
    steps: Vec<ClockStep>,
    /// The timestamp and the true time of each record.
    records: Vec<(i64, i64)>,
    remote_started_ms: i64,
    remote_ahead_ms: i64,
    remote_stepped_ms: i64,
}

impl Site {
    fn new(ahead_ms: i64) -> Self {
        Self {
            history: ClockHistory::new(&Timeline::at(T + ahead_ms), 0),
            true_ms: T,
            ahead_ms,
            steps: Vec::new(),
            records: Vec::new(),
            remote_started_ms: T - HOUR,
            remote_ahead_ms: 0,
            remote_stepped_ms: 0,
        }
    }

    fn connected(ahead_ms: i64) -> Self {
        let mut site = Self::new(ahead_ms);
        site.meet();
        site
    }

    fn time(&self) -> Timeline {
        let steps = ClockSteps::new(self.steps.clone(), false);
        Timeline::new(self.true_ms + self.ahead_ms, steps)
    }

    fn end(&self) -> Offset {
        Offset(self.records.len().try_into().unwrap())
    }

    fn run(&mut self, ms: i64) {
        self.true_ms += ms;
        let ends = Ends::from([(PARTITION, self.end())]);
        self.history.advance(&self.time(), || ends.clone());
    }

    fn read(&mut self) {
        self.run(MINUTE);
        self.records.push((self.time().now_ms(), self.true_ms));
        self.run(MINUTE);
    }

    /// The box is off for an hour, in which its clock loses `lost_ms`.
    fn cut_power(&mut self, lost_ms: i64) {
        self.true_ms += HOUR;
        self.ahead_ms -= lost_ms;
        self.history.restart(&self.time(), 0, false);
        self.history.end_run_before(0, PARTITION, self.end());
    }

    /// As two power cuts, between which the box stores a record and the link no checkpoint.
    fn flicker(&mut self, lost_ms: i64) {
        let known_end = self.end();
        self.true_ms += HOUR;
        self.ahead_ms -= lost_ms;
        self.records.push((self.time().now_ms(), self.true_ms));

        self.true_ms += HOUR;
        self.ahead_ms -= lost_ms;
        self.history.restart(&self.time(), 0, true);
        self.history.end_run_before(0, PARTITION, self.end());
        self.history.end_run_before(1, PARTITION, known_end);
    }

    fn pause(&mut self) {
        self.true_ms += HOUR;
        self.ahead_ms -= HOUR;
    }

    /// The remote's uptime and clock lose half an hour.
    fn pause_remote(&mut self) {
        self.remote_started_ms += HOUR / 2;
        self.remote_ahead_ms -= HOUR / 2;
    }

    fn restart_remote(&mut self, ahead_ms: i64) {
        self.remote_started_ms = self.true_ms;
        self.remote_ahead_ms = ahead_ms;
    }

    /// Replaces the link by a new one.
    fn add_link(&mut self) {
        let latest_ms = self.records.iter().map(|(timestamp_ms, _)| *timestamp_ms);
        self.history = ClockHistory::new(&self.time(), latest_ms.max().unwrap());
        self.history.include_older_records(PARTITION, self.end());
    }

    fn set_clock(&mut self) {
        self.steps.push(ClockStep {
            from_ms: self.true_ms + self.ahead_ms,
            to_ms: self.true_ms,
        });
        self.ahead_ms = 0;
        self.run(0);
    }

    fn sighting(&self) -> Sighting {
        let wall_ms = self.true_ms + self.remote_ahead_ms;
        let clock = ClockReading {
            uptime_ms: self.true_ms - self.remote_started_ms,
            steady_ms: wall_ms - self.remote_stepped_ms,
            wall_ms,
        };
        Sighting { address: 0, clock }
    }

    fn meet(&mut self) {
        self.run(0);
        self.history.meet(self.sighting(), true);
    }

    /// Meets the remote, checks that each age is within its uncertainty, and returns the indices of
    /// the records that have one.
    fn uncertain(&mut self, place_of: fn(Offset) -> Place) -> Vec<i64> {
        self.meet();
        let mut uncertain = Vec::new();
        for (offset, (timestamp_ms, true_ms)) in (0..).zip(&self.records) {
            let age = self.history.age_of(place_of(Offset(offset)), *timestamp_ms);
            let error_ms = (age.ms - (self.true_ms - true_ms)).abs();
            assert!(error_ms <= age.uncertainty_ms, "record {offset}: {age:?}");
            if age.uncertainty_ms > 0 {
                uncertain.push(offset);
            }
        }
        uncertain
    }
}

fn unsent(offset: Offset) -> Place {
    Place::At(PARTITION, offset)
}

#[test]
fn one_power_cut_misdates_nothing_whatever_the_clock_shows_at_the_boot() {
    for lost_ms in [0, HOUR, HOUR + 2 * MINUTE, T - HOUR, -HOUR] {
        for is_set in [false, true] {
            let mut site = Site::connected(-HOUR / 2);
            site.read();
            site.cut_power(lost_ms);
            site.read();
            if is_set {
                site.set_clock();
            }
            site.read();
            // A clock that boots ahead looks like a pause of the remote.
            let uncertain: &[i64] = if lost_ms < 0 && !is_set { &[0] } else { &[] };
            assert_eq!(site.uncertain(unsent), uncertain, "{lost_ms} {is_set}");

            site.set_clock();
            site.read();
            assert_eq!(site.uncertain(unsent), uncertain, "{lost_ms} {is_set}");
        }
    }
}

#[test]
fn a_run_between_two_power_cuts_is_uncertain_unless_its_clock_was_set() {
    let mut site = Site::connected(0);
    for is_set in [false, false, true, false, false] {
        site.read();
        if is_set {
            site.set_clock();
        }
        site.cut_power(HOUR);
    }
    site.read();
    assert_eq!(site.uncertain(unsent), [1, 3, 4]);
}

#[test]
fn a_resent_record_is_uncertain_only_if_two_runs_have_shown_its_timestamp() {
    let mut site = Site::connected(0);
    site.read();
    site.read();
    site.cut_power(HOUR + 2 * MINUTE);
    site.read();
    site.read();
    assert_eq!(site.uncertain(|_| Place::Unknown), [1, 2]);
}

#[test]
fn a_pause_makes_the_records_between_two_contacts_uncertain() {
    let mut site = Site::connected(0);
    site.read();
    site.meet();
    site.read();
    site.pause();
    site.read();
    site.meet();
    site.read();
    assert_eq!(site.uncertain(unsent), [1, 2]);
}

#[test]
fn a_reading_that_has_waited_on_the_line_is_not_taken_for_a_pause() {
    let mut site = Site::connected(0);
    site.read();
    let late = site.sighting();
    site.run(5000);
    site.history.meet(late, false);
    site.read();
    assert_eq!(site.uncertain(unsent), CERTAIN);
}

#[test]
fn what_precedes_the_first_contact_is_uncertain_if_the_clock_has_lost_time() {
    let mut site = Site::new(0);
    site.read();
    site.cut_power(HOUR);
    site.read();
    site.meet();
    site.read();
    assert_eq!(site.uncertain(unsent), [0, 1]);

    let mut site = Site::new(0);
    site.read();
    site.pause();
    assert_eq!(site.uncertain(unsent), [0]);

    let mut site = Site::new(0);
    site.read();
    assert_eq!(site.uncertain(unsent), CERTAIN);
}

#[test]
fn a_power_cut_before_the_link_was_added_misdates_nothing_unmarked() {
    for lost_ms in [0, HOUR, HOUR + 10 * MINUTE, T - HOUR] {
        for is_set in [false, true] {
            for place_of in [unsent, |_| Place::Unknown] {
                let mut site = Site::new(0);
                site.read();
                site.cut_power(lost_ms);
                if is_set {
                    site.set_clock();
                }

                site.add_link();
                site.meet();
                site.run(HOUR);
                let uncertain = site.uncertain(place_of);
                assert!(lost_ms > 0 || uncertain.is_empty(), "{is_set}");
            }
        }
    }
}

#[test]
fn a_run_that_the_link_has_missed_is_uncertain() {
    for lost_ms in [0, HOUR, 3 * HOUR] {
        let mut site = Site::connected(0);
        site.read();
        site.flicker(lost_ms);
        site.read();
        assert_eq!(site.uncertain(unsent), [1], "{lost_ms}");
    }
}

#[test]
fn a_pause_that_a_step_has_shown_is_not_taken_for_the_downtime_after_it() {
    let mut site = Site::connected(0);
    site.read();
    site.pause();
    site.read();
    site.set_clock();
    site.read();
    site.cut_power(0);
    site.read();
    assert_eq!(site.uncertain(unsent), [0, 1, 2]);
}

#[test]
fn a_pause_of_the_remote_during_a_power_cut_makes_the_downtime_uncertain() {
    for (lost_ms, is_remote_set) in [(0, false), (0, true), (HOUR, true)] {
        let mut site = Site::connected(0);
        site.read();
        site.cut_power(lost_ms);
        site.pause_remote();
        if is_remote_set {
            site.remote_ahead_ms = 0;
            site.remote_stepped_ms = HOUR / 2;
        }
        site.read();
        assert_eq!(site.uncertain(unsent), [0], "{lost_ms} {is_remote_set}");
    }
}

#[test]
fn after_a_restart_of_both_ends_only_clocks_that_agree_are_certain() {
    for lost_ms in [0, HOUR] {
        for remote_ahead_ms in [0, HOUR / 2, -HOUR / 2] {
            if lost_ms != 0 && remote_ahead_ms != 0 {
                continue;
            }

            let mut site = Site::connected(0);
            site.read();
            site.cut_power(lost_ms);
            site.restart_remote(remote_ahead_ms);
            let is_certain = site.uncertain(unsent).is_empty();
            assert_eq!(is_certain, lost_ms == 0 && remote_ahead_ms == 0);
        }
    }
}

#[test]
fn a_remote_that_comes_back_with_a_later_time_ages_nothing_unmarked() {
    let mut site = Site::connected(0);
    site.read();
    site.meet();
    site.read();
    site.restart_remote(HOUR);
    assert_eq!(site.uncertain(unsent), [0, 1]);
}

#[test]
fn a_step_back_of_the_remotes_clock_changes_nothing() {
    let mut site = Site::connected(0);
    site.read();
    site.cut_power(HOUR);
    site.remote_ahead_ms = -HOUR / 2;
    site.remote_stepped_ms = -HOUR / 2;
    assert_eq!(site.uncertain(unsent), CERTAIN);
}

#[test]
fn any_sequence_of_power_cuts_keeps_the_history_small_and_the_ages_within_their_bounds() {
    for seed in 0..500_u64 {
        let mut random = seed;
        let mut site = Site::connected(0);
        for _ in 0..120 {
            random = random
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            match (random >> 33) % 40 {
                0..4 => site.cut_power(0),
                4..9 => site.cut_power(HOUR),
                9..12 => site.cut_power(HOUR + 3 * MINUTE),
                12..15 => site.cut_power(site.ahead_ms),
                15..21 if site.ahead_ms != 0 => site.set_clock(),
                21 => site.meet(),
                22 => site.flicker(HOUR),
                _ => site.read(),
            }
            assert!(site.history.past.len() < PERIODS_MAX);
        }
        site.uncertain(unsent);
    }
}
