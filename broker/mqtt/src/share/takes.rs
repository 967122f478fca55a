//! How a QoS 2 message becomes one session's, at the coordinator (MQTT 5.0 section 4.8.2).
//!
//! ```text
//! the session stores its flights, with a token ──> Take ──> a checkpoint with the records done, and
//! the token ──> Taken ──> the PUBLISHes are sent
//! ```
//!
//! I-SHARE-3: a QoS 2 message is sent only after a checkpoint without it is durable, so no coordinator
//! assigns it again. A take succeeds only if the member still holds all its records. A session that has
//! missed the answer asks again by the token, also from another node, and gets the same answer from
//! any coordinator. It stores each answer before its next take, so the last token of each client is enough.
//!
//! The tokens are a record of `__mqtt_sessions`, which is written in one batch with each checkpoint:
//!
//! ```text
//! 11 name  -> from feature level 3: client ids, each with the token of its last take that has succeeded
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

/// The kind of the record's key, and the format of its value.
const KIND: u8 = 11;
const FORMAT: u8 = 1;

/// The takes of one group.
#[derive(Default)]
pub(super) struct Takes {
    /// Those that are not decided yet, in order.
    pub(super) asked: Vec<Question>,
    /// By client id, the token of the last one that has succeeded, and when that was learned.
    granted: BTreeMap<Arc<str>, (u64, Duration)>,
    /// The tokens that were asked for and not known, and when. Their takes may still be on their way.
    rejected: BTreeMap<u64, Duration>,
    /// The ledger with which the group was removed. Members that have unsubscribed still get what they hold.
    pub(super) removed: Option<Ledger>,
}

/// A take that waits for its answer. Dropped without one, it has its session ask again.
pub(super) struct Question {
    pub(super) asker: (Arc<Peer>, JoinId),
    pub(super) client_id: Arc<str>,
    pub(super) token: u64,
    /// What is to be taken; `None` if only the outcome is asked for.
    pub(super) held: Option<(MemberId, Vec<(PartitionId, Offset)>)>,
    pub(super) answer: Option<bool>,
}

/// The key of a group's record.
pub(super) fn key(name: &str) -> Bytes {
    let mut writer = Writer::new(KIND);
    writer.text(name);
    writer.finish()
}

/// The group's name, if `key` is that of such a record.
pub(super) fn name_of(key: &[u8]) -> Option<&str> {
    Reader::versioned(key, KIND)?.text()
}

// === impl Takes ===

impl Takes {
    /// Decides what was asked. Each answer may be given once the next checkpoint is durable.
    pub(super) fn decide(&mut self, ledger: &mut Ledger, now: Duration) -> Vec<(Question, bool)> {
        let asked = std::mem::take(&mut self.asked).into_iter();
        let decide = |question: Question| {
            let is_taken = self.decide_one(ledger, &question, now);
            (question, is_taken)
        };
        asked.map(decide).collect()
    }

    fn decide_one(&mut self, ledger: &mut Ledger, question: &Question, now: Duration) -> bool {
        let (client_id, token) = (&question.client_id, question.token);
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

    /// Whether a member held `records` when the group was removed, so that nobody else can get them.
    pub(super) fn are_left_to(&self, member: MemberId, records: &[(PartitionId, Offset)]) -> bool {
        let holds_all = |ledger: &Ledger| records.iter().all(|it| ledger.holds(member, *it));
        self.removed.as_ref().is_some_and(holds_all)
    }

    /// Continues from the value of the group's record; `None` if that is corrupt.
    pub(super) fn restore(&mut self, value: &[u8], now: Duration) -> Option<()> {
        let mut reader = Reader::versioned(value, FORMAT)?;
        let granted = reader.list(|r| Some((Arc::from(r.text()?), (r.u64()?, now))))?;
        self.granted = granted.into_iter().collect();
        Some(())
    }

    /// Forgets what no session can ask for any more: only a persistent subscriber comes back late.
    pub(super) fn expire(&mut self, now: Duration, is_subscriber: impl Fn(&str) -> bool) {
        let is_recent = |at: Duration| now < at + SHARE_TAKE_KEPT_FOR;
        self.rejected.retain(|_, at| is_recent(*at));
        self.granted
            .retain(|client_id, (_, at)| is_recent(*at) || is_subscriber(client_id));
    }

    /// The record that goes with a checkpoint of the group `name`, if it needs one.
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

// === impl Question ===

impl Drop for Question {
    fn drop(&mut self) {
        let (peer, id) = &self.asker;
        let event = self.answer.map_or(Event::Ended, Event::Taken);
        peer.outbox.push(*id, event);
    }
}
