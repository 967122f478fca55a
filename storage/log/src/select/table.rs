//! Sorted labels with the offsets of their records: a run in memory, or a block of a dictionary.

use std::{cmp::Ordering, ops::Range};

use mainstem_record::Offset;

/// The records that a run covers. A posting is an offset, less the start of its run.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Coverage {
    pub(crate) offsets: Range<Offset>,
    /// The number of records in `offsets`.
    pub(crate) records: u32,
    /// The [`crate::Labels::fingerprint`] under which the records were labelled.
    pub(crate) fingerprint: u64,
    /// Ascending postings that every search returns, such as those of batches that cannot be decoded.
    pub(crate) unlabelled: Vec<u32>,
}

/// The index of a range of offsets.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) coverage: Coverage,
    pub(crate) table: Table,
}

/// Ascending labels, each with ascending postings.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    labels: Vec<u8>,
    postings: Vec<u32>,
    rows: Vec<Row>,
}

/// The ends of one label in [`Table::labels`] and of its postings in [`Table::postings`].
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct Row {
    label_end: u32,
    postings_end: u32,
}

// === impl Coverage ===

impl Coverage {
    pub(crate) fn offset(&self, posting: u32) -> Offset {
        self.offsets.start.plus(i64::from(posting))
    }

    /// The lowest posting at or above `offset`.
    pub(crate) fn posting(&self, offset: Offset) -> u32 {
        u32::try_from((offset.0 - self.offsets.start.0).max(0)).unwrap_or(u32::MAX)
    }

    /// An estimate of the number of records from `offset` on.
    pub(crate) fn records_from(&self, offset: Offset) -> usize {
        let all = u64::from(self.posting(self.offsets.end));
        let left = all.saturating_sub(u64::from(self.posting(offset)));
        (u64::from(self.records) * left / all.max(1)) as usize
    }
}

// === impl Run ===

impl Run {
    pub(crate) fn size_bytes(&self) -> usize {
        self.table.size_bytes() + size_of_val(self.coverage.unlabelled.as_slice())
    }

    /// Merges this run with the run that follows it. `fingerprint` is that of both ranges together.
    pub(crate) fn merge(&self, later: &Self, fingerprint: u64) -> Self {
        assert_eq!(self.coverage.offsets.end, later.coverage.offsets.start);
        let shift = self.coverage.posting(later.coverage.offsets.start);
        let mut unlabelled = self.coverage.unlabelled.clone();
        unlabelled.extend(shifted(&later.coverage.unlabelled, shift));
        Self {
            coverage: Coverage {
                offsets: self.coverage.offsets.start..later.coverage.offsets.end,
                records: self.coverage.records + later.coverage.records,
                fingerprint,
                unlabelled,
            },
            table: self.table.merge(&later.table, shift),
        }
    }
}

fn shifted(postings: &[u32], shift: u32) -> impl Iterator<Item = u32> {
    postings.iter().map(move |posting| posting + shift)
}

// === impl Table ===

impl Table {
    pub(crate) fn with_capacity(rows: usize, label_bytes: usize, postings: usize) -> Self {
        Self {
            labels: Vec::with_capacity(label_bytes),
            postings: Vec::with_capacity(postings),
            rows: Vec::with_capacity(rows),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    pub(crate) fn size_bytes(&self) -> usize {
        self.labels.capacity()
            + self.postings.capacity() * size_of::<u32>()
            + self.rows.capacity() * size_of::<Row>()
    }

    /// Appends a label that is above all others.
    pub(crate) fn push(&mut self, label: &[u8], postings: impl IntoIterator<Item = u32>) {
        self.labels.extend_from_slice(label);
        self.postings.extend(postings);
        self.rows.push(Row {
            label_end: self.labels.len() as u32,
            postings_end: self.postings.len() as u32,
        });
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.labels.shrink_to_fit();
        self.postings.shrink_to_fit();
        self.rows.shrink_to_fit();
    }

    /// The label of a row, or `None` behind the last row.
    pub(crate) fn label(&self, row: usize) -> Option<&[u8]> {
        let end = self.rows.get(row)?.label_end;
        Some(&self.labels[self.before(row).label_end as usize..end as usize])
    }

    pub(crate) fn postings(&self, row: usize) -> &[u32] {
        &self.postings[self.before(row).postings_end as usize..self.rows[row].postings_end as usize]
    }

    /// The labels with their postings.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], &[u32])> {
        (0..self.len()).filter_map(|row| Some((self.label(row)?, self.postings(row))))
    }

    /// The first row whose label is at least `target`.
    pub(crate) fn seek(&self, target: &[u8]) -> usize {
        self.bisect(0..self.len(), target)
    }

    /// As [`Table::seek`], from row `start` on. The cost is the logarithm of the distance.
    pub(crate) fn gallop(&self, mut start: usize, target: &[u8]) -> usize {
        let mut width = 1;
        while self
            .label(start + width - 1)
            .is_some_and(|label| label < target)
        {
            start += width;
            width *= 2;
        }
        self.bisect(start..self.len().min(start + width - 1), target)
    }

    fn bisect(&self, mut rows: Range<usize>, target: &[u8]) -> usize {
        while rows.start < rows.end {
            let middle = rows.start.midpoint(rows.end);
            if self.label(middle).is_some_and(|label| label < target) {
                rows.start = middle + 1;
            } else {
                rows.end = middle;
            }
        }
        rows.start
    }

    fn before(&self, row: usize) -> Row {
        row.checked_sub(1)
            .map_or_else(Row::default, |before| self.rows[before])
    }

    fn merge(&self, later: &Self, shift: u32) -> Self {
        let mut merged = Self::with_capacity(
            self.len() + later.len(),
            self.labels.len() + later.labels.len(),
            self.postings.len() + later.postings.len(),
        );

        let mut left = 0;
        let mut right = 0;
        loop {
            let (label, order) = match (self.label(left), later.label(right)) {
                (Some(one), Some(other)) => match one.cmp(other) {
                    Ordering::Greater => (other, Ordering::Greater),
                    order => (one, order),
                },
                (Some(one), None) => (one, Ordering::Less),
                (None, Some(other)) => (other, Ordering::Greater),
                (None, None) => break,
            };

            if order.is_le() {
                merged.postings.extend_from_slice(self.postings(left));
                left += 1;
            }
            if order.is_ge() {
                merged
                    .postings
                    .extend(shifted(later.postings(right), shift));
                right += 1;
            }
            merged.push(label, []);
        }

        merged.shrink_to_fit();
        merged
    }
}
