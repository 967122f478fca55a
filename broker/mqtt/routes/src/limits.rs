//! Bounds that are not configuration.

use std::time::Duration;

/// The shortest time between two warnings of first levels that have no Kafka topic.
pub(crate) const OVERFLOW_NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// First levels that are known to have been warned of; beyond it all are forgotten.
pub(crate) const OVERFLOW_NOTICES_MAX: usize = 1024;

/// Characters of a first level that a warning shows.
pub(crate) const OVERFLOW_NOTICE_CHARS_MAX: usize = 128;
