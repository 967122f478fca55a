//! Writing a group's own records: one write at a time, each one batch.
//!
//! A classic group is one record, which its machine asks to store. A consumer group is written as the
//! difference between its state and the stored one. If that fails, the group returns to the stored
//! state, and every response that waited for a newer one becomes an error.

use std::sync::Arc;

use mainstem_broker_core::{
    ErrorCode,
    coordinator::{KeyValue, wire::FormatError},
};
use tokio::sync::oneshot;

use super::{
    consumer::{ConsumerGroup, State, records},
    coordinator::{Coordinator, coordinator_error},
    group::{Group, GroupData},
    machine::{Clocks, Snapshot, StoreId},
    store,
};

/// The most bytes of records in one change of a consumer group.
const CHANGE_BYTES_MAX: usize = 8 << 20;

type Waiter = oneshot::Sender<Result<(), ErrorCode>>;

/// Completes when what a request has seen of a group is durable; `None` if it is already.
pub(super) type Ticket = Option<oneshot::Receiver<Result<(), ErrorCode>>>;

/// What of a group is in the log, and what is on its way there.
#[derive(Default)]
pub(super) struct Journal {
    /// The consumer group in the log.
    stored: Option<Arc<State>>,
    /// The same after the write in flight.
    sent: Option<Arc<State>>,
    /// The classic machine's stores since the last write. The snapshot includes them all.
    stores: Vec<StoreId>,
    snapshot: Option<Snapshot>,
    /// Whether members have moved between the two machines since the last write.
    has_migrated: bool,
    /// Who waits for the write in flight, if that changes the consumer group.
    in_flight: Option<Vec<Waiter>>,
    /// Who waits for the next write.
    queued: Vec<Waiter>,
    /// Whether a task writes, and will look again.
    is_writing: bool,
}

/// One write.
struct Write {
    stores: Vec<StoreId>,
    snapshot: Option<Snapshot>,
    before: Option<Arc<State>>,
    after: Option<Arc<State>>,
    has_migrated: bool,
}

// === impl Journal ===

impl Journal {
    pub(super) fn new(stored: Option<Arc<State>>) -> Self {
        Self {
            sent: stored.clone(),
            stored,
            ..Self::default()
        }
    }

    pub(super) fn store(&mut self, id: StoreId, snapshot: Snapshot) {
        self.stores.push(id);
        self.snapshot = Some(snapshot);
    }

    /// Records a migration of members; `snapshot` is the classic group that results, if one does.
    pub(super) fn migrate(&mut self, snapshot: Option<Snapshot>) {
        self.has_migrated = true;
        self.snapshot = snapshot;
    }

    /// Whether the log has, or is about to have, records of a consumer group.
    pub(super) fn has_consumer_group(&self) -> bool {
        self.stored.is_some() || self.sent.is_some()
    }

    /// The tombstones that delete the stored consumer group.
    pub(super) fn tombstones(&self, group: &str) -> Result<Vec<KeyValue>, FormatError> {
        records::changes(group, self.stored.as_deref(), None)
    }
}

// === impl Write ===

impl Write {
    fn records(&self, group: &str) -> Result<Vec<KeyValue>, FormatError> {
        let mut records = records::changes(group, self.before.as_deref(), self.after.as_deref())?;
        let bytes = size_bytes(&records);
        if bytes > CHANGE_BYTES_MAX {
            return Err(FormatError::TooLong { bytes });
        }
        let key = store::group_key(group)?;
        match (&self.after, &self.snapshot) {
            (Some(_), _) if self.before.is_none() => {
                records.insert(0, KeyValue { key, value: None });
            }
            (None, Some(snapshot)) => {
                let value = Some(store::group_value(snapshot)?);
                records.push(KeyValue { key, value });
            }
            _ => {}
        }
        Ok(records)
    }
}

// === impl GroupData ===

impl GroupData {
    fn consumer_state(&self) -> Option<&Arc<State>> {
        self.consumer.as_ref().map(|group| group.state())
    }

    /// Whether the consumer group differs from what has been handed to the log.
    pub(super) fn has_changes(&self) -> bool {
        let sent = self.journal.sent.as_ref();
        self.journal.has_migrated || self.consumer_state().map(Arc::as_ptr) != sent.map(Arc::as_ptr)
    }

    fn has_work(&self) -> bool {
        self.has_changes() || !self.journal.stores.is_empty()
    }

    /// Returns whether the caller must start [`Coordinator::write`].
    pub(super) fn needs_writer(&mut self) -> bool {
        self.has_work() && !std::mem::replace(&mut self.journal.is_writing, true)
    }

    /// A ticket for the consumer group as it is.
    pub(super) fn ticket(&mut self) -> Ticket {
        let waiters = match self.has_changes() {
            true => &mut self.journal.queued,
            false => self.journal.in_flight.as_mut()?,
        };
        let (sender, receiver) = oneshot::channel();
        waiters.push(sender);
        Some(receiver)
    }

    /// `None` ends the writing task.
    fn begin_write(&mut self) -> Option<Write> {
        let (has_work, has_changes) = (self.has_work(), self.has_changes());
        let after = self.consumer_state().cloned();
        let journal = &mut self.journal;
        let waiters = std::mem::take(&mut journal.queued);
        if has_changes {
            journal.in_flight = Some(waiters);
        } else {
            // The group was created and converted back before anything was written.
            answer(waiters, Ok(()));
        }
        journal.is_writing = has_work;
        journal.sent.clone_from(&after);
        has_work.then(|| Write {
            stores: std::mem::take(&mut journal.stores),
            snapshot: journal.snapshot.take(),
            before: journal.stored.clone(),
            after,
            has_migrated: std::mem::take(&mut journal.has_migrated),
        })
    }
}

// === impl Coordinator ===

impl Coordinator {
    /// Writes what a group has to store until nothing is left.
    pub(super) async fn write(self: Arc<Self>, group: Arc<Group>) {
        loop {
            let _shared = group.order.read().await;
            let (write, is_dead) = {
                let mut data = group.data.lock();
                (data.begin_write(), data.is_dead())
            };
            let Some(write) = write else { break };
            let result = match is_dead {
                true => Err(ErrorCode::CoordinatorNotAvailable),
                false => self.append_write(&group, &write).await,
            };
            self.act(&group, |data, now| {
                for id in &write.stores {
                    data.machine.stored(now, *id, result);
                }
                let Some(mut waiters) = data.journal.in_flight.take() else {
                    return;
                };
                if result.is_ok() {
                    if let (Some(consumer), Some(state)) = (&mut data.consumer, &write.after) {
                        consumer.stored(state);
                    }
                    data.journal.stored = write.after;
                } else {
                    waiters.append(&mut data.journal.queued);
                    self.revert(&group, data, now, write.has_migrated);
                }
                answer(waiters, result);
            });
        }
        self.drop_if_vacant(&group);
    }

    async fn append_write(&self, group: &Group, write: &Write) -> Result<(), ErrorCode> {
        let records = write.records(&group.name).map_err(|error| {
            tracing::error!(group = %group.name, %error, "failed to encode group metadata");
            ErrorCode::UnknownServerError
        })?;
        if records.is_empty() {
            return Ok(());
        }
        match self.append(group, records).await {
            Ok(_) => Ok(()),
            Err(ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge) => {
                Err(ErrorCode::UnknownServerError)
            }
            Err(error) => Err(coordinator_error(error)),
        }
    }

    /// Returns to the stored state. After a migration only the log has that, so it is loaded again.
    fn revert(&self, group: &Group, data: &mut GroupData, now: Clocks, had_migrated: bool) {
        if std::mem::take(&mut data.journal.has_migrated) || had_migrated {
            self.runtime.terms.doubt(&group.term);
        }
        if data.is_dead() {
            // Its deletion overtook this write, and has removed the stored state.
            data.journal.stored = None;
        }
        data.journal.sent.clone_from(&data.journal.stored);
        let Some(stored) = data.journal.stored.clone() else {
            data.consumer = None;
            return;
        };
        let context = self.context_of(&group.name, now, stored.is_share);
        if let Some(consumer) = &mut data.consumer {
            consumer.revert(&context, stored);
        } else {
            data.consumer = Some(Box::new(ConsumerGroup::restore(&context, stored)));
            let error = ErrorCode::CoordinatorNotAvailable;
            data.machine.replace(now, None, error);
        }
    }
}

fn size_bytes(records: &[KeyValue]) -> usize {
    let bytes = |it: &KeyValue| it.key.len() + it.value.as_ref().map_or(0, |value| value.len());
    records.iter().map(bytes).sum()
}

/// Whether a whole consumer group can be written at once.
pub(super) fn fits_consumer(group: &str, state: &State) -> bool {
    records::changes(group, None, Some(state)).is_ok_and(|it| size_bytes(&it) <= CHANGE_BYTES_MAX)
}

/// Whether the classic group that results from a conversion can be written.
pub(super) fn fits_classic(snapshot: &Snapshot) -> bool {
    store::group_value(snapshot).is_ok_and(|value| value.len() <= CHANGE_BYTES_MAX)
}

/// Waits for a ticket. Fails if the response that it covers must not be sent.
pub(super) async fn durable(group: &Group, ticket: Ticket) -> Result<(), ErrorCode> {
    match ticket {
        Some(written) => written.await.unwrap_or(Err(ErrorCode::NotCoordinator)),
        // The group may have been reverted, or the log may hold a newer state.
        None if group.term.is_over() => Err(ErrorCode::NotCoordinator),
        None => Ok(()),
    }
}

fn answer(waiters: Vec<Waiter>, result: Result<(), ErrorCode>) {
    for waiter in waiters {
        let _ = waiter.send(result);
    }
}
