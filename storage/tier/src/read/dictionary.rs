//! Reads parts of a seekable dictionary from a pack.

use std::ops::Range;

use bytes::{Bytes, BytesMut};

use super::{Failure, Reader, failure};
use crate::Entry;

/// A dictionary is downloaded in pages of this size, so that one request serves the look-ups of many readers.
const PAGE_BYTES: u64 = 256 << 10;

impl Reader {
    /// Reads a range of a segment's dictionary, cut off at the dictionary's end. The bytes are not
    /// verified, because each part of a seekable dictionary has a separate checksum.
    pub async fn read_dictionary(
        &self,
        entry: &Entry,
        range: Range<u64>,
    ) -> Result<Bytes, Failure> {
        let place = entry.dictionary_range().unwrap_or_default();
        let end = range.end.min(entry.dictionary.bytes);
        let mut joined = BytesMut::new();
        let mut position = range.start;
        while position < end {
            let first = position - position % PAGE_BYTES;
            let last = entry.dictionary.bytes.min(first + PAGE_BYTES);
            let len = (last - first) as usize;
            let whole = move |bytes: Bytes| (bytes.len() == len).then_some((bytes, len));
            let in_pack = place.start + first..place.start + last;
            let page = self
                .cache
                .parsed(entry.pack, in_pack, whole)
                .await
                .map_err(|fault| failure(entry, fault))?;

            let within = (position - first) as usize..(last.min(end) - first) as usize;
            joined.extend_from_slice(&page[within]);
            position = last;
        }
        Ok(joined.freeze())
    }
}
