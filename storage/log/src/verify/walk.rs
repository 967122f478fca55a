//! Walks the batches of a file that may be corrupt, and resumes after the corruption.

use std::io;

use mainstem_env::File;
use mainstem_record::{BatchHeader, Offset};

use crate::segment::{
    index::Entry,
    scan::{Bad, BatchReader, BatchRule, WINDOW_BYTES},
};

/// The expected layout of the file that is walked.
pub(super) struct Expected<'a> {
    pub(super) base: Offset,
    /// The rule for the batches. With `None`, all batches must have the first batch's epoch.
    pub(super) rule: Option<BatchRule>,
    /// The byte position at which the batches end.
    pub(super) limit: u64,
    /// The index entries, in order. The walk resumes at the next entry after corruption.
    pub(super) entries: &'a [Entry],
}

/// A cursor over the batches of a file.
pub(super) struct Walk<'a> {
    expected: Expected<'a>,
    reader: BatchReader<'a>,
    position: u64,
    next: Offset,
    /// The index of the first entry after `position`.
    entry: usize,
}

/// One step of a walk.
pub(super) enum Step {
    /// A valid batch, whose contents [`Walk::bytes`] returns.
    Batch {
        header: BatchHeader,
        position: u64,
    },
    /// A corrupt batch. The walk resumes at offset `end`, or cannot resume if `end` is `None`.
    Bad {
        position: u64,
        base: Offset,
        end: Option<Offset>,
        reason: Bad,
    },
    End,
}

// === impl Walk ===

impl<'a> Walk<'a> {
    pub(super) fn new(file: &'a dyn File, expected: Expected<'a>) -> Self {
        let base = expected.base;
        Self::from(file, expected, 0, base)
    }

    /// Begins at a batch whose position and offset are known.
    pub(super) fn from(
        file: &'a dyn File,
        expected: Expected<'a>,
        position: u64,
        next: Offset,
    ) -> Self {
        let mut walk = Self {
            reader: BatchReader::new(file, expected.limit, WINDOW_BYTES),
            expected,
            position,
            next,
            entry: 0,
        };
        walk.go_to(position, next);
        walk
    }

    /// Returns the position and the expected offset of the next batch.
    pub(super) fn place(&self) -> (u64, Offset) {
        (self.position, self.next)
    }

    pub(super) fn step(&mut self) -> io::Result<Step> {
        if self.position >= self.expected.limit {
            return Ok(Step::End);
        }

        let position = self.position;
        let header = self.reader.header(position)?;
        let checked = match header {
            Ok(header) => match self.belongs(&header) {
                Ok(()) => match self.reader.batch(position, &header)? {
                    Ok(_) => Ok(header),
                    Err(bad) => Err((Some(header), bad)),
                },
                Err(bad) => Err((None, bad)),
            },
            Err(bad) => Err((None, bad)),
        };

        match checked {
            Ok(header) => {
                let rule = BatchRule::new(header.leader_epoch, None);
                self.expected.rule.get_or_insert(rule);
                self.go_to(position + header.size_bytes() as u64, header.next_offset());
                Ok(Step::Batch { header, position })
            }
            Err((header, reason)) => {
                let base = self.next;
                let end = match self.resume(header.as_ref())? {
                    Some((at, next)) => {
                        self.go_to(at, next);
                        Some(next)
                    }
                    None => None,
                };
                Ok(Step::Bad {
                    position,
                    base,
                    end,
                    reason,
                })
            }
        }
    }

    /// Returns the bytes of a batch that a step has returned.
    pub(super) fn bytes(&mut self, position: u64, header: &BatchHeader) -> io::Result<&[u8]> {
        match self.reader.batch(position, header)? {
            Ok(bytes) => Ok(bytes),
            // The batch was valid when the step read the same bytes.
            Err(_) => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    fn go_to(&mut self, position: u64, next: Offset) {
        self.position = position;
        self.next = next;
        let entries = self.expected.entries;
        while entries
            .get(self.entry)
            .is_some_and(|entry| u64::from(entry.position) <= position)
        {
            self.entry += 1;
        }
    }

    /// Fails unless the header fits the current position.
    fn belongs(&self, header: &BatchHeader) -> Result<(), Bad> {
        let rule = self.expected.rule;
        rule.unwrap_or(BatchRule::new(header.leader_epoch, None))
            .check(header, self.next)?;
        let end = self.position.saturating_add(header.size_bytes() as u64);
        let entry = self.expected.entries.get(self.entry);
        let reaches_into = |entry: &Entry| {
            let next = self.expected.base.plus(i64::from(entry.offset));
            u64::from(entry.position) < end || next < header.next_offset()
        };
        if entry.is_some_and(reaches_into) {
            return Err(Bad::Length);
        }
        Ok(())
    }

    /// Returns the position and offset at which to resume after a corrupt batch: directly after the
    /// batch if the length leads to a consecutive batch, or else at the next index entry.
    fn resume(&mut self, header: Option<&BatchHeader>) -> io::Result<Option<(u64, Offset)>> {
        if let Some(header) = header {
            let at = self.position + header.size_bytes() as u64;
            // The last offset delta may be the corrupt field.
            let next = header
                .base_offset
                .plus(i64::from(header.last_offset_delta.max(0)) + 1);
            if at == self.expected.limit {
                return Ok(Some((at, next)));
            }
            if let Ok(after) = self.reader.header(at)?
                && after.base_offset == next
                && after.leader_epoch == header.leader_epoch
            {
                return Ok(Some((at, next)));
            }
        }
        let entry = self.expected.entries.get(self.entry);
        Ok(entry.map(|entry| {
            let next = self.expected.base.plus(i64::from(entry.offset));
            (u64::from(entry.position), next)
        }))
    }
}
