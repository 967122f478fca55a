//! Looks up tiered records by timestamp.

use std::ops::Range;

use mainstem_env::BoxFuture;
use mainstem_log::{Sought, TimeFound, find_in_batch};
use mainstem_record::{Offset, TimestampMs};

use super::{Failure, Reader, Tiered, failure, segment::Cursor, streams::Pace};
use crate::{Entry, cache::Fault};

/// A look-up by time.
#[derive(Clone, Debug)]
pub struct TimeSearch {
    /// The record to find.
    pub sought: Sought,
    /// The range to search: the records from `start` on, in the segments that begin below `end`.
    pub offsets: Range<Offset>,
    /// The maximum decompressed size of a batch. A larger batch counts as corrupt.
    pub decompressed_bytes_max: usize,
}

impl Reader {
    /// Finds the sought record. The search normally reads the manifest, one index and one chunk. If
    /// a segment's best record is below the start, the rest of that segment is read too.
    ///
    /// [`Sought::Highest`] considers all tiered segments from the start on, whatever the end.
    pub fn find<'a>(
        &'a self,
        of: &'a Tiered,
        search: &'a TimeSearch,
    ) -> BoxFuture<'a, Result<TimeFound, Failure>> {
        Box::pin(async move {
            let mut from = search.offsets.start;
            let manifest = self.manifest(of, from).await?;
            if let Sought::AtLeast(at_least) | Sought::ArrivedSince(at_least) = search.sought {
                while let Some(entry) = manifest.at_time(at_least, from, self).await?
                    && entry.base < search.offsets.end
                {
                    if let Some(found) = self.find_in(&entry, search.sought, search).await? {
                        return Ok(Some(found));
                    }
                    from = entry.end;
                }
                return Ok(None);
            }
            let mut best: TimeFound = None;
            let likeliest = manifest.highest(from, self).await?;
            for entry in &likeliest {
                let top = Sought::AtLeast(entry.max_timestamp);
                let found = match self.find_in(entry, top, search).await? {
                    None => self.find_in(entry, Sought::Highest, search).await?,
                    found => found,
                };
                best = higher(best, found);
            }

            // An entry's highest timestamp may be the arrival of a backdated record, and then
            // another entry may hold a better one.
            while let Some((_, top)) = best
                && let Some(above) = top.0.checked_add(1)
                && let Some(entry) = manifest.at_time(TimestampMs(above), from, self).await?
            {
                if likeliest.iter().all(|searched| searched.base != entry.base) {
                    best = higher(best, self.find_in(&entry, Sought::Highest, search).await?);
                }
                from = entry.end;
            }
            Ok(best)
        })
    }

    async fn find_in(
        &self,
        entry: &Entry,
        sought: Sought,
        search: &TimeSearch,
    ) -> Result<TimeFound, Failure> {
        let segment = self.segment(entry).await?;
        let index = &segment.index;
        let from = search.offsets.start;
        let mut at_least = sought.floor();
        let start = index.by_timestamp(at_least).0.max(index.by_offset(from).0);

        let mut cursor = Cursor::new(&self.cache, &segment, Pace::SINGLE);
        let mut position = start;
        let mut best = None;
        let readers = self.streams.lock().len() + 1;
        let room = self.cache.room() / readers;
        while position < index.bytes() {
            let header = cursor.header(position).await?;
            if header.last_offset() >= from && header.max_timestamp >= at_least {
                let batch = cursor.batch(position, &header).await?;
                let offsets = from..entry.end;
                let limit = search.decompressed_bytes_max;
                let look = move || find_in_batch(&batch, sought, offsets, limit);
                let found = self
                    .env
                    .blocking("tier-time", look)
                    .await
                    .ok_or_else(|| failure(entry, Fault::stopping()))?;
                best = higher(best, found.ok_or_else(|| cursor.corrupt(position))?);
                match (best, sought) {
                    (Some(_), Sought::AtLeast(_) | Sought::ArrivedSince(_)) => break,
                    (Some((_, top)), _) => at_least = TimestampMs(top.0.saturating_add(1)),
                    (None, _) => {}
                }
            }

            position += header.size_bytes() as u64;
            cursor.pace = Pace::of(position - start, false, room);
        }

        Ok(best)
    }
}

/// Returns the record with the higher timestamp, or `earlier` if the timestamps are equal.
fn higher(earlier: TimeFound, later: TimeFound) -> TimeFound {
    match (earlier, later) {
        (Some((_, first)), Some((_, second))) if second > first => later,
        _ => earlier.or(later),
    }
}
