//! Watches the free disk space, so that appends are rejected before the disk is completely full.
//! The metadata store and the internal topics need some space to recover from a full disk.
//!
//! One shard queries the file system periodically on behalf of all shards. The bytes that the
//! shards have written since are counted once per turn, so a fast writer on a small disk cannot
//! pass the limit between two checks.
//!
//! Copies of sealed segments run beside the appends, and several at a time. Each one claims its bytes
//! before it begins, and stops if appends take the space meanwhile.

use std::{
    io,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::{Env, Fs};
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::Notify;

use crate::options::LogOptions;

/// The time for which a free-space reading is trusted.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Internal topics, and copies of segments that replace larger ones, may be written until the free
/// space falls to the limit divided by this number.
const INTERNAL_PART: u64 = 4;

/// Space is scarce below this multiple of the limit. The margin lets a node free space before it
/// has to reject appends.
const SCARCE_FACTOR: u64 = 4;

/// A copy leaves this multiple of its size free beyond the limit, until that reaches the level at
/// which space is scarce. So the short segments of quiet topics are still copied after a flood.
const COPY_MARGIN_FACTOR: u64 = 32;

/// The interval between checks while appends are rejected and none arrive. So recovery is noticed
/// even if all producers have given up.
const RECHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest time between two warnings, since the free space may cross the limit often.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The free-space estimate that all shards share. Warns the operator when space is low.
#[derive(Debug)]
pub(crate) struct SpaceAlarm {
    dir: PathBuf,
    low_bytes: u64,
    gauge: IntGauge,
    state: Mutex<AlarmState>,
    /// Wakes all waiters at each check that finds space scarce.
    scarce: Notify,
    /// Notified when the appended bytes reach [`AlarmState::awaited`].
    grown: Notify,
    /// The bytes that the copies in flight have yet to write.
    claimed: AtomicU64,
}

/// The free space that a copy of a segment must leave.
#[derive(Debug, Clone, Copy)]
pub(crate) enum CopyReserve {
    /// The limit, and a margin in which appends go on.
    Margin,
    /// The limit below which appends are rejected.
    Limit,
    /// The part of the limit that even internal topics leave.
    Internal,
}

/// The space that a copy in flight has yet to fill. Released when dropped.
pub(crate) struct SpaceClaim {
    alarm: Arc<SpaceAlarm>,
    bytes: u64,
    /// The free bytes that the copy must leave.
    reserve_bytes: u64,
}

#[derive(Debug, Default)]
struct AlarmState {
    /// The free bytes that the last check found. That check began at `checked_at`.
    available: u64,
    checked_at: Option<Duration>,
    /// True if the last check found less than the limit.
    low: bool,
    /// The bytes that the last check may not reflect: bytes written since, plus `in_flight`.
    taken: u64,
    /// The bytes reserved by shard turns that have not ended.
    in_flight: u64,
    /// The bytes that all shards have appended since the start.
    appended: u64,
    /// The lowest value of `appended` that a task waits for.
    awaited: Option<u64>,
    /// True if a warning was logged and the recovery has not been logged yet.
    warned: bool,
    warned_at: Option<Duration>,
}

/// One shard's view of the [`SpaceAlarm`].
#[derive(Debug)]
pub(crate) struct SpaceGuard {
    alarm: Arc<SpaceAlarm>,
    /// The free bytes left for the current turn.
    free: u64,
    /// True if the last check found less than the limit.
    low: bool,
    asked_at: Duration,
    /// The most bytes that this turn may write. `taken` counts the bytes written and not yet
    /// reported.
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

    /// Begins a turn that writes at most `bytes`.
    pub(crate) fn begin(&mut self, env: &Env, now: Duration, bytes: u64) {
        if self.alarm.low_bytes == 0 {
            return;
        }
        self.end();
        self.asked_at = now;
        self.reserved = bytes;
        (self.free, self.low) = self.alarm.reserve(env, now, bytes);
    }

    /// Ends the turn: counts the bytes written, and releases the rest of the reservation.
    pub(crate) fn end(&mut self) {
        let reserved = &mut self.reserved;
        let taken = &mut self.taken;
        if *reserved > 0 || *taken > 0 {
            self.alarm
                .settle(std::mem::take(reserved), std::mem::take(taken));
        }
    }

    /// Returns true if there is enough space for an append.
    pub(crate) fn admits(&self, internal: bool) -> bool {
        let limit = if internal {
            self.alarm.low_bytes / INTERNAL_PART
        } else {
            self.alarm.low_bytes
        };
        self.free >= limit
    }

    /// Returns the estimated free bytes, which are nearly `u64::MAX` if the space is not watched.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.free
    }

    /// Counts an append of about `bytes`.
    pub(crate) fn take(&mut self, bytes: u64) {
        self.free = self.free.saturating_sub(bytes);
        self.taken = self.taken.saturating_add(bytes);
    }

    /// Returns the time at which to check the space again even if nothing is appended.
    pub(crate) fn next_check(&self) -> Option<Duration> {
        if self.low {
            return Some(self.asked_at + RECHECK_INTERVAL);
        }
        // If this turn reached the limit, the alarm has not reported that yet.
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
            scarce: Notify::new(),
            grown: Notify::new(),
            claimed: AtomicU64::new(0),
        }
    }

    /// Waits for the next check that finds space scarce.
    pub(crate) async fn wait_until_scarce(&self) {
        self.scarce.notified().await;
    }

    pub(crate) fn appended_bytes(&self) -> u64 {
        self.state.lock().appended
    }

    /// Waits until [`SpaceAlarm::appended_bytes`] has reached `total`.
    pub(crate) async fn wait_until_appended(&self, total: u64) {
        loop {
            let grown = self.grown.notified();
            {
                let mut state = self.state.lock();
                if state.appended >= total {
                    return;
                }
                state.awaited = Some(state.awaited.map_or(total, |other| other.min(total)));
            }
            grown.await;
        }
    }

    /// Claims `bytes` for a copy. Blocks.
    ///
    /// # Errors
    /// `StorageFull` unless `reserve` stays free after this copy and all others in flight.
    pub(crate) fn claim(
        self: &Arc<Self>,
        fs: &dyn Fs,
        bytes: u64,
        reserve: CopyReserve,
    ) -> io::Result<SpaceClaim> {
        let reserve_bytes = match reserve {
            CopyReserve::Margin => {
                let margin = bytes.saturating_mul(COPY_MARGIN_FACTOR);
                let scarce_bytes = self.low_bytes.saturating_mul(SCARCE_FACTOR);
                self.low_bytes.saturating_add(margin).min(scarce_bytes)
            }
            CopyReserve::Limit => self.low_bytes,
            CopyReserve::Internal => self.low_bytes / INTERNAL_PART,
        };

        // The claims are read before the disk, so that a concurrent write counts at least once.
        let others = self.claimed.fetch_add(bytes, Ordering::AcqRel);
        let claim = SpaceClaim {
            alarm: self.clone(),
            bytes,
            reserve_bytes,
        };
        self.require(fs, reserve_bytes.saturating_add(others + bytes))?;
        Ok(claim)
    }

    fn require(&self, fs: &dyn Fs, free_bytes: u64) -> io::Result<()> {
        if fs.space(&self.dir)?.available < free_bytes {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Reserves `bytes` for a turn. Returns the free bytes, and whether the space is low. Queries
    /// the file system if the last check is too old, or if the turn may reach the limit.
    fn reserve(&self, env: &Env, now: Duration, bytes: u64) -> (u64, bool) {
        let mut state = self.state.lock();
        let is_young = |at| now.saturating_sub(at) < CHECK_INTERVAL;
        let is_enough = state.free().saturating_sub(bytes) >= self.low_bytes;
        if !state.checked_at.is_some_and(is_young) || !(is_enough || state.low) {
            // The check will reflect everything that is already written.
            let written = state.taken - state.in_flight;
            state.checked_at = Some(now);

            // The lock is released so that a slow check blocks no other shard.
            drop(state);
            let available = self.look(env);
            state = self.state.lock();

            state.available = available.unwrap_or(u64::MAX);
            state.taken = state.taken.saturating_sub(written).max(state.in_flight);
            state.low = state.available < self.low_bytes;
            self.report_space(&mut state, available, now);
            if state.available < self.low_bytes.saturating_mul(SCARCE_FACTOR) {
                self.scarce.notify_waiters();
            }
        }

        let free = state.free();
        state.taken += bytes;
        state.in_flight += bytes;
        (free, state.low)
    }

    /// Ends a turn that reserved `reserved` bytes and wrote `taken`.
    fn settle(&self, reserved: u64, taken: u64) {
        let mut state = self.state.lock();
        state.in_flight -= reserved;
        state.taken = state.taken - reserved + taken;

        state.appended += taken;
        if state.awaited.is_some_and(|total| state.appended >= total) {
            state.awaited = None;
            self.grown.notify_waiters();
        }
    }

    fn look(&self, env: &Env) -> Option<u64> {
        match env.fs.space(&self.dir) {
            Ok(space) => Some(space.available),
            Err(error) => {
                // A full disk is still detected by the write itself.
                tracing::warn!(%error, dir = %self.dir.display(), "failed to read free disk space");
                None
            }
        }
    }

    fn report_space(&self, state: &mut AlarmState, free_bytes: Option<u64>, now: Duration) {
        self.gauge.set(i64::from(state.low));
        let limit_bytes = self.low_bytes;
        let dir = self.dir.display();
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

// === impl SpaceClaim ===

impl SpaceClaim {
    /// Returns a blocking check that fails with `StorageFull` if other writers have reached the
    /// reserve since the claim.
    pub(crate) fn reserve_check(&self) -> impl FnOnce(&dyn Fs) -> io::Result<()> + use<> {
        let alarm = self.alarm.clone();
        let reserve_bytes = self.reserve_bytes;
        move |fs| alarm.require(fs, reserve_bytes)
    }

    /// Releases the claim on `bytes` that are now on the disk.
    pub(crate) fn note_written(&mut self, bytes: u64) {
        let released = bytes.min(self.bytes);
        self.bytes -= released;
        self.alarm.claimed.fetch_sub(released, Ordering::AcqRel);
    }
}

impl Drop for SpaceClaim {
    fn drop(&mut self) {
        self.alarm.claimed.fetch_sub(self.bytes, Ordering::AcqRel);
    }
}

// === impl AlarmState ===

impl AlarmState {
    fn free(&self) -> u64 {
        self.available.saturating_sub(self.taken)
    }
}
