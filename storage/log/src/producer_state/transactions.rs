//! The transactions of a partition, derived from its batches alone (decision 0057). Sans-I/O.
//!
//! A transaction begins with a producer's first transactional batch and ends with its next marker
//! (KIP-98).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use mainstem_record::{BatchHeader, Marker, Offset, ProducerId};

use super::aborted::{AbortedList, AbortedTransaction};

/// The most transactions that may be open in a partition: half of the producer limit.
pub(crate) const OPEN_MAX: usize = super::PRODUCERS_MAX / 2;

/// The number of segment-spanning aborted transactions at which a partition rejects new
/// transactions. No entry may be dropped before retention or compaction has removed the records,
/// which would otherwise be read as committed.
pub(crate) const SPANNING_MAX: usize = 1 << 18;

/// The first offset of each open transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OpenTransactions(BTreeMap<ProducerId, Offset>);

/// The effect of a batch on the producer's transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Change {
    None,
    Began(Offset),
    Ended {
        first: Offset,
        marker: Offset,
        commit: bool,
    },
}

/// The transactions in a partition's producer state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Transactions {
    open: OpenTransactions,
    /// The producer, first offset and marker offset of each transaction whose marker may not be
    /// committed yet, in marker order. Not stored, since files cover only committed offsets.
    ended: VecDeque<(ProducerId, Offset, Offset)>,
    /// The first offsets of `open` and `ended`.
    unstable: BTreeSet<Offset>,
    /// The aborted transactions that began in an earlier segment than the marker's.
    pub(crate) spanning: AbortedList,
}

// === impl Change ===

impl Change {
    /// Returns the aborted transaction, if this change is an abort.
    pub(crate) fn aborted(self, producer_id: ProducerId) -> Option<AbortedTransaction> {
        match self {
            Self::Ended {
                first,
                marker,
                commit: false,
            } => Some(AbortedTransaction {
                producer_id,
                first_offset: first,
                last_offset: marker,
            }),
            Self::None | Self::Began(_) | Self::Ended { .. } => None,
        }
    }
}

// === impl OpenTransactions ===

impl OpenTransactions {
    /// Applies the next batch. `marker` is the batch's [`Marker::of`].
    pub(crate) fn observe(&mut self, header: &BatchHeader, marker: Option<Marker>) -> Change {
        let id = header.producer_id;
        let offset = header.base_offset;
        if let Some(Marker { commit, .. }) = marker {
            let ended = |first| Change::Ended {
                first,
                marker: offset,
                commit,
            };
            return self.0.remove(&id).map_or(Change::None, ended);
        }
        if !is_transactional_data(header) || self.0.contains_key(&id) {
            return Change::None;
        }
        self.0.insert(id, offset);
        Change::Began(offset)
    }

    pub(crate) fn producers(&self) -> impl Iterator<Item = ProducerId> {
        self.0.keys().copied()
    }

    /// Returns all open transactions as aborted. For lack of a marker, each gets a distinct end
    /// offset that no log reaches.
    pub(crate) fn abandon(self) -> impl Iterator<Item = AbortedTransaction> {
        self.0
            .into_iter()
            .map(|(producer_id, first_offset)| AbortedTransaction {
                producer_id,
                first_offset,
                last_offset: Offset(i64::MAX - 1 - first_offset.0),
            })
    }

    /// Returns the first offset of the earliest open transaction.
    pub(crate) fn first(&self) -> Option<Offset> {
        self.0.values().min().copied()
    }
}

/// Returns true if a batch holds records of a transaction, and is not a marker.
pub(crate) fn is_transactional_data(header: &BatchHeader) -> bool {
    let attributes = header.attributes;
    attributes.is_transactional() && !attributes.is_control() && header.has_producer()
}

// === impl Transactions ===

impl Transactions {
    /// Applies the next batch of the segment that begins at `base`.
    pub(crate) fn record(
        &mut self,
        header: &BatchHeader,
        marker: Option<Marker>,
        base: Offset,
    ) -> Change {
        let change = self.open.observe(header, marker);
        match change {
            Change::None => {}
            Change::Began(first) => {
                self.unstable.insert(first);
            }
            Change::Ended { first, marker, .. } => {
                self.ended.push_back((header.producer_id, first, marker));
            }
        }
        let aborted = change.aborted(header.producer_id);
        if let Some(aborted) = aborted.filter(|aborted| aborted.first_offset < base) {
            self.spanning.push(aborted);
        }
        change
    }

    /// Reverts the latest [`Transactions::record`], whose batch was not written.
    pub(crate) fn undo(&mut self, id: ProducerId, change: Change) {
        match change {
            Change::None => {}
            Change::Began(first) => {
                self.open.0.remove(&id);
                self.unstable.remove(&first);
            }
            Change::Ended { first, marker, .. } => {
                self.open.0.insert(id, first);
                self.ended.pop_back();
                self.spanning.truncate(marker);
            }
        }
    }

    /// Adds an open transaction from a file. Returns false if the producer or the offset already
    /// has one.
    pub(crate) fn restore_open(&mut self, id: ProducerId, first: Offset) -> bool {
        self.open.0.insert(id, first).is_none() && self.unstable.insert(first)
    }

    /// The last stable offset of a log that is committed up to `committed_end`.
    pub(crate) fn stable_end(&mut self, committed_end: Offset) -> Offset {
        while let Some((_, first, _)) = self.ended.pop_front_if(|(.., at)| *at < committed_end) {
            self.unstable.remove(&first);
        }
        let first = self.unstable.first().copied();
        first.map_or(committed_end, |first| first.min(committed_end))
    }

    /// Returns the producer and first offset of each transaction that begins below `committed_end`
    /// and has no marker below that offset.
    pub(crate) fn open_at(&self, committed_end: Offset) -> Vec<(ProducerId, Offset)> {
        self.ended
            .iter()
            .filter(|(.., at)| *at >= committed_end)
            .map(|(id, first, _)| (*id, *first))
            .chain(self.open.0.iter().map(|(id, first)| (*id, *first)))
            .filter(|(_, first)| *first < committed_end)
            .collect()
    }

    /// The first offset of a producer's open transaction.
    pub(crate) fn first_offset(&self, id: ProducerId) -> Option<Offset> {
        self.open.0.get(&id).copied()
    }

    /// The producers with an open transaction.
    pub(crate) fn producers(&self) -> impl Iterator<Item = ProducerId> {
        self.open.producers()
    }

    /// Returns true if no further transaction may begin.
    pub(crate) fn is_full(&self) -> bool {
        let open = self.open.0.len();
        open >= OPEN_MAX || open + self.spanning.len() >= SPANNING_MAX
    }

    /// Returns the approximate memory use in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        self.unstable.len() * 3 * size_of::<Offset>() + self.spanning.size_bytes()
    }
}
