//! The intents of inbound QoS 2 publishes, and the marks that say that a publish is stored.
//!
//! A partition's producer state holds only the last sequences of a session, and a client may have
//! thousands of unreleased publishes. So while more than [`QOS2_UNANSWERED_MAX`] are unreleased,
//! each new intent carries marks for the publishes that are stored by then, and a resend of a
//! marked publish is not appended at all. A partition also evicts the sessions that were silent
//! longest, so the end of a connection writes the marks too. A publish that is still unmarked is
//! searched for in the log (`../connection/search.rs`).
//!
//! An intent names the publish's partition, so a resend goes there even if routes or partitions
//! have changed.
//!
//! [`QOS2_UNANSWERED_MAX`]: crate::QOS2_UNANSWERED_MAX

use mainstem_broker_core::coordinator::KeyValue;
use mainstem_record::{Offset, PartitionId};

use super::{SessionEntry, SessionState};
use crate::session::records::{Intent, Key};

/// A QoS 2 publish that was received from the client and awaits PUBREL.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Inbound {
    pub(crate) sequence: u64,
    /// The partition to which the QoS 2 publish was last appended, if known.
    pub(crate) partition: Option<PartitionId>,
    /// The time at which this QoS 2 publish first arrived, in milliseconds since the Unix epoch,
    /// from which the log is searched after a resend. `None` if the stored intent has no time.
    pub(crate) since_ms: Option<i64>,
    /// The offset up to which `partition` has been searched without finding an earlier copy of the
    /// QoS 2 publish.
    pub(crate) searched_to: Offset,
    /// True if the session's record of this QoS 2 packet id and sequence (the intent) is known to
    /// be durable.
    pub(crate) is_intended: bool,
    /// True if the QoS 2 publish is known to be durable in its partition.
    pub(crate) is_stored: bool,
    pub(crate) mark: Mark,
}

/// Whether the session's stored intent for an unreleased QoS 2 publish has been updated to say that
/// the publish is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mark {
    Unwritten,
    Written,
    /// PUBREL has arrived and the QoS 2 publish's intent is being deleted. Marking the intent as
    /// stored would bring it back.
    Released,
}

// === impl Inbound ===

impl Inbound {
    /// Whether the QoS 2 publish is durable, but the session's stored intent does not say so yet.
    fn is_due(&self) -> bool {
        self.is_stored && self.mark == Mark::Unwritten
    }

    /// Rebuilds the state of a QoS 2 publish that awaits PUBREL from the session's stored intent.
    pub(crate) fn of(intent: Intent) -> Self {
        Self {
            sequence: intent.sequence,
            partition: intent.partition,
            since_ms: intent.since_ms,
            searched_to: Offset::ZERO,
            is_intended: true,
            is_stored: intent.is_stored,
            mark: if intent.is_stored {
                Mark::Written
            } else {
                Mark::Unwritten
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

    /// Returns the records that mark the session's unreleased QoS 2 publishes as stored, where that
    /// is not yet recorded. These marks count as written from here on.
    pub(crate) fn marks(&self, state: &mut SessionState) -> Vec<KeyValue> {
        let due = self.due_marks(state);
        for known in state.inbound.values_mut().filter(|known| known.is_due()) {
            known.mark = Mark::Written;
        }
        due
    }

    /// Returns the records that mark the session's unreleased QoS 2 publishes as stored, where that
    /// is not yet recorded. The marks do not count as written yet.
    pub(crate) fn due_marks(&self, state: &SessionState) -> Vec<KeyValue> {
        let due = state.inbound.iter().filter(|(_, known)| known.is_due());
        let mut due: Vec<_> = due.map(|(id, known)| (*id, known.sequence)).collect();
        // Sort, so that the same state gives the same batch whatever the order of the map.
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

    /// Causes the records that mark unreleased QoS 2 publishes as stored to be written again, after
    /// the failure of a write that may have contained such records.
    pub(crate) fn forget_marks(&self) {
        for known in self.state.lock().inbound.values_mut() {
            if known.mark == Mark::Written {
                known.mark = Mark::Unwritten;
            }
        }
    }
}
