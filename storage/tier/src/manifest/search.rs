//! Finds a manifest's entries by offset and by time.
//!
//! Each search takes the offset `from` at which records begin to count, and ignores the entries
//! that end at or below `from`. A search loads at most one page, and one more if `from` is inside a
//! page.

use mainstem_record::{Offset, TimestampMs};

use super::{Entry, Manifest, PageSource, PageSummary};

/// The entries that end above `offset`.
pub(super) fn ending_above(entries: &[Entry], offset: Offset) -> &[Entry] {
    let below = entries.partition_point(|entry| entry.end <= offset);
    entries.get(below..).unwrap_or_default()
}

impl Manifest {
    /// Returns the entry that holds `from`, or else the next entry.
    pub async fn at<P: PageSource + ?Sized>(
        &self,
        from: Offset,
        source: &P,
    ) -> Result<Option<Entry>, P::Error> {
        self.at_time(TimestampMs(i64::MIN), from, source).await
    }

    /// Returns the first entry with a timestamp of at least `at_least`. If that entry holds `from`,
    /// the matching record may be below `from`, and the caller must then continue at the entry's
    /// end.
    pub async fn at_time<P: PageSource + ?Sized>(
        &self,
        at_least: TimestampMs,
        from: Offset,
        source: &P,
    ) -> Result<Option<Entry>, P::Error> {
        let first_of = |entries: &[Entry]| {
            ending_above(entries, from)
                .iter()
                .find(|entry| entry.max_timestamp >= at_least)
                .copied()
        };
        for summary in self.pages_above(from) {
            if summary.max_timestamp >= at_least
                && let Some(entry) = first_of(summary.covered(&source.page(summary).await?))
            {
                return Ok(Some(entry));
            }
        }
        Ok(first_of(&self.entries))
    }

    /// Returns the entries that may hold the first record with the highest timestamp, oldest first.
    /// There are two only if the first entry's highest timestamp may belong to a record below
    /// `from`.
    pub async fn highest<P: PageSource + ?Sized>(
        &self,
        from: Offset,
        source: &P,
    ) -> Result<Vec<Entry>, P::Error> {
        let first_run = match self
            .pages_above(from)
            .first()
            .filter(|page| page.base < from)
        {
            Some(first) => ending_above(first.covered(&source.page(first).await?), from).to_vec(),
            None => Vec::new(),
        };
        let listed = || first_run.iter().chain(ending_above(&self.entries, from));

        let whole_pages = self.pages.iter().filter(|page| page.base >= from);
        let top = listed()
            .filter(|entry| entry.base >= from)
            .map(|entry| entry.max_timestamp)
            .chain(whole_pages.map(|page| page.max_timestamp))
            .max();

        let partial = listed().next().filter(|entry| entry.base < from);
        let mut found: Vec<Entry> = Vec::new();
        found.extend(partial.filter(|entry| Some(entry.max_timestamp) >= top));
        if let Some(top) = top {
            let from = partial.map_or(from, |entry| entry.end);
            found.extend(self.at_time(top, from, source).await?);
        }
        Ok(found)
    }

    fn pages_above(&self, offset: Offset) -> &[PageSummary] {
        let below = self.pages.partition_point(|page| page.end <= offset);
        self.pages.get(below..).unwrap_or_default()
    }
}
