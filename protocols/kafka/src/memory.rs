//! The memory of requests, which is the node's share [`MemoryKind::Request`].
//!
//! A request grows as the frame arrives, and so waits for memory while holding some, which the
//! share's own queue forbids. This module therefore divides the share, and only charges the share
//! with the result. A request takes the first of these that it can get:
//!
//! 1. Its connection's own [`OWN_BYTES`], so that a heartbeat never waits for another client.
//! 2. The pool, which is most of the share.
//! 3. The reserve, which large and pipelined requests cannot use up.
//! 4. The overdraft, which carries one request of any size.
//!
//! A request that is larger than the free pool therefore waits for the holder of the overdraft,
//! even if that client sends slowly. Parked fetches hold at most half of the pool and half of the
//! reserve. Beyond that, a fetch is answered without waiting. If it has found no records, its
//! connection is then not read for a moment.

use std::sync::Arc;

use mainstem_env::{Env, MemoryKind, MemoryLease, MemoryShare};
use mainstem_net::{ByteBudget, ByteLease};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The bytes that one request of each connection may hold without asking for shared memory. Like the
/// connection's read buffer of the same size, these bytes are a fixed cost of a connection.
pub(crate) const OWN_BYTES: usize = 4 << 10;
/// The largest request that may use the reserve, and the least size of the reserve.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// The reserve is one part in this many of the share.
const RESERVE_DIVISOR: usize = 8;
/// A request takes one part in this many, and [`SPARE_BYTES`], more than it needs. That usually pays
/// for decoding, so that a complete frame does not queue again behind frames that have not begun.
const SPARE_DIVISOR: usize = 16;
const SPARE_BYTES: usize = 512;

/// The request memory that all connections of a node share.
#[derive(Clone)]
pub(crate) struct MemoryPool {
    share: MemoryShare,
    pool: Portion,
    reserve: Portion,
    /// The holder of this permit may exceed the share. Without the permit, connections that each
    /// hold part of a frame could deadlock. With the permit, one connection always proceeds.
    overdraft: Arc<Semaphore>,
}

/// The pool or the reserve.
#[derive(Clone)]
struct Portion {
    budget: ByteBudget,
    /// The half of the budget that fetches may hold while they wait for records.
    parked: ByteBudget,
}

/// One connection's access to the pool, with the permit for the connection's [`OWN_BYTES`].
#[derive(Clone)]
pub(crate) struct ConnectionMemory(Arc<(MemoryPool, Arc<Semaphore>)>);

/// The memory of one request, which is released on drop.
pub(crate) struct RequestMemory {
    source: ConnectionMemory,
    /// The length that the request's frame claims.
    frame_bytes: usize,
    /// The total bytes requested.
    bytes: usize,
    /// The bytes that come from the pool, and those that come from the reserve.
    pooled_bytes: usize,
    reserved_bytes: usize,
    /// The share's record of the request. The field is dropped before the leases, so that the next
    /// request is not charged on top of this one.
    charge: MemoryLease,
    leases: Vec<ByteLease>,
    own: Option<OwnedSemaphorePermit>,
    overdraft: Option<OwnedSemaphorePermit>,
}

// === impl MemoryPool ===

impl MemoryPool {
    /// Divides the node's share for requests. The pool has at most `bytes_max`.
    pub(crate) fn new(env: &Env, bytes_max: usize) -> Self {
        let share = env.memory().share(MemoryKind::Request);
        let reserve_bytes =
            (share.bytes_max().min(bytes_max) / RESERVE_DIVISOR).max(SMALL_BYTES_MAX);
        let pool_bytes = share.bytes_max().saturating_sub(reserve_bytes);
        Self {
            share,
            pool: Portion::new(pool_bytes.min(bytes_max)),
            reserve: Portion::new(reserve_bytes),
            overdraft: Arc::new(Semaphore::new(1)),
        }
    }

    /// Creates the memory of a new connection.
    pub(crate) fn connection(&self) -> ConnectionMemory {
        ConnectionMemory(Arc::new((self.clone(), Arc::new(Semaphore::new(1)))))
    }

    /// The size of the pool, without the reserve.
    pub(crate) fn bytes_max(&self) -> usize {
        self.pool.budget.bytes_max()
    }
}

// === impl Portion ===

impl Portion {
    fn new(bytes_max: usize) -> Self {
        Self {
            budget: ByteBudget::new(bytes_max),
            parked: ByteBudget::new(bytes_max / 2),
        }
    }

    fn try_park(&self, bytes: usize) -> Option<ByteLease> {
        let fits = bytes <= self.parked.bytes_max();
        fits.then(|| self.parked.try_acquire(bytes))?
    }
}

// === impl ConnectionMemory ===

impl ConnectionMemory {
    /// Creates the memory of a new request whose frame claims `frame_bytes`. The memory starts empty.
    pub(crate) fn request(&self, frame_bytes: usize) -> RequestMemory {
        let (shared, _) = &*self.0;
        RequestMemory {
            source: self.clone(),
            frame_bytes,
            bytes: 0,
            pooled_bytes: 0,
            reserved_bytes: 0,
            charge: shared.share.lease(),
            leases: Vec::new(),
            own: None,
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
        if self.own.is_none() && self.bytes <= OWN_BYTES {
            let (_, own) = &*self.source.0;
            self.own = own.clone().try_acquire_owned().ok();
        }
        let missing = self.missing_bytes();
        if missing > 0 && self.overdraft.is_none() {
            let wanted = missing + missing / SPARE_DIVISOR + SPARE_BYTES;
            self.acquire(wanted).await;
        }
        let shared_bytes = self.pooled_bytes + self.reserved_bytes;
        self.charge.set(self.bytes.max(shared_bytes));
    }

    /// The requested bytes that neither the connection nor a lease covers.
    fn missing_bytes(&self) -> usize {
        let own_bytes = self.own.as_ref().map_or(0, |_| OWN_BYTES);
        let covered = own_bytes + self.pooled_bytes + self.reserved_bytes;
        self.bytes.saturating_sub(covered)
    }

    /// Takes `wanted` bytes from the source that has them first.
    async fn acquire(&mut self, wanted: usize) {
        let (shared, own) = &*self.source.0;
        let pool = &shared.pool.budget;
        let fits_pool = wanted <= pool.bytes_max();
        let is_tiny = self.bytes <= OWN_BYTES;
        let is_small = self.bytes.max(self.frame_bytes) <= SMALL_BYTES_MAX;

        let held = &mut self.own;
        // The semaphores are never closed. If one were, continuing would be better than blocking.
        let as_first_request = async move {
            if held.is_none() {
                *held = own.clone().acquire_owned().await.ok();
            }
            if is_tiny {
                return None;
            }
            Some(shared.reserve.budget.acquire(wanted).await)
        };

        tokio::select! {
            biased;
            lease = pool.acquire(wanted), if fits_pool => {
                self.pooled_bytes += wanted;
                self.leases.push(lease);
            }
            lease = as_first_request, if is_tiny || is_small => {
                self.reserved_bytes += lease.as_ref().map_or(0, |_| wanted);
                self.leases.extend(lease);
            }
            permit = async { shared.overdraft.clone().acquire_owned().await } => {
                self.overdraft = permit.ok();
            }
        }
    }

    /// Tries to count the request's memory as parked. Returns whether the request may wait for
    /// records.
    pub(crate) fn try_park(&mut self) -> bool {
        if self.overdraft.is_some() {
            return false;
        }
        let (shared, _) = &*self.source.0;
        let held = [
            (&shared.pool, self.pooled_bytes),
            (&shared.reserve, self.reserved_bytes),
        ];
        let parked: Option<Vec<_>> = held
            .into_iter()
            .filter(|(_, bytes)| *bytes > 0)
            .map(|(from, bytes)| from.try_park(bytes))
            .collect();
        parked.map(|leases| self.leases.extend(leases)).is_some()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use mainstem_env::Memory;

    use super::*;

    const SHARE_BYTES: usize = 1 << 20;

    fn pool() -> MemoryPool {
        let env = Env::real().with_memory(Memory::new(8 * SHARE_BYTES));
        MemoryPool::new(&env, usize::MAX)
    }

    /// Returns `None` if the request would have to wait.
    fn take(connection: &ConnectionMemory, bytes: usize) -> Option<RequestMemory> {
        let mut memory = connection.request(bytes);
        let polled = pin!(memory.grow(bytes)).poll(&mut Context::from_waker(Waker::noop()));
        polled.is_ready().then_some(memory)
    }

    #[test]
    fn small_requests_pass_while_another_connection_holds_the_pool_and_the_overdraft() {
        let pool = pool();
        let (greedy, modest) = (pool.connection(), pool.connection());
        let held = Vec::from_iter(std::iter::from_fn(|| take(&greedy, 20_000)));
        assert!(held.iter().any(|request| request.overdraft.is_some()));
        assert!(take(&modest, SMALL_BYTES_MAX + 1).is_none());
        let first = take(&modest, SMALL_BYTES_MAX).expect("the reserve");
        assert!(take(&modest, 20_000).is_none());
        drop(first);
        assert!(take(&modest, 20_000).is_some());
    }

    #[test]
    fn many_connections_stay_within_the_share_and_heartbeats_still_pass() {
        let pool = pool();
        let mut held = Vec::new();
        for bytes in [50_000, OWN_BYTES + 1] {
            held.extend((0..1000).filter_map(|_| take(&pool.connection(), bytes)));
        }
        assert!(pool.share.is_pressed());
        assert!(pool.share.used() <= SHARE_BYTES + 50_000);
        assert!(take(&pool.connection(), OWN_BYTES).is_some());
        drop(held);
        assert_eq!(pool.share.used(), 0);
        assert!(take(&pool.connection(), 100 * SHARE_BYTES).is_some());
    }

    #[test]
    fn parked_requests_hold_at_most_half_of_the_pool_and_never_the_overdraft() {
        let pool = pool();
        let third = pool.bytes_max() / 3;
        let take = |bytes| take(&pool.connection(), bytes).expect("memory");
        assert!(!take(pool.bytes_max() / 2 + 1).try_park());
        let (mut first, mut second) = (take(third), take(third));
        assert!(first.try_park());
        assert!(!second.try_park());
        assert!(!take(third).try_park());
        assert!(take(OWN_BYTES).try_park());
        drop(first);
        assert!(second.try_park());
    }
}
