//! A label is the key by which a record is looked up, as defined by the log's owner. To the log, a
//! label is only bytes. The log keeps a dictionary of labels beside each sealed segment, so that a
//! reader that wants few records need not read the whole segment.

use std::{fmt::Debug, ops::Range};

use mainstem_record::{BatchHeader, Offset, PartitionId, RecordView};

/// The owner's rules for labelling records.
pub trait Labels: Send + Sync + Debug {
    /// Returns an indexer for selecting reads and seekable dictionaries, or `None` if the partition
    /// currently has no labels.
    fn indexer(&self, partition: PartitionId) -> Option<Box<dyn Indexer>>;

    /// Returns a digest of the rules that currently label the records at `offsets`. An index is
    /// used only while this value equals the value at build time. Every lookup calls this method,
    /// which must be cheap.
    fn fingerprint(&self, _partition: PartitionId, _offsets: Range<Offset>) -> u64 {
        0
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
