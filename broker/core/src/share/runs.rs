//! A map from offsets to values, which stores consecutive offsets as one entry.

use std::{collections::BTreeMap, ops::Range};

use mainstem_record::Offset;

/// Non-overlapping ranges, stored as a map from each range's start to the range's end and value.
#[derive(Debug)]
pub(super) struct Runs<T>(BTreeMap<Offset, (Offset, T)>);

/// The number of offsets in a range.
pub fn count(offsets: &Range<Offset>) -> usize {
    usize::try_from(offsets.end.0.saturating_sub(offsets.start.0)).unwrap_or(0)
}

// === impl Runs ===

impl<T: Clone + PartialEq> Runs<T> {
    pub(super) fn new() -> Self {
        Self(BTreeMap::new())
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (Range<Offset>, &T)> {
        self.0
            .iter()
            .map(|(start, (end, value))| (*start..*end, value))
    }

    pub(super) fn start(&self) -> Option<Offset> {
        self.0.keys().next().copied()
    }

    pub(super) fn get(&self, offset: Offset) -> Option<&T> {
        let (_, (end, value)) = self.0.range(..=offset).next_back()?;
        (offset < *end).then_some(value)
    }

    /// Returns the first run that overlaps `within`, cut to that range.
    pub(super) fn first_in(&self, within: &Range<Offset>) -> Option<(Range<Offset>, &T)> {
        if within.is_empty() {
            return None;
        }

        let before = self
            .0
            .range(..=within.start)
            .next_back()
            .filter(|(_, (end, _))| *end > within.start);
        let (start, (end, value)) = before.or_else(|| self.0.range(within.clone()).next())?;
        Some((within.start.max(*start)..within.end.min(*end), value))
    }

    /// Removes and returns the offsets that [`Runs::first_in`] finds.
    pub(super) fn pop(&mut self, within: &Range<Offset>) -> Option<(Range<Offset>, T)> {
        let (found, _) = self.first_in(within)?;
        let start = *self.0.range(..=found.start).next_back()?.0;
        let (end, value) = self.0.remove(&start)?;
        if start < found.start {
            self.0.insert(start, (found.start, value.clone()));
        }
        if found.end < end {
            self.0.insert(found.end, (end, value.clone()));
        }
        Some((found, value))
    }

    /// Adds offsets that are in no run, and merges the new run with neighbours of the same value.
    pub(super) fn insert(&mut self, offsets: Range<Offset>, value: T) {
        let mut end = offsets.end;
        if let Some(&(next_end, _)) = self.0.get(&end).filter(|next| next.1 == value) {
            self.0.remove(&end);
            end = next_end;
        }
        match self.0.range_mut(..offsets.start).next_back() {
            Some((_, before)) if before.0 == offsets.start && before.1 == value => before.0 = end,
            _ => drop(self.0.insert(offsets.start, (end, value))),
        }
    }
}
