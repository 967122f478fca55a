//! The requests of a connection that are not answered yet.

use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::Notify;

/// The bytes of unanswered requests at which reading from a connection pauses. So one producer
/// cannot fill the node's request memory, or the queue of an I/O shard.
const BYTES_MAX: usize = 16 << 20;

/// The number and memory of a connection's unanswered requests. Only the reading half waits for
/// changes.
#[derive(Default)]
pub(super) struct InFlight {
    count: AtomicUsize,
    bytes: AtomicUsize,
    changed: Notify,
}

// === impl InFlight ===

impl InFlight {
    pub(super) fn add(&self, bytes: usize) {
        self.count.fetch_add(1, Ordering::AcqRel);
        self.bytes.fetch_add(bytes, Ordering::AcqRel);
    }

    pub(super) fn remove(&self, count: usize, bytes: usize) {
        let was_full = self.bytes.fetch_sub(bytes, Ordering::AcqRel) >= BYTES_MAX;
        let is_idle = self.count.fetch_sub(count, Ordering::AcqRel) == count;
        if count > 0 && (was_full || is_idle) {
            self.changed.notify_one();
        }
    }

    /// Returns when every request is answered.
    pub(super) async fn idle(&self) {
        while self.count.load(Ordering::Acquire) > 0 {
            self.changed.notified().await;
        }
    }

    /// Returns when another request may be read.
    pub(super) async fn room(&self) {
        while self.bytes.load(Ordering::Acquire) >= BYTES_MAX {
            self.changed.notified().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        pin::pin,
        task::{Context, Waker},
    };

    use super::*;

    #[test]
    fn reading_pauses_at_the_limit_and_resumes_before_all_is_answered() {
        let (in_flight, mut context) = (InFlight::default(), Context::from_waker(Waker::noop()));
        in_flight.add(BYTES_MAX - 1);
        assert!(pin!(in_flight.room()).poll(&mut context).is_ready());
        in_flight.add(1);
        let mut room = pin!(in_flight.room());
        assert!(room.as_mut().poll(&mut context).is_pending());
        in_flight.remove(1, 1);
        assert!(room.poll(&mut context).is_ready());
        assert!(pin!(in_flight.idle()).poll(&mut context).is_pending());
    }
}
