//! The broker's interface to transactions: verification guards and `read_committed` reads.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
};

use mainstem_record::{Offset, ProducerEpoch, ProducerId};

use super::{
    Partition,
    append::VerificationGuard,
    read::{Chunk, Read},
    reader,
};
use crate::{
    error::ReadError,
    producer_state::{
        aborted::{AbortedTransaction, retain_in},
        transactions::SPANNING_MAX,
    },
    segment::Segment,
};

/// The transactions that have records below a committed end, and no marker below that end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenAtEnd {
    /// The committed end.
    pub end: Offset,
    /// The producer and the first offset of each transaction.
    pub transactions: Vec<(ProducerId, Offset)>,
}

impl Partition {
    /// Returns a snapshot of a producer's transaction state, to be taken before asking the
    /// coordinator.
    pub fn verification_guard(&self, id: ProducerId, epoch: ProducerEpoch) -> VerificationGuard {
        let state = self.inner.shared.dedupe.lock();
        state.producers.verification_guard(id, epoch)
    }

    /// Returns the committed end, and the transactions that are open at that offset.
    pub fn open_transactions(&self) -> OpenAtEnd {
        let shared = &self.inner.shared;
        // The lock is held, because a transaction is forgotten when the committed end passes the
        // marker.
        let state = shared.state.read();
        let end = state.ends.committed_end;
        let transactions = shared.dedupe.lock().transactions.open_at(end);
        OpenAtEnd { end, transactions }
    }

    /// As [`Partition::read`], up to the last stable offset, with [`Chunk::aborted`].
    ///
    /// # Errors
    /// As [`Partition::read`].
    pub async fn read_committed(&self, read: Read) -> Result<Chunk, ReadError> {
        let end = read.end.min(self.ends().stable_end);
        let clean_end = self.clean_end();
        let mut chunk = self.read_with_aborted(Read { end, ..read }).await?;
        self.add_spanning_aborted(&mut chunk, read.from, clean_end)?;
        Ok(chunk)
    }

    /// Records that compaction has cleaned the segments below `clean_end`, so that the aborted
    /// transactions there need not be kept. The value is not persisted.
    pub fn set_clean_end(&self, clean_end: Offset) {
        let shared = &self.inner.shared;
        shared.clean_end.fetch_max(clean_end.0, Ordering::AcqRel);
        let mut state = shared.dedupe.lock();
        state.transactions.spanning.drop_cleaned(clean_end);
    }

    /// Returns the highest value given to [`Partition::set_clean_end`].
    pub fn clean_end(&self) -> Offset {
        Offset(self.inner.shared.clean_end.load(Ordering::Acquire))
    }

    /// Returns true if the partition keeps so many aborted transactions that new transactions will
    /// be rejected, unless compaction or retention removes the aborted records.
    pub fn has_many_aborted(&self) -> bool {
        let state = self.inner.shared.dedupe.lock();
        state.transactions.spanning.len() >= SPANNING_MAX / 2
    }

    /// Like [`Partition::read`], but includes the aborted transactions that the segment's index
    /// lists. Serves another replica, which completes the list with
    /// [`Partition::add_spanning_aborted`].
    ///
    /// # Errors
    /// As [`Partition::read`].
    pub async fn read_with_aborted(&self, read: Read) -> Result<Chunk, ReadError> {
        let shared = &self.inner.shared;
        loop {
            let replaced = shared.replaced.load(Ordering::Acquire);
            let mut chunk = self.read(read).await?;
            if !chunk.is_transactional() {
                return Ok(chunk);
            }
            let aborted = self.indexed_aborted(read.from, chunk.next).await;
            // Retry after a replacement, since a compacted segment's index omits the removed
            // transactions.
            if shared.replaced.load(Ordering::Acquire) != replaced {
                continue;
            }
            // A segment that was deleted meanwhile has no index either.
            reader::in_range(shared, read.from)?;
            chunk.aborted = aborted?;
            retain_in(&mut chunk.aborted, &chunk.batches);
            return Ok(chunk);
        }
    }

    /// Adds the aborted transactions that span segments to a chunk that was read at `from`, locally
    /// or remotely. The chunk must end at or below this replica's last stable offset. `clean_end`
    /// is [`Partition::clean_end`] from before that read.
    ///
    /// # Errors
    /// [`ReadError::OutOfRange`] if the log start has passed `from`; [`ReadError::Removed`];
    /// [`ReadError::Io`] if the chunk may hold records of transactions that are no longer listed. A
    /// read succeeds again once this replica has followed the compaction that removed those
    /// records.
    pub fn add_spanning_aborted(
        &self,
        chunk: &mut Chunk,
        from: Offset,
        clean_end: Offset,
    ) -> Result<(), ReadError> {
        if !chunk.is_transactional() {
            chunk.aborted.clear();
            return Ok(());
        }
        let shared = &self.inner.shared;
        {
            let state = shared.dedupe.lock();
            let spanning = &state.transactions.spanning;
            if from.max(clean_end) < chunk.next.min(spanning.complete_from()) {
                return Err(ReadError::Io(io::ErrorKind::WouldBlock));
            }
            chunk.aborted.extend(spanning.overlapping(from, chunk.next));
        }
        // The range is checked last, because the log start moves before the transactions below are
        // removed.
        reader::check_range(&shared.state.read(), from)?;
        retain_in(&mut chunk.aborted, &chunk.batches);
        Ok(())
    }

    /// Returns the aborted transactions that the segment indexes list between two offsets.
    async fn indexed_aborted(
        &self,
        from: Offset,
        end: Offset,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        let segments: Vec<Arc<Segment>> = {
            let chain = shared.chain.read();
            let first = chain.partition_point(|segment| segment.base <= from);
            chain
                .iter()
                .skip(first.saturating_sub(1))
                .take_while(|segment| segment.base < end)
                .filter(|segment| segment.end().is_none_or(|end| from < end))
                .cloned()
                .collect()
        };

        let mut aborted = Vec::new();
        for segment in segments {
            if !segment.held {
                return Err(reader::not_held(&segment));
            }
            let found = match segment.aborted_in_memory(&tools.files, from..end) {
                Some(found) => found,
                None => {
                    let files = tools.files.clone();
                    reader::blocking(tools, move || segment.aborted(&files, from..end)).await
                }
            };
            aborted.extend(found?);
        }
        Ok(aborted)
    }
}
