//! The limits of schemas and payloads, and the budgets that enforce them.

use crate::PayloadError;

/// The maximum size of a schema with all its references.
pub const SOURCE_BYTES_MAX: usize = 256 << 10;
/// The maximum number of files of a schema.
pub const FILES_MAX: usize = 64;
/// The maximum size of a type's name, with its package or namespace.
pub(crate) const NAME_BYTES_MAX: usize = 512;
/// The maximum nesting of a binary payload, and of the messages in a `.proto` file.
pub(crate) const DEPTH_MAX: usize = 64;

/// The steps after which a comparison of two versions of a schema gives up.
pub(crate) const COMPARISON_STEPS_MAX: usize = 200_000;

/// The estimated memory of a JSON value in its container, without its text.
pub(crate) const VALUE_BYTES: usize = 96;
/// The estimated memory of the first node of a JSON object.
pub(crate) const OBJECT_BYTES: usize = 640;
/// The maximum estimated memory of a decoded payload.
const DECODED_BYTES_MAX: usize = 16 << 20;

/// The steps that one visit of a value costs. A step is one state of a pattern at one byte.
pub(crate) const VISIT_STEPS: usize = 16;
const STEPS_MIN: usize = 1_000_000;
const STEPS_PER_BYTE: usize = 256;
const STEPS_MAX: usize = 32_000_000;

/// The memory or the steps that the work on one payload may still use.
pub(crate) struct Budget {
    left: usize,
    exhausted: &'static str,
}

/// Returns the estimated memory of names, each with its entry in a container.
pub(crate) fn names_bytes<'a>(names: impl IntoIterator<Item = &'a String>) -> usize {
    names.into_iter().map(|name| VALUE_BYTES + name.len()).sum()
}

/// Returns the depth of the values inside a container at `depth`.
pub(crate) fn descend(depth: usize) -> Result<usize, PayloadError> {
    if depth >= DEPTH_MAX {
        return Err(PayloadError::limit("nested deeper than 64 levels"));
    }
    Ok(depth + 1)
}

impl Budget {
    pub(crate) fn memory() -> Self {
        Self {
            left: DECODED_BYTES_MAX,
            exhausted: "the payload expands to more than 16 MiB",
        }
    }

    pub(crate) fn steps(payload: &[u8]) -> Self {
        let earned = payload.len().saturating_mul(STEPS_PER_BYTE);
        Self {
            left: earned.clamp(STEPS_MIN, STEPS_MAX),
            exhausted: "the check takes too many steps",
        }
    }

    /// Returns the steps of the largest payload, for work whose payload does not exist yet.
    pub(crate) fn most_steps() -> Self {
        Self {
            left: STEPS_MAX,
            ..Self::steps(&[])
        }
    }

    pub(crate) fn spend(&mut self, amount: usize) -> Result<(), PayloadError> {
        let left = self.left.checked_sub(amount);
        self.left = left.unwrap_or(0);
        left.map(drop)
            .ok_or_else(|| PayloadError::limit(self.exhausted))
    }
}
