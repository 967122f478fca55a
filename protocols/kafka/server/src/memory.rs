//! The memory of requests. No connection can take all of the node's request memory, and small
//! requests need no shared memory.

use std::sync::Arc;

use mainstem_net::{ByteBudget, ByteLease};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bytes that each connection may hold outside the node's budgets, once for requests and once
/// for fetched records. So heartbeats and small batches pass however much other clients hold.
pub(crate) const RESERVE_BYTES: usize = 64 << 10;

/// The pool of request memory, shared by all connections of a node.
#[derive(Clone)]
pub(crate) struct MemoryPool {
    budget: ByteBudget,
    /// The half of the budget that fetches may hold while they wait for records.
    parked: ByteBudget,
    /// The holder of this permit may exceed the budget. Without the permit, connections that each
    /// hold part of a frame could deadlock. With the permit, one connection always proceeds. The
    /// node uses at most the budget, one frame and the reserves.
    overdraft: Arc<Semaphore>,
}

/// One connection's access to the pool, with the connection's reserve.
#[derive(Clone)]
pub(crate) struct ConnectionMemory(Arc<(MemoryPool, ByteBudget)>);

/// The memory of one request, which is released on drop.
pub(crate) struct RequestMemory {
    source: ConnectionMemory,
    /// The total bytes requested.
    bytes: usize,
    /// The part of `bytes` that comes from the pool.
    pooled_bytes: usize,
    leases: Vec<ByteLease>,
    overdraft: Option<OwnedSemaphorePermit>,
}

// === impl MemoryPool ===

impl MemoryPool {
    /// Creates a pool of `bytes_max` for all requests that are being read or served.
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self {
            budget: ByteBudget::new(bytes_max),
            parked: ByteBudget::new(bytes_max / 2),
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    /// Creates the memory of a new connection.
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
    /// Creates the memory of a new request, which starts empty.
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
    /// The bytes that the request holds.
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
                // A small request waits only for earlier requests of its own connection.
                lease = reserve.acquire(bytes), if is_small => return self.leases.push(lease),
                lease = pool.budget.acquire(bytes) => lease,
                // The semaphore is never closed. If it were, continuing would be better than
                // blocking.
                permit = pool.overdraft.clone().acquire_owned() => {
                    self.overdraft = permit.ok();
                    return;
                }
            },
        };
        self.pooled_bytes += bytes;
        self.leases.push(lease);
    }

    /// Tries to count the request's memory as parked. Returns whether the request may wait for
    /// records.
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
