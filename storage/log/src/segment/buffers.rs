//! Reusable buffers for reads from the page cache.
//!
//! A non-blocking read needs initialised memory. Reusing buffers saves zeroing the memory for each
//! read.

use std::{collections::VecDeque, mem::take, sync::Arc};

use bytes::Bytes;
use mainstem_env::Memory;
use parking_lot::Mutex;

use crate::cache_lease::{CacheKind, CacheLease};

/// The most bytes in the idle buffers of a node.
const IDLE_BYTES_MAX: usize = 16 << 20;

/// Shorter buffers are cheap to clear, and are not kept.
const KEPT_BYTES_MIN: usize = 64 << 10;

/// A reused buffer is longer than its read by at most this fraction. Memory budgets count only what was read.
const EXCESS_PART: usize = 8;

/// The idle buffers of a node. Clones share the buffers.
#[derive(Clone)]
pub(crate) struct Buffers(Arc<Mutex<IdleBuffers>>);

struct IdleBuffers {
    /// The idle buffers, with the most recently used last.
    buffers: VecDeque<Vec<u8>>,
    bytes: usize,
    lease: CacheLease,
}

/// A borrowed buffer, which returns to the pool when dropped.
struct LentBuffer {
    buffer: Vec<u8>,
    owner: Buffers,
}

// === impl Buffers ===

impl Buffers {
    pub(crate) fn new(memory: &Memory) -> Self {
        Self(Arc::new(Mutex::new(IdleBuffers {
            buffers: VecDeque::new(),
            bytes: 0,
            lease: CacheLease::new(memory, CacheKind::Buffers, IDLE_BYTES_MAX),
        })))
    }

    /// Frees the idle buffers for which the node's memory has no room any more.
    pub(crate) fn trim(&self) {
        self.0.lock().trim();
    }

    /// Returns `len` bytes that `fill` has written, or `None` if `fill` returns false. `fill` must
    /// overwrite every byte, since the buffer holds the records of another read.
    pub(crate) fn filled(&self, len: usize, fill: impl FnOnce(&mut [u8]) -> bool) -> Option<Bytes> {
        let idle = self.0.lock().take(len);
        let mut lent = LentBuffer {
            buffer: idle.unwrap_or_else(|| vec![0; len]),
            owner: self.clone(),
        };
        fill(lent.buffer.get_mut(..len)?).then(|| Bytes::from_owner(lent).slice(..len))
    }
}

// === impl IdleBuffers ===

impl IdleBuffers {
    fn take(&mut self, len: usize) -> Option<Vec<u8>> {
        let fits = |buffer: &Vec<u8>| (len..=len + len / EXCESS_PART).contains(&buffer.len());
        let buffer = self.buffers.remove(self.buffers.iter().rposition(fits)?)?;
        self.bytes -= buffer.len();
        self.lease.set(self.bytes);
        Some(buffer)
    }

    fn put(&mut self, buffer: Vec<u8>) {
        self.bytes += buffer.len();
        self.buffers.push_back(buffer);
        self.trim();
    }

    fn trim(&mut self) {
        let bytes_max = self.lease.limit();
        while self.bytes > bytes_max
            && let Some(oldest) = self.buffers.pop_front()
        {
            self.bytes -= oldest.len();
        }
        self.lease.set(self.bytes);
    }
}

// === impl LentBuffer ===

impl AsRef<[u8]> for LentBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer
    }
}

impl Drop for LentBuffer {
    fn drop(&mut self) {
        if self.buffer.len() >= KEPT_BYTES_MIN {
            self.owner.0.lock().put(take(&mut self.buffer));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// A buffer filled with `byte`, and what it held before.
    fn fill(buffers: &Buffers, len: usize, byte: u8) -> (Bytes, u8) {
        let mut before = 0;
        let bytes = buffers.filled(len, |buffer| {
            before = buffer[0];
            buffer.fill(byte);
            true
        });
        (bytes.expect("filled"), before)
    }

    #[test]
    fn buffer_is_reused_after_its_last_slice_and_only_for_a_similar_length() {
        let buffers = Buffers::new(Memory::unlimited());
        let slice = fill(&buffers, MIB, 1).0.slice(..10);
        let (_other, before) = fill(&buffers, MIB, 2);
        assert_eq!((before, &slice[..]), (0, &[1; 10][..]));
        drop(slice);
        assert_eq!(fill(&buffers, MIB / 2, 3).1, 0);
        let (shorter, before) = fill(&buffers, MIB - 1, 4);
        assert_eq!((before, shorter.len()), (1, MIB - 1));
    }

    #[test]
    fn idle_buffers_are_bounded() {
        let buffers = Buffers::new(Memory::unlimited());
        let lent: Vec<_> = (0..20).map(|_| fill(&buffers, MIB, 1)).collect();
        drop(lent);
        let idle = buffers.0.lock();
        let bytes: usize = idle.buffers.iter().map(Vec::len).sum();
        assert_eq!((bytes, idle.bytes), (IDLE_BYTES_MAX, IDLE_BYTES_MAX));
    }
}
