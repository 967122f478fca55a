//! Checks the batches, the digest and the index file of one segment.

use std::{
    io,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{BatchHeader, Offset};
use twox_hash::XxHash3_128;

use super::{
    Checker, Finding, Problem, bit_rot,
    compare::Compare,
    layout::{PartitionDir, SegmentFiles},
    walk::{Expected, Step, Walk},
};
use crate::{
    directory::paths,
    integrity::{bad_sectors, digest::chunk_range, parity::Parity},
    recovery::checkpoint::SyncedPoint,
    segment::{
        index_file::{self, Contents, INDEX_FILE_BYTES_MAX, Labelled},
        scan::{Bad, BatchRule, read_range},
    },
    select::dictionary::{Directory, StoredRun},
};

/// The facts about a checked segment that the chain check needs.
pub(super) struct Checked {
    /// The offset after the last record.
    pub(super) end: Offset,
    pub(super) is_sealed: bool,
    pub(super) is_compacted: bool,
    /// The trailing bytes after the last valid batch, in a segment without an index file.
    pub(super) torn: Option<Torn>,
}

/// Bytes above the synced point that do not form a whole batch. These are a torn tail if no segment
/// follows.
pub(super) struct Torn {
    pub(super) position: u64,
    pub(super) bytes: u64,
    /// The reason why the first of these bytes are not a batch.
    pub(super) reason: String,
}

/// Reads and decodes an index file or a snapshot.
pub(super) fn index_file(fs: &dyn Fs, path: &Path) -> Result<Contents, Problem> {
    let unusable = |reason| match path.extension() {
        Some(extension) if extension == paths::SNAPSHOT => Problem::RecoveryPoint { reason },
        _ => Problem::IndexFile { reason },
    };
    let bytes = fs
        .read(path, INDEX_FILE_BYTES_MAX)
        .map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge | io::ErrorKind::UnexpectedEof => {
                unusable(error.to_string())
            }
            _ => Problem::unread(fs, path, &error),
        })?;
    let interval = 1;
    index_file::decode(&bytes, interval, i64::MAX).map_err(|error| unusable(error.to_string()))
}

// === impl Checker ===

impl Checker<'_> {
    /// Checks a segment that has a `.log` file. Returns `None` if the file could not be read.
    pub(super) fn segment(
        &mut self,
        partition: &PartitionDir,
        files: &SegmentFiles,
        synced: Option<SyncedPoint>,
    ) -> Option<Checked> {
        let path = paths::segment(&partition.path, files.base, files.id);
        let file = match self.fs.open(&path, OpenMode::Read) {
            Ok(file) => file,
            Err(error) => {
                self.found(Finding::unread(self.fs, &path, &error));
                return None;
            }
        };
        self.summary.segments += 1;

        let index_path = path.with_extension(paths::INDEX);
        // A segment that is sealed during the check gets an index file before the next segment
        // exists.
        let sealed = files.index || self.fs.exists(&index_path).unwrap_or(false);
        let checked = if sealed {
            self.summary.sealed += 1;
            match self.index(&index_path, files) {
                Some(contents) => {
                    self.dictionary(&index_path, &contents);
                    self.sealed(
                        &path,
                        &*bad_sectors::of_sealed(file, None, &path, None),
                        &contents,
                    )
                }
                None => self.unindexed(
                    &path,
                    &bad_sectors::of_sealed(file, None, &path, None),
                    files,
                    None,
                ),
            }
        } else {
            let target = (partition.id, files.id, files.base);
            match self.with_journal(file, &path, target) {
                Ok(file) => {
                    if files.snapshot {
                        self.snapshot(&path.with_extension(paths::SNAPSHOT), &*file, files);
                    }
                    self.unindexed(&path, &file, files, synced)
                }
                Err(error) => Err(error),
            }
        };

        match checked {
            Ok(checked) => Some(checked),
            Err(error) => {
                self.found(Finding::unread(self.fs, &path, &error));
                None
            }
        }
    }

    fn index(&mut self, path: &Path, files: &SegmentFiles) -> Option<Contents> {
        let problem = match index_file(self.fs, path) {
            Ok(contents)
                if contents.header.segment == files.id && contents.header.base == files.base =>
            {
                return Some(contents);
            }
            Ok(_) => Problem::IndexFile {
                reason: "it belongs to another segment".to_owned(),
            },
            Err(problem) => problem,
        };
        self.found(Finding::new(path, problem));
        None
    }

    /// Checks that the dictionary is intact, and lists only positions inside the segment.
    fn dictionary(&mut self, path: &Path, contents: &Contents) {
        if contents.header.labelled == Labelled::Seekable {
            return self.seekable_dictionary(path, contents);
        }
        if contents.header.labelled != Labelled::Yes {
            return;
        }

        let read = self
            .fs
            .open(path, OpenMode::Read)
            .and_then(|file| index_file::read_labels(&*file));
        let problem = match read {
            Ok(Ok(Some(dictionary))) => {
                let mut within = true;
                let listed = dictionary.list(|_, positions| {
                    let last = positions.last().copied().map_or(0, u64::from);
                    within &= positions.is_empty() || last < contents.header.bytes;
                });
                if listed.is_some() && within {
                    return;
                }
                Problem::IndexFile {
                    reason: "the label dictionary does not match the batches".to_owned(),
                }
            }
            Ok(Ok(None)) => Problem::IndexFile {
                reason: "the label dictionary is missing".to_owned(),
            },
            Ok(Err(error)) => Problem::IndexFile {
                reason: error.to_string(),
            },
            Err(error) => Problem::unread(self.fs, path, &error),
        };
        self.found(Finding::new(path, problem));
    }

    /// Checks that every block is intact, and that every run lies in the segment.
    fn seekable_dictionary(&mut self, path: &Path, contents: &Contents) {
        let file = self.fs.open(path, OpenMode::Read);
        let read = file.and_then(|file| index_file::read_dictionary(&*file, 0..u64::MAX));
        let is_inside = |run: &StoredRun| {
            let offsets = &run.coverage.offsets;
            contents.header.base <= offsets.start && offsets.end <= contents.header.end
        };
        let reason = match read.map(|bytes| bytes.map(|bytes| Directory::list(&bytes, |_, _| {}))) {
            Ok(Some(Some(directory))) if directory.runs.iter().all(is_inside) => return,
            Ok(Some(_)) => "the label dictionary does not match the batches",
            Ok(None) => "the label dictionary is missing",
            Err(error) => return self.found(Finding::unread(self.fs, path, &error)),
        };
        let reason = reason.to_owned();
        self.found(Finding::new(path, Problem::IndexFile { reason }));
    }

    /// Checks a sealed segment against the index file.
    fn sealed(&mut self, path: &Path, file: &dyn File, contents: &Contents) -> io::Result<Checked> {
        let header = &contents.header;
        let len = file.len()?;
        if len < header.bytes {
            let problem = Problem::Short {
                bytes: len,
                expected: header.bytes,
            };
            self.found(
                Finding::new(path, problem)
                    .at(len)
                    .of(header.base, header.end),
            );
        } else if len > header.bytes {
            let bytes = len - header.bytes;
            self.found(Finding::new(path, Problem::Beyond { bytes }).at(header.bytes));
        }

        let limit = len.min(header.bytes);
        let parity = self.parity(&path.with_extension(paths::INDEX));
        let corrupted = match header.compacted_from {
            Some(_) if limit == header.bytes => bit_rot::find(file, contents, parity.as_deref())?,
            _ => None,
        };
        if let Some((position, batch, _)) = &corrupted {
            let reason = "a bit of its base offset or leader epoch is flipped".to_owned();
            let finding = Finding::new(path, Problem::Batch { reason }).at(*position);
            self.found(finding.of(batch.base_offset, batch.next_offset()));
        }

        // The remaining checks use the restored bytes.
        let file = corrupted.as_ref().map_or(file, |(_, _, restored)| restored);
        let expected = Expected {
            base: header.base,
            rule: Some(BatchRule::new(header.epoch, header.compacted_from)),
            limit,
            entries: contents.index.entries(),
        };
        let mut compare = Compare::new(contents);
        let mut walk = Walk::new(file, expected);
        let mut damaged = Vec::new();
        loop {
            match walk.step()? {
                Step::Batch { header, position } => {
                    self.good(&header);
                    compare.transactions.batch(&mut walk, &header, position)?;
                    if !compare.batch(&header, position) {
                        let index_path = path.with_extension(paths::INDEX);
                        let offsets = (header.base_offset, header.next_offset());
                        let finding = Finding::new(index_path, Problem::IndexEntry).at(position);
                        self.found(finding.of(offsets.0, offsets.1));
                    }
                }
                Step::Bad {
                    position,
                    base,
                    end,
                    reason,
                } => {
                    let problem = Problem::Batch {
                        reason: reason.to_string(),
                    };
                    damaged.push(position);
                    let end_of_damage = end.unwrap_or(header.end);
                    self.found(
                        Finding::new(path, problem)
                            .at(position)
                            .of(base, end_of_damage),
                    );
                    if end.is_none() {
                        break;
                    }
                }
                Step::End => break,
            }
        }

        if limit == header.bytes {
            if damaged.is_empty() {
                // Compaction may have emptied the end.
                let next = walk.place().1;
                if next > header.end {
                    self.other_end(path, header.bytes, next, header.end);
                }
                let index_path = path.with_extension(paths::INDEX);
                self.compare_totals(&index_path, contents, &compare);
            }

            let found = self.digest(path, file, contents, &damaged)?;
            if found.is_some() && parity.is_some() && found != parity {
                let reason = "the parity does not match the batches".to_owned();
                let index_path = path.with_extension(paths::INDEX);
                self.found(Finding::new(index_path, Problem::IndexFile { reason }));
            }
        }

        Ok(Checked {
            end: header.end,
            is_sealed: true,
            is_compacted: header.compacted_from.is_some(),
            torn: None,
        })
    }

    fn other_end(&mut self, path: &Path, position: u64, found: Offset, expected: Offset) {
        let problem = Problem::End { found, expected };
        self.found(Finding::new(path, problem).at(position));
    }

    /// Runs the comparisons that need all batches that the index file covers.
    fn compare_totals(&mut self, index_path: &Path, contents: &Contents, compare: &Compare<'_>) {
        let header = &contents.header;
        if compare.entries.len() != compare.next_entry {
            self.found(Finding::new(index_path, Problem::IndexEntry));
        }

        let said = (header.min_timestamp, header.max_timestamp);
        if said != compare.times {
            let problem = Problem::IndexTimes {
                found: said,
                expected: compare.times,
            };
            self.found(Finding::new(index_path, problem));
        }

        if let Some(reason) = compare.transactions.mismatch(contents) {
            self.found(Finding::new(index_path, Problem::IndexFile { reason }));
        }

        let mut producers: Vec<_> = compare.producers.iter().collect();
        producers.sort_unstable_by_key(|(id, _)| **id);
        for (id, (found, expected)) in producers {
            // Compaction removes batches, but keeps the producers' state.
            let agrees = match header.compacted_from {
                Some(_) => found >= expected,
                None => found == expected,
            };
            if *expected != Offset(-1) && !agrees {
                let problem = Problem::Producer {
                    id: *id,
                    found: *found,
                    expected: *expected,
                };
                self.found(Finding::new(index_path, problem));
            }
        }
    }

    /// Returns the parity in an index file, if present.
    fn parity(&self, index_path: &Path) -> Option<Vec<u8>> {
        // A read error has been reported already.
        let index = self.fs.read(index_path, INDEX_FILE_BYTES_MAX).ok()?;
        Some(index_file::parity(&index).ok()??.to_vec())
    }

    /// Verifies the digest of each chunk. A chunk is reported only if no batch in the chunk was
    /// reported. Returns the computed parity if all chunks match.
    fn digest(
        &mut self,
        path: &Path,
        file: &dyn File,
        contents: &Contents,
        damaged: &[u64],
    ) -> io::Result<Option<Vec<u8>>> {
        let header = &contents.header;
        let chunks = contents.digest.chunks().unwrap_or_default();
        let mut parity = Parity::default();
        let mut is_whole = true;
        for (number, digest) in (0..).zip(chunks) {
            let Range { start, end } = chunk_range(number, header.bytes);
            let chunk = read_range(file, start, end)?;
            if chunk.len() as u64 == end - start && XxHash3_128::oneshot(&chunk) == digest {
                parity.add(&chunk);
                continue;
            }

            is_whole = false;
            // A batch may begin before the chunk and be corrupt inside the chunk.
            let told = damaged.iter().any(|position| {
                let batch_end = contents.index.next_after(*position).unwrap_or(header.bytes);
                *position < end && batch_end.max(position + 1) > start
            });
            if !told {
                let bytes = end - start;
                self.found(Finding::new(path, Problem::Digest { bytes }).at(start));
            }
        }

        Ok(is_whole.then(|| parity.into_bytes()))
    }

    /// Checks a segment without an index file, whose end only the batches show.
    fn unindexed(
        &mut self,
        path: &Path,
        file: &Arc<dyn File>,
        files: &SegmentFiles,
        synced: Option<SyncedPoint>,
    ) -> io::Result<Checked> {
        let limit = file.len()?;
        let synced_bytes = synced.map_or(0, |point| point.position);
        if limit < synced_bytes {
            let problem = Problem::Short {
                bytes: limit,
                expected: synced_bytes,
            };
            self.found(Finding::new(path, problem).at(limit));
        }

        let expected = Expected {
            base: files.base,
            rule: None,
            limit,
            entries: &[],
        };
        let mut walk = Walk::new(&**file, expected);
        let ends = |end, torn| Checked {
            end,
            is_sealed: false,
            is_compacted: false,
            torn,
        };

        loop {
            match walk.step()? {
                Step::Batch { header, .. } => self.good(&header),
                Step::Bad {
                    position,
                    base,
                    end,
                    reason,
                } => {
                    if position >= synced_bytes {
                        let torn = Torn {
                            position,
                            bytes: limit - position,
                            reason: reason.to_string(),
                        };
                        return Ok(ends(base, Some(torn)));
                    }

                    let problem = Problem::Batch {
                        reason: reason.to_string(),
                    };
                    let synced_end = synced.map_or(base, |point| point.offset);
                    let finding = Finding::new(path, problem).at(position);
                    self.found(finding.of(base, end.unwrap_or(synced_end.max(base.next()))));
                    if end.is_none() {
                        return Ok(ends(synced_end, None));
                    }
                }
                Step::End => return Ok(ends(walk.place().1, None)),
            }
        }
    }

    /// Checks the recovery point of an active segment against the batches that the point covers.
    fn snapshot(&mut self, path: &Path, file: &dyn File, files: &SegmentFiles) {
        let Some(contents) = self.index(path, files) else {
            return;
        };

        let header = &contents.header;
        let len = file.len().unwrap_or_default();
        if len < header.bytes {
            let problem = Problem::Short {
                bytes: len,
                expected: header.bytes,
            };
            let log = path.with_extension(paths::LOG);
            self.found(Finding::new(log, problem).at(len));
        }

        let mut compare = Compare::new(&contents);
        let expected = Expected {
            base: header.base,
            rule: Some(BatchRule::new(header.epoch, header.compacted_from)),
            limit: len.min(header.bytes),
            entries: contents.index.entries(),
        };
        let mut walk = Walk::new(file, expected);

        // The walk of the whole segment counts the batches and reports corrupt batches.
        loop {
            match walk.step() {
                Ok(Step::Batch { header, position }) => {
                    if compare
                        .transactions
                        .batch(&mut walk, &header, position)
                        .is_err()
                    {
                        return;
                    }
                    if !compare.batch(&header, position) {
                        let finding = Finding::new(path, Problem::IndexEntry).at(position);
                        self.found(finding.of(header.base_offset, header.next_offset()));
                    }
                }
                Ok(Step::End) if len >= header.bytes => {
                    let next = walk.place().1;
                    if next != header.end {
                        self.other_end(path, header.bytes, next, header.end);
                    }
                    self.compare_totals(path, &contents, &compare);
                    return;
                }
                // The segment file continues, so the recovery point ends in the wrong place.
                Ok(Step::Bad {
                    position,
                    reason: Bad::Short,
                    ..
                }) if len > header.bytes => {
                    let reason = "the file is truncated in the middle of a batch".to_owned();
                    self.found(Finding::new(path, Problem::IndexFile { reason }).at(position));
                    return;
                }
                Ok(_) | Err(_) => return,
            }
        }
    }

    fn good(&mut self, header: &BatchHeader) {
        self.summary.batches += 1;
        self.summary.records += u64::try_from(header.record_count).unwrap_or_default();
        self.summary.bytes += header.size_bytes() as u64;
    }
}

/// Returns the offset range of a sealed segment's corrupt batches in the range `bytes`, from the
/// first offset to the one after the last. Returns `None` if no batch there shows corruption.
pub(crate) fn damaged_batches(
    file: &dyn File,
    contents: &Contents,
    bytes: Range<u64>,
) -> Option<(Offset, Offset)> {
    let header = &contents.header;
    let expected = Expected {
        base: header.base,
        rule: Some(BatchRule::new(header.epoch, header.compacted_from)),
        limit: file.len().ok()?.min(header.bytes),
        entries: contents.index.entries(),
    };
    let (position, base) = contents.index.by_position(bytes.start);
    let mut walk = Walk::from(file, expected, position, base);

    let mut damaged: Option<(Offset, Offset)> = None;
    while walk.place().0 < bytes.end {
        match walk.step().ok()? {
            // A batch may begin before the range and be corrupt inside the range.
            Step::Bad { base, end, .. } => {
                let first = damaged.map_or(base, |(first, _)| first);
                let end_of_damage = end.unwrap_or(header.end);
                damaged = Some((first, end_of_damage));
                if end.is_none() {
                    break;
                }
            }
            Step::Batch { .. } => {}
            Step::End => break,
        }
    }

    damaged
}

/// The path of a segment's file of batches.
pub(super) fn log_path(dir: &Path, files: &SegmentFiles) -> PathBuf {
    paths::segment(dir, files.base, files.id)
}
