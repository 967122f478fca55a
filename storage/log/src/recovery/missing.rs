//! An active segment without a file. It was lost, or the process ended before it had created the file, and
//! then nothing was acknowledged in it. Only a sign that the log has got further tells these apart.

use std::path::{Path, PathBuf};

use super::{RecoverOptions, active::read_point};
use crate::{
    directory::paths,
    error::LogError,
    partition::spec::{OnLoss, PartitionSpec, SegmentSpec},
};

/// The path of the active segment, if it has no file and the owner asks to be told. This must run before
/// old files are removed. Blocks.
///
/// # Errors
/// [`LogError::ActiveSegmentLost`] if it had one, or if what would say so is lost too.
pub(super) fn find(
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<Option<PathBuf>, LogError> {
    let on_loss = options.open.on_loss;
    let asks = matches!(on_loss, OnLoss::RejectMissing | OnLoss::Reject);
    let active = spec.segments.last();
    let Some(active) = active.filter(|it| asks && it.end.is_none() && it.held) else {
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
        || options.synced.is_some_and(|it| it.segment == active.id)
        || read_point(options, &path, active)?.is_some_and(|it| it.header.bytes > 0)
        || (has_deleted_all && has_only_older_files(options, dir, active)?);
    if existed {
        return Err(LogError::ActiveSegmentLost(path));
    }
    Ok(Some(path))
}

/// Takes the file that [`find`] has missed for one that was never created.
///
/// # Errors
/// [`LogError::ActiveSegmentLost`] if the segment before it is incomplete: the directory is older than
/// the metadata, or has lost files.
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

/// Whether the newest file is of an earlier segment, other than one that an unclean recovery left empty.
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
