//! The producer state of replicas that lack earlier segments, and how they pass it on.

use mainstem_log::{AppendError, OpenOptions};

use super::*;

/// A follower takes all of a segment.
async fn follow(source: &Source, replica: &Partition, spec: &SegmentSpec) {
    let batches = read_segment(&source.partition, spec).await.unwrap();
    let followed = ReplicaAppend {
        segment: spec.id,
        at: spec.base,
        batches: batches.into(),
        ack: Ack::Durable,
    };
    let ticket = replica.append_replica(followed).await.unwrap();
    ticket.await.unwrap();
}

/// A broker that began with a segment in the middle of the chain finds all of it after a crash, when
/// nobody else has it any more.
#[test]
fn segment_that_is_found_here_remembers_the_producers_of_those_that_never_were() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let source = source(inline_env(fs.clone()), &[100, 100]).await;
        let other: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (sealed, next) = (source.chain[1], source.chain[2]);
        let mut spec = replica_spec(&source, |at| at == 1);
        spec.segments.truncate(2);
        spec.segments[1].end = None;
        let (log, replica) = open(&other, spec).await;
        let memory = source.partition.producer_state(sealed.id).await.unwrap();
        replica.install_producer_state(memory).await.unwrap();
        follow(&source, &replica, &sealed).await;
        log.close().await.unwrap();

        let (_log, replica) = open(&other, replica_spec(&source, |_| false)).await;
        let known = (source.facts[1].bytes, Some(source.facts[1].digest));
        let found = replica.check_copy(sealed.id, known).await.unwrap();
        replica.add_copy(found.unwrap()).await.unwrap();
        let memory = replica.producer_state(next.id).await.unwrap();
        replica.install_producer_state(memory).await.unwrap();
        let role = Role::Leader(Commit::Own);
        replica.set_role(role).await.unwrap();
        for producer in [0, 1] {
            let records = [(vec![b'x'; 100], 1)];
            let again = batch_of(&records, Some((producer, 0, 0)), Codec::None);
            let appended = replica.append(append(again)).await.unwrap().await;
            assert!(appended.unwrap().duplicate, "producer {producer}");
        }
    });
}

/// A replica that has the first of three segments, others had the second one, and it holds the third.
async fn replica_that_missed_a_segment(source: &Source, fs: &Arc<dyn Fs>) -> (Log, Partition) {
    let [first, second, third] = source.chain[..] else {
        panic!("three segments");
    };
    let mut spec = replica_spec(source, |_| true);
    spec.segments.truncate(1);
    spec.segments[0].end = None;
    let (log, replica) = open(fs, spec).await;
    follow(source, &replica, &first).await;
    replica.seal_begin().await.unwrap();
    let elsewhere = SegmentSpec {
        held: false,
        ..second
    };
    let open = SegmentSpec {
        end: None,
        ..elsewhere
    };
    replica.advance(first, open).await.unwrap();
    replica.advance(elsewhere, third).await.unwrap();
    assert!(replica.needs_producer_state());
    (log, replica)
}

#[test]
fn replica_that_missed_a_segment_asks_what_to_remember_also_after_a_restart() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let source = source(inline_env(fs.clone()), &[100, 100]).await;
        let other: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (log, _) = replica_that_missed_a_segment(&source, &other).await;
        log.close().await.unwrap();
        let (_log, replica) = open(&other, replica_spec(&source, |at| at == 0)).await;
        assert!(replica.needs_producer_state());
    });
}

#[test]
fn follower_without_the_previous_segment_passes_on_the_producer_state_after_a_restart() {
    run(async {
        let fs = || -> Arc<dyn Fs> { Arc::new(MemFs::new()) };
        let source = source(inline_env(fs()), &[100, 100]).await;
        let active = source.chain[2].id;
        let disk = fs();
        let (log, follower) = replica_that_missed_a_segment(&source, &disk).await;
        assert!(follower.producer_state(active).await.is_err());
        let state = source.partition.producer_state(active).await.unwrap();
        follower.install_producer_state(state).await.unwrap();
        log.close().await.unwrap();
        let (_log, follower) = open(&disk, replica_spec(&source, |at| at == 0)).await;

        let (_log, new) = open(&fs(), replica_spec(&source, |_| false)).await;
        let state = follower.producer_state(active).await.unwrap();
        new.install_producer_state(state).await.unwrap();
        new.set_role(Role::Leader(Commit::Own)).await.unwrap();
        let again = batch_of(&[(vec![b'x'; 100], 1)], Some((1, 0, 0)), Codec::None);
        let appended = new.append(append(again)).await.unwrap().await;
        assert!(appended.unwrap().duplicate);
    });
}

#[test]
fn follower_with_records_passes_on_the_producer_state_at_their_base() {
    run(async {
        let fs = || -> Arc<dyn Fs> { Arc::new(MemFs::new()) };
        let numbered =
            |sequence| batch_of(&[(vec![b'x'; 100], 1)], Some((1, 0, sequence)), Codec::None);
        let source = source(inline_env(fs()), &[100, 100]).await;
        let empty = source.chain[2];
        let (_log, follower) = replica_that_missed_a_segment(&source, &fs()).await;
        let state = source.partition.producer_state(empty.id).await.unwrap();
        follower.install_producer_state(state).await.unwrap();
        let (end, active) = (Some(empty.base), segment_spec(3, empty.base.0));
        follower.seal_begin().await.unwrap();
        let sealed = SegmentSpec { end, ..empty };
        follower.advance(sealed, active).await.unwrap();
        let mut batch = numbered(1).to_vec();
        mainstem_record::stamp(&mut batch, active.base, active.epoch);
        let followed = ReplicaAppend {
            segment: active.id,
            at: active.base,
            batches: batch.into(),
            ack: Ack::Durable,
        };
        let ticket = follower.append_replica(followed).await.unwrap();
        ticket.await.unwrap();

        let mut spec = replica_spec(&source, |_| false);
        spec.segments[2] = active;
        let (_log, new) = open(&fs(), spec).await;
        let state = follower.producer_state(active.id).await.unwrap();
        new.install_producer_state(state).await.unwrap();
        new.set_role(Role::Leader(Commit::Own)).await.unwrap();
        for (sequence, is_duplicate) in [(0, true), (1, false)] {
            let appended = new.append(append(numbered(sequence))).await.unwrap().await;
            assert_eq!(appended.unwrap().duplicate, is_duplicate);
        }
    });
}

#[test]
fn fenced_replica_without_its_last_sealed_segment_needs_the_state_of_another_copy() {
    run(async {
        let env = || inline_env(Arc::new(MemFs::new()));
        let source = source(env(), &[100]).await;
        for has_other_copy in [true, false] {
            let registry = prometheus::Registry::new();
            let (log, _events) = Log::start(env(), options(), &registry).await.unwrap();
            let mut spec = replica_spec(&source, |_| true);
            spec.role = Role::Fenced;
            let open = OpenOptions {
                has_other_copy,
                ..OpenOptions::default()
            };
            let replica = log.open_partition(spec, open).await.unwrap();
            let leads = replica.set_role(Role::Leader(Commit::External)).await;
            let expected = has_other_copy.then_some(PartitionError::NoProducerState);
            assert_eq!(leads.err(), expected);
        }
    });
}

#[test]
fn what_was_remembered_before_others_wrote_on_is_forgotten_with_their_segments() {
    run(async {
        let fs: Arc<dyn Fs> = Arc::new(MemFs::new());
        let source = source(inline_env(fs.clone()), &[100, 100]).await;
        let other: Arc<dyn Fs> = Arc::new(MemFs::new());
        let (_log, replica) = replica_that_missed_a_segment(&source, &other).await;
        let sealed = [source.chain[0].id, source.chain[1].id];
        let log_start = source.chain[2].base;
        replica.drop_segments(&sealed, log_start).await.unwrap();
        replica.set_role(Role::Leader(Commit::Own)).await.unwrap();
        // The first producer has gone on in the second segment, as far as this replica knows.
        let later = batch_of(&[(b"later".to_vec(), 1)], Some((0, 0, 7)), Codec::None);
        let asked = replica.append(append(later.clone())).await.unwrap().await;
        assert_eq!(asked, Err(AppendError::EarlierMissing), "a new leader");
        let appended = replica.append(append(later)).await.unwrap().await;
        assert_eq!(appended.map(|appended| appended.base_offset), Ok(log_start));
    });
}
