//! Bounds the CONNECTs that claim a session at one time.
//!
//! If a whole fleet claims its sessions at once on a node that is short of CPU, every claim takes
//! longer than its timeouts, and the retries add more work. So a CONNECT holds a *slot* while it
//! writes to `__mqtt_sessions`, and the other CONNECTs wait in their order of arrival.
//!
//! ```text
//! arrival ─► earlier CONNECTs of the client id ─► slot ─► claim ─► session record ─► slot is free
//!                                                  ▲  │
//!                                                  └──┴─ no slot while another node releases
//! ```
//!
//! No slot is freed by a timer, because all claims are slow on a starved node. Instead, each
//! partition has its own share of the slots, so a slow partition delays only its own clients. A
//! CONNECT frees its slot when it has to wait for a takeover.
//!
//! After another node's release, a CONNECT waits for a slot again, behind at most one share of new
//! CONNECTs. After a takeover at this node it needs none, because the node owns the session. A
//! CONNECT that writes no claim, for a session that ends with the connection, takes no slot at all.

use std::{
    collections::{HashMap, VecDeque},
    future::poll_fn,
    pin::Pin,
    sync::Arc,
};

use mainstem_record::PartitionIndex;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

use crate::{limits::CLAIM_SLOTS, types::ConnectError};

/// The capacity that a partition's table of client ids keeps after a storm.
const IDLE_CLIENTS_CAPACITY: usize = 64;

/// A future that completes when a waiting CONNECT is to be given up.
pub(crate) type Cancellation<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send + 'a)>;

/// The CONNECTs that are in progress or waiting at this node.
pub(crate) struct ConnectQueue {
    /// The queue of each partition of `__mqtt_sessions`.
    partitions: Box<[PartitionQueue]>,
    waiting: IntGauge,
}

struct PartitionQueue {
    slots: Semaphore,
    /// Limits the new CONNECTs that wait for `slots`. A CONNECT that returns from a takeover skips
    /// this semaphore, and so does not wait behind the whole queue a second time.
    entrance: Semaphore,
    /// The client ids that have a CONNECT in progress, each with the signals that start the later
    /// CONNECTs of that id.
    clients: Mutex<HashMap<Arc<str>, VecDeque<oneshot::Sender<()>>>>,
}

/// One CONNECT's position in the [`ConnectQueue`]. Dropping it frees its slot, and starts the next
/// CONNECT of the same client id.
pub(crate) struct QueuedConnect<'q, 'c> {
    partition: &'q PartitionQueue,
    waiting: &'q IntGauge,
    client: Arc<str>,
    /// Fires when the earlier CONNECTs of the client id have finished. `None` once they have.
    earlier: Option<oneshot::Receiver<()>>,
    slot: Option<SemaphorePermit<'q>>,
    has_had_slot: bool,
    cancellation: Cancellation<'c>,
}

/// Counts a CONNECT in the gauge of waiting CONNECTs until dropped.
struct CountedWait<'q>(&'q IntGauge);

// === impl ConnectQueue ===

impl ConnectQueue {
    pub(crate) fn new(partition_count: usize, waiting: IntGauge) -> Self {
        let slots = (CLAIM_SLOTS / partition_count).max(1);
        let partitions = (0..partition_count).map(|_| PartitionQueue {
            slots: Semaphore::new(slots),
            entrance: Semaphore::new(slots),
            clients: Mutex::default(),
        });

        Self {
            partitions: partitions.collect(),
            waiting,
        }
    }

    /// Enqueues a CONNECT of `client`, whose session is stored in the partition `index`.
    ///
    /// `cancellation` is polled only during a wait, and always before the wait ends. If it
    /// completes, the wait fails with [`ConnectError::Unavailable`].
    pub(crate) fn enqueue<'c>(
        &self,
        client: &Arc<str>,
        index: PartitionIndex,
        cancellation: Cancellation<'c>,
    ) -> QueuedConnect<'_, 'c> {
        let partition = &self.partitions[index.0.unsigned_abs() as usize];
        QueuedConnect {
            partition,
            waiting: &self.waiting,
            client: client.clone(),
            earlier: partition.add_client(client),
            slot: None,
            has_had_slot: false,
            cancellation,
        }
    }
}

// === impl PartitionQueue ===

impl PartitionQueue {
    /// Notes a CONNECT of `client`. Returns the signal to wait for, if the id has an earlier one.
    fn add_client(&self, client: &Arc<str>) -> Option<oneshot::Receiver<()>> {
        let mut clients = self.clients.lock();
        let Some(later) = clients.get_mut(client) else {
            clients.insert(client.clone(), VecDeque::new());
            return None;
        };

        // A client that keeps giving up behind a stuck CONNECT must not grow the list.
        if later.len() == later.capacity() {
            later.retain(|signal| !signal.is_closed());
        }

        let (signal, earlier) = oneshot::channel();
        later.push_back(signal);
        Some(earlier)
    }

    /// Starts the next CONNECT of `client` that still waits, or else forgets the id.
    fn start_next(&self, client: &str) {
        let mut clients = self.clients.lock();
        while let Some(signal) = clients.get_mut(client).and_then(VecDeque::pop_front) {
            if signal.send(()).is_ok() {
                return;
            }
        }

        clients.remove(client);
        if clients.is_empty() {
            clients.shrink_to(IDLE_CLIENTS_CAPACITY);
        }
    }

    /// Takes a slot, if one is free and no CONNECT waits for it.
    fn try_slot(&self) -> Option<SemaphorePermit<'_>> {
        let _entered = self.entrance.try_acquire().ok()?;
        self.slots.try_acquire().ok()
    }

    /// Waits for a slot. The semaphores are never closed, so the result is never `None`.
    async fn slot(&self, has_had_slot: bool) -> Option<SemaphorePermit<'_>> {
        let _entered = if has_had_slot {
            None
        } else {
            self.entrance.acquire().await.ok()
        };
        self.slots.acquire().await.ok()
    }
}

// === impl QueuedConnect ===

impl QueuedConnect<'_, '_> {
    /// Waits until the earlier CONNECTs of the same client id have finished.
    pub(crate) async fn follow_earlier(&mut self) -> Result<(), ConnectError> {
        let Some(earlier) = &mut self.earlier else {
            return Ok(());
        };

        let _counted = CountedWait::new(self.waiting);
        // The sender is dropped unused only if this receiver is closed.
        let _ = unless_cancelled(self.cancellation.as_mut(), earlier).await?;
        self.earlier = None;
        Ok(())
    }

    /// Waits until this CONNECT has a slot.
    pub(crate) async fn take_slot(&mut self) -> Result<(), ConnectError> {
        if self.slot.is_none() {
            self.slot = self.partition.try_slot();
        }

        if self.slot.is_none() {
            let _counted = CountedWait::new(self.waiting);
            let slot = self.partition.slot(self.has_had_slot);
            self.slot = Box::pin(unless_cancelled(self.cancellation.as_mut(), slot)).await?;
        }

        self.has_had_slot = true;
        Ok(())
    }

    pub(crate) fn free_slot(&mut self) {
        self.slot = None;
    }

    /// Frees the slot, and waits for another node's `release` of the session, unless this CONNECT
    /// is cancelled first.
    pub(crate) async fn wait_for_release(
        &mut self,
        release: impl Future<Output = ()>,
    ) -> Result<(), ConnectError> {
        self.free_slot();
        unless_cancelled(self.cancellation.as_mut(), release).await
    }

    /// Runs a `step` of a takeover at this node to its end, and frees the slot if the step waits.
    pub(crate) fn run_takeover_step<F: Future>(
        &mut self,
        mut step: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |task| {
            let polled = step.as_mut().poll(task);
            if polled.is_pending() {
                self.free_slot();
            }
            polled
        })
    }
}

impl Drop for QueuedConnect<'_, '_> {
    fn drop(&mut self) {
        self.free_slot();

        if let Some(earlier) = &mut self.earlier {
            earlier.close();
            // The CONNECT that is in progress starts the next one, unless this one was started.
            if earlier.try_recv().is_err() {
                return;
            }
        }
        self.partition.start_next(&self.client);
    }
}

async fn unless_cancelled<T>(
    cancellation: Cancellation<'_>,
    wait: impl Future<Output = T>,
) -> Result<T, ConnectError> {
    tokio::select! {
        biased;
        () = cancellation => Err(ConnectError::Unavailable),
        result = wait => Ok(result),
    }
}

// === impl CountedWait ===

impl<'q> CountedWait<'q> {
    fn new(gauge: &'q IntGauge) -> Self {
        gauge.inc();
        Self(gauge)
    }
}

impl Drop for CountedWait<'_> {
    fn drop(&mut self) {
        self.0.dec();
    }
}
