//! A new connection wants the session. What the client had sent on this one before it connected
//! again comes first: its last publishes, and the DISCONNECT that cancels its will.

use std::task::{Context as TaskContext, Poll};

use super::Shell;
use crate::shell::end::End;

/// How far the connection is in giving up its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Takeover {
    /// No other connection wants it.
    None,
    /// What has arrived is read.
    Reading,
    /// Nothing more is read; the broker's answers are awaited.
    Finishing,
}

impl Shell<'_> {
    pub(super) fn begin_takeover(&mut self) {
        self.takeover = Takeover::Reading;
        self.throttle.lift();
        if let Some(pacer) = &self.context.pacer {
            // What has arrived must be read before the session is handed over.
            pacer.pass();
        }
        if self.session.is_kicked() {
            self.end(End::Kicked);
        }
    }

    /// After a pass without progress. Ready: the session is handed over.
    pub(super) fn poll_takeover(&mut self, task: &mut TaskContext<'_>) -> Poll<()> {
        if self.takeover == Takeover::None {
            return Poll::Pending;
        }
        if !tokio::task::coop::has_budget_remaining() {
            // The stream may only have yielded to other tasks.
            task.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.takes_input() {
            self.takeover = Takeover::Finishing;
        }
        if !self.inbound.is_idle() {
            return Poll::Pending;
        }
        self.session.hand_over();
        self.end(End::TakenOver);
        Poll::Ready(())
    }
}
