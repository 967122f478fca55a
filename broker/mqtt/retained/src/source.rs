//! The state of a source, which is a partition whose records become retained messages.
//!
//! A crash between a record and its entry must lose nothing. So a *mark* is made durable before the
//! first retained publish to a partition: below the mark, every record with the RETAIN flag has an
//! entry. A new leader scans from the mark. After that scan the leader knows of each retained
//! publish, and skips the records that are appended while no retained publish is in flight. The
//! mark advances once a minute, and sooner under load.
//!
//! A mark or a [`Progress`] is written only once it is true, so the highest value counts, whichever
//! node wrote it.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{Core, tier::upload::LocalReader};
use mainstem_broker_mqtt_base::{
    PublishError,
    limits::{APPLY_WAIT, RETRY_PAUSE},
};
use mainstem_log::{Append, KeyWatch, Partition};
use mainstem_record::{LeaderEpoch, Offset, PartitionId, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock, watch};
use tokio_util::sync::CancellationToken;

use super::{
    Retained,
    deferred::DeferredTopics,
    records::{Key, encode_mark},
    store::{unavailable, wait_while_moving},
    turns::{Turns, key_of},
};

/// The number of records that the mark may lag before it moves. This bounds the scan at a start.
const MARK_LAG_MAX: i64 = 50_000;
/// The longest time that a Sparkplug birth waits for the first mark, and then for its certificate.
const BIRTH_WAIT: Duration = Duration::from_secs(2);

/// The offsets up to which the records of a partition with `mqtt.retained=last-value` have entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Progress {
    /// All records below this offset have entries.
    pub(super) stable: Offset,
    /// All non-transactional records below this offset have entries. At least `stable`.
    pub(super) seen: Offset,
}

/// The progress of the scan for records with the RETAIN flag.
#[derive(Clone, Copy)]
struct Flagged {
    /// All such records below this offset have a durable or a deferred entry.
    scanned: Offset,
    /// No record below this offset has a deferred entry. `None` if no record has one.
    deferred_from: Option<Offset>,
}

/// This node's state for a partition with retained records. The derive task works while the node
/// leads the partition.
pub(super) struct Source {
    pub(super) id: PartitionId,
    /// The partition of `__mqtt_retained` that stores the source's mark and progress.
    pub(super) store_index: PartitionIndex,
    flagged: watch::Sender<Flagged>,
    pub(super) deferred: DeferredTopics,
    progress: watch::Sender<Progress>,
    state: Mutex<SourceState>,
    /// Held while the first mark is written.
    marking: tokio::sync::Mutex<()>,
    turns: Turns,
    /// Wakes the derive task.
    pub(super) wake: Arc<Notify>,
    /// Ends the derive task.
    stop: CancellationToken,
}

#[derive(Default)]
struct SourceState {
    /// The highest durable mark.
    mark: Option<Offset>,
    is_mark_due: bool,
    /// The offset from which births were appended before the first mark.
    unmarked_from: Option<Offset>,
    /// The offset at which the scan stood when a birth last gave up waiting.
    stalled_at: Option<Offset>,
    /// The number of [`Pending`] publishes.
    pending: usize,
    /// The highest offset that a publish waits for.
    awaited: Option<Offset>,
    /// The highest offset below which a reader needs durable entries.
    joined_end: Option<Offset>,
    tracked: Option<Tracked>,
}

/// The range in which retained publishes are tracked. While this node has led without a break since
/// the epoch `since`, every retained record from `from` on has had a [`Pending`].
#[derive(Clone, Copy)]
struct Tracked {
    since: LeaderEpoch,
    from: Offset,
}

/// A retained publish in flight. If the value is dropped unfinished, the record may be in the log
/// without an entry, so the partition is scanned.
pub struct Pending {
    core: Arc<Core>,
    source: Arc<Source>,
    /// The lock of the record's key. The reference shows a will that the key has a publish in flight.
    key_lock: Option<Arc<RwLock<()>>>,
    is_finished: bool,
    /// True for a birth without RETAIN, which succeeds even if its entry cannot be stored yet.
    is_birth: bool,
}

/// Whether this node has led a partition without a break since an epoch.
pub(super) fn has_led_since(core: &Core, id: PartitionId, since: LeaderEpoch) -> bool {
    let image = core.image();
    image
        .partition(id)
        .is_some_and(|record| mainstem_broker_core::core::has_led_since(record, core.me(), since))
}

// === impl Flagged ===

impl Flagged {
    /// Returns the offset below which every record with the RETAIN flag has a durable entry.
    fn stored(&self) -> Offset {
        self.deferred_from.unwrap_or(self.scanned)
    }
}

// === impl Pending ===

impl Pending {
    /// Finishes a publish that will never be appended.
    pub fn cancel(mut self) {
        self.is_finished = true;
    }

    /// Waits for the turn of `append`, which the caller holds until `append` is enqueued.
    pub async fn turn(&mut self, append: &Append) -> OwnedRwLockReadGuard<()> {
        let lock = self.key_lock.insert(self.source.turns.lock_of(append));
        lock.clone().read_owned().await
    }

    /// Returns the lock that gives the turns of a record key in this publish's partition.
    pub(super) fn lock_of_key(&self, key: &[u8]) -> Arc<RwLock<()>> {
        self.source.turns.lock_of_key(key)
    }

    /// Like [`Pending::turn`], but keeps out every other retained publish with the key of `append`,
    /// and waits until the earlier ones have durable entries.
    pub async fn exclusive_turn(
        &mut self,
        partition: &Partition,
        append: &Append,
    ) -> Result<OwnedRwLockWriteGuard<()>, PublishError> {
        /// The references of this publish and of its turn.
        const OWN_REFERENCES: usize = 2;
        let core = &self.core;
        let source = &self.source;
        let lock = self.key_lock.insert(source.turns.lock_of(append));
        let turn = lock.clone().write_owned().await;
        if Arc::strong_count(lock) > OWN_REFERENCES {
            // An enqueued publish may have no offset yet.
            let flushed = partition.flush().await;
            flushed.map_err(|error| unavailable(core, source.id, &error))?;
        }
        self.until_derived(partition).await?;
        Ok(turn)
    }

    /// Watches the key of `append` for the records that take no turn, and waits until the earlier
    /// records have durable entries.
    pub async fn watch_key(
        &self,
        partition: &Partition,
        append: &Append,
    ) -> Result<Arc<KeyWatch>, PublishError> {
        let watch = partition
            .watch_key(key_of(append).unwrap_or_default())
            .await
            .map_err(|error| unavailable(&self.core, self.source.id, &error))?;
        self.until_derived(partition).await?;
        Ok(watch)
    }

    async fn until_derived(&self, partition: &Partition) -> Result<(), PublishError> {
        let core = &self.core;
        let source = &self.source;
        if source.reach(core, partition.ends().log_end).await {
            Ok(())
        } else {
            let reason = "timed out waiting for retained messages to be stored";
            Err(unavailable(core, source.id, &reason))
        }
    }

    pub(super) fn partition(&self) -> PartitionId {
        self.source.id
    }

    /// Asks for the entry of the record at `offset`.
    pub(super) fn request_scan(&self, offset: Offset) {
        self.source.request_scan(offset);
    }

    /// Waits until the scan has passed `offset`, or has ended with the partition or the node.
    pub(super) async fn passed(&self, offset: Offset) {
        let mut flagged = self.source.flagged.subscribe();
        let passing = flagged.wait_for(|flagged| flagged.scanned > offset);
        self.source.stop.run_until_cancelled(passing).await;
    }

    /// Waits until the entry of the record committed at `offset` is durable or deferred. Fails if
    /// this node stops leading the partition. `offset` is negative for a repeated QoS 2 publish that
    /// was stored long ago.
    pub async fn stored_at(self, offset: Offset) -> Result<(), PublishError> {
        if !self.is_birth {
            return self.until_scanned(offset).await;
        }
        let core = self.core.clone();
        let source = self.source.clone();
        let scanned = Some(source.flagged.borrow().scanned);
        let is_moving = source.has_mark() && source.state.lock().stalled_at != scanned;
        let scanning = Box::pin(self.until_scanned(offset));
        if is_moving && core.env.timeout(BIRTH_WAIT, scanning).await.is_err() {
            source.state.lock().stalled_at = scanned;
        }
        Ok(())
    }

    async fn until_scanned(mut self, offset: Offset) -> Result<(), PublishError> {
        let core = &self.core;
        let source = &self.source;
        let mut flagged = source.flagged.subscribe();
        source.request_scan(offset);
        while flagged.borrow_and_update().scanned <= offset {
            if core.stop.is_cancelled() || !core.partitions.leads(source.id) {
                let reason = "this node is no longer the leader";
                return Err(unavailable(core, source.id, &reason));
            }
            // A timeout only leads to the check above.
            let _ = core.env.timeout(RETRY_PAUSE, flagged.changed()).await;
        }
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        let mut state = self.source.state.lock();
        state.pending -= 1;
        if !self.is_finished {
            state.tracked = None;
            self.source.wake.notify_one();
        }
    }
}

// === impl Source ===

impl Source {
    fn new(id: PartitionId, store_index: PartitionIndex, stop: CancellationToken) -> Self {
        let stable = Offset::ZERO;
        let seen = Offset::ZERO;
        Self {
            id,
            store_index,
            flagged: watch::Sender::new(Flagged {
                scanned: Offset::ZERO,
                deferred_from: None,
            }),
            deferred: DeferredTopics::default(),
            progress: watch::channel(Progress { stable, seen }).0,
            state: Mutex::default(),
            marking: tokio::sync::Mutex::default(),
            turns: Turns::default(),
            wake: Arc::default(),
            stop,
        }
    }

    pub(super) fn has_mark(&self) -> bool {
        self.state.lock().mark.is_some()
    }

    /// The offset below which every record with the RETAIN flag has a durable or a deferred entry.
    pub(super) fn scanned(&self) -> Offset {
        self.flagged.borrow().scanned
    }

    /// Whether births were appended that still wait for the first mark.
    pub(super) fn owes_mark(&self) -> bool {
        let state = self.state.lock();
        state.mark.is_none() && state.unmarked_from.is_some()
    }

    pub(super) fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.subscribe()
    }

    pub(super) fn learn_mark(&self, at: Offset) {
        self.advance(at);
        let mut state = self.state.lock();
        if state.mark.is_none() {
            self.wake.notify_one();
        }
        state.mark = state.mark.max(Some(at));
    }

    pub(super) fn learn_progress(&self, learned: Progress) {
        self.progress.send_modify(|known| {
            known.stable = known.stable.max(learned.stable);
            known.seen = known.seen.max(learned.seen);
        });
    }

    /// Notes that every record with the RETAIN flag below `end` has a durable or a deferred entry.
    pub(super) fn advance(&self, end: Offset) {
        self.flagged.send_if_modified(|flagged| {
            let is_further = end > flagged.scanned;
            flagged.scanned = end.max(flagged.scanned);
            is_further
        });
    }

    /// Notes that records from the offset `from` on may have deferred entries.
    pub(super) fn note_deferred(&self, from: Offset) {
        self.flagged.send_if_modified(|flagged| {
            flagged.deferred_from.get_or_insert(from);
            // No waiter can go on because of this change.
            false
        });
    }

    pub(super) fn note_deferred_stored(&self) {
        self.deferred.clear();
        self.flagged
            .send_modify(|flagged| flagged.deferred_from = None);
    }

    /// Has the records scanned again whose deferred entries were dropped. Returns false if there
    /// were none.
    pub(super) fn rewind_to_deferred(&self) -> bool {
        let mut state = self.state.lock();
        let has_deferred = self.flagged.borrow().deferred_from.is_some();
        self.flagged.send_modify(|flagged| {
            if let Some(from) = flagged.deferred_from.take() {
                flagged.scanned = state.mark.map_or(from, |mark| mark.max(from));
                state.tracked = None;
            }
        });
        has_deferred
    }

    /// Whether there are deferred entries that a reader or the mark waits for. With `is_urgent`, any
    /// deferred entry is due.
    pub(super) fn are_deferred_due(&self, is_urgent: bool) -> bool {
        let state = self.state.lock();
        let flagged = *self.flagged.borrow();
        flagged.deferred_from.is_some_and(|from| {
            is_urgent
                || state.is_mark_due
                || state.joined_end > Some(from)
                || flagged.scanned.0 - from.0 >= MARK_LAG_MAX
        })
    }

    /// Asks the task to scan up to and including `offset`.
    fn request_scan(&self, offset: Offset) {
        let mut state = self.state.lock();
        state.awaited = state.awaited.max(Some(offset));
        self.wake.notify_one();
    }

    /// Whether the leader knows without a scan that all committed records with the RETAIN flag have
    /// entries.
    pub(super) fn is_derived(&self, core: &Core, partition: &Partition) -> bool {
        let end = partition.ends().committed_end;
        let mut state = self.state.lock();
        state.mark.is_none() || {
            self.track(core, partition, &mut state);
            self.flagged.borrow().stored() >= end
        }
    }

    /// Waits until all committed records with the RETAIN flag have entries, if this node leads the
    /// partition. Returns `false` if the scan makes no progress.
    pub(super) async fn reach_end(&self, core: &Core) -> bool {
        let Ok(partition) = core.partitions.led(self.id) else {
            return true;
        };
        self.reach(core, partition.ends().committed_end).await
    }

    /// Like [`Source::reach`], but leaves the entries deferred unless `filters` may match one.
    pub(super) async fn reach_for(&self, core: &Core, end: Offset, filters: &[&str]) -> bool {
        self.request_scan(end.plus(-1));
        let is_scanned = |flagged: &Flagged| flagged.scanned >= end;
        wait_while_moving(core, self.flagged.subscribe(), is_scanned).await
            && (!self.deferred.may_match(filters) || self.reach(core, end).await)
    }

    /// Waits until the scan has reached `end`, or has ended with the partition or the node. Returns
    /// `false` if the scan makes no progress.
    pub(super) async fn reach_scanned(&self, core: &Core, end: Offset) -> bool {
        let reaching = self.reach_for(core, end, &[]);
        let reached = self.stop.run_until_cancelled(reaching).await;
        reached.unwrap_or(true)
    }

    /// Like [`Source::reach_end`], for the records below `end`.
    async fn reach(&self, core: &Core, end: Offset) -> bool {
        {
            let mut state = self.state.lock();
            state.joined_end = state.joined_end.max(Some(end));
        }
        self.request_scan(end.plus(-1));
        let is_reached = |flagged: &Flagged| flagged.stored() >= end;
        wait_while_moving(core, self.flagged.subscribe(), is_reached).await
    }

    /// Returns the offset from which the leader must scan for records with the RETAIN flag, or
    /// `None` if no scan is needed.
    pub(super) fn unscanned(&self, core: &Core, partition: &Partition) -> Option<Offset> {
        let mut state = self.state.lock();
        state.mark?;
        let tracked = self.track(core, partition, &mut state);
        let flagged = self.flagged.borrow().scanned;
        (flagged < tracked.from || state.awaited >= Some(flagged)).then_some(flagged)
    }

    /// Starts tracking if necessary, and skips the offsets that cannot hold a retained record.
    fn track(&self, core: &Core, partition: &Partition, state: &mut SourceState) -> Tracked {
        let ends = partition.ends();
        state
            .tracked
            .take_if(|tracked| !has_led_since(core, self.id, tracked.since));
        let tracked = *state.tracked.get_or_insert_with(|| Tracked {
            since: partition.epoch(),
            from: ends.log_end,
        });
        if state.pending == 0 && self.flagged.borrow().scanned >= tracked.from {
            self.advance(ends.committed_end);
        }
        tracked
    }

    /// Asks the task to move the mark up.
    pub(super) fn request_mark(&self) {
        self.state.lock().is_mark_due = true;
        self.wake.notify_one();
    }

    /// Returns the mark, and asks the task to move it if it is below `wanted`.
    pub(super) fn request_mark_at(&self, wanted: Offset) -> Option<Offset> {
        let mark = self.state.lock().mark?;
        if mark < wanted {
            self.request_mark();
        }
        Some(mark)
    }

    /// Like [`Source::request_mark`], but wakes the task only if the local log has records beyond
    /// the mark.
    pub(super) fn request_mark_if_behind(&self, core: &Core) {
        let end = core
            .log
            .partition(self.id)
            .map(|partition| partition.ends().log_end);
        let mut state = self.state.lock();
        state.is_mark_due = true;
        if end > state.mark {
            self.wake.notify_one();
        }
    }

    /// Returns the mark to write, if the stored mark is far behind, or if a mark was requested and
    /// would advance.
    pub(super) fn take_due_mark(&self) -> Option<Offset> {
        let mut state = self.state.lock();
        let flagged = *self.flagged.borrow();
        // A request stays until the deferred entries are stored.
        let is_due = flagged.deferred_from.is_none() && std::mem::take(&mut state.is_mark_due);
        let lag = flagged.stored().0 - state.mark?.0;
        (lag >= MARK_LAG_MAX || is_due && lag > 0).then_some(flagged.stored())
    }
}

// === impl Retained ===

impl Retained {
    /// Returns the source of a partition. A missing source is created, and its task is started.
    pub(super) fn source(self: &Arc<Self>, id: PartitionId) -> Arc<Source> {
        if let Some(source) = self.sources.read().get(&id) {
            return source.clone();
        }
        let mut sources = self.sources.write();
        let source = sources.entry(id).or_insert_with(|| {
            let store_index = self.store.topic.partition_of(&Key::Mark(id).encode());
            let source = Arc::new(Source::new(id, store_index, self.core.stop.child_token()));
            let deriving = Box::pin(self.clone().derive(source.clone()));
            let deriving = source.stop.clone().run_until_cancelled_owned(deriving);
            self.core.spawn("mqtt retained", async {
                deriving.await;
            });
            source
        });
        source.clone()
    }

    pub(super) fn all_sources(&self) -> Vec<Arc<Source>> {
        self.sources.read().values().cloned().collect()
    }

    pub(super) fn known_source(&self, id: PartitionId) -> Option<Arc<Source>> {
        self.sources.read().get(&id).cloned()
    }

    /// Drops the source of a deleted partition.
    pub(super) fn forget_source(&self, id: PartitionId) {
        if let Some(source) = self.sources.write().remove(&id) {
            source.stop.cancel();
        }
        self.index.write().forget_partition(id);
        self.outdated.forget_partition(id);
    }

    #[doc(hidden)]
    pub fn source_count(&self) -> usize {
        self.sources.read().len()
    }

    /// Registers a retained publish before it is appended to a partition that this node leads.
    /// Writes the partition's first mark if there is none.
    pub async fn begin(self: &Arc<Self>, partition: &Partition) -> Result<Pending, PublishError> {
        let source = self.source(partition.id());
        self.store.check(source.store_index)?;
        if !source.has_mark() {
            Box::pin(self.write_first_mark(&source, partition)).await?;
        }
        Ok(self.register(source, partition, false))
    }

    /// Like [`Retained::begin`], for a Sparkplug birth without RETAIN. If the first mark cannot be
    /// written now, the derive task writes it later.
    pub async fn begin_birth(self: &Arc<Self>, partition: &Partition) -> Pending {
        let source = self.source(partition.id());
        if !source.has_mark() && !source.owes_mark() {
            let marking = Box::pin(self.write_first_mark(&source, partition));
            if self.store.check(source.store_index).is_err()
                || !matches!(self.core.env.timeout(BIRTH_WAIT, marking).await, Ok(Ok(())))
            {
                let end = partition.ends().committed_end;
                source.state.lock().unmarked_from.get_or_insert(end);
            }
        }
        self.register(source, partition, true)
    }

    fn register(&self, source: Arc<Source>, partition: &Partition, is_birth: bool) -> Pending {
        {
            let mut state = source.state.lock();
            if state.pending == 0 {
                source.track(&self.core, partition, &mut state);
            }
            state.pending += 1;
        }
        Pending {
            core: self.core.clone(),
            source,
            key_lock: None,
            is_finished: false,
            is_birth,
        }
    }

    pub(super) async fn write_first_mark(
        &self,
        source: &Source,
        partition: &Partition,
    ) -> Result<(), PublishError> {
        let _marking = source.marking.lock().await;
        if !source.has_mark() {
            // A former leader may have written a mark that is not applied here yet.
            self.store.reach(source.store_index).await?;
        }
        if source.has_mark() {
            Ok(())
        } else {
            let end = partition.ends().committed_end;
            let at = source.state.lock().unmarked_from.unwrap_or(end);
            self.write_mark(source, at).await
        }
    }

    pub(super) async fn write_mark(&self, source: &Source, at: Offset) -> Result<(), PublishError> {
        let record = Key::Mark(source.id).record(Some(encode_mark(at)));
        self.store
            .write_batch(source.store_index, vec![record])
            .await?;
        source.learn_mark(at);
        Ok(())
    }

    /// Waits, up to a timeout, until the retained records in the partitions that this node leads
    /// have entries. A crash may have left some records without an entry.
    pub(super) async fn recovered(&self) {
        let all = async {
            for source in self.all_sources().iter().filter(|source| source.has_mark()) {
                source.reach_end(&self.core).await;
            }
        };
        // After a timeout the tasks continue, and report their own failures.
        let _ = self.core.env.timeout(APPLY_WAIT, all).await;

        for source in self.all_sources() {
            let led = self.core.partitions.led(source.id);
            if led.is_ok_and(|partition| !source.is_derived(&self.core, &partition)) {
                self.withhold_outdated(&source).await;
            }
        }
    }
}

impl LocalReader for Retained {
    /// Keeps the log from the mark on, which a new leader scans, and from the progress on, where
    /// last values are derived.
    fn needs_from(&self, id: PartitionId, wanted: Offset) -> Option<Offset> {
        let source = self.known_source(id)?;
        let mark = source.request_mark_at(wanted);
        let progress = self
            .is_last_value(id)
            .then(|| source.progress.borrow().stable);
        mark.into_iter().chain(progress).min()
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::TopicId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn mark_is_due_on_request_or_when_far_behind() {
        let (topic, index) = (TopicId(Uuid::from_u128(1)), PartitionIndex(0));
        let source = Source::new(
            PartitionId { topic, index },
            index,
            CancellationToken::new(),
        );
        source.learn_mark(Offset(10));
        source.request_mark();
        assert_eq!(source.take_due_mark(), None);

        let behind = Offset(10 + MARK_LAG_MAX);
        source.advance(behind.plus(-1));
        assert_eq!(source.take_due_mark(), None);
        source.request_mark();
        assert_eq!(source.take_due_mark(), Some(behind.plus(-1)));
        source.advance(behind);
        assert_eq!(source.take_due_mark(), Some(behind));
    }
}
