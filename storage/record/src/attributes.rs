//! The attributes field of a batch: codec, kind of timestamps, transaction and other marks.
//!
//! Bits (Kafka protocol guide): 0-2 codec, 3 timestamp type, 4 transactional, 5 control, 6 delete
//! horizon (KIP-534). Mainstem adds bit 14 for batches built by the MQTT adapter. Bit 7 is never
//! used, because some clients reject that bit.

use crate::batch::BatchError;
use crate::compression::Codec;

/// The clock that a batch's timestamps come from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum TimestampType {
    /// The producer's clock, with one timestamp per record.
    #[default]
    CreateTime,
    /// The broker's clock, with one timestamp for the whole batch, stored as the max timestamp.
    LogAppendTime,
}

/// The attributes field of a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Attributes(pub i16);

// === impl Attributes ===

impl Attributes {
    const CODEC_MASK: i16 = 0b111;
    const LOG_APPEND_TIME: i16 = 1 << 3;
    const TRANSACTIONAL: i16 = 1 << 4;
    const CONTROL: i16 = 1 << 5;
    const DELETE_HORIZON: i16 = 1 << 6;
    const MQTT: i16 = 1 << 14;

    /// Returns the codec of the records, or [`BatchError::Codec`] for an unknown id.
    pub const fn codec(self) -> Result<Codec, BatchError> {
        let id = (self.0 & Self::CODEC_MASK) as u8;
        match Codec::from_id(id) {
            Some(codec) => Ok(codec),
            None => Err(BatchError::Codec(id)),
        }
    }

    /// Returns the clock that the timestamps come from.
    #[must_use]
    pub const fn timestamp_type(self) -> TimestampType {
        if self.has(Self::LOG_APPEND_TIME) {
            TimestampType::LogAppendTime
        } else {
            TimestampType::CreateTime
        }
    }

    /// Returns true if the batch belongs to a transaction.
    #[must_use]
    pub const fn is_transactional(self) -> bool {
        self.has(Self::TRANSACTIONAL)
    }

    /// Returns true if the batch holds control records (transaction markers), which no application
    /// may see.
    #[must_use]
    pub const fn is_control(self) -> bool {
        self.has(Self::CONTROL)
    }

    /// Returns true if the base timestamp is the time at which the batch's tombstones may be
    /// deleted (KIP-534).
    #[must_use]
    pub const fn has_delete_horizon(self) -> bool {
        self.has(Self::DELETE_HORIZON)
    }

    /// Returns true if the MQTT adapter built the batch, with mapping version 1. Bits 4-6 of the
    /// records' attributes then have a meaning.
    #[must_use]
    pub const fn is_mqtt(self) -> bool {
        self.has(Self::MQTT)
    }

    /// Returns a copy with the given codec.
    #[must_use]
    pub const fn with_codec(self, codec: Codec) -> Self {
        Self((self.0 & !Self::CODEC_MASK) | codec.id() as i16)
    }

    /// Returns a copy with the given timestamp type.
    #[must_use]
    pub const fn with_timestamp_type(self, timestamp_type: TimestampType) -> Self {
        self.with(
            Self::LOG_APPEND_TIME,
            matches!(timestamp_type, TimestampType::LogAppendTime),
        )
    }

    /// Returns a copy with the transactional bit set to `on`.
    #[must_use]
    pub const fn with_transactional(self, on: bool) -> Self {
        self.with(Self::TRANSACTIONAL, on)
    }

    /// Returns a copy with the control bit set to `on`.
    #[must_use]
    pub const fn with_control(self, on: bool) -> Self {
        self.with(Self::CONTROL, on)
    }

    /// Returns a copy with the delete horizon bit set to `on`.
    #[must_use]
    pub const fn with_delete_horizon(self, on: bool) -> Self {
        self.with(Self::DELETE_HORIZON, on)
    }

    /// Returns a copy with the MQTT adapter's bit set to `on`.
    #[must_use]
    pub const fn with_mqtt(self, on: bool) -> Self {
        self.with(Self::MQTT, on)
    }

    const fn has(self, bit: i16) -> bool {
        self.0 & bit != 0
    }

    const fn with(self, bit: i16, on: bool) -> Self {
        Self(if on { self.0 | bit } else { self.0 & !bit })
    }
}
