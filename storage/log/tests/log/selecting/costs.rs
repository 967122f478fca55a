//! The cost of selecting reads, in records that are decoded and bytes that are kept.

use std::path::Path;

use mainstem_env::BoxFuture;
use mainstem_log::{BatchSource, Chunk, LabelFilters, Read, ReadError, verify::dump};
use mainstem_record::{BatchOptions, Codec, Offset};

use super::{Plain, Rig, keyed, records_in};
use crate::{
    support::{assert_undamaged, damage, run},
    verify::everything,
};

const DEVICES: usize = 10_000;
const ROUNDS: usize = 5;
const RECORDS: usize = DEVICES * ROUNDS;
const CACHE_BYTES: &str = "mainstem_log_label_cache_bytes";

/// A partition with one command for each device in each round, in batches of `batch_records`.
async fn fleet(batch_records: usize, codec: Codec) -> Rig {
    let rig = Rig::start(64 << 20).await;
    for first in (0..RECORDS).step_by(batch_records) {
        let keys = (first..first + batch_records).map(|number| (number % DEVICES).to_string());
        let options = BatchOptions {
            codec,
            ..BatchOptions::default()
        };
        rig.put(keyed(options, keys)).await;
    }
    rig
}

impl Rig {
    /// The number of records that a reader with one filter gets from `from` on.
    async fn count(&self, filter: &str, from: usize) -> usize {
        let offsets = Offset(from as i64)..self.partition.ends().committed_end;
        let filters = LabelFilters::new([filter]);
        self.select(&filters, offsets, 1 << 20, true).await.len()
    }
}

#[test]
fn fleet_shares_one_scan_and_unpacks_each_batch_once() {
    run(async {
        let rig = fleet(DEVICES, Codec::Lz4).await;
        assert_eq!(rig.metric(CACHE_BYTES, None), 0, "appends build nothing");
        for device in (0..DEVICES).step_by(10) {
            assert_eq!(rig.count(&format!("r0/{device}"), 0).await, ROUNDS);
        }
        assert_eq!(
            (rig.scanned("index"), rig.scanned("read")),
            (RECORDS, RECORDS)
        );
        let all = Offset(0)..Offset(RECORDS as i64);
        let skip = |filter| {
            let filters = LabelFilters::new([filter]);
            (rig.log.selector()).skip_unmatched(&rig.partition, &filters, all.clone())
        };
        assert_eq!((skip("r0/77/#"), skip("r0/other")), (Offset(77), all.end));
    });
}

/// A source whose reads wait once, so that concurrent readers overlap.
struct Yielding<'a>(Plain<'a>);

impl BatchSource for Yielding<'_> {
    fn read(&self, read: Read) -> BoxFuture<'_, Result<Chunk, ReadError>> {
        Box::pin(async move {
            tokio::task::yield_now().await;
            self.0.read(read).await
        })
    }

    fn hides_aborted(&self) -> bool {
        self.0.hides_aborted()
    }
}

impl Rig {
    /// The offsets of the records that one read from the start returns for a device.
    async fn read_once(&self, device: usize) -> Vec<Offset> {
        let all = Offset(0)..self.partition.ends().committed_end;
        let read = Read {
            from: all.start,
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end: all.end,
        };
        let view = self.partition.segment_view(all.start).unwrap();
        let filters = LabelFilters::new([format!("r0/{device}").as_str()]);
        let source = Yielding(self.plain(true));
        let reading = (self.log.selector()).read_matching(&view, &source, &filters, read);
        let found = records_in(&reading.await.unwrap(), all);
        assert!(found.iter().all(|got| got.key == device.to_string()));
        found.iter().map(|got| got.offset).collect()
    }

    /// Five devices read at the same time.
    async fn read_together(&self, device: usize) {
        let read = |number| self.read_once(device + number);
        tokio::join!(read(0), read(1), read(2), read(3), read(4));
    }
}

fn offsets_of(device: usize) -> Vec<Offset> {
    let offsets = (device..RECORDS).step_by(DEVICES);
    offsets.map(|offset| Offset(offset as i64)).collect()
}

#[test]
fn read_that_has_found_records_still_extends_the_index() {
    run(async {
        let rig = fleet(100, Codec::None).await;
        assert!(rig.read_once(7).await.len() < ROUNDS);
        assert_eq!(rig.read_once(8).await, offsets_of(8));
        assert_eq!(rig.metric(CACHE_BYTES, Some("scanned")), 0);
    });
}

#[test]
fn concurrent_readers_decode_the_log_once_as_far_as_the_budget_allows() {
    for (codec, budget) in [
        (Codec::None, 64 << 20),
        (Codec::Lz4, 64 << 20),
        (Codec::None, 2 << 20),
    ] {
        run(async {
            let mut rig = fleet(100, codec).await;
            rig.options.label_cache_bytes = budget;
            let rig = rig.restart().await;
            for device in (0..DEVICES).step_by(2000) {
                rig.read_together(device).await;
            }
            let bytes = |cache| rig.metric(CACHE_BYTES, Some(cache));
            assert!(bytes("index") + bytes("scanned") <= budget / 2);
            for device in (0..DEVICES).step_by(99) {
                assert_eq!(rig.read_once(device).await, offsets_of(device));
            }
            assert_eq!(rig.scanned("index"), RECORDS);
            assert_eq!(rig.scanned("read") == 0, budget == 64 << 20, "{codec:?}");
        });
    }
}

#[test]
fn index_begins_at_the_lowest_offset_demanded() {
    run(async {
        let rig = fleet(10, Codec::None).await;
        assert_eq!(rig.count("r0/7", RECORDS - 20).await, 20);
        assert_eq!(rig.scanned("index"), 0, "a reader near the end starts none");
        assert_eq!(rig.count("r0/7", RECORDS - DEVICES).await, 1);
        assert_eq!(rig.scanned("index"), DEVICES);
        assert_eq!(rig.count("r0/7", 0).await, ROUNDS);
        assert_eq!(rig.scanned("index"), RECORDS);
    });
}

#[test]
fn broad_reader_indexes_little() {
    run(async {
        let rig = fleet(10, Codec::None).await;
        assert_eq!(rig.count("r0/+", 0).await, RECORDS);
        assert!(
            rig.scanned("index") < RECORDS / 5,
            "{}",
            rig.scanned("index")
        );
        assert_eq!(rig.scanned("read"), 0);
    });
}

#[test]
fn stored_dictionary_needs_no_scan() {
    run(async {
        let mut rig = fleet(10, Codec::None).await;
        rig.roll().await;
        assert_eq!(rig.log.make_dictionaries().await, 1);
        let rig = rig.restart().await;
        assert_eq!(rig.log.make_dictionaries().await, 0);
        assert_eq!(rig.count("r0/7", 0).await, ROUNDS);
        assert_eq!(
            (rig.scanned("index"), rig.scanned("read")),
            (0, ROUNDS * 10)
        );
        assert!(rig.metric(CACHE_BYTES, Some("blocks")) < 32 << 10);
        assert_eq!(rig.metric("mainstem_log_unindexed_segments", None), 0);
    });
}

#[test]
fn corrupt_dictionary_costs_a_scan_and_is_rebuilt() {
    // The head, and the first block.
    for place in [20, 1000] {
        run(async {
            let mut rig = fleet(10, Codec::None).await;
            rig.roll().await;
            assert_eq!(rig.log.make_dictionaries().await, 1);
            rig.corrupt_dictionary(0, place);
            assert!(!damage(&*rig.fs, Path::new("/log")).is_empty());
            assert_eq!(rig.count("r0/0", 0).await, ROUNDS);
            assert_eq!(rig.scanned("index"), RECORDS);
            assert_eq!(rig.log.make_dictionaries().await, 1);
            assert_undamaged(&*rig.fs);
            let rig = rig.restart().await;
            assert_eq!(rig.count("r0/0", 0).await, ROUNDS);
            assert_eq!(rig.scanned("index"), 0);
        });
    }
}

#[test]
#[ignore = "long: run by `make test-long`"]
fn many_keys_and_long_keys_stay_within_the_budget() {
    run(async {
        let budget = 16 << 20;
        let mut rig = Rig::start(budget).await;
        let options = || BatchOptions {
            codec: Codec::Lz4,
            ..BatchOptions::default()
        };
        let long = |number: usize| format!("{number}/{}", "k".repeat(65_000));
        rig.put(keyed(options(), (0..50).map(long))).await;
        for first in (0..1_100_000).step_by(5000) {
            let keys = (first..first + 5000).map(|number| number.to_string());
            rig.put(keyed(options(), keys)).await;
        }
        for is_sealed in [false, true] {
            if is_sealed {
                rig.roll().await;
                assert_eq!(rig.log.make_dictionaries().await, 1);
                rig = rig.restart().await;
            }
            assert_eq!(rig.count(&format!("r0/{}", long(7)), 0).await, 1);
            assert_eq!(rig.count("r0/1099999", 0).await, 1);
            assert!(rig.metric(CACHE_BYTES, None) <= budget);
        }
        assert_eq!(rig.scanned("index"), 0);
    });
}

#[test]
fn dump_lists_the_labels_of_a_seekable_dictionary() {
    run(async {
        let mut rig = fleet(DEVICES, Codec::Lz4).await;
        rig.roll().await;
        assert_eq!(rig.log.make_dictionaries().await, 1);
        let mut labels = 0;
        let options = everything(Some(rig.partition.id()));
        let dumped = dump(&*rig.fs, Path::new("/log"), &options, &mut |item| {
            assert_ne!(item.kind, "damage");
            labels += usize::from(item.kind == "label");
            Ok(())
        });
        dumped.unwrap();
        assert_eq!(
            labels,
            DEVICES + 1,
            "with the unlabelled postings of the run"
        );
    });
}

#[test]
fn batch_that_was_too_large_to_index_is_read_whole_under_a_higher_limit() {
    run(async {
        let mut rig = fleet(DEVICES, Codec::Lz4).await;
        let usual = std::mem::replace(&mut rig.options.decompressed_bytes_max, 1000);
        let mut rig = rig.restart().await;
        rig.roll().await;
        assert_eq!(rig.log.make_dictionaries().await, 1);
        rig.options.decompressed_bytes_max = usual;
        let rig = rig.restart().await;
        let filters = LabelFilters::new(["r0/7"]);
        let all = Offset(0)..Offset(RECORDS as i64);
        let found = rig.select(&filters, all, 1 << 20, true).await;
        assert_eq!(found.iter().filter(|got| got.key == "7").count(), ROUNDS);
    });
}

#[test]
fn batches_beyond_the_cache_cost_only_the_excess() {
    run(async {
        let mut rig = fleet(1000, Codec::Lz4).await;
        for _ in 0..50 {
            let keys = (0..1000).map(|number| number.to_string());
            rig.put(keyed(BatchOptions::default(), keys)).await;
        }
        // A quarter of it holds decoded batches, which is about 40 of the 55 that these devices need.
        rig.options.label_cache_bytes = 10 << 20;
        let rig = rig.restart().await;
        for device in 0..3 {
            rig.count(&format!("r0/{device}"), 0).await;
        }
        let before = rig.scanned("read");
        for device in 3..13 {
            assert_eq!(rig.count(&format!("r0/{device}"), 0).await, 55);
        }
        let batches_each = (rig.scanned("read") - before) / 1000 / 10;
        assert!((1..35).contains(&batches_each), "{batches_each}");
    });
}

#[test]
fn active_segment_whose_index_crowds_the_budget_is_to_be_sealed() {
    run(async {
        let mut rig = Rig::start(4 << 20).await;
        let crowding = |rig: &Rig| {
            let partitions = std::slice::from_ref(&rig.partition);
            rig.log.selector().crowding_segments(partitions).len()
        };
        for (keys, expected) in [(0..10_000, 0), (10_000..200_000, 1)] {
            for first in keys.step_by(5000) {
                let keys = (first..first + 5000).map(|number| number.to_string());
                rig.put(keyed(BatchOptions::default(), keys)).await;
            }
            assert_eq!(crowding(&rig), 0, "only readers build an index");
            assert_eq!(rig.count("r0/7", 0).await, 1);
            assert_eq!(crowding(&rig), expected);
        }
        rig.roll().await;
        assert_eq!(crowding(&rig), 0);
    });
}
