//! Reads of packs that were written from a real log.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_log::{
    Ack, Append, BACKDATE_BIT, Commit, Flush, Log, LogOptions, OpenOptions, Partition,
    PartitionSettings, PartitionSpec, Read, Role, SegmentSpec, Sought,
};
use mainstem_record::{
    AGE_HEADER, BatchBuilder, Batches, Codec, EncodedRecord, LeaderEpoch, Offset, SegmentId,
    TimestampMs, TimestampType, check_stored,
};
use uuid::Uuid;

use super::{Failure, Reader, Tiered, TimeSearch, streams::Pace};
use crate::{
    Entry, Fault, Key, Kind, Manifest, Origin, PackSegment, Store, TopicDescription,
    cache::tests::{MIB, PARTITION, World, settle},
    write_pack,
};

/// A partition in the store. Each batch has one record, and segment `n` has epoch `n`.
struct Stored {
    world: World,
    reader: Reader,
    tiered: Tiered,
    entries: Vec<Entry>,
}

fn spec(number: usize, base: Offset) -> SegmentSpec {
    SegmentSpec {
        id: SegmentId(Uuid::from_u128(number as u128 + 1)),
        base,
        epoch: LeaderEpoch(number as i32),
        end: None,
        compacted_from: None,
        held: true,
    }
}

async fn open(log: &Log) -> Partition {
    let spec = PartitionSpec {
        id: PARTITION,
        name: PARTITION.into(),
        log_start: Offset::ZERO,
        tier_end: Offset::ZERO,
        segments: vec![spec(0, Offset::ZERO)],
        settings: PartitionSettings {
            flush: Flush::Os,
            segment_bytes: 1 << 30,
            segment_ms: i64::MAX,
            timestamp_type: TimestampType::CreateTime,
            compression: Codec::None.into(),
        },
        role: Role::Leader(Commit::Own),
    };
    log.open_partition(spec, OpenOptions::default())
        .await
        .unwrap()
}

/// `segments` has the size and the timestamp of each record.
async fn stored(segments: &[Vec<(usize, i64)>]) -> Stored {
    stored_as(segments, |(size, timestamp)| {
        let (mut builder, value) = (BatchBuilder::default(), vec![7; size]);
        builder.push_record(0, TimestampMs(timestamp), None, Some(&value), []);
        let (batch, ack) = (builder.finish().unwrap().freeze(), Ack::Durable);
        Append::Batch { batch, ack }
    })
    .await
}

async fn stored_as<T: Copy>(segments: &[Vec<T>], append_of: impl Fn(T) -> Append) -> Stored {
    let world = World::new();
    let (env, registry) = (&world.env, prometheus::Registry::new());
    let options = LogOptions {
        low_space_bytes: 0,
        journal_bytes: 128 << 10,
        ..LogOptions::new("/log".into())
    };
    let (log, _events) = Log::start(env.clone(), options, &registry).await.unwrap();
    let (partition, mut sealed) = (open(&log).await, Vec::new());
    for (number, records) in segments.iter().enumerate() {
        for record in records {
            let ticket = partition.append(append_of(*record)).await;
            ticket.unwrap().await.unwrap();
        }
        let end = partition.seal_begin().await.unwrap().end;
        partition.seal_commit(spec(number + 1, end)).await.unwrap();
        let id = spec(number, end).id;
        sealed.push(PackSegment {
            id,
            digest: None,
            stored_ms: None,
        });
    }
    let (store, key) = (&*world.store, Key::random(env, PARTITION, 1, Kind::Pack));
    let written = write_pack(env, store, key, &partition, &sealed, |_| async {});
    let entries = written.await.unwrap();
    let last = entries[entries.len() - 1];
    let topic = TopicDescription {
        name: "t".to_owned(),
        partitions: 1,
        replication_factor: 1,
        ..TopicDescription::default()
    };
    let mut manifest = Manifest::new(PARTITION, topic);
    manifest.append(&entries, last.end, last.epoch).unwrap();
    let written = manifest
        .write(env, store, 1, Origin::default())
        .await
        .unwrap();
    store.gets.lock().clear();
    let options = World::options(256 * MIB);
    Stored {
        reader: Reader::start(
            env.clone(),
            world.store.clone(),
            &options,
            world.size.clone(),
        ),
        tiered: Tiered {
            manifest: written.key,
            digest: written.digest,
            end: last.end,
        },
        world,
        entries,
    }
}

impl Stored {
    /// The offsets of one read, whose batches are checked.
    async fn read(&self, from: i64, bytes_max: usize) -> Result<Vec<i64>, Failure> {
        let read = Read {
            from: Offset(from),
            bytes_max,
            at_least_one_batch: true,
            end: Offset(i64::MAX),
        };
        let chunk = self.reader.read(&self.tiered, read).await?;
        settle().await;
        let mut offsets = Vec::new();
        for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
            let (header, bytes) = batch.unwrap();
            check_stored(&bytes).unwrap();
            offsets.push(header.base_offset.0);
        }
        assert_eq!(
            chunk.bytes,
            chunk.batches.iter().map(Bytes::len).sum::<usize>()
        );
        assert!(chunk.bytes <= bytes_max || offsets.len() == 1);
        assert_eq!(offsets, Vec::from_iter(from..chunk.next.0));
        Ok(offsets)
    }

    async fn read_all(&self, mut from: i64, bytes_max: usize) {
        while from < self.tiered.end.0 {
            let count = self.read(from, bytes_max).await.unwrap().len();
            assert!(count > 0);
            from += count as i64;
        }
    }

    /// The sizes of the requests for batches so far, in chunks.
    fn requests(&self) -> Vec<u64> {
        let gets = self.world.store.gets.lock();
        let of_packs = gets.iter().filter(|(key, _)| key.ends_with(".pack"));
        let is_log = |at: &u64| self.entries.iter().any(|it| it.log_range().contains(at));
        let ranges = of_packs
            .map(|(_, range)| range)
            .filter(|it| is_log(&it.start));
        ranges.map(|it| (it.end - it.start).div_ceil(MIB)).collect()
    }

    async fn find(&self, sought: Sought, from: i64) -> Option<(i64, i64)> {
        let search = TimeSearch {
            sought,
            offsets: Offset(from)..self.tiered.end,
            decompressed_bytes_max: 1 << 20,
        };
        let found = self.reader.find(&self.tiered, &search).await.unwrap();
        found.map(|(offset, timestamp)| (offset.0, timestamp.0))
    }
}

#[test]
fn requests_grow_with_the_run_as_far_as_there_is_room() {
    let window = |run, room| Pace::of(run, false, room).window;
    assert_eq!(Pace::of(1000, false, 1024), Pace::SINGLE);
    assert_eq!(Pace::of(1000, true, 1024).ahead, 2);
    assert_eq!(
        [
            window(MIB, 1024),
            window(3 * MIB, 1024),
            window(99 * MIB, 1024)
        ],
        [1, 3, 8]
    );
    assert_eq!(window(99 * MIB, 12), 3);
    assert_eq!(Pace::of(99 * MIB, true, 3), Pace::SINGLE);
}

#[tokio::test]
async fn first_read_gets_one_chunk_and_sequential_ones_grow_across_segments() {
    let stored = stored(&[vec![(100_000, 1); 330], vec![(100_000, 1); 120]]).await;
    assert_eq!(stored.read(0, 16 << 20).await.unwrap().len(), 10);
    assert_eq!(stored.requests(), [1]);
    let mut from = 10;
    while from < 320 {
        from += stored.read(from, 1 << 20).await.unwrap().len() as i64;
    }
    // The next segment is in flight before it is reached, in a request of full size.
    let before = stored.requests();
    assert_eq!(before.iter().sum::<u64>(), 32 + 8, "{before:?}");
    assert!(
        before.len() <= 14 && before.iter().all(|it| *it <= 8),
        "{before:?}"
    );
    stored.read_all(from, 1 << 20).await;
    assert_eq!(stored.requests().iter().sum::<u64>(), 32 + 12);
}

#[tokio::test]
async fn batches_of_any_size_come_whole() {
    let sizes = [10, 1_048_400, 3, 9_500_000, 70, 600_000, 600_000, 1];
    let stored = stored(&[sizes.map(|size| (size, 1)).to_vec(), vec![(5, 1)]]).await;
    assert_eq!(stored.read(3, 1).await.unwrap(), [3]);
    for bytes_max in [1, 1 << 20, 64 << 20] {
        stored.read_all(0, bytes_max).await;
    }
    let downloaded = stored.requests().iter().sum::<u64>();
    assert_eq!(downloaded, stored.entries[0].bytes.div_ceil(MIB) + 1);
}

#[tokio::test]
async fn corrupt_chunk_costs_only_the_batches_that_touch_it() {
    let stored = stored(&[vec![(100_000, 1); 40]]).await;
    let (entry, store) = (stored.entries[0], &stored.world.store);
    let key = entry.pack.to_string();
    let mut pack = store
        .get(&key, 0..entry.pack_range().end)
        .await
        .unwrap()
        .to_vec();
    pack[(entry.log_range().start + MIB + 5) as usize] ^= 1;
    store.put(&key, pack.into()).await.unwrap();
    assert_eq!(stored.read(0, 8 << 20).await.unwrap().len(), 10);
    let failure = stored.read(10, 8 << 20).await.unwrap_err();
    assert_eq!((failure.fault, failure.end), (Fault::Corrupt, Offset(21)));
    stored.read_all(21, 8 << 20).await;
}

#[tokio::test]
async fn times_are_found_from_the_log_start_on() {
    let timed = |times: &[i64]| times.iter().map(|time| (5000, *time)).collect();
    let stored = stored(&[timed(&[90, 10, 30]), timed(&[20, 50, 50]), timed(&[40, 50])]).await;
    let at_least = |time| Sought::AtLeast(TimestampMs(time));
    assert_eq!(stored.find(at_least(45), 0).await, Some((0, 90)));
    assert_eq!(stored.requests(), [1]);
    assert_eq!(stored.find(at_least(25), 1).await, Some((2, 30)));
    assert_eq!(stored.find(at_least(45), 1).await, Some((4, 50)));
    assert_eq!(stored.find(at_least(51), 1).await, None);
    assert_eq!(stored.find(Sought::Highest, 0).await, Some((0, 90)));
    assert_eq!(stored.find(Sought::Highest, 1).await, Some((4, 50)));
    assert_eq!(stored.find(Sought::Highest, 6).await, Some((7, 50)));
}

#[tokio::test]
async fn backdated_records_are_found_by_timestamp_and_by_arrival() {
    let segments = [
        vec![(1000, "900")],
        vec![(2000, "1700")],
        vec![(3000, "2800")],
    ];
    let stored = stored_as(&segments, |(arrival, age)| Append::Record {
        record: EncodedRecord::new(None, None, [(AGE_HEADER.as_bytes(), Some(age.as_bytes()))]),
        attributes: BACKDATE_BIT,
        timestamp: TimestampMs(arrival),
        qos2: None,
        ack: Ack::Durable,
    })
    .await;

    let time = TimestampMs(150);
    assert_eq!(stored.find(Sought::AtLeast(time), 0).await, Some((1, 300)));
    assert_eq!(
        stored.find(Sought::ArrivedSince(time), 0).await,
        Some((0, 1000))
    );
    assert_eq!(stored.find(Sought::Highest, 0).await, Some((1, 300)));
}

#[tokio::test]
async fn pages_lead_to_old_segments_and_a_missing_one_fails_only_its_own() {
    let stored = stored(&vec![vec![(10, 1)]; 260]).await;
    let located = stored.reader.locate(&stored.tiered, Offset(7)).await;
    assert_eq!(located, Ok(Some((Offset(7), LeaderEpoch(7)))));
    stored.read_all(250, 1000).await;
    let World {
        env, store, size, ..
    } = &stored.world;
    let page = store.gets.lock()[1].0.clone();
    store.delete(&page).await.unwrap();
    let store: Arc<dyn Store> = store.clone();
    let reader = Reader::start(env.clone(), store, &World::options(4 * MIB), size.clone());
    let cold = Stored { reader, ..stored };
    let failure = cold.read(7, 1000).await.unwrap_err();
    assert_eq!((failure.fault, failure.end), (Fault::Missing, Offset(256)));
    cold.read_all(256, 1000).await;
}
