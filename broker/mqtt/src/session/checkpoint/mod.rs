//! Stores the positions of online sessions. An outdated position only causes QoS 1 messages to be
//! repeated.
//!
//! A session that gets messages is written once per interval. A quiet session passes the records of
//! all other devices, and would have to pass those records again after a crash. Writing each quiet
//! session would cost more than its messages do. So a quiet session's record refers to a progress
//! record of the node, and only the progress record is written as the tails move.
//!
//! I-MQTT-13: a progress record passes no message that a referring session has queued, has in
//! flight without a record of that, or has yet to read. A round upholds the invariant in this
//! order:
//!
//! 1. Note how far the tails have been pushed.
//! 2. Compare every session whose stored record may refer to the progress with that record, and
//!    write the session again if the two differ. Only this task makes a session refer. A write for
//!    QoS 2 may keep the reference, for the partitions in which the session has not moved.
//! 3. Write the progress of a partition of `__mqtt_sessions` once all those writes are durable.
//!
//! A session that another node has claimed cannot be written. The session's partition then gets a
//! new generation, to which the session's record does not refer.
//!
//! A session that follows many partitions is quiet in most of them. Its checkpoint amends the last
//! full one in the partitions where the session has had records, and leaves the others to the
//! progress record. So a message costs the same among any number of topics.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::{Core, coordinator::KeyValue, routing::AccessTicket};
use mainstem_broker_mqtt_base::PublishError;
use mainstem_record::{Offset, PartitionId, PartitionIndex};

use super::{
    pace::pace,
    records::{
        OutboundRecord,
        packed::{self, AmendableCheckpoint},
        progress::{ProgressRecord, ProgressReference},
    },
    state::{SessionEntry, SessionState, encode},
    store::{Sessions, writer::SessionWriter},
};
use crate::{
    delivery::{Deliverer, RunningDispatcher},
    metrics::MqttMetrics,
};

/// The shortest time between two writes of the node's progress record, which advances the stored
/// positions of all quiet MQTT sessions at once.
const PROGRESS_PAUSE: Duration = Duration::from_secs(5);
/// The time that each online session adds to the pause between two progress records. This bounds
/// the CPU share of comparing the sessions with their stored records.
const PROGRESS_PAUSE_PER_SESSION: Duration = Duration::from_micros(20);
/// The minimum number of log records that the dispatchers must pass before the node writes a new
/// progress record for quiet sessions. A record that covers many partitions needs more.
const PROGRESS_RECORDS_MIN: i64 = 256;
const PROGRESS_RECORDS_PER_PARTITION: i64 = 16;
/// The time after which the node writes even a small advance of its quiet sessions' positions, so
/// that retention does not overtake a quiet session.
const PROGRESS_AGE_MAX: Duration = Duration::from_secs(60);
/// The maximum number of partitions in which a session may lag and still take its other stored
/// positions from the node's shared progress record.
const EXCEPTED_MAX: usize = 64;
/// The number of followed partitions from which a checkpoint amends the session's former one.
const AMENDED_PARTITIONS_MIN: usize = 128;
/// The maximum size of a checkpoint that the next one amends. Writing a larger one in full leads to
/// an offset vector that fits better.
const AMENDED_BYTES_MAX: usize = 4 << 10;
/// The longest time that a checkpoint of session positions waits for its writes to
/// `__mqtt_sessions` to become durable.
const DURABLE_WAIT: Duration = Duration::from_secs(2);

/// The task that periodically stores the log positions of this node's online MQTT sessions.
struct Checkpoints {
    core: Arc<Core>,
    metrics: Arc<MqttMetrics>,
    sessions: Arc<Sessions>,
    writer: Arc<SessionWriter>,
    delivery: Arc<Deliverer>,
    /// The random id of this node's current progress record in each partition of `__mqtt_sessions`,
    /// by index. A session's positions advance only with the progress of the generation that the
    /// session names.
    generations: Vec<u64>,
    /// The sessions whose stored positions may advance with the node's shared progress record, by
    /// session number.
    referrers: BTreeMap<u64, Referrer>,
    /// For each partition, the highest offset that a dispatcher has passed, and so that the node's
    /// progress record for quiet sessions may contain.
    highest: BTreeMap<PartitionId, Offset>,
    /// The number of log records that the dispatchers have passed since the node last wrote all
    /// progress records.
    unwritten: i64,
    written_at: Duration,
    next_look: Duration,
}

struct Referrer {
    entry: Arc<SessionEntry>,
    index: PartitionIndex,
    /// The summary of the session at its last checkpoint, to detect whether the session's positions
    /// must be written again. `None` unless that checkpoint is known to be durable.
    stored: Option<SessionSummary>,
}

/// The parts of a session's state that decide whether the node's shared progress record may still
/// advance the session's stored positions. A change requires a new checkpoint of the session.
#[derive(PartialEq, Eq)]
struct SessionSummary {
    reference: ProgressReference,
    epoch: u32,
    subscriptions_version: u64,
    /// The number of partitions that the session reads. A change requires a new checkpoint of the
    /// session.
    followed: usize,
    /// The number of QoS 1 and 2 messages that the session has put in flight so far. A change
    /// requires a new checkpoint of the session.
    flights: u64,
}

/// A checkpoint of one session's positions that is enqueued, and may not be durable yet.
struct SessionWrite {
    entry: Arc<SessionEntry>,
    summary: Option<SessionSummary>,
    ticket: Option<AccessTicket>,
}

/// Periodically stores the log positions of online MQTT sessions in `__mqtt_sessions`, until the
/// node stops.
pub(crate) async fn run(writer: Arc<SessionWriter>, delivery: Arc<Deliverer>) {
    let core = writer.core.clone();
    let mut checkpoints = Checkpoints::new(writer, delivery);
    let interval = Duration::from_millis(core.config.mqtt.cursor_checkpoint_ms);
    let running = async {
        loop {
            core.env.sleep_until_tick(interval).await;
            Box::pin(checkpoints.round()).await;
            checkpoints.sessions.recount();
            checkpoints.delivery.kept_tails.expire(core.env.now());
        }
    };
    core.stop.run_until_cancelled(running).await;
}

/// Enqueues a last checkpoint of the log positions of all online persistent sessions, as the node
/// stops.
pub(crate) async fn write_all(writer: &SessionWriter) {
    for entry in writer.sessions.all_online() {
        if writer.sessions.stop.is_out_of_time(writer.core.env.now()) {
            return;
        }

        let epoch = entry.state.lock().epoch();
        let outbound = |state: &mut SessionState| {
            let is_needed = state.is_online() && state.is_persistent();
            Vec::from_iter(is_needed.then(|| encode::outbound(&entry.client_id, state)))
        };
        if let Err(error @ PublishError::Transient(_)) = writer.write(&entry, epoch, outbound).await
        {
            tracing::debug!(%error, "failed to checkpoint session offsets");
        }
    }
}

// === impl SessionSummary ===

impl SessionSummary {
    /// Summarises a session for comparison with its last checkpoint. Returns `None` unless the
    /// session is online, persistent and subscribed, because only such a session has positions that
    /// a progress record can advance.
    fn of(state: &SessionState, generation: u64) -> Option<Self> {
        let is_following =
            state.is_online() && state.is_persistent() && !state.subscriptions().is_empty();
        is_following.then(|| Self {
            reference: ProgressReference {
                generation,
                excepted: state.inbox().off_tail(),
            },
            epoch: state.epoch(),
            subscriptions_version: state.subscriptions_version(),
            followed: state.inbox().follower().followed_count(),
            flights: state.inbox().flights(),
        })
    }
}

// === impl Checkpoints ===

impl Checkpoints {
    fn new(writer: Arc<SessionWriter>, delivery: Arc<Deliverer>) -> Self {
        let env = &writer.core.env;
        let parts = writer.sessions.owners.parts().iter();
        Self {
            generations: parts.map(|_| env.random_u64()).collect(),
            referrers: BTreeMap::new(),
            highest: BTreeMap::new(),
            unwritten: 0,
            written_at: env.now(),
            next_look: Duration::ZERO,
            core: writer.core.clone(),
            metrics: delivery.metrics.clone(),
            sessions: writer.sessions.clone(),
            writer,
            delivery,
        }
    }

    async fn round(&mut self) {
        let mut entries = self.sessions.take_dirty();
        // Hold the dispatchers for the whole round, so that no session meets a successor that
        // starts lower.
        let dispatchers = self.due_dispatchers();
        let passed: Vec<_> = dispatchers
            .iter()
            .flatten()
            .map(|one| one.tail.partition())
            .map(|id| (id, self.highest[&id]))
            .collect();

        let online = self.sessions.online.len();
        if dispatchers.is_some() || self.referrers.len() > online + online / 8 {
            self.forget_departed().await;
        }
        if dispatchers.is_some() {
            entries.extend(self.outdated().await);
            entries.sort_by_cached_key(|entry| entry.number);
            entries.dedup_by_key(|entry| entry.number);
        }
        let failed = self.write_sessions(entries).await;
        if dispatchers.is_some() {
            self.write_progress(passed, &failed).await;
        }
    }

    /// Notes how far each partition's dispatcher has delivered. Returns the dispatchers if they
    /// have advanced enough to write a new progress record for quiet sessions.
    fn due_dispatchers(&mut self) -> Option<Vec<Arc<RunningDispatcher>>> {
        let core = &self.core;
        let now = self.core.env.now();
        if now < self.next_look {
            return None;
        }

        let online = u32::try_from(self.sessions.online.len()).unwrap_or(u32::MAX);
        self.next_look = now + PROGRESS_PAUSE + PROGRESS_PAUSE_PER_SESSION * online;

        let mut dispatchers = self.delivery.dispatchers.all();
        dispatchers.retain(|dispatcher| {
            let done = dispatcher.tail.done();
            let highest = self
                .highest
                .entry(dispatcher.tail.partition())
                .or_insert(dispatcher.origin);
            self.unwritten += (done.0 - (*highest).max(dispatcher.origin).0).max(0);
            *highest = done.max(*highest);
            // A successor of a dispatcher may have started lower, at a replica that lags.
            *highest == done
        });

        let image = core.image();
        self.highest.retain(|id, _| image.partition(*id).is_some());
        dispatchers.retain(|one| self.highest.contains_key(&one.tail.partition()));

        let worthwhile = PROGRESS_RECORDS_PER_PARTITION * dispatchers.len() as i64;
        if self.unwritten == 0 {
            self.written_at = now;
        }
        let is_due = self.unwritten >= worthwhile.max(PROGRESS_RECORDS_MIN)
            || now >= self.written_at + PROGRESS_AGE_MAX;
        is_due.then_some(dispatchers)
    }

    /// Stops tracking the sessions that are stored as offline, and so no longer refer to the node's
    /// progress record, and the sessions that can no longer be written.
    async fn forget_departed(&mut self) {
        let mut departed = Vec::new();
        for (examined, (number, referrer)) in self.referrers.iter().enumerate() {
            pace(examined).await;
            let state = referrer.entry.state.lock();
            let is_stored = state.is_offline_stored();
            let is_unwritable = state.is_gone() || (state.needs_reload() && !state.is_online());
            // Even a session that was deleted here may live on at a node that has claimed it meanwhile.
            if is_unwritable && !is_stored {
                self.generations[place(referrer.index)] = self.core.env.random_u64();
            }
            if is_unwritable || is_stored {
                departed.push(*number);
            }
        }

        for (removed, number) in departed.iter().enumerate() {
            pace(removed).await;
            self.referrers.remove(number);
        }
    }

    /// Returns the sessions that need a checkpoint before the node's progress record may advance:
    /// sessions that have changed, and sessions that could start referring to that record.
    async fn outdated(&self) -> Vec<Arc<SessionEntry>> {
        let mut found = Vec::new();
        for (examined, number) in self.online_numbers().into_iter().enumerate() {
            pace(examined).await;
            if self.referrers.contains_key(&number) {
                continue;
            }

            let entry = self.sessions.online.get(&number).map(|entry| entry.clone());
            if let Some(entry) = entry
                && SessionSummary::of(&entry.state.lock(), 0).is_some()
            {
                found.push(entry);
            }
        }

        for (examined, referrer) in self.referrers.values().enumerate() {
            pace(examined).await;
            let generation = self.generations[place(referrer.index)];
            let mut state = referrer.entry.state.lock();
            state.check_queue();
            let present = SessionSummary::of(&state, generation);
            if state.needs_reload() || present.is_none() || present != referrer.stored {
                found.push(referrer.entry.clone());
            }
        }
        found
    }

    /// Returns the numbers of the online sessions in ascending order, in which the referrers are
    /// quick to look up.
    fn online_numbers(&self) -> Vec<u64> {
        let mut numbers: Vec<_> = self
            .sessions
            .online
            .iter()
            .map(|entry| *entry.key())
            .collect();
        numbers.sort_unstable();
        numbers
    }

    /// Writes a checkpoint of each session's positions, and returns the partitions of
    /// `__mqtt_sessions` in which a write is not known to be durable.
    async fn write_sessions(
        &mut self,
        entries: Vec<Arc<SessionEntry>>,
    ) -> BTreeSet<PartitionIndex> {
        let mut writes = Vec::with_capacity(entries.len());
        for (count, entry) in entries.into_iter().enumerate() {
            pace(count).await;
            writes.push(self.write_session(entry).await);
        }

        let mut failed = BTreeSet::new();
        let env = &self.core.env;
        let deadline = env.now() + DURABLE_WAIT;
        for SessionWrite {
            entry,
            summary,
            ticket,
        } in writes
        {
            let index = self.sessions.owners.part_of(&entry.client_id).index;
            let left = deadline.saturating_sub(env.now());
            let is_durable = match ticket {
                Some(ticket) => matches!(env.timeout(left, ticket).await, Ok(Ok(_))),
                None => false,
            };

            let may_be_referring =
                summary.is_some() || (!is_durable && self.referrers.contains_key(&entry.number));
            if !may_be_referring {
                self.referrers.remove(&entry.number);
                continue;
            }

            if !is_durable {
                failed.insert(index);
            }
            let referrer = Referrer {
                stored: if is_durable { summary } else { None },
                index,
                entry,
            };
            self.referrers.insert(referrer.entry.number, referrer);
        }
        failed
    }

    async fn write_session(&self, entry: Arc<SessionEntry>) -> SessionWrite {
        let index = self.sessions.owners.part_of(&entry.client_id).index;
        let generation = self.generations[place(index)];
        let (epoch, is_online, is_wide) = {
            let state = entry.state.lock();
            let followed = || state.inbox().follower().followed_count();
            let is_wide = state.is_online() && followed() >= AMENDED_PARTITIONS_MIN;
            (state.epoch(), state.is_online(), is_wide)
        };
        let former = if is_wide {
            self.writer.amendable(&entry)
        } else {
            None
        };

        // A session without a connection may be in the middle of a clean start, which deletes the
        // session's records.
        let control = (!is_online).then(|| entry.control.try_lock());
        let mut summary = None;
        let mut is_tracked = false;
        let outbound = |state: &mut SessionState| {
            if !state.is_online() && !matches!(control, Some(Ok(_))) {
                return Vec::new();
            }

            summary = SessionSummary::of(state, generation);
            if let (Some(summary), Some(former)) = (&mut summary, &former)
                && former.generation == generation
            {
                let refer = |record: &mut _| self.refer(record, &mut summary.reference);
                if let Some(amended) = state.amend(&entry.client_id, former, refer) {
                    return vec![amended];
                }
            }

            state.forget_amendable();
            let mut record = state.outbound_record();
            if let Some(SessionSummary { reference, .. }) = &mut summary {
                self.refer(&mut record, reference);
                is_tracked = is_wide && record.is_amendable();
                if is_tracked {
                    state.track_moves(reference.excepted.clone());
                }
            }
            vec![encode::outbound_of(&entry.client_id, state, &record)]
        };

        let written = self
            .writer
            .write_with(&entry, epoch, is_wide, outbound)
            .await;
        drop(control);
        if let Err(error @ PublishError::Transient(_)) = &written {
            tracing::debug!(%error, "failed to checkpoint session offsets");
        }

        let (ticket, records) = written.ok().flatten().unzip();
        if is_tracked
            && let Some(summary) = &summary
            && let Some(record) = records.and_then(|mut records| records.pop())
            && let Some(value) = record
                .value
                .filter(|value| value.len() <= AMENDED_BYTES_MAX)
            && let Some(vector) = packed::reference(&record.key, &value)
        {
            let checkpoint = AmendableCheckpoint {
                value,
                vector,
                generation,
                subscriptions_version: summary.subscriptions_version,
            };
            entry.state.lock().keep_amendable(epoch, checkpoint);
        }

        SessionWrite {
            entry,
            summary,
            ticket,
        }
    }

    /// Makes `record` refer to the node's progress, unless the session lags in too many partitions.
    /// Adds the partitions in which the progress may be ahead of `record` to the exceptions.
    fn refer(&self, record: &mut OutboundRecord, reference: &mut ProgressReference) {
        let mut highest = self.highest.range(..);
        let is_passed = |(id, at): &&(_, Offset)| {
            // A session that follows every topic finds each partition without a search.
            let found = highest.next().filter(|(next, _)| *next == id).or_else(|| {
                highest = self.highest.range(*id..);
                highest.next().filter(|(next, _)| *next == id)
            });
            found.is_some_and(|(_, passed)| passed > at)
        };
        let excepted = &mut reference.excepted;
        excepted.extend(record.feeds.iter().filter(is_passed).map(|(id, _)| *id));
        excepted.sort_unstable();
        excepted.dedup();
        record.progress = (excepted.len() <= EXCEPTED_MAX).then(|| reference.clone());
    }

    /// Writes the dispatchers' offsets `passed` as this node's progress record to each partition of
    /// `__mqtt_sessions` that has a session referring to the record. Partitions in which a
    /// session's checkpoint has `failed` are skipped.
    async fn write_progress(
        &mut self,
        passed: Vec<(PartitionId, Offset)>,
        failed: &BTreeSet<PartitionIndex>,
    ) {
        let core = &self.core;
        let store = &self.sessions.store;
        let mut indexes = BTreeSet::new();
        for referrer in self.referrers.values() {
            if !failed.contains(&referrer.index) {
                let stored = referrer
                    .stored
                    .as_ref()
                    .map(|stored| stored.reference.generation);
                let generation = self.generations[place(referrer.index)];
                assert_eq!(
                    stored,
                    Some(generation),
                    "I-MQTT-13: every referrer is stored"
                );
                indexes.insert(referrer.index);
            }
        }

        let mut record = ProgressRecord {
            generation: 0,
            passed,
        };
        let writing = async {
            let mut tickets = Vec::new();
            for index in indexes {
                record.generation = self.generations[place(index)];
                let progress = KeyValue {
                    key: ProgressRecord::key(core.me()),
                    value: Some(record.encode()),
                };
                tickets.push(store.append_anywhere(index, vec![progress]).await.ok());
            }

            let mut is_complete = failed.is_empty();
            for ticket in tickets {
                let is_durable = match ticket {
                    Some(ticket) => ticket.await.is_ok(),
                    None => false,
                };
                self.metrics.progress_records.inc_by(is_durable.into());
                is_complete &= is_durable;
            }
            is_complete
        };

        if matches!(core.env.timeout(DURABLE_WAIT, writing).await, Ok(true)) {
            self.unwritten = 0;
            self.written_at = core.env.now();
        }
    }
}

fn place(index: PartitionIndex) -> usize {
    index.0.unsigned_abs() as usize
}

#[cfg(test)]
mod tests;
