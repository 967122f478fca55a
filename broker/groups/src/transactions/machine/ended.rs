//! A leader that has lost a marker must learn the transaction's outcome. So the state of each id
//! records the offsets and outcome of the last ended transaction in each partition.
//!
//! No outcome is kept for a marker whose response was lost. A producer of transaction version 1
//! keeps its epoch between transactions. Once an outcome of that epoch is missing, its open
//! transaction cannot be told from a hanging one, so the leader aborts either and raises the alert.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mainstem_broker_core::Producer;
use mainstem_record::{Offset, PartitionId};

use super::{Outcome, Status, TransactionState};

/// The most partitions of one transaction that are kept. Every record of the id lists the kept
/// partitions.
const PARTITIONS_MAX: usize = 256;
/// The partitions of earlier transactions are kept while the total does not exceed this number.
const MERGED_MAX: usize = 64;

/// The first and last offset of a transaction's records in a partition. No offset is used twice, so
/// the first offset identifies the transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: Offset,
    pub(crate) last: Offset,
}

/// For each partition, the newest transaction whose marker the partition has committed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Ended(pub(crate) Arc<BTreeMap<PartitionId, (Span, Outcome)>>);

/// A transaction that is open in a partition, and began before a gap there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Orphan {
    pub(crate) partition: PartitionId,
    pub(crate) producer: Producer,
    pub(crate) first: Offset,
}

/// The coordinator's knowledge of an [`Orphan`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// The marker is yet to come.
    Open,
    /// The transaction was committed, with records up to this offset.
    Committed(Offset),
    Aborted,
    /// The transaction has ended or may have ended, and the outcome is no longer known.
    Forgotten,
}

// === impl Ended ===

impl Ended {
    /// Returns a copy that includes one more ended transaction.
    pub(crate) fn with(&self, outcome: Outcome, spans: &[(PartitionId, Span)]) -> Self {
        let newest = spans
            .iter()
            .take(PARTITIONS_MAX)
            .map(|&(id, span)| (id, (span, outcome)));
        let mut all = BTreeMap::clone(&self.0);
        all.extend(newest.clone());
        if all.len() > MERGED_MAX && !spans.is_empty() {
            all = newest.collect();
        }
        Self(Arc::new(all))
    }
}

// === impl TransactionState ===

impl TransactionState {
    /// Whether `ended`, the result of markers after `spans`, lacks a partition of this transaction
    /// or of an earlier one. A transaction that began below feature level 3 does not count, because
    /// `ended` could not be stored there.
    pub(super) fn forgets(&self, ended: &Ended, spans: &[(PartitionId, Span)]) -> bool {
        let kept: BTreeSet<_> = spans
            .iter()
            .take(PARTITIONS_MAX)
            .map(|pair| pair.0)
            .collect();
        let has_all = self.partitions.ids().all(|id| kept.contains(&id))
            && self.ended.0.keys().all(|id| ended.0.contains_key(id));
        self.has_unknown_ends || !(has_all || self.bases.is_empty())
    }

    /// Returns the fate of `orphan`, or `None` if the transaction belongs to another id.
    pub(crate) fn fate(&self, orphan: Orphan) -> Option<Fate> {
        let ended = self.ended.0.get(&orphan.partition);
        if let Some((span, outcome)) = ended.filter(|(span, _)| span.first == orphan.first) {
            return Some(match outcome {
                Outcome::Commit => Fate::Committed(span.last),
                Outcome::Abort => Fate::Aborted,
            });
        }
        let writer = match self.status {
            Status::Prepare(_) if self.is_bumped => orphan.producer.bumped(),
            _ => orphan.producer,
        };
        let is_open = writer == self.producer
            && !self.has_unknown_ends
            && self.partitions.contains(orphan.partition)
            && self
                .bases
                .get(&orphan.partition)
                .is_none_or(|base| *base <= orphan.first)
            && ended.is_none_or(|(span, _)| span.first < orphan.first);
        let fate = if is_open { Fate::Open } else { Fate::Forgotten };
        (orphan.producer.id == self.producer.id).then_some(fate)
    }
}
