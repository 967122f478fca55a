//! Replication streams, which carry batches from leaders to followers, and acks back.
//!
//! ```text
//!   follower broker                                   leader broker
//!   Followers ── one Session per leader ──────────── one stream ──────────── Leaders
//!     Follow, Unfollow, Want, Ack      ──────────────────>   inbox -> Replicas::follow, acked
//!     Replicas::append, learn_hw       <──────────────────   Sender: Append, Exposed, Rejected
//! ```
//!
//! One stream carries all segments that one broker leads and the other follows. Neither side polls.
//! Both are woken when their logs move ([`Moved`]), and when an image changes a local partition.
//!
//! # The path of an append
//! 1. The leader's log moves. `Sender::log_moved` queues the segment, and `Sender::next_message`
//!    puts its batches in an Append frame.
//! 2. `FollowerStream::append` passes the batches to the follower's log.
//! 3. The follower's log moves. `FollowerStream::queue_acks` reads the written offset, and
//!    `FollowerStream::send_acks` sends it.
//! 4. `Inbox::count_acks` passes the ack to the leader's state machine, where `Leader::ack` advances
//!    the high watermark. The host passes that to the log, which completes the waiting appends.
//!
//! # Rules
//! - Batches are appended only at the log end, in the followed segment and under the followed epoch
//!   (R9). The log makes these checks itself, in order with changes of its role. After a mismatch,
//!   the segment is followed again from the log end, once no append is in flight.
//! - An ack is sent and counted for the incarnation that opened the stream (R10).
//! - The acked offset is read from [`Replicas::written`] after the log has reported a move (R11).
//!   So the records are written, or synced with `flush=always`, and a fenced replica acks nothing.
//! - A leader sends Append frames within the follower's credit. The follower returns the credit of
//!   the frames that its log has written, as far as its memory has room. Neither side ever waits
//!   for the node's budget.
//! - The tail is sent from memory. A follower that is behind the tail is served from disk. Followers
//!   that are not in sync are limited to [`StreamOptions::catch_up_rate`] there.
//! - Live appends go before the segments in which a follower is behind and not in sync. Those are
//!   sent in slices, within a [`crate::delay_limit`].
//!
//! The message bodies are in [`crate::wire`]. The state machines in [`crate::machine`], behind
//! [`Replicas`], decide what a segment's leader and replicas may do.

mod follower;
mod hosted;
mod leader;
mod metrics;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::Env;
use mainstem_log::{AppendTicket, Moved, Partition};
use mainstem_peers::{Peers, Service, StreamEnd};
use mainstem_record::{LeaderEpoch, Member, Offset, PartitionId, PartitionName, SegmentId};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

pub(crate) use self::follower::batches::end_of;
use self::{follower::Followers, leader::Leaders, metrics::Metrics};
use crate::{
    host::{Following, NotAppended},
    machine::leader::FollowRejection,
    wire::WireError,
};

/// The maximum bytes of Append frames in flight from one leader to a follower.
const CREDIT_BYTES: u32 = 8 << 20;
/// The time that a high watermark waits for batches to carry it, unless the follower has readers.
const EXPOSED_DELAY: Duration = Duration::from_millis(10);
/// The delay before a segment that the leader or the log has rejected is followed again. A timer is
/// needed because an image may change nothing locally.
const REJECTED_RETRY: Duration = Duration::from_secs(1);
/// The shorter delay for a log that is about to take the role that the image names.
const ROLE_RETRY: Duration = Duration::from_millis(50);
/// The first pause before a stream is reopened. The pause doubles up to [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
/// The largest producer state that is sent to a follower.
const PRODUCER_STATE_BYTES_MAX: usize = 96 << 20;

/// The reason why this node ends a stream: a send has failed, or the other node has violated the
/// protocol.
#[derive(Debug, thiserror::Error)]
enum StreamError {
    #[error(transparent)]
    NotSent(StreamEnd),
    #[error(transparent)]
    Malformed(#[from] WireError),
    #[error("leader exceeded its flow control credit")]
    CreditExceeded,
    #[error("append for partition {partition}, segment {segment} has no valid record batches")]
    NoBatches {
        partition: PartitionName,
        segment: SegmentId,
    },
    #[error("producer state of partition {0} exceeds {PRODUCER_STATE_BYTES_MAX} bytes")]
    ProducerStateTooLarge(PartitionName),
    #[error("slices do not form a valid append")]
    InvalidSlices,
    #[error("too many pending follower requests")]
    TooManyRequests,
    #[error("follower returned more flow control credit than was used")]
    CreditNotUsed,
}

/// The host of this node's partitions, as the streams use it. All methods except `append` return at
/// once.
pub(crate) trait Replicas: Clone + Send + Sync + 'static {
    /// Returns this broker's id and incarnation.
    fn me(&self) -> Member;
    /// Subscribes to the partitions that are opened or closed, or change their segment, role or
    /// leader.
    fn watch(&self) -> Arc<Moved>;
    /// The log of a partition that is open here.
    fn log(&self, id: PartitionId) -> Option<Partition>;
    /// Returns a partition's name for messages. Allocates.
    fn partition_name(&self, id: PartitionId) -> PartitionName;

    /// Returns the leader and the position to follow in a partition, if this node is a follower.
    fn following(&self, id: PartitionId) -> Option<Following>;
    /// Appends batches from the leader (R9). Waits only for room in the queue.
    fn append(
        &self,
        id: PartitionId,
        segment: SegmentId,
        at: Offset,
        batches: Bytes,
    ) -> impl Future<Output = Result<AppendTicket, NotAppended>> + Send;
    /// Returns the offset that may be acknowledged (R11, R22).
    fn written(&self, id: PartitionId, segment: SegmentId) -> Option<Offset>;
    /// Records the high watermark that the leader has sent.
    fn learn_hw(&self, id: PartitionId, segment: SegmentId, hw: Offset);

    /// Handles a Follow on the leader, and returns the log to read from and the high watermark.
    fn follow(
        &self,
        id: PartitionId,
        segment: (SegmentId, LeaderEpoch),
        follower: Member,
        leo: Offset,
    ) -> Result<(Partition, Offset), FollowRejection>;
    /// Handles an Ack on the leader, and returns the high watermark.
    fn acked(
        &self,
        id: PartitionId,
        segment: SegmentId,
        follower: Member,
        leo: Offset,
    ) -> Result<Offset, FollowRejection>;
    /// Whether this node leads the segment.
    fn leads(&self, id: PartitionId, segment: SegmentId) -> bool;
    /// Whether that follower is in the confirmed ISR of a segment that is led here.
    fn is_in_sync(&self, id: PartitionId, segment: SegmentId, follower: Member) -> bool;
}

/// The settings of replication streams.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamOptions {
    /// The total rate at which this node reads from disk for followers that are not in sync, in
    /// bytes per second.
    pub(crate) catch_up_rate: u64,
}

/// A node's streams in both directions. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Streams {
    stop: CancellationToken,
    tasks: TaskTracker,
}

// === impl Streams ===

impl Streams {
    /// Starts to serve followers, and to follow the leaders that `replicas` names.
    ///
    /// # Errors
    /// Fails if the metrics are already registered.
    pub(crate) fn start<R: Replicas>(
        env: &Env,
        peers: &Peers,
        replicas: &R,
        options: StreamOptions,
        registry: &prometheus::Registry,
    ) -> Result<Self, prometheus::Error> {
        let metrics = Metrics::register(registry)?;
        let streams = Self {
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };

        let changed = replicas.watch();
        let leaders = Arc::new(Leaders::new(env, replicas, options, &metrics));
        peers.serve(Service::REPLICATION, leaders.clone());

        let mut followers = Followers {
            env: env.clone(),
            peers: peers.clone(),
            replicas: replicas.clone(),
            metrics,
            streams: streams.clone(),
            sessions: std::collections::BTreeMap::new(),
            leaders: std::collections::BTreeMap::new(),
        };
        streams.spawn(env, "replication", async move {
            loop {
                let ids = changed.next().await;
                leaders.changed(&ids);
                followers.changed(&ids);
            }
        });

        Ok(streams)
    }

    /// Ends all streams.
    pub(crate) async fn close(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    fn spawn(
        &self,
        env: &Env,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let until_stop = crate::task::until_stop(self.stop.clone(), Box::pin(work));
        env.spawn(name, self.tasks.track_future(until_stop));
    }
}

/// Awaits the future, or waits forever if there is none.
async fn when<F: Future + Unpin>(there: &mut Option<F>) -> F::Output {
    match there {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

/// Waits until `deadline`, or forever if there is none.
async fn until(env: &Env, deadline: Option<Duration>) {
    match deadline {
        Some(deadline) => env.sleep(deadline.saturating_sub(env.now())).await,
        None => std::future::pending().await,
    }
}
