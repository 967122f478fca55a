//! Rotates and erases the keys of session tickets, and encodes those keys for other nodes.
//!
//! ```text
//! export   u8 version, then for each key: 16-byte id, 32-byte secret, u32 seconds left (big-endian)
//! ```
//!
//! A key is random, and exists only in memory. New sessions use the oldest key that has enough time
//! left, because that key is the most likely to have reached every node.

use std::{fmt, sync::Arc, time::Duration};

use mainstem_env::Env;
use parking_lot::RwLock;
use zeroize::Zeroizing;

/// The time from a key's creation to its erasure.
const KEY_LIFETIME: Duration = Duration::from_secs(12 * 3600);
/// A key with no more time left than this begins no session.
const SESSION_LIFETIME_MIN: Duration = Duration::from_secs(6 * 3600);
/// The time that a key's successor gets to reach the other nodes.
const SPREAD_TIME: Duration = Duration::from_secs(600);
/// A key with no more time left than this is not exported, so that it does not return to a node that
/// has just erased it.
const EXPORTED_LIFETIME_MIN_S: u32 = 60;
/// The most keys that a node keeps. Beyond that, the oldest are erased early.
const KEYS_MAX: usize = 256;

const VERSION: u8 = 1;
pub(super) const ID_BYTES: usize = 16;
const SECRET_BYTES: usize = 32;
const EXPORTED_KEY_BYTES: usize = ID_BYTES + SECRET_BYTES + size_of::<u32>();

/// The keys with which a node encrypts and decrypts TLS session tickets.
pub struct TicketKeys {
    env: Env,
    /// The keys in the order of their expiry.
    keys: RwLock<Vec<Arc<TicketKey>>>,
}

pub(super) struct TicketKey {
    pub(super) id: [u8; ID_BYTES],
    pub(super) secret: Zeroizing<[u8; SECRET_BYTES]>,
    /// The expiry by [`Env::uptime`], which no step of the wall clock moves.
    expires: Duration,
}

// === impl TicketKeys ===

impl TicketKeys {
    /// Creates an empty set. The first session creates a key if none has arrived by then.
    pub fn new(env: &Env) -> Self {
        Self {
            env: env.clone(),
            keys: RwLock::default(),
        }
    }

    /// Erases the expired keys, and creates the next key shortly before sessions need it. Returns
    /// whether a key was created.
    pub fn rotate(&self) -> bool {
        self.erase_expired();
        let mut keys = self.keys.write();
        let needed = SESSION_LIFETIME_MIN + SPREAD_TIME;
        let is_due = self.oldest_outlasting(&keys, needed).is_none();
        if is_due {
            self.create(&mut keys);
        }
        is_due
    }

    /// Encodes the keys for another node. The result is enough to forge any ticket, so
    /// it may travel only over an authenticated and encrypted connection.
    pub fn export(&self) -> Zeroizing<Vec<u8>> {
        let keys = self.keys.read();
        // A vector that grew would leave copies of the secrets behind.
        let mut bytes = Vec::with_capacity(1 + keys.len() * EXPORTED_KEY_BYTES);
        bytes.push(VERSION);
        for key in keys.iter() {
            let left_s = self.seconds_left(key);
            if left_s > EXPORTED_LIFETIME_MIN_S {
                bytes.extend_from_slice(&key.id);
                bytes.extend_from_slice(key.secret.as_slice());
                bytes.extend_from_slice(&left_s.to_be_bytes());
            }
        }
        Zeroizing::new(bytes)
    }

    /// Adds the keys of another node's [`Self::export`]. A known key keeps its expiry, and an export
    /// of an unknown version is ignored.
    pub fn import(&self, exported: &[u8]) {
        let Some(entries) = exported.strip_prefix(&[VERSION]) else {
            return;
        };
        let now = self.env.uptime();
        let entries = entries.chunks(EXPORTED_KEY_BYTES).take(KEYS_MAX);
        let mut keys = self.keys.write();
        for key in entries.filter_map(|entry| TicketKey::decode(entry, now)) {
            if keys.iter().all(|known| known.id != key.id) {
                insert(&mut keys, Arc::new(key));
            }
        }
    }

    pub(super) fn erase_expired(&self) {
        let now = self.env.uptime();
        self.keys.write().retain(|key| key.expires > now);
    }

    /// Returns the key for the ticket of a full handshake.
    pub(super) fn for_new_session(&self) -> Arc<TicketKey> {
        if let Some(key) = self.oldest_outlasting(&self.keys.read(), SESSION_LIFETIME_MIN) {
            return key;
        }
        let mut keys = self.keys.write();
        // Another handshake may have created a key meanwhile.
        let found = self.oldest_outlasting(&keys, SESSION_LIFETIME_MIN);
        found.unwrap_or_else(|| self.create(&mut keys))
    }

    /// Returns the key with `id`, unless it has expired.
    pub(super) fn get(&self, id: &[u8; ID_BYTES]) -> Option<Arc<TicketKey>> {
        let key = self.keys.read().iter().find(|key| key.id == *id).cloned();
        key.filter(|key| key.expires > self.env.uptime())
    }

    pub(super) fn seconds_left(&self, key: &TicketKey) -> u32 {
        let left = key.expires.saturating_sub(self.env.uptime());
        u32::try_from(left.as_secs()).unwrap_or(0)
    }

    fn oldest_outlasting(&self, keys: &[Arc<TicketKey>], time: Duration) -> Option<Arc<TicketKey>> {
        let end = self.env.uptime() + time;
        keys.iter().find(|key| key.expires > end).cloned()
    }

    fn create(&self, keys: &mut Vec<Arc<TicketKey>>) -> Arc<TicketKey> {
        let mut secret = Zeroizing::new([0; SECRET_BYTES]);
        self.env.random.fill(secret.as_mut_slice());
        let key = Arc::new(TicketKey {
            id: self.env.random_uuid(),
            secret,
            expires: self.env.uptime() + KEY_LIFETIME,
        });
        insert(keys, key.clone());
        key
    }
}

impl fmt::Debug for TicketKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TicketKeys").finish_non_exhaustive()
    }
}

fn insert(keys: &mut Vec<Arc<TicketKey>>, key: Arc<TicketKey>) {
    let at = keys.partition_point(|known| known.expires <= key.expires);
    keys.insert(at, key);
    if keys.len() > KEYS_MAX {
        keys.remove(0);
    }
}

// === impl TicketKey ===

impl TicketKey {
    fn decode(entry: &[u8], now: Duration) -> Option<Self> {
        let (id, rest) = entry.split_first_chunk::<ID_BYTES>()?;
        let (secret, rest) = rest.split_first_chunk::<SECRET_BYTES>()?;
        let left_s = u32::from_be_bytes(rest.try_into().ok()?);
        Some(Self {
            id: *id,
            secret: Zeroizing::new(*secret),
            expires: now + Duration::from_secs(left_s.into()).min(KEY_LIFETIME),
        })
    }
}
