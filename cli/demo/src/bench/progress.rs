//! A progress bar on standard error.

use std::io::{IsTerminal as _, Write as _, stderr};

use super::report::grouped;

const WIDTH: usize = 20;
/// Returns to the start of the line, and erases the line.
const ERASE: &str = "\r\x1b[K";

/// The bar is erased when it is dropped.
pub(super) struct ProgressBar(());

impl ProgressBar {
    /// Returns `None` unless standard error is a terminal.
    pub(super) fn on_terminal() -> Option<Self> {
        stderr().is_terminal().then(|| Self(()))
    }

    pub(super) fn draw(&self, done: u64, total: u64, what: &str) {
        let filled = "#".repeat(WIDTH * done as usize / total as usize);
        let done = grouped(done);
        let total = grouped(total);
        let line = format!("{ERASE}[{filled:.<WIDTH$}] {done} of {total} {what}");
        // A closed terminal must not end the run.
        let _ = stderr().write_all(line.as_bytes());
    }
}

impl Drop for ProgressBar {
    fn drop(&mut self) {
        let _ = stderr().write_all(ERASE.as_bytes());
    }
}
