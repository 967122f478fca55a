//! The limits on retained messages. A publish is checked before the append, so that the client's
//! acknowledgement is truthful. A last value is checked before its entry is appended. The index
//! accepts every entry in the log, and so is the same on every node.
//!
//! Only a new topic needs room: replacing and clearing always succeed, and take no memory. A node
//! counts the topics that it has admitted and not yet indexed. A node does not know the admissions
//! of other nodes, so a cluster can exceed the limit by the new topics that are in flight at once.
//!
//! Presence is exempt from the limits, because the presence table must be complete and must not
//! take the room of users' messages.

use std::{collections::HashMap, sync::Arc};

use mainstem_broker_mqtt_base::{
    Publish, PublishError, Rejection, drops::Dropped, limits::APPLY_WAIT,
};
use mainstem_env::{Memory, MemoryKind};
use parking_lot::Mutex;
use tokio::sync::{OwnedRwLockReadGuard, OwnedSemaphorePermit, RwLock, Semaphore};

use super::{Retained, index::Index};
use crate::limits::{
    RETAINED_IN_FLIGHT_BYTES_MAX, RETAINED_IN_FLIGHT_OVERHEAD_BYTES, RETAINED_INDEX_BYTES_MAX,
    RETAINED_MARGIN, RETAINED_UNAPPLIED_MAX,
};

/// The admitted publishes that may not be in the index yet.
pub(super) struct Admitted {
    claims: Mutex<TopicClaims>,
    /// Held shared by each publish that clears a topic.
    clearing: Arc<RwLock<()>>,
    /// Room for publishes in flight, in bytes.
    room: Arc<Semaphore>,
    room_bytes: usize,
}

/// The topics that admitted publishes set.
#[derive(Default)]
struct TopicClaims {
    by_topic: HashMap<Arc<str>, TopicClaim>,
    /// Counts the claims that have ended before their topic was in the index.
    ended: u64,
    /// The value of `ended` up to which claims have been removed.
    settled: u64,
}

#[derive(Default)]
struct TopicClaim {
    in_flight: usize,
    /// The value of [`TopicClaims::ended`] after the claim's last publish finished.
    ended: u64,
}

/// A topic's share of the limits. Held until the entry is durable or the publish has failed.
pub(super) struct Reservation {
    retained: Arc<Retained>,
    topic: Arc<str>,
}

/// An admitted retained publish. Held until the entry is durable or the publish has failed.
pub struct Candidate {
    /// The bytes that the publish takes from the room for publishes in flight.
    bytes: usize,
    pub(super) setting: Option<Reservation>,
    clearing: Option<OwnedRwLockReadGuard<()>>,
    /// The topic, if the publish may be acknowledged before its entry is stored.
    pub(super) early_topic: Option<Arc<str>>,
    /// A guard that makes a SUBSCRIBE on the same connection wait for this publish.
    pub turn: Option<OwnedRwLockReadGuard<()>>,
}

impl Admitted {
    pub(super) fn new(memory: &Memory) -> Self {
        let input = memory.share(MemoryKind::Input);
        let room_bytes = RETAINED_IN_FLIGHT_BYTES_MAX.min(input.bytes_max());
        Self {
            claims: Mutex::default(),
            clearing: Arc::default(),
            room: Arc::new(Semaphore::new(room_bytes)),
            room_bytes,
        }
    }

    /// Returns the room that a publish takes, whose topic and payload have `bytes` together.
    fn room_of(&self, bytes: usize) -> u32 {
        let bytes = bytes + RETAINED_IN_FLIGHT_OVERHEAD_BYTES;
        u32::try_from(bytes.min(self.room_bytes)).unwrap_or(u32::MAX)
    }

    /// Whether the publishes in flight take at most a sixteenth of their room.
    pub(super) fn has_ample_room(&self) -> bool {
        self.room.available_permits() >= self.room_bytes - self.room_bytes / 16
    }
}

impl Candidate {
    pub(super) fn is_clearing(&self) -> bool {
        self.clearing.is_some()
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
            // The entry may be durable and not yet applied, so the claim counts until the next
            // catch-up.
            claims.ended += 1;
            claim.ended = claims.ended;
        }
    }
}

// === impl Retained ===

impl Retained {
    /// Admits a publish that has the RETAIN flag. Beyond the limits, the publish is rejected if
    /// `may_be_rejected`, and otherwise loses the flag. Returns `None` if the publish is neither
    /// retained nor a birth that gets a certificate.
    pub async fn admit(
        self: &Arc<Self>,
        publish: &mut Publish,
        client_id: &str,
        may_be_rejected: bool,
    ) -> Result<Option<Candidate>, PublishError> {
        let retained = self
            .admit_flagged(publish, client_id, may_be_rejected)
            .await?;
        Ok(retained.or_else(|| {
            let gets_certificate =
                self.certifies(&publish.topic) && !publish.properties.is_resent();
            gets_certificate.then(|| Candidate {
                bytes: 0,
                setting: None,
                clearing: None,
                early_topic: None,
                turn: None,
            })
        }))
    }

    async fn admit_flagged(
        self: &Arc<Self>,
        publish: &mut Publish,
        client_id: &str,
        may_be_rejected: bool,
    ) -> Result<Option<Candidate>, PublishError> {
        if !publish.retain {
            return Ok(None);
        }
        self.store.check(self.store.index_of(&publish.topic))?;

        let mut setting = None;
        let mut clearing = None;
        if publish.payload.is_empty() {
            clearing = Some(self.admitted.clearing.clone().read_owned().await);
        } else {
            let topics = [publish.topic.as_str()];
            if !self.surely_fit(&topics, self.core.config.mqtt.retained_messages_max) {
                // An earlier clear may make room, so wait for the clears in flight. The derive task
                // must not wait like this, because clears wait for that task.
                let cleared = self.admitted.clearing.write();
                drop(Box::pin(self.core.env.timeout(APPLY_WAIT, cleared)).await);
            }
            setting = self.reserve(&topics, 0).await.pop().flatten();
        }

        if setting.is_some() || clearing.is_some() {
            return Ok(Some(Candidate {
                bytes: publish.topic.len() + publish.payload.len(),
                setting,
                clearing,
                early_topic: None,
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

    /// Waits for room for a retained publish. The caller holds the permit until the entry is
    /// durable.
    pub async fn room_for(&self, candidate: &Candidate) -> Option<OwnedSemaphorePermit> {
        let bytes = self.admitted.room_of(candidate.bytes);
        // The semaphore is never closed.
        let room = self.admitted.room.clone();
        room.acquire_many_owned(bytes).await.ok()
    }

    /// Does the work of [`Self::admit`] and [`Self::room_for`] for a publish that sets a retained
    /// message. Returns `None` if that needs a wait, or if the limits may be reached.
    pub(super) fn try_admit(
        self: &Arc<Self>,
        topic: &str,
        payload_bytes: usize,
    ) -> Option<(Candidate, OwnedSemaphorePermit)> {
        let limit = self.core.config.mqtt.retained_messages_max;
        if !self.surely_fit(&[topic], limit) {
            return None;
        }

        let bytes = topic.len() + payload_bytes;
        let permits = self.admitted.room_of(bytes);
        let semaphore = self.admitted.room.clone();
        let room = semaphore.try_acquire_many_owned(permits).ok()?;

        let setting = self.reserve_within(&[topic], limit).pop().flatten()?;
        let candidate = Candidate {
            bytes,
            setting: Some(setting),
            clearing: None,
            early_topic: None,
            turn: None,
        };
        Some((candidate, room))
    }

    /// Reserves room for each of `topics`, in order, until no room is left. The caller clears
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
        self.reserve_within(topics, limit)
    }

    /// Like [`Self::reserve`], by what this node knows now.
    fn reserve_within(self: &Arc<Self>, topics: &[&str], limit: usize) -> Vec<Option<Reservation>> {
        let claims = &mut self.admitted.claims.lock().by_topic;
        let index = self.index.read();
        let (stored, memory_bytes) = self.usage(&index);
        // Start with an upper bound, and count exactly only if the bound is too high to decide.
        let mut taken = stored + claims.len();
        if stored < limit && taken + topics.len() > limit {
            taken = stored
                + claims
                    .keys()
                    .filter(|claimed| !index.contains(claimed))
                    .count();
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

    /// Returns the number and the memory of the messages that count against the limits.
    fn usage(&self, index: &Index) -> (usize, usize) {
        index.usage_without(self.core.image().presence_topic().map(|topic| topic.id))
    }

    /// Whether there is room for `topics` even if this node is a little behind.
    fn surely_fit(&self, topics: &[&str], limit: usize) -> bool {
        let claims = self.admitted.claims.lock();
        let index = self.index.read();
        let taken = self.usage(&index).0 + claims.by_topic.len();
        let is_known = |topic: &&str| index.contains(topic);
        claims.ended - claims.settled < RETAINED_UNAPPLIED_MAX
            && (taken + topics.len() + RETAINED_MARGIN <= limit || topics.iter().all(is_known))
    }

    /// Applies the earlier publishes, which may make room or show that a topic is already known.
    async fn settle_claims(&self) {
        self.end_scanned_reservations();
        let ended = self.admitted.claims.lock().ended;
        self.store.reach_all(self.store.indexes()).await;
        let mut claims = self.admitted.claims.lock();
        if ended > claims.settled {
            claims.settled = ended;
            let is_open = |claim: &TopicClaim| claim.in_flight > 0 || claim.ended > ended;
            claims.by_topic.retain(|_, claim| is_open(claim));
        }
    }
}
