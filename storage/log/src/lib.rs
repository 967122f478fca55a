//! One node's segment log: files, index, I/O shards, flush, recovery.
//!
//! It is told which partitions and segments there are, and tells nothing to anybody but its owner:
//! it knows nothing of metadata, replication or protocols, and none of them may live here.
//!
//! # Concepts
//! - A **partition** is a chain of **segments**; only the last one is active. A segment file is
//!   concatenated record batches of version 2 and nothing else; the index file of a sealed segment is
//!   in `segment/`, the checkpoint of synced points in `recovery/`, file names and the markers of the
//!   format and of a clean stop in `directory/`.
//! - An **I/O shard** is a task that owns the active segments of its partitions ([`Log`] spreads
//!   them by hash). It takes everything that waits, stamps offsets, makes one vectored write per
//!   segment, and completes tickets. Syncs, directory
//!   operations and reads of the disk run on other threads, reads of the page cache on the reader's task.
//! - A **journal** (`journal/`) per shard makes small appends under [`Flush::Always`] durable
//!   with one sync, whatever the number of partitions.
//! - The **[`Selector`]** (`select/`) reads only the records whose labels match a reader's filters.
//! - **Ends** ([`Ends`]): what is written, what is synced, what is committed, which is what
//!   counts as acknowledged and may be read, and what is stable, which no open transaction precedes.
//!
//! # Invariants
//! - Offsets of a segment follow each other without a hole, in the order in which appends were
//!   taken; a failed append leaves no trace in offsets, sequences or index.
//! - The index entry is made before the append is visible, and the append is visible before it is
//!   acknowledged.
//! - Under [`Flush::Always`] nothing is acknowledged as durable, or read, before a successful sync
//!   that began after the write, of the segment's file or of the journal. A failed sync is never
//!   repeated: the shard stops acknowledging.
//! - What is sealed is synced in its own file.
//! - Nothing below a synced point is ever cut. What is found damaged there is reported.
//! - A directory of which something is known is never made anew: its loss ends the start.
//!
//! # Order of a clean stop
//! [`Log::close`]: inboxes close, what they hold is written, everything is synced in its own file,
//! the journals are emptied, recovery points of the active segments and the checkpoint are written,
//! then the mark of a clean stop.

mod compaction;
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

pub use compaction::{CompactError, CompactOptions, Compaction, Replacement};
pub use error::{AppendError, FormatDamage, JournalDamage, LogError, PartitionError, ReadError};
pub use event::{EVENTS_MAX, LogEvent, PartitionFailure, RollReason, ShardFailure, ShardHealth};
pub use integrity::damage::{Damage, DamageKind};
pub use integrity::digest::{CHUNK_BYTES, SegmentHasher};
pub use log::Log;
pub use options::LogOptions;
pub use partition::append::{
    Ack, Append, AppendTicket, Appended, BURST_BYTES_MAX, Doubt, Qos2Id, ReplicaAppend,
    VerificationGuard,
};
pub use partition::append_chain::AppendChain;
pub use partition::moved::Moved;
pub use partition::read::{Chunk, Read};
pub use partition::spec::{
    Commit, Ends, Flush, OnLoss, OpenOptions, PartitionSettings, PartitionSpec, ProducerSnapshot,
    Role, SealInfo, SegmentInfo, SegmentSpec,
};
pub use partition::subscribers::{Progress, Subscription};
pub use partition::transactions::OpenAtEnd;
pub use partition::{
    Export, Highest, Hits, Lookup, Partition, Remnant, SegmentCopy, Sought, TimeFound,
    find_in_batch,
};
pub use producer_state::aborted::AbortedTransaction;
pub use segment::exported::{SegmentDictionary, SegmentIndex};
pub use segment::labels::{Indexer, Label, Labeller, Labels};
pub use select::{BatchSource, DictionarySource, LabelFilters, SegmentView, Selector};

/// The header of a QoS 2 record that holds its identity; its value is [`Qos2Id::to_header`].
pub const QOS2_HEADER: &str = "mqtt.qos2";
pub use shard::activity::{IoCounts, ShardActivity};
pub use shard::inbox::ROLL_STALL_MAX;
