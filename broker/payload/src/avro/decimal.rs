//! Avro's logical type `decimal`: a big-endian integer in two's complement, with a fixed scale.

use serde_json::{Number, Value};

use crate::PayloadError;

/// The maximum size of a decimal that is read as a number, which is enough for 76 digits.
const BYTES_MAX: usize = 32;
/// The number of decimal digits that a double always keeps.
const DOUBLE_DIGITS: usize = 15;

#[derive(Debug, Clone, Copy)]
pub(super) struct Decimal {
    /// The maximum number of digits.
    precision: u8,
    /// The number of digits after the point.
    scale: u8,
}

impl Decimal {
    /// Returns `None` unless `schema` is a valid decimal. Avro ignores an invalid logical type.
    pub(super) fn of(schema: &Value) -> Option<Self> {
        let precision = schema["precision"].as_u64()?;
        let scale = schema.get("scale").map_or(Some(0), Value::as_u64)?;
        let is_valid = schema["logicalType"] == "decimal" && precision >= scale.max(1);
        is_valid.then_some(Self {
            precision: u8::try_from(precision).unwrap_or(u8::MAX),
            scale: u8::try_from(scale).ok()?,
        })
    }

    /// Encodes a number without rounding it, in `size` bytes or else in as few as possible.
    pub(super) fn bytes(self, number: &Number, size: Option<u64>) -> Result<Vec<u8>, PayloadError> {
        let unfit = || PayloadError::new("the number has too many digits for the decimal");
        let double = if number.is_f64() {
            number.as_f64()
        } else {
            None
        };
        let text = double.map_or_else(|| number.to_string(), |double| double.to_string());
        let (whole, fraction) = text.split_once('.').unwrap_or((text.as_str(), ""));
        let scale = usize::from(self.scale);
        let unscaled = format!("{whole}{fraction:0<scale$}");

        let digits = unscaled.trim_start_matches(['-', '0']);
        let is_rounded = double.is_some() && digits.trim_end_matches('0').len() > DOUBLE_DIGITS;
        if is_rounded || fraction.len() > scale || digits.len() > usize::from(self.precision) {
            return Err(unfit());
        }

        let unscaled: i128 = unscaled.parse().map_err(|_| unfit())?;
        let magnitude = if unscaled < 0 { !unscaled } else { unscaled };
        let needed = u64::from((i128::BITS - magnitude.leading_zeros()) / 8 + 1);
        let size = size.unwrap_or(needed);
        if !(needed..=BYTES_MAX as u64).contains(&size) {
            return Err(unfit());
        }

        let byte = |index: u64| (unscaled >> (8 * index).min(127)) as u8;
        Ok((0..size).rev().map(byte).collect())
    }

    /// Returns the decimal as a number, or as the text of a number if a double would round it.
    /// Returns `None` if `bytes` is empty or too long.
    pub(super) fn number(self, bytes: &[u8]) -> Option<Value> {
        if bytes.len() > BYTES_MAX {
            return None;
        }
        let is_negative = *bytes.first()? >= 0x80;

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

        let digits: String = digits
            .into_iter()
            .skip_while(|digit| *digit == 0)
            .filter_map(|digit| char::from_digit(digit, 10))
            .collect();
        let scale = usize::from(self.scale);
        let padded = format!("{digits:0>width$}", width = scale + 1);
        let (whole, fraction) = padded.split_at(padded.len() - scale);
        let sign = if is_negative { "-" } else { "" };
        let with_point = format!("{sign}{whole}.{}", fraction.trim_end_matches('0'));
        let text = with_point.trim_end_matches('.');

        let is_exact = digits.trim_end_matches('0').len() <= DOUBLE_DIGITS;
        Some(match text.parse::<Number>() {
            Ok(number) if is_exact => Value::Number(number),
            _ => text.into(),
        })
    }
}
