//! The log reads of a ShareFetch, and the wait for records.

use std::{future::poll_fn, sync::Arc, task::Poll, time::Duration};

use mainstem_broker_core::{ErrorCode, FetchPartition, rights::Resource};
use mainstem_log::Chunk;
use mainstem_metadata::security::Operation;
use mainstem_record::{LeaderEpoch, Offset, PartitionId};
use tokio::sync::Notify;

use super::{
    ShareLimits, ShareOutcome,
    partition::{BEGINNING, SharePartition},
    select::{Batches, Selection},
    turn::ShareExchange,
};

/// The most reads of one partition in one fetch. This limit bounds the work on a long run of
/// aborted records.
const READS_MAX: u32 = 12;
/// The size of a read when the node has no memory for a larger one.
const SMALL_READ_BYTES: usize = 64 << 10;

/// The partitions of a fetch. Dropping the value passes on any wake-up that the fetch has consumed.
struct Sources {
    all: Vec<(FetchPartition, Arc<SharePartition>)>,
    locks_max: usize,
}

/// The records and bytes that a fetch may still take.
struct Budget {
    limits: ShareLimits,
    records_left: usize,
    bytes_taken: usize,
    /// True once the fetch has records, or another reason not to wait. The fetch then makes no
    /// remote read.
    is_answered: bool,
}

fn size(limit: i32) -> usize {
    usize::try_from(limit).unwrap_or(0)
}

// === impl Sources ===

impl Sources {
    /// Whether about `bytes_min` can be acquired, and at least one record.
    fn have(&self, bytes_min: usize) -> bool {
        let mut bytes = 0_u64;
        self.all.iter().any(|(source, partition)| {
            partition
                .available(source, self.locks_max)
                .is_some_and(|from| {
                    bytes = bytes.saturating_add(source.available_bytes(from));
                    bytes_min <= 1
                        || bytes >= bytes_min as u64
                        || source.is_before_open_segment(from)
                })
        })
    }

    fn pass_on(&self) {
        for (source, partition) in &self.all {
            partition.pass_on(source, self.locks_max);
        }
    }

    /// Waits for a change. `awaited` is the number of bytes that the fetch has not found.
    async fn woken(&self, awaited: Option<usize>) {
        // Too few bytes for this fetch may be enough for the next fetch, so this one leaves the
        // queue.
        if let Some(bytes_min) = awaited
            && self.have(1)
        {
            let own = Arc::new(Notify::new());
            let _subscriptions: Vec<_> = self
                .all
                .iter()
                .map(|entry| entry.0.subscribe(&own))
                .collect();
            self.pass_on();
            if !self.have(bytes_min) {
                own.notified().await;
            }
            return;
        }

        let mut all: Vec<_> = self
            .all
            .iter()
            .map(|entry| Box::pin(entry.1.wake.notified()))
            .collect();
        poll_fn(|context| {
            if all
                .iter_mut()
                .any(|notified| notified.as_mut().poll(context).is_ready())
            {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
        .await;
    }
}

impl Drop for Sources {
    fn drop(&mut self) {
        self.pass_on();
    }
}

// === impl ShareExchange ===

impl ShareExchange<'_> {
    /// Acquires records of the `wanted` partitions, and waits if there are none.
    pub(super) async fn fetch(&mut self, mut wanted: Vec<PartitionId>, limits: ShareLimits) {
        let mut sources = Sources {
            all: Vec::new(),
            locks_max: self.settings.locks_max,
        };
        let mut is_last = limits.wait_ms <= 0;
        let mut deadline = None;
        let bytes_min = size(limits.bytes_min.min(limits.bytes_max));

        loop {
            // The lookup is repeated after each wait, because a right or the leadership may have
            // been lost.
            let count = wanted.len();
            self.look_up(&mut wanted, &mut sources);
            is_last |= wanted.is_empty() || (self.has_waited && wanted.len() < count);

            let is_short = !is_last && bytes_min > 1 && !sources.have(bytes_min);
            let is_answered = if limits.records_max > 0 {
                !is_short && self.acquire(&sources, limits).await
            } else {
                sources.have(bytes_min)
            };

            // A session may outlast the membership, so the offsets may have been reset meanwhile.
            let now = self.group.core.env.now();
            let idle = sources
                .all
                .iter()
                .filter(|(_, partition)| partition.note_idle(now));
            self.group
                .check_for_reset(idle.map(|(_, partition)| partition.clone()).collect());

            if is_answered || is_last {
                return;
            }

            (self.call.reserve)(0);
            self.has_waited = true;
            let wait = Duration::from_millis(limits.wait_ms.unsigned_abs().into());
            let sleep = deadline.get_or_insert_with(|| self.group.core.env.sleep(wait));
            is_last = tokio::select! {
                biased;
                () = self.call.hurry.cancelled() => true,
                () = sleep => true,
                () = sources.woken(is_short.then_some(bytes_min)) => false,
            };
        }
    }

    /// Looks up the `wanted` partitions. A partition that fails gets its error, and is removed from
    /// `wanted`.
    fn look_up(&mut self, wanted: &mut Vec<PartitionId>, sources: &mut Sources) {
        let before = std::mem::take(&mut sources.all);
        let image_version = self.group.core.image().version;
        if std::mem::replace(&mut self.image_version, image_version) != image_version {
            self.settings = self.group.settings();
            sources.locks_max = self.settings.locks_max;
        }

        let rights = self.group.core.rights(self.call.caller);
        let may_read = rights.allows(Operation::Read, Resource::Group(&self.group.id));
        wanted.retain(|id| {
            // Clients know no other authorization error for a partition. The next request gets the
            // group's error.
            let source = self.source(*id).and_then(|source| {
                may_read
                    .then_some(source)
                    .ok_or(ErrorCode::TopicAuthorizationFailed)
            });
            let found = source.and_then(|source| {
                let partition = self.group.partition(&source)?;
                sources.all.push((source, partition));
                Ok(())
            });
            if let Err(code) = found {
                self.outcomes.entry(*id).or_default().error = Some(code);
            }
            found.is_ok()
        });

        // Other fetches may be waiting for a partition that this fetch drops.
        let has_failed = before.len() > sources.all.len();
        for (_, partition) in before
            .iter()
            .filter(|entry| has_failed || entry.1.is_lost())
        {
            partition.wake.notify_one();
        }
    }

    /// Acquires the available records of all partitions. Returns whether the fetch is ready to be
    /// answered.
    async fn acquire(&mut self, sources: &Sources, limits: ShareLimits) -> bool {
        let mut budget = Budget {
            limits,
            records_left: size(limits.records_max),
            bytes_taken: 0,
            is_answered: false,
        };

        for (source, partition) in &sources.all {
            if budget.records_left == 0 {
                break;
            }
            // A partition that has just opened under newer configs is skipped. Its wake-up makes
            // the fetch reload the configs.
            if partition.available(source, sources.locks_max).is_none()
                || partition.opened_at() > self.image_version
            {
                continue;
            }

            let selection = Selection {
                id: partition.id,
                member: self.member,
                deliveries_max: self.settings.delivery_count_max,
                locks_max: sources.locks_max,
                is_exact: limits.is_exact,
                records_left: budget.records_left,
                batches_end: BEGINNING,
                taken: ShareOutcome::default(),
            };
            self.selections.push((partition.clone(), selection));

            let window = partition.with_ledger(|ledger| ledger.window(partition.id));
            let read = self.acquire_in(source, partition, &mut budget).await;
            let empty = self
                .selections
                .pop_if(|last| last.1.taken.acquired.is_empty());
            if empty.is_none() {
                continue;
            }

            if let Err(code) = read {
                self.outcomes.entry(partition.id).or_default().error = Some(code);
                budget.is_answered = true;
            }
            // Records that were only skipped get no acknowledgement, so the state is written here.
            if window != partition.with_ledger(|ledger| ledger.window(partition.id)) {
                self.group.write(partition);
            }
        }

        budget.is_answered
    }

    /// Reads one partition into the last selection.
    async fn acquire_in(
        &mut self,
        source: &FetchPartition,
        partition: &SharePartition,
        budget: &mut Budget,
    ) -> Result<(), ErrorCode> {
        let deleted = BEGINNING..source.log_start();
        partition.with_ledger(|ledger| ledger.skip_range(partition.id, &deleted));

        let mut from = BEGINNING;
        let locks_max = self.settings.locks_max;
        for doublings in 0..READS_MAX {
            let Some(mut reading) = partition.begin_read(source, from, locks_max) else {
                return Ok(());
            };

            let (record_bytes, batch_bytes) = reading.mean_bytes;
            let bytes = budget
                .records_left
                .min(locks_max)
                .saturating_mul(record_bytes)
                .saturating_add(batch_bytes << doublings);
            let Some(chunk) = self.read(source, reading.from, bytes, budget).await? else {
                return Ok(());
            };
            let batches = Batches::of(&chunk, reading.from).ok_or(ErrorCode::KafkaStorageError)?;
            reading.mean_bytes = batches.mean_bytes().unwrap_or(reading.mean_bytes);

            let Some((_, selection)) = self.selections.last_mut() else {
                return Ok(());
            };
            let before = selection.taken.bytes();
            let goes_on = partition.with_ledger(|ledger| selection.take(ledger, &batches));
            budget.bytes_taken += selection.taken.bytes() - before;
            budget.records_left = selection.records_left;
            budget.is_answered |= budget.bytes_taken > 0;
            if goes_on != Some(true) {
                return Ok(());
            }

            // Another fetch may have been woken in vain for a record that was released meanwhile.
            if !selection.taken.acquired.is_empty() {
                from = chunk.next;
            }
        }

        budget.is_answered = true;
        Ok(())
    }

    /// Reads about `bytes` starting at `from`. Returns `None` if nothing more can be read for this
    /// response.
    async fn read(
        &mut self,
        source: &FetchPartition,
        from: Offset,
        bytes: usize,
        budget: &mut Budget,
    ) -> Result<Option<Chunk>, ErrorCode> {
        let bytes_left = size(budget.limits.bytes_max).saturating_sub(budget.bytes_taken);
        let mut bytes = bytes.min(bytes_left);
        let is_first = budget.bytes_taken == 0;
        if bytes == 0 || !(self.call.reserve)(budget.bytes_taken + bytes) {
            if !is_first {
                budget.records_left = 0;
                return Ok(None);
            }
            bytes = bytes.min(SMALL_READ_BYTES);
            if !(self.call.reserve)(bytes.max(1)) {
                // The response is empty, and the records stay available for the next fetch.
                budget.is_answered = true;
                budget.records_left = 0;
                return Ok(None);
            }
        }

        let chunk = match source.read(from, LeaderEpoch::NONE, bytes, true).await {
            Ok(None) if budget.is_answered => return Ok(None),
            Ok(None) => {
                let chunk = source.read_remote(from, bytes).await;
                // The object store is slow. The download continues, and the next fetch finds the
                // records.
                budget.is_answered = chunk.as_ref().is_ok_and(|chunk| chunk.next <= from);
                chunk
            }
            Ok(Some(chunk)) => Ok(chunk),
            Err(error) => Err(error),
        };

        match chunk {
            Ok(chunk) if !is_first && chunk.bytes > bytes_left => {
                budget.records_left = 0;
                Ok(None)
            }
            Ok(chunk) => Ok(Some(chunk).filter(|chunk| chunk.next > from)),
            // Retention has just deleted the offset. The move of the log start wakes a fetch.
            Err(error) if error.code == ErrorCode::OffsetOutOfRange => Ok(None),
            Err(error) => Err(error.code),
        }
    }
}
