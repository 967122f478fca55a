//! Splits a `read_committed` Fetch response into batches, and marks control batches and aborted
//! transactions as hidden. This module does no I/O.

use std::collections::BTreeSet;

use kafka_protocol::messages::fetch_response::PartitionData;
use mainstem_record::{BatchError, BatchHeader, Batches, Marker, check_stored};

/// The most bytes of one batch's decompressed records.
pub(super) const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;

pub(super) enum Fetched {
    /// Records for applications.
    Records(BatchHeader, bytes::Bytes),
    /// A marker, or records of an aborted transaction.
    Hidden(BatchHeader),
    /// A batch with a wrong checksum or header.
    Corrupt(BatchHeader, BatchError),
}

/// An iterator over the batches of one partition, which ends at a truncated batch. An error means a
/// batch whose end is unknown.
pub(super) struct Committed {
    batches: Batches,
    /// The first offset and the producer of the aborted transactions that have not begun, the next one last.
    aborted: Vec<(i64, i64)>,
    /// The producers that are in an aborted transaction.
    aborting: BTreeSet<i64>,
}

impl Committed {
    pub(super) fn new(data: &PartitionData) -> Self {
        let aborted = data.aborted_transactions.iter().flatten();
        let mut aborted: Vec<_> = aborted
            .map(|aborted| (aborted.first_offset, aborted.producer_id.0))
            .collect();
        aborted.sort_unstable_by(|left, right| right.cmp(left));
        Self {
            batches: Batches::new(data.records.clone().unwrap_or_default()),
            aborted,
            aborting: BTreeSet::new(),
        }
    }
}

impl Iterator for Committed {
    type Item = Result<Fetched, BatchError>;

    fn next(&mut self) -> Option<Self::Item> {
        let (header, batch) = match self.batches.next()? {
            Ok(found) => found,
            Err(BatchError::Truncated { .. }) => return None,
            Err(error) => return Some(Err(error)),
        };
        match check_stored(&batch) {
            Ok(_) => {}
            Err(error @ BatchError::BaseOffset(_)) => return Some(Err(error)),
            Err(error) => return Some(Ok(Fetched::Corrupt(header, error))),
        }

        let last = header.last_offset().0;
        while let Some((_, producer)) = self.aborted.pop_if(|(first, _)| *first <= last) {
            self.aborting.insert(producer);
        }
        let attributes = header.attributes;
        let producer = header.producer_id.0;
        if Marker::of(&header, &batch).is_some_and(|marker| !marker.commit) {
            self.aborting.remove(&producer);
        }

        let is_aborted = attributes.is_transactional() && self.aborting.contains(&producer);
        Some(Ok(if attributes.is_control() || is_aborted {
            Fetched::Hidden(header)
        } else {
            Fetched::Records(header, batch)
        }))
    }
}
