//! Salvages the valid batches of an active segment that has lost records. Corrupt bytes stay in
//! place, and the index leads past the corrupt range. So the segment can be sealed and read like
//! any corrupt sealed segment.

use std::{io, ops::Range, path::Path};

use mainstem_env::{File, OpenMode};
use mainstem_record::{BatchHeader, Offset, PartitionId, SegmentId};

use super::{
    RecoverOptions,
    checkpoint::{Checkpoint, SyncedPoint},
};
use crate::{
    directory::paths,
    error::LogError,
    integrity::digest::{CHUNK_BYTES, Digest},
    producer_state::ProducerState,
    segment::{
        active::Active,
        index::SEGMENT_OFFSETS_MAX,
        index_file::Contents,
        open_files::delete_file,
        scan::{BatchReader, BatchRule, Scan, ScanOptions, WINDOW_BYTES, read_range, scan},
    },
};

/// The size of a batch that holds a transaction marker.
const MARKER_BYTES: usize = 78;

/// Returns `point`, the recovery point of the segment file at `path`. A point that covers more than
/// the file has is deleted instead. Blocks.
pub(super) fn fitting_point(
    options: &RecoverOptions,
    path: &Path,
    point: Option<Contents>,
) -> Result<Option<Contents>, LogError> {
    let fs = &*options.fs;
    let len = match fs.open(path, OpenMode::Read).and_then(|file| file.len()) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        len => len.map_err(LogError::io(path))?,
    };
    if point.as_ref().is_none_or(|point| point.header.bytes <= len) {
        return Ok(point);
    }
    delete_file(fs, &path.with_extension(paths::SNAPSHOT)).map_err(LogError::io(path))?;
    Ok(None)
}

/// Durably sets the synced point to the salvaged segment's end. A later start must neither report
/// the lost records again, nor mistake corruption for a torn write. Blocks.
pub(crate) fn save_point(
    options: &RecoverOptions,
    checkpoint: &Checkpoint,
    id: PartitionId,
    active: &Active,
) -> Result<(), LogError> {
    let point = SyncedPoint {
        segment: active.segment.id,
        offset: active.synced,
        position: active.synced_position,
    };
    checkpoint.set(id, point);
    let written = checkpoint.write(&*options.fs);
    written.map_err(LogError::io(paths::checkpoint(&options.log_dir)))
}

/// Continues a scan that has stopped below the synced point. Also returns whether the segment may
/// end where the scan ends. The segment may not end there if a corrupt range may hide a
/// transaction's marker, because that transaction would get the outcome of the producer's next
/// transaction. Blocks.
pub(super) fn scan_past_corruption(
    file: &dyn File,
    options: &ScanOptions,
    synced: SyncedPoint,
    mut scanned: Scan,
    dedupe: &mut ProducerState,
) -> io::Result<(Scan, bool)> {
    let limit = options.limit.min(synced.position);
    let is_short = limit < synced.position;
    let mut reader = BatchReader::new(file, limit, WINDOW_BYTES);
    while scanned.position < synced.position {
        let start = scanned.position;
        let header = reader.header(start)?.ok();
        let stated_end = header
            .as_ref()
            .map(|header| start + header.size_bytes() as u64);

        let candidates = stated_end.into_iter().chain(start + 1..limit);
        let sound = first_sound(&mut reader, options.rule, scanned.next, candidates, synced)?;
        let at_synced = if !is_short && scanned.next < synced.offset {
            Some((synced.position, synced.offset))
        } else {
            None
        };
        let Some((position, next)) = sound.or(at_synced) else {
            return Ok((scanned, is_short));
        };

        let is_data = |header: BatchHeader| {
            !header.attributes.is_control() && header.size_bytes() > MARKER_BYTES
        };
        let is_one_data_batch = stated_end == Some(position) && header.is_some_and(is_data);
        if !is_one_data_batch && dedupe.transactions.producers().next().is_some() {
            return Ok((scanned, false));
        }

        scanned.index.push_corrupt(scanned.next, start);
        digest_as_corrupt(file, start..position, &mut scanned.digest)?;
        (scanned.position, scanned.next, scanned.bad) = (position, next, None);
        scanned = scan(file, options, scanned, dedupe)?;
    }

    Ok((scanned, true))
}

/// Returns the end of the last valid batch beyond the position where a scan has stopped, if any.
/// Blocks.
pub(super) fn sound_end(
    file: &dyn File,
    options: &ScanOptions,
    segment: SegmentId,
    scanned: &Scan,
) -> io::Result<Option<SyncedPoint>> {
    let mut reader = BatchReader::new(file, options.limit, WINDOW_BYTES);
    let offsets = 1..=SEGMENT_OFFSETS_MAX;
    let mut position = scanned.position + 1;
    let mut end = None;
    while position < options.limit {
        if let Ok(header) = reader.header(position)?
            && offsets.contains(&header.base_offset.0.saturating_sub(scanned.next.0))
            && options.rule.has_epoch(&header)
            && reader.batch(position, &header)?.is_ok()
        {
            position += header.size_bytes() as u64;
            end = Some(SyncedPoint {
                segment,
                offset: header.next_offset(),
                position,
            });
        } else {
            position += 1;
        }
    }
    Ok(end)
}

/// Returns the position and base offset of the first candidate that is a valid batch above `after`.
/// The checksum does not cover the base offset, so the next header or the synced point must confirm
/// the offset.
fn first_sound(
    reader: &mut BatchReader<'_>,
    rule: BatchRule,
    after: Offset,
    candidates: impl Iterator<Item = u64>,
    synced: SyncedPoint,
) -> io::Result<Option<(u64, Offset)>> {
    for position in candidates {
        let Ok(header) = reader.header(position)? else {
            continue;
        };
        let offsets = 1..=SEGMENT_OFFSETS_MAX;
        let fits = offsets.contains(&header.base_offset.0.saturating_sub(after.0));
        if !fits || !rule.has_epoch(&header) || reader.batch(position, &header)?.is_err() {
            continue;
        }
        let end = position + header.size_bytes() as u64;
        let follows = |next: BatchHeader| rule.check(&next, header.next_offset()).is_ok();
        let is_last = (end, header.next_offset()) == (synced.position, synced.offset);
        if is_last || reader.header(end)?.is_ok_and(follows) {
            return Ok(Some((position, header.base_offset)));
        }
    }
    Ok(None)
}

/// Hashes the inverse of the file's bytes, so that the scrub and copies never accept the range as
/// valid.
fn digest_as_corrupt(file: &dyn File, range: Range<u64>, digest: &mut Digest) -> io::Result<()> {
    let mut start = range.start;
    while start < range.end {
        let end = range.end.min(start + CHUNK_BYTES);
        let bytes = read_range(file, start, end)?;
        let inverted: Vec<u8> = bytes.iter().map(|byte| !byte).collect();
        digest.update(&inverted);
        start = end;
    }
    Ok(())
}
