//! Compaction and retention over a real log and metadata in memory.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_log::{Ack, Append, AppendError, CompactOptions, Partition, Read, ReadError};
use mainstem_metadata::{Command, ReplacementSegment};
use mainstem_record::{
    Batches, EncodedRecord, Offset, PartitionId, PartitionIndex, ProducerEpoch, ProducerId,
    TimestampMs, records,
};

use super::{
    age_max_ms,
    cleaner::{Cleaner, first_dirty},
    metrics::CleanerMetrics,
};
use crate::{
    Producer,
    coordinator::{InternalTopic, KeyValue},
    core::{
        Core,
        tests::{active, assert_same_chain, start, start_with_cache},
    },
    internal_topics::SESSIONS,
    transaction::TransactionMarker,
};

async fn put(partition: &Partition, key: &str, value: Option<&str>, timestamp: i64) {
    let record = EncodedRecord::new(Some(key.as_bytes()), value.map(str::as_bytes), []);
    let append = Append::Records {
        records: vec![(record, TimestampMs(timestamp))],
        ack: Ack::Durable,
    };
    let ticket = partition.append(append).await.expect("a place");
    ticket.await.expect("appended");
}

async fn roll(core: &Core, id: PartitionId) {
    let segment = active(core, id);
    // On a busy machine, a roll behind many appends times out, and is repeated as by the broker.
    for _ in 0..10 {
        if core.partitions.roll(id, segment).await.is_ok() {
            return;
        }
    }
    panic!("the segment is not rolled");
}

async fn configure(core: &Core, id: PartitionId, configs: &[(&str, &str)]) {
    let pairs = configs
        .iter()
        .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    let command = Command::AlterTopicConfigs {
        topic: id.topic,
        set: pairs.collect::<BTreeMap<_, _>>(),
        delete: Vec::new(),
    };
    core.metadata.propose(command).await.expect("applied");
    core.partitions.settle_configs().await;
}

fn cleaner(core: &Arc<Core>) -> Cleaner {
    let registry = prometheus::Registry::new();
    let metrics = CleanerMetrics::register(&registry).expect("metrics");
    let share = super::disk_share::DiskShare::register(&registry).expect("metrics");
    Cleaner::new(&core.maintenance, metrics, Arc::new(share))
}

/// Offset, key and value of all records that are left in sealed segments.
async fn all(partition: &Partition) -> Vec<(i64, String, Option<String>)> {
    let mut found = Vec::new();
    let mut from = partition.ends().log_start;
    loop {
        let read = Read {
            from,
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end: Offset(i64::MAX),
        };
        let chunk = partition.read(read).await.expect("readable");
        if chunk.batches.is_empty() {
            return found;
        }
        for batch in chunk.batches.into_iter().flat_map(Batches::new) {
            let (_, bytes) = batch.expect("whole");
            for record in records(&bytes, 1 << 20).expect("readable").iter() {
                let record = record.expect("well-formed");
                let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).expect("text");
                let key = record.key.map(text).expect("a key");
                found.push((record.offset.0, key, record.value.map(text)));
            }
        }
        from = chunk.next;
    }
}

fn clean_until(core: &Core, id: PartitionId) -> Option<Offset> {
    first_dirty(core.image().partition(id).expect("known"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dirty_partition_is_compacted_and_merged_and_metadata_knows() {
    let (core, id, partition) = start().await;
    let mut cleaner = cleaner(&core);
    assert!(!cleaner.round().await, "the topic is not compacted");
    let compact = [
        ("cleanup.policy", "compact"),
        ("file.delete.delay.ms", "0"),
        ("delete.retention.ms", "0"),
    ];
    configure(&core, id, &compact).await;
    for (key, value) in [("a", Some("1")), ("b", Some("2")), ("a", Some("3"))] {
        put(&partition, key, value, 5).await;
        roll(&core, id).await;
    }
    put(&partition, "b", None, 5).await;
    roll(&core, id).await;
    put(&partition, "a", Some("4"), 5).await;
    assert!(cleaner.round().await);
    assert_same_chain(&core, id, &partition);
    assert_eq!(partition.segment_count(), 2, "merged, and the active one");
    let record = core.image().partition(id).cloned().expect("known");
    let merged = record.segments.front().expect("a segment");
    assert!(merged.digest.is_some() && merged.compaction.is_some());
    let epochs = merged.compaction.iter().flat_map(|it| &it.earlier_epochs);
    let mut epochs = epochs.map(|it| (it.epoch.0, it.end.0));
    assert!(epochs.any(|it| it == (1, 2)));
    assert_eq!(clean_until(&core, id), Some(Offset(4)));
    assert!(!cleaner.round().await, "nothing is dirty");

    // The tombstone has outlived its horizon once something else makes the partition dirty.
    roll(&core, id).await;
    configure(&core, id, &[("min.cleanable.dirty.ratio", "0.0")]).await;
    assert!(cleaner.round().await);
    assert_same_chain(&core, id, &partition);
    put(&partition, "c", Some("5"), 5).await;
    let left = all(&partition).await;
    let value = |text: &str| Some(text.to_owned());
    let expected = vec![
        (4, "a".to_owned(), value("4")),
        (5, "c".to_owned(), value("5")),
    ];
    assert_eq!(left, expected);
}

/// Writes 200 KB to one key, and overwrites them with `newest` in the same batch.
async fn overwrite(partition: &Partition, timestamp: i64) {
    let records = ["x".repeat(200_000).as_str(), "newest"].map(|value| {
        let record = EncodedRecord::new(Some(b"position"), Some(value.as_bytes()), []);
        (record, TimestampMs(timestamp))
    });
    let append = Append::Records {
        records: records.into(),
        ack: Ack::Durable,
    };
    let ticket = partition.append(append).await.expect("a place");
    ticket.await.expect("appended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_internal_topic_shrinks_to_its_live_state_and_keeps_its_configs_and_tombstones() {
    let (core, user_id, user_partition) = start().await;
    configure(&core, user_id, &[("cleanup.policy", "compact")]).await;
    let topic = InternalTopic::open(&core, SESSIONS, 1)
        .await
        .expect("created");
    let id = topic.partition_id(PartitionIndex(0));
    let partition = core.partitions.partition(id).expect("open");
    let configs = || core.image().topic(SESSIONS).expect("known").configs.clone();
    let created_with = configs();

    put(&partition, "ended", Some("claim"), 5).await;
    put(&partition, "ended", None, 5).await;
    overwrite(&partition, 5).await;
    overwrite(&user_partition, 5).await;

    // The node's own cleaner may be at work too, so only the outcome counts.
    let deadline = core.env.now() + Duration::from_secs(20);
    while partition.size_bytes() > 1000 {
        assert!(core.env.now() < deadline, "the history stays");
        cleaner(&core).round().await;
        core.env.sleep(Duration::from_millis(10)).await;
    }
    let live = vec![
        (1, "ended".to_owned(), None),
        (3, "position".to_owned(), Some("newest".to_owned())),
    ];
    assert_eq!(all(&partition).await, live);
    assert_eq!(configs(), created_with);
    assert_eq!(user_partition.segment_count(), 1, "a client's topic");

    let open = active(&core, id);
    put(&partition, "position", Some("later"), 5).await;
    cleaner(&core).round().await;
    assert_eq!(active(&core, id), open, "a trickle causes no roll");

    // The newest record stays younger than any pause of this test.
    overwrite(&partition, core.env.wall_ms() + 600_000).await;
    cleaner(&core).round().await;
    assert_eq!(active(&core, id), open, "a young, busy segment");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_reports_a_corrupt_segment_and_resumes_once_it_is_gone() {
    let (core, id, partition) = start().await;
    let mut cleaner = cleaner(&core);
    for value in ["1", "2", "3"] {
        put(&partition, "k", Some(value), 5).await;
        roll(&core, id).await;
    }
    let first = partition.segments()[0].id;
    let path = format!("/log/partitions/{}/0/{:020}-{}.log", id.topic, 0, first.0);
    let file = core
        .env
        .fs
        .open(path.as_ref(), mainstem_env::OpenMode::ReadWrite);
    let wrong = [std::io::IoSlice::new(b"rot")];
    file.unwrap().write_all_vectored_at(&wrong, 62).unwrap();
    configure(&core, id, &[("cleanup.policy", "compact")]).await;
    // The node's own cleaner may be at work too, so only the outcome counts.
    assert!(!cleaner.round().await);
    assert_eq!(core.log.damages().len(), 1);

    let command = Command::DeleteSegments {
        partition: id,
        segments: vec![first],
        log_start: Offset(1),
    };
    core.metadata.propose(command).await.expect("applied");
    let deadline = core.env.now() + Duration::from_secs(20);
    while !cleaner.round().await && clean_until(&core, id) != Some(Offset(3)) {
        assert!(core.env.now() < deadline, "compaction stays off");
        core.env.sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(clean_until(&core, id), Some(Offset(3)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacement_is_in_place_once_metadata_has_it_whoever_has_asked() {
    let (core, id, partition) = start().await;
    configure(&core, id, &[("cleanup.policy", "compact")]).await;
    for value in ["1", "2", "3"] {
        put(&partition, "k", Some(value), 5).await;
        roll(&core, id).await;
    }
    let options = CompactOptions {
        first_dirty: Offset(0),
        end: Offset(3),
        segment_bytes_max: 1 << 20,
        delete_retention_ms: 0,
        map_bytes_max: 1 << 10,
        io_bytes_per_second: None,
    };
    let mut compaction = partition.compact(options).await.expect("begins");
    let next = compaction.next(core.node.new_segment_id()).await;
    let done = next.expect("written").expect("a segment");
    let command = Command::ReplaceSegments {
        partition: id,
        old: done.old.clone(),
        new: ReplacementSegment {
            id: done.new.id,
            base: done.new.base,
            end: done.new.end.expect("sealed"),
            epoch: done.new.epoch,
            clean_end: done.clean_end,
            bytes: done.bytes,
            max_timestamp: done.max_timestamp,
            digest: Some(done.digest.to_be_bytes()),
            complete: vec![],
            observed: None,
        },
    };
    core.metadata.propose(command).await.expect("applied");
    core.partitions.settled(&[id]).await;
    assert!(!cleaner(&core).round().await, "nothing is dirty");
    assert_same_chain(&core, id, &partition);
    assert_eq!(partition.segment_count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lag_keeps_young_records_and_forces_old_ones() {
    let (core, id, partition) = start().await;
    let lag = [
        ("cleanup.policy", "compact"),
        ("min.compaction.lag.ms", "3600000"),
    ];
    configure(&core, id, &lag).await;
    let now = core.env.wall_ms();
    for value in ["1", "2"] {
        put(&partition, "k", Some(value), now).await;
        roll(&core, id).await;
    }
    let mut cleaner = cleaner(&core);
    assert!(!cleaner.round().await, "too young");
    let lags = [
        ("min.compaction.lag.ms", "0"),
        ("min.cleanable.dirty.ratio", "1.0"),
    ];
    configure(&core, id, &lags).await;
    assert!(!cleaner.round().await, "never dirtier than all of it");
    configure(&core, id, &[("max.compaction.lag.ms", "1")]).await;
    core.env.sleep(std::time::Duration::from_millis(5)).await;
    assert!(cleaner.round().await, "overdue");
    assert_same_chain(&core, id, &partition);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn active_segment_that_retention_has_passed_is_sealed_and_deleted() {
    let (core, id, partition) = start().await;
    put(&partition, "old", Some("x"), 5).await;
    core.maintenance.apply_retention().await;
    assert_eq!(all(&partition).await.len(), 1, "it was stored just now");
    assert_eq!(partition.segment_count(), 1);

    // The seal does not renew the segment, so one check deletes it.
    configure(&core, id, &[("retention.ms", "50")]).await;
    core.env.sleep(Duration::from_millis(60)).await;
    core.maintenance.apply_retention().await;
    assert_same_chain(&core, id, &partition);
    let ends = partition.ends();
    assert_eq!((ends.log_start, ends.log_end), (Offset(1), Offset(1)));
    // One record that is young keeps its segment.
    put(&partition, "old", Some("x"), 5).await;
    put(&partition, "young", Some("x"), core.env.wall_ms() + 600_000).await;
    core.env.sleep(Duration::from_millis(60)).await;
    core.maintenance.apply_retention().await;
    assert_eq!(partition.ends().log_start, Offset(1));
    assert_eq!(all(&partition).await.len(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compacted_segment_keeps_the_time_at_which_its_last_record_was_stored() {
    let (core, id, partition) = start().await;
    let mut stored_ms = None;
    for value in ["1", "2"] {
        put(&partition, "k", Some(value), 5).await;
        stored_ms = partition.last_write_ms();
        core.env.sleep(Duration::from_millis(10)).await;
        roll(&core, id).await;
    }

    configure(&core, id, &[("cleanup.policy", "compact,delete")]).await;
    let deadline = core.env.now() + Duration::from_secs(20);
    while !cleaner(&core).round().await && clean_until(&core, id) != Some(Offset(2)) {
        assert!(core.env.now() < deadline, "nothing is compacted");
        core.env.sleep(Duration::from_millis(10)).await;
    }

    let record = core.image().partition(id).cloned().expect("known");
    let merged = record.segments.front().expect("a segment");
    assert_eq!((merged.end, merged.stored_ms), (Some(Offset(2)), stored_ms));
    assert!(stored_ms.is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_short_default_for_tombstones_drops_none_of_an_internal_topic() {
    let (core, user_id, _) = start().await;
    let defaults = Command::AlterBrokerConfigs {
        set: BTreeMap::from([("log.cleaner.delete.retention.ms".to_owned(), "0".to_owned())]),
        delete: Vec::new(),
    };
    core.metadata.propose(defaults).await.expect("applied");
    let topic = InternalTopic::open(&core, SESSIONS, 1)
        .await
        .expect("created");
    let id = topic.partition_id(PartitionIndex(0));
    let partition = core.partitions.partition(id).expect("open");

    // The first compaction dates the tombstone, and the second may drop it.
    put(&partition, "ended", None, 5).await;
    for _ in 0..2 {
        overwrite(&partition, 5).await;
        let deadline = core.env.now() + Duration::from_secs(20);
        while partition.size_bytes() > 1000 {
            assert!(core.env.now() < deadline, "the history stays");
            cleaner(&core).round().await;
            core.env.sleep(Duration::from_millis(10)).await;
        }
    }
    assert_eq!(all(&partition).await[0], (0, "ended".to_owned(), None));

    let retention_ms = |id: PartitionId| {
        let image = core.image();
        let topic = image.topic_by_id(id.topic).expect("known");
        core.partitions.topic_config(topic).delete_retention_ms
    };
    assert_eq!([retention_ms(id), retention_ms(user_id)], [7_200_000, 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn segments_are_rolled_by_age_less_a_jitter_and_in_time_for_compaction() {
    let (core, id, partition) = start().await;
    put(&partition, "k", Some("x"), 5).await;
    let segment = partition.segments().pop().expect("a segment");
    let mut config = (*core
        .partitions
        .topic_config(core.image().topic_by_id(id.topic).expect("known")))
    .clone();
    config.segment_ms = 10_000;
    assert_eq!(age_max_ms(&config, &segment), 10_000);
    config.segment_jitter_ms = 3000;
    let age = age_max_ms(&config, &segment);
    assert!((7000..=10_000).contains(&age), "{age}");
    assert_eq!(age_max_ms(&config, &segment), age, "the segment's own");
    config.segment_jitter_ms = 0;
    config.max_compaction_lag_ms = 500;
    assert_eq!(age_max_ms(&config, &segment), 10_000);
    config.cleanup.compact = true;
    assert_eq!(age_max_ms(&config, &segment), 500);
}

/// How many keys the internal topic of the test below has; `BROKER_KEYS` changes it.
const KEYS: u32 = 20_000;

/// How often each is written, and how many go into one append.
const VERSIONS: u8 = 4;
const KEYS_AT_ONCE: usize = 1000;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compacted_internal_topic_replays_each_key_once() {
    let (core, _, _) = start_with_cache(64 << 20).await;
    let keys: u32 = std::env::var("BROKER_KEYS").map_or(KEYS, |n| n.parse().expect("a number"));
    let topic = InternalTopic::open(&core, "__keys", 1).await.expect("made");
    let id = PartitionId {
        topic: core.image().topic("__keys").expect("known").id,
        index: PartitionIndex(0),
    };
    for version in 0..VERSIONS {
        let all: Vec<u32> = (0..keys).collect();
        for some in all.chunks(KEYS_AT_ONCE) {
            let record = |key: &u32| KeyValue {
                key: format!("group-{key}/topic/0").into(),
                value: Some(vec![version; 60].into()),
            };
            let records = some.iter().map(record).collect();
            let ticket = topic.append(id.index, records).await.expect("a place");
            ticket.await.expect("appended");
        }
        roll(&core, id).await;
    }
    let partition = core.partitions.partition(id).expect("open");
    let before = partition.size_bytes();
    let started = core.env.now();
    assert!(cleaner(&core).round().await);
    let compacted = core.env.now();
    assert_same_chain(&core, id, &partition);
    assert!(
        partition.size_bytes() * 3 < before,
        "of four versions one is left"
    );
    let (mut count, mut newest) = (0, 0);
    topic
        .load(id.index, &mut |record| {
            count += 1;
            newest += u32::from(record.value == Some(&[VERSIONS - 1; 60]));
        })
        .await;
    let replayed = core.env.now();
    assert_eq!((count, newest), (keys, keys));
    let after = partition.size_bytes();
    println!(
        "{keys} keys: {before} bytes compacted to {after} in {:?}, replayed in {:?}",
        compacted - started,
        replayed - compacted
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_makes_room_among_the_aborted_transactions_that_span_segments() {
    const OPEN_MAX: i64 = 32_768;
    const SPANNING_MAX: i64 = 262_144;
    let (core, id, partition) = start().await;
    let compact = [
        ("cleanup.policy", "compact"),
        ("min.cleanable.dirty.ratio", "1"),
    ];
    configure(&core, id, &compact).await;
    let producer = |id| Producer {
        id: ProducerId(id),
        epoch: ProducerEpoch(0),
    };
    let write = |id| Append::TransactionalRecords {
        records: vec![(
            EncodedRecord::new(Some(b"k"), Some(b"v"), []),
            TimestampMs(5),
        )],
        producer: (producer(id).id, producer(id).epoch),
        guard: None,
        ack: Ack::Written,
    };
    let abort = |id| TransactionMarker {
        producer: producer(id),
        commit: false,
        coordinator_epoch: 0,
        bumps_epoch: false,
    };
    for _ in 0..SPANNING_MAX / OPEN_MAX {
        for id in 0..OPEN_MAX {
            drop(partition.append(write(id)).await.expect("a place"));
        }
        roll(&core, id).await;
        for id in 0..OPEN_MAX {
            let marker = abort(id).append(5);
            drop(partition.append(marker).await.expect("a place"));
        }
    }
    let begin = async || partition.append(write(0)).await.expect("a place").await;
    assert_eq!(begin().await, Err(AppendError::TooManyTransactions));
    let read = Read {
        from: Offset::ZERO,
        bytes_max: 1 << 20,
        at_least_one_batch: true,
        end: Offset(i64::MAX),
    };
    let mut stale = partition.read_with_aborted(read).await.expect("readable");
    let clean_before = partition.clean_end();

    assert!(cleaner(&core).round().await, "whatever the dirty ratio");
    while partition.has_many_aborted() {
        core.env.sleep(Duration::from_millis(5)).await;
    }
    assert!(begin().await.is_ok());
    // Its aborted records would pass for committed ones.
    let late = partition.add_spanning_aborted(&mut stale, read.from, clean_before);
    assert!(matches!(late, Err(ReadError::Io(_))), "{late:?}");
    let chunk = partition.read_committed(read).await.expect("readable");
    assert!(chunk.next > read.from);
    for batch in chunk.batches.into_iter().flat_map(Batches::new) {
        let (header, _) = batch.expect("whole");
        assert!(header.attributes.is_control() || header.record_count == 0);
    }
}
