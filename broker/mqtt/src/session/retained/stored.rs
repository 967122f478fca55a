//! Stores retained phases in a session's outbound record, together with the positions and the
//! messages in flight, so that the next owner sends the remaining retained messages.

use std::{collections::BTreeSet, num::NonZeroU64, sync::Arc};

use mainstem_broker_mapping::QoS;
use mainstem_record::{Offset, PartitionId};

use super::{
    PendingRetained,
    phase::{Phase, Stage, StoredPhase},
};
use crate::session::{
    inbox::{Inbox, delivery::WalkId},
    records::{OutboundRecord, WalkRecord},
    state::{machine::SubscriptionMap, subscription::Subscription},
};

/// The maximum bytes of QoS 0 and 1 filters that a session's record lists as having retained
/// messages to come. Beyond that, [`ALL_FILTERS`] is stored instead.
const FILTER_BYTES_MAX: usize = 64 << 10;
/// The stored marker which says that all of a session's subscriptions of QoS 0 and 1 may have
/// retained messages to come. No real filter is empty.
const ALL_FILTERS: &str = "";
/// The maximum bytes that a session's record holds of QoS 2 subscriptions' cursors over retained
/// messages.
const WALK_BYTES_MAX: usize = 4 << 20;

/// Returns the session's unsent retained messages in stored form: the filters of QoS 0 and 1
/// subscriptions, and the cursors of QoS 2 subscriptions.
pub(crate) fn retained_record(inbox: &Inbox) -> (Vec<String>, Vec<WalkRecord>) {
    let pending = match inbox.retained() {
        Some(pending) if has_unsent_retained(inbox) => pending,
        _ => return (Vec::new(), Vec::new()),
    };

    let plain = pending
        .phases
        .iter()
        .filter(|(_, phase)| matches!(phase.stored, StoredPhase::Filter));
    let bytes: usize = plain.clone().map(|(filter, _)| filter.len()).sum();
    let filters = if bytes > FILTER_BYTES_MAX {
        vec![ALL_FILTERS.to_owned()]
    } else {
        plain.map(|(filter, _)| filter.to_string()).collect()
    };
    (filters, pending.cursors().cloned().collect())
}

impl PendingRetained {
    /// Restores which subscriptions have retained messages to come, from the state that
    /// [`retained_record`] has stored.
    pub(crate) fn restore(&mut self, all: &SubscriptionMap, stored: &OutboundRecord) {
        self.is_stored = true;
        let listed: BTreeSet<&str> = stored.retained.iter().map(String::as_str).collect();
        for (filter, subscription) in all {
            let is_implied = subscription.options.qos != QoS::ExactlyOnce;
            if listed.contains(&**filter) || (is_implied && listed.contains(ALL_FILTERS)) {
                let phase = Phase::new(subscription.clone(), false, StoredPhase::Filter);
                self.insert(phase, Stage::Interrupted);
            }
        }
        for cursor in &stored.walks {
            if let Some(subscription) = all.get(&cursor.filter) {
                let walk = StoredPhase::Walk(self.next_walk_id(), cursor.clone());
                let phase = Phase::new(subscription.clone(), false, walk);
                self.insert(phase, Stage::Interrupted);
            }
        }
    }

    fn next_walk_id(&mut self) -> WalkId {
        WalkId(NonZeroU64::MIN.saturating_add(self.next_number()))
    }

    fn cursors(&self) -> impl Iterator<Item = &WalkRecord> {
        let phases = self.walks.values().map(|filter| &self.phases[filter]);
        phases.filter_map(|phase| match &phase.stored {
            StoredPhase::Walk(_, cursor) => Some(cursor),
            StoredPhase::Nothing | StoredPhase::Filter => None,
        })
    }

    /// Returns the stored progress of a subscription that has been sent no retained message yet.
    /// For `live_from`, see [`WalkRecord`].
    pub(super) fn stored_from_start(
        &mut self,
        subscription: &Subscription,
        live_from: Option<Arc<[(PartitionId, Offset)]>>,
    ) -> StoredPhase {
        if subscription.options.qos != QoS::ExactlyOnce {
            return StoredPhase::Filter;
        }
        let cursor = WalkRecord {
            filter: subscription.full.clone(),
            after: None,
            live_from,
        };
        StoredPhase::Walk(self.next_walk_id(), cursor)
    }

    /// Whether a subscription has a stored cursor over retained messages, which needs the
    /// subscription's start offsets.
    pub(crate) fn has_walk(&self, filter: &str) -> bool {
        self.phases.get(filter).and_then(Phase::walk_id).is_some()
    }

    /// Returns the bytes that the session's record has left for the cursors of QoS 2 subscriptions
    /// over retained messages.
    pub(super) fn room_for_walks(&self) -> usize {
        let mut bytes = 0;
        let mut last = None;
        for cursor in self.cursors() {
            bytes += cursor.filter.len() + cursor.after.as_deref().map_or(0, str::len);
            if let Some(live_from) = cursor.live_from.as_deref()
                && last.replace(live_from) != Some(live_from)
            {
                bytes += size_of_val(live_from);
            }
        }
        WALK_BYTES_MAX.saturating_sub(bytes)
    }
}

/// Whether a subscription still has retained messages to come, or queued.
pub(crate) fn has_unsent_retained(inbox: &Inbox) -> bool {
    inbox.retained().is_some_and(|all| all.has_work()) || inbox.holds_retained()
}

impl Inbox {
    /// Frees the session's tracking of unsent retained messages once all are sent. Returns whether
    /// the session's stored record has to be rewritten because of that.
    pub(crate) fn settle_retained(&mut self) -> bool {
        let Some(pending) = self.retained_mut() else {
            return false;
        };
        pending.drop_unneeded_notes();
        let is_stored = pending.is_stored;
        if pending.has_work() || (is_stored && self.holds_retained()) {
            return false;
        }
        self.end_retained();
        is_stored
    }
}
