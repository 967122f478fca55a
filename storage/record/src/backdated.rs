//! Records of MQTT publishes whose timestamp is earlier than their arrival.
//!
//! A message that a link has copied keeps the time at which it was first stored. But the broker
//! orders, expires and deletes by the time of arrival. So a *backdated* record has both:
//!
//! ```text
//! the record's timestamp       the time at which the message was first stored
//! the header `mqtt.age`        the arrival minus that timestamp, in decimal milliseconds
//! the batch's max timestamp    the latest arrival of its records
//! ```
//!
//! The time index and the age of a segment come from the batches' max timestamps, and so follow the
//! arrivals. A max timestamp is still an upper bound of the timestamps, which is all that a lookup
//! needs. The header counts only in a batch of MQTT publishes with `CreateTime`, which no producer
//! can write.

use crate::attributes::{Attributes, TimestampType};

/// The name of the header with a backdated record's age at its arrival.
pub const AGE_HEADER: &str = "mqtt.age";

/// Whether the records of a batch can be backdated.
#[inline]
pub(crate) fn may_be_in(batch: Attributes) -> bool {
    batch.is_mqtt() && batch.timestamp_type() == TimestampType::CreateTime
}

/// Reads the value of [`AGE_HEADER`]. A missing or malformed value is 0.
#[inline]
pub(crate) fn age_ms(value: Option<&[u8]>) -> u64 {
    value
        .and_then(|value| std::str::from_utf8(value).ok()?.parse().ok())
        .unwrap_or(0)
}
