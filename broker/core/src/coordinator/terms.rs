//! Tracks the partitions of a state log that this node coordinates.
//!
//! A **term** is a period in which one incarnation of this broker leads a partition without a break
//! and knows every record in the partition. A coordinator's state belongs to a term: the state is
//! dropped when the term ends, and the next term reads the state back from the log.
//!
//! ```text
//!  led ──> loading ──> serving ──> over: not led any more, or the outcome of an append is unknown
//!             └──────> broken (cannot be read back; another node may)
//! ```

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use mainstem_record::{LeaderEpoch, PartitionIndex};
use parking_lot::RwLock;
use tokio::sync::Notify;

use crate::ErrorCode;

/// One uninterrupted period in which this node coordinates a partition.
#[derive(Debug)]
pub struct Term {
    /// The partition of the internal topic.
    pub index: PartitionIndex,
    /// The leader epoch in which the term began.
    pub since: LeaderEpoch,
    over: AtomicBool,
    /// Each append holds this lock shared until the outcome is known. All terms of a partition
    /// share the lock, so once a load has held the lock exclusively, no append of an earlier term
    /// is in flight.
    pub(crate) appending: Arc<tokio::sync::RwLock<()>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TermStatus {
    Loading,
    Serving,
    Broken,
}

/// The terms of this node.
#[derive(Default)]
pub struct Terms {
    present: RwLock<BTreeMap<PartitionIndex, (Arc<Term>, TermStatus)>>,
    /// The [`Term::appending`] of each partition that has had a term.
    appending: RwLock<BTreeMap<PartitionIndex, Arc<tokio::sync::RwLock<()>>>>,
    /// Notified when a term ends for a reason that the image does not show.
    pub(crate) ended: Notify,
}

// === impl Term ===

impl Term {
    /// Whether the term has ended, which makes the term's state invalid.
    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    fn end(&self) {
        self.over.store(true, Ordering::Release);
    }
}

// === impl Terms ===

impl Terms {
    /// The term in which requests for keys of the partition are served.
    pub fn serving(&self, index: PartitionIndex) -> Result<Arc<Term>, ErrorCode> {
        match self.present.read().get(&index) {
            None => Err(ErrorCode::NotCoordinator),
            // A new term begins shortly.
            Some((term, _)) if term.is_over() => Err(ErrorCode::CoordinatorLoadInProgress),
            Some((_, TermStatus::Loading)) => Err(ErrorCode::CoordinatorLoadInProgress),
            Some((_, TermStatus::Broken)) => Err(ErrorCode::CoordinatorNotAvailable),
            Some((term, TermStatus::Serving)) => Ok(term.clone()),
        }
    }

    /// Whether this node leads the partition but cannot read the partition's log.
    pub(crate) fn is_broken(&self, index: PartitionIndex) -> bool {
        let present = self.present.read();
        matches!(present.get(&index), Some((_, TermStatus::Broken)))
    }

    /// Begins a term, which the caller must load. Returns `None` if the partition already has a
    /// term.
    pub fn begin(&self, index: PartitionIndex, since: LeaderEpoch) -> Option<Arc<Term>> {
        let mut present = self.present.write();
        if present.contains_key(&index) {
            return None;
        }
        let term = Arc::new(Term {
            index,
            since,
            over: AtomicBool::new(false),
            appending: self.appending.write().entry(index).or_default().clone(),
        });
        present.insert(index, (term.clone(), TermStatus::Loading));
        Some(term)
    }

    /// Marks the term as serving, after the whole log has been replayed.
    pub fn loaded(&self, term: &Arc<Term>) {
        self.set_status(term, TermStatus::Serving);
    }

    /// Marks the term as broken, because the log cannot be read.
    pub fn broken(&self, term: &Arc<Term>) {
        self.set_status(term, TermStatus::Broken);
    }

    fn set_status(&self, term: &Arc<Term>, status: TermStatus) {
        if let Some((present, now)) = self.present.write().get_mut(&term.index)
            && Arc::ptr_eq(present, term)
        {
            *now = status;
        }
    }

    /// Ends a term whose log may hold records that the coordinator does not know, so that the log
    /// is read again.
    pub fn doubt(&self, term: &Term) {
        term.end();
        self.ended.notify_one();
    }

    /// Removes and returns the terms that are over, or for which `holds` returns false.
    pub(crate) fn end(&self, holds: impl Fn(&Term) -> bool) -> Vec<Arc<Term>> {
        let mut ended = Vec::new();
        self.present.write().retain(|_, (term, _)| {
            let goes_on = !term.is_over() && holds(term);
            if !goes_on {
                term.end();
                ended.push(term.clone());
            }
            goes_on
        });
        ended
    }
}
