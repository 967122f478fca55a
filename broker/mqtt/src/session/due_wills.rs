//! Wills that are due and not stored yet.
//!
//! A session's record has the will of one connection. If the client is back before that will is stored, the
//! will gets a record of its own, from which any later owner of the session publishes it. A QoS 2 will always
//! gets one, which names its partition (`will_intents.rs`).

use std::sync::{
    Arc,
    atomic::{AtomicU8, Ordering},
};

use mainstem_broker_core::{Caller, coordinator::KeyValue};
use mainstem_broker_mapping::{QoS, User};
use mainstem_log::Qos2Id;
use mainstem_metadata::FeatureLevel;
use parking_lot::Mutex;

use super::{
    SessionEntry, State,
    records::{Key, SessionRecord},
    store,
    will_intents::Attempts,
};
use crate::{
    PublishError, Will,
    hub::Hub,
    limits::{OVERDUE_WILL_PAUSE, RETRY_PAUSE},
};

/// The bits of [`DueWill::flags`]: it may have a record of its own; it needs none any more.
const RECORDED: u8 = 1;
const OVER: u8 = 2;

/// The will of a connection that has ended.
pub(crate) struct DueWill {
    pub(crate) will: Box<Will>,
    /// Of QoS 2, once it has been tried.
    pub(super) attempts: Mutex<Option<Attempts>>,
    pub(crate) caller: Caller,
    pub(crate) user: Option<Arc<User>>,
    /// The id of the connection's session, and the connection's owner epoch.
    session: [u8; 16],
    epoch: u32,
    flags: AtomicU8,
}

// === impl DueWill ===

impl DueWill {
    /// As its own record has it.
    pub(super) fn of(
        record: SessionRecord,
        (caller, user): (Caller, Option<Arc<User>>),
    ) -> Option<Self> {
        Some(Self {
            will: Box::new(record.will?),
            attempts: Mutex::new(record.will_intent.map(|it| Attempts::new(it, true))),
            caller,
            user,
            session: record.id,
            epoch: record.epoch,
            flags: AtomicU8::new(RECORDED),
        })
    }

    /// Its session id differs from that of the publishes, so that neither's epoch fences the other.
    pub(super) fn identity(&self) -> Option<Qos2Id> {
        let mut session = self.session;
        session[15] ^= 1;
        (self.will.qos == QoS::ExactlyOnce).then_some(Qos2Id {
            session,
            epoch: self.epoch,
            sequence: u64::from(self.epoch),
        })
    }

    /// Whether the session's record has to keep it for the next owner. A record of its own may have failed.
    pub(super) fn needs_session_record(&self, state: &State) -> bool {
        self.epoch == state.connection_epoch || self.flags.load(Ordering::SeqCst) & RECORDED == 0
    }

    fn key(&self, client: &str) -> bytes::Bytes {
        let epoch = self.epoch;
        Key::Will { client, epoch }.encode()
    }

    /// Its record, unless it is over.
    pub(super) fn record(&self, client: &str) -> Option<KeyValue> {
        let is_over = self.flags.fetch_or(RECORDED, Ordering::SeqCst) & OVER != 0;
        let address = self.caller.address.ip();
        let record = SessionRecord {
            id: self.session,
            epoch: self.epoch,
            expiry_s: 0,
            offline_since_ms: None,
            will: Some((*self.will).clone()),
            will_intent: self.attempts.lock().map(|it| it.intent),
            user: self.user.as_deref().map(|user| (user.clone(), address)),
            login_rights: self.caller.login_rights.clone(),
        };
        (!is_over).then(|| KeyValue {
            key: self.key(client),
            value: Some(record.encode()),
        })
    }
}

// === impl State ===

impl State {
    /// The will of the last connection is to be published.
    pub(crate) fn make_due(&mut self, will: Box<Will>) -> Arc<DueWill> {
        let due = Arc::new(DueWill {
            will,
            attempts: Mutex::new(None),
            caller: self.caller.clone(),
            user: self.user.clone(),
            session: self.id,
            epoch: self.connection_epoch,
            flags: AtomicU8::new(0),
        });
        self.due_wills.push(due.clone());
        due
    }
}

// === impl Hub ===

impl Hub {
    /// Stores the records of the due wills, before a new connection replaces the session's record. Each is
    /// retried until it or its will is stored. `false` if this node stops first. The caller holds `control`.
    pub(super) async fn record_due_wills(&self, entry: &SessionEntry) -> bool {
        if self.core.image().feature_level < FeatureLevel::V3 {
            return true;
        }
        let (epoch, due_wills) = {
            let state = entry.state.lock();
            (state.epoch, state.due_wills.clone())
        };
        // One batch for each, because a will can be large.
        for due in due_wills {
            loop {
                let build = |_: &mut State| Vec::from_iter(due.record(&entry.client_id));
                let Err(error) = self.write_durable(entry, epoch, build).await else {
                    break;
                };
                tracing::warn!(client_id = %entry.client_id, %error, "failed to persist a due will");
                if !matches!(error, PublishError::Transient(_)) {
                    break;
                }
                let pause = self.core.env.sleep(OVERDUE_WILL_PAUSE);
                if self.core.stop.run_until_cancelled(pause).await.is_none() {
                    return false;
                }
            }
        }
        true
    }

    /// A will is stored or rejected. If it has a record of its own, returns when no later owner would
    /// publish it, or when this node is stopping or has lost the session.
    pub(super) async fn delete_due_will(&self, entry: &SessionEntry, due: &DueWill) {
        if due.flags.fetch_or(OVER, Ordering::SeqCst) & RECORDED == 0 {
            return;
        }
        loop {
            let epoch = match &*entry.state.lock() {
                state if state.gone => return,
                state => state.epoch,
            };
            let build = |state: &mut State| {
                let (key, value) = (due.key(&entry.client_id), None);
                let mut records = vec![KeyValue { key, value }];
                // One batch, or the session's record could keep the will without its intent. A later
                // connection that has ended has replaced that record, which may have its due will.
                if state.online || state.connection_epoch == due.epoch {
                    records.push(store::session(&entry.client_id, state));
                }
                records
            };
            if self.write_durable(entry, epoch, build).await.is_ok() {
                return;
            }
            let pause = self.core.env.sleep(RETRY_PAUSE);
            if self.core.stop.run_until_cancelled(pause).await.is_none() {
                return;
            }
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
        let (hub, entry) = (&device.hub, &device.entry);
        let will = Box::new(will(QoS::AtLeastOnce));
        let _due = entry.state.lock().make_due(will);
        assert!(Box::pin(hub.record_due_wills(entry)).await);

        hub.core.close().await;
        hub.core.log.close().await.expect("the log closes");
        assert!(!Box::pin(hub.record_due_wills(entry)).await);
    }
}
