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
    /// The header that precedes the segment in its pack.
    pub fn header(&self) -> Bytes {
        frame(Kind::Pack, |out| self.encode(out))
    }

    /// Parses the header at the start of `bytes`, which were read at `position` of `pack`.
    pub fn from_header(pack: Key, position: u64, bytes: &[u8]) -> Result<Self, Flaw> {
        let header = bytes.get(..HEADER_BYTES as usize).ok_or(Flaw::Truncated)?;
        let is_here = |entry: &Self| (entry.pack, entry.position) == (pack, position);
        unframe(Kind::Pack, header, |it| Self::decode(it).filter(is_here))
    }
}

/// The entries of a pack of `bytes`, from its headers. Takes one request for each.
pub async fn read_pack_entries(
    store: &dyn Store,
    pack: Key,
    bytes: u64,
) -> Result<Vec<Entry>, ObjectError> {
    let (mut entries, mut position) = (Vec::new(), 0);
    while position < bytes {
        let header = format::get(store, pack, position..position + HEADER_BYTES).await?;
        let entry = Entry::from_header(pack, position, &header).map_err(|flaw| flaw.of(pack))?;
        position = entry.pack_range().end;
        entries.push(entry);
    }
    match position == bytes {
        true => Ok(entries),
        false => Err(Flaw::Truncated.of(pack)),
    }
}
