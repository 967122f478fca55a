//! The intents of inbound QoS 2 publishes, and their marks.
//!
//! A partition remembers only the last sequences of a session, and a client may have thousands of
//! publishes unreleased. So while more than [`QOS2_UNANSWERED_MAX`] are, each new intent carries
//! marks for those that are stored by now, and a resend of a marked one is not appended at all. A
//! partition also forgets the sessions that were silent longest, so the end of a connection writes the marks too.
//! What is not marked then is searched for in the log (`../connection/search.rs`).
//!
//! An intent names its partition, so a resend goes there even if routes or partitions have changed.
//!
//! [`QOS2_UNANSWERED_MAX`]: crate::QOS2_UNANSWERED_MAX

use mainstem_broker_core::coordinator::KeyValue;
use mainstem_record::{Offset, PartitionId};

use super::{SessionEntry, SessionState};
use crate::session::records::{Intent, Key};

/// An inbound QoS 2 publish that is not released.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inbound {
    pub(crate) sequence: u64,
    /// Where it was appended last, if that is known.
    pub(crate) partition: Option<PartitionId>,
    /// When it first came, in milliseconds since the Unix epoch, if that is known.
    pub(crate) since_ms: Option<i64>,
    /// Its record is not below this offset of that partition.
    pub(crate) searched_to: Offset,
    /// The intent is known to be durable.
    pub(crate) is_intended: bool,
    /// The record is known to be durable.
    pub(crate) is_stored: bool,
    pub(crate) mark: Mark,
}

/// Whether an intent says that its record is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    Unwritten,
    Written,
    /// The intent is being deleted, and a mark would bring it back.
    Released,
}

// === impl Inbound ===

impl Inbound {
    /// Whether its record is stored, and its intent does not say so.
    fn is_due(&self) -> bool {
        self.is_stored && self.mark == Mark::Unwritten
    }

    /// As the session's records have it.
    pub(crate) fn of(intent: Intent) -> Self {
        Self {
            sequence: intent.sequence,
            partition: intent.partition,
            since_ms: intent.since_ms,
            searched_to: Offset::ZERO,
            is_intended: true,
            is_stored: intent.is_stored,
            mark: match intent.is_stored {
                true => Mark::Written,
                false => Mark::Unwritten,
            },
        }
    }
}

// === impl SessionEntry ===

impl SessionEntry {
    pub(crate) fn intent(&self, packet_id: u16, intent: Intent) -> KeyValue {
        let client = &self.client_id;
        KeyValue {
            key: Key::Intent { client, packet_id }.encode(),
            value: Some(intent.encode()),
        }
    }

    /// The marks that are due, which count as written from here on.
    pub(crate) fn marks(&self, state: &mut SessionState) -> Vec<KeyValue> {
        let due = self.due_marks(state);
        for known in state.inbound.values_mut().filter(|known| known.is_due()) {
            known.mark = Mark::Written;
        }
        due
    }

    /// The marks that are due, and stay so.
    pub(crate) fn due_marks(&self, state: &SessionState) -> Vec<KeyValue> {
        let due = state.inbound.iter().filter(|(_, known)| known.is_due());
        let mut due: Vec<_> = due.map(|(id, known)| (*id, known.sequence)).collect();
        // The same state is the same batch, whatever the order of the map.
        due.sort_unstable();
        let mark = |(packet_id, sequence)| {
            let intent = Intent {
                sequence,
                is_stored: true,
                partition: None,
                since_ms: None,
            };
            self.intent(packet_id, intent)
        };
        due.into_iter().map(mark).collect()
    }

    /// A write that may have had marks has failed: they are due again.
    pub(crate) fn forget_marks(&self) {
        for known in self.state.lock().inbound.values_mut() {
            if known.mark == Mark::Written {
                known.mark = Mark::Unwritten;
            }
        }
    }
}
