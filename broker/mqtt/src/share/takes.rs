//! The coordinator's side of a take, by which a QoS 2 message becomes the property of one session
//! (MQTT 5.0 section 4.8.2).
//!
//! ```text
//! the session stores its flights, with a token ──> Take ──> a checkpoint with the records done, and
//! the token ──> Taken ──> the PUBLISHes are sent
//! ```
//!
//! I-SHARE-3: a QoS 2 message is sent only after a checkpoint without the message is durable, so no
//! coordinator assigns the message again. A take succeeds only if the member still holds all the
//! take's records. A session that has missed the answer asks again by the token, even from another
//! node, and gets the same answer from any coordinator. The session stores each answer before the
//! next take, so the last token of each client is enough.
//!
//! The tokens are a record of `__mqtt_sessions`, which is written in one batch with each checkpoint:
//!
//! ```text
//! 11 name  -> client ids, each with the token of its last take that has succeeded
//! ```

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{
    codec::{Reader, Writer},
    coordinator::KeyValue,
    share::{Ledger, MemberId, Outcome},
};
use mainstem_record::{Offset, PartitionId};

use super::{
    coordinator::Peer,
    protocol::{Event, JoinId},
};
use crate::limits::SHARE_TAKE_KEPT_FOR;

/// The first byte of the key of the record that stores a shared subscription's granted requests for
/// QoS 2 messages. `FORMAT` is the format of the value.
const KIND: u8 = 11;
const FORMAT: u8 = 1;

/// A shared subscription's waiting, granted and rejected takes. A take is a session's request to
/// get some QoS 2 messages alone, so that no other member gets them again.
#[derive(Default)]
pub(super) struct Takes {
    /// The sessions' requests for QoS 2 messages that the shared subscription has not decided yet,
    /// in order.
    pub(super) asked: Vec<PendingTake>,
    /// The token of each client's last successful request for the shared subscription's QoS 2
    /// messages, and the time at which the token was learned.
    granted: BTreeMap<Arc<str>, (u64, Duration)>,
    /// The tokens of requests for QoS 2 messages that the shared subscription has reported as
    /// failed without having seen them, with the time. Such a request may still be in flight, and
    /// must then fail.
    rejected: BTreeMap<u64, Duration>,
    /// The shared subscription's ledger of assigned records at the time the group was removed.
    /// Members that have unsubscribed still get the records that they hold.
    pub(super) removed: Option<Ledger>,
}

/// A session's request for a shared subscription's QoS 2 messages that waits for an answer. If the
/// request is dropped unanswered, the session is told to ask again.
pub(super) struct PendingTake {
    pub(super) asker: (Arc<Peer>, JoinId),
    pub(super) client_id: Arc<str>,
    pub(super) token: u64,
    /// The member, and the QoS 2 records that the session asks to get alone. `None` if only the
    /// outcome of an earlier request is asked for.
    pub(super) held: Option<(MemberId, Vec<(PartitionId, Offset)>)>,
    pub(super) answer: Option<bool>,
}

/// Returns the key in `__mqtt_sessions` of the record that stores a shared subscription's granted
/// requests for QoS 2 messages.
pub(super) fn key(name: &str) -> Bytes {
    let mut writer = Writer::new(KIND);
    writer.text(name);
    writer.finish()
}

/// Returns the shared subscription's name, if `key` belongs to a record of granted requests for
/// QoS 2 messages.
pub(super) fn name_of(key: &[u8]) -> Option<&str> {
    Reader::versioned(key, KIND)?.text()
}

// === impl Takes ===

impl Takes {
    /// Decides the waiting requests of sessions for the shared subscription's QoS 2 messages. A
    /// request succeeds if the member still holds all its records. Each answer may be given once
    /// the next checkpoint is durable.
    pub(super) fn decide(
        &mut self,
        ledger: &mut Ledger,
        now: Duration,
    ) -> Vec<(PendingTake, bool)> {
        let asked = std::mem::take(&mut self.asked).into_iter();
        let decide = |question: PendingTake| {
            let is_taken = self.decide_one(ledger, &question, now);
            (question, is_taken)
        };
        asked.map(decide).collect()
    }

    fn decide_one(&mut self, ledger: &mut Ledger, question: &PendingTake, now: Duration) -> bool {
        let client_id = &question.client_id;
        let token = question.token;
        let last = self.granted.get(client_id);
        if last.is_some_and(|(last, _)| *last == token) {
            return true;
        }

        let Some((member, records)) = &question.held else {
            self.rejected.insert(token, now);
            return false;
        };
        if self.are_left_to(*member, records) {
            return true;
        }

        let is_held = |record: &(PartitionId, Offset)| ledger.holds(*member, *record);
        if self.rejected.contains_key(&token) || !records.iter().all(is_held) {
            return false;
        }

        for record in records {
            ledger.settle(*record, *member, Outcome::Acknowledged);
        }
        self.granted.insert(client_id.clone(), (token, now));
        true
    }

    /// Whether a member held `records` when the group was removed, so that no other member can get
    /// the records.
    pub(super) fn are_left_to(&self, member: MemberId, records: &[(PartitionId, Offset)]) -> bool {
        let holds_all =
            |ledger: &Ledger| records.iter().all(|record| ledger.holds(member, *record));
        self.removed.as_ref().is_some_and(holds_all)
    }

    /// Restores the tokens of the shared subscription's granted requests for QoS 2 messages from
    /// the stored `value`. Returns `None` if the value is corrupt.
    pub(super) fn restore(&mut self, value: &[u8], now: Duration) -> Option<()> {
        let mut reader = Reader::versioned(value, FORMAT)?;
        let granted = reader.list(|r| Some((Arc::from(r.text()?), (r.u64()?, now))))?;
        self.granted = granted.into_iter().collect();
        Some(())
    }

    /// Forgets the tokens of old requests for QoS 2 messages that no session can ask about any
    /// more. Only a persistent subscriber comes back late.
    pub(super) fn expire(&mut self, now: Duration, is_subscriber: impl Fn(&str) -> bool) {
        let is_recent = |at: Duration| now < at + SHARE_TAKE_KEPT_FOR;
        self.rejected.retain(|_, at| is_recent(*at));
        self.granted
            .retain(|client_id, (_, at)| is_recent(*at) || is_subscriber(client_id));
    }

    /// Returns the record of each client's last granted request for QoS 2 messages, which is
    /// written with a checkpoint of the shared subscription `name`. Returns `None` if there is no
    /// token to store.
    pub(super) fn record(&self, name: &str) -> Option<KeyValue> {
        if self.granted.is_empty() {
            return None;
        }
        let mut writer = Writer::new(FORMAT);
        writer.varint(self.granted.len() as u64);
        for (client_id, (token, _)) in &self.granted {
            writer.text(client_id).u64(*token);
        }
        Some(KeyValue {
            key: key(name),
            value: Some(writer.finish()),
        })
    }
}

// === impl PendingTake ===

impl Drop for PendingTake {
    fn drop(&mut self) {
        let (peer, id) = &self.asker;
        let event = self.answer.map_or(Event::Ended, Event::Taken);
        peer.outbox.push(*id, event);
    }
}
