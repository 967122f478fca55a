//! Reads that return only the records that a reader wants.

use std::ops::Range;

use mainstem_env::BoxFuture;
use mainstem_log::{Chunk, LabelFilters, Read, ReadError};
use mainstem_record::Offset;

use super::Reader;
use crate::Isolation;

impl Reader {
    /// The lowest offset of `range` that may hold a record which `filters` match, or the end of `range`.
    /// It uses only what is in memory and never waits, so it returns the start of `range` if it cannot tell.
    pub fn skip_unmatched(&self, _filters: &LabelFilters, range: Range<Offset>) -> Offset {
        range.start
    }

    /// As [`Reader::read_isolated`], but records that `filters` do not match may be left out.
    pub fn read_matching<'a>(
        &'a self,
        _filters: &'a LabelFilters,
        read: Read,
        isolation: Isolation,
    ) -> BoxFuture<'a, Result<Chunk, ReadError>> {
        Box::pin(self.read_isolated(read, isolation))
    }

    /// Reads the committed records at `offsets`, which ascend, and possibly others. A record below
    /// [`Chunk::next`] that the chunk lacks has been removed.
    pub fn read_records<'a>(
        &'a self,
        offsets: &'a [Offset],
        bytes_max: usize,
    ) -> BoxFuture<'a, Result<Chunk, ReadError>> {
        Box::pin(self.read(Read {
            from: offsets.first().copied().unwrap_or(Offset::ZERO),
            bytes_max,
            at_least_one_batch: true,
            end: self.ends().committed_end,
        }))
    }
}
