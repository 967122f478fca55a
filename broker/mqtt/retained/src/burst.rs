//! Lets the retained publishes that a client sent together share one append.
//!
//! The first publish takes the general path, and its [`Pending`] covers the whole append. A later
//! publish joins only if a turn, room in flight and a share of the limits are all free at once.
//! Otherwise the publish starts the next append, where it may wait or be rejected.

use std::sync::Arc;

use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock};

use super::{Candidate, Pending, Retained};

/// A retained publish that has joined the append of an earlier one. Held until the entry is durable
/// or the append has failed.
pub struct JoinedPublish {
    pub candidate: Candidate,
    /// The turn of the record's key, which must end once the append is enqueued.
    pub turn: Option<OwnedRwLockReadGuard<()>>,
    /// The reference shows a will that the key has a publish in flight.
    _key_lock: Arc<RwLock<()>>,
    _room: OwnedSemaphorePermit,
}

impl std::fmt::Debug for JoinedPublish {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JoinedPublish").finish_non_exhaustive()
    }
}

impl Retained {
    /// Admits a retained publish to the append of `first`, which must have its turn already. `key`
    /// is the key of the publish's record. Returns `None` if the publish needs the general path.
    pub fn admit_behind(
        self: &Arc<Self>,
        first: &Candidate,
        pending: &Pending,
        topic: &str,
        key: &[u8],
        payload: &[u8],
    ) -> Option<JoinedPublish> {
        let is_clearing = payload.is_empty();
        if is_clearing || payload.len() > self.core.config.mqtt.retained_bytes_max {
            return None;
        }
        self.store.check(self.store.index_of(topic)).ok()?;

        let key_lock = pending.lock_of_key(key);
        let turn = key_lock.clone().try_read_owned().ok()?;
        let (mut candidate, room) = self.try_admit(topic, payload.len())?;
        if first.early_topic.is_some() {
            candidate.early_topic = Some(topic.into());
        }

        Some(JoinedPublish {
            candidate,
            turn: Some(turn),
            _key_lock: key_lock,
            _room: room,
        })
    }
}
