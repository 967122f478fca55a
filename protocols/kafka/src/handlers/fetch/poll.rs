//! The reads of one fetch, and the long poll for more records.

use std::{collections::VecDeque, mem::take, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_broker_kafka::{
    ErrorCode, FetchError, FetchSubscription, Isolation, Progress, charge_work,
};
use mainstem_record::Offset;
use tokio::sync::Notify;

use super::{
    ReadCheck,
    reading::{Reading, RemoteRead},
};
use crate::{
    context::Call,
    fetch::{
        encode::PartitionResponse,
        kept::{Source, Sources},
        session::{Checkout, TopicKey},
    },
    record_memory::{BATCH_BYTES, RecordMemory},
};

/// Reading [`PARTITIONS_PER_CHARGE`] partitions counts as [`CHARGE_BYTES`] of work, in addition to
/// the records.
pub(super) const PARTITIONS_PER_CHARGE: usize = 32;
pub(super) const CHARGE_BYTES: usize = 32 << 10;

/// The most partitions of one fetch that are read from files at a time.
const CONCURRENT_READS_MAX: usize = 8;

/// The least size that a remote read counts for when deciding how many reads to start. A remote
/// read returns a whole batch, however few bytes were requested.
const REMOTE_READ_BYTES_MIN: usize = 1 << 20;

/// The limits of a fetch.
pub(super) struct Limits {
    pub(super) bytes_min: usize,
    pub(super) bytes_max: usize,
    pub(super) wait: Duration,
    pub(super) isolation: Isolation,
    /// The consumer's `client.rack`.
    pub(super) rack: Option<Arc<str>>,
}

/// The part of the wanted memory that a read has got.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Grant {
    All,
    Part,
    /// The read returns only offsets, and no first batch.
    Nothing,
}

/// The state of one fetch.
pub(super) struct Poll<'a> {
    call: &'a Call<'a>,
    limits: Limits,
    readings: Vec<Reading>,
    memory: RecordMemory,
    /// The memory that the last read got.
    grant: Grant,
    /// The lookups that the connection had kept. `None` if this fetch is to keep nothing.
    kept: Option<Sources>,
    /// One entry for each reading. Empty while the fetch waits.
    subscriptions: Vec<Option<FetchSubscription>>,
}

// === impl Poll ===

impl<'a> Poll<'a> {
    /// Sets up the readings. A partition that fails `check` is never looked up, and its error ends
    /// the wait at once.
    pub(super) fn new(
        call: &'a Call<'a>,
        limits: Limits,
        checkout: &Checkout,
        check: &mut ReadCheck<'_>,
    ) -> Self {
        let count = checkout.count();
        let mut kept = call.kept.take(call.broker(), limits.isolation, count);
        // Which replica serves a rack depends on the offset.
        if limits.rack.is_some() {
            kept = None;
        }

        let mut subscriptions = Vec::with_capacity(count);
        let readings = checkout.wanted().map(|(place, wanted)| {
            let permit = check.topic(&wanted.topic);
            let mut reading = Reading::new(place, wanted, permit, limits.rack.clone());
            let found = match &mut kept {
                Some(sources) if reading.is_permitted() => sources.find(wanted),
                _ => None,
            };
            match found {
                Some(found) => {
                    reading.source = Ok(found.partition);
                    subscriptions.push(found.subscription);
                }
                None => {
                    reading.resolve(call, limits.isolation);
                    subscriptions.push(None);
                }
            }
            reading
        });
        let readings = readings.collect();

        Self {
            call,
            limits,
            readings,
            memory: call.context.responses.response(),
            grant: Grant::All,
            kept,
            subscriptions,
        }
    }

    /// Reads, and waits for more records until there are enough or the client's wait is over.
    pub(super) async fn run(&mut self) {
        self.read_all().await;
        if self.limits.wait.is_zero() || self.is_enough() {
            return;
        }

        let notify = self.kept.as_ref().map(Sources::notify).unwrap_or_default();
        let mut look = self.subscribe(&notify);
        let subscriptions = take(&mut self.subscriptions);
        let mut deadline = self.call.context.env.sleep(self.limits.wait);
        loop {
            if look && self.look(&subscriptions).await {
                break;
            }
            look = true;

            // A parked fetch must not withhold the node's record memory from fetches that can be
            // answered.
            if self.memory.bytes() > 0 || self.grant != Grant::All {
                self.readings.iter_mut().for_each(Reading::discard);
                self.kept = None;
            }
            self.memory.release();
            self.settle_memory();

            let metrics = &self.call.context.metrics;
            let _parked = metrics.park();
            tokio::select! {
                biased;
                () = self.call.drain.cancelled() => break,
                () = notify.notified() => metrics.fetch_wakeups.inc(),
                () = &mut deadline => {
                    // Fewer bytes than requested are better than none. A fetch whose lookups are
                    // kept has no thresholds, so any record would have woken it.
                    if self.kept.is_none() && self.readings.iter().any(Reading::moved) {
                        self.read_all().await;
                    }
                    break;
                }
            }
        }

        self.subscriptions = subscriptions;
    }

    /// Confirms the responses that reset a consumer, with one check of the metadata for all.
    pub(super) async fn confirm_resets(&mut self) {
        if !self.readings.iter().any(Reading::resets_consumer) {
            return;
        }

        let has_current_metadata = self.call.broker().has_current_metadata().await;
        for reading in &mut self.readings {
            if reading.resets_consumer() {
                reading.confirm_reset(self.call, has_current_metadata);
            }
        }
    }

    /// Subscribes to the partitions that have no subscription yet. Returns whether any of those
    /// partitions has moved since the last read.
    fn subscribe(&mut self, notify: &Arc<Notify>) -> bool {
        let mut has_moved = false;
        for (reading, subscription) in self.readings.iter().zip(&mut self.subscriptions) {
            if subscription.is_none()
                && let Ok(source) = &reading.source
            {
                *subscription = Some(source.subscribe(notify));
                has_moved |= reading.moved();
            }
        }
        has_moved
    }

    /// Checks the partitions after a wake-up. Returns whether the wait is over. `subscriptions` has
    /// an entry for each reading.
    async fn look(&mut self, subscriptions: &[Option<FetchSubscription>]) -> bool {
        // The thresholds are reset first, so that an append during this check wakes the fetch
        // again.
        let reset = |subscription: &FetchSubscription| {
            subscription.set_threshold(Progress::START);
            subscription.progress()
        };
        let before: Vec<_> = subscriptions
            .iter()
            .map(|entry| entry.as_ref().map(reset))
            .collect();

        if self.is_worth_reading() {
            self.read_all().await;
            if self.is_enough() {
                return true;
            }
        }

        self.kept = None;
        let places = subscriptions.iter().zip(before).zip(self.shares());
        for ((subscription, before), share) in places {
            if let Some((subscription, before)) = subscription.as_ref().zip(before) {
                subscription.set_threshold(self.threshold(before, share));
            }
        }
        false
    }

    /// Returns the bytes by which each partition must grow to be worth a wake-up. The missing bytes
    /// are split evenly, so at least one partition reaches its share by the time that all bytes are
    /// there.
    fn shares(&self) -> Vec<u64> {
        let mut missing = self.limits.bytes_min;
        let mut have_room = Vec::new();
        for reading in &self.readings {
            let written = reading.written();
            missing = missing.saturating_sub(written);
            have_room.push(written < reading.partition_bytes_max());
        }
        let growing = have_room.iter().filter(|has_room| **has_room).count();
        let share = |has_room| match (missing, has_room) {
            (0, _) => 0,
            (_, true) => missing.div_ceil(growing) as u64,
            (_, false) => u64::MAX,
        };
        have_room.into_iter().map(share).collect()
    }

    /// Returns the progress at which a partition wakes the fetch, so that an append does not wake
    /// every parked fetch.
    fn threshold(&self, before: Progress, share: u64) -> Progress {
        Progress {
            written_bytes: before.written_bytes.saturating_add(share),
            stable_end: match self.limits.isolation {
                Isolation::ReadCommitted => before.stable_end.next(),
                Isolation::ReadUncommitted => Progress::START.stable_end,
            },
        }
    }

    /// Estimates whether a read would end the wait.
    fn is_worth_reading(&mut self) -> bool {
        let call = self.call;
        let isolation = self.limits.isolation;
        if self.readings.iter().any(Reading::moved) {
            let available = self.readings.iter().map(Reading::available);
            if available.fold(0, usize::saturating_add) >= self.limits.bytes_min
                || self.readings.iter().any(Reading::is_behind)
            {
                return true;
            }
            if self
                .readings
                .iter()
                .all(|reading| reading.look_up(call, isolation).is_ok())
            {
                return false;
            }
        }

        // The wake-up was not for new data, so a partition was truncated, failed or is gone. All
        // partitions are looked up again.
        self.kept = None;
        for reading in &mut self.readings {
            reading.resolve(call, isolation);
        }
        true
    }

    fn is_enough(&self) -> bool {
        // If the records are remote and no replica answers, the client waits as it would for new
        // records. An immediate error would cause an immediate retry.
        let failed = |reading: &Reading| {
            let error = reading.response.error;
            let passes = reading.remote == RemoteRead::Failed
                && error == ErrorCode::NotLeaderOrFollower.code();
            (error != 0 && !passes)
                || reading.response.diverging.is_some()
                || reading.response.preferred_replica.is_some()
        };
        let readings = || self.readings.iter();
        if self.readings.is_empty() || self.limits.bytes_min == 0 || readings().any(failed) {
            return true;
        }

        // The client has waited for the object store, and the next fetch finds the download further
        // along.
        if readings().any(|reading| reading.remote == RemoteRead::Late) {
            return true;
        }

        // The client has waited for memory, and the next fetch queues again.
        if self.grant == Grant::Nothing {
            return true;
        }

        // A read that was limited for lack of memory does not show that a partition's limit is
        // reached.
        let count = if self.grant == Grant::Part {
            Reading::available
        } else {
            Reading::counted
        };
        let counted = readings().map(count).fold(0, usize::saturating_add);
        readings().any(|reading| reading.response.bytes() > 0)
            && (counted >= self.limits.bytes_min || readings().any(Reading::is_behind))
    }

    /// Reads every partition in order, within the limits. The first batch of the first partition
    /// that has one is returned whatever its size (KIP-74).
    async fn read_all(&mut self) {
        let aborted_list = self.limits.isolation == Isolation::ReadCommitted;
        for reading in &mut self.readings {
            reading.answer_if_caught_up(aborted_list);
        }
        let bytes_max = self.reserve_memory().await;
        self.read_here(bytes_max, true).await;
        if self.read_remote(bytes_max).await {
            // The room that was reserved for failed remote reads goes to the partitions after them.
            self.read_here(bytes_max, false).await;
        }
        self.settle_memory();
    }

    /// Reads the local records. If `keeps_room`, a partition that needs a remote read reserves room
    /// in the response.
    ///
    /// Partitions with a backlog are read concurrently while their limits fit into the response
    /// together, so each partition gets the same limit as in sequence.
    async fn read_here(&mut self, bytes_max: usize, keeps_room: bool) {
        let call = self.call;
        let aborted_list = self.limits.isolation == Isolation::ReadCommitted;
        let mut remaining = bytes_max;
        let mut first = self.grant != Grant::Nothing;
        let mut concurrent = Vec::new();
        let mut reserved = 0;
        for (done, reading) in self.readings.iter_mut().enumerate() {
            if done > 0 && done.is_multiple_of(PARTITIONS_PER_CHARGE) {
                charge_work(CHARGE_BYTES).await;
            }
            if reading.is_caught_up {
                continue;
            }

            let wanted = reading.partition_bytes_max();
            let fits = wanted.saturating_add(reserved) <= remaining;
            if concurrent.len() == CONCURRENT_READS_MAX || (!fits && !concurrent.is_empty()) {
                let taken: usize = join_all(take(&mut concurrent)).await.into_iter().sum();
                (remaining, reserved) = (remaining.saturating_sub(taken), 0);
            }

            let bytes_max = wanted.min(remaining);
            if !first && bytes_max > 0 && reading.has_backlog() {
                reserved += bytes_max;
                concurrent.push(async move {
                    reading.read(call, bytes_max, false, aborted_list).await;
                    reading.room(keeps_room)
                });
                continue;
            }

            reading.read(call, bytes_max, first, aborted_list).await;
            let bytes = reading.room(keeps_room);
            first &= bytes == 0 && !(keeps_room && reading.is_wanted());
            remaining = remaining.saturating_sub(bytes);
        }

        join_all(concurrent).await;
    }

    /// Runs the remote reads, after all local reads. The reads run concurrently, so that one slow
    /// broker does not delay the others. Returns whether any read failed or was late.
    async fn read_remote(&mut self, bytes_max: usize) -> bool {
        let env = &self.call.context.env;
        let mut asked = VecDeque::new();
        let mut room = bytes_max;
        for reading in &self.readings {
            let (RemoteRead::Wanted { bytes_max, .. }, Ok(source)) =
                (reading.remote, &reading.source)
            else {
                continue;
            };
            if room == 0 && !asked.is_empty() {
                // The remaining partitions go first in the next fetch.
                break;
            }

            room = room.saturating_sub(bytes_max.max(REMOTE_READ_BYTES_MIN));
            let source = source.clone();
            let from = Offset(reading.wanted.offset);
            let read = async move { source.read_remote(from, bytes_max).await };
            asked.push_back(env.start("remote read", read));
        }

        let mut is_in_vain = false;
        for reading in self
            .readings
            .iter_mut()
            .filter(|reading| reading.is_wanted())
        {
            let Some(answer) = asked.pop_front() else {
                break;
            };

            let read = answer.await;
            // The task is dropped only when the node stops.
            let read = read.unwrap_or(Err(FetchError::from(ErrorCode::NotLeaderOrFollower)));
            reading.take(self.call, read);
            is_in_vain |= matches!(reading.remote, RemoteRead::Late | RemoteRead::Failed);
        }
        is_in_vain
    }

    /// Reserves memory for the estimated size of the read, and returns the bytes that may be read.
    async fn reserve_memory(&mut self) -> usize {
        let mut wanted = 0_usize;
        let mut first_batch = 0;
        for reading in self.readings.iter().filter(|reading| !reading.is_caught_up) {
            let backlog = reading.backlog();
            wanted = wanted.saturating_add(backlog.min(reading.partition_bytes_max()));
            first_batch = first_batch.max(backlog.min(BATCH_BYTES));
        }

        let wanted = wanted.min(self.limits.bytes_max);
        let needed = wanted.max(first_batch);
        let pool = &self.call.context.responses;
        let granted = pool
            .reserve(&mut self.memory, needed, self.call.drain)
            .await;
        self.grant = if granted == 0 && needed > 0 {
            Grant::Nothing
        } else if granted < wanted {
            Grant::Part
        } else {
            Grant::All
        };

        match self.grant {
            Grant::All => self.limits.bytes_max,
            Grant::Part | Grant::Nothing => granted,
        }
    }

    /// Charges the records that the readings hold.
    fn settle_memory(&mut self) {
        let held = self.readings.iter().map(|reading| reading.response.bytes());
        self.memory.settle(held.sum());
    }

    pub(super) fn into_responses(
        self,
    ) -> (
        Vec<(u64, TopicKey, PartitionResponse)>,
        Option<RecordMemory>,
    ) {
        let mut responses = Vec::with_capacity(self.readings.len());
        let readings = self.readings.into_iter().zip(self.subscriptions);
        let sources = readings.filter_map(|(reading, subscription)| {
            let is_served = reading.response.error == 0;
            let topic = reading.wanted.topic.clone();
            responses.push((reading.place, topic, reading.response));
            if !is_served {
                return None;
            }

            Some(Source {
                partition: reading.source.ok()?,
                wanted: reading.wanted,
                subscription,
            })
        });

        match self.kept {
            Some(taken) => self.call.kept.put(taken, sources),
            None => sources.for_each(drop),
        }
        (responses, self.memory.if_used())
    }
}
