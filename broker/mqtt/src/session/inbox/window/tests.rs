//! Models of clients against the window, in virtual time.

use std::collections::VecDeque;

use super::*;

const MIN: usize = WINDOW_MIN as usize;
const MAX: usize = WINDOW_MAX as usize;

/// A silence that opens a full window to its largest size.
const OPENING_MS: u64 = 6600;

/// A connection that sends as many waiting messages as its window allows, in steps of 1 ms.
#[derive(Default)]
struct Line {
    window: AdaptiveWindow,
    now_ms: u64,
    waiting: usize,
    /// The time at which each message in flight was sent.
    in_flight: VecDeque<u64>,
    completed: usize,
    most_in_flight: usize,
}

impl Line {
    fn with(waiting: usize) -> Self {
        Self {
            waiting,
            ..Self::default()
        }
    }

    /// Runs for `ms`. In each step, `client` returns the number of messages that it acknowledges.
    fn run(&mut self, ms: u64, client: impl Fn(&Self) -> usize) {
        for _ in 0..ms {
            self.now_ms += 1;
            let now = Duration::from_millis(self.now_ms);

            let count = client(self).min(self.in_flight.len());
            if count > 0 {
                self.in_flight.drain(..count);
                self.completed += count;
                self.window.on_completed(count, self.in_flight.len(), now);
            }

            self.review(now);
            while self.waiting > 0 && self.in_flight.len() < self.window.size() {
                self.waiting -= 1;
                self.in_flight.push_back(self.now_ms);
            }
            self.review(now);
            self.most_in_flight = self.most_in_flight.max(self.in_flight.len());
        }
    }

    fn review(&mut self, now: Duration) {
        if !self.window.is_at_rest(self.in_flight.len()) {
            self.window.review(self.in_flight.len(), now);
        }
    }
}

fn silent(_: &Line) -> usize {
    0
}

/// A client that acknowledges `count` messages every `ms`.
fn every(ms: u64, count: usize) -> impl Fn(&Line) -> usize {
    move |line| count * usize::from(line.now_ms.is_multiple_of(ms))
}

/// A client that acknowledges at once, over a line with a round trip of `ms`.
fn behind_a_line(ms: u64) -> impl Fn(&Line) -> usize {
    move |line| {
        line.in_flight
            .partition_point(|sent_ms| sent_ms + ms <= line.now_ms)
    }
}

/// A client that flushes at each `interval_ms`, and when it has had 1,000 messages for 20 ms.
fn collector(interval_ms: u64) -> impl Fn(&Line) -> usize {
    move |line| {
        let has_batch = behind_a_line(20)(line) >= 1000;
        1000 * usize::from(has_batch || line.now_ms.is_multiple_of(interval_ms))
    }
}

#[test]
fn only_a_window_without_a_stated_limit_adapts() {
    assert_eq!(WindowRule::of(1024, false), WindowRule::Adaptive);
    assert_eq!(WindowRule::of(1023, false), WindowRule::Fixed(1023));
    assert_eq!(WindowRule::of(1024, true), WindowRule::Fixed(1024));
    assert_eq!(WindowRule::of(5000, true), WindowRule::Fixed(5000));
}

#[test]
fn a_small_device_gets_hundreds_of_messages_before_the_window_grows() {
    let mut line = Line::with(ACKS_BEFORE_GROWTH);
    line.run(2000, every(100, usize::MAX));
    assert_eq!(line.completed, ACKS_BEFORE_GROWTH);
    assert_eq!(line.most_in_flight, MIN);
}

#[test]
fn a_fast_client_gets_the_largest_window_soon() {
    for (round_trip_ms, within_ms) in [(1, 50), (50, 1200), (300, 7000), (1000, 6100)] {
        let mut line = Line::with(usize::MAX);
        line.run(within_ms, behind_a_line(round_trip_ms));

        for _ in 0..5000 {
            assert_eq!(line.window.size(), MAX, "{round_trip_ms} ms");
            line.run(1, behind_a_line(round_trip_ms));
        }
    }
}

#[test]
fn a_handler_gets_at_most_the_work_of_about_a_second() {
    for ms in [2, 10, 40, 120, 1000, 1400] {
        let mut line = Line::with(usize::MAX);
        line.run(600 * ms, every(ms, 1));

        let per_second = 1000 / ms as usize;
        assert!(line.most_in_flight <= MIN.max(per_second + 2), "{ms} ms");
        assert!(line.window.size() >= per_second / 2, "{ms} ms");
    }
}

#[test]
fn a_client_that_works_on_many_messages_at_once_keeps_up() {
    for (work_ms, interval_ms) in [(900, 10), (1200, 50), (2000, 50), (2000, 20), (5000, 100)] {
        let mut line = Line::default();
        for _ in 0..60_000 / interval_ms {
            line.waiting += 1;
            line.run(interval_ms, behind_a_line(work_ms));
        }
        assert_eq!(line.waiting, 0, "{work_ms} ms, every {interval_ms} ms");
    }
}

#[test]
fn the_window_shrinks_when_a_client_slows_down() {
    let mut line = Line::with(usize::MAX);
    line.run(1000, behind_a_line(1));
    line.run(1500, every(120, 1));
    assert_eq!(line.window.size(), MIN);
}

#[test]
fn an_idle_window_returns_to_its_smallest_size_without_a_timer() {
    let mut line = Line::with(5000);
    line.run(100, behind_a_line(1));
    assert_eq!((line.window.size(), line.window.doubles_at()), (MAX, None));

    line.run(2000, silent);
    assert_eq!((line.window.size(), line.window.doubles_at()), (MIN, None));
    assert!(line.window.is_at_rest(0));
}

#[test]
fn only_a_full_window_opens() {
    let mut line = Line::with(MIN - 1);
    line.run(60_000, silent);
    line.waiting = usize::MAX;
    line.run(1400, silent);
    assert_eq!(line.in_flight.len(), MIN);

    line.run(200, silent);
    assert_eq!(line.in_flight.len(), 2 * MIN);
}

#[test]
fn each_further_second_of_silence_doubles_the_window() {
    let mut line = Line::with(usize::MAX);
    line.run(600, silent);

    for size in [40, 80, 160, 320, 640, MAX, MAX] {
        line.run(1000, silent);
        assert_eq!(line.in_flight.len(), size);
    }
    assert_eq!(line.window.doubles_at(), None);
}

#[test]
fn a_slow_first_message_brings_a_handler_few_more() {
    for (first_ms, most) in [(2000, 40), (3000, 80), (4000, 160)] {
        let mut line = Line::with(900);
        line.run(first_ms, silent);
        line.run(120 * 900, every(120, 1));

        assert_eq!(line.completed, 900);
        assert!(line.most_in_flight <= most, "{first_ms} ms");
    }
}

#[test]
fn a_handler_that_pauses_at_every_message_does_not_open_its_window_fully() {
    let mut line = Line::with(usize::MAX);
    line.run(60_000, every(2000, 1));
    assert!(line.most_in_flight <= 4 * MIN, "{}", line.most_in_flight);
}

#[test]
fn a_silent_client_seems_paused_until_it_flushes() {
    let mut line = Line::with(usize::MAX);
    line.run(1000, behind_a_line(1));
    assert!(!line.window.seems_paused());

    line.run(2000, silent);
    assert!(line.window.seems_paused());

    line.run(1, |_| MAX);
    line.run(2000, silent);
    assert!(!line.window.seems_paused());
}

/// A timed flush while the window opens takes a few messages, and must not undo the opening.
/// It also leaves the last batch incomplete, so only the next timed flush acknowledges that batch.
#[test]
fn a_collector_gets_its_backlog_in_time_at_every_phase_of_its_flushes() {
    for (interval_ms, within_ms) in [(10_000, 7500), (2000, 7500), (1000, 7500)] {
        for phase_ms in (0..interval_ms).step_by(50) {
            let mut line = Line::with(5000);
            line.now_ms = phase_ms;

            line.run(within_ms, collector(interval_ms));
            assert_eq!(line.waiting, 0, "{phase_ms} of {interval_ms} ms");
            assert!(line.completed >= 4000, "{phase_ms} of {interval_ms} ms");
        }
    }
}

#[test]
fn a_collector_waits_only_once_however_fast_its_batches_follow_each_other() {
    let mut line = Line::with(100_000);
    line.run(20_000, collector(10_000));
    assert_eq!(line.waiting, 0);

    line.waiting = 5000;
    line.run(200, collector(10_000));
    assert_eq!(line.waiting, 0);
}

#[test]
fn a_collector_loses_less_than_nine_seconds() {
    for interval_ms in [1000, 1400, 2000, 10_000] {
        let mut line = Line::with(5000);
        line.run(8950, collector(interval_ms));
        assert!(line.completed > 4000, "{interval_ms} ms");
        assert_eq!(line.waiting, 0, "{interval_ms} ms");
    }
}

#[test]
fn a_collector_with_a_slow_output_keeps_its_open_window() {
    for (ms, batch) in [(300, 1000), (3000, 1000), (2000, 100)] {
        let mut line = Line::with(usize::MAX);
        line.run(OPENING_MS, silent);

        for _ in 0..60_000 {
            line.run(1, every(ms, batch));
            assert_eq!(line.window.size(), MAX, "{batch} every {ms} ms");
        }
    }
}

#[test]
fn a_collector_with_little_traffic_is_not_taken_for_a_handler() {
    let mut line = Line::default();
    for _ in 0..20 {
        line.waiting = 3;
        line.run(10_000, collector(10_000));
    }

    line.waiting = usize::MAX;
    line.run(OPENING_MS, silent);
    assert_eq!(line.in_flight.len(), MAX);
}

#[test]
fn evenly_spaced_acknowledgements_end_an_open_window() {
    for ms in [120, 3000] {
        let mut line = Line::with(usize::MAX);
        line.run(OPENING_MS, silent);
        line.run(10 * ms, every(ms, 1));

        let waiting = line.waiting;
        line.run(800 * ms, every(ms, 1));
        assert_eq!(line.waiting, waiting, "{ms} ms");
    }
}

#[test]
fn a_handler_may_pause_for_longer_than_a_new_client() {
    let mut line = Line::with(usize::MAX);
    line.run(2400, every(120, 1));
    line.run(9900, silent);
    assert_eq!(line.most_in_flight, MIN);

    line.run(200, silent);
    assert_eq!(line.in_flight.len(), 2 * MIN);
}

#[test]
fn pubrecs_keep_a_full_window_from_opening() {
    let mut window = AdaptiveWindow::default();
    window.review(MIN, Duration::ZERO);
    for second in 1..=20 {
        window.on_received(1, MIN, Duration::from_secs(second));
    }
    assert_eq!(window.size(), MIN);
}
