//! Reads as much of a ring as possible, for display.

use std::{path::Path, sync::Arc};

use mainstem_env::File;

use super::{
    file,
    header::Header,
    record::Head,
    replay::{Piece, pieces_of},
    scan::{self, Hole},
};
use crate::error::LogError;

/// The readable contents of a ring.
pub(crate) struct Inspected {
    pub(crate) header: Header,
    /// The readable records from the newest record's trim point on, in write order.
    pub(crate) records: Vec<Record>,
    /// The missing record that would make a start fail, if any.
    pub(crate) hole: Option<Hole>,
}

/// One readable record of a ring.
pub(crate) struct Record {
    /// The record's byte position in the ring.
    pub(crate) position: u64,
    pub(crate) head: Head,
    /// One piece for each entry.
    pub(crate) pieces: Vec<Piece>,
}

/// Reads the ring in `file`. Blocks.
///
/// # Errors
/// The errors of replay at a start, except that a missing record is no error.
pub(crate) fn inspect(file: &Arc<dyn File>, path: &Path) -> Result<Inspected, LogError> {
    let header = file::read_header(&**file, path)?;
    let mut inspected = Inspected {
        header,
        records: Vec::new(),
        hole: None,
    };
    if !header.open {
        return Ok(inspected);
    }

    let found = scan::find(&**file, header.ring, header.bytes).map_err(LogError::io(path))?;
    let trim = found.last_key_value().map_or(0, |(_, last)| last.head.trim);
    for (_, found) in found.range(trim..) {
        let record = scan::read(&**file, found.position, &found.head, header.bytes);
        let Some((head, entries)) = record.map_err(LogError::io(path))? else {
            continue;
        };
        inspected.records.push(Record {
            position: found.position,
            head,
            pieces: pieces_of(file, found.position, entries).collect(),
        });
    }

    inspected.hole = scan::live(found).err();
    Ok(inspected)
}
