//! Transactions against a model: random histories of a leader and a follower, with failed writes,
//! rolls, restarts, lost index files, failovers that cut, and replicas that hold no earlier segment.
//!
//! After each step, the last stable offset and the aborted transactions of both replicas must equal
//! what a scan of the whole history gives. Every batch has one record, so its offset is its index.

mod files;
mod rules;

use std::{collections::BTreeSet, io, path::Path, sync::Arc};

use bytes::Bytes;
use mainstem_env::Fs;
use mainstem_log::{
    AbortedTransaction, Ack, Append, AppendError, Chunk, Commit, Flush, Log, OpenOptions,
    Partition, PartitionSpec, Read, ReadError, ReplicaAppend, Role, SegmentSpec,
};
use mainstem_record::{
    Attributes, BatchBuilder, BatchOptions, Batches, Marker, Offset, ProducerEpoch, ProducerId,
    Sequence, TimestampMs, records,
};
use mainstem_simulation::{Dice, Faults, SimFs};

use crate::{
    seeds::each_seed,
    support::{assert_undamaged, batch, options, partition_id, run, segment_spec, spec, start},
};

const SEEDS: u64 = 60;
const STEPS: usize = 120;
/// Odd producers use transaction version 2.
const PRODUCERS: u64 = 4;
const LEADER: Role = Role::Leader(Commit::External);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sent {
    Plain,
    Data(i64),
    Marker { producer: i64, commit: bool },
}

/// A transaction as a scan finds it.
struct Scanned {
    producer: i64,
    data: Vec<i64>,
    /// The offset of its marker, and whether that commits it.
    end: Option<(i64, bool)>,
}

struct Replica {
    fs: SimFs,
    _log: Log,
    partition: Partition,
    /// The first segment of the chain that it holds.
    holds_from: usize,
}

struct World {
    dice: Dice,
    leader: Replica,
    follower: Replica,
    /// Former followers, which serve the sealed segments that they hold.
    retired: Vec<Replica>,
    chain: Vec<SegmentSpec>,
    sent: Vec<Sent>,
    high_watermark: i64,
    log_start: i64,
    /// Remote reads that needed an aborted transaction that spans segments.
    remote_spanning: u32,
}

pub(crate) fn data_batch(producer: i64, epoch: i16, sequence: i32) -> Bytes {
    let mut builder = BatchBuilder::new(BatchOptions {
        attributes: Attributes(0).with_transactional(true),
        producer_id: ProducerId(producer),
        producer_epoch: ProducerEpoch(epoch),
        base_sequence: Sequence(sequence),
        ..BatchOptions::default()
    });
    builder.push_record(0, TimestampMs(1), None, Some(b"data"), []);
    builder.finish().unwrap().freeze()
}

pub(crate) fn marker(
    producer: (i64, i16),
    commit: bool,
    coordinator_epoch: i32,
    bumps_epoch: bool,
) -> Append {
    Append::Marker {
        producer: (ProducerId(producer.0), ProducerEpoch(producer.1)),
        marker: Marker {
            commit,
            coordinator_epoch,
        },
        bumps_epoch,
        timestamp: TimestampMs(1),
        ack: Ack::Written,
    }
}

async fn put(partition: &Partition, append: Append) -> Result<i64, AppendError> {
    Ok(partition.append(append).await?.await?.base_offset.0)
}

pub(crate) fn read_from(from: i64, bytes_max: usize) -> Read {
    Read {
        from: Offset(from),
        bytes_max,
        at_least_one_batch: true,
        end: Offset(i64::MAX),
    }
}

/// The offsets that a Kafka consumer delivers: it skips a producer's batches from a listed first
/// offset up to the next abort marker.
pub(crate) fn delivered(chunk: &Chunk) -> Vec<i64> {
    let mut listed = chunk.aborted.iter().peekable();
    let (mut skipped, mut offsets) = (BTreeSet::new(), Vec::new());
    for batch in chunk.batches.iter().cloned().flat_map(Batches::new) {
        let (header, bytes) = batch.unwrap();
        while let Some(next) = listed.next_if(|it| it.first_offset <= header.last_offset()) {
            skipped.insert(next.producer_id);
        }
        if header.attributes.is_control() {
            if Marker::of(&header, &bytes).is_some_and(|marker| !marker.commit) {
                skipped.remove(&header.producer_id);
            }
            continue;
        }
        let skips = header.attributes.is_transactional() && skipped.contains(&header.producer_id);
        assert_eq!(
            chunk.is_aborted(&header),
            skips,
            "at {}",
            header.base_offset
        );
        if !skips {
            let records = records(&bytes, 1 << 20).unwrap();
            offsets.extend(records.iter().map(|record| record.unwrap().offset.0));
        }
    }
    offsets
}

impl Replica {
    async fn open(fs: SimFs, mut spec: PartitionSpec, holds_from: usize) -> Self {
        let shared: Arc<dyn Fs> = Arc::new(fs.clone());
        let (log, _events) = start(&shared, options()).await;
        for (at, segment) in spec.segments.iter_mut().enumerate() {
            segment.held = at >= holds_from;
        }
        Self {
            fs,
            partition: log
                .open_partition(spec, OpenOptions::default())
                .await
                .unwrap(),
            _log: log,
            holds_from,
        }
    }

    async fn commit(&self, high_watermark: i64) {
        self.partition.set_high_watermark(Offset(high_watermark));
        self.partition.flush().await.unwrap();
        while self.partition.ends().committed_end.0 < high_watermark {
            tokio::task::yield_now().await;
        }
    }
}

impl World {
    async fn new(seed: u64) -> Self {
        let with_role = |role| PartitionSpec {
            role,
            ..spec(Flush::Always)
        };
        Self {
            dice: Dice::new(seed),
            leader: Replica::open(SimFs::new(), with_role(LEADER), 0).await,
            follower: Replica::open(SimFs::new(), with_role(Role::Follower), 0).await,
            retired: Vec::new(),
            chain: vec![segment_spec(0, 0)],
            sent: Vec::new(),
            high_watermark: 0,
            log_start: 0,
            remote_spanning: 0,
        }
    }

    fn between(&mut self, low: i64, high: i64) -> i64 {
        low + self.dice.below((high - low + 1) as u64) as i64
    }

    fn follower_spec(&self) -> PartitionSpec {
        PartitionSpec {
            log_start: Offset(self.log_start),
            segments: self.chain.clone(),
            role: Role::Follower,
            ..spec(Flush::Always)
        }
    }

    async fn step(&mut self) {
        let producer = self.dice.below(PRODUCERS) as i64;
        let commit = self.dice.one_in(2);
        match self.dice.below(40) {
            0..=2 => self.send(Sent::Plain).await,
            3..=14 => self.send(Sent::Data(producer)).await,
            15..=23 => self.send(Sent::Marker { producer, commit }).await,
            24..=27 => self.replicate().await,
            28..=31 => {
                let end = self.follower.partition.ends().log_end.0;
                let high_watermark = self.between(self.high_watermark, end);
                self.commit(high_watermark).await;
            }
            32..=34 => self.roll().await,
            35..=36 => self.fail_over().await,
            37..=38 => self.restart_follower().await,
            _ => {
                self.log_start = self.between(self.log_start, self.high_watermark);
                for replica in [&self.leader, &self.follower] {
                    let moved = replica.partition.set_log_start(Offset(self.log_start));
                    moved.await.unwrap();
                }
            }
        }
    }

    /// The epoch and the next sequence of a producer.
    fn position(&self, id: i64) -> (i16, i32) {
        self.sent
            .iter()
            .fold((0, 0), |(epoch, next), sent| match *sent {
                Sent::Data(producer) if producer == id => (epoch, next + 1),
                Sent::Marker { producer, .. } if producer == id && id % 2 == 1 => (epoch + 1, 0),
                _ => (epoch, next),
            })
    }

    async fn send(&mut self, sent: Sent) {
        let (partition, ack) = (&self.leader.partition, Ack::Written);
        let append = match sent {
            Sent::Plain => Append::Batch {
                batch: batch(&["plain"]),
                ack,
            },
            Sent::Data(id) => {
                let (epoch, sequence) = self.position(id);
                let guard = partition.verification_guard(ProducerId(id), ProducerEpoch(epoch));
                let is_open = |it: &Scanned| it.producer == id && it.end.is_none();
                assert_eq!(guard.is_open(), self.scan().iter().any(is_open));
                Append::TransactionalBatch {
                    batch: data_batch(id, epoch, sequence),
                    guard: Some(guard).filter(|_| id % 2 == 0),
                    ack,
                }
            }
            Sent::Marker { producer, commit } => {
                let bumps = producer % 2 == 1;
                let epoch = self.position(producer).0 + i16::from(bumps);
                marker((producer, epoch), commit, 0, bumps)
            }
        };
        if !self.dice.one_in(10) {
            assert_eq!(put(partition, append).await, Ok(self.sent.len() as i64));
            return self.sent.push(sent);
        }
        // Nothing else is to be written meanwhile.
        partition.flush().await.unwrap();
        self.leader.fs.set_faults(Faults {
            write: Some((0, io::ErrorKind::StorageFull)),
            ..Faults::default()
        });
        assert_eq!(put(partition, append).await, Err(AppendError::NoSpace));
        self.leader.fs.set_faults(Faults::default());
    }

    /// Copies some batches, if the follower lacks any.
    async fn replicate(&mut self) {
        let at = self.follower.partition.ends().log_end;
        let bytes_max = self.dice.below(1000) as usize;
        let tail = self
            .leader
            .partition
            .read_tail(at, bytes_max)
            .await
            .unwrap();
        if tail.batches.is_empty() {
            return;
        }
        let append = ReplicaAppend {
            segment: self.chain.last().unwrap().id,
            at,
            batches: tail.batches.concat().into(),
            ack: Ack::Durable,
        };
        let ticket = self.follower.partition.append_replica(append).await;
        ticket.unwrap().await.unwrap();
    }

    async fn commit(&mut self, high_watermark: i64) {
        self.high_watermark = high_watermark;
        self.leader.commit(high_watermark).await;
        self.follower.commit(high_watermark).await;
    }

    /// Seals the segment where the history ends, and opens the next one.
    async fn advance(&mut self) {
        let end = self.sent.len() as i64;
        let next = segment_spec(self.chain.last().unwrap().epoch.0 + 1, end);
        let sealed = self.chain.last_mut().unwrap();
        sealed.end = Some(Offset(end));
        for replica in [&self.leader, &self.follower] {
            replica.partition.seal_begin().await.unwrap();
            replica.partition.advance(*sealed, next).await.unwrap();
        }
        self.chain.pop_if(|sealed| sealed.base.0 == end);
        self.chain.push(next);
        self.high_watermark = end;
    }

    async fn roll(&mut self) {
        while self.follower.partition.ends().log_end.0 < self.sent.len() as i64 {
            self.replicate().await;
        }
        self.advance().await;
        if !self.dice.one_in(3) {
            return;
        }
        let new = Replica::open(SimFs::new(), self.follower_spec(), self.chain.len() - 1).await;
        let former = std::mem::replace(&mut self.follower, new);
        self.retired.push(former);
        self.transfer_producer_state().await;
    }

    async fn transfer_producer_state(&self) {
        let follower = &self.follower.partition;
        if follower.needs_producer_state() {
            assert_eq!(follower.ends().stable_end.0, self.log_start);
            let active = self.chain.last().unwrap().id;
            let state = self.leader.partition.producer_state(active).await.unwrap();
            follower.install_producer_state(state).await.unwrap();
        }
    }

    async fn fail_over(&mut self) {
        let longest = self.follower.partition.ends().log_end.0;
        let end = self.between(self.high_watermark, longest);
        for replica in [&self.leader, &self.follower] {
            replica.partition.set_role(Role::Fenced).await.unwrap();
            replica.partition.cut(Offset(end)).await.unwrap();
        }
        self.sent.truncate(end as usize);
        self.advance().await;
        std::mem::swap(&mut self.leader, &mut self.follower);
        for (replica, role) in [(&self.leader, LEADER), (&self.follower, Role::Follower)] {
            replica.partition.set_role(role).await.unwrap();
        }
    }

    async fn restart_follower(&mut self) {
        self.follower.partition.flush().await.unwrap();
        let fs = match self.dice.below(2) {
            0 => self.follower.fs.process_death(),
            _ => self.follower.fs.power_cut(self.dice.next_u64()),
        };
        assert_undamaged(&fs);
        if self.dice.one_in(2) {
            let dir = format!("/log/partitions/{}/0", partition_id(0).topic.0);
            let dir = Path::new(&dir);
            for entry in fs.read_dir(dir).unwrap() {
                if entry.name.ends_with(".idx") {
                    fs.remove_file(&dir.join(entry.name)).unwrap();
                }
            }
        }
        let holds_from = self.follower.holds_from;
        self.follower = Replica::open(fs, self.follower_spec(), holds_from).await;
        self.transfer_producer_state().await;
        assert!(self.follower.partition.ends().stable_end.0 <= self.stable_end());
        self.follower.commit(self.high_watermark).await;
    }

    fn scan(&self) -> Vec<Scanned> {
        let mut all: Vec<Scanned> = Vec::new();
        for (offset, sent) in (0..).zip(&self.sent) {
            let (Sent::Data(producer) | Sent::Marker { producer, .. }) = *sent else {
                continue;
            };
            let mut open = all.iter_mut().filter(|it| it.end.is_none());
            match (open.find(|it| it.producer == producer), *sent) {
                (Some(open), Sent::Marker { commit, .. }) => open.end = Some((offset, commit)),
                (Some(open), _) => open.data.push(offset),
                (None, Sent::Data(_)) => all.push(Scanned {
                    producer,
                    data: vec![offset],
                    end: None,
                }),
                (None, _) => {}
            }
        }
        all
    }

    fn stable_end(&self) -> i64 {
        let is_unstable = |it: &Scanned| it.end.is_none_or(|end| end.0 >= self.high_watermark);
        let firsts = self.scan().into_iter().filter(is_unstable);
        let first = firsts.fold(self.high_watermark, |first, it| first.min(it.data[0]));
        first.max(self.log_start)
    }

    /// Reads as a broker does: segments that are missing locally come from another replica.
    async fn read(&mut self, partition: &Partition, mut read: Read) -> Chunk {
        match partition.read_committed(read).await {
            Err(ReadError::NotHeld { .. }) => {}
            found => return found.unwrap(),
        }
        read.end = partition.ends().stable_end;
        for holder in self.retired.iter().chain([&self.leader]) {
            let found = holder.partition.read_with_aborted(read).await;
            if let Some(mut chunk) = found.ok().filter(|chunk| chunk.next > read.from) {
                let indexed = chunk.aborted.len();
                partition
                    .add_spanning_aborted(&mut chunk, read.from, Offset::ZERO)
                    .unwrap();
                self.remote_spanning += u32::from(chunk.aborted.len() > indexed);
                return chunk;
            }
        }
        panic!("nobody holds offset {}", read.from);
    }

    async fn check(&mut self, partition: Partition) {
        let (stable_end, scanned) = (self.stable_end(), self.scan());
        assert_eq!(
            partition.ends().stable_end.0,
            stable_end,
            "last stable offset"
        );
        let aborted = scanned.iter().filter_map(|it| match it.end {
            Some((marker, false)) => Some((it, marker)),
            _ => None,
        });
        let mut from = self.between(self.log_start, stable_end);
        while from < stable_end {
            let bytes_max = self.dice.below(1500) as usize;
            let chunk = self.read(&partition, read_from(from, bytes_max)).await;
            let range = from..chunk.next.0;
            assert!(from < range.end && range.end <= stable_end);
            let expected: Vec<_> = aborted
                .clone()
                .filter(|(it, marker)| it.data.iter().chain([marker]).any(|at| range.contains(at)))
                .map(|(it, marker)| AbortedTransaction {
                    producer_id: ProducerId(it.producer),
                    first_offset: Offset(it.data[0]),
                    last_offset: Offset(marker),
                })
                .collect();
            assert_eq!(chunk.aborted, expected, "aborted in {range:?}");
            let is_visible = |at: &i64| {
                !matches!(self.sent[*at as usize], Sent::Marker { .. })
                    && !aborted.clone().any(|(it, _)| it.data.contains(at))
            };
            from = range.end;
            assert_eq!(
                delivered(&chunk),
                range.filter(is_visible).collect::<Vec<_>>()
            );
        }
        let beyond = partition.read_committed(read_from(stable_end, 1000)).await;
        assert_eq!(beyond, Ok(Chunk::empty(Offset(stable_end))));
    }
}

/// Runs one seed; returns how many remote reads needed a transaction that spans segments.
pub(crate) fn history(seed: u64) -> u32 {
    run(async {
        let mut world = World::new(seed).await;
        for _ in 0..STEPS {
            world.step().await;
            world.check(world.leader.partition.clone()).await;
            world.check(world.follower.partition.clone()).await;
        }
        world.remote_spanning
    })
}

#[test]
fn last_stable_offset_and_aborted_transactions_equal_a_scan_of_the_history() {
    let remote_spanning: u32 = each_seed(SEEDS, history).into_iter().sum();
    assert!(remote_spanning > 0);
}
