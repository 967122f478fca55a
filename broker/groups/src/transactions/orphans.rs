//! An orphan is a transaction whose marker was lost in an unclean recovery. The coordinator has
//! finished the transaction, so the orphan would hold back the last stable offset forever, or share
//! the outcome of the producer's next transaction. The partition's leader asks the coordinators for
//! the outcome, and writes the marker again.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_broker_core::{
    ErrorCode, Producer, leader_of,
    partition::maintenance::wait,
    transaction::{STATE_TOPIC, TransactionMarker},
};
use mainstem_log::{Partition, ProducerSnapshot};
use mainstem_record::{Offset, PartitionId, ProducerId};

use super::{
    TransactionService,
    gaps::precedes_gap,
    machine::{Fate, Orphan},
    rpc,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// A transactional id, with the fate that its state gives for an orphan.
pub(super) type Found = (Arc<str>, Fate);

impl TransactionService {
    /// Periodically ends the orphans in the partitions that this node leads. A failure is retried
    /// at the next check.
    pub(super) async fn end_orphans(self: Arc<Self>) {
        let changes = self.core.log.change_feed();
        let mut with_open_transactions = BTreeSet::new();

        while wait(&self.core, CHECK_INTERVAL).await {
            let mut ids = changes.take();
            ids.append(&mut with_open_transactions);

            for id in ids {
                let Some(partition) = self.core.log.partition(id) else {
                    continue;
                };
                let ends = partition.ends();
                if ends.stable_end == ends.committed_end {
                    continue;
                }

                with_open_transactions.insert(id);
                if !self.core.partitions.leads(id) {
                    continue;
                }
                for producer in partition.producers() {
                    let _ = self.settle(id, producer.id).await;
                }
            }
        }
    }

    /// Ends the producer's transaction in a partition if the marker was lost, and returns true in
    /// that case. Must precede each batch and marker of the producer, which would otherwise join or
    /// end the orphan.
    pub(super) async fn settle(&self, id: PartitionId, of: ProducerId) -> Result<bool, ErrorCode> {
        let Ok(partition) = self.core.partitions.partition(id) else {
            return Ok(false);
        };
        let Some((orphan, producer)) = self.orphan(&partition, of) else {
            return Ok(false);
        };
        let settled = Box::pin(self.end_orphan(&partition, orphan, &producer)).await;
        settled.map_err(|_| ErrorCode::CoordinatorNotAvailable)
    }

    /// Whether the producer has been silent for longer than a coordinator leaves a transaction
    /// open.
    fn is_silent(&self, producer: &ProducerSnapshot) -> bool {
        let timeout_ms = i64::from(self.core.config.transaction.timeout_ms_max);
        self.core.env.timeline().age_ms(producer.last_seen_ms) > timeout_ms
    }

    fn orphan(&self, partition: &Partition, id: ProducerId) -> Option<(Orphan, ProducerSnapshot)> {
        let producer = partition.producer(id)?;
        let first = producer.transaction_start?;
        // A batch after the gap was accepted only because the transaction was still open.
        let since = if self.is_silent(&producer) {
            first
        } else {
            first.max(producer.last_offset)
        };
        let orphan = Orphan {
            partition: partition.id(),
            producer: Producer {
                id,
                epoch: producer.epoch,
            },
            first,
        };
        let image = self.core.image();
        precedes_gap(image.partition(orphan.partition)?, since).then_some((orphan, producer))
    }

    async fn end_orphan(
        &self,
        partition: &Partition,
        orphan: Orphan,
        producer: &ProducerSnapshot,
    ) -> Result<bool, ErrorCode> {
        let (name, fate) = match self.ask_coordinators(orphan).await? {
            Some(found) => found,
            None if self.is_silent(producer) => ("".into(), Fate::Forgotten),
            None => return Ok(false),
        };

        let is_whole = |last: Offset| {
            let image = self.core.image();
            let span = orphan.first..last.next();
            image.count_outside_gaps(orphan.partition, span) == last.next().0 - orphan.first.0
        };
        let (commit, doubt) = match fate {
            Fate::Open => return Ok(false),
            Fate::Committed(last) if is_whole(last) => (true, None),
            Fate::Committed(_) => (false, Some("records_lost")),
            Fate::Aborted => (false, None),
            Fate::Forgotten => (false, Some("outcome_unknown")),
        };

        // A second marker could end the producer's next transaction.
        let _alone = self.settling.lock().await;
        let now = partition.producer(producer.id);
        if now.and_then(|state| state.transaction_start) != Some(orphan.first) {
            return Ok(true);
        }

        let marker = TransactionMarker {
            producer: orphan.producer,
            commit,
            coordinator_epoch: producer.coordinator_epoch,
            bumps_epoch: false,
        };
        let targets = [(orphan.partition, ())];
        let codes = self.markers.write(marker, &targets, |_, ()| Ok(())).await;

        // A marker that timed out may still be committed, and would then never be reported.
        let failure = codes.into_iter().find(|code| !code.is_ok());
        if failure.is_none_or(|code| code == ErrorCode::RequestTimedOut) {
            self.report(orphan, &name, commit, doubt);
        }
        failure.map_or(Ok(true), Err)
    }

    fn report(&self, orphan: Orphan, name: &str, commit: bool, doubt: Option<&str>) {
        let partition = self.core.node.partition_name(orphan.partition).to_string();
        let producer_id = orphan.producer.id.0;
        let first_offset = orphan.first.0;
        let Some(reason) = doubt else {
            return tracing::warn!(
                transactional_id = %name, %partition, producer_id, first_offset, commit,
                "wrote a lost transaction marker again"
            );
        };
        tracing::error!(
            transactional_id = %name, %partition, producer_id, first_offset, reason,
            "aborted a hanging transaction that may be committed in other partitions"
        );
        let labels = [name.to_owned(), producer_id.to_string(), partition];
        self.metrics.note_torn(labels, self.core.env.wall_ms());
    }

    /// Asks every coordinator about an orphan, because a partition does not know the transactional
    /// id. Returns `None` if no coordinator knows the producer.
    async fn ask_coordinators(&self, orphan: Orphan) -> Result<Option<Found>, ErrorCode> {
        let image = self.core.image();
        let Some(topic) = image.topic(STATE_TOPIC).filter(|topic| topic.internal) else {
            return Ok(None);
        };

        let leaders: BTreeSet<_> = topic
            .partitions
            .iter()
            .map(|record| leader_of(&image, record))
            .collect();
        let mut nothing = Ok(None);
        for leader in leaders {
            let answer = match leader {
                Some(node) if node == self.core.node_id() => self.fate_here(orphan).await,
                Some(node) => rpc::ask_fate(&self.core, node, orphan).await,
                None => Err(ErrorCode::CoordinatorNotAvailable),
            };
            match answer {
                Ok(None) => {}
                Ok(found) => return Ok(found),
                Err(code) => nothing = Err(code),
            }
        }
        nothing
    }

    /// Looks up an orphan among the ids that this node coordinates. Does not take an entry's `turn`
    /// lock, because the coordinator may hold that lock for a marker which waits for this answer.
    pub(super) async fn fate_here(&self, orphan: Orphan) -> Result<Option<Found>, ErrorCode> {
        let coordinator = self.coordinator()?;
        let loaded = coordinator.runtime.serving_all();
        let knowing = coordinator.table.select(|entry| {
            !entry.term.is_over()
                && entry
                    .state()
                    .is_some_and(|state| state.fate(orphan).is_some())
        });
        let Some(entry) = knowing.first() else {
            return loaded.map(|_| None);
        };

        let fate = entry
            .state()
            .and_then(|state| state.fate(orphan))
            .ok_or(ErrorCode::NotCoordinator)?;
        coordinator.confirm(&entry.term).await?;
        Ok(Some((entry.id.clone(), fate)))
    }
}
