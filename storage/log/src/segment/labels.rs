//! A label is the key by which a record is looked up, as defined by the log's owner. To the log, a
//! label is only bytes. The log keeps a dictionary of labels beside each sealed segment, so that a
//! reader that wants few records need not read the whole segment.

use std::{fmt::Debug, ops::Range};

use mainstem_record::{BatchHeader, Offset, PartitionId, RecordView};

/// The owner's rules for labelling records.
pub trait Labels: Send + Sync + Debug {
    /// Returns a labeller for the first dictionary format, or `None` if the partition currently has
    /// no labels.
    fn labeller(&self, partition: PartitionId) -> Option<Box<dyn Labeller>>;

    /// Returns an indexer for selecting reads and seekable dictionaries, or `None` if the partition
    /// currently has no labels.
    fn indexer(&self, _partition: PartitionId) -> Option<Box<dyn Indexer>> {
        None
    }

    /// Returns a digest of the rules that currently label the records at `offsets`. An index is
    /// used only while this value equals the value at build time. Every lookup calls this method,
    /// which must be cheap.
    fn fingerprint(&self, _partition: PartitionId, _offsets: Range<Offset>) -> u64 {
        0
    }

    /// Returns true if seekable dictionaries may be written. Releases up to 0.3.0 cannot read that
    /// format.
    fn allows_seekable(&self) -> bool {
        false
    }
}

/// Labels the records of one partition by the rules of one moment.
pub trait Indexer: Send + Sync {
    /// Calls `add` with every label that a record can have while the fingerprint of its offset stays the
    /// same. A surplus label costs a read, and a missing label hides the record.
    fn labels(&mut self, batch: &BatchHeader, record: &RecordView<'_>, add: &mut dyn FnMut(&[u8]));

    /// [`Labels::fingerprint`] by the rules of this indexer.
    fn fingerprint(&self, offsets: Range<Offset>) -> u64;
}

/// Gives one label to each record of a partition, for the first dictionary format.
pub trait Labeller: Send {
    /// Writes a record's label to the empty `out`, and returns whether the label is certain. A
    /// [`Label::Known`] label must never change.
    fn label(&mut self, batch: &BatchHeader, record: &RecordView<'_>, out: &mut Vec<u8>) -> Label;
}

/// The certainty of a record's label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Label {
    /// The written label is final.
    Known,
    /// The label may change, so every lookup returns the record's batch.
    Uncertain,
}
