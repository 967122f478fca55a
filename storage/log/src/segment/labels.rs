//! Labels: what a record is looked for by, as the owner of the log defines it. The log itself knows
//! only bytes; it keeps a dictionary of them beside each sealed segment, so that who wants few of a
//! segment's records need not read them all.

use std::{fmt::Debug, ops::Range};

use mainstem_record::{BatchHeader, Offset, PartitionId, RecordView};

/// Gives labels to the records of the partitions that have some.
pub trait Labels: Send + Sync + Debug {
    /// Labels a partition for the first dictionary format; `None` if it has no labels now.
    fn labeller(&self, partition: PartitionId) -> Option<Box<dyn Labeller>>;

    /// Labels a partition for selecting reads and seekable dictionaries; `None` if it has no labels now.
    fn indexer(&self, _partition: PartitionId) -> Option<Box<dyn Indexer>> {
        None
    }

    /// A digest of the rules by which the records at `offsets` would be labelled now. An index is used
    /// only while this is the value that it was built with. Every look-up calls this, so it must be cheap.
    fn fingerprint(&self, _partition: PartitionId, _offsets: Range<Offset>) -> u64 {
        0
    }

    /// Whether seekable dictionaries may be written. Releases up to 0.3.0 cannot read them.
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
    /// Writes the label of a record to `out`, which is empty, and says what is known of it. A
    /// label that is [`Label::Known`] is the record's for good.
    fn label(&mut self, batch: &BatchHeader, record: &RecordView<'_>, out: &mut Vec<u8>) -> Label;
}

/// What is known of the label of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Label {
    /// It is what was written.
    Known,
    /// It may become another one: every look-up gets the record's batch.
    Uncertain,
}
