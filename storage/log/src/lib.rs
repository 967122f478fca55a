//! One node's segment log: files, index, I/O shards, flush, recovery.
//!
//! The log's owner says which partitions and segments exist, and the log reports only to that
//! owner. This crate knows nothing of metadata, replication or protocols, and must stay free of all
//! three.
//!
//! # Concepts
//! - A **partition** is a chain of **segments**, of which only the last is active. A segment file
//!   holds concatenated v2 record batches and nothing else. The index file of a sealed segment is
//!   defined in `segment/`, the checkpoint of synced points in `recovery/`, and the file names, the
//!   format file and the clean-shutdown mark in `directory/`.
//! - An **I/O shard** is a task that owns the active segments of some partitions, which [`Log`]
//!   assigns by hash. The shard takes all waiting appends, stamps offsets, issues one vectored
//!   write per segment, and completes the tickets. Syncs, directory operations and disk reads run
//!   on other threads. Reads from the page cache run on the reader's task.
//! - A **journal** (`journal/`) per shard makes small appends under [`Flush::Always`] and
//!   [`Flush::Interval`] durable with one sync, whatever the number of partitions.
//! - The **[`Selector`]** (`select/`) reads only the records whose labels match a reader's filters.
//! - A partition's **ends** ([`Ends`]) mark what is written, synced, committed and stable.
//!   Committed records count as acknowledged and may be read. No open transaction precedes a stable
//!   record.
//!
//! # Invariants
//! - The offsets of a segment are consecutive, in the order in which the appends were accepted. A
//!   failed append leaves no trace in offsets, sequences or index.
//! - An append is indexed before becoming visible, and is visible before being acknowledged.
//! - Under [`Flush::Always`], nothing is acknowledged as durable, or read, before a successful sync
//!   of the segment file or the journal that began after the write. A failed sync is never retried:
//!   the shard stops acknowledging. Only [`Partition::defer_syncs`] lets records be read earlier.
//! - A sealed segment is synced in its own file.
//! - Nothing below a synced point is ever truncated. Corruption found there is reported.
//! - A directory that is known to have existed is never recreated: the loss fails the start.
//!
//! # Order of a clean stop
//! [`Log::close`] closes the inboxes, writes the queued appends, syncs every segment in place and
//! empties the journals. Then the recovery points of the active segments and the checkpoint are
//! written, and finally the clean-shutdown mark.

mod cache_lease;
mod compaction;
mod descriptors;
mod directory;
mod error;
mod event;
#[cfg(test)]
mod formats;
mod integrity;
mod journal;
mod log;
mod metrics;
mod options;
mod partition;
#[doc(hidden)]
pub mod planted;
mod producer_state;
mod recovery;
mod segment;
mod select;
mod shard;
pub mod verify;

pub use cache_lease::{CacheKind, CacheLease};
pub use compaction::{CompactError, CompactOptions, Compaction, Expendable, Replacement, Thinned};
pub use descriptors::is_out_of_descriptors;
pub use error::{AppendError, FormatDamage, JournalDamage, LogError, PartitionError, ReadError};
pub use event::{EVENTS_MAX, LogEvent, PartitionFailure, RollReason, ShardFailure, ShardHealth};
pub use integrity::damage::{Damage, DamageKind};
pub use integrity::digest::{CHUNK_BYTES, SegmentHasher};
pub use log::Log;
pub use options::{LogOptions, SyncOverlap};
pub use partition::append::{
    Ack, Append, AppendTicket, Appended, BACKDATE_BIT, BURST_BYTES_MAX, Doubt, QUIET_BIT, Qos2Id,
    ReplicaAppend, VerificationGuard,
};
pub use partition::append_chain::AppendChain;
pub use partition::change_feed::ChangeFeed;
pub use partition::key_watch::KeyWatch;
pub use partition::moved::Moved;
pub use partition::read::{Chunk, Read};
pub use partition::spec::{
    Commit, Ends, Flush, OnLoss, OpenOptions, PartitionSettings, PartitionSpec, ProducerSnapshot,
    Role, SealInfo, SegmentInfo, SegmentSpec,
};
pub use partition::subscribers::{Progress, Subscription};
pub use partition::transactions::OpenAtEnd;
pub use partition::{
    Export, Highest, Partition, Remnant, SegmentCopy, Sought, TimeFound, find_in_batch,
};
pub use producer_state::aborted::AbortedTransaction;
pub use segment::exported::SegmentIndex;
pub use segment::labels::{Indexer, Labels};
pub use select::{BatchSource, DictionarySource, LabelFilters, SegmentView, Selector};

/// The name of the header that holds a QoS 2 record's identity. The value is [`Qos2Id::to_header`].
pub const QOS2_HEADER: &str = "mqtt.qos2";
/// The name of the header that marks a record which a rewound link has sent again. Such a record may
/// be older than its key's present value, so compaction keeps that value too.
pub const RESENT_HEADER: &str = "mainstem-resent";

/// The header of a link's copy of a message that was published at QoS 0.
pub const QOS_0_HEADER: &str = "mainstem-qos0";
pub use shard::activity::{IoCounts, ShardActivity};
pub use shard::inbox::ROLL_STALL_MAX;
