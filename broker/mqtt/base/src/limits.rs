//! Bounds that are not configuration, and that several parts of the engine use.

use std::time::Duration;

/// Bytes that the tail dispatcher of a partition reads at once.
pub const FOLLOW_READ_BYTES: usize = 1 << 20;

/// The number of topics of the retained index that one step examines. Other tasks run between
/// steps.
pub const RETAINED_SCAN_STEP: usize = 4096;

/// The size of the largest packet whose record is sure to fit in one replication message, allowing
/// for the headers that the broker adds and for the smaller records ahead of it in a forwarded
/// batch.
pub const STORED_PACKET_BYTES_MAX: usize = 15_000_000;

/// The pause between two attempts to publish a will, or to read after an error.
pub const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// The longest time that a node waits to apply the session records that other nodes have written.
pub const APPLY_WAIT: Duration = Duration::from_secs(5);
