//! The inbox of a shard: one queue, bounded by message count and by bytes.

mod pause;
mod prepare;

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use mainstem_env::Env;
use mainstem_record::{BatchHeader, EncodedRecord, EncodedRecords, Offset, SegmentId, TimestampMs};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::{
    KeyWatch,
    error::{AppendError, LogError, PartitionError},
    event::{PartitionFailure, ShardFailure, ShardHealth},
    options::LogOptions,
    partition::{
        append::{Ack, Append, AppendTicket, Appended, Qos2Id, ReplicaAppend, TicketSender},
        append_chain::AppendChain,
        shared::{SharedPartition, Status},
        spec::{Ends, PartitionSettings, Role},
    },
    producer_state::{Fencing, ProducerState},
    recovery::Rebuilt,
    segment::{
        Segment,
        active::{Active, Frozen},
    },
    shard::{activity::Activity, syncer::CutSender},
};

pub(crate) use pause::Pause;
pub use pause::ROLL_STALL_MAX;
use prepare::{prepare, prepare_replica};

/// The fixed cost of a waiting append, so that empty appends are bounded too.
const MESSAGE_BYTES: usize = 256;

/// The size of a record's length, attributes and deltas, in all but the largest batches.
const RECORD_PREFIX_BYTES: usize = 8;

/// The sending side of a shard. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Inbox {
    env: Env,
    sender: mpsc::Sender<Message>,
    /// The byte budget for producers' appends.
    bytes: Arc<Semaphore>,
    /// The byte budget for leaders' appends. A producer's append holds a permit until other nodes
    /// have appended, so two nodes that follow each other would deadlock over a shared budget.
    replica_bytes: Arc<Semaphore>,
    bytes_max: u32,
    health: Arc<Health>,
    decompressed_bytes_max: usize,
    hw_updates: Arc<HighWatermarkUpdates>,
}

/// The partitions with a new high watermark that the shard has not applied, each at most once. The
/// updates bypass the queue, which may be full: an update that completes appends must not wait
/// behind appends.
#[derive(Default)]
pub(crate) struct HighWatermarkUpdates(Mutex<PendingUpdates>);

#[derive(Default)]
struct PendingUpdates {
    partitions: Vec<Arc<SharedPartition>>,
    /// The shard's waker. Unlike a `Notify`, it stays registered from one turn to the next.
    shard: Option<Waker>,
}

/// The failure state and I/O counts of a shard.
pub(crate) struct Health {
    pub(crate) shard: usize,
    pub(crate) activity: Activity,
    failure: RwLock<Option<ShardFailure>>,
    reports: mpsc::Sender<ShardFailure>,
}

/// The sync failures in a shard's files that other threads have found.
pub(crate) type FailureReports = mpsc::Receiver<ShardFailure>;

/// A request to a shard.
pub(crate) enum Message {
    Append(AppendMessage),
    Control(Arc<SharedPartition>, Control),
    /// Ends the wait of the deferred appends. The next such message comes within this time.
    Pass(Duration),
    /// Drains the inbox, syncs everything, writes the files for a clean start, and ends the shard.
    Close(oneshot::Sender<Result<(), LogError>>),
}

/// An enqueued append.
pub(crate) struct AppendMessage {
    pub(crate) shared: Arc<SharedPartition>,
    pub(crate) work: Work,
    pub(crate) ack: Ack,
    pub(crate) ticket: TicketSender,
    /// The append's share of the inbox budget, held until the data is written.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// The prepared contents of an append.
pub(crate) enum Work {
    Batch {
        batch: BytesMut,
        header: BatchHeader,
        /// True for an internal topic, which may use the last of the disk space.
        internal: bool,
        fencing: Fencing,
    },
    Mqtt(MqttWork),
    Replica(Box<ReplicaWork>),
}

/// Records of an MQTT client, which join the partition's open batch.
pub(crate) struct MqttWork {
    pub(crate) records: MqttRecords,
    pub(crate) attributes: u8,
    pub(crate) timestamp: TimestampMs,
    /// The [`crate::Doubt::searched_to`] of an [`Append::Repeat`].
    pub(crate) searched_to: Option<Offset>,
}

pub(crate) enum MqttRecords {
    One(EncodedRecord, Option<Qos2Id>),
    Burst(EncodedRecords),
    /// The identity is that of the first record.
    Pair(Box<RecordPair>, Option<Qos2Id>),
}

/// The records of an [`Append::Pair`].
pub(crate) struct RecordPair {
    pub(crate) first: EncodedRecord,
    pub(crate) second: EncodedRecord,
    pub(crate) second_attributes: u8,
    pub(crate) second_timestamp: TimestampMs,
    pub(crate) unless_changed: Option<Arc<KeyWatch>>,
}

/// A leader's batches, validated except for the checks against the log.
pub(crate) struct ReplicaWork {
    pub(crate) segment: SegmentId,
    /// At least one batch, with consecutive offsets.
    pub(crate) batches: Vec<(BatchHeader, Bytes)>,
    pub(crate) bytes: usize,
    /// The QoS 2 publishes in the batches.
    pub(crate) qos2: Vec<Qos2Id>,
    /// True if the batches come from another replica of a segment that is being sealed, and not
    /// from the leader.
    pub(crate) copied: bool,
}

/// A command for one partition, which the shard runs in order with the partition's appends.
pub(crate) enum Control {
    /// Adds the partition to the shard. Without an active segment, the partition begins frozen.
    Open(
        Option<Box<Active>>,
        PartitionSettings,
        Role,
        oneshot::Sender<()>,
    ),
    /// Holds back further appends, syncs, and returns the frozen segment.
    Freeze(oneshot::Sender<Result<Frozen, PartitionError>>),
    /// Seals the last segment, if still active, and continues in the next segment.
    Install(Box<Install>, oneshot::Sender<Result<(), PartitionError>>),
    /// Returns the producer state at the base of the active segment.
    ProducerState(oneshot::Sender<Option<Arc<ProducerState>>>),
    /// Returns the current end and digest of the active segment.
    Look(oneshot::Sender<Option<Frozen>>),
    /// Installs the producer state at the base of the active segment.
    InstallProducerState(
        Box<ProducerState>,
        oneshot::Sender<Result<(), PartitionError>>,
    ),
    /// Forgets the records above the cut, and records the cut in the journal. Nothing is written
    /// until [`Control::Recut`].
    Cut(Cut, CutSender),
    /// Resumes after the file was truncated.
    Recut(
        Result<Box<Rebuilt>, PartitionFailure>,
        oneshot::Sender<Result<(), PartitionError>>,
    ),
    /// Repeats the truncation after a failed write, and replies whether that has ended the failure.
    RetryTruncation(oneshot::Sender<bool>),
    /// Shows the watch all batches that are staged from now on.
    WatchKey(std::sync::Weak<KeyWatch>, oneshot::Sender<()>),
    /// Changes the role.
    Role(Role, oneshot::Sender<Result<Ends, PartitionError>>),
    /// Resumes appends in the same segment.
    Thaw(oneshot::Sender<()>),
    /// Replies once every earlier append is synced.
    Flush(FlushSender),
    /// Replies once everything already written is synced.
    Sync(FlushSender),
    Settings(PartitionSettings, oneshot::Sender<()>),
    /// Sets the reserved end of a segment, or turns deferred syncs off.
    DeferSyncs(Option<(SegmentId, Offset)>, oneshot::Sender<()>),
    /// Moves the log end up to the offset, and replies once that is synced.
    SkipTo(Offset, FlushSender),
    /// Removes the partition from the shard.
    Remove(oneshot::Sender<()>),
}

/// The point at which the active segment is truncated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) segment: SegmentId,
    /// The new end as an offset. `position` is the same point in the file.
    pub(crate) end: Offset,
    pub(crate) position: u64,
}

/// The change from one segment to the next.
pub(crate) struct Install {
    /// The end of the last segment. `held` is true if that segment is complete on this node.
    pub(crate) end: Offset,
    pub(crate) held: bool,
    pub(crate) next: Arc<Segment>,
    /// The write state of `next`. `None` if `next` is not held here.
    pub(crate) active: Option<Active>,
    /// The producer state at the base of `next`, as far as known here.
    pub(crate) producer_state: Arc<ProducerState>,
}

pub(crate) type FlushSender = oneshot::Sender<Result<Offset, PartitionError>>;

// === impl Health ===

impl Health {
    pub(crate) fn new(shard: usize) -> (Arc<Self>, FailureReports) {
        let (reports, receiver) = mpsc::channel(1);
        let failure = RwLock::new(None);
        let health = Self {
            shard,
            activity: Activity::default(),
            failure,
            reports,
        };
        (Arc::new(health), receiver)
    }

    /// Reports to the shard that the sync of one of the shard's files has failed.
    pub(crate) fn report_failure(&self, failure: ShardFailure) {
        // One report is enough, and a shard that is gone needs none.
        let _ = self.reports.try_send(failure);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.read().is_some()
    }

    /// Records a failure unless one is recorded already. Returns true for the first failure.
    pub(crate) fn fail(&self, failure: &ShardFailure) -> bool {
        let mut state = self.failure.write();
        let first = state.is_none();
        if first {
            *state = Some(failure.clone());
        }
        first
    }

    pub(crate) fn report(&self) -> ShardHealth {
        ShardHealth {
            shard: self.shard,
            failure: self.failure.read().clone(),
        }
    }
}

// === impl Message ===

impl Message {
    /// Returns the message of an append, and the ticket that the shard will complete.
    fn append(
        shared: &Arc<SharedPartition>,
        work: Work,
        ack: Ack,
        permit: OwnedSemaphorePermit,
        chain: Option<&AppendChain>,
    ) -> (Self, AppendTicket) {
        let (sender, ticket) = AppendTicket::new(chain.cloned());
        let message = AppendMessage {
            shared: shared.clone(),
            work,
            ack,
            ticket: sender,
            permit,
        };
        (Self::Append(message), ticket)
    }

    /// Returns the requested acknowledgement, or `None` if the message is not an append.
    pub(crate) fn ack(&self) -> Option<Ack> {
        match self {
            Self::Append(message) => Some(message.ack),
            Self::Control(..) | Self::Pass(_) | Self::Close(_) => None,
        }
    }

    /// Whether the message holds the batches of a partition that another node leads.
    pub(crate) fn is_replica(&self) -> bool {
        matches!(self, Self::Append(message) if matches!(message.work, Work::Replica(_)))
    }

    /// Returns the approximate disk space that the message will need.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Append(message) => message.bytes() as u64,
            Self::Control(..) | Self::Pass(_) | Self::Close(_) => 0,
        }
    }
}

// === impl AppendMessage ===

impl AppendMessage {
    /// Returns the approximate bytes that the append will need in the segment.
    pub(crate) fn bytes(&self) -> usize {
        match &self.work {
            Work::Batch { batch, .. } => batch.len(),
            Work::Mqtt(work) => work.records.framed_bytes() + MESSAGE_BYTES,
            Work::Replica(replica) => replica.bytes,
        }
    }

    pub(crate) fn records(&self) -> i64 {
        match &self.work {
            Work::Batch { header, .. } => i64::from(header.record_count),
            Work::Mqtt(work) => work.records.count() as i64,
            Work::Replica(replica) => replica.offsets(),
        }
    }

    pub(crate) fn fail(self, error: AppendError) {
        finish(self.ticket, Err(error));
    }
}

/// Completes a ticket, even if the ticket was dropped.
pub(crate) fn finish(ticket: TicketSender, result: Result<Appended, AppendError>) {
    ticket.send(result);
}

// === impl Work ===

impl Work {
    /// Returns the approximate memory that the append takes while waiting.
    pub(crate) fn cost_bytes(&self) -> usize {
        let bytes = match self {
            Self::Batch { batch, .. } => batch.len(),
            Self::Mqtt(work) => work.records.framed_bytes(),
            Self::Replica(replica) => replica.bytes,
        };
        bytes.saturating_add(MESSAGE_BYTES)
    }
}

// === impl MqttRecords ===

impl MqttRecords {
    pub(crate) fn count(&self) -> usize {
        match self {
            Self::One(..) => 1,
            Self::Burst(records) => records.len(),
            Self::Pair(..) => 2,
        }
    }

    /// Returns the approximate size of the records in a batch.
    pub(crate) fn framed_bytes(&self) -> usize {
        let encoded = match self {
            Self::One(record, _) => record.size_bytes(),
            Self::Burst(records) => records.size_bytes(),
            Self::Pair(pair, _) => pair.first.size_bytes() + pair.second.size_bytes(),
        };
        encoded + self.count() * RECORD_PREFIX_BYTES
    }
}

// === impl ReplicaWork ===

impl ReplicaWork {
    /// Returns the number of offsets that the batches span.
    fn offsets(&self) -> i64 {
        let first = self.batches.first().map_or(0, |(h, _)| h.base_offset.0);
        let end = self.batches.last().map_or(0, |(h, _)| h.next_offset().0);
        end - first
    }
}

// === impl HighWatermarkUpdates ===

impl HighWatermarkUpdates {
    /// Queues the partition for the shard's attention. Never waits.
    pub(crate) fn push(&self, shared: &Arc<SharedPartition>) {
        let mut pending = self.0.lock();
        pending.partitions.push(shared.clone());
        let shard = pending.shard.take();
        drop(pending);
        if let Some(shard) = shard {
            shard.wake();
        }
    }

    /// Waits until there is an update. Only the shard's task may call this.
    pub(crate) async fn wait(&self) {
        poll_fn(|context| {
            let mut pending = self.0.lock();
            if !pending.partitions.is_empty() {
                return Poll::Ready(());
            }
            pending.shard.get_or_insert_with(|| context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    pub(crate) fn take(&self) -> Vec<Arc<SharedPartition>> {
        std::mem::take(&mut self.0.lock().partitions)
    }
}

// === impl Inbox ===

impl Inbox {
    /// Creates the inbox of a shard, with the shard's receiver.
    pub(crate) fn new(
        env: &Env,
        options: &LogOptions,
        health: Arc<Health>,
    ) -> (Self, mpsc::Receiver<Message>) {
        let bytes_max = options.shard_inflight_bytes_max;
        let bytes_max = u32::try_from(bytes_max).unwrap_or(u32::MAX).max(1);
        let (sender, receiver) = mpsc::channel(options.shard_inflight_count_max.max(1));
        let inbox = Self {
            env: env.clone(),
            sender,
            bytes: Arc::new(Semaphore::new(bytes_max as usize)),
            replica_bytes: Arc::new(Semaphore::new(bytes_max as usize)),
            bytes_max,
            health,
            decompressed_bytes_max: options.decompressed_bytes_max,
            hw_updates: Arc::default(),
        };
        (inbox, receiver)
    }

    /// Returns the high watermark updates, which the shard reads besides the queue.
    pub(crate) fn hw_updates(&self) -> &Arc<HighWatermarkUpdates> {
        &self.hw_updates
    }

    pub(crate) fn health(&self) -> &Arc<Health> {
        &self.health
    }

    /// Enqueues a producer's append. Waits for room, and while the partition is paused.
    pub(crate) async fn append(
        &self,
        shared: &Arc<SharedPartition>,
        append: Append,
        chain: Option<&AppendChain>,
    ) -> Result<AppendTicket, AppendError> {
        self.usable(shared)?;
        tokio::task::coop::consume_budget().await;
        let (work, ack) = prepare(append)?;

        // Neither attempt overtakes a caller that waits, because freed room goes to the waiters.
        if !shared.pause.is_on()
            && let Ok(permit) = self.bytes.clone().try_acquire_many_owned(self.cost(&work))
            && let Ok(reserved) = self.sender.try_reserve()
        {
            let (message, ticket) = Message::append(shared, work, ack, permit, chain);
            reserved.send(message);
            return Ok(ticket);
        }

        // The wait is boxed, because it would enlarge the future of every append.
        Box::pin(self.append_when_free(shared, work, ack, chain)).await
    }

    async fn append_when_free(
        &self,
        shared: &Arc<SharedPartition>,
        work: Work,
        ack: Ack,
        chain: Option<&AppendChain>,
    ) -> Result<AppendTicket, AppendError> {
        loop {
            let permit = self.acquire(&self.bytes, &work).await?;
            if !shared.pause.is_on() {
                return self.send(shared, work, ack, permit, chain).await;
            }
            drop(permit);
            shared.pause.wait(&self.env).await?;
        }
    }

    /// Enqueues replicated batches. Waits only for room: a pause would delay the acknowledgements
    /// of other partitions on the same replication stream, and the stream's credit already bounds
    /// the input. `copied` is as in [`ReplicaWork::copied`].
    pub(crate) async fn append_replica(
        &self,
        shared: &Arc<SharedPartition>,
        append: ReplicaAppend,
        copied: bool,
    ) -> Result<AppendTicket, AppendError> {
        self.usable(shared)?;
        let limit = self.decompressed_bytes_max;
        let replica = ReplicaWork {
            copied,
            ..prepare_replica(&append, limit)?
        };
        let work = Work::Replica(Box::new(replica));
        let permit = self.acquire(&self.replica_bytes, &work).await?;
        self.send(shared, work, append.ack, permit, None).await
    }

    /// Returns the room that `work` takes. An append larger than the budget takes the whole budget.
    fn cost(&self, work: &Work) -> u32 {
        u32::try_from(work.cost_bytes()).map_or(self.bytes_max, |cost| cost.min(self.bytes_max))
    }

    async fn acquire(
        &self,
        budget: &Arc<Semaphore>,
        work: &Work,
    ) -> Result<OwnedSemaphorePermit, AppendError> {
        budget
            .clone()
            .acquire_many_owned(self.cost(work))
            .await
            .map_err(closed)
    }

    async fn send(
        &self,
        shared: &Arc<SharedPartition>,
        work: Work,
        ack: Ack,
        permit: OwnedSemaphorePermit,
        chain: Option<&AppendChain>,
    ) -> Result<AppendTicket, AppendError> {
        let (message, ticket) = Message::append(shared, work, ack, permit, chain);
        self.sender.send(message).await.map_err(closed)?;
        Ok(ticket)
    }

    /// Sends a command for a partition and waits for the reply.
    pub(crate) async fn ask<T>(
        &self,
        shared: &Arc<SharedPartition>,
        control: impl FnOnce(oneshot::Sender<T>) -> Control,
    ) -> Result<T, PartitionError> {
        let (sender, receiver) = oneshot::channel();
        let message = Message::Control(shared.clone(), control(sender));
        self.sender
            .send(message)
            .await
            .map_err(|_| PartitionError::Closed)?;
        // The shard drops a command for a partition that the shard does not know.
        receiver.await.map_err(|_| match shared.status() {
            Status::Removed => PartitionError::Removed,
            Status::Open | Status::Failed => PartitionError::Closed,
        })
    }

    /// Announces a pass. A shard with a full inbox defers nothing, so it needs no announcement.
    pub(crate) fn pass(&self, next_within: Duration) {
        let _ = self.sender.try_send(Message::Pass(next_within));
    }

    /// Ends the shard.
    pub(crate) async fn close(&self) -> Result<(), LogError> {
        let (sender, receiver) = oneshot::channel();
        self.sender
            .send(Message::Close(sender))
            .await
            .map_err(|_| LogError::Closed)?;
        receiver.await.unwrap_or(Err(LogError::Closed))
    }

    fn usable(&self, shared: &SharedPartition) -> Result<(), AppendError> {
        match shared.status() {
            Status::Removed => return Err(AppendError::Removed),
            Status::Failed => return Err(AppendError::PartitionFailed),
            Status::Open => {}
        }
        if self.health.has_failed() {
            return Err(AppendError::ShardFailed);
        }
        Ok(())
    }
}

fn closed<E>(_: E) -> AppendError {
    AppendError::Closed
}
