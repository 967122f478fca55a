//! Watches the free space, so that appends are refused before the disk is full to the last byte:
//! the metadata store and internal topics need some to get out of it again.
//!
//! The file system is asked now and then, by one shard for all. What the shards have taken since is counted,
//! once per turn: so a fast writer on a small disk does not get past the limit between two looks.

use std::{path::PathBuf, sync::Arc, time::Duration};

use mainstem_env::Env;
use parking_lot::Mutex;
use prometheus::IntGauge;

use crate::options::LogOptions;

/// How long an answer of the file system is believed.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Internal topics, and copies of segments that replace larger ones, may go on to this part of the limit.
pub(crate) const INTERNAL_PART: u64 = 4;

/// While appends are refused, how long until the next look, should nobody append: the end of it is
/// noticed even if all producers have given up.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two warnings: around the limit it may begin and end often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The free space as all shards know it; tells the operator when there is too little.
#[derive(Debug)]
pub(crate) struct SpaceAlarm {
    dir: PathBuf,
    low_bytes: u64,
    gauge: IntGauge,
    state: Mutex<AlarmState>,
}

#[derive(Debug, Default)]
struct AlarmState {
    /// What the last look found, and when it began.
    available: u64,
    checked_at: Option<Duration>,
    /// It found too little.
    low: bool,
    /// Bytes that may not have been written when it was made: what was taken since, and what turns that are
    /// under way may still take.
    taken: u64,
    /// The latter alone.
    in_flight: u64,
    /// A warning was logged, and its end not yet.
    warned: bool,
    warned_at: Option<Duration>,
}

/// One shard's part in it.
#[derive(Debug)]
pub(crate) struct SpaceGuard {
    alarm: Arc<SpaceAlarm>,
    /// What is free for this turn.
    free: u64,
    /// Whether the last look found too little.
    low: bool,
    asked_at: Duration,
    /// What this turn may take at most, and what was taken since it was last counted.
    reserved: u64,
    taken: u64,
}

// === impl SpaceGuard ===

impl SpaceGuard {
    pub(crate) fn new(alarm: Arc<SpaceAlarm>) -> Self {
        Self {
            alarm,
            free: u64::MAX,
            low: false,
            asked_at: Duration::ZERO,
            reserved: 0,
            taken: 0,
        }
    }

    /// Begins a turn that takes at most so many bytes.
    pub(crate) fn begin(&mut self, env: &Env, now: Duration, bytes: u64) {
        if self.alarm.low_bytes == 0 {
            return;
        }
        self.end();
        self.asked_at = now;
        self.reserved = bytes;
        (self.free, self.low) = self.alarm.reserve(env, now, bytes);
    }

    /// Ends it: what was written is counted, the rest is for others.
    pub(crate) fn end(&mut self) {
        let (reserved, taken) = (&mut self.reserved, &mut self.taken);
        if *reserved > 0 || *taken > 0 {
            let counts = (std::mem::take(reserved), std::mem::take(taken));
            self.alarm.settle(counts);
        }
    }

    /// Whether an append may be made.
    pub(crate) fn admits(&self, internal: bool) -> bool {
        let limit = if internal {
            self.alarm.low_bytes / INTERNAL_PART
        } else {
            self.alarm.low_bytes
        };
        self.free >= limit
    }

    /// An append of about so many bytes is made.
    pub(crate) fn take(&mut self, bytes: u64) {
        self.free = self.free.saturating_sub(bytes);
        self.taken = self.taken.saturating_add(bytes);
    }

    /// When to ask again although nothing is appended.
    pub(crate) fn next_look(&self) -> Option<Duration> {
        if self.low {
            return Some(self.asked_at + RECHECK_INTERVAL);
        }
        // The limit was reached in this turn, and nobody has been told.
        (self.free < self.alarm.low_bytes).then_some(self.asked_at + CHECK_INTERVAL)
    }
}

// === impl SpaceAlarm ===

impl SpaceAlarm {
    pub(crate) fn new(options: &LogOptions, gauge: IntGauge) -> Self {
        Self {
            dir: options.dir.clone(),
            low_bytes: options.low_space_bytes,
            gauge,
            state: Mutex::default(),
        }
    }

    /// What is free for a turn that takes at most `bytes`, and whether it is too little for anybody. Looks at
    /// the file system if the last look is too old, or the limit may be reached.
    fn reserve(&self, env: &Env, now: Duration, bytes: u64) -> (u64, bool) {
        let mut state = self.state.lock();
        let is_young = |at| now.saturating_sub(at) < CHECK_INTERVAL;
        let is_enough = state.free().saturating_sub(bytes) >= self.low_bytes;
        if !state.checked_at.is_some_and(is_young) || !(is_enough || state.low) {
            // All that was written by now will show.
            let written = state.taken - state.in_flight;
            state.checked_at = Some(now);
            // A look that lasts keeps no other shard waiting.
            drop(state);
            let available = self.look(env);
            state = self.state.lock();
            state.available = available.unwrap_or(u64::MAX);
            state.taken = state.taken.saturating_sub(written).max(state.in_flight);
            state.low = state.available < self.low_bytes;
            self.tell(&mut state, available, now);
        }
        let free = state.free();
        state.taken += bytes;
        state.in_flight += bytes;
        (free, state.low)
    }

    /// A turn is over that was to take at most `reserved` bytes, and took `taken`.
    fn settle(&self, (reserved, taken): (u64, u64)) {
        let mut state = self.state.lock();
        state.in_flight -= reserved;
        state.taken = state.taken - reserved + taken;
    }

    fn look(&self, env: &Env) -> Option<u64> {
        match env.fs.space(&self.dir) {
            Ok(space) => Some(space.available),
            Err(error) => {
                // A full disk is still told by the write itself.
                tracing::warn!(%error, dir = %self.dir.display(), "failed to read free disk space");
                None
            }
        }
    }

    fn tell(&self, state: &mut AlarmState, free_bytes: Option<u64>, now: Duration) {
        self.gauge.set(i64::from(state.low));
        let (limit_bytes, dir) = (self.low_bytes, self.dir.display());
        let long_ago = |at| now.saturating_sub(at) >= WARNING_INTERVAL;
        if state.low && !state.warned && state.warned_at.is_none_or(long_ago) {
            state.warned = true;
            state.warned_at = Some(now);
            tracing::warn!(
                free_bytes, limit_bytes, %dir,
                "low disk space: rejecting appends until free space reaches the limit"
            );
        } else if !state.low && state.warned {
            state.warned = false;
            tracing::info!(
                free_bytes, limit_bytes, %dir,
                "disk space recovered: accepting appends again"
            );
        }
    }
}

// === impl AlarmState ===

impl AlarmState {
    fn free(&self) -> u64 {
        self.available.saturating_sub(self.taken)
    }
}
