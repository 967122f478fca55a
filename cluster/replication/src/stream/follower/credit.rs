//! The credit that a follower gives its leader, which follows the room in the node's memory and the
//! rate of the line.
//!
//! A frame is charged from its arrival until the log has written it. The follower never waits for
//! memory. It returns less credit instead, but always enough for one more frame.
//!
//! Frames keep their order, so all other work on the connection waits behind those in flight. The
//! window is therefore only what has lately passed in a second, and any more waits at the leader,
//! where the partitions take turns.

use std::time::Duration;

use mainstem_env::{Env, MemoryLease};

use crate::{
    stream::{CREDIT_BYTES, StreamError},
    window::{self, WINDOW_BYTES_MIN},
    wire::FRAME_BYTES,
};

/// The number of leaders whose first credit the share can hold. Credit cannot be taken back.
const LEADERS_PER_SHARE: usize = 8;
/// The time for which the frames in flight may occupy a full line.
const PERIOD: Duration = Duration::from_secs(1);

/// The follower's account of one stream's credit.
pub(super) struct Credit {
    /// The credit in the hello, which is the most that the leader ever has.
    initial: usize,
    /// The frames that the log has not written yet.
    unwritten: MemoryLease,
    /// The bytes of the written frames whose credit was not returned yet.
    written: usize,
    /// The bytes that were written in the previous period and in the present one.
    recent: [usize; 2],
    period_end: Duration,
}

impl Credit {
    pub(super) fn new(env: &Env) -> Self {
        let unwritten = window::lease(env);
        let part = unwritten.share().bytes_max() / LEADERS_PER_SHARE;
        Self {
            initial: part.clamp(WINDOW_BYTES_MIN, CREDIT_BYTES as usize),
            unwritten,
            written: 0,
            recent: [0; 2],
            period_end: Duration::ZERO,
        }
    }

    pub(super) fn initial(&self) -> u32 {
        self.initial as u32
    }

    /// Charges a frame that has arrived. Fails if the leader had no credit for the frame.
    pub(super) fn receive(&mut self, bytes: usize) -> Result<(), StreamError> {
        let held = self.unwritten.bytes();
        if held >= self.initial {
            return Err(StreamError::CreditExceeded);
        }
        self.unwritten.set(held + bytes);
        Ok(())
    }

    /// Releases a frame that the log has written.
    pub(super) fn release(&mut self, bytes: usize, now: Duration) {
        if now >= self.period_end {
            self.recent = [self.recent[1], 0];
            self.period_end = now + PERIOD;
        }
        self.recent[1] += bytes;
        self.unwritten.set(self.unwritten.bytes() - bytes);
        self.written += bytes;
    }

    /// Takes the credit to return in an Ack. Without acks to send, returns `None` unless the credit
    /// amounts to a quarter of the window. That holds at the latest when the leader has none left and
    /// all frames are written.
    pub(super) fn take(&mut self, has_acks: bool) -> Option<u32> {
        let fitting = self.unwritten.bytes() + self.unwritten.room();
        // A slow line still gets a whole frame, so the probes behind it show if the line is thin.
        let passing = self.recent[0].max(self.recent[1]).max(FRAME_BYTES);
        let window = fitting.min(passing).clamp(WINDOW_BYTES_MIN, self.initial);
        let due = self.written.saturating_sub(self.initial - window);
        if !has_acks && due < window / 4 {
            return None;
        }
        self.written -= due;
        Some(due as u32)
    }
}
