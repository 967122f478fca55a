//! The file `producer-state`: the producer state at the base offset of the active segment, in a tiered
//! partition whose previous segment is not on this node.
//!
//! Normally that segment's index file holds the state. The active segment's recovery point holds
//! the state only until a later point replaces that one. A restart and other replicas need the
//! state, and must not depend on the object store.
//!
//! The file has the format of a [base point](super::points::base_point). Committed offsets never
//! change, so the file is valid for any segment that begins at the saved offset, and harmless if
//! none does.

use std::{io, path::Path};

use mainstem_env::Fs;
use mainstem_record::Offset;

use super::{RecoverOptions, points::base_point};
use crate::{
    directory::paths,
    error::LogError,
    partition::spec::PartitionSpec,
    producer_state::ProducerState,
    segment::index_file::{self, Contents, INDEX_FILE_BYTES_MAX},
};

/// Replaces the file with a base point, durably. Blocks.
pub(crate) fn save(fs: &dyn Fs, dir: &Path, point: &[u8]) -> io::Result<()> {
    fs.write_atomic(&dir.join(paths::PRODUCER_STATE), point)
}

/// Loads the saved state, if the state is for offset `base`. Blocks.
pub(crate) fn load(
    fs: &dyn Fs,
    dir: &Path,
    base: Offset,
    expiry_ms: i64,
) -> io::Result<Option<ProducerState>> {
    let contents = read(fs, &dir.join(paths::PRODUCER_STATE), expiry_ms)?
        .filter(|contents| contents.header.end == base);
    Ok(contents.map(|contents| contents.dedupe))
}

/// Returns the offset of the saved state. This node need not have the segments below that offset.
/// Blocks.
pub(crate) fn saved_offset(fs: &dyn Fs, dir: &Path) -> Option<Offset> {
    let contents = read(fs, &dir.join(paths::PRODUCER_STATE), i64::MAX).ok()??;
    Some(contents.header.end)
}

/// Reads a file in the index file format. Returns `None` if the file is missing or corrupt. Blocks.
pub(crate) fn read(fs: &dyn Fs, path: &Path, expiry_ms: i64) -> io::Result<Option<Contents>> {
    use io::ErrorKind::{FileTooLarge, NotFound, UnexpectedEof};
    match fs.read(path, INDEX_FILE_BYTES_MAX) {
        // The index interval is irrelevant, since the index is not used.
        Ok(bytes) => Ok(index_file::decode(&bytes, 1, expiry_ms).ok()),
        Err(error) if matches!(error.kind(), NotFound | FileTooLarge | UnexpectedEof) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the state at the base of a tiered partition's active segment, unless the previous
/// segment is held. If the previous segment was dropped while the node was down, the leftover index
/// file has the state. So this must run before such files are removed. Blocks.
pub(super) fn recover(
    options: &RecoverOptions,
    dir: &Path,
    spec: &PartitionSpec,
) -> Result<Option<ProducerState>, LogError> {
    let mut newest_first = spec.segments.iter().rev();
    let active = newest_first
        .next()
        .filter(|last| last.end.is_none() && last.held);
    let follows_held = newest_first.next().is_some_and(|before| before.held);
    if !spec.has_tiered() || follows_held {
        return Ok(None);
    }
    let Some(active) = active else {
        return Ok(None);
    };

    let fs = &*options.fs;
    let expiry_ms = options.expiry_ms;
    if let Some(state) = load(fs, dir, active.base, expiry_ms).map_err(LogError::io(dir))? {
        return Ok(Some(state));
    }

    let state = of_leftover_index(fs, dir, active.base, expiry_ms).map_err(LogError::io(dir))?;
    if let Some(state) = &state {
        let point = base_point(active, options.index_interval, options.wall_ms, state);
        if let Err(error) = save(fs, dir, &point) {
            // The start continues, since removing the dropped segments may be what frees space.
            tracing::warn!(partition = %spec.name, %error, "failed to save the producer state");
        }
    }
    Ok(state)
}

/// Returns the state in a leftover index file that ends at `base`. An index file is written only
/// for a sealed and complete segment.
fn of_leftover_index(
    fs: &dyn Fs,
    dir: &Path,
    base: Offset,
    expiry_ms: i64,
) -> io::Result<Option<ProducerState>> {
    let is_earlier_index = |name: &String| {
        paths::parse_segment(name).is_ok_and(|(at, _, kind)| at < base && kind == paths::INDEX)
    };
    let names = fs.read_dir(dir)?.into_iter().map(|entry| entry.name);
    // Names sort by base offset.
    let Some(newest) = names.filter(is_earlier_index).max() else {
        return Ok(None);
    };
    let contents =
        read(fs, &dir.join(newest), expiry_ms)?.filter(|contents| contents.header.end == base);
    Ok(contents.map(|contents| contents.dedupe))
}
