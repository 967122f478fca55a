//! The memory of requests. No connection can take all of it, and small requests need none that is shared.

use std::sync::Arc;

use mainstem_net::{ByteBudget, ByteLease};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// What each connection may hold outside the node's budgets, for requests and again for fetched
/// records. So heartbeats and small batches pass whatever other clients hold.
pub(crate) const RESERVE_BYTES: usize = 64 << 10;

/// Where the memory of requests comes from, shared by all connections of a node.
#[derive(Clone)]
pub(crate) struct MemoryPool {
    budget: ByteBudget,
    /// The half of the budget that fetches may hold while they wait for records.
    parked: ByteBudget,
    /// Its holder may exceed the budget. Without it, connections that each hold a part of
    /// a frame could wait for each other for ever; with it, one of them always goes on. The node
    /// uses at most the budget, one frame and the reserves.
    overdraft: Arc<Semaphore>,
}

/// One connection's access to the pool, and its reserve.
#[derive(Clone)]
pub(crate) struct ConnectionMemory(Arc<(MemoryPool, ByteBudget)>);

/// The memory of one request, given back when dropped.
pub(crate) struct RequestMemory {
    source: ConnectionMemory,
    /// All that it has asked for.
    bytes: usize,
    /// How much of that is the pool's.
    pooled_bytes: usize,
    leases: Vec<ByteLease>,
    overdraft: Option<OwnedSemaphorePermit>,
}

// === impl MemoryPool ===

impl MemoryPool {
    /// A pool of `bytes_max` for all requests that are being read or worked on.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            budget: ByteBudget::new(bytes_max),
            parked: ByteBudget::new(bytes_max / 2),
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    /// The memory of a new connection.
    pub(crate) fn connection(&self) -> ConnectionMemory {
        ConnectionMemory(Arc::new((self.clone(), ByteBudget::new(RESERVE_BYTES))))
    }

    #[cfg(test)]
    pub(crate) fn in_use(&self) -> usize {
        self.budget.in_use()
    }
}

// === impl ConnectionMemory ===

impl ConnectionMemory {
    /// The memory of a new request: none yet.
    pub(crate) fn request(&self) -> RequestMemory {
        RequestMemory {
            source: self.clone(),
            bytes: 0,
            pooled_bytes: 0,
            leases: Vec::new(),
            overdraft: None,
        }
    }
}

// === impl RequestMemory ===

impl RequestMemory {
    /// What the request holds.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Waits until the request may take `bytes` more.
    pub(crate) async fn grow(&mut self, bytes: usize) {
        self.bytes += bytes;
        if self.overdraft.is_some() || bytes == 0 {
            return;
        }
        let (pool, reserve) = &*self.source.0;
        let is_small = self.bytes <= RESERVE_BYTES;
        if is_small && let Some(lease) = reserve.try_acquire(bytes) {
            self.leases.push(lease);
            return;
        }
        let lease = match pool.budget.try_acquire(bytes) {
            Some(lease) => lease,
            None => tokio::select! {
                biased;
                // Only earlier requests of its own connection are in the way.
                lease = reserve.acquire(bytes), if is_small => return self.leases.push(lease),
                lease = pool.budget.acquire(bytes) => lease,
                // The semaphore is never closed; if it were, going on is better than standing still.
                permit = pool.overdraft.clone().acquire_owned() => {
                    self.overdraft = permit.ok();
                    return;
                }
            },
        };
        self.pooled_bytes += bytes;
        self.leases.push(lease);
    }

    /// Whether the request may keep its memory while it waits for records.
    pub(crate) fn try_park(&mut self) -> bool {
        if self.overdraft.is_some() {
            return false;
        }
        if self.pooled_bytes == 0 {
            return true;
        }
        let (pool, _) = &*self.source.0;
        let fits = self.pooled_bytes <= pool.parked.bytes_max();
        let lease = pool.parked.try_acquire(self.pooled_bytes).filter(|_| fits);
        lease.map(|lease| self.leases.push(lease)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    const POOL_BYTES: usize = 1 << 20;

    /// `None` if it would have to wait.
    fn take(connection: &ConnectionMemory, bytes: usize) -> Option<RequestMemory> {
        let mut memory = connection.request();
        let polled = pin!(memory.grow(bytes)).poll(&mut Context::from_waker(Waker::noop()));
        polled.is_ready().then_some(memory)
    }

    #[test]
    fn small_requests_pass_while_another_connection_holds_the_pool_and_the_overdraft() {
        let pool = MemoryPool::new(POOL_BYTES);
        let (greedy, modest) = (pool.connection(), pool.connection());
        let held = [take(&greedy, POOL_BYTES), take(&greedy, POOL_BYTES)];
        assert!(held.iter().all(Option::is_some));
        assert!(take(&modest, RESERVE_BYTES + 1).is_none());
        let first = take(&modest, RESERVE_BYTES).expect("its reserve");
        assert!(take(&modest, 1).is_none());
        drop(first);
        assert!(take(&modest, 1).is_some());
    }

    #[test]
    fn parked_requests_hold_at_most_half_of_the_pool_and_never_the_overdraft() {
        let pool = MemoryPool::new(POOL_BYTES);
        let take = |bytes| take(&pool.connection(), bytes).expect("memory");
        assert!(!take(POOL_BYTES / 2 + 1).try_park());
        let (mut first, mut second) = (take(POOL_BYTES / 2), take(POOL_BYTES / 2));
        assert!(first.try_park());
        assert!(!second.try_park());
        assert!(!take(POOL_BYTES / 2).try_park());
        assert!(take(RESERVE_BYTES).try_park());
        drop(first);
        assert!(second.try_park());
    }
}
