//! Sealed segments are copied from one replica to another, through crashes at every step, spoilt
//! chunks, short logs and files that are whole already. What must hold: a segment that was taken is
//! the source's, byte for byte, and stays so; what is read there, and what is remembered of producers,
//! is what the source has; nothing that is here already is copied again.

pub(crate) mod crashes;
mod producer_state;
mod space;

use std::{path::PathBuf, sync::Arc};

use bytes::Bytes;
use mainstem_env::{Env, Fs, MemFs};
use mainstem_log::{
    Ack, Commit, Flush, Log, OpenOptions, Partition, PartitionError, PartitionSpec, Read,
    ReadError, ReplicaAppend, Role, SegmentSpec, Sought,
};
use mainstem_record::{Codec, Offset, TimestampMs};
use mainstem_simulation::{Faults, SimFs};

use crate::support::{
    append, batch_of, inline_env, options, partition_id, run, segment_spec, settings,
};

const CHUNK_BYTES: usize = 1 << 20;

/// A partition with sealed segments, and what metadata would know of them.
struct Source {
    partition: Partition,
    /// Sealed ones, then the active one.
    chain: Vec<SegmentSpec>,
    facts: Vec<Known>,
    _log: Log,
}

#[derive(Clone, Copy)]
struct Known {
    bytes: u64,
    digest: u128,
    max_timestamp: TimestampMs,
}

/// Values of about `bytes` bytes, by a producer of its own in every segment.
async fn source(env: Env, sizes: &[usize]) -> Source {
    let registry = prometheus::Registry::new();
    let started = Log::start(env, options(), &registry).await;
    let (log, _events) = started.unwrap();
    let spec = PartitionSpec {
        id: partition_id(0),
        name: partition_id(0).into(),
        log_start: Offset(0),
        tier_end: Offset(0),
        segments: vec![segment_spec(0, 0)],
        settings: settings(Flush::Os),
        role: Role::Leader(Commit::Own),
    };
    let partition = log
        .open_partition(spec, OpenOptions::default())
        .await
        .unwrap();
    let (mut chain, mut facts) = (Vec::new(), Vec::new());
    let mut active = segment_spec(0, 0);
    for (number, size) in sizes.iter().enumerate() {
        for (at, part) in vec![b'x'; *size].chunks(300_000).enumerate() {
            let time = 1000 * (number as i64 + 1) + at as i64;
            let id = number as i64;
            let batch = batch_of(
                &[(part.to_vec(), time)],
                Some((id, 0, at as i32)),
                Codec::None,
            );
            let ticket = partition.append(append(batch)).await.unwrap();
            ticket.await.unwrap();
        }
        let sealed = partition.seal_begin().await.unwrap();
        facts.push(Known {
            bytes: sealed.bytes,
            digest: sealed.digest,
            max_timestamp: sealed.max_timestamp,
        });
        chain.push(SegmentSpec {
            end: Some(sealed.end),
            ..active
        });
        active = segment_spec(number as i32 + 1, sealed.end.0);
        partition.seal_commit(active).await.unwrap();
    }
    chain.push(active);
    Source {
        partition,
        chain,
        facts,
        _log: log,
    }
}

fn path_of(spec: &SegmentSpec, extension: &str) -> PathBuf {
    let topic = partition_id(0).topic;
    let name = format!("{:020}-{}.{extension}", spec.base.0, spec.id.0);
    PathBuf::from(format!("/log/partitions/{topic}/0/{name}"))
}

/// A replica that holds those of the sealed segments that `held` says, and follows.
fn replica_spec(source: &Source, held: impl Fn(usize) -> bool) -> PartitionSpec {
    let mut segments = source.chain.clone();
    let sealed = segments.len() - 1;
    for (at, segment) in segments.iter_mut().enumerate() {
        segment.held = at == sealed || held(at);
    }
    PartitionSpec {
        id: partition_id(0),
        name: partition_id(0).into(),
        log_start: Offset(0),
        tier_end: Offset(0),
        segments,
        settings: settings(Flush::Os),
        role: Role::Follower,
    }
}

#[test]
fn nothing_is_copied_through_the_handle_of_a_removed_partition() {
    run(async {
        let env = || inline_env(Arc::new(MemFs::new()));
        let source = source(env(), &[100]).await;
        let registry = prometheus::Registry::new();
        let (log, _events) = Log::start(env(), options(), &registry).await.unwrap();
        let spec = replica_spec(&source, |_| false);
        let removed = log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        log.remove_partition(partition_id(0)).await.unwrap();

        let id = source.chain[0].id;
        let facts = source.partition.copy_facts(id).await.unwrap();
        let begun = removed.begin_copy(id, None, facts).await;
        assert_eq!(begun.err(), Some(PartitionError::Removed));
        let memory = source
            .partition
            .producer_state(source.chain[1].id)
            .await
            .unwrap();
        let installed = removed.install_producer_state(memory).await;
        assert_eq!(installed, Err(PartitionError::Removed));
    });
}

#[test]
fn deletion_that_outlives_its_partition_leaves_a_later_opening_alone() {
    run(async {
        let source = source(inline_env(Arc::new(MemFs::new())), &[100]).await;
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let spec = replica_spec(&source, |_| false);
        let (log, removed) = open(&fs, spec.clone()).await;
        copy(&source, &removed, 0).await.unwrap();
        log.remove_partition(partition_id(0)).await.unwrap();
        let again = log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        copy(&source, &again, 0).await.unwrap();

        let sealed = source.chain[0];
        let dropped = removed
            .drop_segments(&[sealed.id], sealed.end.unwrap())
            .await;
        assert_eq!(dropped, Ok(()));
        assert!(fs.exists(&path_of(&sealed, "log")).unwrap());
    });
}

/// A node that helps to seal a segment which it did not hold: it begins at the base, whatever an
/// earlier life has left of it, and needs to be told what came before.
#[test]
fn the_active_segment_can_be_held_later() {
    run(async {
        let fs = Arc::new(MemFs::new());
        let source = source(inline_env(fs.clone()), &[100]).await;
        let mut spec = replica_spec(&source, |_| true);
        let active = spec.segments[1];
        spec.segments[1].held = false;
        spec.role = Role::Fenced;
        let fs = Arc::new(MemFs::new());
        let (log, _events) = Log::start(
            inline_env(fs.clone()),
            options(),
            &prometheus::Registry::new(),
        )
        .await
        .unwrap();
        // The sealed one has no file here either, which is none of this test's business.
        spec.segments[0].held = false;
        let path = path_of(&active, "log");
        let replica = log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        fs.write_atomic(&path, b"of an earlier life").unwrap();

        let other = source.chain[0].id;
        let refused = replica.hold(other).await;
        assert!(matches!(refused, Err(PartitionError::NotNext { .. })));
        replica.hold(active.id).await.unwrap();
        assert!(replica.segments().last().unwrap().held);
        assert_eq!(replica.ends().log_end, active.base);
        assert!(fs.read(&path, 64).unwrap().is_empty());

        assert!(replica.needs_producer_state());
        let memory = source.partition.producer_state(active.id).await.unwrap();
        replica.install_producer_state(memory).await.unwrap();
        let tail = batch_of(&[(b"tail".to_vec(), 1)], Some((9, 0, 0)), Codec::None);
        let ticket = source.partition.append(append(tail)).await.unwrap();
        ticket.await.unwrap();
        let tail = source
            .partition
            .read_tail(active.base, 1 << 20)
            .await
            .unwrap();
        let copied = ReplicaAppend {
            segment: active.id,
            at: active.base,
            batches: tail.batches.concat().into(),
            ack: Ack::Durable,
        };
        replica.append_copied(copied).await.unwrap().await.unwrap();
        assert_eq!(replica.ends().log_end, source.partition.ends().log_end);
        // Once more, it stays as it is.
        replica.hold(active.id).await.unwrap();
        assert_eq!(replica.ends().log_end, source.partition.ends().log_end);
    });
}

/// Copies what is missing of a segment; returns how many chunks that were.
async fn copy(source: &Source, target: &Partition, at: usize) -> Result<usize, PartitionError> {
    let id = source.chain[at].id;
    let facts = source.partition.copy_facts(id).await.unwrap();
    let digest = Some(source.facts[at].digest);
    let mut copy = target.begin_copy(id, digest, facts).await?;
    let missing: Vec<u32> = copy.missing().collect();
    for number in &missing {
        let chunk = source.partition.read_chunk(id, *number).await.unwrap();
        copy.put(*number, chunk).await?;
    }
    target.add_copy(copy).await?;
    Ok(missing.len())
}

/// All batches of a sealed segment, as readers get them.
async fn read_segment(partition: &Partition, spec: &SegmentSpec) -> Result<Vec<u8>, ReadError> {
    let (mut all, mut from, end) = (Vec::new(), spec.base, spec.end.unwrap());
    while from < end {
        let read = Read {
            from,
            bytes_max: 1 << 20,
            at_least_one_batch: true,
            end,
        };
        let chunk = partition.read(read).await?;
        all.extend(chunk.batches.concat());
        from = chunk.next;
    }
    Ok(all)
}

fn bytes_of(fs: &dyn Fs, spec: &SegmentSpec, extension: &str) -> Vec<u8> {
    fs.read(&path_of(spec, extension), 1 << 30).unwrap()
}

fn write(fs: &dyn Fs, path: &std::path::Path, bytes: &[u8]) {
    let file = fs.open(path, mainstem_env::OpenMode::Truncate).unwrap();
    let slices = [std::io::IoSlice::new(bytes)];
    file.write_all_vectored_at(&slices, 0).unwrap();
}

async fn open(fs: &Arc<dyn Fs>, spec: PartitionSpec) -> (Log, Partition) {
    let registry = prometheus::Registry::new();
    let started = Log::start(inline_env(fs.clone()), options(), &registry).await;
    let (log, _events) = started.unwrap();
    let partition = log
        .open_partition(spec, OpenOptions::default())
        .await
        .unwrap();
    (log, partition)
}

#[test]
fn leftover_of_a_segment_is_not_read_in_place_of_its_copy() {
    run(async {
        let source = source(inline_env(Arc::new(MemFs::new())), &[100, 100]).await;
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (_log, target) = open(&fs, replica_spec(&source, |_| false)).await;
        let (first, second) = (&source.chain[0], &source.chain[1]);
        copy(&source, &target, 0).await.unwrap();
        for extension in ["log", "log.copy"] {
            write(&*fs, &path_of(second, extension), b"");
        }
        // Who reaches the end of the first has the second read ahead.
        read_segment(&target, first).await.unwrap();
        copy(&source, &target, 1).await.unwrap();
        let whole = read_segment(&source.partition, second).await.unwrap();
        assert_eq!(read_segment(&target, second).await, Ok(whole));
    });
}

#[test]
fn copied_segment_is_the_sources_and_only_what_is_missing_is_copied() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let source = source(inline_env(fs.clone()), &[2 * CHUNK_BYTES + 5000, 100]).await;
        let other: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, target) = open(&other, replica_spec(&source, |_| false)).await;
        let spec = source.chain[0];
        let read = target.read_chunk(spec.id, 0).await;
        assert!(matches!(read, Err(ReadError::NotHeld { .. })));
        assert_eq!(copy(&source, &target, 0).await, Ok(3));
        let whole = bytes_of(&*fs, &spec, "log");
        assert_eq!(read_segment(&target, &spec).await.as_ref(), Ok(&whole));
        let not_here = read_segment(&target, &source.chain[1]).await;
        assert!(matches!(not_here, Err(ReadError::NotHeld { .. })));
        assert_eq!(bytes_of(&*other, &spec, "log"), whole);
        assert_eq!(
            copy(&source, &target, 0).await,
            Err(PartitionError::CannotCopy(spec.id))
        );
        // One that has it can be copied from.
        let again = target.copy_facts(spec.id).await.unwrap();
        let facts = source.partition.copy_facts(spec.id).await.unwrap();
        assert_eq!(again, facts);

        // One chunk is spoilt.
        let mut spoilt = whole.clone();
        spoilt[CHUNK_BYTES + 77] ^= 1;
        write(&*other, &path_of(&spec, "log"), &spoilt);
        target.remove_copy(spec.id).await.unwrap();
        let known = (source.facts[0].bytes, Some(source.facts[0].digest));
        assert!(target.check_copy(spec.id, known).await.unwrap().is_none());
        assert_eq!(copy(&source, &target, 0).await, Ok(1));
        assert_eq!(bytes_of(&*other, &spec, "log"), whole);

        // It is short.
        target.remove_copy(spec.id).await.unwrap();
        write(&*other, &path_of(&spec, "log"), &whole[..CHUNK_BYTES + 9]);
        assert_eq!(copy(&source, &target, 0).await, Ok(2));

        // It is whole, with something behind it, and nobody had proved it.
        target.remove_copy(spec.id).await.unwrap();
        let longer = [&whole[..], b"never committed"].concat();
        write(&*other, &path_of(&spec, "log"), &longer);
        let found = target.check_copy(spec.id, known).await.unwrap().unwrap();
        assert_eq!(found.missing().count(), 0);
        target.add_copy(found).await.unwrap();
        assert_eq!(bytes_of(&*other, &spec, "log"), whole);
        // The same without a digest: the batches tell.
        target.remove_copy(spec.id).await.unwrap();
        let found = target.check_copy(spec.id, (known.0, None)).await.unwrap();
        target.add_copy(found.unwrap()).await.unwrap();
        target.remove_copy(spec.id).await.unwrap();
        write(&*other, &path_of(&spec, "log"), &spoilt);
        let found = target.check_copy(spec.id, (known.0, None)).await.unwrap();
        assert!(found.is_none());
        // It may be the last copy, so it stays, and only its bad chunk is copied.
        assert_eq!(bytes_of(&*other, &spec, "log"), spoilt);
        assert_eq!(copy(&source, &target, 0).await, Ok(1));
        log.close().await.unwrap();
    });
}

#[test]
fn facts_and_chunks_of_something_else_are_refused() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let source = source(inline_env(fs.clone()), &[1000, 2000]).await;
        let other: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (_log, target) = open(&other, replica_spec(&source, |_| false)).await;
        let (first, second) = (source.chain[0].id, source.chain[1].id);
        let facts = source.partition.copy_facts(first).await.unwrap();
        let digest = source.facts[0].digest;
        let refused = PartitionError::BadCopy(first);
        let begin = |digest, facts: Bytes| target.begin_copy(first, digest, facts);
        let wrong = begin(Some(digest ^ 1), facts.clone()).await;
        assert_eq!(wrong.err(), Some(refused));
        let others = source.partition.copy_facts(second).await.unwrap();
        assert_eq!(begin(None, others).await.err(), Some(refused));
        for at in (0..facts.len()).step_by(7) {
            let mut spoilt = facts.to_vec();
            spoilt[at] ^= 1;
            let spoilt = begin(Some(digest), Bytes::from(spoilt)).await;
            assert_eq!(spoilt.err(), Some(refused), "byte {at}");
            let cut = begin(Some(digest), facts.slice(..at)).await;
            assert_eq!(cut.err(), Some(refused), "first {at} bytes");
        }
        let mut copy = begin(Some(digest), facts.clone()).await.unwrap();
        let chunk = source.partition.read_chunk(first, 0).await.unwrap();
        let mut spoilt = chunk.to_vec();
        spoilt[70] ^= 1;
        assert_eq!(copy.put(0, Bytes::from(spoilt)).await, Err(refused));
        assert_eq!(copy.put(0, chunk.slice(1..)).await, Err(refused));
        assert_eq!(copy.put(1, chunk.clone()).await, Ok(()));
        assert_eq!(target.add_copy(copy).await, Err(refused));
        let mut copy = begin(Some(digest), facts).await.unwrap();
        copy.put(0, chunk).await.unwrap();
        // It was dropped meanwhile.
        target.set_high_watermark(source.chain[2].base);
        let end = source.chain[0].end.unwrap();
        target.drop_segments(&[first], end).await.unwrap();
        let gone = target.add_copy(copy).await;
        assert_eq!(gone, Err(PartitionError::CannotCopy(first)));
    });
}

#[test]
fn look_ups_by_time_pass_over_segments_that_are_too_old() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let source = source(inline_env(fs.clone()), &[1000, 1000, 1000]).await;
        let other: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (_log, target) = open(&other, replica_spec(&source, |_| false)).await;
        copy(&source, &target, 1).await.unwrap();
        let find = |at: i64| target.find_timestamp(TimestampMs(at), Offset::ZERO);
        assert!(matches!(find(2000).await, Err(ReadError::NotHeld { .. })));
        for (segment, known) in source.chain.iter().zip(&source.facts) {
            target.tell_max_timestamp(segment.id, known.max_timestamp);
        }
        assert!(matches!(find(900).await, Err(ReadError::NotHeld { .. })));
        let found = find(2000).await.unwrap();
        assert_eq!(found, Some((Offset(1), TimestampMs(2000))));
        // What was not found here is found by those who have it.
        let later = target.find_timestamp(TimestampMs(900), Offset(1));
        assert_eq!(later.await.unwrap(), found);
        let highest = target.max_timestamp().await.unwrap();
        assert_eq!(highest.here, found);
        assert_eq!(highest.remote, [source.chain[2].id]);
        let whole = source.partition.max_timestamp().await.unwrap();
        assert_eq!(whole.here, Some((Offset(2), TimestampMs(3000))));
        for (number, spec) in source.chain.iter().take(3).enumerate() {
            let at = TimestampMs(1000 * (number as i64 + 1));
            let asked = [Sought::AtLeast(TimestampMs(at.0 - 5)), Sought::Highest];
            for sought in asked {
                let from = Offset::ZERO;
                let found = source.partition.find_in_segment(spec.id, from, sought);
                assert_eq!(found.await.unwrap(), Some((spec.base, at)));
                let end = spec.end.unwrap_or(spec.base.next());
                let none = source.partition.find_in_segment(spec.id, end, sought);
                assert_eq!(none.await.unwrap(), None);
            }
        }
        let not_here = target.find_in_segment(source.chain[0].id, Offset::ZERO, Sought::Highest);
        assert!(matches!(not_here.await, Err(ReadError::NotHeld { .. })));
        copy(&source, &target, 2).await.unwrap();
        let highest = target.max_timestamp().await.unwrap();
        assert_eq!(highest, whole);
        assert_eq!(find(4000).await.unwrap(), None);
    });
}

#[test]
fn digest_near_the_end_is_that_of_a_seal_there() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let registry = prometheus::Registry::new();
        let env = inline_env(fs.clone());
        let (log, _events) = Log::start(env, options(), &registry).await.unwrap();
        let spec = |index| PartitionSpec {
            id: partition_id(index),
            name: partition_id(index).into(),
            log_start: Offset(0),
            tier_end: Offset(0),
            segments: vec![segment_spec(0, 0)],
            settings: settings(Flush::Os),
            role: Role::Leader(Commit::Own),
        };
        let long = log
            .open_partition(spec(0), OpenOptions::default())
            .await
            .unwrap();
        let id = segment_spec(0, 0).id;
        let batches: Vec<_> = (0..9)
            .map(|at: i64| {
                let value = vec![at as u8; 250_000];
                // Timestamps go up and down.
                let records = [(value, 100 + (at * 7) % 5), (vec![1], 50)];
                batch_of(&records, None, Codec::None)
            })
            .collect();
        for batch in &batches {
            let ticket = long.append(append(batch.clone())).await.unwrap();
            ticket.await.unwrap();
        }
        for count in 0..=batches.len() {
            let end = Offset(2 * count as i64);
            let short = log
                .open_partition(spec(1 + count as i32), OpenOptions::default())
                .await
                .unwrap();
            for batch in &batches[..count] {
                let ticket = short.append(append(batch.clone())).await.unwrap();
                ticket.await.unwrap();
            }
            let sealed = short.seal_begin().await.unwrap();
            let told = long.digest_at(id, end).await.unwrap();
            assert_eq!(told, Some(sealed), "at {end}");
            let between = long.digest_at(id, Offset(end.0 + 1)).await.unwrap();
            assert_eq!(between, None, "no batch ends there");
        }
        let end = long.ends().log_end;
        let sealed = long.seal_begin().await.unwrap();
        long.seal_commit(segment_spec(1, end.0)).await.unwrap();
        assert_eq!(long.digest_at(id, end).await.unwrap(), Some(sealed));
        assert_eq!(long.digest_at(id, Offset(0)).await.unwrap(), None);
    });
}

#[test]
fn own_file_survives_a_failed_sync() {
    run(async {
        let source = source(inline_env(Arc::new(MemFs::new())), &[100]).await;
        let disk = SimFs::new();
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let (_log, target) = open(&fs, replica_spec(&source, |_| false)).await;
        let spec = source.chain[0];
        copy(&source, &target, 0).await.unwrap();
        let whole = bytes_of(&*fs, &spec, "log");
        target.remove_copy(spec.id).await.unwrap();
        let known = (source.facts[0].bytes, Some(source.facts[0].digest));
        let own = target.check_copy(spec.id, known).await.unwrap().unwrap();
        disk.set_faults(Faults {
            sync: true,
            ..Faults::default()
        });
        assert!(target.add_copy(own).await.is_err());
        assert_eq!(bytes_of(&*fs, &spec, "log"), whole);
    });
}
