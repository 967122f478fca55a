//! The memory of fetched records, which is the node's share [`MemoryKind::Fetch`].
//!
//! A response takes at most half of what is free, so responses shrink as the share fills. But a
//! response has at least one batch, and consumers that do not read can hold the whole share until
//! their connections are closed. The other fetches then take turns with small responses. A turn ends
//! when its response is written, or after [`TURN_MAX`]. So a consumer that does not read delays the
//! others once, and unread responses beyond the share add up only slowly.

use std::time::Duration;

use mainstem_env::{Env, MemoryKind, MemoryLease, MemoryShare};
use tokio::sync::{Mutex, oneshot};
use tokio_util::sync::CancellationToken;

/// The size of the largest usual batch. A fetch that may meet such a batch needs that much free
/// memory, or a turn.
pub(crate) const BATCH_BYTES: usize = 1 << 20;
/// The bytes that a fetch may read in its turn, however full the share is.
const TURN_BYTES: usize = 64 << 10;
/// The longest time for which one response keeps the next fetch from its turn.
const TURN_MAX: Duration = Duration::from_millis(250);
/// The longest wait for a turn, which is well below the request timeouts of clients.
const WAIT_MAX: Duration = Duration::from_secs(5);

/// The memory of the records that are read for fetches and not yet written to a socket.
pub(crate) struct RecordPool {
    env: Env,
    share: MemoryShare,
    /// `queued.max.request.bytes`, which caps the share.
    bytes_max: usize,
    /// The last turn, unless it is known to be over. Fetches queue for the lock.
    last_turn: Mutex<Option<Turn>>,
}

struct Turn {
    ends_by: Duration,
    /// Resolves when the turn's response is written or dropped.
    ended: oneshot::Receiver<()>,
}

/// The memory of one response's records, which is released on drop.
pub(crate) struct RecordMemory {
    lease: MemoryLease,
    /// Dropping the sender ends the response's turn.
    turn: Option<oneshot::Sender<()>>,
}

// === impl RecordPool ===

impl RecordPool {
    pub(crate) fn new(env: &Env, bytes_max: usize) -> Self {
        Self {
            env: env.clone(),
            share: env.memory().share(MemoryKind::Fetch),
            bytes_max,
            last_turn: Mutex::default(),
        }
    }

    /// Creates the memory of a new response, which starts empty.
    pub(crate) fn response(&self) -> RecordMemory {
        RecordMemory {
            lease: self.share.lease(),
            turn: None,
        }
    }

    /// Replaces the reservation in `memory` by one of up to `wanted` bytes, and returns its size.
    /// Returns 0, and the response then gets no records, if no turn comes in time or before `drain`.
    pub(crate) async fn reserve(
        &self,
        memory: &mut RecordMemory,
        wanted: usize,
        drain: &CancellationToken,
    ) -> usize {
        memory.release();
        let is_short = |memory: &RecordMemory| self.room(memory) < wanted.min(BATCH_BYTES);
        if is_short(memory) {
            let turn = drain.run_until_cancelled(self.env.timeout(WAIT_MAX, self.next_turn()));
            let Some(Ok(turn)) = Box::pin(turn).await else {
                return 0;
            };
            // If memory has come free meanwhile, the next fetch need not wait for this one.
            memory.turn = is_short(memory).then_some(turn);
        }
        let bytes = wanted.min(self.room(memory).max(TURN_BYTES));
        memory.lease.set(bytes);
        bytes
    }

    /// Makes `memory` hold at least `bytes` without waiting, or nothing if `bytes` is 0. Returns
    /// false, and keeps the present reservation, if that much is not available.
    pub(crate) fn try_reserve(&self, memory: &mut RecordMemory, bytes: usize) -> bool {
        if bytes == 0 {
            memory.release();
        } else if bytes > memory.bytes() {
            if bytes - memory.bytes() > self.room(memory) {
                return false;
            }
            memory.lease.set(bytes);
        }
        true
    }

    fn room(&self, memory: &RecordMemory) -> usize {
        let below_cap = self.bytes_max.saturating_sub(self.share.used());
        memory.lease.room().min(below_cap)
    }

    /// Waits for the end of all earlier turns, and begins a new one.
    async fn next_turn(&self) -> oneshot::Sender<()> {
        let mut last_turn = self.last_turn.lock().await;
        if let Some(Turn { ends_by, ended }) = &mut *last_turn {
            let left = ends_by.saturating_sub(self.env.now());
            // The turn is over in either case.
            let _ = self.env.timeout(left, ended).await;
        }
        let (end, ended) = oneshot::channel();
        let ends_by = self.env.now() + TURN_MAX;
        *last_turn = Some(Turn { ends_by, ended });
        end
    }
}

// === impl RecordMemory ===

impl RecordMemory {
    pub(crate) fn bytes(&self) -> usize {
        self.lease.bytes()
    }

    /// Replaces the reserved estimate by the `bytes` that were read.
    pub(crate) fn settle(&mut self, bytes: usize) {
        self.lease.set(bytes);
    }

    /// Gives back the reservation and the turn.
    pub(crate) fn release(&mut self) {
        self.lease.set(0);
        self.turn = None;
    }

    /// Returns `None` if the response has no records.
    pub(crate) fn if_used(self) -> Option<Self> {
        (self.bytes() > 0).then_some(self)
    }
}

#[cfg(test)]
mod tests {
    use mainstem_env::Memory;

    use super::*;

    const SHARE_BYTES: usize = 8 << 20;

    async fn reserve(pool: &RecordPool, wanted: usize) -> RecordMemory {
        let mut memory = pool.response();
        let drain = CancellationToken::new();
        let bytes = pool.reserve(&mut memory, wanted, &drain).await;
        assert_eq!(bytes, memory.bytes());
        memory
    }

    #[tokio::test]
    async fn responses_shrink_and_go_on_beside_unread_ones() {
        let env = Env::real().with_memory(Memory::new(8 * SHARE_BYTES));
        let pool = RecordPool::new(&env, usize::MAX);
        let mut unread = Vec::new();
        for expected in [4 << 20, 2 << 20, 1 << 20, 512 << 10] {
            let memory = reserve(&pool, 50 << 20).await;
            assert_eq!(memory.bytes(), expected);
            assert_eq!(memory.turn.is_some(), expected < BATCH_BYTES);
            unread.push(memory);
        }
        unread[3].settle(15 << 20);
        assert!(!pool.try_reserve(&mut pool.response(), 1));
        for _ in 0..100 {
            assert_eq!(reserve(&pool, 50 << 20).await.bytes(), TURN_BYTES);
        }
        drop(unread);
        assert_eq!(pool.share.used(), 0);
    }
}
