//! The group coordinator holds all groups of this node. The state machines of the groups do no I/O,
//! so the coordinator carries out their output: answers, writes and timers.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use dashmap::{DashMap, Entry};
use mainstem_broker_core::{
    Caller, ErrorCode,
    coordinator::{Batch, KeyValue, Runtime, Term, Timers, wire::FormatError},
    rights::{GroupId, Permit, op},
};
use mainstem_config::GroupConfig;
use mainstem_record::{Offset, PartitionIndex};
use tokio::sync::Notify;

use super::{
    OFFSETS_TOPIC,
    consumer::ConsumerGroup,
    group::{Group, GroupData},
    journal::{Journal, Ticket},
    machine::{Clocks, Effect, Machine, Outbox, Settings},
    metrics::{GROUP_LIMIT, Metrics},
    offsets::OffsetTable,
    replay::StoredGroup,
    store,
    transactional::OpenTransactions,
    world::{StartOffsets, World},
};

/// The longest group id that the records can hold: strings have 16-bit lengths.
const GROUP_ID_BYTES_MAX: usize = i16::MAX as usize;

/// The most records in one batch of the group log: some 500 KiB of commits.
pub(super) const BATCH_RECORDS_MAX: usize = 4096;

/// All groups of this node.
pub(crate) struct Coordinator {
    pub(super) world: Arc<dyn World>,
    /// The access to the start offsets of share groups. Set while the broker starts.
    pub(super) starts: OnceLock<Arc<dyn StartOffsets>>,
    pub(super) config: GroupConfig,
    pub(super) metrics: Metrics,
    pub(super) timers: Timers<Arc<Group>>,
    pub(super) runtime: Runtime,
    pub(super) open: OpenTransactions,
    pub(super) settings: Settings,
    /// Notified when the node reaches its limit of groups, or rejects a group at that limit.
    pub(super) reached_limit: Notify,
    groups: DashMap<Arc<str>, Arc<Group>>,
}

/// Rejects a group id that the records cannot hold, before any state is created for the id.
pub(super) fn check_group_id_length(group: &str) -> Result<(), ErrorCode> {
    if group.len() > GROUP_ID_BYTES_MAX {
        return Err(ErrorCode::InvalidGroupId);
    }
    Ok(())
}

// === impl Coordinator ===

impl Coordinator {
    pub(crate) fn new(world: Arc<dyn World>, config: GroupConfig, metrics: Metrics) -> Self {
        let settings = Settings {
            initial_rebalance_delay: Duration::from_millis(config.initial_rebalance_delay_ms),
            session_timeout_ms_min: config.session_timeout_ms_min,
            session_timeout_ms_max: config.session_timeout_ms_max,
            size_max: config.size_max,
        };
        Self {
            runtime: Runtime::new(OFFSETS_TOPIC, world.clone()),
            world,
            starts: OnceLock::new(),
            config,
            metrics,
            timers: Timers::default(),
            open: OpenTransactions::default(),
            settings,
            reached_limit: Notify::new(),
            groups: DashMap::new(),
        }
    }

    /// Restores a group that was replayed from the log.
    pub(super) fn restore(self: &Arc<Self>, term: &Arc<Term>, name: &str, stored: StoredGroup) {
        let mut offsets = stored.offsets;
        offsets.bind(|topic| self.world.topic(topic).map(|view| view.id));
        let consumer = stored.consumer.exists().then(|| Arc::new(stored.consumer));
        let machine = match stored.classic {
            Some(snapshot) if consumer.is_none() => {
                Machine::restore(self.settings, self.now(), snapshot)
            }
            None if offsets.is_empty() && consumer.is_none() => return,
            _ => Machine::new(self.settings, -1),
        };

        let mut group = Group::new(name, term.clone(), machine, offsets);
        if let Some(state) = consumer {
            let data = group.data.get_mut();
            let context = self.context_of(name, self.now(), state.is_share);
            data.member_seen_ms = stored.consumer_changed_ms;
            data.journal = Journal::new(Some(state.clone()));
            data.consumer = Some(Box::new(ConsumerGroup::restore(&context, state)));
        }

        let group = Arc::new(group);
        {
            let place = self.groups.entry(group.name.clone());
            // The term is checked under the entry's lock, because the next term may have inserted
            // its own group already.
            if term.is_over() {
                return;
            }
            place.insert(group.clone());
        }

        // An empty action schedules the session timeouts of the members.
        self.act(&group, |_, _| ());
    }

    pub(crate) fn count(&self) -> usize {
        self.groups.len()
    }

    pub(super) fn is_at_limit(&self) -> bool {
        self.count() >= self.config.groups_max
    }

    pub(crate) fn now(&self) -> Clocks {
        Clocks {
            mono: self.world.env().now(),
            wall_ms: self.world.env().wall_ms(),
        }
    }

    /// Fails if this node does not coordinate the group, or has not loaded the stored state. Such a
    /// group must not look like a group without members and offsets.
    pub(super) fn check_served(&self, group: &str) -> Result<(), ErrorCode> {
        self.runtime.serving(group).map(drop)
    }

    /// Checks that this node serves the group and that the id is valid. Only commits may have an
    /// empty id.
    pub(super) fn check_request(&self, group: &str) -> Result<(), ErrorCode> {
        self.check_served(group)?;
        if group.is_empty() {
            return Err(ErrorCode::InvalidGroupId);
        }
        check_group_id_length(group)
    }

    /// Looks up a group for a client, which must hold a permit.
    pub(super) fn group<O>(
        &self,
        permit: Permit<O, GroupId<'_>>,
    ) -> Result<Option<Arc<Group>>, ErrorCode> {
        self.group_unchecked(permit.get().0)
    }

    /// As [`Coordinator::group`], after the checks of a request whose group id may be empty.
    pub(super) fn served_group<O>(
        &self,
        permit: Permit<O, GroupId<'_>>,
    ) -> Result<Option<Arc<Group>>, ErrorCode> {
        self.check_served(permit.get().0)?;
        check_group_id_length(permit.get().0)?;
        self.group(permit)
    }

    /// Looks up a group without checking rights. Returns `None` if the group does not exist, and
    /// fails if this node cannot know.
    pub(super) fn group_unchecked(&self, name: &str) -> Result<Option<Arc<Group>>, ErrorCode> {
        let term = self.runtime.serving(name)?;
        let found = self
            .groups
            .get(name)
            .map(|group| group.clone())
            .filter(|group| Arc::ptr_eq(&group.term, &term));
        match found {
            // The group may have been removed when the term ended.
            None if term.is_over() => Err(ErrorCode::NotCoordinator),
            found => Ok(found),
        }
    }

    pub(super) fn group_or_new(
        &self,
        caller: &Caller,
        permit: Permit<op::Read, GroupId<'_>>,
    ) -> Result<Arc<Group>, ErrorCode> {
        let name = permit.get().0;
        if let Some(group) = self.group(permit)? {
            return Ok(group);
        }

        if self.is_at_limit() {
            self.reached_limit.notify_one();
            self.metrics.rejected.inc();
            tracing::warn!(
                client_id = %caller.client_id,
                reason = GROUP_LIMIT,
                group = name,
                limit = self.config.groups_max,
                "rejected a new consumer group"
            );
            return Err(ErrorCode::CoordinatorNotAvailable);
        }

        let term = self.runtime.serving(name)?;
        let machine = Machine::new(self.settings, self.now().wall_ms);
        let new = Arc::new(Group::new(
            name,
            term.clone(),
            machine,
            OffsetTable::default(),
        ));
        let group = match self.groups.entry(new.name.clone()) {
            Entry::Occupied(entry) if Arc::ptr_eq(&entry.get().term, &term) => entry.get().clone(),
            // The entry belongs to the next term.
            Entry::Occupied(_) if term.is_over() => return Err(ErrorCode::NotCoordinator),
            Entry::Occupied(mut entry) => {
                entry.insert(new.clone());
                new
            }
            Entry::Vacant(entry) => {
                entry.insert(new.clone());
                new
            }
        };

        if term.is_over() {
            // The task that ended the term may have removed the term's groups before this
            // insertion.
            self.forget(&group);
            return Err(ErrorCode::NotCoordinator);
        }

        if self.is_at_limit() {
            self.reached_limit.notify_one();
        }
        Ok(group)
    }

    /// Returns all groups, ordered by name. No lock is held afterwards.
    pub(super) fn all(&self) -> Vec<Arc<Group>> {
        let mut all: Vec<_> = self
            .groups
            .iter()
            .map(|entry| entry.value().clone())
            .collect();
        all.sort_unstable_by(|one, other| one.name.cmp(&other.name));
        all
    }

    /// Removes a dead group, unless a new group has already taken the name.
    pub(super) fn forget(&self, group: &Arc<Group>) {
        self.groups
            .remove_if(&group.name, |_, known| Arc::ptr_eq(known, group));
    }

    /// Runs `action` under the group's lock, and then carries out the output of the state machine.
    pub(super) fn act<T>(
        self: &Arc<Self>,
        group: &Arc<Group>,
        action: impl FnOnce(&mut GroupData, Clocks) -> T,
    ) -> T {
        self.act_on(group, &mut group.data.lock(), action)
    }

    /// As [`Coordinator::act`], for an answer that must wait until the consumer group is durable.
    pub(super) fn act_durably<T>(
        self: &Arc<Self>,
        group: &Arc<Group>,
        action: impl FnOnce(&mut GroupData, Clocks) -> T,
    ) -> (T, Ticket) {
        let mut data = group.data.lock();
        (self.act_on(group, &mut data, action), data.ticket())
    }

    fn act_on<T>(
        self: &Arc<Self>,
        group: &Arc<Group>,
        data: &mut GroupData,
        action: impl FnOnce(&mut GroupData, Clocks) -> T,
    ) -> T {
        // The clock is read under the lock, so that time never goes back for one group.
        let now = self.now();
        if data.has_members() {
            data.member_seen_ms = Some(now.wall_ms);
        }
        let result = action(data, now);
        if let Some(consumer) = &mut data.consumer {
            let out = consumer.take_output();
            self.carry_out(group, data, out);
            if data.has_changes() {
                self.downgrade_if_due(group, data, now);
            }
        }
        let out = data.machine.take_output();
        self.carry_out(group, data, out);
        if data.needs_writer() {
            let writer = self.clone().write(group.clone());
            self.world.spawn("group store", Box::pin(writer));
        }
        result
    }

    /// Handles a group's expired deadlines. Called by the timers.
    pub(super) fn tick(self: &Arc<Self>, group: &Arc<Group>, due: Duration) {
        if group.term.is_over() {
            return;
        }
        let next = self.act(group, |data, now| {
            if data.scheduled != Some(due) {
                // An earlier timer entry replaced this one and has already run.
                return None;
            }
            data.scheduled = None;
            data.machine.tick(now);
            let next = data.consumer.as_mut().and_then(|consumer| {
                consumer.tick(&self.context(&group.name, now));
                consumer.next_deadline()
            });
            next.into_iter().chain(data.machine.next_deadline()).min()
        });
        if let Some(next) = next {
            self.schedule(group, &mut group.data.lock(), next);
        }
        self.drop_if_vacant(group);
    }

    fn schedule(&self, group: &Arc<Group>, data: &mut GroupData, at: Duration) {
        if data.scheduled.is_none_or(|scheduled| at < scheduled) {
            data.scheduled = Some(at);
            self.timers.add(at, group.name.clone(), group.clone());
        }
    }

    fn carry_out(&self, group: &Arc<Group>, data: &mut GroupData, out: Outbox) {
        if out.rebalances > 0 {
            self.metrics.rebalances.inc_by(out.rebalances);
            tracing::debug!(group = %group.name, "rebalance started");
        }

        for expired in out.expired {
            self.metrics.members_expired.inc();
            tracing::info!(
                client_id = %expired.client_id,
                reason = expired.reason,
                group = %group.name,
                member = %expired.member_id,
                "removed group member that timed out"
            );
        }

        for effect in out.effects {
            match effect {
                Effect::Join(token, answer) => data.answer_join(token, answer),
                Effect::Sync(token, answer) => data.answer_sync(token, answer),
                Effect::Store(id, snapshot) => data.journal.store(id, snapshot),
            }
        }

        if let Some(wake) = out.wake {
            self.schedule(group, data, wake);
        }
    }

    /// Appends in the group's term, as [`Runtime::append`].
    pub(super) async fn append(
        &self,
        group: &Group,
        records: Vec<KeyValue>,
    ) -> Result<Offset, ErrorCode> {
        self.append_batch(group, Batch::Plain(records)).await
    }

    pub(super) async fn append_batch(
        &self,
        group: &Group,
        batch: Batch,
    ) -> Result<Offset, ErrorCode> {
        let result = self.runtime.append(&group.term, batch).await;
        if let Err(error) = result
            && !is_producer_error(error)
        {
            self.metrics.store_failures.inc();
            let group = &group.name;
            let name = error.name();
            if error == ErrorCode::NotLeaderOrFollower {
                tracing::debug!(%group, "group record not written: the coordinator has moved");
            } else {
                tracing::warn!(%group, error = name, "failed to write group record");
            }
        }
        result
    }

    /// Writes tombstones for the commits at `places`, and removes the commits from memory. With
    /// `and_group`, also writes tombstones for the group's own records. The caller holds the
    /// group's `order` lock for writing.
    pub(super) async fn write_tombstones(
        &self,
        group: &Arc<Group>,
        places: Vec<(String, PartitionIndex)>,
        and_group: bool,
    ) -> Result<(), ErrorCode> {
        let unreadable = |error: FormatError| {
            tracing::error!(group = %group.name, %error, "failed to encode tombstone");
            ErrorCode::UnknownServerError
        };

        for chunk in places.chunks(BATCH_RECORDS_MAX) {
            let mut records = Vec::with_capacity(chunk.len());
            for (topic, partition) in chunk {
                let key = store::offset_key(&group.name, topic, *partition).map_err(unreadable)?;
                records.push(KeyValue { key, value: None });
            }
            self.append(group, records)
                .await
                .map_err(coordinator_error)?;

            let mut data = group.data.lock();
            for (topic, partition) in chunk {
                data.offsets.remove(topic, *partition);
            }
        }

        if and_group {
            let key = store::group_key(&group.name).map_err(unreadable)?;
            let encoded = group.data.lock().journal.tombstones(&group.name);
            let mut tombstones = encoded.map_err(unreadable)?;
            tombstones.push(KeyValue { key, value: None });
            self.append(group, tombstones)
                .await
                .map_err(coordinator_error)?;
        }
        Ok(())
    }

    /// Removes a vacant group, such as one that a failed or incomplete join has left behind.
    pub(super) fn drop_if_vacant(&self, group: &Arc<Group>) {
        // A task that holds the `order` lock is about to add state to the group.
        let Ok(_alone) = group.order.try_write() else {
            return;
        };
        let mut data = group.data.lock();
        if data.is_vacant() && data.kill() {
            self.forget(group);
        }
    }

    pub(crate) fn close(self: &Arc<Self>) {
        self.runtime.close();
        for group in self.all() {
            self.act(&group, |data, _| {
                data.machine.abandon(ErrorCode::NotCoordinator);
            });
        }
    }
}

/// Whether the log has rejected a transactional commit for the state of its producer.
fn is_producer_error(error: ErrorCode) -> bool {
    matches!(
        error,
        ErrorCode::InvalidProducerEpoch | ErrorCode::InvalidTxnState
    )
}

/// Maps the error of an append to the error for a group's client. Unless the request is at fault,
/// the client looks up the coordinator and retries.
pub(super) fn coordinator_error(error: ErrorCode) -> ErrorCode {
    match error {
        ErrorCode::NotLeaderOrFollower | ErrorCode::KafkaStorageError => ErrorCode::NotCoordinator,
        ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge => {
            ErrorCode::InvalidCommitOffsetSize
        }
        error if is_producer_error(error) => error,
        _ => ErrorCode::CoordinatorNotAvailable,
    }
}
