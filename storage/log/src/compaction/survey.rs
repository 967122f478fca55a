//! The first pass of a compaction, which finds the newest offset of each key in the dirty range.

use std::sync::Arc;

use mainstem_env::Fs;
use mainstem_record::{BatchHeader, Offset, records};

use super::{
    CompactError,
    aborted::Aborted,
    offset_map::{OffsetMap, RecordKind},
    walk::{SourceSegment, Step, Visit, Walk},
};

/// A scan of the dirty records that fills the offset map.
pub(super) struct Survey {
    walk: Walk,
    from: Offset,
    /// The offset at which the survey ends at the latest. At most the last stable offset.
    limit: Offset,
    map: OffsetMap,
    aborted: Aborted,
    decompressed_bytes_max: usize,
}

// === impl Survey ===

impl Survey {
    /// Creates a survey of the offsets `from..limit`, which `sources` must cover.
    pub(super) fn new(
        fs: Arc<dyn Fs>,
        sources: Arc<[SourceSegment]>,
        from: Offset,
        limit: Offset,
        map: OffsetMap,
        aborted: Aborted,
        decompressed_bytes_max: usize,
    ) -> Self {
        Self {
            walk: Walk::new(fs, sources),
            from,
            limit,
            map,
            aborted,
            decompressed_bytes_max,
        }
    }

    /// Reads about `budget` more bytes. Returns true when the survey is finished.
    pub(super) fn step(&mut self, budget: &mut u64) -> Result<bool, CompactError> {
        let from = self.from;
        let unpack = self.decompressed_bytes_max;
        let map = &mut self.map;
        let limit = &mut self.limit;
        let aborted = &self.aborted;
        let step = self.walk.step(budget, |header, batch| {
            if header.base_offset >= *limit {
                return Ok(Visit::Stop);
            }
            let has_no_keys = header.attributes.is_control() || aborted.has(header);
            if header.next_offset() <= from || has_no_keys {
                return Ok(Visit::Next);
            }
            if let Some(full_at) = put_keys(map, header, batch, from, unpack)? {
                *limit = full_at.min(*limit);
                return Ok(Visit::Stop);
            }
            Ok(Visit::Next)
        })?;
        Ok(step != Step::More)
    }

    /// Returns the map, the aborted transactions and the offset up to which both are complete.
    pub(super) fn finish(self) -> (OffsetMap, Aborted, Offset) {
        (self.map, self.aborted, self.limit)
    }
}

/// Puts the keys of a batch into the map. Returns the offset of the first record that did not fit.
fn put_keys(
    map: &mut OffsetMap,
    header: &BatchHeader,
    batch: &[u8],
    from: Offset,
    decompressed_bytes_max: usize,
) -> Result<Option<Offset>, CompactError> {
    if header.record_count == 0 {
        return Ok(None);
    }

    for record in records(batch, decompressed_bytes_max)?.iter() {
        let record = record?;
        if let Some(key) = record.key
            && record.offset >= from
            && !map.put(key, RecordKind::of(header, &record), record.offset)
        {
            return Ok(Some(record.offset));
        }
    }
    Ok(None)
}
