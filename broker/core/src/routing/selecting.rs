//! Reads that return only the records that a reader wants.
//!
//! The log's [`mainstem_log::Selector`] selects the records. This module finds the segment for the
//! selector, locally or in the object store, or else sends the filters to a broker that holds the
//! segment ([`super::remote_select`]). If neither works, a plain read takes over, and reports any
//! error.

use std::ops::Range;

use mainstem_env::BoxFuture;
use mainstem_log::{BatchSource, Chunk, LabelFilters, Read, ReadError, SegmentView};
use mainstem_record::Offset;

use super::{Reader, remote_read::not_held_if_unanswered};
use crate::{
    Isolation,
    tier::stored::{is_only_stored, segment_at},
};

/// Without a replica, a reader that lags by no more than these limits reads the node's tail of the
/// partition.
const NEAR_BYTES: u64 = 8 << 10;
const NEAR_RECORDS: i64 = 64;

/// The same limit for a tail whose chunks are partial. Omitted records count only with their keys.
const NEAR_PARTIAL_BYTES: u64 = 64 << 10;

/// The plain reads of a reader at one isolation level.
struct PlainReads<'a> {
    reader: &'a Reader,
    isolation: Isolation,
}

impl BatchSource for PlainReads<'_> {
    fn read(&self, read: Read) -> BoxFuture<'_, Result<Chunk, ReadError>> {
        Box::pin(self.reader.read_isolated(read, self.isolation))
    }

    fn hides_aborted(&self) -> bool {
        self.isolation == Isolation::ReadCommitted
    }
}

impl Reader {
    /// Returns the lowest offset of `range` that may hold a record which `filters` match, or the
    /// end of `range`. The call uses only data in memory and never waits, so the result is the
    /// start of `range` if that data is not enough.
    ///
    /// The result holds for the routes that this node knows during the call. As after a read, the
    /// caller must check afterwards that the node knew every change of the routes.
    pub fn skip_unmatched(&self, filters: &LabelFilters, range: Range<Offset>) -> Offset {
        match &self.here {
            Some(here) => self
                .routing
                .node
                .log
                .selector()
                .skip_unmatched(here, filters, range),
            None => range.start,
        }
    }

    /// Like [`Reader::read_isolated`], but may omit records that `filters` do not match, markers
    /// and aborted records. The result is complete below [`Chunk::next`], which may lie inside a
    /// stored batch, or far ahead of the last batch.
    pub fn read_matching<'a>(
        &'a self,
        filters: &'a LabelFilters,
        read: Read,
        isolation: Isolation,
    ) -> BoxFuture<'a, Result<Chunk, ReadError>> {
        Box::pin(async move {
            let ends = self.ends();
            let end = read.end.min(isolation.end_of(&ends));
            if filters.filters().is_some() && (ends.log_start..end).contains(&read.from) {
                let read = Read { end, ..read };
                if let Some(view) = self.readable_view(read.from).await? {
                    return self.select(view, filters, read, isolation).await;
                }
                if let Some(chunk) = self.read_near_partial(filters, &read, isolation) {
                    return Ok(chunk);
                }
                let is_near = end.0 - read.from.0 <= NEAR_RECORDS
                    && self
                        .tail_bytes(read.from, end)
                        .is_some_and(|bytes| bytes <= NEAR_BYTES);
                if !is_near
                    && let Some(chunk) = Box::pin(self.ask_holder(filters, read, isolation)).await
                {
                    return Ok(chunk);
                }
            }
            self.plain(isolation).read(read).await
        })
    }

    /// Returns a partial chunk near the end of the tail, if `filters` match no record that the chunk
    /// lacks (I-MQTT-14).
    fn read_near_partial(
        &self,
        filters: &LabelFilters,
        read: &Read,
        isolation: Isolation,
    ) -> Option<Chunk> {
        let (chunk, omitted) = self.read_partial(read, isolation)?;
        let bytes = self.tail.as_ref()?.bytes(read.from, read.end)?;
        let mut filters = filters.filters()?.iter();
        let is_usable = bytes <= NEAR_PARTIAL_BYTES
            && self.routing.labels_alike(self.id, &omitted)
            && filters.all(|filter| omitted.excludes(filter));
        is_usable.then_some(chunk)
    }

    /// Reads the committed records at `offsets`, which ascend, and possibly others. A requested record
    /// below [`Chunk::next`] that the chunk lacks has been removed.
    pub fn read_records<'a>(
        &'a self,
        offsets: &'a [Offset],
        bytes_max: usize,
    ) -> BoxFuture<'a, Result<Chunk, ReadError>> {
        Box::pin(async move {
            let ends = self.ends();
            let from = offsets.first().copied().unwrap_or(Offset::ZERO);
            let source = self.plain(Isolation::ReadUncommitted);
            if !offsets.is_empty() && (ends.log_start..ends.committed_end).contains(&from) {
                let view = self.readable_view(from).await?;
                if let Some(view) = view.or_else(|| self.remote_view(from, ends.committed_end)) {
                    let selector = self.routing.node.log.selector();
                    let reading = selector.read_records(&view, &source, offsets, bytes_max);
                    return reading.await;
                }
            }
            let read = Read {
                from,
                bytes_max,
                at_least_one_batch: true,
                end: ends.committed_end,
            };
            source.read(read).await
        })
    }

    /// Returns the segment at `from`, if this node can read the segment locally or from the object
    /// store.
    pub(super) async fn readable_view(
        &self,
        from: Offset,
    ) -> Result<Option<SegmentView>, ReadError> {
        let held = self.here.as_ref().and_then(|here| here.segment_view(from));
        if held.is_some()
            || self.routing.tiering.tier().is_none()
            || !self.routing.tiering.needs_store(self.id, from)
        {
            return Ok(held);
        }
        let stored = Box::pin(self.routing.tiering.stored_view(self.id, from)).await;
        stored.map_err(not_held_if_unanswered)
    }

    /// Implements [`Reader::read_matching`] for a segment that this node can read.
    pub(super) async fn select(
        &self,
        view: SegmentView,
        filters: &LabelFilters,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        let view = view.below(isolation.end_of(&self.ends()));
        let source = self.plain(isolation);
        let selector = self.routing.node.log.selector();
        let selected = selector.read_matching(&view, &source, filters, read).await;
        selected.map_err(not_held_if_unanswered)
    }

    /// Returns the segment of the chain at `from`, which other brokers hold.
    fn remote_view(&self, from: Offset, committed_end: Offset) -> Option<SegmentView> {
        let image = self.routing.node.image();
        let record = image.partition(self.id)?;
        let segment = segment_at(record, from)?;
        if is_only_stored(record, from) {
            return None;
        }

        let end = segment.end.unwrap_or(committed_end).min(committed_end);
        let offsets = segment.base..end;
        Some(SegmentView::elsewhere(self.id, segment.id, offsets, None))
    }

    fn plain(&self, isolation: Isolation) -> PlainReads<'_> {
        PlainReads {
            reader: self,
            isolation,
        }
    }
}
