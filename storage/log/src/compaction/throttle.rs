//! The limit on the disk traffic of a compaction.

use std::time::Duration;

use crate::partition::Tools;

/// A rate limiter for the bytes that a compaction reads and writes.
pub(super) struct Throttle {
    bytes_per_second: Option<u64>,
    bytes: u64,
}

impl Throttle {
    pub(super) fn new(bytes_per_second: Option<u64>) -> Self {
        Self {
            bytes_per_second,
            bytes: 0,
        }
    }

    /// Sleeps for the time that `bytes` take at the configured rate.
    pub(super) async fn wait(&mut self, tools: &Tools, bytes: u64) {
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        self.bytes += bytes;
        let micros = u128::from(self.bytes) * 1_000_000 / u128::from(rate.max(1));
        self.bytes = 0;
        let pause = Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX));
        tools.env.sleep(pause).await;
    }
}
