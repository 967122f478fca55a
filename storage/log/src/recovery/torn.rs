//! Distinguishes a torn write from corruption at the end of an active segment whose page cache has
//! survived. Batches are appended in order, so a kill leaves only a prefix of the next valid batch.

use std::io;

use mainstem_env::File;
use mainstem_record::{BATCH_HEADER_BYTES, BatchError, BatchHeader};

use crate::segment::scan::{Scan, ScanOptions, read_range};

/// The position in a batch at which the checksummed bytes begin.
const CHECKSUMMED_FROM: usize = 21;

/// Returns true if a kill could have left the bytes after the position where `scan` stopped.
/// Blocks.
pub(super) fn is_prefix(file: &dyn File, options: &ScanOptions, scan: &Scan) -> io::Result<bool> {
    let start = scan.position;
    let header_end = options.limit.min(start + BATCH_HEADER_BYTES as u64);
    let header = match BatchHeader::parse(&read_range(file, start, header_end)?) {
        Ok(header) => header,
        Err(error) => return Ok(matches!(error, BatchError::Truncated { .. })),
    };
    let is_whole = start + header.size_bytes() as u64 <= options.limit;
    if is_whole || options.rule.check(&header, scan.next).is_err() {
        return Ok(false);
    }
    let bytes = read_range(file, start, options.limit)?;
    Ok(!has_corrupt_length(&header, &bytes))
}

/// Returns true if the batch at the start of `bytes` is complete, although the length field claims
/// more. That is the case if the checksum matches up to the end of `bytes`, or up to an apparent
/// next batch.
fn has_corrupt_length(header: &BatchHeader, bytes: &[u8]) -> bool {
    let next = header.next_offset().0.to_be_bytes();
    let may_end_at = |end: &usize| {
        let rest = bytes.get(*end..).unwrap_or_default();
        rest.iter().zip(&next).all(|(found, due)| found == due)
    };
    let mut crc = 0;
    let mut start = CHECKSUMMED_FROM;
    for end in (BATCH_HEADER_BYTES..=bytes.len()).filter(may_end_at) {
        crc = crc32c::crc32c_append(crc, bytes.get(start..end).unwrap_or_default());
        if crc == header.crc {
            return true;
        }
        start = end;
    }
    false
}
