//! Avro's logical type `decimal`: a big-endian integer in two's complement, with a fixed scale.

use serde_json::{Number, Value};

/// The maximum size of a decimal that is read as a number, which is enough for 76 digits.
const BYTES_MAX: usize = 32;
/// The number of decimal digits that a double always keeps.
const DOUBLE_DIGITS: usize = 15;

/// The number of a decimal's digits after the point.
#[derive(Debug, Clone, Copy)]
pub(super) struct Scale(u8);

impl Scale {
    /// Returns `None` unless `schema` is a valid decimal. Avro ignores an invalid logical type.
    pub(super) fn of(schema: &Value) -> Option<Self> {
        let precision = schema["precision"].as_u64()?;
        let scale = schema.get("scale").map_or(Some(0), Value::as_u64)?;
        let is_valid = schema["logicalType"] == "decimal" && precision >= scale.max(1);
        u8::try_from(scale).ok().filter(|_| is_valid).map(Self)
    }

    /// Returns the decimal as a number, or as the text of a number if a double would round it.
    /// Returns `None` if `bytes` is empty or too long.
    pub(super) fn number(self, bytes: &[u8]) -> Option<Value> {
        let is_negative = *bytes.first().filter(|_| bytes.len() <= BYTES_MAX)? >= 0x80;
        let mut digits = vec![0; 3 * bytes.len()];
        let mut multiply_and_add = |factor: u32, mut carry: u32| {
            for digit in digits.iter_mut().rev() {
                carry += *digit * factor;
                *digit = carry % 10;
                carry /= 10;
            }
        };
        for byte in bytes {
            multiply_and_add(256, u32::from(if is_negative { !byte } else { *byte }));
        }
        if is_negative {
            multiply_and_add(1, 1);
        }
        let digits = digits.into_iter().skip_while(|digit| *digit == 0);
        let digits: String = digits
            .filter_map(|digit| char::from_digit(digit, 10))
            .collect();
        let scale = usize::from(self.0);
        let padded = format!("{digits:0>width$}", width = scale + 1);
        let (whole, fraction) = padded.split_at(padded.len() - scale);
        let sign = if is_negative { "-" } else { "" };
        let text = format!("{sign}{whole}.{}", fraction.trim_end_matches('0'));
        let text = text.trim_end_matches('.');
        let is_exact = digits.trim_end_matches('0').len() <= DOUBLE_DIGITS;
        let number = text.parse::<Number>().ok().filter(|_| is_exact);
        Some(number.map_or_else(|| text.into(), Value::Number))
    }
}
