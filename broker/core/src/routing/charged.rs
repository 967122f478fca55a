//! Charges the node's memory for the messages that this node sends to other nodes.
//!
//! Nothing here waits. Two nodes that waited for memory on each other's behalf could deadlock, and
//! the broker's own reads and writes would queue behind those of clients. The node at which the work
//! began has already waited for its own memory, which bounds the number of these messages.

use bytes::Bytes;
use mainstem_env::{Env, MemoryKind, MemoryLease};

/// The bytes that another node may read at once, however full the share is.
const READ_BYTES_MIN: usize = 64 << 10;

/// The owner of a message's buffer and of the lease for that buffer.
struct ChargedMessage {
    bytes: Bytes,
    _lease: MemoryLease,
}

impl AsRef<[u8]> for ChargedMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Returns `message`, charged to the share of `kind` until the transport drops it.
pub(super) fn charged(env: &Env, kind: MemoryKind, message: Bytes) -> Bytes {
    let mut lease = env.memory().share(kind).lease();
    lease.set(message.len());
    Bytes::from_owner(ChargedMessage {
        bytes: message,
        _lease: lease,
    })
}

/// Reserves memory for another node's read of up to `wanted` bytes. The size of the lease is the
/// limit of that read.
pub(super) fn reserve_read(env: &Env, wanted: usize) -> MemoryLease {
    let mut lease = env.memory().share(MemoryKind::Fetch).lease();
    lease.set(wanted.min(lease.room().max(READ_BYTES_MIN)));
    lease
}

#[cfg(test)]
mod tests {
    use mainstem_env::Memory;

    use super::*;

    #[test]
    fn reads_shrink_until_the_last_slice_of_an_unsent_answer_is_dropped() {
        let env = Env::real().with_memory(Memory::new(16 << 20));
        let limit = || reserve_read(&env, 1 << 20).bytes();
        let answer = charged(&env, MemoryKind::Fetch, vec![7; 2 << 20].into());
        let slice = answer.slice(..1);
        drop(answer);
        assert_eq!(limit(), READ_BYTES_MIN);
        drop(slice);
        assert_eq!(limit(), 1 << 20);
        assert_eq!(env.memory().used(), 0);
    }
}
