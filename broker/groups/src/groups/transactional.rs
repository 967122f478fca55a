//! TxnOffsetCommit. Offsets that are committed in a transaction are pending until the transaction's
//! marker.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_core::{
    Caller, ErrorCode, Producer, TransactionRef,
    coordinator::{Batch, Term},
    rights::{GroupId, Permit, Resource, op},
    transaction::TransactionMarker,
};
use mainstem_env::BoxFuture;
use mainstem_log::VerificationGuard;
use mainstem_metadata::security::Operation;
use mainstem_record::{PartitionIndex, ProducerId};
use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, oneshot};

use super::{
    Groups,
    commits::answer_all,
    coordinator::Coordinator,
    group::Group,
    requests::{CommitRequest, CommitTopicAnswer},
    rights::take_denied,
};
use crate::Transactions;

/// A producer whose transaction includes the group's partition of the group log.
#[derive(Clone, Copy, Debug)]
pub(super) struct Committer {
    pub(super) producer: Producer,
    /// `None` in transaction version 2.
    pub(super) guard: Option<VerificationGuard>,
}

/// The names of the groups in which one producer has pending offsets. The lock is held from an
/// append until the record is applied, so that commits and markers are applied in log order.
type PendingGroups = Arc<tokio::sync::Mutex<BTreeSet<Arc<str>>>>;

/// The open transactions in each partition of the group log.
#[derive(Default)]
pub(super) struct OpenTransactions(Mutex<BTreeMap<(PartitionIndex, ProducerId), OpenTransaction>>);

struct OpenTransaction {
    term: Arc<Term>,
    groups: PendingGroups,
}

// === impl OpenTransactions ===

impl OpenTransactions {
    /// Acquires the producer's lock in the term's partition.
    async fn lock(
        &self,
        term: &Arc<Term>,
        producer: ProducerId,
    ) -> Result<OwnedMutexGuard<BTreeSet<Arc<str>>>, ErrorCode> {
        Ok(self.entry(term, producer)?.lock_owned().await)
    }

    fn entry(&self, term: &Arc<Term>, producer: ProducerId) -> Result<PendingGroups, ErrorCode> {
        let mut all = self.0.lock();
        // The term is checked under the lock, because the next term may have its own entry here.
        if term.is_over() {
            return Err(ErrorCode::NotCoordinator);
        }
        let new = || OpenTransaction {
            term: term.clone(),
            groups: PendingGroups::default(),
        };
        let open = all.entry((term.index, producer)).or_insert_with(new);
        if !Arc::ptr_eq(&open.term, term) {
            *open = new();
        }
        Ok(open.groups.clone())
    }

    /// Removes the producer's entry if there are no pending offsets, and no task holds or awaits
    /// the entry's lock.
    fn forget_if_idle(&self, term: &Term, producer: ProducerId) {
        let mut all = self.0.lock();
        let key = (term.index, producer);
        let is_idle = |open: &OpenTransaction| {
            Arc::strong_count(&open.groups) == 1
                && open.groups.try_lock().is_ok_and(|groups| groups.is_empty())
        };
        if all.get(&key).is_some_and(is_idle) {
            all.remove(&key);
        }
    }

    /// Installs the open transactions that replay found, before the term serves requests.
    pub(super) fn load(&self, term: &Arc<Term>, open: BTreeMap<ProducerId, BTreeSet<Arc<str>>>) {
        for (producer, names) in open {
            if let Ok(entry) = self.entry(term, producer)
                && let Ok(mut groups) = entry.try_lock()
            {
                *groups = names;
            }
        }
    }

    pub(super) fn unload(&self, term: &Arc<Term>) {
        self.0
            .lock()
            .retain(|_, open| !Arc::ptr_eq(&open.term, term));
    }
}

// === impl Transactions ===

impl Transactions {
    /// Commits offsets in a transaction. The offsets are durable when this method returns, and take
    /// effect when the transaction commits.
    pub async fn commit_offsets_in(
        &self,
        caller: &Caller,
        transaction: TransactionRef<'_>,
        mut request: CommitRequest,
    ) -> Vec<CommitTopicAnswer> {
        let groups = self.groups();
        let group = request.group.clone();
        let rights = groups.rights(caller);
        let may_write = rights.check(Operation::Write, Resource::TransactionalId(transaction.id));
        let permit = match may_write.and_then(|()| rights.group(op::Read, &group)) {
            Ok(permit) => permit,
            Err(error) => return answer_all(&request, error),
        };
        let mut answers = take_denied(rights, &mut request.topics);
        if !request.topics.is_empty() {
            answers.extend(match self.verify_committer(transaction, &group).await {
                Ok(committer) => groups.commit_in(caller, permit, committer, request).await,
                Err(error) => groups.coordinator.reject_all(&request, error),
            });
        }
        answers
    }

    async fn verify_committer(
        &self,
        transaction: TransactionRef<'_>,
        group: &str,
    ) -> Result<Committer, ErrorCode> {
        self.groups().coordinator.check_served(group)?;
        let id = self.offsets_partition(group)?;
        let partition = self
            .core()
            .partitions
            .writable_partition(id)
            .map_err(|_| ErrorCode::NotCoordinator)?;

        let producer = transaction.producer;
        let settled = self.settle(id, producer).await;
        settled.map_err(|_| ErrorCode::CoordinatorLoadInProgress)?;

        let guard = partition.verification_guard(producer.id, producer.epoch);
        if !guard.is_open() {
            let verified = self.verify(transaction, (id, guard)).await;
            // The client must retry without looking for another group coordinator.
            verified.map_err(|code| {
                if code.is_retriable() {
                    ErrorCode::CoordinatorLoadInProgress
                } else {
                    code
                }
            })?;
        }

        let guard = (!transaction.adds).then_some(guard);
        Ok(Committer { producer, guard })
    }
}

// === impl Groups ===

impl Groups {
    pub(super) async fn commit_in(
        &self,
        caller: &Caller,
        permit: Permit<op::Read, GroupId<'_>>,
        committer: Committer,
        request: CommitRequest,
    ) -> Vec<CommitTopicAnswer> {
        let coordinator = &self.coordinator;
        let group = match coordinator.group_for_commit(caller, permit, request.generation) {
            Ok(group) => group,
            Err(ErrorCode::GroupIdNotFound) => {
                return coordinator.reject_all(&request, ErrorCode::IllegalGeneration);
            }
            Err(error) => return coordinator.reject_all(&request, error),
        };

        let request = Arc::new(request);
        let (sender, receiver) = oneshot::channel();
        let task = coordinator.clone();
        let work = request.clone();
        // The commit runs in a separate task, so that an appended record is also applied.
        let run = async move {
            let answer = task.commit_in(&group, committer, &work).await;
            task.open.forget_if_idle(&group.term, committer.producer.id);
            task.drop_if_vacant(&group);
            let _ = sender.send(answer.unwrap_or_else(|error| task.reject_all(&work, error)));
        };
        let world = &coordinator.world;
        world.spawn("transactional offset commit", Box::pin(run));

        receiver
            .await
            .unwrap_or_else(|_| answer_all(&request, ErrorCode::CoordinatorNotAvailable))
    }

    /// Acquires the producer's lock in a partition of the group log, and appends the marker. The
    /// returned future completes when the marker is durable and the pending offsets are committed
    /// or dropped.
    pub(crate) async fn end_transaction(
        &self,
        index: PartitionIndex,
        marker: TransactionMarker,
    ) -> Result<BoxFuture<'static, Result<(), ErrorCode>>, ErrorCode> {
        let task = self.coordinator.clone();
        let producer = marker.producer.id;
        task.runtime.check_open()?;
        let term = task.runtime.terms.serving(index)?;
        let mut names = task.open.lock(&term, producer).await?;

        let (sender, receiver) = oneshot::channel();
        let run = async move {
            let appended = task.runtime.append(&term, Batch::Marker(marker)).await;
            if appended.is_ok() {
                for name in std::mem::take(&mut *names) {
                    task.end_in_group(&term, &name, marker);
                }
            }
            drop(names);
            task.open.forget_if_idle(&term, producer);
            let _ = sender.send(appended.map(drop));
        };
        let world = &self.coordinator.world;
        world.spawn("offsets marker", Box::pin(run));

        Ok(Box::pin(async move {
            receiver.await.unwrap_or(Err(ErrorCode::NotCoordinator))
        }))
    }
}

// === impl Coordinator ===

impl Coordinator {
    async fn commit_in(
        self: &Arc<Self>,
        group: &Arc<Group>,
        committer: Committer,
        request: &CommitRequest,
    ) -> Result<Vec<CommitTopicAnswer>, ErrorCode> {
        let producer = committer.producer.id;
        let mut names = self.open.lock(&group.term, producer).await?;
        let _shared = group.order.read().await;

        self.act(group, |data, _| {
            data.check_has_commits()?;
            let member = &request.member_id;
            let instance = request.instance_id.as_deref();
            match data.live_consumer() {
                Some(consumer) => consumer.check_commit(&*self.world.catalog(), request, true)?,
                None => {
                    data.machine
                        .check_transactional_commit(request.generation, member, instance)?
                }
            }

            // The offsets are unstable from the moment of the check. A member that takes the
            // partitions over during the append must not read the previous offsets.
            let places = request.topics.iter().map(|topic| {
                let indexes = topic.partitions.iter().map(|partition| partition.index);
                (topic.name.clone(), indexes.collect())
            });
            data.offsets.begin_write(producer, places.collect());
            Ok::<(), ErrorCode>(())
        })?;

        let answers = self.store_commit(group, request, Some(committer)).await;
        if group.data.lock().offsets.end_write(producer) {
            names.insert(group.name.clone());
        }
        Ok(answers)
    }

    fn end_in_group(&self, term: &Arc<Term>, name: &str, marker: TransactionMarker) {
        // If the term has ended, the next term reads the marker from the log.
        if let Ok(Some(group)) = self.group_unchecked(name)
            && Arc::ptr_eq(&group.term, term)
        {
            let mut data = group.data.lock();
            let count = data
                .offsets
                .end_transaction(marker.producer.id, marker.commit);
            drop(data);
            self.metrics.commits.inc_by(count);
            self.drop_if_vacant(&group);
        }
    }
}
