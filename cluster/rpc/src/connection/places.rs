//! Queues calls at the caller while the listener has no place for them.
//!
//! A listener serves [`CALLS_PER_CONNECTION_MAX`] calls at a time, and answers Busy to any more.
//! Thousands of callers that repeated their calls would use up both nodes' CPU, and take every
//! place that becomes free. So the calls that may wait share a part of the places, in their order
//! of arrival. A place is taken until the answer arrives, because the listener runs a handler to
//! its end even if the caller has left.
//!
//! Half of the places belong to forwarded appends, which wait in their forwarding queues. The calls
//! that may wait are those of `call_when_free`: remote reads, end offsets, segment copies,
//! transactions and queries. A few places are left to probes and all other calls, which get Busy at
//! once.

use std::sync::Arc;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::{CALLS_PER_CONNECTION_MAX, Connection, client::over};
use crate::CallError;

/// The places that are left to probes and other calls that must not wait.
const RESERVED_PLACES: usize = 16;
/// The places of the calls that may wait. Half of all places belong to forwarded appends.
const SHARED_PLACES: usize = CALLS_PER_CONNECTION_MAX / 2 - RESERVED_PLACES;

/// The right to have one call in flight. The place is free again when all clones are dropped.
#[derive(Debug, Clone)]
pub(crate) struct Place {
    _permit: Arc<OwnedSemaphorePermit>,
}

/// The queue of one connection's calls that wait for a place.
#[derive(Debug)]
pub(super) struct Places {
    shared: Arc<Semaphore>,
    call_answered: Notify,
}

// === impl Places ===

impl Places {
    pub(super) fn new() -> Self {
        Self {
            shared: Arc::new(Semaphore::new(SHARED_PLACES)),
            call_answered: Notify::new(),
        }
    }

    /// Reports that the listener has answered a call of any kind.
    pub(super) fn note_answer(&self) {
        self.call_answered.notify_one();
    }

    /// Fails all callers that wait, because the connection is over.
    pub(super) fn close(&self) {
        self.shared.close();
        self.call_answered.notify_waiters();
    }
}

// === impl Connection ===

impl Connection {
    /// Waits until the listener has a place for one more call, besides the reserved ones.
    pub(crate) async fn free_place(&self) -> Result<Place, CallError> {
        let permit = Arc::clone(&self.places.shared).acquire_owned().await;
        let permit = Arc::new(permit.map_err(|_| over())?);

        // The calls that do not wait may have taken more than their part.
        loop {
            let call_answered = self.places.call_answered.notified();
            let in_flight = self.table.lock().unanswered.len();
            if in_flight < CALLS_PER_CONNECTION_MAX - RESERVED_PLACES {
                return Ok(Place { _permit: permit });
            }
            call_answered.await;
        }
    }
}
