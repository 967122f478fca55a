//! Hands a session over to a new connection.
//!
//! The client may have sent packets on the old connection just before it reconnected: its last
//! publishes, and the DISCONNECT that cancels its will. The old connection handles those packets
//! before it gives up the session.

use std::task::{Context as TaskContext, Poll};

use super::Shell;
use crate::shell::{end::End, guard::Guard};

/// The progress of a connection in handing over its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Takeover {
    /// No other connection wants the session.
    None,
    /// The packets that have already arrived are being read.
    Reading,
    /// Reading has stopped, and the connection waits for the broker's results.
    Finishing,
    /// A rebalance moves the client, so the connection ends as in a drain.
    Moving,
}

impl Shell<'_> {
    pub(super) fn begin_takeover(&mut self) {
        self.takeover = Takeover::Reading;
        self.throttle.lift();
        if let Some(pacer) = &self.context.pacer {
            // The packets that have arrived must be read before the session is handed over.
            pacer.pass();
        }
        if self.session.is_kicked() {
            // A retirement bans and then kicks, and the kick can overtake the ban's revocation.
            let revocation = self.guard.as_deref().and_then(Guard::revocation);
            self.end(revocation.map_or(End::Kicked, End::Revoked));
        } else if self.session.moved_to().is_some() {
            self.takeover = Takeover::Moving;
            self.deadlines.drain();
        }
    }

    /// Advances the takeover after a pass without progress. Returns `Ready` once the session is
    /// handed over.
    pub(super) fn poll_takeover(&mut self, task: &mut TaskContext<'_>) -> Poll<()> {
        if matches!(self.takeover, Takeover::None | Takeover::Moving) {
            return Poll::Pending;
        }
        if self.deadlines.is_draining() {
            // The drain ends sooner than the new connection's wait, and looks for a DISCONNECT.
            return Poll::Pending;
        }
        if !tokio::task::coop::has_budget_remaining() {
            // The stream may only have yielded to other tasks.
            task.waker().wake_by_ref();
            return Poll::Pending;
        }
        if self.takes_input() {
            if self.budget.is_paused() || self.stream.has_unread() {
                // The task is woken once there is memory, or the runtime has noticed the bytes.
                return Poll::Pending;
            }
            self.takeover = Takeover::Finishing;
        }

        // The new connection may fence this one before a waiting packet is handled.
        let looked_ahead = self.poll_unread_pubrels(task);
        if self.end.is_some() {
            return Poll::Ready(());
        }
        if looked_ahead.is_pending() || !self.inbound.is_idle() {
            return Poll::Pending;
        }
        self.session.hand_over();
        self.end(End::TakenOver);
        Poll::Ready(())
    }
}
