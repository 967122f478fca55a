//! Charges a payload that many clients hold only once.
//!
//! Live messages, retained messages and reads from a cache share their payloads among sessions. A
//! payload is recognised by its address, whichever way it has come.
//!
//! The charge lasts until the last of their sockets has taken the payload. The payload still counts
//! in full for each session's own limits.

use std::sync::{Arc, Weak};

use bytes::Bytes;
use mainstem_broker_mapping::Message;
use mainstem_env::{MemoryLease, MemoryShare};
use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// The size from which a payload is charged once. A smaller one weighs little beside the queue entry
/// and the copy in the output that each client needs anyway.
pub(super) const SHARED_PAYLOAD_BYTES_MIN: usize = 1 << 10;

/// The charges by the address and length of their payloads.
type Charges = Mutex<FxHashMap<(usize, usize), Weak<Charge>>>;

/// The payloads that a node has charged on behalf of all their receivers.
#[derive(Debug, Default)]
pub(super) struct SharedPayloads(Arc<Charges>);

/// Keeps a payload charged to the node's memory budget, until the last clone is dropped.
#[derive(Debug, Clone)]
pub struct PayloadCharge {
    _charge: Arc<Charge>,
}

#[derive(Debug)]
struct Charge {
    /// The charge holds the payload, so that no other payload can get the same address.
    payload: Bytes,
    charges: Arc<Charges>,
    _lease: MemoryLease,
}

fn key_of(payload: &Bytes) -> (usize, usize) {
    (payload.as_ptr().addr(), payload.len())
}

impl SharedPayloads {
    /// Returns the one charge for the payload of `message`. Returns `None` if the payload is small
    /// or has no other holder. The session's own lease then covers the payload.
    pub(super) fn charge(
        &self,
        message: &Arc<Message>,
        share: &MemoryShare,
    ) -> Option<PayloadCharge> {
        let payload = &message.payload;
        if payload.len() < SHARED_PAYLOAD_BYTES_MIN
            || (Arc::strong_count(message) == 1 && payload.is_unique())
        {
            return None;
        }
        let mut charges = self.0.lock();
        let known = charges.entry(key_of(payload)).or_default();
        let charge = known.upgrade().unwrap_or_else(|| {
            let mut lease = share.lease();
            lease.set(payload.len());
            let charge = Arc::new(Charge {
                payload: payload.clone(),
                charges: self.0.clone(),
                _lease: lease,
            });
            *known = Arc::downgrade(&charge);
            charge
        });
        Some(PayloadCharge { _charge: charge })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let key = key_of(&self.payload);
        let mut charges = self.charges.lock();
        // Another session may have charged the payload anew since the last holder has left.
        if charges.get(&key).is_some_and(|new| new.strong_count() == 0) {
            charges.remove(&key);
        }
    }
}
