//! Control batches, which a transaction coordinator writes into the partitions of a transaction.
//!
//! The key of a control record is `version i16 | type i16`, big-endian (KIP-98). The value of a
//! marker is `version i16 | coordinator epoch i32`.

use crate::batch::{BatchError, BatchHeader};
use crate::records::records;

/// The type of a control batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ControlType {
    /// The producer's transaction is aborted.
    Abort,
    /// The producer's transaction is committed.
    Commit,
    /// Any other type, which ends no transaction.
    Other(i16),
}

const ABORT: i16 = 0;
const COMMIT: i16 = 1;

/// The largest control batch that is read as a marker, decompressed. A marker takes 17 bytes.
const MARKER_BYTES_MAX: usize = 64 << 10;

/// The end of a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marker {
    /// True for a commit, false for an abort.
    pub commit: bool,
    /// The epoch of the coordinator that ended the transaction, or -1 if the marker has none.
    pub coordinator_epoch: i32,
}

impl Marker {
    /// Returns the marker in a validated batch, or `None` if the batch is not a marker.
    pub fn of(header: &BatchHeader, batch: &[u8]) -> Option<Self> {
        if !header.attributes.is_control() {
            return None;
        }

        let records = records(batch, MARKER_BYTES_MAX).ok()?;
        let record = records.iter().next()?.ok()?;
        let commit = match type_of(record.key) {
            ControlType::Abort => false,
            ControlType::Commit => true,
            ControlType::Other(_) => return None,
        };

        let epoch = record
            .value
            .and_then(|value| value.get(2..6))
            .and_then(|bytes| bytes.try_into().ok());
        Some(Self {
            commit,
            coordinator_epoch: epoch.map_or(-1, i32::from_be_bytes),
        })
    }

    /// Returns the key of the marker's record.
    pub fn key(self) -> [u8; 4] {
        let [high, low] = if self.commit { COMMIT } else { ABORT }.to_be_bytes();
        [0, 0, high, low]
    }

    /// Returns the value of the marker's record.
    pub fn value(self) -> [u8; 6] {
        let [a, b, c, d] = self.coordinator_epoch.to_be_bytes();
        [0, 0, a, b, c, d]
    }
}

/// Returns the type of a validated batch with [`crate::batch::Attributes::is_control`], or `None`
/// if the batch has no record left.
///
/// # Errors
/// As [`records()`]. A record without such a key is [`ControlType::Other`]`(-1)`.
pub fn control_type(
    batch: &[u8],
    decompressed_bytes_max: usize,
) -> Result<Option<ControlType>, BatchError> {
    let records = records(batch, decompressed_bytes_max)?;
    let Some(first) = records.iter().next() else {
        return Ok(None);
    };
    Ok(Some(type_of(first?.key)))
}

fn type_of(key: Option<&[u8]>) -> ControlType {
    let key = key.and_then(|key| key.get(2..4));
    let number = key.and_then(|bytes| bytes.try_into().ok());
    match number.map_or(-1, i16::from_be_bytes) {
        ABORT => ControlType::Abort,
        COMMIT => ControlType::Commit,
        other => ControlType::Other(other),
    }
}
