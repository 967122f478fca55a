//! Compares the transactions in an index file with the segment's batches.

use std::{collections::BTreeSet, io};

use mainstem_record::{BatchHeader, Marker, ProducerId};

use super::walk::Walk;
use crate::{
    producer_state::{aborted::AbortedTransaction, transactions::OpenTransactions},
    segment::index_file::Contents,
};

/// The transactions in the batches seen so far.
#[derive(Default)]
pub(super) struct Transactions {
    open: OpenTransactions,
    /// Producers that have had a marker in the segment.
    marked: BTreeSet<ProducerId>,
    /// The aborted transactions, each with a flag that is true if the transaction may have begun in
    /// an earlier segment.
    aborted: Vec<(AbortedTransaction, bool)>,
}

impl Transactions {
    /// Observes the valid batch that `walk` has just returned.
    pub(super) fn batch(
        &mut self,
        walk: &mut Walk<'_>,
        header: &BatchHeader,
        position: u64,
    ) -> io::Result<()> {
        let marker = if header.attributes.is_control() {
            Marker::of(header, walk.bytes(position, header)?)
        } else {
            None
        };
        let change = self.open.observe(header, marker);
        let may_span = marker.is_some() && self.marked.insert(header.producer_id);
        let aborted = change.aborted(header.producer_id);
        self.aborted
            .extend(aborted.map(|transaction| (transaction, may_span)));
        Ok(())
    }

    /// Returns the first contradiction between the index file and the batches. Call this after the
    /// last batch.
    pub(super) fn mismatch(&self, contents: &Contents) -> Option<String> {
        let mut listed = contents.index.aborted.as_slice().iter().peekable();
        for (aborted, may_span) in &self.aborted {
            // A transaction that spans segments is in the producer state instead, until the log
            // start passes the marker.
            if listed.next_if_eq(&aborted).is_none() && !may_span {
                let offset = aborted.last_offset;
                return Some(format!(
                    "the transaction aborted at offset {offset} is not listed"
                ));
            }
        }

        if let Some(extra) = listed.next() {
            let offset = extra.last_offset;
            return Some(format!(
                "no batches match the transaction aborted at offset {offset}"
            ));
        }

        let state = &contents.dedupe.transactions;
        let id = self
            .open
            .producers()
            .find(|id| state.first_offset(*id).is_none())?;
        Some(format!(
            "the open transaction of producer {id} is not listed"
        ))
    }
}
