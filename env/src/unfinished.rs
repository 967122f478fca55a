//! Keeps later work from overtaking earlier work, although the two share no queue.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::Env;

/// Tracks pieces of work, so that a task can wait for all pieces that began earlier. Cheap to
/// clone.
#[derive(Clone, Debug, Default)]
pub struct Unfinished(Arc<Tracked>);

#[derive(Debug, Default)]
struct Tracked {
    pieces: Mutex<Pieces>,
    finished: Notify,
}

#[derive(Debug, Default)]
struct Pieces {
    next: u64,
    /// The deadline of each unfinished piece, by the piece's number.
    deadlines: BTreeMap<u64, Duration>,
}

/// One piece of work. Dropping this value finishes the piece.
#[derive(Debug)]
pub struct UnfinishedWork {
    tracked: Arc<Tracked>,
    number: u64,
}

impl Unfinished {
    /// Begins a piece of work, for which no task waits beyond `deadline`. Deadlines must not
    /// decrease.
    pub fn begin(&self, deadline: Duration) -> UnfinishedWork {
        let mut pieces = self.0.pieces.lock();
        let number = pieces.next;
        pieces.next += 1;
        pieces.deadlines.insert(number, deadline);
        UnfinishedWork {
            tracked: self.0.clone(),
            number,
        }
    }

    /// Waits until each piece that has begun by now is finished, or past its deadline.
    pub async fn wait(&self, env: &Env) {
        let mut next = None;
        loop {
            let finished = self.0.finished.notified();
            let deadline = {
                let pieces = self.0.pieces.lock();
                let next = *next.get_or_insert(pieces.next);
                let latest = pieces.deadlines.range(..next).next_back();
                latest.map(|(_, deadline)| *deadline)
            };
            let Some(left) = deadline.and_then(|deadline| deadline.checked_sub(env.now())) else {
                return;
            };
            if Box::pin(env.timeout(left, finished)).await.is_err() {
                return;
            }
        }
    }
}

impl Drop for UnfinishedWork {
    fn drop(&mut self) {
        let mut pieces = self.tracked.pieces.lock();
        pieces.deadlines.remove(&self.number);
        drop(pieces);
        self.tracked.finished.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_earlier_work_is_waited_for_and_only_until_its_deadline() {
        let (env, unfinished) = (Env::real(), Unfinished::default());
        let _overdue = unfinished.begin(Duration::ZERO);
        let earlier = unfinished.begin(Duration::from_secs(3600));
        let mut waiting = std::pin::pin!(unfinished.wait(&env));
        assert!(env.timeout(Duration::ZERO, &mut waiting).await.is_err());
        let _later = unfinished.begin(Duration::from_secs(3600));
        drop(earlier);
        waiting.await;
    }
}
