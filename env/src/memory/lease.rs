//! The bytes that one holder has taken from a share of the node's memory, and the wait for them.

use std::{
    fmt,
    future::Future,
    pin::Pin,
    sync::atomic::Ordering::SeqCst,
    task::{Context, Poll, ready},
};

use tokio::sync::oneshot;

use super::MemoryShare;

/// Bytes that are held of one share, until the lease shrinks or is dropped.
#[must_use = "the bytes are released when the lease is dropped"]
pub struct MemoryLease {
    share: MemoryShare,
    /// The bytes that lie within the share.
    within: usize,
    /// The bytes that lie in the share's one overdraft.
    overdrawn: usize,
}

/// A request for memory, which resolves to its lease. Dropping it gives back its place or its bytes.
#[must_use = "a request holds its place in the queue until it is dropped"]
#[derive(Debug)]
pub struct MemoryWait {
    granted: Option<MemoryLease>,
    queued: Option<(MemoryShare, oneshot::Receiver<MemoryLease>)>,
}

// === impl MemoryLease ===

impl MemoryLease {
    pub(super) fn new(share: MemoryShare, within: usize, overdrawn: usize) -> Self {
        Self {
            share,
            within,
            overdrawn,
        }
    }

    pub fn share(&self) -> &MemoryShare {
        &self.share
    }

    /// The bytes that the lease holds.
    pub fn bytes(&self) -> usize {
        self.within + self.overdrawn
    }

    /// Whether the lease exceeds its share. Only one request can at a time, so its holder should
    /// finish soon.
    pub fn is_overdrawn(&self) -> bool {
        self.overdrawn > 0
    }

    /// Returns the bytes by which the lease may grow now. A lease grows only as long as it leaves
    /// as much free as it holds, and not at all while a request waits. So of a busy share, each of
    /// `n` heavy holders gets one part in `n + 1`, and one part stays free for light ones.
    #[inline]
    pub fn room(&self) -> usize {
        if self.share.has_waiters() {
            return 0;
        }
        self.room_in(self.share.free())
    }

    /// Like [`room`](Self::room), but zero while the share [is pressed](MemoryShare::is_pressed).
    #[inline]
    pub fn room_unless_pressed(&self) -> usize {
        let free = self.share.free_unless_pressed();
        free.map_or(0, |free| self.room_in(free))
    }

    fn room_in(&self, free: usize) -> usize {
        free.saturating_sub(self.bytes()) / 2
    }

    /// Grows the lease by `bytes` if that needs no wait. An empty lease may take whatever is free,
    /// and any other only its [`room`](Self::room).
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        let is_fair = self.bytes() == 0 || bytes <= self.room();
        let is_grown = bytes == 0 || (is_fair && self.share.try_claim(bytes));
        if is_grown {
            self.within += bytes;
        }
        is_grown
    }

    /// Makes the lease hold exactly `bytes`. It grows also beyond the share, so this suits only
    /// memory that exists already, and whose growth the caller bounds by [`room`](Self::room).
    #[inline]
    pub fn set(&mut self, bytes: usize) {
        let held = self.bytes();
        if bytes > held {
            self.share.account().used.fetch_add(bytes - held, SeqCst);
            self.within += bytes - held;
        } else if bytes < held {
            self.give_back(held - bytes);
        }
    }

    fn give_back(&mut self, bytes: usize) {
        let (within, overdrawn) = self.remove(bytes);
        let account = self.share.account();
        account.used.fetch_sub(within, SeqCst);
        if overdrawn > 0 {
            account.overdrawn.fetch_sub(overdrawn, SeqCst);
        }
        self.share.serve();
    }

    /// Adds the bytes of another lease of the same share.
    pub fn merge(&mut self, mut other: Self) {
        debug_assert!(std::ptr::eq(self.share.account(), other.share.account()));
        self.within += std::mem::take(&mut other.within);
        self.overdrawn += std::mem::take(&mut other.overdrawn);
    }

    /// Moves up to `bytes` into a lease of their own.
    pub fn split(&mut self, bytes: usize) -> Self {
        let (within, overdrawn) = self.remove(bytes);
        Self::new(self.share.clone(), within, overdrawn)
    }

    /// Subtracts up to `bytes`, from the overdraft first. Returns how many lay within the share,
    /// and how many in the overdraft.
    fn remove(&mut self, bytes: usize) -> (usize, usize) {
        let overdrawn = bytes.min(self.overdrawn);
        let within = (bytes - overdrawn).min(self.within);
        self.overdrawn -= overdrawn;
        self.within -= within;
        (within, overdrawn)
    }
}

impl Drop for MemoryLease {
    fn drop(&mut self) {
        self.set(0);
    }
}

impl fmt::Debug for MemoryLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MemoryLease").field(&self.bytes()).finish()
    }
}

// === impl MemoryWait ===

impl MemoryWait {
    pub(super) fn granted(lease: MemoryLease) -> Self {
        Self {
            granted: Some(lease),
            queued: None,
        }
    }

    pub(super) fn queued(share: MemoryShare, granted: oneshot::Receiver<MemoryLease>) -> Self {
        Self {
            granted: None,
            queued: Some((share, granted)),
        }
    }
}

impl Future for MemoryWait {
    type Output = MemoryLease;

    fn poll(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<MemoryLease> {
        if let Some((_, granted)) = &mut self.queued {
            self.granted = ready!(Pin::new(granted).poll(task)).ok();
            self.queued = None;
        }
        // A share drops a request only after that request has left, so there is a lease unless the
        // future has completed before.
        self.granted.take().map_or(Poll::Pending, Poll::Ready)
    }
}

impl Drop for MemoryWait {
    fn drop(&mut self) {
        if let Some((share, granted)) = self.queued.take() {
            drop(granted);
            // The requests behind this one may fit.
            share.serve();
        }
    }
}
