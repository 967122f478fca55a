//! Copies leave the appends a margin of the disk.

use std::io;

use mainstem_log::{LogOptions, SegmentCopy};

use super::*;

const LIMIT: u64 = 8 << 20;
/// The free bytes that the copy of a large segment leaves.
const MARGIN: u64 = 4 * LIMIT;
const LARGE_BYTES: usize = 2 * CHUNK_BYTES;

/// A follower that lacks two large segments and then a short one.
struct Follower {
    source: Source,
    fs: SimFs,
    partition: Partition,
    _log: Log,
}

impl Follower {
    async fn start() -> Self {
        let sizes = [LARGE_BYTES, LARGE_BYTES, 100];
        let source = source(inline_env(Arc::new(MemFs::new())), &sizes).await;

        let fs = SimFs::new();
        let options = LogOptions {
            low_space_bytes: LIMIT,
            ..options()
        };
        let env = inline_env(Arc::new(fs.clone()));
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env, options, &registry).await.unwrap();
        let partition = log
            .open_partition(replica_spec(&source, |_| false), OpenOptions::default())
            .await
            .unwrap();

        Self {
            source,
            fs,
            partition,
            _log: log,
        }
    }

    fn set_free(&self, bytes: u64) {
        self.fs.set_faults(Faults {
            available: Some(bytes),
            ..Faults::default()
        });
    }

    async fn begin(&self, at: usize) -> Result<SegmentCopy, PartitionError> {
        let id = self.source.chain[at].id;
        let facts = self.source.partition.copy_facts(id).await.unwrap();
        self.partition.begin_copy(id, None, facts).await
    }

    async fn put(&self, copy: &mut SegmentCopy, number: u32) -> Result<(), PartitionError> {
        let chunk = self.source.partition.read_chunk(copy.id(), number).await;
        copy.put(number, chunk.unwrap()).await
    }
}

fn is_full<T>(result: &Result<T, PartitionError>) -> bool {
    matches!(result, Err(PartitionError::Io(io::ErrorKind::StorageFull)))
}

#[test]
fn only_short_or_urgent_copies_use_the_margin() {
    run(async {
        let follower = Follower::start().await;
        let bytes = follower.source.facts[0].bytes;
        follower.set_free(MARGIN + bytes - 1);
        assert!(is_full(&follower.begin(0).await));
        follower.set_free(MARGIN + bytes);
        follower.begin(0).await.unwrap();

        follower.set_free(LIMIT + bytes);
        follower.begin(2).await.unwrap();

        let id = follower.source.chain[0].id;
        let facts = follower.source.partition.copy_facts(id).await.unwrap();
        let urgent = follower.partition.begin_urgent_copy(id, None, facts);
        urgent.await.unwrap();
    });
}

#[test]
fn copy_counts_what_the_copies_in_flight_have_yet_to_write() {
    run(async {
        let follower = Follower::start().await;
        let both = follower.source.facts[0].bytes + follower.source.facts[1].bytes;
        follower.set_free(MARGIN + both - 1);
        let first = follower.begin(0).await.unwrap();
        assert!(is_full(&follower.begin(1).await));

        drop(first);
        let mut second = follower.begin(1).await.unwrap();

        // A written chunk does not count twice.
        follower.put(&mut second, 0).await.unwrap();
        follower.set_free(MARGIN + both - CHUNK_BYTES as u64);
        follower.begin(0).await.unwrap();
    });
}

#[test]
fn copy_stops_when_appends_have_reached_the_margin() {
    run(async {
        let follower = Follower::start().await;
        let mut copy = follower.begin(0).await.unwrap();
        follower.put(&mut copy, 0).await.unwrap();

        follower.set_free(MARGIN - 1);
        assert!(is_full(&follower.put(&mut copy, 1).await));
    });
}
