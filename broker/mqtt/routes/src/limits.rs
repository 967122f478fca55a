//! Bounds that are not configuration.

use std::time::Duration;

/// The shortest time between two warnings about first levels that have no Kafka topic.
pub(crate) const OVERFLOW_NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// The number of first levels that are remembered as warned about. Beyond this number, all are
/// forgotten.
pub(crate) const OVERFLOW_NOTICES_MAX: usize = 1024;

/// Characters of a first level that a warning shows.
pub(crate) const OVERFLOW_NOTICE_CHARS_MAX: usize = 128;
