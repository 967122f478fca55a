//! Reads a partition from whichever source has the records: the local replica, a tail, another
//! broker or the store.

use std::{sync::Arc, time::Duration};

use mainstem_env::BoxFuture;
use mainstem_log::{Chunk, Ends, Partition, Read, ReadError, Sought, Subscription};
use mainstem_record::{Offset, PartitionId, TimestampMs};
use tokio::sync::Notify;

use super::{
    CALL_TIMEOUT, Leader, Routing,
    interest::Omitted,
    read_wire::ReadRequest,
    remote_read::not_held_if_unanswered,
    tail::{Demand, IDLE, Tail, TailSubscription},
};
use crate::{Isolation, error_code::ErrorCode};

/// The time for which a tail asks for all records after a plain read has met a partial chunk. A
/// reader that is behind can reach the end of a busy partition only through cached records.
const DEMAND_AFTER_MISS: Duration = Duration::from_millis(100);

/// A handle for reading the committed records of a partition. Cheap to clone.
#[derive(Clone)]
pub struct Reader {
    pub(super) routing: Arc<Routing>,
    pub(super) id: PartitionId,
    /// The local replica. Without a tail, the replica includes the open segment. With a tail, the
    /// replica has at most older segments.
    pub(super) here: Option<Partition>,
    pub(super) tail: Option<Arc<Tail>>,
}

/// A subscription that wakes a reader when there is more to read. Dropping the value ends the
/// subscription.
pub struct ReaderSubscription {
    _here: Option<Subscription>,
    _tail: Option<TailSubscription>,
}

// === impl Routing ===

impl Routing {
    /// Returns a reader for a partition of this or another node. A node without a replica starts
    /// following the leader. Until the leader has answered, the call fails with
    /// [`ErrorCode::LeaderNotAvailable`], and [`Self::opened_partitions`] signals when to retry.
    pub fn reader(self: &Arc<Self>, id: PartitionId) -> Result<Reader, ErrorCode> {
        match (self.try_reader(id), self.access()) {
            (Err(ErrorCode::LeaderNotAvailable), Some(access)) => {
                access.awaited.lock().insert(id.topic);
                // The partition may have opened, and the awaited topics may have been taken, before
                // this topic was added.
                self.try_reader(id)
            }
            (result, _) => result,
        }
    }

    fn try_reader(self: &Arc<Self>, id: PartitionId) -> Result<Reader, ErrorCode> {
        let here = self.node.log.partition(id);
        let Some(access) = self.access() else {
            return match here {
                Some(partition) => Ok(Reader::here(self, partition)),
                None => self
                    .partitions
                    .partition(id)
                    .map(|led| Reader::here(self, led)),
            };
        };

        if let Some(partition) = &here
            && self.reads_here(id)
        {
            return Ok(Reader::here(self, partition.clone()));
        }

        if self.node.image().partition(id).is_none() {
            return Err(ErrorCode::UnknownTopicOrPartition);
        }
        let tail = access.tails.tail(self, id);
        if tail.ends().is_none() {
            return Err(ErrorCode::LeaderNotAvailable);
        }
        Ok(Reader {
            routing: self.clone(),
            id,
            here,
            tail: Some(tail),
        })
    }

    /// Returns the topics in which [`Self::reader`] has found an unopened partition since the last
    /// call. Only one caller may use this function, and must call again whenever
    /// [`Self::opened_partitions`] changes.
    pub fn take_awaited_topics(&self) -> std::collections::BTreeSet<mainstem_record::TopicId> {
        let awaited = self.access().map(|access| &access.awaited);
        awaited
            .map(|topics| std::mem::take(&mut *topics.lock()))
            .unwrap_or_default()
    }

    /// Returns a reader that follows the leader, even before the leader has answered. See
    /// [`Reader::tail_ends`].
    pub(crate) fn tail_reader(self: &Arc<Self>, id: PartitionId) -> Option<Reader> {
        let tail = self.access()?.tails.tail(self, id);
        // A Kafka consumer needs all records, and holds no subscription between two Fetches.
        tail.demand_all_until(self.node.env.now() + IDLE);
        Some(Reader {
            routing: self.clone(),
            id,
            here: None,
            tail: Some(tail),
        })
    }

    /// Asks the leaders for the records that an MQTT filter matches, until a matching call of
    /// [`Self::remove_tail_filter`].
    pub fn add_tail_filter(&self, filter: &str) {
        if let Some(access) = self.access() {
            access.tails.interest.add(filter);
        }
    }

    /// Reverts one [`Self::add_tail_filter`].
    pub fn remove_tail_filter(&self, filter: &str) {
        if let Some(access) = self.access() {
            access.tails.interest.remove(filter);
        }
    }

    /// Whether no filter of [`Self::add_tail_filter`] matches a record that a partial chunk of the
    /// partition `id` lacks.
    pub fn wants_none_of(&self, id: PartitionId, omitted: &Omitted) -> bool {
        let excludes = |access: &super::Access| access.tails.interest.excludes(omitted);
        self.labels_alike(id, omitted) && self.access().is_some_and(excludes)
    }

    /// Whether this node's routes give the omitted records the labels that the leader has used.
    pub(super) fn labels_alike(&self, id: PartitionId, omitted: &Omitted) -> bool {
        let selector = self.node.log.selector();
        selector.fingerprint(id, omitted.from..omitted.end) == Some(omitted.fingerprint)
    }

    /// Like [`Self::reader`], but waits a few seconds for the leader's first answer.
    pub fn reader_when_open(
        self: &Arc<Self>,
        id: PartitionId,
    ) -> BoxFuture<'_, Result<Reader, ErrorCode>> {
        Box::pin(async move {
            match self.reader(id) {
                Err(ErrorCode::LeaderNotAvailable) => {}
                result => return result,
            }
            let mut opened = self.opened_partitions();
            let waiting = async {
                loop {
                    match self.reader(id) {
                        Err(ErrorCode::LeaderNotAvailable) => {}
                        result => return result,
                    }
                    if opened.changed().await.is_err() {
                        return Err(ErrorCode::LeaderNotAvailable);
                    }
                }
            };
            let waited = self.node.env.timeout(CALL_TIMEOUT, waiting).await;
            waited.unwrap_or(Err(ErrorCode::LeaderNotAvailable))
        })
    }

    /// Whether the local replica can serve all reads of the partition: this node is a replica of
    /// the open segment, and the log is open. A follower without the producer state cannot, because
    /// such a follower does not know the last stable offset.
    pub fn reads_here(&self, id: PartitionId) -> bool {
        let image = self.node.image();
        let open = image.partition(id).and_then(|record| record.active());
        let holds_open_segment = open.is_some_and(|open| {
            open.replicas.contains(&self.node.node_id()) || open.leader == self.node.node_id()
        });
        let is_follower = open.is_some_and(|open| open.leader != self.node.node_id());
        let is_usable = |here: Partition| !(is_follower && here.needs_producer_state());
        holds_open_segment && self.node.log.partition(id).is_some_and(is_usable)
    }

    /// Returns the leader's current committed end. Every record that was acknowledged before the
    /// call lies below that offset.
    pub async fn leader_end(&self, id: PartitionId) -> Result<Offset, ErrorCode> {
        Ok(self.leader_ends(id).await?.committed_end)
    }

    /// Returns the offset of the first record that is new enough, or the committed end if there is
    /// none. Returns `None` if the look-up is not possible now.
    fn offset_at(
        self: &Arc<Self>,
        id: PartitionId,
        sought: Sought,
    ) -> BoxFuture<'_, Option<Offset>> {
        Box::pin(async move {
            if let Some(here) = self.reader(id).ok()?.local() {
                return self.offset_in(here, sought).await;
            }
            self.seek_at_leader(id, sought).await
        })
    }

    /// Like [`Self::offset_at`], but always asks the leader.
    fn seek_at_leader(&self, id: PartitionId, sought: Sought) -> BoxFuture<'_, Option<Offset>> {
        Box::pin(async move {
            match self.leader(id) {
                Leader::Here(partition) => self.offset_in(&partition, sought).await,
                Leader::At(leader) => {
                    let request = match sought {
                        Sought::ArrivedSince(since) => ReadRequest::ArrivedSince(id, since),
                        _ => ReadRequest::OffsetAt(id, sought.floor()),
                    };
                    self.ask(leader, request).await.map(|answer| answer.next)
                }
                Leader::Nobody | Leader::Unknown => None,
            }
        })
    }

    /// Returns the offset of the first record that has arrived at `since` or later, or the
    /// committed end if there is none. A producer's record counts with its timestamp.
    pub fn arrived_since(
        self: &Arc<Self>,
        id: PartitionId,
        since: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.offset_at(id, Sought::ArrivedSince(since))
    }

    /// Like [`Self::arrived_since`], but always asks the leader.
    pub fn leader_arrived_since(
        &self,
        id: PartitionId,
        since: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.seek_at_leader(id, Sought::ArrivedSince(since))
    }

    /// Like [`Self::leader_arrived_since`], but goes by the timestamps, as Kafka's `ListOffsets`
    /// does.
    pub fn leader_offset_at(
        &self,
        id: PartitionId,
        at_least: TimestampMs,
    ) -> BoxFuture<'_, Option<Offset>> {
        self.seek_at_leader(id, Sought::AtLeast(at_least))
    }

    /// Like [`Self::offset_at`], but searches the local replica.
    pub(super) async fn offset_in(&self, here: &Partition, sought: Sought) -> Option<Offset> {
        let end = here.ends().committed_end;
        let found = self.find_first(here, sought).await.ok()?;
        Some(found.map_or(end, |(offset, _)| offset.min(end)))
    }

    /// Returns the leader's current end offsets. Callers that wait at the same time share a request,
    /// so the ends of many partitions should be awaited together.
    pub fn leader_ends(&self, id: PartitionId) -> BoxFuture<'_, Result<Ends, ErrorCode>> {
        Box::pin(async move {
            match self.leader(id) {
                Leader::Here(partition) => Ok(partition.ends()),
                Leader::At(leader) => {
                    let access = self.access().ok_or(ErrorCode::LeaderNotAvailable)?;
                    let ends = access.ends.ask(leader, id).await;
                    ends.ok_or(ErrorCode::LeaderNotAvailable)
                }
                Leader::Nobody => Err(ErrorCode::LeaderNotAvailable),
                Leader::Unknown => Err(ErrorCode::UnknownTopicOrPartition),
            }
        })
    }
}

// === impl Reader ===

impl Reader {
    fn here(routing: &Arc<Routing>, partition: Partition) -> Self {
        Self {
            routing: routing.clone(),
            id: partition.id(),
            here: Some(partition),
            tail: None,
        }
    }

    /// Returns the end offsets as this node knows them. The leader's may be higher.
    pub fn ends(&self) -> Ends {
        let remote = self.tail.as_ref().and_then(|tail| tail.ends());
        let here = || self.here.as_ref().map(Partition::ends);
        remote.or_else(here).unwrap_or(Ends {
            log_start: Offset::ZERO,
            log_end: Offset::ZERO,
            synced_end: Offset::ZERO,
            committed_end: Offset::ZERO,
            stable_end: Offset::ZERO,
        })
    }

    /// Returns the end offsets of the tail, or `None` until the leader has answered.
    pub(crate) fn tail_ends(&self) -> Option<Ends> {
        self.tail.as_ref()?.ends()
    }

    /// Whether the tail, at a gateway, has had no leader for `limit` or longer.
    pub(crate) fn is_detached_for(&self, limit: Duration) -> bool {
        let since = self.tail.as_ref().and_then(|tail| tail.detached_since());
        since.is_some_and(|since| self.routing.node.env.now().saturating_sub(since) >= limit)
    }

    /// Estimates the tail's bytes between two offsets. Returns `None` if a plain read of `from`
    /// cannot use the tail.
    pub(crate) fn tail_bytes(&self, from: Offset, end: Offset) -> Option<u64> {
        let tail = self.tail.as_ref()?;
        let bytes = tail.bytes(from, end)?;
        if tail.is_partial_at(from) {
            return None;
        }

        Some(bytes)
    }

    /// Returns the tail's records from `read.from` on, if the leader has omitted some of those
    /// records. Returns `None` if a plain read must be made.
    ///
    /// I-MQTT-14: the caller may use the chunk only after checking that no omitted record is wanted,
    /// as [`Routing::wants_none_of`] does.
    pub fn read_partial(&self, read: &Read, isolation: Isolation) -> Option<(Chunk, Arc<Omitted>)> {
        let tail = self.tail.as_ref()?;
        let end = read.end.min(isolation.end_of(&self.ends()));
        let found = tail.read_partial(&self.routing.node.image(), read.from..end);
        // The tail does not know which transactions were aborted.
        found.filter(|(chunk, _)| {
            isolation == Isolation::ReadUncommitted || !chunk.is_transactional()
        })
    }

    /// Reads the tail within the limits of `read`. Returns `None` if the tail does not have the
    /// first offset.
    pub(crate) fn read_tail(&self, read: &Read) -> Option<Chunk> {
        self.tail
            .as_ref()?
            .read_within(&self.routing.node.image(), read)
    }

    /// Whether the local replica has not caught up yet, so that the known end offsets may be far
    /// behind. A follower that may be fenced can have left the ISR without knowing.
    pub fn is_catching_up(&self) -> bool {
        if self.routing.access().is_none() || self.local().is_none() {
            return false;
        }
        let image = self.routing.node.image();
        let open = image.partition(self.id).and_then(|record| record.active());
        let me = self.routing.node.me();
        let is_in_sync = open.is_some_and(|open| {
            open.isr.contains(&me)
                && (open.leader == me.broker || !self.routing.node.replication.may_be_fenced())
        });
        !is_in_sync || self.local().is_some_and(Partition::needs_producer_state)
    }

    /// Whether this reader still uses the right source. A reader becomes outdated when replicas
    /// move.
    pub fn is_current(&self) -> bool {
        self.routing.access().is_none() || self.routing.reads_here(self.id) == self.tail.is_none()
    }

    /// Waits until the subscribed `notify` signals more records. Returns false if this reader is
    /// outdated, and the caller must get a new one.
    pub async fn more(&self, notify: &Notify) -> bool {
        let Some(access) = self.routing.access() else {
            notify.notified().await;
            return true;
        };
        loop {
            let mut change = access.waiting_readers.subscribe(self.id);
            if !self.is_current() {
                return false;
            }
            tokio::select! {
                biased;
                () = notify.notified() => return true,
                _ = change.changed() => {}
            }
        }
    }

    /// Reads committed records like [`Partition::read`], from whichever source has the records.
    ///
    /// # Errors
    /// The same as for [`Routing::read_replica`].
    pub async fn read(&self, read: Read) -> Result<Chunk, ReadError> {
        if let Some(tail) = &self.tail {
            if let Some(chunk) = tail.read(&self.routing.node.image(), read.from) {
                return Ok(chunk);
            }
            if tail.is_partial_at(read.from) {
                tail.demand_all_until(self.routing.node.env.now() + DEMAND_AFTER_MISS);
            }
        }

        if let Some(here) = &self.here {
            // A replica may not yet know of records that the leader has acknowledged and another
            // node has seen.
            let is_known = read.from < here.ends().committed_end;
            if is_known || self.routing.access().is_none() || self.routing.partitions.leads(self.id)
            {
                return self.routing.read_replica(here, read).await;
            }
        }

        let remote = Box::pin(self.routing.read_remote(self.id, read));
        let damage = match remote.await {
            Err(damage @ ReadError::Damaged { .. }) => damage,
            found => return found.map_err(not_held_if_unanswered),
        };

        // A copy of a sealed segment may have come since this reader was created.
        let isolation = Isolation::ReadUncommitted;
        let own = Box::pin(
            self.routing
                .read_last_copy(self.id, read, isolation, damage),
        );
        own.await.unwrap_or(Err(damage))
    }

    /// Like [`Reader::read`], at an isolation level. `read_committed` behaves like
    /// [`Partition::read_committed`].
    pub async fn read_isolated(
        &self,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        if isolation == Isolation::ReadUncommitted {
            return self.read(read).await;
        }

        let end = read.end.min(self.ends().stable_end);
        let read = Read { end, ..read };
        let is_leader =
            || self.routing.access().is_none() || self.routing.partitions.leads(self.id);
        if let Some(here) = self.local()
            && (read.from < end || is_leader())
        {
            return self
                .routing
                .read_replica_isolated(here, read, isolation)
                .await;
        }

        if read.from >= end {
            return Ok(Chunk::empty(read.from));
        }

        let found = if self.routing.tiering.tier().is_some()
            && self.routing.tiering.needs_store(self.id, read.from)
        {
            Box::pin(self.routing.tiering.read_stored(self.id, read, isolation)).await
        } else {
            let chunk = self.read(read).await?;
            self.routing.decided(self.id, chunk, read).await
        };
        found.map_err(not_held_if_unanswered)
    }

    /// Returns the local replica if this reader has no tail. With a tail, the open segment is on
    /// other nodes, and the local dictionaries are of no use.
    pub fn local(&self) -> Option<&Partition> {
        if self.tail.is_some() {
            return None;
        }

        self.here.as_ref()
    }

    /// Wakes `notify` whenever the committed end moves, until the returned subscription is dropped.
    pub fn subscribe(&self, notify: &Arc<Notify>) -> ReaderSubscription {
        self.subscribe_to(notify, Demand::All)
    }

    /// Like [`Reader::subscribe`], for a reader that uses [`Reader::read_partial`]. On a node without
    /// a replica, the wake-up for records that no filter of the node matches may come late.
    pub fn subscribe_partial(&self, notify: &Arc<Notify>) -> ReaderSubscription {
        self.subscribe_to(notify, Demand::Matching)
    }

    fn subscribe_to(&self, notify: &Arc<Notify>, demand: Demand) -> ReaderSubscription {
        ReaderSubscription {
            _here: self.local().map(|partition| partition.subscribe(notify)),
            _tail: self
                .tail
                .as_ref()
                .map(|tail| tail.subscribe(notify, demand)),
        }
    }
}
