//! Bounds that are not configuration.

use std::time::Duration;

/// Bytes of retained messages that one step reads or writes; the last message may exceed it.
pub(crate) const RETAINED_PAGE_BYTES: usize = 1 << 20;

/// Bytes of retained entries that are appended as one batch. Reading one entry reads its whole batch.
pub(crate) const RETAINED_BATCH_BYTES: usize = 8 << 10;

/// Bytes of the retained index beyond which no topic is added: topic names, and about 20 for each.
pub(crate) const RETAINED_INDEX_BYTES_MAX: usize = 1 << 30;

/// With fewer free retained topics than this, a node catches up with the others before it admits a
/// new one.
pub(crate) const RETAINED_MARGIN: usize = 64;

/// New retained topics after which a node catches up in any case, and stops tracking them.
pub(crate) const RETAINED_UNAPPLIED_MAX: u64 = 16_384;

/// Bytes of retained publishes whose entries are not stored yet; more wait.
pub(crate) const RETAINED_IN_FLIGHT_BYTES_MAX: usize = 64 << 20;

/// What each of those counts besides its topic and payload, which bounds their number.
pub(crate) const RETAINED_IN_FLIGHT_OVERHEAD_BYTES: usize = 4096;

/// Deleted retained messages that are remembered, so that a late, older publish cannot bring one
/// back.
pub(crate) const RETAINED_DELETIONS_MAX: usize = 65_536;

/// Bytes of the topics of those.
pub(crate) const RETAINED_DELETIONS_BYTES_MAX: usize = 16 << 20;

/// How long a subscription waits for retained messages that are being loaded or derived.
pub(crate) const RETAINED_WAIT_MAX: Duration = Duration::from_secs(30);

/// How often expired retained messages are swept.
pub(crate) const RETAINED_SWEEP_INTERVAL: Duration = Duration::from_secs(60);
