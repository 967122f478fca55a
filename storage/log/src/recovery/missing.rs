//! Handles an active segment without a file. Either the file was lost, or the process ended before
//! creating the file, in which case nothing was acknowledged in the segment. Only evidence that the
//! log got further distinguishes the two cases.

use std::path::{Path, PathBuf};

use super::{RecoverOptions, active::read_point};
use crate::{
    directory::paths,
    error::LogError,
    partition::spec::{OnLoss, PartitionSpec, SegmentSpec},
};

/// Returns the path of the active segment, if the file is missing and the owner asked for losses to
/// be reported. This must run before old files are removed. Blocks.
///
/// # Errors
/// [`LogError::ActiveSegmentLost`] if the file existed, or if the evidence is lost too.
pub(super) fn find(
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<Option<PathBuf>, LogError> {
    let on_loss = options.open.on_loss;
    let asks = matches!(on_loss, OnLoss::RejectMissing | OnLoss::Reject);
    let active = spec.segments.last();
    let Some(active) = active.filter(|last| asks && last.end.is_none() && last.held) else {
        return Ok(None);
    };

    let path = paths::segment(dir, active.base, active.id);
    if options.fs.exists(&path).map_err(LogError::io(&path))? {
        return Ok(None);
    }

    // A replica that keeps up creates a segment's file before the previous segment is deleted.
    let keeps_up = on_loss == OnLoss::Reject || options.open.is_in_sync;
    let has_deleted_all = keeps_up && spec.segments.len() == 1;
    let existed = options.is_checkpoint_incomplete
        || options
            .synced
            .is_some_and(|synced| synced.segment == active.id)
        || read_point(options, &path, active)?.is_some_and(|point| point.header.bytes > 0)
        || (has_deleted_all && has_only_older_files(options, dir, active)?);
    if existed {
        return Err(LogError::ActiveSegmentLost(path));
    }
    Ok(Some(path))
}

/// Accepts that the file that [`find`] reported missing was never created.
///
/// # Errors
/// [`LogError::ActiveSegmentLost`] if the previous segment is incomplete, which means that the
/// directory is older than the metadata or has lost files.
pub(super) fn accept(
    options: &RecoverOptions,
    path: PathBuf,
    follows_incomplete: bool,
) -> Result<(), LogError> {
    if follows_incomplete {
        return Err(LogError::ActiveSegmentLost(path));
    }
    if options.open.on_loss == OnLoss::Reject {
        tracing::warn!(
            partition = %options.partition, path = %path.display(),
            "the active segment has no file, and nothing shows that it had one: it starts empty"
        );
    }
    Ok(())
}

/// Returns true if the newest file belongs to an earlier segment, other than one that an unclean
/// recovery left empty.
fn has_only_older_files(
    options: &RecoverOptions,
    dir: &Path,
    active: &SegmentSpec,
) -> Result<bool, LogError> {
    let entries = options.fs.read_dir(dir).map_err(LogError::io(dir))?;
    let bases = entries.iter().filter_map(|entry| {
        let (base, _, extension) = paths::parse_segment(&entry.name).ok()?;
        (extension == paths::LOG).then_some(base)
    });
    let newest = bases.max();
    Ok(newest.is_some_and(|base| base < active.base && !active.base.follows_gap_from(base)))
}
