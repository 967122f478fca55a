//! The node's one budget for the memory that grows with traffic.
//!
//! Each [`MemoryKind`] has a reserved share, so that no kind can keep another from finishing its
//! work. Only caches use what the other kinds leave free.
//!
//! The holder of a [`MemoryLease`] follows one rule, which excludes deadlocks: **it waits for a
//! share only while it holds nothing of that share.** A holder that wants more asks for its
//! [`room`](MemoryLease::room), which never waits. If there is none, it waits until its own work
//! has finished. The room shrinks as a lease grows, so the heaviest holders pause first.

mod lease;
#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    fmt, io,
    sync::{
        Arc, LazyLock,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use parking_lot::Mutex;
use tokio::sync::oneshot;

pub use self::lease::{MemoryLease, MemoryWait};
use crate::{BoxFuture, CpuLoad, Tasks};

/// A request of at most this size does not wait behind larger ones.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// The number of equal parts from which the shares are made.
const PARTS: usize = 32;

/// What a share of the budget is reserved for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemoryKind {
    /// The buffers of connections that have not logged in.
    Login,
    /// The packets of MQTT clients, from their first byte until a publish is stored.
    Input,
    /// The requests of Kafka clients and of the admin API.
    Request,
    /// The messages on their way to MQTT clients: read-ahead, queues and output buffers.
    Delivery,
    /// The records in responses to Kafka clients, and to other nodes that read.
    Fetch,
    /// The appends and calls that other nodes have forwarded to this one.
    Forwarded,
    /// The batches between a leader and its followers.
    Replication,
    /// The messages that links copy.
    Link,
    /// What can be read again. Caches may also use what the other kinds leave free.
    Cache,
}

/// The memory budget of one node. Clones share it.
#[derive(Clone)]
pub struct Memory(Arc<Accounts>);

/// The part of the node's budget that is reserved for one kind. Clones share it.
#[derive(Clone)]
pub struct MemoryShare {
    memory: Memory,
    kind: MemoryKind,
}

struct Accounts {
    bytes_max: usize,
    kinds: [Account; MemoryKind::ALL.len()],
}

/// The use of one share. The alignment keeps the shares on separate cache lines.
#[derive(Default)]
#[repr(align(64))]
struct Account {
    /// The bytes that are reserved for the kind.
    reserved: usize,
    used: AtomicUsize,
    /// The bytes of the one request that may exceed the share. So a request of any size is served,
    /// whatever the others hold. These bytes are not part of `used`.
    overdrawn: AtomicUsize,
    /// The lengths of the two queues, which are read without the lock.
    waiting: [AtomicUsize; 2],
    queues: Mutex<Queues>,
}

#[derive(Default)]
struct Queues {
    /// The small and the large requests that wait, each in the order of arrival.
    lanes: [VecDeque<Waiter>; 2],
    arrivals: u64,
}

struct Waiter {
    arrival: u64,
    bytes: usize,
    grant: oneshot::Sender<MemoryLease>,
}

/// Gives the tasks of a node their budget.
pub(crate) struct BudgetedTasks {
    pub(crate) tasks: Arc<dyn Tasks>,
    pub(crate) memory: Memory,
}

// === impl MemoryKind ===

impl MemoryKind {
    pub const ALL: [Self; 9] = [
        Self::Login,
        Self::Input,
        Self::Request,
        Self::Delivery,
        Self::Fetch,
        Self::Forwarded,
        Self::Replication,
        Self::Link,
        Self::Cache,
    ];

    /// The name of the kind in metrics and in the admin API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Login => "login",
            Self::Input => "input",
            Self::Request => "request",
            Self::Delivery => "delivery",
            Self::Fetch => "fetch",
            Self::Forwarded => "forwarded",
            Self::Replication => "replication",
            Self::Link => "link",
            Self::Cache => "cache",
        }
    }

    /// The size of the kind's share, out of [`PARTS`].
    fn parts(self) -> usize {
        match self {
            Self::Login => 1,
            Self::Forwarded | Self::Link => 2,
            Self::Replication => 3,
            Self::Request | Self::Fetch | Self::Cache => 4,
            Self::Input | Self::Delivery => 6,
        }
    }
}

// === impl Memory ===

impl Memory {
    /// Creates a budget of `bytes_max`.
    pub fn new(bytes_max: usize) -> Self {
        let kinds = MemoryKind::ALL.map(|kind| Account {
            reserved: bytes_max / PARTS * kind.parts(),
            ..Account::default()
        });
        Self(Arc::new(Accounts { bytes_max, kinds }))
    }

    /// Returns the budget of environments that were given none. It never runs out.
    pub fn unlimited() -> &'static Self {
        static UNLIMITED: LazyLock<Memory> = LazyLock::new(|| Memory::new(usize::MAX / 2));
        &UNLIMITED
    }

    pub fn share(&self, kind: MemoryKind) -> MemoryShare {
        let memory = self.clone();
        MemoryShare { memory, kind }
    }

    /// The size of the whole budget.
    pub fn bytes_max(&self) -> usize {
        self.0.bytes_max
    }

    /// The bytes that all kinds hold together.
    pub fn used(&self) -> usize {
        self.0.kinds.iter().map(Account::held).sum()
    }
}

impl fmt::Debug for Memory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Memory({} of {})", self.used(), self.bytes_max())
    }
}

impl Account {
    fn held(&self) -> usize {
        self.used.load(SeqCst) + self.overdrawn.load(SeqCst)
    }
}

// === impl MemoryShare ===

impl MemoryShare {
    /// The size of the share. That of the caches shrinks as the other kinds grow.
    #[inline]
    pub fn bytes_max(&self) -> usize {
        let reserved = self.account().reserved;
        if self.kind == MemoryKind::Cache {
            self.left_by_other_kinds().max(reserved)
        } else {
            reserved
        }
    }

    /// The bytes that are held. One request can take this figure beyond [`Self::bytes_max`].
    pub fn used(&self) -> usize {
        self.account().held()
    }

    /// The bytes of the share that nobody holds.
    #[inline]
    pub fn free(&self) -> usize {
        let used = self.account().used.load(SeqCst);
        self.bytes_max().saturating_sub(used)
    }

    /// The bytes by which the share is exceeded, and which a cache must therefore give back.
    pub fn excess(&self) -> usize {
        self.used().saturating_sub(self.bytes_max())
    }

    /// Whether a request waits for the share, or less than an eighth of the share is free.
    #[inline]
    pub fn is_pressed(&self) -> bool {
        self.free_unless_pressed().is_none()
    }

    /// Returns a lease that holds nothing yet.
    pub fn lease(&self) -> MemoryLease {
        MemoryLease::new(self.clone(), 0, 0)
    }

    /// Takes `bytes` without waiting. Returns `None` if they are not free, or if an earlier request
    /// of about that size waits.
    pub fn try_take(&self, bytes: usize) -> Option<MemoryLease> {
        self.try_claim(bytes)
            .then(|| MemoryLease::new(self.clone(), bytes, 0))
    }

    /// Waits for `bytes`, which may be more than the whole share. The caller must hold nothing of
    /// this share. The request takes its place in the queue at once, and leaves it when dropped.
    pub fn take(&self, bytes: usize) -> MemoryWait {
        if let Some(lease) = self.try_take(bytes) {
            return MemoryWait::granted(lease);
        }
        let (grant, granted) = oneshot::channel();
        let mut queues = self.account().queues.lock();
        queues.arrivals += 1;
        let arrival = queues.arrivals;
        queues.lanes[lane_of(bytes)].push_back(Waiter {
            arrival,
            bytes,
            grant,
        });
        self.account().waiting[lane_of(bytes)].fetch_add(1, SeqCst);
        drop(queues);
        self.serve();
        MemoryWait::queued(self.clone(), granted)
    }

    #[inline]
    fn account(&self) -> &Account {
        &self.memory.0.kinds[self.kind as usize]
    }

    #[inline]
    fn free_unless_pressed(&self) -> Option<usize> {
        let bytes_max = self.bytes_max();
        let free = bytes_max.saturating_sub(self.account().used.load(SeqCst));
        (!self.has_waiters() && free >= bytes_max / 8).then_some(free)
    }

    fn left_by_other_kinds(&self) -> usize {
        let others = self.memory.used().saturating_sub(self.used());
        self.memory.bytes_max().saturating_sub(others)
    }

    #[inline]
    fn has_waiters(&self) -> bool {
        self.account()
            .waiting
            .iter()
            .any(|waiting| waiting.load(SeqCst) > 0)
    }

    /// Counts `bytes` as used if they are free and nobody has a better claim to them.
    fn try_claim(&self, bytes: usize) -> bool {
        let mut ahead = self.account().waiting[..=lane_of(bytes)].iter();
        ahead.all(|waiting| waiting.load(SeqCst) == 0) && self.claim(bytes)
    }

    /// Counts `bytes` as used if they are free.
    fn claim(&self, bytes: usize) -> bool {
        let bytes_max = self.bytes_max();
        let grown = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= bytes_max);
        let used = &self.account().used;
        used.fetch_update(SeqCst, SeqCst, grown).is_ok()
    }

    /// Grants the waiting requests that can be served now.
    fn serve(&self) {
        if !self.has_waiters() {
            return;
        }
        let mut grants = Vec::new();
        let mut queues = self.account().queues.lock();
        while let Some(grant) = self.next_grant(&mut queues) {
            grants.push(grant);
        }
        drop(queues);
        for (waiter, lease) in grants {
            // If the waiter has just left, the lease is dropped here, which serves the next one.
            let _ = waiter.grant.send(lease);
        }
    }

    /// Removes the next request that can be served from its queue. The older of the two first
    /// requests is tried first, and only that one may overdraw the share.
    fn next_grant(&self, queues: &mut Queues) -> Option<(Waiter, MemoryLease)> {
        let account = self.account();
        for (lane, waiting) in queues.lanes.iter_mut().zip(&account.waiting) {
            while lane.front().is_some_and(|first| first.grant.is_closed()) {
                lane.pop_front();
                waiting.fetch_sub(1, SeqCst);
            }
        }

        let arrival = |lane: usize| queues.lanes[lane].front().map_or(u64::MAX, |w| w.arrival);
        let older = usize::from(arrival(1) < arrival(0));
        for lane in [older, 0] {
            let bytes = queues.lanes[lane].front()?.bytes;
            let lease = if self.claim(bytes) {
                MemoryLease::new(self.clone(), bytes, 0)
            } else if lane == older && account.overdrawn.load(SeqCst) == 0 {
                account.overdrawn.fetch_add(bytes, SeqCst);
                MemoryLease::new(self.clone(), 0, bytes)
            } else {
                continue;
            };
            account.waiting[lane].fetch_sub(1, SeqCst);
            return queues.lanes[lane].pop_front().map(|waiter| (waiter, lease));
        }

        None
    }
}

impl fmt::Debug for MemoryShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:?}({} of {})",
            self.kind,
            self.used(),
            self.bytes_max()
        )
    }
}

/// Returns the index of the queue in which a request for `bytes` waits.
fn lane_of(bytes: usize) -> usize {
    usize::from(bytes > SMALL_BYTES_MAX)
}

// === impl BudgetedTasks ===

impl Tasks for BudgetedTasks {
    fn spawn(&self, name: &'static str, future: BoxFuture<'static, ()>) {
        self.tasks.spawn(name, future);
    }

    fn blocking(&self, name: &'static str, work: Box<dyn FnOnce() + Send>) {
        self.tasks.blocking(name, work);
    }

    fn dedicated(
        &self,
        name: &'static str,
        number: usize,
        future: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        self.tasks.dedicated(name, number, future)
    }

    fn may_block(
        &self,
        name: &'static str,
        number: usize,
        future: BoxFuture<'static, ()>,
    ) -> io::Result<()> {
        self.tasks.may_block(name, number, future)
    }

    fn will_block(&self) {
        self.tasks.will_block();
    }

    fn set_rounds(&self, has_rounds: bool) {
        self.tasks.set_rounds(has_rounds);
    }

    fn queue_last(&self) -> bool {
        self.tasks.queue_last()
    }

    fn cpu_load(&self) -> CpuLoad {
        self.tasks.cpu_load()
    }

    fn memory(&self) -> Option<&Memory> {
        Some(&self.memory)
    }
}
