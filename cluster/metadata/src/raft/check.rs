//! Checks the consistency of a store before Raft starts on it.
//!
//! The check has to parse the snapshot and every entry. It applies the committed entries as it goes,
//! so that Raft starts from the result and parses none of them again.

use std::hash::{DefaultHasher, Hash, Hasher};

use super::{
    Entry, LogId, Vote, from_bytes, log_sizes::LogSizes, log_store::get,
    state_machine::AppliedState,
};
use crate::{
    error::StoreError,
    store::{Key, Store},
};

/// The number of bytes of entries to read at a time.
const CHECK_BYTES: usize = 4 * 1024 * 1024;

/// The values beside the log on which a check depends.
const CHECKED_KEYS: [Key; 5] = [
    Key::Vote,
    Key::Committed,
    Key::Purged,
    Key::SnapshotMeta,
    Key::SnapshotData,
];

/// The content of a store that has passed the check.
#[derive(Debug)]
pub(crate) struct CheckedContent {
    /// True if no vote was ever stored, so nothing was committed.
    pub(crate) is_blank: bool,
    /// The snapshot's state, with the entries applied that are known to be committed. It is
    /// boxed because every future of the start holds it.
    pub(super) state: Box<AppliedState>,
    /// The last entry of the stored snapshot.
    pub(super) snapshot_covers: Option<LogId>,
    pub(super) snapshot_bytes: usize,
    pub(super) sizes: LogSizes,
    /// A hash of all bytes that were checked.
    fingerprint: u64,
}

/// Checks `store`, and returns its content.
///
/// # Errors
/// Fails if the store has lost data: a value cannot be read, the log has a hole, or the log does
/// not reach the committed or purged index.
pub(crate) fn check(store: &dyn Store) -> Result<CheckedContent, StoreError> {
    let vote: Option<Vote> = get(store, Key::Vote, "vote")?;
    let purged: Option<LogId> = get(store, Key::Purged, "purged log id")?;
    let committed: Option<LogId> = get(store, Key::Committed, "committed log id")?;
    let mut state = AppliedState::load(store)?;
    let snapshot_covers = state.applied;

    // The log is only ever purged up to the snapshot.
    if snapshot_covers < purged {
        return Err(StoreError::Missing {
            what: "snapshot covering the purged log",
        });
    }

    // The committed id is stored lazily, and may be older than the snapshot.
    let replayed = index_after(snapshot_covers)..index_after(committed.max(snapshot_covers));
    let mut sizes = LogSizes::default();
    let mut last = purged;
    let fingerprint = scan(store, |index, bytes| {
        let entry: Entry = from_bytes("log entry", bytes)?;
        let expected = index_after(last);
        if index != expected || entry.log_id.index != index {
            return Err(StoreError::Hole { index: expected });
        }

        last = Some(entry.log_id);
        sizes.append(index, bytes.len());
        if replayed.contains(&index) {
            state.apply(entry);
        }
        Ok(())
    })?;

    let reached = last.max(snapshot_covers);
    if let Some(missing) = committed.filter(|committed| reached < Some(*committed)) {
        return Err(StoreError::Hole {
            index: missing.index,
        });
    }

    // Every term begins with a vote; only the entry that makes the quorum has term 0 and none.
    let term = reached.map_or(0, |id| id.leader_id.term);
    let voted = vote.map(|v| v.leader_id.term);
    if term > voted.unwrap_or(0) {
        return Err(StoreError::Missing { what: "vote" });
    }

    Ok(CheckedContent {
        is_blank: vote.is_none(),
        state: Box::new(state),
        snapshot_covers,
        snapshot_bytes: store.get(Key::SnapshotData)?.map_or(0, |data| data.len()),
        sizes,
        fingerprint,
    })
}

/// Like [`check`], for a store that was checked before it was opened for writing. If the store
/// still holds the same bytes, the `earlier` result stands and nothing is parsed.
pub(crate) fn check_again(
    store: &dyn Store,
    earlier: Option<CheckedContent>,
) -> Result<CheckedContent, StoreError> {
    if let Some(earlier) = earlier
        && earlier.fingerprint == scan(store, |_, _| Ok(()))?
    {
        return Ok(earlier);
    }
    check(store)
}

/// Passes each entry that is not purged to `visit`, with its index. Returns a hash of those entries
/// and of [`CHECKED_KEYS`].
fn scan(
    store: &dyn Store,
    mut visit: impl FnMut(u64, &[u8]) -> Result<(), StoreError>,
) -> Result<u64, StoreError> {
    let mut hasher = DefaultHasher::new();
    for key in CHECKED_KEYS {
        store.get(key)?.hash(&mut hasher);
    }

    let mut next = index_after(get(store, Key::Purged, "purged log id")?);
    loop {
        let entries = store.read(next, u64::MAX, CHECK_BYTES)?;
        if entries.is_empty() {
            return Ok(hasher.finish());
        }
        for (index, bytes) in entries {
            visit(index, &bytes)?;
            (index, bytes).hash(&mut hasher);
            next = index.saturating_add(1);
        }
    }
}

fn index_after(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index.saturating_add(1))
}
