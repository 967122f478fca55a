//! Serves Fetch at a gateway. Recent records come from the partition's tail, which all consumers of
//! the partition share.
//!
//! The tail follows the leader and may lag briefly. So an offset beyond the tail is out of range
//! only if the leader confirms that.

use std::{sync::Arc, time::Duration};

use mainstem_log::{Chunk, Ends, Read, ReadError};
use mainstem_metadata::PartitionRecord;
use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex};
use tokio::sync::Notify;

use super::Gateway;
use crate::{
    Isolation, TopicRef,
    error_code::ErrorCode,
    leader_of,
    partition::{fetch::read_code, leading::check_epoch},
    routing::{Reader, ReaderSubscription, Routing},
};

/// The longest time that a Fetch waits for the leader's end offsets, and that a tail may be without
/// a leader.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(1);

/// The size estimate for records that are not in the tail, which equals one remote read.
const UNCACHED_BYTES: u64 = 1 << 20;

/// Kafka's value for an unknown offset.
const UNKNOWN: Offset = Offset(-1);

/// A partition that a gateway reads through the partition's tail.
#[derive(Clone)]
pub(crate) struct Followed {
    routing: Arc<Routing>,
    id: PartitionId,
    reader: Reader,
    /// The deadline for the leader's first response. The partitions of one request wait
    /// concurrently.
    open_by: Duration,
}

// === impl Gateway ===

impl Gateway {
    /// Like `FetchPath::led_partition`, but for a partition that another node leads. Starts
    /// following the partition.
    pub(crate) fn followed_partition(
        self: &Arc<Self>,
        topic: &TopicRef<'_>,
        index: PartitionIndex,
        current_leader_epoch: LeaderEpoch,
    ) -> Result<(Followed, Arc<PartitionRecord>), ErrorCode> {
        let image = self.node.image();
        let topic = topic.resolve(&image)?.id;
        let id = PartitionId { topic, index };
        let record = image
            .partition(id)
            .ok_or(ErrorCode::UnknownTopicOrPartition)?;

        let open = leader_of(&image, record).and(record.active());
        let leader = open.ok_or(ErrorCode::NotLeaderOrFollower)?.leader_member();
        check_epoch(record, leader, current_leader_epoch)?;

        let followed = Followed {
            routing: self.routing.clone(),
            id,
            reader: self
                .routing
                .tail_reader(id)
                .ok_or(ErrorCode::NotLeaderOrFollower)?,
            open_by: self.node.env.now() + LEADER_WAIT_MAX,
        };
        Ok((followed, record.clone()))
    }
}

// === impl Followed ===

impl Followed {
    pub(crate) fn id(&self) -> PartitionId {
        self.id
    }

    /// Returns the partition's end offsets. All offsets are -1 until the leader has responded.
    pub(crate) fn ends(&self) -> Ends {
        self.reader.tail_ends().unwrap_or(Ends {
            log_start: UNKNOWN,
            log_end: UNKNOWN,
            synced_end: UNKNOWN,
            committed_end: UNKNOWN,
            stable_end: UNKNOWN,
        })
    }

    /// Returns the log start offset. The image may be ahead of the tail, because the leader reports
    /// the log start only with records.
    pub(crate) fn log_start(&self) -> Offset {
        let image = self.routing.node.image();
        let recorded = image.partition(self.id).map(|record| record.log_start);
        self.ends().log_start.max(recorded.unwrap_or(UNKNOWN))
    }

    pub(crate) fn subscribe(&self, notify: &Arc<Notify>) -> ReaderSubscription {
        self.reader.subscribe(notify)
    }

    /// Estimates the bytes between two offsets. Returns 0 only if the range is empty.
    pub(crate) fn estimate_bytes(&self, from: Offset, end: Offset) -> u64 {
        if end != UNKNOWN && from >= end {
            return 0;
        }
        let cached = self.reader.tail_bytes(from, end);
        cached.map_or(UNCACHED_BYTES, |bytes| bytes.max(1))
    }

    /// Waits until the end offsets are known. Fails if the leader has not responded in time.
    pub(crate) async fn opened(&self) -> Result<(), ErrorCode> {
        if self.reader.tail_ends().is_some() {
            return Ok(());
        }
        let notify = Arc::new(Notify::new());
        let _subscription = self.subscribe(&notify);
        let opening = async {
            while self.reader.tail_ends().is_none() {
                notify.notified().await;
            }
        };
        let env = &self.routing.node.env;
        let opened = env.timeout(self.open_by.saturating_sub(env.now()), opening);
        opened.await.map_err(|_| ErrorCode::NotLeaderOrFollower)
    }

    /// Fails if the tail has lost its leader. An empty response would then claim that the partition
    /// ends here, and keep the client from looking for another gateway.
    pub(crate) fn check_attached(&self) -> Result<(), ErrorCode> {
        if self.reader.is_detached_for(LEADER_WAIT_MAX) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        Ok(())
    }

    /// Reads from the tail. Returns `None` if the read needs [`Followed::read_remote`].
    pub(crate) async fn read(
        &self,
        read: Read,
        isolation: Isolation,
    ) -> Result<Option<Chunk>, ErrorCode> {
        let log_start = self.log_start();
        let log_end = self.ends().log_end;
        if read.from < log_start || read.from > log_end && read.from > self.leader_log_end().await?
        {
            return Err(read_code(&ReadError::OutOfRange { log_start, log_end }));
        }
        if read.from >= read.end {
            self.check_attached()?;
            return Ok(Some(Chunk::empty(read.from)));
        }
        // The tail does not know which transactions were aborted.
        let is_complete =
            |chunk: &Chunk| isolation == Isolation::ReadUncommitted || !chunk.is_transactional();
        Ok(self.reader.read_tail(&read).filter(is_complete))
    }

    /// Reads from a replica or from the store.
    pub(crate) async fn read_remote(
        &self,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        self.reader.read_isolated(read, isolation).await
    }

    async fn leader_log_end(&self) -> Result<Offset, ErrorCode> {
        // A leader whose metadata lags may answer for an earlier segment that it has led.
        let image = self.routing.node.image();
        let open = image.partition(self.id).and_then(|record| record.active());
        let open_base = open.map_or(UNKNOWN, |open| open.base);

        let asking = Box::pin(self.routing.leader_ends(self.id));
        match self.routing.node.env.timeout(LEADER_WAIT_MAX, asking).await {
            Ok(Ok(ends)) if ends.log_end >= open_base => Ok(ends.log_end),
            _ => Err(ErrorCode::NotLeaderOrFollower),
        }
    }
}
