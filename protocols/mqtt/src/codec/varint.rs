//! Variable byte integers (1.5.5): 7 bits a byte, least significant first, at most 4 bytes.

use super::DecodeError;

/// The largest value: 4 bytes of 7 bits.
pub const VALUE_MAX: u32 = 268_435_455;

/// The most bytes that a value may take.
pub const BYTES_MAX: usize = 4;

/// Reads an integer at the start of `bytes`. Returns the value and its encoded length, or `None` if
/// the integer is incomplete.
///
/// # Errors
/// Malformed (0x81) if a fifth byte is announced, or if the encoding is not the shortest. The
/// standard requires the shortest form, and two encodings of one length would let an attacker make
/// two parsers disagree.
pub fn read(bytes: &[u8]) -> Result<Option<(u32, usize)>, DecodeError> {
    let mut value = 0u32;
    for (at, &byte) in bytes.iter().take(BYTES_MAX).enumerate() {
        value |= u32::from(byte & 0x7F) << (7 * at);
        if byte & 0x80 == 0 {
            if byte == 0 && at > 0 {
                return Err(DecodeError::malformed(
                    "variable byte integer is not minimally encoded",
                ));
            }
            return Ok(Some((value, at + 1)));
        }
    }
    if bytes.len() >= BYTES_MAX {
        return Err(DecodeError::malformed(
            "variable byte integer is longer than 4 bytes",
        ));
    }
    Ok(None)
}

/// The encoded length of `value`, 1 to 4 bytes. Values above [`VALUE_MAX`] cannot be encoded, and
/// the encoders' size checks reject them first.
pub const fn len(value: u32) -> usize {
    match value {
        0..=0x7F => 1,
        0x80..=0x3FFF => 2,
        0x4000..=0x1F_FFFF => 3,
        _ => 4,
    }
}

/// Appends `value` in its shortest form; see [`len`] for the range.
pub fn write(out: &mut bytes::BytesMut, mut value: u32) {
    debug_assert!(value <= VALUE_MAX);
    loop {
        let byte = (value & 0x7F) as u8;
        value >>= 7;
        if value == 0 {
            out.extend_from_slice(&[byte]);
            return;
        }
        out.extend_from_slice(&[byte | 0x80]);
    }
}
