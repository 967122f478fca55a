//! Wills that are due and not stored yet.
//!
//! A session's record holds the will of one connection. If the client reconnects before that will
//! is stored, the will gets a separate record, from which any later owner of the session can
//! publish it. A QoS 2 will always gets a separate record, which names the will's partition
//! (`../wills/intents.rs`).

use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};

use mainstem_broker_core::{Caller, coordinator::KeyValue};
use mainstem_broker_mapping::{QoS, User};
use mainstem_log::Qos2Id;
use mainstem_record::Offset;
use parking_lot::Mutex;

use crate::{
    session::records::{Key, SessionRecord, WillIntent, WillOrigin},
    types::Will,
};

/// The bit of [`DueWill::flags`] which says that a due will may have its own record in
/// `__mqtt_sessions`. The bit `OVER` says that the will no longer needs such a record.
pub(crate) const RECORDED: u8 = 1;
pub(crate) const OVER: u8 = 2;

/// The will of an ended connection that is due to be published, and is not stored in the log yet.
pub(crate) struct DueWill {
    pub(crate) will: Box<Will>,
    pub(crate) origin: Option<WillOrigin>,
    /// The partition to which this QoS 2 will may already have been published, and how far that
    /// partition has been searched for a copy. `None` before the first attempt.
    pub(crate) attempts: Mutex<Option<Attempts>>,
    pub(crate) caller: Caller,
    pub(crate) user: Option<Arc<User>>,
    /// The id of the session whose connection left this will. Together with `epoch`, the id
    /// deduplicates a QoS 2 will.
    pub(super) session: [u8; 16],
    pub(crate) epoch: u32,
    pub(crate) flags: AtomicU8,
}

// === impl DueWill ===

impl DueWill {
    /// Rebuilds an unpublished will from the will's own record in `__mqtt_sessions`. Returns `None`
    /// if the record has no will.
    pub(crate) fn of(
        record: SessionRecord,
        caller: Caller,
        user: Option<Arc<User>>,
    ) -> Option<Self> {
        Some(Self {
            will: Box::new(record.will?),
            origin: record.will_origin,
            attempts: Mutex::new(record.will_intent.map(|intent| Attempts::new(intent, true))),
            caller,
            user,
            session: record.id,
            epoch: record.epoch,
            flags: AtomicU8::new(RECORDED),
        })
    }

    /// Returns the identity by which a partition deduplicates a QoS 2 will, or `None` for a lower
    /// QoS. The session id differs from that of the client's publishes, so that neither's epoch
    /// fences the other.
    pub(crate) fn identity(&self) -> Option<Qos2Id> {
        let mut session = self.session;
        session[15] ^= 1;
        (self.will.qos == QoS::ExactlyOnce).then_some(Qos2Id {
            session,
            epoch: self.epoch,
            sequence: u64::from(self.epoch),
        })
    }

    /// Whether the session's record has to keep the will for the next owner. The write of a
    /// separate record may have failed.
    pub(crate) fn needs_session_record(&self, connection_epoch: u32) -> bool {
        self.epoch == connection_epoch || self.flags.load(Ordering::SeqCst) & RECORDED == 0
    }

    pub(crate) fn key(&self, client: &str) -> bytes::Bytes {
        let epoch = self.epoch;
        Key::Will { client, epoch }.encode()
    }

    /// Builds the record of `__mqtt_sessions` that keeps this unpublished will apart from the
    /// session's record. Returns `None` if the will is already published or dropped.
    pub(crate) fn record(&self, client: &str) -> Option<KeyValue> {
        let is_over = self.flags.fetch_or(RECORDED, Ordering::SeqCst) & OVER != 0;
        let address = self.caller.address.ip();
        let record = SessionRecord {
            id: self.session,
            epoch: self.epoch,
            expiry_s: 0,
            offline_since_ms: None,
            will: Some((*self.will).clone()),
            will_intent: self.attempts.lock().map(|attempts| attempts.intent),
            will_origin: self.origin,
            user: self.user.as_deref().map(|user| (user.clone(), address)),
            login_rights: self.caller.login_rights.clone(),
        };
        (!is_over).then(|| KeyValue {
            key: self.key(client),
            value: Some(record.encode()),
        })
    }
}

/// The record of earlier attempts to publish a QoS 2 will, by which a retry avoids a duplicate: the
/// target partition, and how far the partition has been searched.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Attempts {
    pub(crate) intent: WillIntent,
    pub(crate) is_durable: bool,
    /// The offset up to which the will's target partition has been searched without finding an
    /// earlier copy of the will.
    pub(crate) searched_to: Offset,
}

// === impl Attempts ===

impl Attempts {
    pub(crate) fn new(intent: WillIntent, is_durable: bool) -> Self {
        Self {
            intent,
            is_durable,
            searched_to: Offset::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::exactly_once::{start, will};

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn due_will_whose_record_cannot_be_stored_keeps_a_new_connection_out() {
        let node = start().await;
        let device = node.connect("d", 1000).await.session;
        let (connections, entry) = (&device.connections, &device.entry);
        let will = Box::new(will(QoS::AtLeastOnce));
        let _due = entry.state.lock().make_due(will);
        assert!(Box::pin(connections.wills.record_due_wills(entry)).await);

        connections.core.close().await;
        connections.core.log.close().await.expect("the log closes");
        assert!(!Box::pin(connections.wills.record_due_wills(entry)).await);
    }
}
