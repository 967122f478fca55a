//! Selecting reads return what a full scan returns, and cost a reader its own records.

mod costs;
mod histories;

use std::{
    ops::Range,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use mainstem_env::{BoxFuture, Fs, MemFs, OpenMode};
use mainstem_log::{
    Append, BatchSource, Chunk, Flush, Indexer, LabelFilters, Labels, Log, LogOptions, OpenOptions,
    Partition, PartitionSpec, Read, ReadError, SegmentSpec,
};
use mainstem_record::{
    BatchBuilder, BatchHeader, BatchOptions, Batches, Offset, PartitionId, RecordView, TimestampMs,
    check_stored, records,
};

use crate::support::{append, inline_env, options, partition_id, segment_spec, spec};

/// The label of a record is its key, below a first level that stands for the routes.
#[derive(Debug, Default)]
struct Rules {
    routes: AtomicU64,
}

struct ByKey(u64);

/// A log with one partition.
struct Rig {
    fs: Arc<dyn Fs>,
    options: LogOptions,
    rules: Arc<Rules>,
    registry: prometheus::Registry,
    log: Log,
    partition: Partition,
    /// The number of the last segment that was created.
    segments: i32,
}

struct Plain<'a> {
    partition: &'a Partition,
    hides_aborted: bool,
}

/// A record as a reader sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Got {
    offset: Offset,
    key: String,
    value: Vec<u8>,
    timestamp: TimestampMs,
    producer: i64,
    is_mqtt: bool,
}

impl Labels for Rules {
    fn indexer(&self, _: PartitionId) -> Option<Box<dyn Indexer>> {
        Some(Box::new(ByKey(self.routes.load(Relaxed))))
    }

    fn fingerprint(&self, _: PartitionId, _: Range<Offset>) -> u64 {
        self.routes.load(Relaxed)
    }
}

impl Indexer for ByKey {
    fn labels(&mut self, _: &BatchHeader, record: &RecordView<'_>, add: &mut dyn FnMut(&[u8])) {
        let key = std::str::from_utf8(record.key.unwrap()).unwrap();
        add(format!("r{}/{key}", self.0).as_bytes());
    }

    fn fingerprint(&self, _: Range<Offset>) -> u64 {
        self.0
    }
}

impl BatchSource for Plain<'_> {
    fn read(&self, read: Read) -> BoxFuture<'_, Result<Chunk, ReadError>> {
        if self.hides_aborted {
            Box::pin(self.partition.read_committed(read))
        } else {
            Box::pin(self.partition.read(read))
        }
    }

    fn hides_aborted(&self) -> bool {
        self.hides_aborted
    }
}

fn keyed(options: BatchOptions, keys: impl IntoIterator<Item = String>) -> Append {
    let mut builder = BatchBuilder::new(options);
    for (number, key) in (0..).zip(keys) {
        let value = format!("the value at {number} of this batch, for {:.20}", key);
        let (key, value) = (Some(key.as_bytes()), Some(value.as_bytes()));
        builder.push_record(0, TimestampMs(1000 + number), key, value, []);
    }
    append(builder.finish().unwrap().freeze())
}

/// The records of a chunk in `offsets` that a reader does not skip.
fn records_in(chunk: &Chunk, offsets: Range<Offset>) -> Vec<Got> {
    let mut found = Vec::new();
    for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
        let (header, bytes) = batch.unwrap();
        check_stored(&bytes).unwrap();
        if header.attributes.is_control() || chunk.is_aborted(&header) {
            continue;
        }
        for record in records(&bytes, usize::MAX).unwrap().iter() {
            let record = record.unwrap();
            found.extend(offsets.contains(&record.offset).then(|| Got {
                offset: record.offset,
                key: String::from_utf8(record.key.unwrap().to_vec()).unwrap(),
                value: record.value.unwrap().to_vec(),
                timestamp: record.timestamp,
                producer: header.producer_id.0,
                is_mqtt: header.attributes.is_mqtt(),
            }));
        }
    }
    found
}

impl Rig {
    async fn start(label_cache_bytes: usize) -> Self {
        let options = LogOptions {
            dictionary_segment_bytes_min: 0,
            label_cache_bytes,
            ..options()
        };
        let rules = Arc::new(Rules::default());
        Self::open(Arc::new(MemFs::new()), options, rules, spec(Flush::Os)).await
    }

    async fn open(
        fs: Arc<dyn Fs>,
        options: LogOptions,
        rules: Arc<Rules>,
        spec: PartitionSpec,
    ) -> Self {
        let registry = prometheus::Registry::new();
        let started = Log::start(inline_env(fs.clone()), options.clone(), &registry);
        let (log, _events) = started.await.unwrap();
        log.set_labels(rules.clone());
        let partition = log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        Self {
            fs,
            options,
            rules,
            registry,
            log,
            partition,
            segments: 0,
        }
    }

    async fn restart(self) -> Self {
        let segments = self
            .partition
            .segments()
            .into_iter()
            .map(|info| SegmentSpec {
                id: info.id,
                base: info.base,
                epoch: info.epoch,
                end: info.end,
                compacted_from: info.compacted_from,
                held: true,
            });
        let spec = PartitionSpec {
            segments: segments.collect(),
            log_start: self.partition.ends().log_start,
            ..spec(Flush::Os)
        };
        self.log.close().await.unwrap();
        drop((self.log, self.partition));
        Self {
            segments: self.segments,
            ..Self::open(self.fs, self.options, self.rules, spec).await
        }
    }

    async fn put(&self, append: Append) {
        self.partition.append(append).await.unwrap().await.unwrap();
    }

    fn next_segment(&mut self, base: Offset) -> SegmentSpec {
        self.segments += 1;
        segment_spec(self.segments, base.0)
    }

    async fn roll(&mut self) {
        let end = self.partition.seal_begin().await.unwrap().end;
        let next = self.next_segment(end);
        self.partition.seal_commit(next).await.unwrap();
    }

    /// Flips a bit in the seekable dictionary of a segment, at `place` modulo the dictionary's size.
    fn corrupt_dictionary(&self, segment: usize, place: usize) {
        let info = self.partition.segments()[segment];
        let dir = PathBuf::from(format!("/log/partitions/{}/0", partition_id(0).topic));
        let path = dir.join(format!("{:020}-{}.idx", info.base.0, info.id.0));
        let bytes = self.fs.read(&path, usize::MAX).unwrap_or_default();
        let Some(start) = bytes.windows(4).position(|window| window == b"MSLD") else {
            return;
        };
        let at = start + place % (bytes.len() - 8 - start);
        let file = self.fs.open(&path, OpenMode::ReadWrite).unwrap();
        let flipped = [bytes[at] ^ 4];
        let written = file.write_all_vectored_at(&[std::io::IoSlice::new(&flipped)], at as u64);
        written.unwrap();
    }

    fn plain(&self, hides_aborted: bool) -> Plain<'_> {
        Plain {
            partition: &self.partition,
            hides_aborted,
        }
    }

    /// The records that a reader with `filters` gets of `offsets`, whether they match or not.
    async fn select(
        &self,
        filters: &LabelFilters,
        offsets: Range<Offset>,
        bytes_max: usize,
        hides_aborted: bool,
    ) -> Vec<Got> {
        let (selector, source) = (self.log.selector(), self.plain(hides_aborted));
        let (mut from, mut found) = (offsets.start, Vec::new());
        while from < offsets.end {
            // Readers may do without this call.
            if bytes_max.is_multiple_of(2) {
                from = selector.skip_unmatched(&self.partition, filters, from..offsets.end);
            }
            if from == offsets.end {
                break;
            }
            let read = Read {
                from,
                bytes_max,
                at_least_one_batch: true,
                end: offsets.end,
            };
            let chunk = match self.partition.segment_view(from) {
                Some(view) => {
                    let ends = self.partition.ends();
                    let view = view.below(if hides_aborted {
                        ends.stable_end
                    } else {
                        ends.log_end
                    });
                    selector.read_matching(&view, &source, filters, read).await
                }
                None => source.read(read).await,
            };
            let chunk = chunk.unwrap();
            assert!(chunk.next > from, "a read advances");
            found.extend(records_in(&chunk, from..offsets.end));
            from = chunk.next;
        }
        found
    }

    /// The sum of a metric over the series with a label of this value.
    fn metric(&self, name: &str, label: Option<&str>) -> usize {
        mainstem_simulation::metric_sum(&self.registry, name, label).unwrap() as usize
    }

    fn scanned(&self, purpose: &str) -> usize {
        self.metric("mainstem_log_label_scanned_records_total", Some(purpose))
    }
}
