//! The writer of a group's own records. One write is in flight at a time, and each write is one
//! batch.
//!
//! A classic group is one record, which the group's machine asks to store. A consumer group is
//! written as the difference between the current state and the stored state. If that write fails,
//! the group reverts to the stored state, and every response that waited for a newer state becomes
//! an error.

use std::sync::Arc;

use mainstem_broker_core::{
    ErrorCode,
    coordinator::{KeyValue, wire::FormatError},
};
use tokio::sync::oneshot;

use super::{
    consumer::{ConsumerGroup, ConsumerGroupState, records},
    coordinator::{Coordinator, coordinator_error},
    group::{Group, GroupData},
    machine::{Clocks, Snapshot, StoreId},
    store,
};

/// The most bytes of records in one change of a consumer group.
const CHANGE_BYTES_MAX: usize = 8 << 20;

type Waiter = oneshot::Sender<Result<(), ErrorCode>>;

/// Completes when the group state that a request has seen is durable. `None` if that state is
/// durable already.
pub(super) type Ticket = Option<oneshot::Receiver<Result<(), ErrorCode>>>;

/// The stored state of a group, and the writes that are in flight or queued.
#[derive(Default)]
pub(super) struct Journal {
    /// The state of the consumer group in the log.
    stored: Option<Arc<ConsumerGroupState>>,
    /// The state that the log will have after the write in flight.
    sent: Option<Arc<ConsumerGroupState>>,
    /// The classic machine's stores since the last write. `snapshot` includes all of these stores.
    stores: Vec<StoreId>,
    snapshot: Option<Snapshot>,
    /// Whether members have moved between the two machines since the last write.
    has_migrated: bool,
    /// The waiters for the write in flight. `None` unless that write changes the consumer group.
    in_flight: Option<Vec<Waiter>>,
    /// The waiters for the next write.
    queued: Vec<Waiter>,
    /// Whether a writer task is running. That task checks for more work before it ends.
    is_writing: bool,
}

/// The content of one write to the log.
struct GroupWrite {
    stores: Vec<StoreId>,
    snapshot: Option<Snapshot>,
    before: Option<Arc<ConsumerGroupState>>,
    after: Option<Arc<ConsumerGroupState>>,
    has_migrated: bool,
}

// === impl Journal ===

impl Journal {
    pub(super) fn new(stored: Option<Arc<ConsumerGroupState>>) -> Self {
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

    /// Records a migration of members. `snapshot` is the resulting classic group, or `None` after
    /// an upgrade.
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

// === impl GroupWrite ===

impl GroupWrite {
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
    fn consumer_state(&self) -> Option<&Arc<ConsumerGroupState>> {
        self.consumer.as_ref().map(|group| group.state())
    }

    /// Whether the consumer group differs from the state that was last handed to the log.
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

    /// Returns a ticket for the current state of the consumer group.
    pub(super) fn ticket(&mut self) -> Ticket {
        let waiters = if self.has_changes() {
            &mut self.journal.queued
        } else {
            self.journal.in_flight.as_mut()?
        };
        let (sender, receiver) = oneshot::channel();
        waiters.push(sender);
        Some(receiver)
    }

    /// Takes the next write. `None` ends the writer task.
    fn begin_write(&mut self) -> Option<GroupWrite> {
        let has_work = self.has_work();
        let has_changes = self.has_changes();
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
        has_work.then(|| GroupWrite {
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
    /// Writes a group's pending changes until none is left.
    pub(super) async fn write(self: Arc<Self>, group: Arc<Group>) {
        loop {
            let _shared = group.order.read().await;
            let (write, is_dead) = {
                let mut data = group.data.lock();
                (data.begin_write(), data.is_dead())
            };
            let Some(write) = write else { break };

            let result = if is_dead {
                Err(ErrorCode::CoordinatorNotAvailable)
            } else {
                self.append_write(&group, &write).await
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

    async fn append_write(&self, group: &Group, write: &GroupWrite) -> Result<(), ErrorCode> {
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

    /// Reverts to the stored state. After a migration only the log has that state, so the term is
    /// ended and the partition is reloaded.
    fn revert(&self, group: &Group, data: &mut GroupData, now: Clocks, had_migrated: bool) {
        if std::mem::take(&mut data.journal.has_migrated) || had_migrated {
            self.runtime.terms.doubt(&group.term);
        }
        if data.is_dead() {
            // The group's deletion overtook this write, and has removed the stored state.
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
    let bytes =
        |record: &KeyValue| record.key.len() + record.value.as_ref().map_or(0, |value| value.len());
    records.iter().map(bytes).sum()
}

/// Whether a whole consumer group can be written at once.
pub(super) fn fits_consumer(group: &str, state: &ConsumerGroupState) -> bool {
    records::changes(group, None, Some(state))
        .is_ok_and(|records| size_bytes(&records) <= CHANGE_BYTES_MAX)
}

/// Whether the classic group that results from a conversion can be written.
pub(super) fn fits_classic(snapshot: &Snapshot) -> bool {
    store::group_value(snapshot).is_ok_and(|value| value.len() <= CHANGE_BYTES_MAX)
}

/// Waits for a ticket. Fails if the response that the ticket covers must not be sent.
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
