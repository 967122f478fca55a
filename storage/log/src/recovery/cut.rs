//! Computes the state of an active segment at a truncation offset, by the same scan as recovery and
//! before anything is changed.

use std::path::Path;

use mainstem_env::File;
use mainstem_record::Offset;

use super::{RecoverOptions, active::read_point, held_run, sealed::dedupe_after};
use crate::{
    directory::paths,
    error::LogError,
    partition::spec::SegmentSpec,
    producer_state::ProducerState,
    segment::scan::{BatchRule, Scan, ScanOptions, scan},
};

/// The scan result and producer state of a segment up to an offset.
pub(crate) struct Rebuilt {
    pub(crate) scan: Scan,
    pub(crate) dedupe: ProducerState,
}

/// Scans the last segment of `chain` up to `end`. `file` holds the segment's `bytes`. Returns
/// `None` if no batch ends at `end`, or the recovery point lies above `end` or does not match.
/// Blocks.
pub(crate) fn rebuild(
    options: &RecoverOptions,
    dir: &Path,
    chain: &[SegmentSpec],
    file: &dyn File,
    bytes: u64,
    end: Offset,
) -> Result<Option<Rebuilt>, LogError> {
    let Some((spec, sealed)) = chain.split_last() else {
        return Ok(None);
    };

    let path = paths::segment(dir, spec.base, spec.id);
    let (begin, mut dedupe) = match read_point(options, &path, spec)? {
        Some(point) if point.header.end > end => return Ok(None),
        Some(point) => {
            let read = point.digest.verify_last(file);
            let Some(digest) = read.map_err(LogError::io(&path))? else {
                return Ok(None);
            };
            let begin = Scan {
                position: point.header.bytes,
                next: point.header.end,
                bad: None,
                index: point.index,
                digest,
            };
            (begin, point.dedupe)
        }
        None => {
            let begin = Scan::new(spec.base, options.index_interval);
            (begin, dedupe_after(options, dir, held_run(sealed))?)
        }
    };

    let scan_options = ScanOptions {
        rule: BatchRule::of(spec),
        limit: bytes,
        stop_at: Some(end),
        wall_ms: options.wall_ms,
        decompressed_bytes_max: options.decompressed_bytes_max,
    };
    let scan = scan(file, &scan_options, begin, &mut dedupe).map_err(LogError::io(&path))?;
    Ok(Some(Rebuilt { scan, dedupe }).filter(|rebuilt| rebuilt.scan.next == end))
}
