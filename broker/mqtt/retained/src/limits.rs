//! Bounds that are not configuration.

use std::time::Duration;

/// The bytes of retained messages that one step reads or writes. The last message may exceed the
/// limit.
pub(crate) const RETAINED_PAGE_BYTES: usize = 1 << 20;

/// The number of loads of retained messages that may run while the node has no memory free for them.
pub(crate) const RETAINED_LOADS_AT_ONCE: usize = 8;

/// The bytes of retained entries that are appended as one batch. Reading one entry reads the whole
/// batch.
pub(crate) const RETAINED_BATCH_BYTES: usize = 8 << 10;

/// The size of the retained index beyond which no topic is added. Each topic costs its name and
/// about 20 bytes.
pub(crate) const RETAINED_INDEX_BYTES_MAX: usize = 1 << 30;

/// The number of free retained topics below which a node catches up with the other nodes before
/// admitting a new topic.
pub(crate) const RETAINED_MARGIN: usize = 64;

/// The number of new retained topics after which a node always catches up and stops tracking those
/// topics.
pub(crate) const RETAINED_UNAPPLIED_MAX: u64 = 16_384;

/// The maximum bytes of retained publishes whose entries are not stored yet, unless the node's
/// share for input is smaller. Further publishes wait.
pub(crate) const RETAINED_IN_FLIGHT_BYTES_MAX: usize = 64 << 20;

/// The bytes that each retained publish in flight counts besides topic and payload. This overhead
/// bounds the number of such publishes.
pub(crate) const RETAINED_IN_FLIGHT_OVERHEAD_BYTES: usize = 4096;

/// The time for which the entry of an acknowledged publish waits for others, as a multiple of the
/// time that its record took to become durable. A publisher that sends one message at a time thus
/// waits for about one sync of entries in this many messages.
pub(crate) const RETAINED_LINGER_APPENDS: u32 = 16;

/// The shortest time for which the entry of an acknowledged publish waits for others. The time of
/// one append says little about a disk that has a write cache.
pub(crate) const RETAINED_LINGER_MIN: Duration = Duration::from_millis(10);

/// The longest time for which the entry of an acknowledged publish waits for others.
pub(crate) const RETAINED_LINGER_MAX: Duration = Duration::from_secs(1);

/// The memory of a node's deferred entries, unless a sixteenth of the node's budget is less. A
/// source that exceeds the limit stores its entries.
pub(crate) const RETAINED_DEFERRED_BYTES_MAX: usize = 32 << 20;

/// The number of deletions that are remembered, so that a late, older publish cannot bring a
/// message back.
pub(crate) const RETAINED_DELETIONS_MAX: usize = 65_536;

/// The maximum total length of the topics of the remembered deletions, in bytes.
pub(crate) const RETAINED_DELETIONS_BYTES_MAX: usize = 16 << 20;

/// The longest time that a subscription waits for retained messages that are being loaded or
/// derived.
pub(crate) const RETAINED_WAIT_MAX: Duration = Duration::from_secs(30);

/// The interval at which expired retained messages are swept, and deferred entries are stored.
pub(crate) const RETAINED_SWEEP_INTERVAL: Duration = Duration::from_secs(60);
