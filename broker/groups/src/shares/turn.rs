//! One request of a member. The request applies acknowledgements, acquires records, and waits until
//! both are confirmed by a write.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_broker_core::{
    ErrorCode, FetchPartition, Isolation, TopicRef,
    rights::op,
    share::{Ledger, MemberId, Settlement},
    topics::configs::share::ShareSettings,
};
use mainstem_record::{LeaderEpoch, PartitionId};

use super::{
    Acknowledgement, ShareCall, ShareOutcome, ShareRequest, ShareResponse,
    acknowledge::{Acknowledger, check_form},
    group::Group,
    partition::SharePartition,
    planted,
    select::Selection,
    state::PATIENCE,
};

/// A request that is being served. If the value is dropped before [`ShareExchange::confirm`] ends,
/// the acquired records become available again, and the delivery does not count.
pub(super) struct ShareExchange<'a> {
    pub(super) call: ShareCall<'a>,
    pub(super) group: Arc<Group>,
    pub(super) member: MemberId,
    pub(super) settings: ShareSettings,
    /// The version of the metadata that `settings` are from, or an earlier one.
    pub(super) image_version: u64,
    /// Whether the request has waited for records. The write of the acknowledgements is then too
    /// old to prove that this node still owns the state.
    pub(super) has_waited: bool,
    pub(super) outcomes: BTreeMap<PartitionId, ShareOutcome>,
    /// The version that holds the acknowledgements of each partition.
    pub(super) acknowledged: BTreeMap<PartitionId, (Arc<SharePartition>, u64)>,
    pub(super) selections: Vec<(Arc<SharePartition>, Selection)>,
}

/// Settles the records that a request has acquired and not sent. The member may have other
/// requests, on other connections, whose records are not touched.
fn settle_unsent(ledger: &mut Ledger, selection: &Selection, settlement: Settlement) {
    let is_unsent = |holder: MemberId, deadline: Duration| {
        holder == selection.member && deadline == Duration::MAX
    };
    for (acquired, _) in &selection.taken.acquired {
        for offsets in ledger.locks(selection.id, acquired, is_unsent) {
            ledger.settle_range(selection.id, &offsets, settlement);
        }
    }
}

fn undo(partition: &SharePartition, selection: &Selection) {
    partition.with_ledger(|ledger| settle_unsent(ledger, selection, Settlement::Undelivered));
    partition.wake.notify_one();
}

// === impl ShareExchange ===

impl ShareExchange<'_> {
    /// Looks up a partition. Fails unless the caller may read the topic and this node leads the
    /// partition.
    pub(super) fn source(&self, id: PartitionId) -> Result<FetchPartition, ErrorCode> {
        let core = &self.group.core;
        let rights = core.rights(self.call.caller);
        let topic = rights.topic(op::Read, TopicRef::Id(id.topic))?;
        let isolation = if self.settings.is_read_committed {
            Isolation::ReadCommitted
        } else {
            Isolation::ReadUncommitted
        };
        if core.node.is_gateway() {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        core.fetch_path
            .fetch_partition(topic, id.index, LeaderEpoch::NONE, isolation)
    }

    /// Applies the acknowledgements of a request, and requests a write of the state.
    pub(super) fn acknowledge(&mut self, request: &ShareRequest) {
        for (id, all) in &request.partitions {
            let applied = if all.is_empty() {
                Ok(())
            } else {
                self.acknowledge_in(*id, all, request.is_renewal)
            };
            self.outcomes.entry(*id).or_default().acknowledge_error = applied.err();
        }
    }

    fn acknowledge_in(
        &mut self,
        id: PartitionId,
        all: &[Acknowledgement],
        is_renewal: bool,
    ) -> Result<(), ErrorCode> {
        check_form(all, is_renewal)?;
        let source = self.source(id)?;
        let partition = self.group.find(id).ok_or(ErrorCode::InvalidRecordState)?;
        let may_renew = is_renewal && self.settings.allows_renew;
        let acknowledger = Acknowledger {
            member: self.member,
            deliveries_max: self.settings.delivery_count_max,
            renewed_until: may_renew.then(|| self.lock_deadline()),
        };
        let applied = partition.with_ledger(|ledger| acknowledger.apply(ledger, id, all));
        let counts = applied.ok_or(ErrorCode::InvalidRecordState)??;
        let version = self.group.write(&partition);
        if let Some(deadline) = acknowledger.renewed_until {
            self.group.schedule(deadline);
        }
        self.group.report(id, counts);
        partition.pass_on(&source, self.settings.locks_max);
        let version = if planted::is_ack_early() { 0 } else { version };
        self.acknowledged.insert(id, (partition, version));
        Ok(())
    }

    fn lock_deadline(&self) -> Duration {
        let lock = Duration::from_millis(self.settings.lock_ms.unsigned_abs().into());
        self.group.core.env.now().saturating_add(lock)
    }

    /// Waits, in each partition, for a write that began during this request (I-SHARE-5 and
    /// I-SHARE-6). Then builds the response.
    pub(super) async fn confirm(mut self) -> ShareResponse {
        self.selections
            .retain(|pair| !pair.1.taken.acquired.is_empty());
        let version = |partition: &Arc<SharePartition>| match self.acknowledged.get(&partition.id) {
            Some((same, version)) if Arc::ptr_eq(same, partition) && !self.has_waited => *version,
            _ => self.group.write(partition),
        };
        let versions: Vec<u64> = self
            .selections
            .iter()
            .map(|pair| version(&pair.0))
            .collect();

        let mut awaited: Vec<_> = self.acknowledged.values().cloned().collect();
        let acquired = self.selections.iter().map(|pair| pair.0.clone());
        awaited.extend(acquired.zip(versions.iter().copied()));
        awaited.retain(|(partition, version)| partition.failure(*version).is_some());
        if !awaited.is_empty() {
            let all = async {
                for (partition, version) in &awaited {
                    partition.settled(*version).await;
                }
            };
            // After a timeout, each partition's own result is checked below.
            let _ = self.group.core.env.timeout(PATIENCE, all).await;
        }

        for (id, (partition, version)) in &self.acknowledged {
            self.outcomes.entry(*id).or_default().acknowledge_error = partition.failure(*version);
        }
        let selections = std::mem::take(&mut self.selections);
        for ((partition, selection), version) in selections.into_iter().zip(versions) {
            match partition.failure(version) {
                None => self.deliver(&partition, selection),
                Some(_) => undo(&partition, &selection),
            }
        }

        ShareResponse {
            lock_ms: self.settings.lock_ms,
            partitions: std::mem::take(&mut self.outcomes),
        }
    }

    /// Starts the lock timeouts and adds the records to the response. The timeouts do not run
    /// during the wait for the coordinator.
    fn deliver(&mut self, partition: &SharePartition, selection: Selection) {
        let deadline = self.lock_deadline();
        let locked = Settlement::LockedUntil(deadline);
        let started = partition.with_ledger(|ledger| settle_unsent(ledger, &selection, locked));
        if started.is_some() {
            let taken = selection.taken;
            self.group.schedule(deadline);
            self.group.metrics.acquired.inc_by(taken.records() as u64);
            let outcome = self.outcomes.entry(partition.id).or_default();
            (outcome.batches, outcome.acquired) = (taken.batches, taken.acquired);
        }
    }
}

impl Drop for ShareExchange<'_> {
    fn drop(&mut self) {
        for (partition, selection) in &self.selections {
            undo(partition, selection);
        }
    }
}
