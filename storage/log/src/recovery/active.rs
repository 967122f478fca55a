//! Opens and recovers the active segment.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{Offset, PartitionName, TimestampMs};

use super::{RecoverOptions, salvage, sealed::read_contents, torn};
use crate::{
    directory::paths,
    error::LogError,
    event::PartitionFailure,
    integrity::digest::Digest,
    partition::spec::{OnLoss, SegmentSpec},
    planted::{Bug, planted},
    producer_state::ProducerState,
    recovery::{checkpoint::SyncedPoint, points::put_base_point},
    segment::{
        Segment, SegmentState,
        active::Active,
        file_pool::ShardPool,
        index::Index,
        index_file::Contents,
        open_files::delete_file,
        scan::{
            BatchReader, BatchRule, SEEK_WINDOW_BYTES, Scan, ScanOptions, index_headers, rewrite,
            scan,
        },
    },
};

/// The active segment after recovery.
pub(super) struct RecoveredActive {
    pub(super) segment: Arc<Segment>,
    pub(super) active: Option<Active>,
    pub(super) end: Offset,
    pub(super) dedupe: ProducerState,
    pub(super) failure: Option<PartitionFailure>,
    /// True if the segment was begun on this node, so that the producer state at the base was known
    /// then.
    pub(super) began: bool,
    /// True if the segment was salvaged at full length, with some bytes corrupt.
    pub(super) is_corrupt: bool,
}

/// An active segment that is being opened.
struct Opening<'a> {
    options: &'a RecoverOptions,
    dir: &'a Path,
    spec: &'a SegmentSpec,
    path: PathBuf,
    /// The point up to which the segment is known to be on stable storage.
    synced: Option<SyncedPoint>,
    /// True if the producer state at the segment's base is known.
    producer_state_known: bool,
    began: bool,
}

/// The position at which the scan begins, with the state at that position.
struct Start {
    scan: Scan,
    dedupe: ProducerState,
    created_wall_ms: i64,
    /// The time of the last write before that position, if it is known.
    written_wall_ms: Option<i64>,
}

/// Opens or creates the active segment. If needed, `before` is called for the best available
/// producer state at the segment's base.
pub(super) fn open(
    options: &RecoverOptions,
    dir: &Path,
    spec: &SegmentSpec,
    producer_state_known: bool,
    before: impl FnOnce() -> Result<ProducerState, LogError>,
) -> Result<RecoveredActive, LogError> {
    let fs = &*options.fs;
    let path = paths::segment(dir, spec.base, spec.id);
    // An index file of an unsealed segment would soon be out of date.
    let index_path = path.with_extension(paths::INDEX);
    delete_file(fs, &index_path).map_err(LogError::io(&index_path))?;

    let mut point = read_point(options, &path, spec)?;
    let synced = later(
        options.synced.filter(|s| s.segment == spec.id),
        point.as_ref(),
    );
    if options.open.on_loss == OnLoss::Salvage {
        point = salvage::fitting_point(options, &path, point)?;
    }

    let mut opening = Opening {
        producer_state_known,
        began: point.is_some(),
        synced,
        options,
        dir,
        spec,
        path,
    };

    let file = match options.pool.open(&opening.path, OpenMode::ReadWrite) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let dedupe = match point {
                Some(point) => point.dedupe,
                None => opening.save_base_producer_state(before()?)?,
            };
            return opening.missing(dedupe);
        }
        Err(error) => return Err(LogError::io(opening.path)(error)),
    };

    let len = file.len().map_err(LogError::io(&opening.path))?;
    // Nothing is appended until the producer state is known.
    opening.began |= len > 0;

    let is_new = point.is_none();
    let start = match opening.start_at(point, &*file, len)? {
        Some(start) => start,
        None => Start {
            scan: Scan::new(spec.base, options.index_interval),
            dedupe: if is_new {
                opening.save_base_producer_state(before()?)?
            } else {
                // A recovery point that does not match is evidence of corruption, and is kept.
                before()?
            },
            created_wall_ms: options.wall_ms,
            written_wall_ms: None,
        },
    };
    opening.scan(file, len, start)
}

/// Creates the file of a new active segment, or reuses an existing empty file.
pub(crate) fn create_active(
    fs: &dyn Fs,
    pool: &ShardPool,
    partition: &PartitionName,
    dir: &Path,
    spec: &SegmentSpec,
    index_interval: u32,
    wall_ms: i64,
) -> io::Result<Active> {
    let path = paths::segment(dir, spec.base, spec.id);
    let file = pool.open(&path, OpenMode::Create)?;
    if !file.is_empty()? {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    if !planted(Bug::NoDirectorySync) {
        fs.sync_dir(dir)?;
    }
    let index = Index::new(spec.base, index_interval);
    let segment = active_segment(partition, dir, spec, wall_ms, file.clone(), index, 0);
    Ok(Active::new(segment, file, spec.base, 0, Digest::new()))
}

fn active_segment(
    partition: &PartitionName,
    dir: &Path,
    spec: &SegmentSpec,
    created_wall_ms: i64,
    file: Arc<dyn File>,
    index: Index,
    bytes: u64,
) -> Arc<Segment> {
    let state = SegmentState {
        end: None,
        bytes,
        max_timestamp: index.max_timestamp(),
        open: Some((file, index)),
    };
    Arc::new(Segment::new(partition, dir, spec, created_wall_ms, state))
}

/// Reads the segment's recovery point, if a valid one exists.
pub(super) fn read_point(
    options: &RecoverOptions,
    path: &Path,
    spec: &SegmentSpec,
) -> Result<Option<Contents>, LogError> {
    let ours = |contents: &Contents| {
        let header = &contents.header;
        header.segment == spec.id && header.base == spec.base && header.epoch == spec.epoch
    };
    let path = path.with_extension(paths::SNAPSHOT);
    Ok(read_contents(options, &path)?.filter(ours))
}

/// Returns the later of the two synced points. A recovery point covers only synced data, and may be
/// newer than the checkpoint.
fn later(synced: Option<SyncedPoint>, point: Option<&Contents>) -> Option<SyncedPoint> {
    let point = point.map(|contents| SyncedPoint {
        segment: contents.header.segment,
        offset: contents.header.end,
        position: contents.header.bytes,
    });
    synced
        .into_iter()
        .chain(point)
        .max_by_key(|point| point.position)
}

// === impl Opening ===

impl Opening<'_> {
    fn synced_bytes(&self) -> u64 {
        self.synced.map_or(0, |point| point.position)
    }

    fn salvages(&self) -> bool {
        self.options.open.on_loss == OnLoss::Salvage
    }

    /// Saves the producer state at the base with the segment, because the state's source may be
    /// dropped.
    fn save_base_producer_state(&self, dedupe: ProducerState) -> Result<ProducerState, LogError> {
        if !self.producer_state_known {
            return Ok(dedupe);
        }
        let fs = &*self.options.fs;
        let options = self.options;
        put_base_point(
            fs,
            self.dir,
            self.spec,
            options.index_interval,
            options.wall_ms,
            &dedupe,
        )
        .map_err(LogError::io(&self.path))?;
        if !dedupe.is_empty() {
            fs.sync_dir(self.dir).map_err(LogError::io(self.dir))?;
        }
        Ok(dedupe)
    }

    fn missing(self, dedupe: ProducerState) -> Result<RecoveredActive, LogError> {
        let options = self.options;
        let spec = self.spec;
        if self.synced_bytes() == 0 || self.salvages() {
            let interval = options.index_interval;
            let active = create_active(
                &*options.fs,
                &options.pool,
                &options.partition,
                self.dir,
                spec,
                interval,
                options.wall_ms,
            )
            .map_err(LogError::io(&self.path))?;
            return Ok(RecoveredActive {
                segment: active.segment.clone(),
                end: spec.base,
                active: Some(active),
                dedupe,
                failure: None,
                began: self.began,
                is_corrupt: false,
            });
        }

        let state = SegmentState {
            end: None,
            bytes: 0,
            max_timestamp: TimestampMs::NONE,
            open: None,
        };
        let failure = self.failure(0);
        tracing::error!(
            partition = %self.options.partition, %failure,
            "the partition has failed and is read-only"
        );

        Ok(RecoveredActive {
            segment: Arc::new(Segment::new(
                &options.partition,
                self.dir,
                spec,
                options.wall_ms,
                state,
            )),
            active: None,
            end: self.synced.map_or(spec.base, |point| point.offset),
            dedupe,
            failure: Some(failure),
            began: true,
            is_corrupt: false,
        })
    }

    /// Returns the start that the recovery point gives, if the point matches the file. Otherwise
    /// the point is useless, and a scan from the beginning will find the fault.
    fn start_at(
        &self,
        point: Option<Contents>,
        file: &dyn File,
        len: u64,
    ) -> Result<Option<Start>, LogError> {
        let Some(contents) = point else {
            return Ok(None);
        };

        let header = &contents.header;
        // In a salvage, the recovery point is trusted over the corrupt file.
        let goes_on = header.bytes <= len
            && (self.salvages()
                || self
                    .matches_point_end(&contents, file)
                    .map_err(LogError::io(&self.path))?);
        let digest = if !goes_on {
            None
        } else if self.options.clean || self.salvages() {
            Some(contents.digest)
        } else {
            // After a crash of the machine, the last synced chunk is verified again.
            contents
                .digest
                .verify_last(file)
                .map_err(LogError::io(&self.path))?
        };

        let Some(digest) = digest else {
            tracing::warn!(
                partition = %self.options.partition, path = %self.path.display(),
                position = header.bytes, bytes = len,
                "recovery point does not match the segment: ignoring it"
            );
            return Ok(None);
        };

        Ok(Some(Start {
            scan: Scan {
                position: contents.header.bytes,
                next: contents.header.end,
                bad: None,
                index: contents.index,
                digest,
            },
            dedupe: contents.dedupe,
            created_wall_ms: contents.header.created_wall_ms,
            written_wall_ms: contents.written_wall_ms,
        }))
    }

    /// Returns true if the batches from the recovery point's last index entry on end at the point's
    /// byte position and offset. Later batches are numbered from that offset, and the point's
    /// digests cover only bytes. This reads a few headers.
    fn matches_point_end(&self, contents: &Contents, file: &dyn File) -> io::Result<bool> {
        let header = &contents.header;
        let last = header.bytes.saturating_sub(1);
        let (mut position, mut next) = contents.index.by_position(last);
        let rule = BatchRule::of(self.spec);
        let mut reader = BatchReader::new(file, header.bytes, SEEK_WINDOW_BYTES);
        while position < header.bytes {
            let Ok(batch) = reader.header(position)? else {
                return Ok(false);
            };
            if rule.check(&batch, next).is_err() {
                return Ok(false);
            }
            position += batch.size_bytes() as u64;
            next = batch.next_offset();
        }
        Ok(next == header.end)
    }

    /// Scans the segment to find the valid prefix, and truncates a torn tail.
    fn scan(
        mut self,
        file: Arc<dyn File>,
        len: u64,
        start: Start,
    ) -> Result<RecoveredActive, LogError> {
        let scan_options = ScanOptions {
            rule: BatchRule::of(self.spec),
            limit: len,
            stop_at: None,
            wall_ms: self.options.wall_ms,
            decompressed_bytes_max: self.options.decompressed_bytes_max,
        };
        let mut dedupe = start.dedupe;
        let saved_position = start.scan.position;
        let mut scan = scan(&*file, &scan_options, start.scan, &mut dedupe)
            .map_err(LogError::io(&self.path))?;

        let is_corrupt = self.salvages() && self.synced_bytes() <= len;
        if let Some(synced) = self.synced
            && self.salvages()
        {
            let may_end;
            (scan, may_end) =
                salvage::scan_past_corruption(&*file, &scan_options, synced, scan, &mut dedupe)
                    .map_err(LogError::io(&self.path))?;
            self.synced
                .take_if(|synced| may_end && scan.position < synced.position);
        }

        if self.salvages()
            && scan.position >= self.synced_bytes()
            && let Some(end) = self.sound_end(&*file, &scan_options, &scan)?
        {
            // Batches after a corrupt range that may hide a marker are truncated, as if by a power
            // cut.
            scan = salvage::scan_past_corruption(&*file, &scan_options, end, scan, &mut dedupe)
                .map_err(LogError::io(&self.path))?
                .0;
        }
        self.options
            .progress
            .scanned(scan.position - saved_position);

        if scan.position < self.synced_bytes() && !planted(Bug::CutBelowSynced) {
            return self.damaged(file, len, scan, dedupe);
        }

        self.check_tail(&*file, &scan_options, &scan)?;
        if scan.position < len {
            let reason = scan.bad.as_ref().map(ToString::to_string);
            tracing::warn!(
                partition = %self.options.partition, path = %self.path.display(),
                offset = scan.next.0, position = scan.position, cut_bytes = len - scan.position,
                reason,
                "truncating a torn write above the synced position"
            );
            file.set_len(scan.position)
                .map_err(LogError::io(&self.path))?;
        }
        self.make_durable(&*file, scan.position, len)?;

        let segment = active_segment(
            &self.options.partition,
            self.dir,
            self.spec,
            start.created_wall_ms,
            file.clone(),
            scan.index,
            scan.position,
        );
        if scan.position > saved_position {
            // The last write happened some time after the recovery point. Guessing too late is
            // safe, since retention then deletes nothing early.
            segment.note_write(self.options.wall_ms);
        } else if let Some(written_wall_ms) = start.written_wall_ms {
            segment.note_write(written_wall_ms);
        }

        let mut active = Active::new(segment.clone(), file, scan.next, scan.position, scan.digest);
        active.saved_position = saved_position;
        Ok(RecoveredActive {
            segment,
            active: Some(active),
            end: scan.next,
            dedupe,
            failure: None,
            began: self.began,
            is_corrupt,
        })
    }

    /// Returns the end of the valid batches that follow a corrupt batch, if a power cut cannot
    /// explain the corruption.
    fn sound_end(
        &self,
        file: &dyn File,
        options: &ScanOptions,
        scan: &Scan,
    ) -> Result<Option<SyncedPoint>, LogError> {
        if !self.options.open.is_intact {
            return Ok(None);
        }
        salvage::sound_end(file, options, self.spec.id, scan).map_err(LogError::io(&self.path))
    }

    /// Fails if acknowledged records above the synced position may be lost, and the owner asked for
    /// such losses to be reported.
    fn check_tail(
        &self,
        file: &dyn File,
        options: &ScanOptions,
        scan: &Scan,
    ) -> Result<(), LogError> {
        let open = self.options.open;
        if !matches!(open.on_loss, OnLoss::Reject | OnLoss::RejectMissing) {
            return Ok(());
        }
        let has_sound_rest = self.sound_end(file, options, scan)?.is_some();
        if has_sound_rest && open.on_loss == OnLoss::Reject {
            return Err(LogError::ActiveSegmentLost(self.path.clone()));
        }
        let is_lost = if open.is_intact {
            has_sound_rest
                || !torn::is_prefix(file, options, scan).map_err(LogError::io(&self.path))?
        } else {
            self.options.is_journal_lost && !self.options.clean
        };
        if is_lost {
            return Err(LogError::TailLost(self.path.clone()));
        }

        // One of several replicas is verified against the others (R46). If the page cache has
        // survived, the file has everything that the journal had.
        if open.on_loss == OnLoss::Reject && !open.is_intact {
            let mark = self.dir.join(paths::JOURNAL_DROPPED);
            if self.options.fs.exists(&mark).map_err(LogError::io(&mark))? {
                return Err(LogError::JournalDropped(self.path.clone()));
            }
        }
        Ok(())
    }

    /// Rewrites and syncs the bytes above the synced point, under any flush policy, because the new
    /// synced point will cover those bytes. Data written before a crash may be only in the page
    /// cache. If a sync of the earlier process failed, the pages are marked clean although not on
    /// disk.
    fn make_durable(&self, file: &dyn File, position: u64, len: u64) -> Result<(), LogError> {
        let synced_bytes = self.synced_bytes();
        if position > synced_bytes && !planted(Bug::NoRewrite) {
            rewrite(file, synced_bytes, position).map_err(LogError::io(&self.path))?;
        }
        if len > synced_bytes {
            file.sync_all().map_err(LogError::io(&self.path))?;
        }
        // If any byte was synced, the file's name was already made durable.
        if synced_bytes == 0 {
            let fs = &self.options.fs;
            fs.sync_dir(self.dir).map_err(LogError::io(self.dir))?;
        }
        Ok(())
    }

    /// Handles corruption below the synced point: changes no file, and serves the readable batches.
    fn damaged(
        self,
        file: Arc<dyn File>,
        len: u64,
        scan: Scan,
        dedupe: ProducerState,
    ) -> Result<RecoveredActive, LogError> {
        if self.options.open.on_loss == OnLoss::Reject {
            return Err(LogError::ActiveSegmentLost(self.path));
        }

        let reason = scan.bad.as_ref().map(ToString::to_string);
        let failure = self.failure(scan.position);
        tracing::error!(
            partition = %self.options.partition, %failure, reason,
            "the partition has failed and is read-only"
        );

        let spec = self.spec;
        let options = self.options;
        let index = index_headers(
            &*file,
            spec.base,
            BatchRule::of(spec),
            options.index_interval,
            len,
        )
        .map_err(LogError::io(&self.path))?;

        Ok(RecoveredActive {
            segment: active_segment(
                &self.options.partition,
                self.dir,
                spec,
                options.wall_ms,
                file,
                index,
                len,
            ),
            active: None,
            // Readers must get an error at the corruption, not an early end of the log.
            end: self
                .synced
                .map_or(scan.next, |point| point.offset.max(scan.next)),
            dedupe,
            failure: Some(failure),
            began: true,
            is_corrupt: false,
        })
    }

    fn failure(&self, position: u64) -> PartitionFailure {
        PartitionFailure::Damaged {
            path: self.path.clone(),
            position,
            synced: self.synced_bytes(),
        }
    }
}
