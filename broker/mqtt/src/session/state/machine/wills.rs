//! The inputs that keep a will between the publishes of its connection and those of the next
//! connection (I-MQTT-5, `../order.rs`).

use std::sync::{Arc, atomic::AtomicU8};

use parking_lot::Mutex;

use super::SessionState;
use crate::{
    session::{
        records::WillOrigin,
        state::{
            due_wills::DueWill,
            order::{Appends, Pending},
        },
    },
    types::Will,
};

/// The publishes and wills of a client that are in flight to the log (I-MQTT-5).
#[derive(Default)]
pub(super) struct PublishOrder {
    /// Orders and tracks the in-flight publishes of the session's current connection. `None` before
    /// the connection's first publish.
    pub(super) appends: Option<Arc<Appends>>,
    /// The publishes and wills that earlier connections have left in flight.
    pub(super) pending: Option<Pending>,
    /// The wills of this client's ended connections that are due and not yet stored in the log,
    /// oldest first.
    pub(super) due_wills: Vec<Arc<DueWill>>,
}

impl SessionState {
    pub(crate) fn will(&self) -> Option<&Will> {
        self.will.as_deref()
    }

    pub(crate) fn due_wills(&self) -> &[Arc<DueWill>] {
        &self.order.due_wills
    }

    /// Returns the publishes and wills of earlier connections that are not stored yet.
    pub(crate) fn pending(&mut self) -> Option<Pending> {
        self.order
            .pending
            .take_if(|pending| pending.done.is_cancelled());
        self.order.pending.clone()
    }

    /// Tracks the publishes of the connection with `epoch`, unless that connection is fenced.
    pub(crate) fn track_appends(&mut self, epoch: u32, appends: &Arc<Appends>) {
        if self.epoch == epoch {
            self.order.appends = Some(appends.clone());
        }
    }

    /// Returns the publishes that the ended connection has left in flight, for the caller to await.
    #[must_use]
    pub(crate) fn take_appends(&mut self) -> Option<Arc<Appends>> {
        let appends = self.order.appends.take();
        appends.filter(|appends| !appends.is_settled())
    }

    /// Makes the client's later publishes and wills wait for `pending`.
    pub(crate) fn hold_until(&mut self, pending: Pending) {
        self.order.pending = Some(pending);
    }

    pub(crate) fn note_will_origin(&mut self, origin: WillOrigin) {
        self.will_origin = Some(origin);
    }

    /// Removes the will, which the caller publishes or drops.
    pub(crate) fn take_will(&mut self) -> Option<Box<Will>> {
        self.will.take()
    }

    /// Adds the will of the session's last connection to the wills that are due to be published,
    /// and returns the new entry.
    pub(crate) fn make_due(&mut self, will: Box<Will>) -> Arc<DueWill> {
        let due = Arc::new(DueWill {
            will,
            origin: self.will_origin,
            attempts: Mutex::new(None),
            caller: self.caller.clone(),
            user: self.user.clone(),
            session: self.id,
            epoch: self.connection_epoch,
            flags: AtomicU8::new(0),
        });
        self.order.due_wills.push(due.clone());
        due
    }

    /// Ends this node's attempts to publish a will that became due at `epoch`. Unless the will
    /// `is_over`, the session's record keeps it for the next owner.
    pub(crate) fn settle_will(&mut self, due: &Arc<DueWill>, epoch: u32, is_over: bool) {
        let due_wills = &mut self.order.due_wills;
        due_wills.retain(|other| !Arc::ptr_eq(other, due));
        let is_unchanged = self.epoch == epoch && !self.is_online();
        if !is_over && is_unchanged && due.needs_session_record(self.connection_epoch) {
            self.will = Some(due.will.clone());
            self.will_origin = due.origin;
        }
    }
}
