//! The notes that an inbox keeps about the session's subscriptions.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use mainstem_record::{Offset, PartitionId};

use super::Inbox;
use crate::session::state::machine::SubscriptionChange;

/// Cached facts about a session's subscriptions, which save time or memory and are never stored.
#[derive(Debug, Default)]
pub(super) struct SubscriptionNotes {
    /// The log of the latest changes to the session's subscriptions, from which a catching-up
    /// session updates its private filter trie.
    changes: VecDeque<SubscriptionChange>,
    /// The estimated bytes of memory that the session's subscriptions take, and the version of the
    /// subscriptions that the estimate is for.
    subscription_bytes: Option<(usize, u64)>,
    /// The start offsets of the session's last new subscription, which the next subscription shares
    /// if its own are equal.
    last_starts: Option<Weak<[(PartitionId, Offset)]>>,
    /// The filters of the new subscriptions that still hold a start offset for each of many
    /// partitions. The offsets are freed once delivery has passed them.
    pub(super) with_starts: Vec<Arc<str>>,
}

impl Inbox {
    /// Returns the recent changes of the session's subscriptions, oldest first.
    pub(crate) fn changes(&self) -> &VecDeque<SubscriptionChange> {
        &self.notes.changes
    }

    /// Logs a change of the subscriptions, and keeps the last `limit` changes. The limit is not 0.
    pub(crate) fn note_change(&mut self, change: SubscriptionChange, limit: usize) {
        while self.notes.changes.len() >= limit {
            self.notes.changes.pop_front();
        }
        self.notes.changes.push_back(change);
    }

    pub(crate) fn forget_changes(&mut self) {
        self.notes.changes = VecDeque::new();
    }

    pub(crate) fn subscription_bytes(&self, version: u64) -> Option<usize> {
        let (bytes, noted_version) = self.notes.subscription_bytes?;
        (noted_version == version).then_some(bytes)
    }

    pub(crate) fn note_subscription_bytes(&mut self, bytes: usize, version: u64) {
        self.notes.subscription_bytes = Some((bytes, version));
    }

    /// Deduplicates a new subscription's start offsets in memory: returns the previous
    /// subscription's list if that equals `starts`, and otherwise `starts`.
    pub(crate) fn share_starts(
        &mut self,
        starts: Arc<[(PartitionId, Offset)]>,
    ) -> Arc<[(PartitionId, Offset)]> {
        let last = self.notes.last_starts.as_ref().and_then(Weak::upgrade);
        let starts = last.filter(|last| *last == starts).unwrap_or(starts);
        self.notes.last_starts = Some(Arc::downgrade(&starts));
        starts
    }

    pub(crate) fn with_starts_count(&self) -> usize {
        self.notes.with_starts.len()
    }

    pub(crate) fn note_with_starts(&mut self, filter: Arc<str>) {
        self.notes.with_starts.push(filter);
    }

    /// Returns the filters whose start offsets the caller is about to free.
    pub(crate) fn take_with_starts(&mut self) -> Vec<Arc<str>> {
        // Even a weak reference keeps the memory of the starts allocated.
        self.notes.last_starts = None;
        std::mem::take(&mut self.notes.with_starts)
    }
}
