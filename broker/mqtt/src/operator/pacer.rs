//! Limits a background scan to a share of one thread, by pauses between short slices of work.

use std::time::Duration;

use mainstem_env::Env;

/// The time for which a scan works before pausing.
const SLICE: Duration = Duration::from_millis(2);
/// The longest pause. A slice that would earn a longer pause has waited rather than worked.
const PAUSE_MAX: Duration = Duration::from_millis(500);

pub(super) struct Pacer<'a> {
    env: &'a Env,
    /// The factor by which each pause exceeds the work before the pause.
    rest_factor: u32,
    /// The node's monotonic time at which the current slice began.
    resumed: Duration,
}

impl<'a> Pacer<'a> {
    pub(super) fn new(env: &'a Env, rest_factor: u32) -> Self {
        Self {
            env,
            rest_factor,
            resumed: env.now(),
        }
    }

    /// Pauses if the current slice is used up.
    pub(super) async fn rest(&mut self) {
        let worked = self.env.now().saturating_sub(self.resumed);
        if worked >= SLICE {
            let pause = PAUSE_MAX.min(worked * self.rest_factor);
            self.env.sleep(pause).await;
            self.resumed = self.env.now();
        }
    }
}
