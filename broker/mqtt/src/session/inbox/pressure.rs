//! The behaviour of a session while the node lacks memory. The session waits in a lane, gives back
//! unused memory, and is excused from the limits on slow clients.
//!
//! A session that waits in a lane has empty queues, and is woken by its grant. Every other session
//! that waits for memory is woken by the next round of relief.
//!
//! An excused session sheds no QoS 0, is no slow consumer, and skips only the messages that were
//! too old before. That lasts until it has caught up, or until its lag has doubled without
//! pressure.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use mainstem_env::{MemoryLease, MemoryWait};

use super::{
    Inbox,
    budget::{Allowance, DeliveryBudget},
    stream::DeliveryStream,
};
use crate::limits::CATCH_UP_READ_BYTES;

/// A session's place in a lane of the node's budget.
#[derive(Debug)]
pub(super) enum Reservation {
    Waiting(MemoryWait),
    /// The session may queue one message of this size.
    Granted(MemoryLease),
    /// The message is queued, or the client's socket has not taken it yet.
    Used(MemoryLease),
}

impl Inbox {
    /// Notes the outcome of offering messages to the queues under `allowance`.
    pub(super) fn spend(&mut self, allowance: &Allowance) {
        self.flow.wanted = allowance.wanted;
        if let Some(cost) = allowance.used_grant
            && let Some(reservation) = &mut self.flow.reservation
            && let Reservation::Granted(grant) = &mut **reservation
        {
            **reservation = Reservation::Used(grant.split(cost));
        }
        if allowance.has_rejected && !self.flow.is_stalled {
            self.excuse();
        }
        self.settle();
    }

    /// Exempts the session from the limits on slow clients, because a lack of memory delays it.
    pub(super) fn excuse(&mut self) {
        self.flow.excused_lag = Some(self.own.follower.lag());
    }

    /// Whether the session may be behind because of a lack of memory or of an adaptive window, so
    /// that it must lose nothing.
    pub(crate) fn is_excused(&self) -> bool {
        self.flow.excused_lag.is_some() || self.pacing.holdup.suspends_limits()
    }

    /// Whether other sessions need the memory that this session's connection holds: the share
    /// stays tight, which slows every session down, or the connection has a place in a full lane.
    pub(crate) fn holds_needed_memory(&self) -> bool {
        if let Some(Reservation::Used(place)) = self.flow.reservation.as_deref()
            && place.share().is_pressed()
        {
            return true;
        }

        self.flow
            .budget
            .as_deref()
            .is_some_and(DeliveryBudget::stays_tight)
    }

    /// Ends the effects of pressure that are over. Call this when the connection asks for messages,
    /// which shows that its socket has taken the earlier ones.
    pub(super) fn review_pressure(&mut self) {
        if self.flow.wanted > 0 && self.flow.lasting_allowance().spare >= self.flow.wanted {
            self.flow.wanted = 0;
        }

        let wanted = self.flow.wanted;
        let can_take = self.flow.can_take;
        let is_over = match self.flow.reservation.as_deref() {
            None => false,
            Some(Reservation::Waiting(_)) => wanted == 0 || !can_take,
            Some(Reservation::Granted(grant)) => wanted == 0 || !can_take || wanted > grant.bytes(),
            Some(Reservation::Used(grant)) => {
                self.queued_cost() < grant.bytes() && !self.pacing.holds_resends()
            }
        };
        if is_over {
            self.flow.reservation = None;
        }
        self.flow.is_frugal = self.flow.is_frugal && self.flow.is_tight();

        let Some(excused_lag) = self.flow.excused_lag else {
            return;
        };
        let own_limit = 2 * excused_lag + self.own.queue.limits.messages as i64;
        if self.own.is_caught_up() && self.own.queue.pinned() == 0 {
            self.flow.excused_lag = None;
        } else if wanted > 0 || self.flow.is_tight() {
            self.excuse();
        } else if self.own.follower.lag() > own_limit {
            // The client falls further behind by itself.
            self.flow.excused_lag = None;
        }
    }

    /// Arranges for the session to be woken if it is about to wait because it lacks memory. Returns
    /// whether it waits in a lane, for which the caller uses [`Inbox::poll_lane`].
    pub(crate) fn await_memory(&mut self) -> bool {
        let Some(budget) = &self.flow.budget else {
            return false;
        };
        if !self.flow.is_starved() {
            return false;
        }

        budget.note_starved();
        if self.flow.wanted > 0
            && self.flow.can_take
            && self.flow.reservation.is_none()
            && self.queued() == 0
            && !self.streams().any(|stream| stream.is_reading)
        {
            let wait = budget.enter_lane(self.flow.has_read(), self.flow.wanted);
            self.flow.reservation = Some(Box::new(Reservation::Waiting(wait)));
        }

        let reservation = self.flow.reservation.as_deref();
        matches!(reservation, Some(Reservation::Waiting(_)))
    }

    /// Completes once the session no longer waits in a lane.
    pub(crate) fn poll_lane(&mut self, task: &mut Context<'_>) -> Poll<()> {
        if let Some(reservation) = &mut self.flow.reservation
            && let Reservation::Waiting(wait) = &mut **reservation
        {
            **reservation = Reservation::Granted(ready!(Pin::new(wait).poll(task)));
            self.flow.has_progress = true;
            self.flow.is_grant_new = true;
        }
        Poll::Ready(())
    }

    /// Charges `bytes` of messages that a new connection resends, until the connection has charged
    /// them itself. `grant` is the place in a lane, if the messages have needed one.
    pub(crate) fn hold_resends(&mut self, bytes: usize, grant: Option<MemoryLease>) {
        self.flow.resend_bytes = bytes;
        self.flow.reservation = grant.map(|grant| Box::new(Reservation::Used(grant)));
        self.settle();
    }

    /// Gives back the memory that the client has not used since the last call, or that is far more
    /// than it takes. Returns whether to wake the connection.
    pub(crate) fn relieve(&mut self) -> bool {
        let is_idle = !std::mem::take(&mut self.flow.has_progress);
        let is_grant_new = std::mem::take(&mut self.flow.is_grant_new);
        let is_reading = self.streams().any(|stream| stream.is_reading);
        let is_unused = match self.flow.reservation.as_deref() {
            Some(Reservation::Waiting(_)) => !self.flow.is_waiting,
            // Small messages do not prolong a grant, because the large one may never come. It may
            // have expired, or have gone to another member of a shared subscription.
            Some(Reservation::Granted(_)) => !is_grant_new && !is_reading,
            Some(Reservation::Used(_)) | None => false,
        };
        if is_unused {
            (self.flow.reservation, self.flow.wanted) = (None, 0);
        }

        let is_needed = self.flow.reservation.is_some() || self.flow.is_tight();
        let is_about_to_take = self.flow.can_take && self.flow.is_waiting && self.queued() > 0;
        let useful = 2 * (self.flow.read_ahead() + CATCH_UP_READ_BYTES);
        let held: usize = self.streams().map(DeliveryStream::held).sum();
        let is_excess = (is_idle && !is_about_to_take) || self.queued_bytes() > useful;
        let mut is_relieved = false;
        if is_needed && is_excess && held > 0 {
            self.evict();
            is_relieved = self.streams().map(DeliveryStream::held).sum::<usize>() < held;
            self.flow.is_frugal |= is_relieved && is_idle;
        }

        self.settle();
        is_unused || is_relieved || self.flow.is_starved()
    }
}
