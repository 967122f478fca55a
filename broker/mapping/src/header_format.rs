//! The binary and the text forms of the headers that the broker writes.
//!
//! Some Kafka frameworks decode every header as UTF-8, and drop a record if that fails. So each binary header
//! has a text form too. No text form that the broker writes can be taken for a binary one, and readers
//! accept both.

use std::borrow::Cow;

use base64::{Engine, engine::general_purpose::STANDARD};
use mainstem_config::NumberHeaders;

/// The value of a header that holds a number, stored without an allocation.
pub(crate) type ShortValue = smallvec::SmallVec<[u8; 24]>;

/// The choice of the broker's headers that are written as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderFormat {
    /// The headers that only the broker reads are text.
    OpaqueAsText,
    /// All headers are text.
    Text,
}

impl HeaderFormat {
    /// The format that `mqtt.header.format` selects.
    pub fn of(numbers: NumberHeaders) -> Self {
        match numbers {
            NumberHeaders::Binary => Self::OpaqueAsText,
            NumberHeaders::Text => Self::Text,
        }
    }

    /// Encodes an opaque header in base64. Its `binary` form begins with a control character.
    pub fn opaque(binary: &[u8]) -> Vec<u8> {
        STANDARD.encode(binary).into_bytes()
    }

    /// The binary form of a value that [`HeaderFormat::opaque`] has returned. A record from below
    /// feature level 4 holds the binary form itself.
    pub fn read_opaque(value: &[u8]) -> Cow<'_, [u8]> {
        STANDARD
            .decode(value)
            .map_or(Cow::Borrowed(value), Cow::Owned)
    }

    /// Encodes a header that holds `number`, given the `binary` form. The text form is decimal,
    /// with a leading zero if it would otherwise have the length of the binary form.
    pub(crate) fn number(self, number: i64, binary: &[u8]) -> ShortValue {
        if self != Self::Text {
            return binary.into();
        }
        let mut text = number.to_string();
        if text.len() == binary.len() {
            text = format!("{number:0width$}", width = binary.len() + 1);
        }
        text.as_bytes().into()
    }
}

/// Reads either form of a number that the broker has written, whose binary form has `N` bytes.
pub(crate) fn read_number<T: std::str::FromStr, const N: usize>(
    value: &[u8],
    from_binary: fn([u8; N]) -> T,
) -> Option<T> {
    match value.try_into() {
        Ok(binary) => Some(from_binary(binary)),
        Err(_) => read_decimal(value),
    }
}

/// Reads the text form of a number, whatever its length.
pub(crate) fn read_decimal<T: std::str::FromStr>(value: &[u8]) -> Option<T> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_of_every_length_round_trip_in_both_forms() {
        for format in [HeaderFormat::OpaqueAsText, HeaderFormat::Text] {
            for seconds in [0, 60, 3600, 86_400, 0x3336_3030, u32::MAX] {
                let value = format.number(seconds.into(), &seconds.to_be_bytes());
                assert_eq!(read_number(&value, u32::from_be_bytes), Some(seconds));
            }
            for id in [-1, -1_234_567, 12_345_678, i64::MAX] {
                let value = format.number(id, &id.to_be_bytes());
                assert_eq!(read_number(&value, i64::from_be_bytes), Some(id));
            }
        }
        assert_eq!(*HeaderFormat::Text.number(3600, &[0; 4]), *b"03600");
    }

    #[test]
    fn opaque_values_are_read_in_both_forms() {
        let binary = [0, 65, 65, 255];
        for stored in [binary.to_vec(), HeaderFormat::opaque(&binary)] {
            assert_eq!(*HeaderFormat::read_opaque(&stored), binary);
        }
    }
}
