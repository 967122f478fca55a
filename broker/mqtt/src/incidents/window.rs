//! Counts the events of the last few minutes, without a timer.

use std::collections::VecDeque;

use super::RECENT_MS;

/// The span of the events that leave the count together.
const BUCKET_MS: i64 = 5_000;

/// A count of the events within [`RECENT_MS`].
#[derive(Default)]
pub(crate) struct EventWindow {
    /// The time of each bucket's first event, and the bucket's count. The newest bucket is last.
    buckets: VecDeque<(i64, usize)>,
}

fn is_within(span_ms: i64, began_ms: i64, now_ms: i64) -> bool {
    // The wall clock can step back.
    (now_ms - began_ms).abs() < span_ms
}

impl EventWindow {
    pub(super) fn add(&mut self, now_ms: i64) {
        match self.buckets.back_mut() {
            Some((began_ms, count)) if is_within(BUCKET_MS, *began_ms, now_ms) => *count += 1,
            _ => {
                self.buckets
                    .retain(|(began_ms, _)| is_within(RECENT_MS, *began_ms, now_ms));
                self.buckets.push_back((now_ms, 1));
            }
        }
    }

    pub(crate) fn count(&self, now_ms: i64) -> usize {
        self.buckets
            .iter()
            .filter(|(began_ms, _)| is_within(RECENT_MS, *began_ms, now_ms))
            .map(|(_, count)| count)
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_leave_the_count_without_further_events() {
        let mut window = EventWindow::default();
        for at_ms in [0, 1, 60_000] {
            window.add(at_ms);
        }
        let counts = [60_000, RECENT_MS, 2 * RECENT_MS].map(|now_ms| window.count(now_ms));
        assert_eq!(counts, [3, 1, 0]);
    }
}
