//! Fetches the chunks of a copy in slices, so that live appends from the same broker wait little.
//!
//! A chunk of 1 MiB occupies a thin line for far longer than an append should wait. All copies from
//! one broker therefore share a [`SharedDelayLimit`], which sets the size and the number of the
//! slices in flight.
//!
//! A segment's summary, producer state, the tail of a fenced segment and the chunks that replace
//! corrupt ones are not sliced.

use std::{ops::Range, sync::Arc};

use bytes::{Bytes, BytesMut};
use mainstem_record::{BrokerId, PartitionId, SegmentId};
use parking_lot::Mutex;

use super::{
    RepairHost, RepairInner,
    ask::{AskError, CopyClient},
};
use crate::{
    delay_limit::SharedDelayLimit,
    wire::{Asked, CopyAnswer, CopyQuestion},
};

/// The transfer of one chunk.
struct ChunkTransfer<'a> {
    asker: &'a CopyClient,
    limit: &'a SharedDelayLimit,
    place: (PartitionId, SegmentId),
    from: BrokerId,
    number: u32,
    /// The positions in the chunk that no call has asked for yet.
    unasked: Mutex<Range<usize>>,
}

// === impl RepairInner ===

impl<H: RepairHost> RepairInner<H> {
    /// Fetches a chunk whose length is `bytes`. The caller must verify the result.
    pub(super) async fn fetch_in_slices(
        &self,
        place: (PartitionId, SegmentId),
        from: BrokerId,
        number: u32,
        bytes: u64,
    ) -> Result<Bytes, AskError> {
        let limit = self.delay_limit_of(from);
        let transfer = ChunkTransfer {
            asker: &self.asker,
            limit: &limit,
            place,
            from,
            number,
            unasked: Mutex::new(0..bytes as usize),
        };
        // Two calls are in flight, so that the line is not idle between an answer and the next call.
        let (mut slices, more) = tokio::try_join!(transfer.run(), transfer.run())?;
        slices.extend(more);
        Ok(concatenate(slices))
    }

    fn delay_limit_of(&self, from: BrokerId) -> Arc<SharedDelayLimit> {
        self.delay_limits
            .lock()
            .entry(from)
            .or_insert_with(|| Arc::new(SharedDelayLimit::new(&self.env)))
            .clone()
    }
}

// === impl ChunkTransfer ===

impl ChunkTransfer<'_> {
    /// Fetches one slice after another until none is left. Returns the slices with their positions.
    async fn run(&self) -> Result<Vec<(usize, Bytes)>, AskError> {
        let mut slices = Vec::new();
        while !self.unasked.lock().is_empty() {
            let mut range = 0..0;
            let reserving = self.limit.reserve(|room| {
                range = self.cut(room);
                range.len()
            });
            let reservation = reserving.await;
            if range.is_empty() {
                break;
            }

            slices.push((range.start, self.fetch(range).await?));
            reservation.arrived();
        }
        Ok(slices)
    }

    /// Takes the next positions to ask for, at most `bytes_max` of them.
    fn cut(&self, bytes_max: usize) -> Range<usize> {
        let mut unasked = self.unasked.lock();
        let start = unasked.start;
        unasked.start = unasked.end.min(start + bytes_max);
        start..unasked.start
    }

    async fn fetch(&self, range: Range<usize>) -> Result<Bytes, AskError> {
        let (partition, segment) = self.place;
        let question = CopyQuestion {
            partition,
            segment,
            asked: Asked::ChunkSlice {
                number: self.number,
                position: range.start as u32,
                bytes_max: range.len() as u32,
            },
        };
        match self.asker.ask(self.from, question).await? {
            CopyAnswer::Chunk(bytes) if bytes.len() <= range.len() => Ok(bytes),
            _ => Err(AskError::Other),
        }
    }
}

/// Joins slices in the order of their positions. A single slice is not copied.
fn concatenate(mut slices: Vec<(usize, Bytes)>) -> Bytes {
    if let [(_, whole)] = slices.as_slice() {
        return whole.clone();
    }

    slices.sort_unstable_by_key(|(position, _)| *position);
    let mut chunk = BytesMut::with_capacity(slices.iter().map(|(_, slice)| slice.len()).sum());
    for (_, slice) in slices {
        chunk.extend_from_slice(&slice);
    }
    chunk.freeze()
}
