//! The statistics of a numeric payload field.
//!
//! A double rounds integers beyond 2^53, such as a meter's counter or a time in nanoseconds. So the
//! statistics that are readings themselves keep such integers as they are.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Number;

/// The largest integer that a double tells from both its neighbours.
const SAFE_INTEGER_MAX: f64 = ((1_u64 << f64::MANTISSA_DIGITS) - 1) as f64;

/// The statistics of a numeric field.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Numbers {
    pub min: Figure,
    pub max: Figure,
    pub mean: f64,
    /// The measured field's value in the record with the latest timestamp.
    pub last: Figure,
    /// True if a value comes from Protobuf without a schema.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guessed: bool,
}

/// A number that is a double, unless a double would round it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Figure {
    Signed(i64),
    Unsigned(u64),
    Double(f64),
}

impl Figure {
    pub fn of(number: &Number) -> Option<Self> {
        let double = Self::Double(number.as_f64()?);
        if !double.is_approximate() {
            return Some(double);
        }

        let signed = number.as_i64().map(Self::Signed);
        let unsigned = number.as_u64().map(Self::Unsigned);
        Some(signed.or(unsigned).unwrap_or(double))
    }

    /// Returns the nearest double.
    pub fn to_f64(self) -> f64 {
        match self {
            Self::Signed(integer) => integer as f64,
            Self::Unsigned(integer) => integer as f64,
            Self::Double(double) => double,
        }
    }

    /// Whether this is a double that is too large to have all the digits before its point.
    pub fn is_approximate(self) -> bool {
        matches!(self, Self::Double(double) if double.abs() > SAFE_INTEGER_MAX)
    }

    #[must_use]
    pub fn min(self, other: Self) -> Self {
        if other.is_below(self) { other } else { self }
    }

    #[must_use]
    pub fn max(self, other: Self) -> Self {
        if self.is_below(other) { other } else { self }
    }

    fn is_below(self, other: Self) -> bool {
        match self.integer().zip(other.integer()) {
            Some((left, right)) => left < right,
            None => self.to_f64() < other.to_f64(),
        }
    }

    fn integer(self) -> Option<i128> {
        match self {
            Self::Signed(integer) => Some(integer.into()),
            Self::Unsigned(integer) => Some(integer.into()),
            Self::Double(_) => None,
        }
    }
}

/// An approximate number gets an exponent, so that it does not pass for an exact integer.
impl fmt::Display for Figure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Signed(integer) => write!(out, "{integer}"),
            Self::Unsigned(integer) => write!(out, "{integer}"),
            Self::Double(double) if self.is_approximate() => write!(out, "{double:e}"),
            Self::Double(double) => write!(out, "{double}"),
        }
    }
}

// === impl Numbers ===

impl Numbers {
    /// Returns the statistics of one value.
    pub fn of(value: Figure, guessed: bool) -> Self {
        Self {
            min: value,
            max: value,
            mean: value.to_f64(),
            last: value,
            guessed,
        }
    }

    /// Adds the values of `other`, which are the fraction `share` of all values. `last` is kept.
    pub fn merge(&mut self, other: &Self, share: f64) {
        self.min = self.min.min(other.min);
        self.max = self.max.max(other.max);
        self.guessed |= other.guessed;

        // The mean is updated incrementally, because a sum could overflow and JSON has no infinity.
        let mean = self.mean * (1.0 - share) + other.mean * share;
        self.mean = mean.max(self.min.to_f64()).min(self.max.to_f64());
    }
}
