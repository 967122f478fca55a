//! Bounds that are not configuration, and that several parts of the engine use.

use std::time::Duration;

/// Bytes that the tail dispatcher of a partition reads at once.
pub const FOLLOW_READ_BYTES: usize = 1 << 20;

/// Topics of the retained index that are examined in one step; between steps others run.
pub const RETAINED_SCAN_STEP: usize = 4096;

/// The largest packet whose record is sure to be replicated in one message between nodes: with the
/// headers that we add, and behind the smaller records of a forwarded batch.
pub const STORED_PACKET_BYTES_MAX: usize = 15_000_000;

/// The pause between two attempts to publish a will, or to read after an error.
pub const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// How long a node waits until it has applied what others have written of sessions.
pub const APPLY_WAIT: Duration = Duration::from_secs(5);
