//! A backup needs to know where the records of recent commits are. This module learns that by
//! following the records of `__transaction_state`, outside the coordinator.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use mainstem_record::{Offset, PartitionId};

use super::{
    machine::{Outcome, Status, TransactionState},
    store,
};

/// For each partition, the offset range that holds a transaction's records. The range starts with
/// such a record.
pub type CommitSpans = Vec<(PartitionId, Range<Offset>)>;

/// Collects the commits that complete during a window, without I/O.
#[derive(Default)]
pub struct Commits {
    /// The commits whose markers are being written, by transactional id.
    prepared: BTreeMap<String, TransactionState>,
    /// The ids in `prepared` that the window waits for.
    awaited: BTreeSet<String>,
    window: Window,
}

/// The collection of the commits that have completed since [`Commits::begin`].
#[derive(Default)]
enum Window {
    /// No commits are being collected.
    #[default]
    Closed,
    /// The window holds every completed commit, with its transactional id.
    Known(Vec<(String, CommitSpans)>),
    /// A record was unreadable, or the state of a commit lacked a partition.
    Unknown,
}

impl Window {
    fn mark_unknown(&mut self) {
        if matches!(self, Self::Known(_)) {
            *self = Self::Unknown;
        }
    }
}

impl Commits {
    /// Applies the next record of any partition of the topic.
    pub fn apply(&mut self, key: &[u8], value: Option<&[u8]>) {
        let Ok((id, state)) = store::decode(key, value) else {
            self.window.mark_unknown();
            return;
        };

        let before = self.prepared.remove(&id);
        // A busy producer's completion has no record of its own. The state of the next transaction
        // includes the completion.
        let next = match state {
            Some(state) if state.status == Status::Prepare(Outcome::Commit) => {
                self.prepared.insert(id, state);
                return;
            }
            state => state,
        };
        self.awaited.remove(&id);

        let is_commit =
            |state: &TransactionState| state.status == Status::Complete(Outcome::Commit);
        if before.is_none() && !next.as_ref().is_some_and(is_commit) {
            return;
        }

        let found = before.zip(next);
        match (
            &mut self.window,
            found.and_then(|(one, next)| spans(&one, &next)),
        ) {
            (Window::Known(all), Some(found)) => all.push((id, found)),
            (window, _) => window.mark_unknown(),
        }
    }

    /// Opens a window.
    pub fn begin(&mut self) {
        self.window = Window::Known(Vec::new());
    }

    /// Keeps the window open until the commits that are decided by now have completed.
    pub fn await_decided(&mut self) {
        self.awaited = self.prepared.keys().cloned().collect();
    }

    /// Whether a commit that [`Commits::await_decided`] found is still incomplete.
    pub fn is_waiting(&self) -> bool {
        !self.awaited.is_empty()
    }

    /// Closes the window, and returns the commits with their transactional ids, in order for each
    /// id. Returns `None` if the offsets of any commit are unknown.
    pub fn finish(&mut self) -> Option<Vec<(String, CommitSpans)>> {
        match std::mem::take(&mut self.window) {
            Window::Known(all) => Some(all),
            Window::Closed | Window::Unknown => None,
        }
    }
}

/// Returns the spans of a completed commit. `None` if `complete` has no span for a partition, or
/// only the span of an earlier transaction.
fn spans(prepared: &TransactionState, complete: &TransactionState) -> Option<CommitSpans> {
    let span_of = |id: PartitionId| {
        let ended = complete.ended.0.get(&id);
        if ended == prepared.ended.0.get(&id) {
            return None;
        }

        let (span, outcome) = ended?;
        (*outcome == Outcome::Commit).then(|| (id, span.first..span.last.next()))
    };
    prepared.partitions.ids().map(span_of).collect()
}
