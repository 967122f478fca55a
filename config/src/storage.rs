//! Keys of the segment log.

use crate::{
    table::section,
    value::{Allowed, int_from, ints, long_from},
};

fn is_rate(text: &str) -> bool {
    text.parse().is_ok_and(|rate: f64| rate >= 1.0)
}

/// The journal sizes that the log accepts.
const JOURNAL_BYTES: std::ops::RangeInclusive<u64> = 131_072..=4_294_967_296;

fn is_journal_size(text: &str) -> bool {
    text.parse()
        .is_ok_and(|bytes: u64| bytes == 0 || JOURNAL_BYTES.contains(&bytes))
}

section! {
    /// The settings of this node's segment log.
    pub struct StorageConfig, at storage, titled "Log storage" {
        /// The number of I/O shards that write partitions; 0: one per CPU core.
        "mainstem.io.shards" => shards: usize = 0, Int, ints(0, 1024);
        /// Bytes of recent record batches cached in memory across all partitions, so that consumers
        /// at the log end do not read files.
        /// A busy I/O shard may use the part of idle ones. Beyond a quarter of its own part, a write
        /// evicts the batches that are older than 5 seconds.
        "mainstem.tail.cache.bytes" => tail_cache_bytes: usize = 134_217_728, Long, long_from(0);
        /// The maximum bytes of appends queued in one I/O shard before producers get backpressure.
        "mainstem.shard.inflight.bytes" => shard_inflight_bytes_max: usize = 67_108_864, Long,
            long_from(1_048_576);
        /// The size in bytes of each I/O shard's journal, a preallocated file that makes small
        /// appends to many partitions durable with one fsync; 0 disables it, and each partition's
        /// file is synced. It is not created while that would bring free disk space close to
        /// `mainstem.low.space.bytes`.
        "mainstem.journal.bytes" => journal_bytes: u64 = 67_108_864, Long,
            Allowed::Matching(is_journal_size, "0, or 131072 to 4294967296");
        /// The maximum bytes of the journals of all I/O shards together. A shard whose equal share is
        /// less than `mainstem.journal.bytes` gets a journal of that share, and none below 131072.
        /// Unless one of the two keys is set, it is at most a 32nd of the disk.
        "mainstem.journal.total.bytes" => journal_total_bytes_max: u64 = 268_435_456, Long,
            long_from(0);
        /// Milliseconds between the starts of a journal's syncs while only publishes of MQTT clients
        /// wait that send at most ten a second. On a fast disk this saves syncs and CPU under a fleet
        /// of devices, and delays their acknowledgements by up to that time and 1 ms; 0 never waits.
        "mainstem.journal.linger.ms" => journal_linger_ms: u64 = 0, Long, ints(0, 1000);
        /// Bytes of log between entries of a segment's index, for all topics.
        "log.index.interval.bytes" => index_interval_bytes: u32 = 4096, Int, int_from(1024);
        /// Milliseconds between checks for segments that retention can delete.
        "log.retention.check.interval.ms" => retention_check_ms: u64 = 300_000, Long, long_from(1);
        /// Appends are rejected while free disk space is below this many bytes, which leaves room
        /// for metadata and recovery. Unless it is set, it is at most a 16th of the disk.
        "mainstem.low.space.bytes" => low_space_bytes: u64 = 67_108_864, Long, long_from(0);
        /// Milliseconds that an I/O shard or the metadata store may wait for writes or fsyncs, with
        /// none returning, before the disk counts as stalled and the broker hands over its partitions.
        "mainstem.disk.stall.ms" => disk_stall_ms: u64 = 15_000, Long, ints(1000, 3_600_000);
        /// Bytes per second at which the scrub verifies sealed segments against their digests, to
        /// detect corruption (bit rot) before the data is needed; 0 disables the scrub.
        "mainstem.scrub.bytes.per.second" => scrub_bytes_per_second: u64 = 8_388_608, Long,
            long_from(0);
        /// Hours from the end of one scrub pass to the start of the next.
        "mainstem.scrub.interval.hours" => scrub_interval_hours: u64 = 168, Long, long_from(1);
        /// The maximum number of open segment files, capped at half of the process's open file
        /// limit. Unless it is set, it grows to a 16th of a high limit, and at most to 65536.
        "mainstem.open.files.max" => open_files_max: usize = 4096, Int, ints(64, 1_048_576);
        /// The maximum decompressed size of a record batch in bytes. Larger batches are rejected.
        "mainstem.decompressed.batch.max.bytes" => decompressed_batch_bytes_max: usize = 134_217_728,
            Int, int_from(65_536);
        /// Milliseconds that the files of a deleted or compacted segment are kept for reads in
        /// progress; the default of the topic config `file.delete.delay.ms`.
        "log.segment.delete.delay.ms" => file_delete_delay_ms: u64 = 60_000, Long, long_from(0);
        /// Bytes of memory for the offset map of one compaction, 24 per key. If the keys do not
        /// fit, each pass compacts less of the log.
        "log.cleaner.dedupe.buffer.size" => cleaner_dedupe_buffer_bytes: usize = 134_217_728, Long,
            long_from(1_048_576);
        /// The maximum bytes per second of compaction I/O, reads and writes combined.
        "log.cleaner.io.max.bytes.per.second" => cleaner_io_bytes_per_second: f64 = f64::MAX, Double,
            Allowed::Matching(is_rate, "a number of 1 or more");
        /// Milliseconds that the log cleaner sleeps when there is nothing to compact.
        "log.cleaner.backoff.ms" => cleaner_backoff_ms: u64 = 15_000, Long, long_from(1);
    }
    also {}
}
