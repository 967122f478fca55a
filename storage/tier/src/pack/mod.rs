//! Packs: neighbouring sealed segments in one object.
//!
//! ```text
//! { header  batches  index  dictionary }+
//! ```
//! The batches are the segment's file, verbatim. The header is the segment's [`Entry`] in a frame, so
//! a pack can be read without a manifest.

mod check;
#[cfg(test)]
mod tests;
mod write;

use bytes::Bytes;

pub use self::{
    check::{PackCheck, verify_pack},
    write::{PackError, PackSegment, write_pack},
};
use crate::{
    format::{self, Flaw, ObjectError, frame, unframe},
    key::{Key, Kind},
    manifest::{Entry, entry::HEADER_BYTES},
    store::Store,
};

impl Entry {
    /// Encodes the header that precedes the segment in the pack.
    pub fn header(&self) -> Bytes {
        frame(Kind::Pack, |out| self.encode(out))
    }

    /// Parses the header at the start of `bytes`, which were read at `position` of `pack`.
    pub fn from_header(pack: Key, position: u64, bytes: &[u8]) -> Result<Self, Flaw> {
        let header = bytes.get(..HEADER_BYTES as usize).ok_or(Flaw::Truncated)?;
        let is_here = |entry: &Self| (entry.pack, entry.position) == (pack, position);
        unframe(Kind::Pack, header, |fields| {
            Self::decode(fields).filter(is_here)
        })
    }
}

/// Reads the headers of a pack of `bytes` bytes, up to the first flaw, and adds the entries to
/// `entries`. Each entry takes one request.
pub async fn read_entries(
    store: &dyn Store,
    pack: Key,
    bytes: u64,
    entries: &mut Vec<Entry>,
) -> Result<(), ObjectError> {
    let mut position = 0;
    while position < bytes {
        let entry = match read_header(store, pack, position).await {
            // One bad read must not lose the rest of the pack.
            Err(ObjectError::Damaged { .. }) => read_header(store, pack, position).await?,
            read => read?,
        };
        position = entry.pack_range().end;
        if position > bytes {
            return Err(Flaw::Truncated.of(pack));
        }
        entries.push(entry);
    }
    Ok(())
}

async fn read_header(store: &dyn Store, pack: Key, position: u64) -> Result<Entry, ObjectError> {
    let header = format::get(store, pack, position..position + HEADER_BYTES).await?;
    Entry::from_header(pack, position, &header).map_err(|flaw| flaw.of(pack))
}
