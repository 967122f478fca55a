//! Incremental fetch sessions (KIP-227). The broker remembers which partitions a client fetches, so
//! that requests and responses name only the partitions that changed.
//!
//! A session is checked out for the duration of a request, and returned with the state that the
//! response reported. A concurrent request for the same session fails with a wrong epoch. Sessions
//! form a bounded cache. When the cache is full, a client gets no session and continues with full
//! requests.

use std::{
    collections::{BTreeMap, HashMap},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_kafka::{ErrorCode, NamesTopic, Principal, TopicRef};
use mainstem_env::Env;
use mainstem_record::TopicId;
use parking_lot::Mutex;
use prometheus::IntGauge;
use uuid::Uuid;

use super::encode::PartitionResponse;

/// The session id of requests and responses that use no session.
const NO_SESSION: i32 = 0;
/// The epoch of a request that creates a session.
const EPOCH_INITIAL: i32 = 0;
/// The epoch of a request that wants no session.
const EPOCH_FINAL: i32 = -1;
/// The most partitions that all sessions together remember (about 100 bytes each).
const PARTITIONS_MAX: usize = 500_000;
/// A session that was not used for this long may be evicted for a new one.
const EVICTABLE_AFTER: Duration = Duration::from_secs(120);
/// The most attempts to draw an unused id. Ids collide once in a billion.
const ID_DRAWS_MAX: usize = 8;

/// A topic as the request names it: by name up to version 12, by id from version 13.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum TopicKey {
    /// The name, shared by the partitions of the topic.
    Name(Arc<str>),
    Id(Uuid),
}

impl NamesTopic for TopicKey {
    fn topic_ref(&self) -> TopicRef<'_> {
        match self {
            Self::Name(name) => TopicRef::Name(name),
            Self::Id(id) => TopicRef::Id(TopicId(*id)),
        }
    }
}

/// A partition that a client fetches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) topic: TopicKey,
    pub(crate) index: i32,
    /// The offset to read from.
    pub(crate) offset: i64,
    /// The most bytes of this partition, except for a first batch that is larger.
    pub(crate) bytes_max: i32,
    /// The leader epoch that the client knows; -1 if not given.
    pub(crate) current_epoch: i32,
    /// The epoch of the last record that the client has; -1 if not given.
    pub(crate) last_epoch: i32,
}

/// The session fields of a request.
#[derive(Debug, Clone)]
pub(crate) struct SessionRequest {
    pub(crate) id: i32,
    pub(crate) epoch: i32,
    /// Whether the request names topics by id.
    pub(crate) by_id: bool,
    /// The requester, who cannot see the sessions of other principals.
    pub(crate) principal: Principal,
}

/// The sessions of a node. Cheap to clone.
#[derive(Clone)]
pub(crate) struct FetchSessions {
    env: Env,
    slots_max: usize,
    gauge: IntGauge,
    cache: Arc<Mutex<Cache>>,
}

#[derive(Default)]
struct Cache {
    slots: HashMap<i32, Slot>,
    partitions: usize,
    /// No session can be evicted before this time. Avoids a search for each request, since clients
    /// without a session ask for one every time.
    evictable_at: Duration,
}

struct Slot {
    owner: Principal,
    /// `None` while a request has the session checked out.
    session: Option<Session>,
    used: Duration,
    partitions: usize,
}

/// The partitions that a client fetches, in the order in which they are served.
#[derive(Debug, Default)]
struct Session {
    epoch: i32,
    by_id: bool,
    places: HashMap<(TopicKey, i32), u64>,
    entries: BTreeMap<u64, Entry>,
    next_place: u64,
}

#[derive(Debug)]
struct Entry {
    wanted: Wanted,
    /// The high watermark that was last reported to the client; -1 for none.
    high_watermark: i64,
    log_start: i64,
}

/// A session that is checked out for one request. Dropping the checkout without
/// [`Checkout::finish`] ends the session.
pub(crate) struct Checkout {
    sessions: FetchSessions,
    id: i32,
    /// True if the response lists all partitions, not only the changed ones.
    full: bool,
    session: Session,
    /// The partitions of a request without a session. Empty if the request names a partition twice.
    listed: Vec<Wanted>,
}

/// Whether no partition is named twice. May wrongly return `false`, but never `true`.
fn are_distinct(wanted: &[Wanted]) -> bool {
    let mut keys = Vec::with_capacity(wanted.len());
    for run in wanted.chunk_by(|one, next| one.topic == next.topic) {
        let mut hasher = DefaultHasher::new();
        run[0].topic.hash(&mut hasher);
        let topic = hasher.finish();
        keys.extend(run.iter().map(|wanted| (topic, wanted.index)));
    }
    // This sort takes linear time for a rotated list.
    keys.sort();
    keys.windows(2).all(|pair| pair[0] != pair[1])
}

// === impl Session ===

impl Session {
    fn new(by_id: bool, wanted: Vec<Wanted>) -> Self {
        let mut session = Self {
            epoch: 1,
            by_id,
            ..Self::default()
        };
        session.update(wanted, &[]);
        session
    }

    fn update(&mut self, wanted: Vec<Wanted>, forgotten: &[(TopicKey, i32)]) {
        for wanted in wanted {
            let key = (wanted.topic.clone(), wanted.index);
            match self
                .places
                .get(&key)
                .and_then(|place| self.entries.get_mut(place))
            {
                Some(entry) => entry.wanted = wanted,
                None => {
                    let place = self.take_place();
                    self.places.insert(key, place);
                    let entry = Entry {
                        wanted,
                        high_watermark: -1,
                        log_start: -1,
                    };
                    self.entries.insert(place, entry);
                }
            }
        }
        for key in forgotten {
            if let Some(place) = self.places.remove(key) {
                self.entries.remove(&place);
            }
        }
    }

    fn take_place(&mut self) -> u64 {
        let place = self.next_place;
        self.next_place += 1;
        place
    }

    /// Records a partition's response. Returns whether an incremental response must include the
    /// partition.
    fn record_response(&mut self, place: u64, response: &PartitionResponse) -> bool {
        let Some(entry) = self.entries.get_mut(&place) else {
            return true;
        };

        let records = response.bytes() > 0;
        let mut news =
            records || response.diverging.is_some() || response.preferred_replica.is_some();
        if response.error != 0 {
            // The next success must be reported, whatever the watermark.
            entry.high_watermark = -1;
            news = true;
        } else {
            news |= entry.high_watermark != response.high_watermark;
            news |= entry.log_start != response.log_start;
            entry.high_watermark = response.high_watermark;
            entry.log_start = response.log_start;
        }

        // A partition with records or an error moves to the end. So no partition starves behind a
        // busy one, or behind one whose remote reads keep failing.
        let goes_last = records || response.error != 0;
        if goes_last && let Some(entry) = self.entries.remove(&place) {
            let place = self.take_place();
            self.places
                .insert((entry.wanted.topic.clone(), entry.wanted.index), place);
            self.entries.insert(place, entry);
        }
        news
    }
}

// === impl FetchSessions ===

impl FetchSessions {
    /// Creates an empty cache of at most `slots_max` sessions.
    pub(crate) fn new(env: Env, slots_max: usize, gauge: IntGauge) -> Self {
        Self {
            env,
            slots_max,
            gauge,
            cache: Arc::default(),
        }
    }

    /// Checks out the session of a request. Depending on the epoch, the session is resumed, created
    /// or absent.
    pub(crate) fn open(
        &self,
        request: SessionRequest,
        wanted: Vec<Wanted>,
        forgotten: &[(TopicKey, i32)],
    ) -> Result<Checkout, ErrorCode> {
        match request.epoch {
            EPOCH_INITIAL | EPOCH_FINAL => {
                if self.is_owner(&request) {
                    self.remove(request.id);
                }
                let (session, listed) = if request.epoch == EPOCH_FINAL && are_distinct(&wanted) {
                    (Session::default(), wanted)
                } else {
                    (Session::new(request.by_id, wanted), Vec::new())
                };
                let id = match request.epoch {
                    EPOCH_INITIAL => self.allot(request.principal, session.entries.len()),
                    _ => NO_SESSION,
                };
                Ok(Checkout {
                    sessions: self.clone(),
                    id,
                    full: true,
                    session,
                    listed,
                })
            }
            _ => self.resume(request, wanted, forgotten),
        }
    }

    fn is_owner(&self, request: &SessionRequest) -> bool {
        let is_own = |slot: &Slot| slot.owner == request.principal;
        request.id != NO_SESSION && self.cache.lock().slots.get(&request.id).is_some_and(is_own)
    }

    fn resume(
        &self,
        request: SessionRequest,
        wanted: Vec<Wanted>,
        forgotten: &[(TopicKey, i32)],
    ) -> Result<Checkout, ErrorCode> {
        let mut session = {
            let mut cache = self.cache.lock();
            let slot = cache
                .slots
                .get_mut(&request.id)
                .filter(|slot| slot.owner == request.principal)
                .ok_or(ErrorCode::FetchSessionIdNotFound)?;
            let session = slot
                .session
                .take_if(|session| session.epoch == request.epoch)
                .ok_or(ErrorCode::InvalidFetchSessionEpoch)?;
            if session.by_id != request.by_id {
                slot.session = Some(session);
                return Err(ErrorCode::FetchSessionTopicIdError);
            }
            session
        };

        session.update(wanted, forgotten);
        session.epoch = session.epoch.checked_add(1).unwrap_or(1);
        let empty = session.entries.is_empty();
        if empty {
            self.remove(request.id);
        }

        Ok(Checkout {
            sessions: self.clone(),
            id: if empty { NO_SESSION } else { request.id },
            full: empty,
            session,
            listed: Vec::new(),
        })
    }

    /// Allocates a slot for a session of `partitions` partitions. Returns the session id, or
    /// [`NO_SESSION`].
    fn allot(&self, owner: Principal, partitions: usize) -> i32 {
        let mut cache = self.cache.lock();
        let now = self.env.now();
        if cache.slots.len() >= self.slots_max || cache.partitions + partitions > PARTITIONS_MAX {
            cache.evict(now);
        }
        if partitions == 0
            || cache.slots.len() >= self.slots_max
            || cache.partitions + partitions > PARTITIONS_MAX
        {
            return NO_SESSION;
        }

        let mut draws = (0..ID_DRAWS_MAX).map(|_| (self.env.random_u64() as i32) & i32::MAX);
        let free = draws.find(|id| *id != NO_SESSION && !cache.slots.contains_key(id));
        let Some(id) = free else {
            return NO_SESSION;
        };

        let slot = Slot {
            owner,
            session: None,
            used: now,
            partitions,
        };
        cache.slots.insert(id, slot);
        cache.partitions += partitions;
        self.gauge.set(cache.slots.len() as i64);
        id
    }

    fn remove(&self, id: i32) {
        if id == NO_SESSION {
            return;
        }
        let mut cache = self.cache.lock();
        cache.remove(id);
        self.gauge.set(cache.slots.len() as i64);
    }

    fn put_back(&self, id: i32, session: Session) {
        let now = self.env.now();
        let mut cache = self.cache.lock();
        let partitions = session.entries.len();
        let Some(slot) = cache.slots.get_mut(&id) else {
            return;
        };
        let before = std::mem::replace(&mut slot.partitions, partitions);
        slot.used = now;
        slot.session = Some(session);
        cache.partitions = cache.partitions - before + partitions;
        if cache.partitions > PARTITIONS_MAX {
            cache.remove(id);
            self.gauge.set(cache.slots.len() as i64);
        }
    }
}

// === impl Cache ===

impl Cache {
    fn remove(&mut self, id: i32) {
        if let Some(slot) = self.slots.remove(&id) {
            self.partitions -= slot.partitions;
        }
    }

    /// Evicts the least recently used session, if that session has been idle long enough.
    fn evict(&mut self, now: Duration) {
        if now < self.evictable_at {
            return;
        }

        let oldest = self
            .slots
            .iter()
            .filter(|(_, slot)| slot.session.is_some())
            .min_by_key(|(_, slot)| slot.used)
            .map(|(id, slot)| (*id, slot.used));
        self.evictable_at = oldest.map_or(now, |(_, used)| used) + EVICTABLE_AFTER;
        if let Some((id, _)) = oldest
            && now >= self.evictable_at
        {
            self.remove(id);
        }
    }
}

// === impl Checkout ===

impl Checkout {
    /// The partitions to read, in order, each with its position in the session.
    pub(crate) fn wanted(&self) -> impl Iterator<Item = (u64, &Wanted)> {
        self.session
            .entries
            .iter()
            .map(|(place, entry)| (*place, &entry.wanted))
            .chain((0..).zip(&self.listed))
    }

    /// The number of partitions to read.
    pub(crate) fn count(&self) -> usize {
        self.session.entries.len() + self.listed.len()
    }

    /// Frees the partition list of a request without a session, once the request's reads are set
    /// up.
    pub(crate) fn release_if_sessionless(&mut self) {
        if self.id == NO_SESSION {
            (self.session, self.listed) = Default::default();
        }
    }

    /// Returns the session to the cache. The result is the session id, and the `responses` that the
    /// client must get.
    pub(crate) fn finish(
        mut self,
        mut responses: Vec<(u64, TopicKey, PartitionResponse)>,
    ) -> (i32, Vec<(u64, TopicKey, PartitionResponse)>) {
        let full = self.full;
        let session = &mut self.session;
        responses.retain(|(place, _, response)| session.record_response(*place, response) || full);
        let id = std::mem::replace(&mut self.id, NO_SESSION);
        if id != NO_SESSION {
            self.sessions
                .put_back(id, std::mem::take(&mut self.session));
        }
        (id, responses)
    }
}

impl Drop for Checkout {
    fn drop(&mut self) {
        self.sessions.remove(self.id);
    }
}

#[cfg(test)]
mod tests;
