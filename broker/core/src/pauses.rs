//! No clock shows that this node's virtual machine was paused, so a request that has waited in a
//! socket is stamped with the old time. A replicated append then fails with the old connections.
//! An append that this node commits alone would succeed, and its record could expire at once. So
//! such an append first makes a round trip to another node.

use std::{
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::select_ok;
use mainstem_peers::{CallError, Peers, Service};
use mainstem_record::{BrokerId, PartitionId};

use crate::node::LocalNode;

/// The longest pause or suspend of the machine after which a timestamp is still used.
const MISSED_MAX: Duration = Duration::from_secs(3);
/// The number of nodes that are called at once, so that one hanging node delays nothing.
const CALLED_MAX: usize = 2;
/// The longest wait for a round trip. A silent connection is closed sooner.
const ROUND_TRIP_MAX: Duration = Duration::from_secs(5);
/// The pause after failed calls, in which the end of their connections is noticed.
const RETRY_PAUSE: Duration = Duration::from_millis(20);

/// The round trips to other nodes, which concurrent appends share.
#[derive(Default)]
pub(crate) struct RoundTrips {
    /// The number of the last round trip that has begun.
    begun: AtomicU64,
    /// The number of the last round trip that has ended. The lock is held during a round trip.
    ended: tokio::sync::Mutex<u64>,
}

/// Succeeds if `node` answers anything.
async fn call(peers: &Peers, node: BrokerId) -> Result<(), CallError> {
    match peers
        .call(node, Service::CLOCK, Bytes::new(), ROUND_TRIP_MAX)
        .await
    {
        Ok(_) | Err(CallError::NoService | CallError::Busy) => Ok(()),
        Err(error) => Err(error),
    }
}

impl LocalNode {
    /// The total time for which this node's machine is known to have been paused or suspended.
    pub(crate) fn missed_time(&self) -> Duration {
        self.env.uptime().saturating_sub(self.env.now())
    }

    /// Whether a long pause has become known since [`Self::missed_time`] returned `before`.
    pub(crate) fn has_missed_time_since(&self, before: Duration) -> bool {
        self.missed_time() > before + MISSED_MAX
    }

    /// Whether the cluster has other nodes, and none of them takes part in a partition's commits.
    pub(crate) fn commits_alone(&self, id: PartitionId) -> bool {
        let image = self.image();
        let open = image.partition(id).and_then(|record| record.active());
        image.brokers.len() > 1 && open.is_some_and(|open| open.isr.len() == 1)
    }

    /// Waits until the clock includes every pause that has ended before this call, as far as other
    /// nodes can reveal it.
    pub(crate) async fn reveal_pauses(&self) {
        let Some(peers) = &self.peers else {
            return;
        };
        let trips = &self.round_trips;
        let last_begun = trips.begun.load(Ordering::SeqCst);
        let mut ended = trips.ended.lock().await;
        if *ended <= last_begun {
            let number = trips.begun.fetch_add(1, Ordering::SeqCst) + 1;
            // A node that gets no answer goes on with its own time.
            let _ = self
                .env
                .timeout(ROUND_TRIP_MAX, self.round_trip(peers))
                .await;
            *ended = number;
        }
        drop(ended);
        self.env.clocks_compared().await;
    }

    /// Returns once a node has answered, or none is connected. After a pause, either means that a
    /// connection has begun or ended, which starts a comparison of the clocks.
    async fn round_trip(&self, peers: &Peers) {
        loop {
            let image = self.image();
            let connected = image.brokers.keys().filter(|id| peers.is_connected(**id));
            let calls = connected.take(CALLED_MAX);
            let calls: Vec<_> = calls.map(|id| Box::pin(call(peers, *id))).collect();
            if calls.is_empty() || select_ok(calls).await.is_ok() {
                return;
            }
            self.env.sleep(RETRY_PAUSE).await;
        }
    }
}
