//! The way into a shard: one queue, bounded by count and by bytes.

mod pause;
mod prepare;

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstem_env::Env;
use mainstem_record::{BatchHeader, EncodedRecord, EncodedRecords, Offset, SegmentId, TimestampMs};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::{
    error::{AppendError, LogError, PartitionError},
    event::{PartitionFailure, ShardFailure, ShardHealth},
    options::LogOptions,
    partition::{
        append::{Ack, Append, AppendTicket, Appended, Qos2Id, ReplicaAppend, TicketSender},
        append_chain::AppendChain,
        shared::{Shared, Status},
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

/// What a waiting append costs besides its bytes, so that empty ones are bounded too.
const MESSAGE_BYTES: usize = 256;

/// A record's length, attributes and deltas, in all but the largest batches.
const RECORD_PREFIX_BYTES: usize = 8;

/// The sending side of a shard. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Inbox {
    env: Env,
    sender: mpsc::Sender<Message>,
    /// Room for the appends of producers.
    bytes: Arc<Semaphore>,
    /// Room for the appends of leaders. Producers hold theirs until other nodes have appended: two nodes
    /// that follow each other would deadlock over a shared one.
    replica_bytes: Arc<Semaphore>,
    bytes_max: u32,
    health: Arc<Health>,
    decompressed_bytes_max: usize,
    hw_updates: Arc<HighWatermarkUpdates>,
}

/// Partitions with a high watermark that their shard has not looked at, each at most once. They are
/// not in the queue, which may be full: what completes appends must not wait behind them.
#[derive(Default)]
pub(crate) struct HighWatermarkUpdates {
    partitions: Mutex<Vec<Arc<Shared>>>,
    notify: Notify,
}

/// Whether a shard still acknowledges.
pub(crate) struct Health {
    pub(crate) shard: usize,
    pub(crate) activity: Activity,
    failure: RwLock<Option<ShardFailure>>,
    reports: mpsc::Sender<ShardFailure>,
}

/// Failures that others than the shard have found in its files.
pub(crate) type FailureReports = mpsc::Receiver<ShardFailure>;

/// What a shard is asked.
pub(crate) enum Message {
    Append(AppendMessage),
    Control(Arc<Shared>, Control),
    /// Drain, sync all, write what a clean start needs, end.
    Close(oneshot::Sender<Result<(), LogError>>),
}

/// An append that has its place in the order.
pub(crate) struct AppendMessage {
    pub(crate) shared: Arc<Shared>,
    pub(crate) work: Work,
    pub(crate) ack: Ack,
    pub(crate) ticket: TicketSender,
    /// Room in the inbox, held until the data is written.
    pub(crate) permit: OwnedSemaphorePermit,
}

/// What is to be appended.
pub(crate) enum Work {
    Batch {
        batch: BytesMut,
        header: BatchHeader,
        /// It is of an internal topic, which may use the last of the disk.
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
    /// Of an [`Append::Repeat`].
    pub(crate) searched_to: Option<Offset>,
}

pub(crate) enum MqttRecords {
    One(EncodedRecord, Option<Qos2Id>),
    Burst(EncodedRecords),
}

/// Batches of the leader that were checked, except against the log.
pub(crate) struct ReplicaWork {
    pub(crate) segment: SegmentId,
    /// At least one; each begins where the one before it ends.
    pub(crate) batches: Vec<(BatchHeader, Bytes)>,
    pub(crate) bytes: usize,
    /// The QoS 2 publishes in them.
    pub(crate) qos2: Vec<Qos2Id>,
    /// They come from another replica of a segment that is being sealed, not from its leader.
    pub(crate) copied: bool,
}

/// What a shard is asked about one partition, in order with its appends.
pub(crate) enum Control {
    /// Take the partition on; with no active segment it begins frozen.
    Open(
        Option<Box<Active>>,
        PartitionSettings,
        Role,
        oneshot::Sender<()>,
    ),
    /// Take no more appends, sync, and say what there is.
    Freeze(oneshot::Sender<Result<Frozen, PartitionError>>),
    /// Seal the last segment, if it is active, and go on in the next one.
    Install(Box<Install>, oneshot::Sender<Result<(), PartitionError>>),
    /// Say what is remembered where the active segment begins.
    ProducerState(oneshot::Sender<Option<Arc<ProducerState>>>),
    /// Say how far the active segment is, and its digest.
    Look(oneshot::Sender<Option<Frozen>>),
    /// Take that over.
    InstallProducerState(
        Box<ProducerState>,
        oneshot::Sender<Result<(), PartitionError>>,
    ),
    /// Forget what lies above the cut, and say so in the journal. Nothing is written until
    /// [`Control::Recut`].
    Cut(Cut, CutSender),
    /// The file is cut: go on.
    Recut(
        Result<Box<Rebuilt>, PartitionFailure>,
        oneshot::Sender<Result<(), PartitionError>>,
    ),
    /// Do this from here on.
    Role(Role, oneshot::Sender<Result<Ends, PartitionError>>),
    /// Go on in the same segment.
    Thaw(oneshot::Sender<()>),
    /// Answer when everything appended before is synced.
    Flush(FlushSender),
    /// Answer when everything written before is synced.
    Sync(FlushSender),
    Settings(PartitionSettings, oneshot::Sender<()>),
    /// Forget the partition.
    Remove(oneshot::Sender<()>),
}

/// Where the active segment is cut.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cut {
    pub(crate) segment: SegmentId,
    /// As offset and as position in its file.
    pub(crate) end: Offset,
    pub(crate) position: u64,
}

/// The change from one segment to the next.
pub(crate) struct Install {
    /// Where the last segment ends, and whether all of it is here.
    pub(crate) end: Offset,
    pub(crate) held: bool,
    pub(crate) next: Arc<Segment>,
    /// The same, to be written; `None` if it is not held here.
    pub(crate) active: Option<Active>,
    /// What is remembered at its base, as far as that is known here.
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

    /// Tells the shard that the sync of one of its files has failed.
    pub(crate) fn report_failure(&self, failure: ShardFailure) {
        // The first is enough; without a shard there is nobody to stop.
        let _ = self.reports.try_send(failure);
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.failure.read().is_some()
    }

    /// The first failure counts; says whether this is it.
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
    /// `None` unless it is an append.
    pub(crate) fn ack(&self) -> Option<Ack> {
        match self {
            Self::Append(message) => Some(message.ack),
            Self::Control(..) | Self::Close(_) => None,
        }
    }

    /// Bytes that it will need on the disk, about.
    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Append(message) => message.bytes() as u64,
            Self::Control(..) | Self::Close(_) => 0,
        }
    }
}

// === impl AppendMessage ===

impl AppendMessage {
    /// Bytes that it will need in the segment, about.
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

/// Completes a ticket; nobody may be waiting for it.
pub(crate) fn finish(ticket: TicketSender, result: Result<Appended, AppendError>) {
    ticket.send(result);
}

// === impl Work ===

impl Work {
    /// The memory that it takes while it waits, about.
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
        }
    }

    /// Bytes that they take in a batch, about.
    pub(crate) fn framed_bytes(&self) -> usize {
        let encoded = match self {
            Self::One(record, _) => record.size_bytes(),
            Self::Burst(records) => records.size_bytes(),
        };
        encoded + self.count() * RECORD_PREFIX_BYTES
    }
}

// === impl ReplicaWork ===

impl ReplicaWork {
    /// Offsets from the first to after the last.
    fn offsets(&self) -> i64 {
        let first = self.batches.first().map_or(0, |(h, _)| h.base_offset.0);
        let end = self.batches.last().map_or(0, |(h, _)| h.next_offset().0);
        end - first
    }
}

// === impl HighWatermarkUpdates ===

impl HighWatermarkUpdates {
    /// Lets the shard look at the partition. Never waits.
    pub(crate) fn push(&self, shared: &Arc<Shared>) {
        self.partitions.lock().push(shared.clone());
        self.notify.notify_one();
    }

    /// Waits until there is one.
    pub(crate) async fn wait(&self) {
        self.notify.notified().await;
    }

    pub(crate) fn take(&self) -> Vec<Arc<Shared>> {
        std::mem::take(&mut *self.partitions.lock())
    }
}

// === impl Inbox ===

impl Inbox {
    /// The inbox of a shard.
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

    /// What the shard looks at besides the queue.
    pub(crate) fn hw_updates(&self) -> &Arc<HighWatermarkUpdates> {
        &self.hw_updates
    }

    pub(crate) fn health(&self) -> &Arc<Health> {
        &self.health
    }

    /// Waits for room, and while the partition is paused.
    pub(crate) async fn append(
        &self,
        shared: &Arc<Shared>,
        append: Append,
        chain: Option<&AppendChain>,
    ) -> Result<AppendTicket, AppendError> {
        self.usable(shared)?;
        let (work, ack) = prepare(append)?;
        loop {
            let permit = self.room(&self.bytes, &work).await?;
            if !shared.pause.is_on() {
                return self.send(shared, work, ack, permit, chain).await;
            }
            drop(permit);
            Box::pin(shared.pause.wait(&self.env)).await?;
        }
    }

    /// Waits for room only: a pause would hold up the acknowledgements of other partitions on the same
    /// replication stream, whose credit bounds what comes. `copied`: from another replica of a segment that is being sealed.
    pub(crate) async fn append_replica(
        &self,
        shared: &Arc<Shared>,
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
        let permit = self.room(&self.replica_bytes, &work).await?;
        self.send(shared, work, append.ack, permit, None).await
    }

    /// What is larger than all the room waits until it has it for itself.
    async fn room(
        &self,
        room: &Arc<Semaphore>,
        work: &Work,
    ) -> Result<OwnedSemaphorePermit, AppendError> {
        let cost = u32::try_from(work.cost_bytes()).unwrap_or(u32::MAX);
        let permit = room.clone().acquire_many_owned(cost.min(self.bytes_max));
        permit.await.map_err(closed)
    }

    async fn send(
        &self,
        shared: &Arc<Shared>,
        work: Work,
        ack: Ack,
        permit: OwnedSemaphorePermit,
        chain: Option<&AppendChain>,
    ) -> Result<AppendTicket, AppendError> {
        let (sender, ticket) = AppendTicket::new(chain.cloned());
        let message = AppendMessage {
            shared: shared.clone(),
            work,
            ack,
            ticket: sender,
            permit,
        };
        self.sender
            .send(Message::Append(message))
            .await
            .map_err(closed)?;
        Ok(ticket)
    }

    /// Asks something about a partition and waits for the answer.
    pub(crate) async fn ask<T>(
        &self,
        shared: &Arc<Shared>,
        control: impl FnOnce(oneshot::Sender<T>) -> Control,
    ) -> Result<T, PartitionError> {
        let (sender, receiver) = oneshot::channel();
        let message = Message::Control(shared.clone(), control(sender));
        self.sender
            .send(message)
            .await
            .map_err(|_| PartitionError::Closed)?;
        // The shard drops the question of a partition that it does not know (any more).
        receiver.await.map_err(|_| match shared.status() {
            Status::Removed => PartitionError::Removed,
            Status::Open | Status::Failed => PartitionError::Closed,
        })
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

    fn usable(&self, shared: &Shared) -> Result<(), AppendError> {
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
