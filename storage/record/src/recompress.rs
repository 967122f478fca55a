//! Re-encodes a batch with another codec, for topics that set `compression.type`.
//!
//! Only the encoding of the body changes. The records are not parsed, so all record bytes are
//! preserved, including the attributes that hold MQTT's QoS and retain flag. In the header, only
//! the codec, length and checksum change.

use bytes::BytesMut;

use crate::batch::{
    BATCH_HEADER_BYTES, BatchError, BatchHeader, LOG_OVERHEAD_BYTES, put, seal, whole,
};
use crate::builder::{BATCH_BYTES_MAX, compressed, saturated};
use crate::compression::{Codec, Compression, decompress};

/// Returns a copy of exactly one batch, with the body compressed as `target` specifies.
///
/// # Errors
/// Errors of the header; [`BatchError::Decompress`]; [`BatchError::TooLarge`] if the records take
/// more than `decompressed_bytes_max`, which is also what readers of the result must allow.
pub fn recompress(
    batch: &[u8],
    target: Compression,
    decompressed_bytes_max: usize,
) -> Result<BytesMut, BatchError> {
    let original = whole(batch)?;
    let body = batch.get(BATCH_HEADER_BYTES..).unwrap_or_default();
    let mut result = match original.attributes.codec()? {
        Codec::None if body.len() <= decompressed_bytes_max => compressed(target, body)?,
        codec => compressed(target, &decompress(codec, body, decompressed_bytes_max)?)?,
    };
    if result.len() > BATCH_BYTES_MAX {
        return Err(BatchError::TooLarge {
            bytes_max: BATCH_BYTES_MAX,
        });
    }
    let header = BatchHeader {
        batch_length: saturated(result.len() - LOG_OVERHEAD_BYTES),
        attributes: original.attributes.with_codec(target.codec),
        ..original
    };
    put(&mut result, 0, header.encode());
    seal(&mut result);
    Ok(result)
}
