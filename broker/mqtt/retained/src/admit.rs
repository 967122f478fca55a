//! The limits on retained messages. They are enforced before a publish is appended, so that the answer
//! to its client is true, and for a last value before its entry is. The index takes all that the log
//! has, and so is the same on every node.
//!
//! Only a new topic needs room: replacing and clearing always work, and take no memory. A node counts
//! the topics that it has admitted and that are not in its index yet. It does not know those of other
//! nodes, so a cluster can exceed the limit by the new topics that are in flight at once.
//!
//! Presence is outside these limits: its table must be complete, and must not take the room of users' messages.

use std::{collections::HashMap, sync::Arc};

use mainstem_broker_mqtt_base::{
    Publish, PublishError, Rejection, drops::Dropped, limits::APPLY_WAIT,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock, Semaphore};

use super::{Retained, index::Index};
use crate::limits::{
    RETAINED_IN_FLIGHT_BYTES_MAX, RETAINED_IN_FLIGHT_OVERHEAD_BYTES, RETAINED_INDEX_BYTES_MAX,
    RETAINED_MARGIN, RETAINED_UNAPPLIED_MAX,
};

/// The admitted publishes that may not be in the index yet.
pub(super) struct Admitted {
    claims: Mutex<Claims>,
    /// Shared by those that clear a topic.
    clearing: Arc<RwLock<()>>,
    /// Room for publishes in flight, in bytes.
    room: Arc<Semaphore>,
}

/// The topics that admitted publishes set.
#[derive(Default)]
struct Claims {
    by_topic: HashMap<Arc<str>, Claim>,
    /// Counts the claims that have ended before their topic was in the index.
    ended: u64,
    /// The claims up to this count are removed.
    settled: u64,
}

#[derive(Default)]
struct Claim {
    in_flight: usize,
    /// [`Claims::ended`] after its last publish.
    ended: u64,
}

/// The place of a topic within the limits; held until its entry is durable or it has failed.
pub(super) struct Reservation {
    retained: Arc<Retained>,
    topic: Arc<str>,
}

/// An admitted retained publish; held until its entry is durable or it has failed.
pub struct Candidate {
    /// What it takes of the room for publishes in flight.
    bytes: usize,
    _setting: Option<Reservation>,
    _clearing: Option<OwnedRwLockReadGuard<()>>,
    /// Keeps a SUBSCRIBE of its connection waiting.
    pub turn: Option<OwnedRwLockReadGuard<()>>,
}

impl Default for Admitted {
    fn default() -> Self {
        Self {
            claims: Mutex::default(),
            clearing: Arc::default(),
            room: Arc::new(Semaphore::new(RETAINED_IN_FLIGHT_BYTES_MAX)),
        }
    }
}

impl std::fmt::Debug for Candidate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Candidate").finish_non_exhaustive()
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        let claims = &mut *self.retained.admitted.claims.lock();
        let Some(claim) = claims.by_topic.get_mut(&self.topic) else {
            return;
        };
        claim.in_flight -= 1;
        if claim.in_flight > 0 {
            return;
        }
        if self.retained.index.read().contains(&self.topic) {
            claims.by_topic.remove(&self.topic);
        } else {
            // Its entry may be durable and not applied yet, so it counts until the next catch-up.
            claims.ended += 1;
            claim.ended = claims.ended;
        }
    }
}

// === impl Retained ===

impl Retained {
    /// Admits a publish that has the RETAIN flag. Beyond the limits it loses the flag, unless it
    /// `may_be_rejected`.
    pub async fn admit(
        self: &Arc<Self>,
        publish: &mut Publish,
        client_id: &str,
        may_be_rejected: bool,
    ) -> Result<Option<Candidate>, PublishError> {
        if !publish.retain {
            return Ok(None);
        }
        self.store.check(self.store.index_of(&publish.topic))?;
        let (mut setting, mut clearing) = (None, None);
        if publish.payload.is_empty() {
            clearing = Some(self.admitted.clearing.clone().read_owned().await);
        } else {
            let topics = [publish.topic.as_str()];
            if !self.surely_fit(&topics, self.core.config.mqtt.retained_messages_max) {
                // An earlier clear may make room. The derive task must not wait so: clears wait for it.
                let cleared = self.admitted.clearing.write();
                drop(Box::pin(self.core.env.timeout(APPLY_WAIT, cleared)).await);
            }
            setting = self.reserve(&topics, 0).await.pop().flatten();
        }
        if setting.is_some() || clearing.is_some() {
            return Ok(Some(Candidate {
                bytes: publish.topic.len() + publish.payload.len(),
                _setting: setting,
                _clearing: clearing,
                turn: None,
            }));
        }
        if may_be_rejected {
            return Err(Rejection::Quota.into());
        }
        publish.retain = false;
        self.drops
            .record(Dropped::RetainedLimit, client_id, 1, &publish.topic);
        Ok(None)
    }

    /// Waits for room for a retained publish; to be held until its entry is durable.
    pub async fn room_for(&self, candidate: &Candidate) -> Option<OwnedSemaphorePermit> {
        let bytes = candidate.bytes + RETAINED_IN_FLIGHT_OVERHEAD_BYTES;
        let bytes = u32::try_from(bytes.min(RETAINED_IN_FLIGHT_BYTES_MAX)).unwrap_or(u32::MAX);
        // It is never closed.
        let room = self.admitted.room.clone();
        room.acquire_many_owned(bytes).await.ok()
    }

    /// Reserves a place for each of `topics`, in order, as long as there are any. The caller clears
    /// `freed` other topics at the same time.
    pub(super) async fn reserve(
        self: &Arc<Self>,
        topics: &[&str],
        freed: usize,
    ) -> Vec<Option<Reservation>> {
        let limit = self.core.config.mqtt.retained_messages_max + freed;
        if !self.surely_fit(topics, limit) {
            Box::pin(self.settle_claims()).await;
        }
        let claims = &mut self.admitted.claims.lock().by_topic;
        let index = self.index.read();
        let (stored, memory_bytes) = self.usage(&index);
        // An upper bound, unless that is too high to tell.
        let mut taken = stored + claims.len();
        if stored < limit && taken + topics.len() > limit {
            taken = stored + claims.keys().filter(|it| !index.contains(it)).count();
        }
        let has_memory = memory_bytes < RETAINED_INDEX_BYTES_MAX;
        let reserve = |topic: &&str| {
            if !index.contains(topic) && !claims.contains_key(*topic) {
                if taken >= limit || !has_memory {
                    return None;
                }
                taken += 1;
            }
            let topic = Arc::<str>::from(*topic);
            claims.entry(topic.clone()).or_default().in_flight += 1;
            let retained = self.clone();
            Some(Reservation { retained, topic })
        };
        topics.iter().map(reserve).collect()
    }

    /// The messages that count against the limits, and their memory.
    fn usage(&self, index: &Index) -> (usize, usize) {
        index.usage_without(self.core.image().presence_topic().map(|topic| topic.id))
    }

    /// Whether there is room for `topics` even if this node is a little behind.
    fn surely_fit(&self, topics: &[&str], limit: usize) -> bool {
        let (claims, index) = (self.admitted.claims.lock(), self.index.read());
        let taken = self.usage(&index).0 + claims.by_topic.len();
        let is_known = |topic: &&str| index.contains(topic);
        claims.ended - claims.settled < RETAINED_UNAPPLIED_MAX
            && (taken + topics.len() + RETAINED_MARGIN <= limit || topics.iter().all(is_known))
    }

    /// Applies what was published before, which may make room or make a topic a known one.
    async fn settle_claims(&self) {
        let ended = self.admitted.claims.lock().ended;
        self.store.reach_all(self.store.indexes()).await;
        let mut claims = self.admitted.claims.lock();
        if ended > claims.settled {
            claims.settled = ended;
            let is_open = |claim: &Claim| claim.in_flight > 0 || claim.ended > ended;
            claims.by_topic.retain(|_, claim| is_open(claim));
        }
    }
}
