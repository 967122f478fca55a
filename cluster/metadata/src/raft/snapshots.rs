//! Assembles the snapshot chunks that a leader sends, and replaces the snapshot in the store.

use openraft::{SnapshotSegmentId, error::SnapshotMismatch};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{LogId, SnapshotMeta, network::SnapshotHead, to_bytes};
use crate::{error::StoreError, store::Store};

/// The snapshot in the store. openraft builds one snapshot, installs another and purges the log
/// concurrently. After a crash at any moment, the stored snapshot must cover the purged entries.
pub(super) struct StoredSnapshot {
    /// The snapshot's last entry. The lock is held while the snapshot is replaced.
    covers: Mutex<watch::Sender<Option<LogId>>>,
}

/// The received part of a leader's snapshot. The snapshot is assembled here so that it can be
/// validated first, because a snapshot that openraft cannot install stops Raft on this node.
#[derive(Default)]
pub(super) struct IncomingSnapshot {
    id: String,
    data: Vec<u8>,
}

// === impl StoredSnapshot ===

impl StoredSnapshot {
    pub(super) fn new(covers: Option<LogId>) -> Self {
        Self {
            covers: Mutex::new(watch::Sender::new(covers)),
        }
    }

    /// Returns a watch on the last entry of the snapshot on stable storage.
    pub(super) fn covers(&self) -> watch::Receiver<Option<LogId>> {
        self.covers.lock().subscribe()
    }

    /// Stores a snapshot, unless a later one is already stored. Blocks the thread.
    pub(super) fn replace(
        &self,
        store: &dyn Store,
        meta: &SnapshotMeta,
        data: &[u8],
    ) -> Result<(), StoreError> {
        let covers = self.covers.lock();
        if meta.last_log_id >= *covers.borrow() {
            store.put_snapshot(&to_bytes("snapshot metadata", meta)?, data)?;
            covers.send_replace(meta.last_log_id);
        }
        Ok(())
    }
}

// === impl IncomingSnapshot ===

impl IncomingSnapshot {
    /// Adds a chunk, which may be a repeated one. Returns the whole snapshot after the last chunk.
    ///
    /// # Errors
    /// Fails if an earlier chunk is missing. The leader then starts again.
    pub(super) fn push(
        &mut self,
        head: &SnapshotHead,
        chunk: &[u8],
    ) -> Result<Option<Vec<u8>>, SnapshotMismatch> {
        let id = &head.meta.snapshot_id;
        let held = if self.id == *id { self.data.len() } else { 0 };
        let Some(offset) = usize::try_from(head.offset).ok().filter(|at| *at <= held) else {
            return Err(SnapshotMismatch {
                expect: SnapshotSegmentId::from((id, 0)),
                got: SnapshotSegmentId::from((id, head.offset)),
            });
        };
        self.id.clone_from(id);
        self.data.truncate(offset);
        self.data.extend_from_slice(chunk);
        Ok(head.done.then(|| std::mem::take(self).data))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_may_be_repeated_and_leave_no_hole() {
        let mut incoming = IncomingSnapshot::default();
        let mut push = |id: &str, offset, chunk: &[u8], done| {
            let head = SnapshotHead {
                vote: Default::default(),
                meta: SnapshotMeta {
                    snapshot_id: id.to_owned(),
                    ..Default::default()
                },
                offset,
                done,
            };
            incoming.push(&head, chunk).ok()
        };
        assert_eq!(push("old", 0, b"xxxxxxxx", false), Some(None));
        assert_eq!(push("new", 2, b"cd", false), None);
        assert_eq!(push("new", 0, b"ab", false), Some(None));
        assert_eq!(push("new", 2, b"cd", false), Some(None));
        assert_eq!(push("new", 2, b"cd", false), Some(None));
        assert_eq!(push("new", 5, b"f", true), None);
        assert_eq!(push("new", 4, b"e", true), Some(Some(b"abcde".to_vec())));
        assert_eq!(push("new", 4, b"e", true), None);
    }
}
