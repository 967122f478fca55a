//! Reads from the page cache give what blocking reads give. [`MemFs`] has only the latter.

use std::{io::IoSlice, path::Path, sync::Arc};

use mainstem_env::{File, Fs, MemFs, OpenMode, RealFs};
use mainstem_log::{Chunk, Flush, Log, LogOptions, OpenOptions, Partition, Read};
use mainstem_record::Offset;

use crate::support::{
    Held, append, batch, inline_env, options, partition_id, run, segment_spec, spec,
};

/// Of two records each, in a sealed segment and again in the active one.
const BATCHES: i64 = 6;
const END: i64 = 4 * BATCHES;

struct Stored {
    _log: Log,
    partition: Partition,
    /// The sealed segment's and the active one's.
    files: [Arc<dyn File>; 2],
    held: Held,
}

impl Stored {
    async fn new(fs: Arc<dyn Fs>, dir: &Path) -> Self {
        let (mut env, held) = (inline_env(fs.clone()), Held::reads());
        env.tasks = Arc::new(held.clone());
        let options = LogOptions {
            dir: dir.join("log"),
            tail_cache_bytes: 0,
            open_files_max: 16,
            ..options()
        };
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env, options, &registry).await.unwrap();
        let partition = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        let segments = [segment_spec(0, 0), segment_spec(1, END / 2)];
        for number in 0..2 * BATCHES {
            if number == BATCHES {
                partition.seal_begin().await.unwrap();
                let next = segment_spec(1, END / 2);
                partition.seal_commit(next).await.unwrap();
            }
            let records = batch(&[&"x".repeat(number as usize * 5), "y"]);
            let ticket = partition.append(append(records)).await.unwrap();
            ticket.await.unwrap();
        }
        let files = segments.map(|segment| {
            let (topic, base, id) = (partition_id(0).topic, segment.base.0, segment.id.0);
            let path = dir.join(format!("log/partitions/{topic}/0/{base:020}-{id}.log"));
            fs.open(&path, OpenMode::ReadWrite).unwrap()
        });
        Self {
            _log: log,
            partition,
            files,
            held,
        }
    }

    /// The result, and how many jobs went to the pool for blocking reads.
    async fn read(&self, read: Read) -> (Result<Chunk, String>, usize) {
        let mut reading = std::pin::pin!(self.partition.read(read));
        let mut jobs = 0;
        loop {
            tokio::select! {
                biased;
                result = &mut reading => return (result.map_err(|it| format!("{it:?}")), jobs),
                () = tokio::task::yield_now() => jobs += self.held.let_go(),
            }
        }
    }

    fn flip(&self, segment: usize, position: u64) {
        let (file, mut byte) = (&self.files[segment], [0]);
        file.read_exact_at(&mut byte, position).unwrap();
        let flipped = [byte[0] ^ 1];
        file.write_all_vectored_at(&[IoSlice::new(&flipped)], position)
            .unwrap();
    }
}

fn all_from(from: i64) -> Read {
    Read {
        from: Offset(from),
        bytes_max: 1 << 20,
        at_least_one_batch: true,
        end: Offset(i64::MAX),
    }
}

async fn pair(dir: &Path) -> (Stored, Stored) {
    let real = Stored::new(Arc::new(RealFs), dir).await;
    (real, Stored::new(Arc::new(MemFs::new()), dir).await)
}

#[test]
fn reads_keep_their_limits_and_need_no_other_thread() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let (real, memory) = pair(dir.path()).await;
        let (mut reads, mut jobs) = (0, 0);
        for from in 0..END {
            for bytes_max in [0, 1, 100, 250, 1 << 30] {
                for (at_least_one_batch, end) in [(true, END), (false, END), (true, from + 3)] {
                    let read = Read {
                        from: Offset(from),
                        bytes_max,
                        at_least_one_batch,
                        end: Offset(end),
                    };
                    let (chunk, blocking) = real.read(read).await;
                    assert!(chunk.is_ok(), "{read:?}: {chunk:?}");
                    assert_eq!(chunk, memory.read(read).await.0, "{read:?}");
                    (reads, jobs) = (reads + 1, jobs + blocking);
                }
            }
        }
        // Some file systems cannot read without waiting, and the kernel may evict a page at any time.
        if real.files[0].read_cached_at(&mut [0], 0) {
            assert!(jobs < reads / 2, "{jobs} of {reads} reads could block");
        }
    });
}

#[test]
fn any_flipped_byte_is_caught_although_its_batch_was_just_served() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let (real, memory) = pair(dir.path()).await;
        for (segment, base) in [(0, 0), (1, END / 2)] {
            for position in 0..real.files[segment].len().unwrap() {
                let whole = real.read(all_from(base)).await.0.unwrap();
                assert_eq!(whole.next.0, base + END / 2);
                real.flip(segment, position);
                memory.flip(segment, position);
                for from in [base, base + 3, base + END / 2 - 1] {
                    let found = real.read(all_from(from)).await.0;
                    let expected = memory.read(all_from(from)).await.0;
                    assert_eq!(found, expected, "byte {position}, offset {from}");
                    assert!(from > base || found.map_or(true, |it| it.bytes as u64 <= position));
                }
                real.flip(segment, position);
                memory.flip(segment, position);
            }
        }
    });
}

#[test]
fn evicted_pages_are_read_again() {
    run(async {
        let dir = tempfile::tempdir().unwrap();
        let real = Stored::new(Arc::new(RealFs), dir.path()).await;
        for (file, base) in real.files.iter().zip([0, END / 2]) {
            let whole = real.read(all_from(base)).await.0.unwrap();
            file.sync_data().unwrap();
            file.let_go(0, 1 << 20);
            assert_eq!(real.read(all_from(base)).await.0, Ok(whole));
        }
    });
}
