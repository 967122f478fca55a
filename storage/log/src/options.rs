//! The options with which the log is started.

use std::{path::PathBuf, time::Duration};

use crate::journal::{BLOCK_BYTES, RING_BYTES_MIN};

/// The configuration of a node's log. [`LogOptions::new`] gives the defaults.
#[derive(Debug, Clone)]
pub struct LogOptions {
    /// The log's directory, which the first start creates. Nothing else may write in this
    /// directory.
    pub dir: PathBuf,
    /// The number of I/O shards over which partitions are spread. At least 1.
    pub shards: usize,
    /// The node-wide memory for recent batches. A busy shard may use the part of idle ones.
    pub tail_cache_bytes: usize,
    /// The most bytes of appends that may wait in one shard.
    pub shard_inflight_bytes_max: usize,
    /// The most messages that may wait in the inbox of one shard.
    pub shard_inflight_count_max: usize,
    /// The size of one shard's journal, which makes small appends under [`crate::Flush::Always`]
    /// and [`crate::Flush::Interval`] durable. With 0 there is no journal, and such appends are
    /// synced in the segment files.
    pub journal_bytes: u64,
    /// The limit on the combined size of all journals. See [`LogOptions::ring_bytes`].
    pub journal_total_bytes_max: u64,
    /// Whether journal syncs may overlap.
    pub sync_overlap: SyncOverlap,
    /// The interval between journal syncs while only [`crate::Ack::Unhurried`] appends wait.
    pub journal_linger: Duration,
    /// The interval between writes that hold only [`crate::Ack::Deferrable`] appends.
    pub forwarded_linger: Duration,
    /// True if `forwarded_linger` applies only while the node is [busy](mainstem_env::Env::cpu_load), and
    /// such appends are frequent.
    pub forwarded_linger_follows_load: bool,
    /// The bytes of a segment per index entry.
    pub index_interval_bytes: u32,
    /// The free space below which appends are rejected. Internal topics may continue down to a
    /// quarter of this limit.
    pub low_space_bytes: u64,
    /// The time for which the state of an idle producer or transient QoS 2 session is kept.
    pub producer_expiry: Duration,
    /// The largest size to which one batch is decompressed, as for a timestamp lookup.
    pub decompressed_bytes_max: usize,
    /// The growth of an active segment after which a new recovery point is written.
    pub recovery_point_bytes: u64,
    /// The approximate node-wide limit on the bytes of active segments beyond the recovery points.
    /// A start after a crash scans no more than this.
    pub recovery_scan_bytes_max: u64,
    /// The most files that stay open: half for sealed segments, half for active segments.
    pub open_files_max: usize,
    /// The smallest segment that gets a label dictionary. Smaller segments are cheap to scan.
    pub dictionary_segment_bytes_min: u64,
    /// The node-wide memory for label indexes and for the caches of selecting reads.
    pub label_cache_bytes: usize,
    /// The rate at which sealed segments are checked against their digests. 0 disables the scrub.
    pub scrub_bytes_per_second: u64,
    /// The time from the end of one scrub pass to the start of the next.
    pub scrub_interval: Duration,
    /// The owner's file that proves that the log has everything that was synced. A start that finds
    /// a journal missing deletes this file before forgetting the journal, so that the loss still
    /// shows if the start is interrupted.
    pub proof_file: Option<PathBuf>,
    /// True if other nodes may hold segments that this log lacks. The directory records that for
    /// [`crate::verify`].
    pub is_in_cluster: bool,
}

/// Whether a journal begins a sync while earlier ones are in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyncOverlap {
    Never,
    Always,
    /// The start times the disk. Syncs overlap if they are slow, and the disk serves several at once.
    IfFaster,
}

// === impl LogOptions ===

impl LogOptions {
    /// Returns the default options for a log in `dir`.
    pub fn new(dir: PathBuf) -> Self {
        Self {
            dir,
            shards: 2,
            tail_cache_bytes: 128 << 20,
            shard_inflight_bytes_max: 64 << 20,
            shard_inflight_count_max: 65_536,
            journal_bytes: 64 << 20,
            journal_total_bytes_max: 256 << 20,
            sync_overlap: SyncOverlap::Never,
            journal_linger: Duration::ZERO,
            forwarded_linger: Duration::ZERO,
            forwarded_linger_follows_load: false,
            index_interval_bytes: 4096,
            low_space_bytes: 256 << 20,
            producer_expiry: Duration::from_secs(24 * 60 * 60),
            decompressed_bytes_max: 256 << 20,
            recovery_point_bytes: 32 << 20,
            recovery_scan_bytes_max: 512 << 20,
            open_files_max: 4096,
            dictionary_segment_bytes_min: 1 << 20,
            label_cache_bytes: 256 << 20,
            scrub_bytes_per_second: 0,
            scrub_interval: Duration::from_secs(7 * 24 * 60 * 60),
            proof_file: None,
            is_in_cluster: false,
        }
    }

    /// Returns the size of each shard's journal file: the smaller of `journal_bytes` and the
    /// shard's share of the total, in whole blocks. Returns 0 if the journal is disabled or the
    /// share is too small.
    pub fn ring_bytes(&self) -> u64 {
        let share = self.journal_total_bytes_max / self.shards.max(1) as u64;
        match self.journal_bytes.min(share) {
            ..RING_BYTES_MIN => 0,
            bytes => bytes - bytes % BLOCK_BYTES as u64,
        }
    }
}
