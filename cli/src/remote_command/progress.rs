//! Rate-limited progress lines on standard error, for long operations.

use std::time::Duration;

use mainstem_env::Env;
use mainstem_process::escape;

/// The delay before the first line, and between lines.
const INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct ProgressLines {
    env: Env,
    last: Duration,
}

impl ProgressLines {
    pub(super) fn new() -> Self {
        let env = Env::real();
        let last = env.now();
        Self { env, last }
    }

    /// Prints a line if one is due.
    pub(super) fn show(&mut self, text: impl FnOnce() -> String) {
        let now = self.env.now();
        if now.saturating_sub(self.last) >= INTERVAL {
            self.last = now;
            eprintln!("mainstem: {}", escape::line(&text()));
        }
    }
}
