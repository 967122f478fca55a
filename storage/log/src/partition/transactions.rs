//! Transactions as the broker sees them: verification guards, and `read_committed` reads.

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

/// The transactions that have records below a committed end, and no marker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenAtEnd {
    /// That end.
    pub end: Offset,
    /// The producer and the first offset of each.
    pub transactions: Vec<(ProducerId, Offset)>,
}

impl Partition {
    /// The state of a producer's transaction here, to be taken before its coordinator is asked.
    pub fn verification_guard(&self, id: ProducerId, epoch: ProducerEpoch) -> VerificationGuard {
        let state = self.inner.shared.dedupe.lock();
        state.producers.verification_guard(id, epoch)
    }

    /// The committed end, and the transactions that are open there.
    pub fn open_transactions(&self) -> OpenAtEnd {
        let shared = &self.inner.shared;
        // Held, because a transaction is forgotten when the committed end passes its marker.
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

    /// Notes that compaction has cleaned the segments of this chain below `clean_end`, so that the
    /// aborted transactions there need not be kept. It is not stored.
    pub fn set_clean_end(&self, clean_end: Offset) {
        let shared = &self.inner.shared;
        shared.clean_end.fetch_max(clean_end.0, Ordering::AcqRel);
        let mut state = shared.dedupe.lock();
        state.transactions.spanning.drop_cleaned(clean_end);
    }

    /// The highest [`Partition::set_clean_end`].
    pub fn clean_end(&self) -> Offset {
        Offset(self.inner.shared.clean_end.load(Ordering::Acquire))
    }

    /// Whether so many aborted transactions are kept that new ones will be rejected, unless
    /// compaction or retention removes their records.
    pub fn has_many_aborted(&self) -> bool {
        let state = self.inner.shared.dedupe.lock();
        state.transactions.spanning.len() >= SPANNING_MAX / 2
    }

    /// As [`Partition::read`], with the aborted transactions that the index of the segment lists.
    /// For another replica, which completes them with [`Partition::add_spanning_aborted`].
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
            // The index of a compacted segment does not list what was removed from it.
            if shared.replaced.load(Ordering::Acquire) != replaced {
                continue;
            }
            // Nor is there one of a segment that was deleted meanwhile.
            reader::in_range(shared, read.from)?;
            chunk.aborted = aborted?;
            retain_in(&mut chunk.aborted, &chunk.batches);
            return Ok(chunk);
        }
    }

    /// Adds the aborted transactions that span segments to a chunk that was read from `from` on,
    /// here or elsewhere, and that ends at or below the last stable offset of this replica.
    /// `clean_end` is [`Partition::clean_end`] from before that read.
    ///
    /// # Errors
    /// [`ReadError::OutOfRange`] if the log start has passed `from`; [`ReadError::Removed`];
    /// [`ReadError::Io`] if the chunk may hold records of transactions that are no longer listed: a
    /// read succeeds again once this replica has followed the compaction that removed them.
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
        // Checked last: the log start moves before the transactions below it are removed.
        reader::check_range(&shared.state.read(), from)?;
        retain_in(&mut chunk.aborted, &chunk.batches);
        Ok(())
    }

    /// What the indexes of the segments list between two offsets.
    async fn indexed_aborted(
        &self,
        from: Offset,
        end: Offset,
    ) -> Result<Vec<AbortedTransaction>, ReadError> {
        let (shared, tools) = (&self.inner.shared, &self.inner.tools);
        let segments: Vec<Arc<Segment>> = {
            let chain = shared.chain.read();
            let first = chain.partition_point(|segment| segment.base <= from);
            let later = chain.iter().skip(first.saturating_sub(1));
            let within = later.take_while(|segment| segment.base < end);
            let within = within.filter(|segment| segment.end().is_none_or(|end| from < end));
            within.cloned().collect()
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
