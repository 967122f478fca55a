//! The life of a session on this node, and the inputs that move the session through that life.
//!
//! ```text
//!                     Offline ── connect ──> Online
//!                        │    <── detach ───   │
//!  park, remove,         │                     │ lose
//!  discard_unused, lose  v                     v
//!                      Gone   ── connect ──>  Lost
//!                             <── detach ───
//! ```
//!
//! The caller of each transition holds the session's `control` lock, except for `lose`. Another
//! node's claim can thus arrive between any two inputs, even during a CONNECT. That CONNECT fails at
//! its first write, because no input leads back from `Lost` or `Gone`.

use std::{mem, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::{Caller, routing::wire::Claim};
use mainstem_broker_mapping::User;
use mainstem_log::Qos2Id;

use super::{SessionState, connection::Connection, publishes::Inbound};
use crate::{
    mount::MountPoint,
    session::{
        inbox::Returned,
        records::{Key, WillOrigin},
        state::TimerKey,
    },
    types::{Disconnect, Will},
};

pub(super) enum Life {
    /// The session has no connection, and waits for the timers of its will delay and expiry.
    Offline(Absence, Vec<TimerKey>),
    Online(Connection),
    /// Another node has claimed the session, and delivery to the connection has yet to stop.
    Lost(Connection),
    /// The session has ended, has moved to another node, or is parked.
    Gone(Absence),
}

/// The state that exists only while a session has no connection.
#[derive(Clone, Copy, Default)]
pub(super) struct Absence {
    /// The time at which the session went offline, in milliseconds since the Unix epoch.
    since_ms: i64,
    /// True if a connection to this node has ended, and false if the session was loaded.
    follows_connection: bool,
    /// True once the session has been durably stored as offline.
    is_stored: bool,
    /// True if this node has given the session up, so that another node may own it by now.
    is_released: bool,
}

/// An accepted CONNECT.
pub(crate) struct Connect {
    pub(crate) caller: Caller,
    pub(crate) user: Option<Arc<User>>,
    pub(crate) mount_point: Option<Arc<MountPoint>>,
    pub(crate) expiry_s: u32,
    pub(crate) will: Option<Box<Will>>,
    pub(crate) will_origin: Option<WillOrigin>,
    pub(crate) session_present: bool,
    /// True if the connection finishes its received packets when a takeover asks for that.
    pub(crate) hands_over: bool,
}

/// The effects of a CONNECT on the session that it finds.
pub(crate) struct Takeover {
    pub(crate) session_present: bool,
    pub(crate) will_to_publish: Option<Box<Will>>,
}

/// The effects of the end of a session.
pub(crate) struct Ending {
    pub(crate) will_to_publish: Option<Box<Will>>,
    pub(crate) timers_to_cancel: Vec<TimerKey>,
}

/// The effects of another node's claim.
pub(crate) struct Loss {
    /// This node's claim, if publishes or wills may still be in flight under it.
    pub(crate) claim_to_fence: Option<Claim>,
    pub(crate) timers_to_cancel: Vec<TimerKey>,
}

// === impl Life ===

impl Life {
    pub(super) fn offline_since(since_ms: i64) -> Self {
        let absence = Absence {
            since_ms,
            ..Absence::default()
        };
        Self::Offline(absence, Vec::new())
    }

    fn absence(&self) -> Option<&Absence> {
        match self {
            Self::Offline(absence, _) | Self::Gone(absence) => Some(absence),
            Self::Online(_) | Self::Lost(_) => None,
        }
    }

    fn take_timers(&mut self) -> Vec<TimerKey> {
        match self {
            Self::Offline(_, timers) => mem::take(timers),
            _ => Vec::new(),
        }
    }

    /// Gives up the session's entry for good, and returns the timers that were running.
    fn abandon(&mut self) -> Vec<TimerKey> {
        let timers = self.take_timers();
        *self = match mem::replace(self, Self::Gone(Absence::default())) {
            Self::Offline(absence, _) | Self::Gone(absence) => Self::Gone(absence),
            Self::Online(connection) | Self::Lost(connection) => Self::Lost(connection),
        };
        timers
    }
}

// === impl SessionState ===

impl SessionState {
    /// Whether the session has a connection, even one that another node's claim has fenced.
    pub(crate) fn is_online(&self) -> bool {
        matches!(self.life, Life::Online(_) | Life::Lost(_))
    }

    /// Whether the session has no connection, and is not gone.
    pub(crate) fn is_kept_offline(&self) -> bool {
        matches!(self.life, Life::Offline(..))
    }

    /// Whether this entry no longer stands for the session, which must be looked up again.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.life, Life::Lost(_) | Life::Gone(_))
    }

    /// Whether the session has ended, and at most waits for the will to be stored.
    pub(crate) fn is_over(&self) -> bool {
        self.is_gone() || (!self.is_online() && !self.is_persistent())
    }

    pub(crate) fn offline_since_ms(&self) -> Option<i64> {
        self.life.absence().map(|absence| absence.since_ms)
    }

    pub(crate) fn is_offline_stored(&self) -> bool {
        self.life.absence().is_some_and(|absence| absence.is_stored)
    }

    /// Whether the end of the session's last connection to this node has yet to be stored.
    pub(crate) fn has_unstored_end(&self) -> bool {
        let absence = self.life.absence();
        absence.is_some_and(|absence| absence.follows_connection && !absence.is_stored)
    }

    pub(crate) fn is_released(&self) -> bool {
        matches!(self.life.absence(), Some(absence) if absence.is_released)
    }

    /// Whether the offline session can be dropped from memory, because the stored records hold all
    /// of it and only the expiry is still to come. A will has a timer, and unreleased QoS 2
    /// publishes and retained phases have more state in memory than is written.
    pub(crate) fn is_parkable(&self) -> bool {
        self.is_kept_offline()
            && self.is_persistent()
            && self.will.is_none()
            && self.inbound.values().all(Inbound::is_released)
            && !self.inbox.retained().is_some_and(|all| all.is_active())
            && !self.inbox.has_deliverable(1)
    }

    /// Decides whether a CONNECT resumes the session. If so, a will with a delay is dropped (MQTT
    /// 5.0 section 3.1.3.2.2).
    #[must_use]
    pub(crate) fn take_over(&mut self, is_clean: bool) -> Takeover {
        let session_present = !is_clean && self.is_persistent() && self.epoch > 0;
        let will = self.will.take();
        Takeover {
            session_present,
            will_to_publish: will.filter(|will| !session_present || will.delay_s == 0),
        }
    }

    /// Returns a copy of the will that [`Self::take_over`] drops if the session is resumed.
    pub(crate) fn delayed_will(&self) -> Option<Box<Will>> {
        self.will.as_ref().filter(|will| will.delay_s > 0).cloned()
    }

    /// Puts the will back after a takeover whose CONNECT is rejected.
    pub(crate) fn restore_will(&mut self, will: Option<Box<Will>>) {
        self.will = will;
    }

    /// Gives the session a connection under a new epoch, and returns the timers to cancel.
    #[must_use]
    pub(crate) fn connect(&mut self, connect: Connect) -> Vec<TimerKey> {
        debug_assert!(
            self.order.appends.is_none(),
            "the former connection's publishes are wound up first (I-MQTT-5)"
        );
        debug_assert!(
            self.presence.is_none(),
            "the former connection's end is reported first (I-MQTT-11)"
        );

        self.fence();
        self.connection_epoch = self.epoch;
        if !connect.session_present && connect.expiry_s == 0 {
            self.id = Qos2Id::transient_session(self.id);
        }

        self.publishes = 0;
        self.expiry_s = connect.expiry_s;
        self.was_persistent |= connect.expiry_s > 0;
        self.caller = connect.caller;
        self.user = connect.user;
        self.mount_point = connect.mount_point;
        self.rights = None;
        self.will = connect.will;
        self.will_origin = connect.will_origin;

        let timers = self.life.take_timers();
        self.enter(Life::Online(Connection::new(connect.hands_over)));
        timers
    }

    /// Stops delivery to the connection, and keeps the positions to resume from. Returns the
    /// records that go back to shared subscriptions.
    #[must_use]
    pub(crate) fn detach(&mut self, now_ms: i64) -> Returned {
        debug_assert!(self.is_online(), "a connection is detached once");
        let absence = Absence {
            since_ms: now_ms,
            follows_connection: true,
            ..Absence::default()
        };
        self.enter(Life::Offline(absence, Vec::new()));
        self.rights = None;
        self.note_end("connection_lost", || now_ms);
        self.detach_checked()
    }

    /// Moves to `next`, or to its counterpart for a session that is gone.
    fn enter(&mut self, next: Life) {
        let is_gone = self.is_gone();
        self.life = next;
        if is_gone {
            self.life.abandon();
        }
    }

    /// Raises the epoch, so that the calls of earlier connections are rejected. The epoch orders
    /// QoS 2 sequences, so the epoch never wraps.
    pub(crate) fn fence(&mut self) {
        debug_assert!(
            !matches!(self.life, Life::Online(_)),
            "an online session has the epoch of its connection (I-MQTT-4)"
        );
        self.epoch = self.epoch.saturating_add(1);
    }

    /// Applies the way in which the detached connection ended to the expiry and the will.
    pub(crate) fn disconnect(&mut self, end: &Disconnect, expiry_s_max: u32) {
        if let Some(expiry_s) = end.session_expiry_s
            && self.is_persistent()
        {
            self.expiry_s = expiry_s.min(expiry_s_max);
        }
        if !end.publish_will {
            self.will = None;
        }
    }

    /// Keeps the keys of timers for cancelling them. A session that is gone ignores its timers.
    pub(crate) fn note_timers(&mut self, keys: Vec<TimerKey>) {
        debug_assert!(!self.is_online(), "timers run only without a connection");
        if let Life::Offline(_, timers) = &mut self.life {
            timers.extend(keys);
        }
    }

    /// Notes whether the session was durably stored after the connection with `epoch` ended. That
    /// write must have included the tombstones for [`Self::unfinished_pubrels`].
    pub(crate) fn note_stored(&mut self, epoch: u32, is_durable: bool) {
        if !is_durable || self.epoch != epoch {
            return;
        }

        if let Life::Offline(absence, _) | Life::Gone(absence) = &mut self.life {
            absence.is_stored = true;
            self.inbound.retain(|_, known| !known.is_released());
        }
    }

    /// Gives the session up for another node, and returns the will to publish. A will with a delay
    /// stays, because the new connection decides whether that will is published.
    #[must_use]
    pub(crate) fn release(&mut self) -> Option<Box<Will>> {
        debug_assert!(!self.is_online(), "the connection is fenced first");
        if let Life::Offline(absence, _) | Life::Gone(absence) = &mut self.life {
            absence.is_released = true;
        }
        self.will.take_if(|will| will.delay_s == 0)
    }

    /// Makes sure that no connection resumes the session. The will stays until [`Self::end`].
    pub(crate) fn expire(&mut self) {
        debug_assert!(!self.is_online(), "a connected session does not expire");
        self.expiry_s = 0;
    }

    /// Ends the session, unless it is gone. The entry stays until [`Self::remove`].
    #[must_use]
    pub(crate) fn end(&mut self) -> Option<Ending> {
        if self.is_gone() {
            return None;
        }
        self.expire();
        Some(Ending {
            will_to_publish: self.will.take(),
            timers_to_cancel: self.life.take_timers(),
        })
    }

    /// Gives up the entry of a session that ended at `epoch`, and returns the keys to delete.
    /// Returns `None` if the session has moved on since, or keeps a will for the next owner.
    #[must_use]
    pub(crate) fn remove(&mut self, client: &str, epoch: u32) -> Option<Vec<Bytes>> {
        if self.is_gone() || self.epoch != epoch || self.will.is_some() {
            return None;
        }
        debug_assert!(self.is_over(), "only an ended session is deleted");
        self.life.abandon();
        let mut keys = self.stored_keys(client);
        keys.extend(self.claim().map(|_| Key::Claim { client }.encode()));
        self.subscriptions.clear();
        Some(keys)
    }

    /// Gives up the entry if a failed CONNECT has left the session empty, and returns whether so.
    #[must_use]
    pub(crate) fn discard_unused(&mut self) -> bool {
        let is_unused = !self.is_online() && !self.is_persistent() && !self.is_stored();
        if is_unused {
            self.life.abandon();
        }
        is_unused
    }

    /// Gives up the entry of a session that was stored at `epoch`, and returns the timers to cancel.
    /// Returns `None` if the records do not hold all of the session.
    #[must_use]
    pub(crate) fn park(&mut self, epoch: u32) -> Option<Vec<TimerKey>> {
        if self.epoch != epoch || !self.is_parkable() || self.pending().is_some() {
            return None;
        }
        debug_assert!(
            self.is_offline_stored(),
            "positions are durable before they leave memory (I-MQTT-1)"
        );
        Some(self.life.abandon())
    }

    /// Gives the session up after another node's claim, unless the session is gone already.
    #[must_use]
    pub(crate) fn lose(&mut self) -> Option<Loss> {
        if self.is_gone() {
            return None;
        }

        let claim_to_fence = if self.is_online() || self.pending().is_some() {
            self.claim()
        } else {
            None
        };
        let loss = Loss {
            claim_to_fence,
            timers_to_cancel: self.life.abandon(),
        };

        self.fence();
        self.will = None;
        self.order.appends = None;
        Some(loss)
    }
}
