//! The applied records of one partition of `__mqtt_sessions`.
//!
//! A session is kept as the bytes of its records, without the client id. For a parked session
//! (`park.rs`), no node has more than that. The table also tracks when each session needs a node's
//! attention, and how many records refer to each offset vector.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    net::IpAddr,
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::{
    codec::{Reader, Writer},
    routing::wire::Claim,
};
use mainstem_broker_mapping::User;
use mainstem_env::Timeline;
use mainstem_record::Member;

use super::record_set::{Record, RecordSet};
use crate::session::records::{
    CLAIM, PROGRESS, SESSION, SITE_REPORT, SUBSCRIPTION, SessionHead, SessionRecord, VECTOR, WILL,
    claim_of, decode_claim, is_of_client,
    packed::{reference, unpack},
    progress::ProgressRecord,
    vector::VectorId,
};

/// The due time that marks a stored session which must be loaded into memory at once, because it
/// was online or has a will.
pub(crate) const ALWAYS: i64 = i64::MIN;

/// The time at which a stored session must be loaded into memory for its expiry or will, in
/// milliseconds since the Unix epoch, and the client id.
pub(crate) type Due = (i64, Arc<str>);

/// The in-memory table of the stored sessions and shared offset vectors of one partition of
/// `__mqtt_sessions`.
#[derive(Default)]
pub(crate) struct SessionTable {
    sessions: BTreeMap<Arc<str>, StoredSession>,
    due: BTreeSet<Due>,
    /// The number of offline sessions in this partition of `__mqtt_sessions`, by the node that owns
    /// them. The key `None` counts the sessions without an ownership claim.
    offline: BTreeMap<Option<Member>, usize>,
    /// The number of sessions that outlive their connections.
    persistent: usize,
    vectors: BTreeMap<VectorId, Vector>,
    /// The client ids of the sessions that have a site's report.
    sites: BTreeSet<Arc<str>>,
    /// The nodes' progress records, which advance the positions of quiet sessions, each with its
    /// key. There are at most two per node.
    progress: Vec<(Box<[u8]>, ProgressRecord)>,
}

/// An offset vector that session records share, with the count of references. After compaction,
/// references may precede the vector in the log.
#[derive(Default)]
struct Vector {
    encoded: Option<Box<[u8]>>,
    references: usize,
}

/// The stored records of one MQTT session, undecoded and sorted by key.
#[derive(Default)]
pub(crate) struct StoredSession(RecordSet);

/// The attributes by which the table indexes a stored session: when it must be loaded, whether it
/// is offline, and the owning node.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Indexed {
    due: Option<i64>,
    is_offline: bool,
    is_persistent: bool,
    owner: Option<Member>,
}

// === impl SessionTable ===

impl SessionTable {
    /// Applies a committed record of `__mqtt_sessions` to the table. Returns `None` if the key is
    /// corrupt. Kinds that do not belong to sessions are ignored.
    pub(crate) fn apply(&mut self, key: &[u8], value: Option<&[u8]>) -> Option<()> {
        let mut reader = Reader::new(key);
        match reader.u8()? {
            VECTOR => {
                let id = VectorId(reader.id()?);
                self.change_vector(id, |vector| vector.encoded = value.map(Box::from));
            }
            PROGRESS => {
                self.progress.retain(|(known, _)| **known != *key);
                // A corrupt progress record is skipped, and sessions then resume at their own
                // positions.
                let record = value.and_then(ProgressRecord::decode);
                self.progress
                    .extend(record.map(|record| (key.into(), record)));
            }
            kind if is_of_client(kind) => {
                let client = reader.text()?;
                self.apply_own(client, &[&[kind], reader.rest()].concat(), value);
            }
            _ => {}
        }
        Some(())
    }

    fn apply_own(&mut self, client: &str, key: &[u8], value: Option<&[u8]>) {
        let from = (Bound::Included(client), Bound::Unbounded);
        let (client, stored) = match self.sessions.range_mut::<str, _>(from).next() {
            Some((known, stored)) if **known == *client => (known.clone(), stored),
            _ if value.is_none() => return,
            _ => {
                let client: Arc<str> = Arc::from(client);
                (client.clone(), self.sessions.entry(client).or_default())
            }
        };

        let before = stored.indexed();
        let former = stored.0.get(key).and_then(|former| reference(key, former));
        stored.0.set(key, value);
        let after = stored.indexed();

        if key == [SITE_REPORT] {
            match value {
                Some(_) => self.sites.insert(client.clone()),
                None => self.sites.remove(&client),
            };
        }
        if stored.0.is_empty() {
            self.sessions.remove(&client);
        }
        if before != after {
            self.reindex(client, before, after);
        }

        if let Some(id) = value.and_then(|value| reference(key, value)) {
            self.change_vector(id, |vector| vector.references += 1);
        }
        if let Some(id) = former {
            self.change_vector(id, |vector| vector.references -= 1);
        }
    }

    fn reindex(&mut self, client: Arc<str>, before: Indexed, after: Indexed) {
        if let Some(due) = before.due {
            self.due.remove(&(due, client.clone()));
        }
        self.due.extend(after.due.map(|due| (due, client)));

        self.persistent += usize::from(after.is_persistent);
        self.persistent -= usize::from(before.is_persistent);

        if after.is_offline {
            *self.offline.entry(after.owner).or_default() += 1;
        }
        if before.is_offline
            && let Entry::Occupied(mut count) = self.offline.entry(before.owner)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    fn change_vector(&mut self, id: VectorId, change: impl FnOnce(&mut Vector)) {
        let vector = self.vectors.entry(id).or_default();
        change(vector);
        if vector.encoded.is_none() && vector.references == 0 {
            self.vectors.remove(&id);
        }
    }

    pub(crate) fn get(&self, client: &str) -> Option<&StoredSession> {
        self.sessions.get(client)
    }

    /// Iterates over the stored sessions of this partition of `__mqtt_sessions` in the order of
    /// client ids, starting at `from`.
    pub(crate) fn sessions(
        &self,
        from: Bound<&str>,
    ) -> impl Iterator<Item = (&Arc<str>, &StoredSession)> {
        self.sessions.range::<str, _>((from, Bound::Unbounded))
    }

    /// Iterates over the times at which stored sessions must be loaded for their expiry or will,
    /// after `after` and the earliest first.
    pub(crate) fn due_after(&self, after: Bound<&Due>) -> impl Iterator<Item = &Due> {
        self.due.range((after, Bound::Unbounded))
    }

    /// Returns the number of offline sessions that each node owns in this partition of
    /// `__mqtt_sessions`. The owner `None` stands for the sessions without a claim.
    pub(crate) fn offline(&self) -> impl Iterator<Item = (Option<Member>, usize)> {
        self.offline.iter().map(|(owner, count)| (*owner, *count))
    }

    /// Returns the client ids of the sessions that have a site's report.
    pub(crate) fn sites(&self) -> &BTreeSet<Arc<str>> {
        &self.sites
    }

    pub(crate) fn persistent_count(&self) -> usize {
        self.persistent
    }

    /// Returns the number of sessions in this partition that are not stored as offline.
    pub(crate) fn online(&self) -> usize {
        self.sessions.len() - self.offline.values().sum::<usize>()
    }

    /// Passes each stored record of a client's session to `each`, with shared offset vectors
    /// expanded. `each` returns whether it could decode the record. Returns the number of records
    /// that were not fully decoded.
    pub(crate) fn read(&self, client: &str, each: impl FnMut(&[u8], &[u8]) -> bool) -> usize {
        let stored = self.get(client);
        stored.map_or(0, |stored| self.read_stored(client, stored, each))
    }

    /// Like [`SessionTable::read`], for a session that the caller has found in this table.
    pub(crate) fn read_stored(
        &self,
        client: &str,
        stored: &StoredSession,
        mut each: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> usize {
        let mut damaged = 0;
        for Record {
            key: own_key,
            value,
        } in stored.0.iter()
        {
            let mut key = Writer::new(own_key[0]);
            key.text(client).raw(&own_key[1..]);
            let key = key.finish();
            let is_whole = match reference(own_key, value).map(|id| self.vector(id)) {
                None => each(&key, value),
                Some(vector) => {
                    let unpacked: Option<Bytes> = unpack(own_key, value, vector);
                    unpacked.is_some_and(|value| each(&key, &value)) && vector.is_some()
                }
            };
            damaged += usize::from(!is_whole);
        }
        damaged
    }

    /// Returns a node's last progress record of `generation`, which advances quiet sessions'
    /// positions, unless another generation has replaced it.
    pub(crate) fn progress(&self, generation: u64) -> Option<&ProgressRecord> {
        let mut all = self.progress.iter().map(|(_, record)| record);
        all.find(|record| record.generation == generation)
    }

    pub(crate) fn vector(&self, id: VectorId) -> Option<&[u8]> {
        self.vectors.get(&id)?.encoded.as_deref()
    }

    /// Whether a shared offset vector is stored and referenced by some session record.
    pub(crate) fn is_in_use(&self, id: VectorId) -> bool {
        let vector = self.vectors.get(&id);
        vector.is_some_and(|vector| vector.encoded.is_some() && vector.references > 0)
    }

    pub(crate) fn vector_count(&self) -> usize {
        self.vectors.len()
    }

    /// Iterates over the shared offset vectors that no session record refers to.
    pub(crate) fn unused_vectors(&self) -> impl Iterator<Item = VectorId> {
        let unused = self
            .vectors
            .iter()
            .filter(|(_, vector)| vector.references == 0);
        unused.map(|(id, _)| *id)
    }
}

// === impl StoredSession ===

impl StoredSession {
    pub(crate) fn claim(&self) -> Option<Claim> {
        claim_of(self.value(CLAIM)?)
    }

    pub(crate) fn is_only_claim(&self) -> bool {
        self.0.iter().nth(1).is_none() && self.value(CLAIM).is_some()
    }

    /// Returns the session's user, from the claim or else the session's record. A clean session may
    /// have only a claim, and any session may lack a claim.
    pub(crate) fn user(&self) -> Option<User> {
        let claimed = || decode_claim(self.value(CLAIM)?)?.1;
        let recorded = || Some(SessionRecord::decode(self.value(SESSION)?)?.user?.0);
        claimed().or_else(recorded)
    }

    /// Returns the IP address of the last connection, which is stored unless the user is anonymous.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        Some(SessionRecord::decode(self.value(SESSION)?)?.user?.1)
    }

    /// Iterates over the filters of the session's subscriptions, as the client wrote them.
    pub(crate) fn filters(&self) -> impl Iterator<Item = &str> {
        let filters = self
            .0
            .iter()
            .filter_map(|record| record.key.strip_prefix(&[SUBSCRIPTION]));
        filters.filter_map(|filter| std::str::from_utf8(filter).ok())
    }

    /// Returns the undecoded value of the site's last report, if the client has sent one.
    pub(crate) fn site_report(&self) -> Option<&[u8]> {
        self.value(SITE_REPORT)
    }

    /// Whether the session's last connection is recorded as ended.
    pub(crate) fn is_offline(&self) -> bool {
        self.indexed().is_offline
    }

    /// Returns the time at which the session went offline, or `None` if it is stored as online.
    pub(crate) fn offline_since_ms(&self) -> Option<i64> {
        SessionHead::decode(self.value(SESSION)?)?.offline_since_ms
    }

    /// Returns the time at which the stored session must be loaded into memory: the expiry, or
    /// [`ALWAYS`]. Returns `None` if that is not needed before the client connects.
    pub(crate) fn due(&self) -> Option<i64> {
        self.indexed().due
    }

    /// Whether the stored session must be loaded into memory now, for its expiry or will. After a
    /// step of the clock, that is later than [`StoredSession::due`].
    pub(crate) fn is_due(&self, time: &Timeline) -> bool {
        let head = self.value(SESSION).and_then(SessionHead::decode);
        let since_ms = head.and_then(|head| head.offline_since_ms);
        let now_ms = since_ms.map_or_else(|| time.now_ms(), |since_ms| time.now_for(since_ms));
        self.due().is_some_and(|due| due <= now_ms)
    }

    fn indexed(&self) -> Indexed {
        if self.0.is_empty() {
            return Indexed::default();
        }
        let head = self.value(SESSION).and_then(SessionHead::decode);
        let since_ms = head.and_then(|head| head.offline_since_ms);
        let first_will = self.0.first_from(&[WILL]);
        let has_due_will = first_will.is_some_and(|record| record.key.starts_with(&[WILL]));
        let due = match head.zip(since_ms) {
            Some((head, since_ms)) if !head.has_will && !has_due_will => {
                let expiry_ms = i64::from(head.expiry_s) * 1000;
                (head.expiry_s != u32::MAX).then(|| since_ms.saturating_add(expiry_ms))
            }
            _ => Some(ALWAYS),
        };
        Indexed {
            due,
            is_offline: since_ms.is_some(),
            is_persistent: head.is_some_and(|head| head.expiry_s > 0),
            owner: self.claim().map(|claim| claim.owner),
        }
    }

    /// Returns the value of the session's record of this `kind`, for the kinds of which a session
    /// has only one.
    fn value(&self, kind: u8) -> Option<&[u8]> {
        self.0.get(&[kind])
    }
}

#[cfg(test)]
mod tests;
