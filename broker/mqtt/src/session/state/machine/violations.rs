//! The inputs that check a session's positions (`inbox/check.rs`). After a violation, the session
//! delivers nothing and stores no position until the stored positions are reloaded.

use super::SessionState;
use crate::session::{
    inbox::{Inbox, Returned, check::Violation},
    records::OutboundRecord,
};

impl SessionState {
    pub(crate) fn needs_reload(&self) -> bool {
        self.needs_reload
    }

    pub(crate) fn awaits_reload_offline(&self) -> bool {
        self.needs_reload && !self.is_online()
    }

    /// Checks a record that is about to be stored. After a violation, [`Self::write`] rejects it.
    pub(crate) fn check_outbound(&mut self, record: &OutboundRecord) {
        if let Err(violation) = self.inbox.check(record) {
            self.note_violation(violation);
        }
    }

    /// Checks the queue before the positions advance without a record of the session.
    pub(crate) fn check_queue(&mut self) {
        if let Some(Err(violation)) = self.inbox.get().map(|inbox| inbox.check_queue()) {
            self.note_violation(violation);
        }
    }

    /// Detaches the inbox, and checks that its positions have gone back to the unsent messages. No
    /// later check could tell, because the inbox forgets those messages.
    pub(super) fn detach_checked(&mut self) -> Returned {
        self.check_queue();
        let unsent = Vec::from_iter(self.inbox.get().into_iter().flat_map(Inbox::counted));
        let returned = self.inbox.detach();
        if let Some(Err(violation)) = self.inbox.get().map(|inbox| inbox.check_detached(&unsent)) {
            self.note_violation(violation);
        }
        returned
    }

    #[cold]
    fn note_violation(&mut self, violation: Violation) {
        if self.is_persistent() && !self.needs_reload {
            self.needs_reload = true;
            self.unreported = Some(violation);
        }
    }

    /// Returns the violation that the caller must log and count.
    pub(crate) fn take_violation(&mut self) -> Option<Violation> {
        self.unreported.take()
    }

    /// Replaces the positions and the messages in flight by those of the `stored` session. The
    /// subscriptions are replaced too, because older positions need the start offsets that memory
    /// has dropped since. Every acknowledged subscription is stored.
    pub(crate) fn reload_positions(&mut self, epoch: u32, stored: Self) {
        if self.awaits_reload_offline() && self.epoch == epoch {
            self.inbox = stored.inbox;
            self.subscriptions = stored.subscriptions;
            self.subscriptions_version += 1;
            self.needs_reload = false;
        }
    }

    #[cfg(test)]
    pub(crate) fn lose_handed(&mut self) {
        self.inbox.lose_handed();
    }
}
