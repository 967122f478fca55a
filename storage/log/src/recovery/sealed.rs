//! Opens sealed segments, and rebuilds missing or corrupt index files.

use std::{io, path::Path, sync::Arc};

use mainstem_env::{File, Fs, OpenMode};
use mainstem_record::{PartitionName, TimestampMs};

use super::{RecoverOptions, dedupe_before};
use crate::{
    directory::paths,
    error::LogError,
    integrity::{bad_sectors, damage::DamageKind, digest::digest_of_chunks},
    partition::spec::SegmentSpec,
    planted::{Bug, planted},
    producer_state::ProducerState,
    segment::{
        Segment, SegmentState,
        index_file::{self, Contents, HEADER_PREFIX_BYTES, Header, INDEX_FILE_BYTES_MAX, Labelled},
        open_files::is_lost,
        scan::{BatchRule, Scan, ScanOptions, read_range, rewrite, scan},
    },
};

/// A sealed segment, with any damage that was found.
type Opened = (Arc<Segment>, Option<DamageKind>);

/// Opens a sealed segment. Damage is not an error here: the damage is returned, and reads of the
/// range fail.
///
/// `before` lists the earlier sealed segments, which are already open.
pub(super) fn open(
    options: &RecoverOptions,
    dir: &Path,
    spec: &SegmentSpec,
    before: &[SegmentSpec],
) -> Result<Opened, LogError> {
    let path = paths::segment(dir, spec.base, spec.id);
    if let Some(header) = good_header(&*options.fs, &path, spec) {
        let opened = options.fs.open(&path, OpenMode::Read);
        let damage = match opened.and_then(|file| file.len()) {
            Ok(len) if len >= header.bytes => None,
            Ok(len) => {
                tracing::error!(
                    partition = %options.partition, path = %path.display(), bytes = len,
                    sealed_bytes = header.bytes,
                    "sealed segment is truncated"
                );
                Some(DamageKind::Short)
            }
            Err(error) => Some(unopened(&options.partition, &path, &error)),
        };
        let state = SegmentState {
            end: spec.end,
            bytes: header.bytes,
            max_timestamp: TimestampMs(header.max_timestamp.max(TimestampMs::NONE.0)),
            open: None,
        };
        let segment = Segment::new(&options.partition, dir, spec, header.created_wall_ms, state);
        segment.set_labelled(header.labelled);
        return Ok((Arc::new(segment), damage));
    }
    let mut dedupe = dedupe_after(options, dir, before)?;
    rebuild(options, dir, spec, None, &mut dedupe)
}

/// Rebuilds the index file of a sealed segment that has no valid one. If the old header is still
/// readable, the batches must match the header's digest. `before` lists the earlier segments.
/// Returns false if nothing was rebuilt.
pub(crate) fn rebuild_index(
    options: &RecoverOptions,
    segment: &Segment,
    before: &[SegmentSpec],
) -> Result<bool, LogError> {
    let spec = segment.spec();
    let dir = segment.path.parent().unwrap_or(&segment.path);
    if decoded(options, dir, &spec)?.is_some() {
        return Ok(false);
    }

    let header = good_header(&*options.fs, &segment.path, &spec);
    let mut dedupe = dedupe_before(options, dir, before)?;
    let (_, damage) = rebuild(options, dir, &spec, header, &mut dedupe)?;
    segment.set_labelled(Labelled::NotYet);
    Ok(damage.is_none())
}

/// Logs that a sealed segment's file cannot be opened, and returns the kind of damage. Only that
/// segment's range is lost.
fn unopened(partition: &PartitionName, path: &Path, error: &io::Error) -> DamageKind {
    if error.kind() == io::ErrorKind::NotFound {
        tracing::error!(%partition, path = %path.display(), "sealed segment is missing");
        DamageKind::Missing
    } else {
        tracing::error!(
            %partition, path = %path.display(), %error,
            "failed to open sealed segment"
        );
        DamageKind::Unreadable
    }
}

/// Returns the producer state at the end of `sealed`: the state in the newest valid index file,
/// plus the later batches. A read error is returned and not ignored, since a forgotten producer
/// could store a batch twice.
pub(super) fn dedupe_after(
    options: &RecoverOptions,
    dir: &Path,
    sealed: &[SegmentSpec],
) -> Result<ProducerState, LogError> {
    let mut dedupe = ProducerState::new(options.expiry_ms);
    let mut unread = Vec::new();
    for spec in sealed.iter().rev() {
        if let Some(contents) = decoded(options, dir, spec)? {
            dedupe = contents.dedupe;
            break;
        }
        let point = last_point(options, dir, spec)?;
        let remembers = point.is_some();
        unread.push((spec, point));
        if remembers {
            break;
        }
    }

    for (spec, point) in unread.into_iter().rev() {
        let path = paths::segment(dir, spec.base, spec.id);
        match options.fs.open(&path, OpenMode::Read) {
            Ok(file) => {
                scan_sealed(options, &*file, spec, point, &mut dedupe)
                    .map_err(LogError::io(path))?;
            }
            // The loss was reported when the segment was opened.
            Err(error) if is_lost(&error) => {
                dedupe = point.map_or(dedupe, |point| point.dedupe);
            }
            Err(error) => return Err(LogError::io(path)(error)),
        }
    }
    Ok(dedupe)
}

/// Returns the index file's header, if valid and for exactly this segment.
pub(crate) fn good_header(fs: &dyn Fs, path: &Path, spec: &SegmentSpec) -> Option<Header> {
    let file = fs.open(&path.with_extension(paths::INDEX), OpenMode::Read);
    let prefix = read_range(&*file.ok()?, 0, HEADER_PREFIX_BYTES as u64).ok()?;
    let header = index_file::decode_header(&prefix).ok()?;
    let ours = header.segment == spec.id
        && header.base == spec.base
        && header.epoch == spec.epoch
        && header.compacted_from == spec.compacted_from
        && Some(header.end) == spec.end;
    ours.then_some(header)
}

/// Decodes the segment's index file, if valid.
fn decoded(
    options: &RecoverOptions,
    dir: &Path,
    spec: &SegmentSpec,
) -> Result<Option<Contents>, LogError> {
    let path = paths::segment(dir, spec.base, spec.id).with_extension(paths::INDEX);
    let ours = |contents: &Contents| {
        contents.header.segment == spec.id && Some(contents.header.end) == spec.end
    };
    Ok(beside(options, &path)?.filter(ours))
}

/// Returns the last recovery point of a sealed segment, which remains if the index file was never
/// written.
pub(super) fn last_point(
    options: &RecoverOptions,
    dir: &Path,
    spec: &SegmentSpec,
) -> Result<Option<Contents>, LogError> {
    let path = paths::segment(dir, spec.base, spec.id).with_extension(paths::SNAPSHOT);
    let ours = |contents: &Contents| {
        contents.header.segment == spec.id
            && contents.header.base == spec.base
            && Some(contents.header.end) <= spec.end
    };
    Ok(beside(options, &path)?.filter(ours))
}

/// Like [`read_contents`], for the files beside a sealed segment. A file that cannot be opened, or
/// has an unreadable sector, counts as missing.
fn beside(options: &RecoverOptions, path: &Path) -> Result<Option<Contents>, LogError> {
    match read_contents(options, path) {
        Err(LogError::Io { source, .. })
            if is_lost(&source) || bad_sectors::is_lost_sector(&source) =>
        {
            tracing::error!(
                partition = %options.partition, path = %path.display(), error = %source,
                "index file or recovery point is unreadable: treating it as missing"
            );
            Ok(None)
        }
        read => read,
    }
}

/// Decodes an index file or a recovery point. Returns `None` if the file is missing or corrupt. Any
/// other read failure is an error.
pub(super) fn read_contents(
    options: &RecoverOptions,
    path: &Path,
) -> Result<Option<Contents>, LogError> {
    let bytes = match options.fs.read(path, INDEX_FILE_BYTES_MAX) {
        Ok(bytes) => bytes,
        Err(error) => match error.kind() {
            io::ErrorKind::NotFound
            | io::ErrorKind::FileTooLarge
            | io::ErrorKind::UnexpectedEof => return Ok(None),
            _ => return Err(LogError::io(path)(error)),
        },
    };
    Ok(index_file::decode(&bytes, options.index_interval, options.expiry_ms).ok())
}

pub(super) fn scan_sealed(
    options: &RecoverOptions,
    file: &dyn File,
    spec: &SegmentSpec,
    point: Option<Contents>,
    dedupe: &mut ProducerState,
) -> io::Result<Scan> {
    let mut scan_options = ScanOptions {
        rule: BatchRule::of(spec),
        limit: file.len()?,
        stop_at: spec.end,
        wall_ms: options.wall_ms,
        decompressed_bytes_max: options.decompressed_bytes_max,
    };

    let mut scanned = Scan::new(spec.base, options.index_interval);
    if let Some(point) = point {
        // The point's producer state covers the batches below the point, and the earlier segments
        // too.
        scan_options.stop_at = Some(point.header.end);
        let mut known = ProducerState::new(options.expiry_ms);
        scanned = scan(file, &scan_options, scanned, &mut known)?;
        scan_options.stop_at = spec.end;
        *dedupe = point.dedupe;
    }

    if scanned.bad.is_none() {
        scanned = scan(file, &scan_options, scanned, dedupe)?;
    }
    options.progress.scanned(scanned.position);
    Ok(scanned)
}

/// Verifies the batches of a segment without a valid index file, and writes the index file. Bytes
/// above the sealed end were never acknowledged, and are truncated. `sealed` is the header of the
/// old index file.
fn rebuild(
    options: &RecoverOptions,
    dir: &Path,
    spec: &SegmentSpec,
    sealed: Option<Header>,
    dedupe: &mut ProducerState,
) -> Result<Opened, LogError> {
    let fs = &*options.fs;
    let path = paths::segment(dir, spec.base, spec.id);
    let mut state = SegmentState {
        end: spec.end,
        bytes: 0,
        max_timestamp: TimestampMs::NONE,
        open: None,
    };
    let file = match fs.open(&path, OpenMode::ReadWrite) {
        Ok(file) => file,
        Err(error) if is_lost(&error) => {
            let damage = unopened(&options.partition, &path, &error);
            let segment = Segment::new(&options.partition, dir, spec, options.wall_ms, state);
            return Ok((Arc::new(segment), Some(damage)));
        }
        Err(error) => return Err(LogError::io(path)(error)),
    };

    let point = last_point(options, dir, spec)?;
    let synced_bytes = point.as_ref().map_or(0, |point| point.header.bytes);
    let whole_point = point
        .as_ref()
        .map(|point| point.header)
        .filter(|header| Some(header.end) == spec.end);
    let created_wall_ms = sealed
        .or(whole_point)
        .map_or(options.wall_ms, |header| header.created_wall_ms);

    let scan = scan_sealed(options, &*file, spec, point, dedupe).map_err(LogError::io(&path))?;
    state.max_timestamp = scan.index.max_timestamp();
    // The scan has hashed every byte, so no chunk is missing.
    let chunks = scan.digest.chunks().unwrap_or_default();
    let digest = digest_of_chunks(&chunks);
    let is_other = sealed
        .as_ref()
        .is_some_and(|sealed| sealed.digest != digest);

    if Some(scan.next) != spec.end || is_other {
        let reason = scan.bad.as_ref().map(ToString::to_string);
        tracing::error!(
            partition = %options.partition, path = %path.display(), position = scan.position,
            reason,
            "sealed segment is corrupt"
        );
        state.bytes = file.len().map_err(LogError::io(&path))?;
        // The highest timestamp may be in the unreadable part.
        state.max_timestamp = TimestampMs(i64::MAX);
        let segment = Segment::new(&options.partition, dir, spec, options.wall_ms, state);
        return Ok((Arc::new(segment), Some(DamageKind::Damaged)));
    }

    state.bytes = scan.position;
    if file.len().map_err(LogError::io(&path))? > scan.position {
        file.set_len(scan.position).map_err(LogError::io(&path))?;
    }
    // Other replicas may have sealed the segment after a sync had failed here.
    if sealed.is_none() && !planted(Bug::NoRewrite) {
        rewrite(&*file, synced_bytes, scan.position).map_err(LogError::io(&path))?;
    }
    file.give_back();
    file.sync_all().map_err(LogError::io(&path))?;

    let (min_timestamp, max_timestamp) = scan.index.time_range();
    let header = Header {
        labelled: Labelled::NotYet,
        segment: spec.id,
        base: spec.base,
        end: scan.next,
        epoch: spec.epoch,
        compacted_from: spec.compacted_from,
        bytes: scan.position,
        min_timestamp,
        max_timestamp,
        created_wall_ms,
        digest,
    };
    let bytes = index_file::encode(&header, &chunks, &scan.index, dedupe);
    let index_path = path.with_extension(paths::INDEX);
    fs.write_atomic(&index_path, &bytes)
        .map_err(LogError::io(&index_path))?;

    let segment = Segment::new(&options.partition, dir, spec, created_wall_ms, state);
    Ok((Arc::new(segment), None))
}
