//! Random histories of a partition. After each step, selecting reads must equal a full scan.

use std::sync::atomic::Ordering::Relaxed;

use mainstem_log::{CompactOptions, LabelFilters};
use mainstem_record::{
    Attributes, BatchOptions, Codec, Offset, ProducerEpoch, ProducerId, RepackOptions, Sequence,
};
use mainstem_simulation::Dice;

use super::{Got, Rig, keyed, records_in};
use crate::{
    seeds::each_seed,
    support::{assert_undamaged, run},
    transactions::marker,
};

const SEEDS: u64 = 40;
const STEPS: usize = 70;
const DEVICES: u64 = 150;

struct History {
    dice: Dice,
    rig: Rig,
    /// The producer of each open transaction.
    open: Vec<i64>,
    producers: i64,
    is_corrupt: bool,
}

fn matches(filter: &str, label: &str) -> bool {
    let mut levels = label.split('/');
    for wanted in filter.split('/') {
        if wanted == "#" {
            return true;
        }
        if !(levels.next()).is_some_and(|level| wanted == "+" || wanted == level) {
            return false;
        }
    }
    levels.next().is_none()
}

impl History {
    fn key(&mut self) -> String {
        let device = self.dice.below(DEVICES);
        match self.dice.below(8) {
            0 => format!("{}/{device}", device % 3),
            1 => format!("{}/{device}/{}", device % 3, "long".repeat(80)),
            _ => format!("{}/{device}/{}", device % 3, self.dice.below(3)),
        }
    }

    fn filter(&mut self) -> String {
        let (routes, key) = (self.rig.rules.routes.load(Relaxed), self.key());
        let device = self.dice.below(DEVICES);
        match self.dice.below(12) {
            0 => format!("r{routes}/1/#"),
            1 => "+/+/+/2".to_owned(),
            2 | 3 => format!("r{routes}/+/{device}/#"),
            4 | 5 => format!("+/{}/{device}/+", device % 3),
            _ => format!("r{routes}/{key}"),
        }
    }

    async fn produce(&mut self, mut options: BatchOptions) {
        let codecs = [Codec::None, Codec::None, Codec::Lz4, Codec::Zstd];
        options.codec = codecs[self.dice.index(codecs.len())];
        let count_max = [3, 40, 900][self.dice.index(3)];
        let keys: Vec<_> = (0..=self.dice.below(count_max))
            .map(|_| self.key())
            .collect();
        self.rig.put(keyed(options, keys)).await;
    }

    async fn publish(&mut self) {
        for _ in 0..self.dice.below(60) {
            let record = mainstem_record::EncodedRecord::new(
                Some(self.key().as_bytes()),
                Some(b"a publish"),
                [],
            );
            let append = mainstem_log::Append::Record {
                record,
                attributes: 0,
                timestamp: mainstem_record::TimestampMs(7),
                qos2: None,
                ack: mainstem_log::Ack::Durable,
            };
            self.rig.put(append).await;
        }
    }

    async fn begin_transaction(&mut self) {
        self.producers += 1;
        self.open.push(self.producers);
        let options = BatchOptions {
            attributes: Attributes(0).with_transactional(true),
            producer_id: ProducerId(self.producers),
            producer_epoch: ProducerEpoch(0),
            base_sequence: Sequence(0),
            ..BatchOptions::default()
        };
        self.produce(options).await;
    }

    async fn compact(&mut self) {
        let partition = self.rig.partition.clone();
        let options = CompactOptions {
            first_dirty: partition.ends().log_start,
            end: partition.segments().last().unwrap().base,
            segment_bytes_max: 64 << 10,
            delete_retention_ms: 1 << 40,
            map_bytes_max: 1 << 20,
            io_bytes_per_second: None,
        };
        let mut compaction = partition.compact(options).await.unwrap();
        loop {
            let id = self.rig.next_segment(Offset::ZERO).id;
            let Some(replacement) = compaction.next(id).await.unwrap() else {
                return;
            };
            let replacing = partition.replace_segments(&replacement.old, replacement.new);
            replacing.await.unwrap();
        }
    }

    async fn repack(&mut self, segment: usize) {
        let partition = self.rig.partition.clone();
        let old = partition.segments()[segment];
        let options = RepackOptions {
            compression: Codec::Zstd.into(),
            batch_bytes_max: 600,
            decompressed_bytes_max: 1 << 20,
        };
        let ids = (old.id, self.rig.next_segment(Offset::ZERO).id);
        if let Some(replacement) = partition.repack(ids, options, None).await.unwrap() {
            let replacing = partition.replace_segments(&replacement.old, replacement.new);
            replacing.await.unwrap();
        }
    }

    async fn step(mut self) -> Self {
        let segments = self.rig.partition.segments();
        let sealed = self.dice.index(segments.len() - 1);
        // Compaction and repacking need the producer state in the index files.
        let may_rewrite = segments.len() > 1 && self.open.is_empty() && !self.is_corrupt;
        match self.dice.below(24) {
            0..=4 => self.produce(BatchOptions::default()).await,
            5..=7 => self.publish().await,
            8 | 9 => self.begin_transaction().await,
            10..=12 if !self.open.is_empty() => {
                let producer = self.open.swap_remove(self.dice.index(self.open.len()));
                let marker = marker((producer, 0), self.dice.one_in(2), 0, false);
                self.rig.put(marker).await;
            }
            13..=15 if segments.last().unwrap().bytes > 0 => self.rig.roll().await,
            16 | 17 => drop(self.rig.log.make_dictionaries().await),
            18 if may_rewrite => self.compact().await,
            19 if may_rewrite => self.repack(sealed).await,
            20 => self.rig = self.rig.restart().await,
            21 if self.dice.one_in(2) => drop(self.rig.rules.routes.fetch_add(1, Relaxed)),
            22 if segments.len() > 1 && self.producers == 0 => {
                self.rig
                    .corrupt_dictionary(sealed, self.dice.index(1 << 20));
                self.is_corrupt = true;
            }
            23 if segments.len() > 3 && self.open.is_empty() => {
                let oldest = [segments[0].id];
                let dropping = self.rig.partition.drop_segments(&oldest, segments[1].base);
                dropping.await.unwrap();
            }
            _ => {}
        }
        self
    }

    async fn check(&mut self) {
        let hides_aborted = !self.dice.one_in(3);
        let ends = self.rig.partition.ends();
        let end = if hides_aborted {
            ends.stable_end
        } else {
            ends.committed_end
        };
        let (everything, start) = (LabelFilters::new(["#"]), ends.log_start);
        let all = self
            .rig
            .select(&everything, start..end, 1 << 20, hides_aborted);
        let all = all.await;
        let routes = self.rig.rules.routes.load(Relaxed);
        for _ in 0..4 {
            let filters: Vec<_> = (0..=self.dice.below(3)).map(|_| self.filter()).collect();
            let from = start.plus(self.dice.below((end.0 - start.0) as u64) as i64);
            let to = end.plus(-(self.dice.below(2) as i64 * (end.0 - from.0) / 3));
            let is_wanted = |got: &&Got| {
                let label = format!("r{routes}/{}", got.key);
                (from..to).contains(&got.offset) && filters.iter().any(|one| matches(one, &label))
            };
            let labels = LabelFilters::new(filters.iter().map(String::as_str));
            let bytes_max = self.dice.index(4000);
            let found = self.rig.select(&labels, from..to, bytes_max, hides_aborted);
            let found = found.await;
            let found: Vec<_> = found.iter().filter(is_wanted).collect();
            let expected: Vec<_> = all.iter().filter(is_wanted).collect();
            assert_eq!(found, expected, "{filters:?} in {from}..{to}");
        }
        self.check_records(&all, start..end, hides_aborted).await;
    }

    async fn check_records(&mut self, all: &[Got], range: std::ops::Range<Offset>, hides: bool) {
        let offsets = (range.start.0..range.end.0).filter(|_| self.dice.one_in(100));
        let offsets: Vec<Offset> = offsets.map(Offset).collect();
        let (rig, mut found) = (&self.rig, Vec::new());
        let mut rest = offsets.as_slice();
        while let Some(first) = rest.first() {
            let view = rig.partition.segment_view(*first).unwrap();
            let source = rig.plain(hides);
            let reading = rig.log.selector().read_records(&view, &source, rest, 500);
            let chunk = reading.await.unwrap();
            assert!(chunk.next > *first);
            found.extend(records_in(&chunk, range.clone()));
            rest = &rest[rest.partition_point(|offset| *offset < chunk.next)..];
        }
        let is_wanted = |got: &&Got| offsets.binary_search(&got.offset).is_ok();
        assert_eq!(
            found,
            all.iter().filter(is_wanted).cloned().collect::<Vec<_>>()
        );
    }
}

mod slow {
    use super::*;

    #[test]
    fn selecting_reads_equal_a_full_scan() {
        each_seed(SEEDS, |seed| {
            run(async {
                let mut dice = Dice::new(seed);
                // The smaller budget evicts all the time.
                let cache_bytes = [100 << 10, 64 << 20][dice.index(2)];
                let mut history = History {
                    rig: Rig::start(cache_bytes).await,
                    dice,
                    open: Vec::new(),
                    producers: 0,
                    is_corrupt: false,
                };
                for _ in 0..STEPS {
                    history = Box::pin(history.step()).await;
                    Box::pin(history.check()).await;
                }
                if !history.is_corrupt {
                    history.rig.log.close().await.unwrap();
                    assert_undamaged(&*history.rig.fs);
                }
            });
        });
    }
}
