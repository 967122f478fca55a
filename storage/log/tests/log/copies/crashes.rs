//! Seeded histories of a replica that copies segments on a disk that crashes.

use std::path::Path;

use bytes::Bytes;
use mainstem_log::{
    Log, LogOptions, OpenOptions, Partition, PartitionError, PartitionSpec, ReadError,
    verify::Problem,
};
use mainstem_simulation::{Dice, Process, SimFs, World, run as simulate};

use super::{CHUNK_BYTES, Source, bytes_of, path_of, replica_spec, source, write};
use crate::{
    seeds::each_seed,
    support::{damage, options},
};

/// Seeds of an ordinary run.
const SEEDS: u64 = 12;
/// Steps of a seed.
const STEPS: usize = 30;
/// Sealed segments of the source.
const SEGMENTS: usize = 3;

/// The replica that copies, on a disk that crashes.
struct Target {
    world: World,
    dice: Dice,
    fs: SimFs,
    process: Process,
    log: Log,
    partition: Partition,
    /// What metadata would list as complete here.
    complete: [bool; SEGMENTS],
    /// Whether a source has told what is remembered at its end.
    told: [bool; SEGMENTS],
    life: u64,
    copied: u64,
}

impl Target {
    async fn start(
        world: &World,
        fs: SimFs,
        life: u64,
        spec: PartitionSpec,
    ) -> (Process, Log, Partition) {
        let process = world.process(&fs, life);
        let registry = prometheus::Registry::new();
        let options = LogOptions {
            scrub_bytes_per_second: 0,
            ..options()
        };
        let started = Log::start(process.env.clone(), options, &registry).await;
        let (log, mut events) = started.unwrap();
        let partition = log
            .open_partition(spec, OpenOptions::default())
            .await
            .unwrap();
        if let Ok(event) = events.try_recv() {
            panic!("{event:?}");
        }
        (process, log, partition)
    }

    async fn crash(&mut self, source: &Source) {
        let fs = if self.dice.one_in(2) {
            self.fs.power_cut(self.dice.next_u64())
        } else {
            self.fs.process_death()
        };
        self.restart(source, fs).await;
    }

    async fn restart(&mut self, source: &Source, fs: SimFs) {
        self.process.end();
        let mut found = damage(&fs, Path::new("/log"));
        // Segments are lacking and corrupt here, but none has lost its file.
        found.retain(|found| found.problem == Problem::MissingSegment);
        assert_eq!(found, []);
        self.life += 1;
        let complete = self.complete;
        let spec = replica_spec(source, |at| complete[at]);
        let (process, log, partition) = Self::start(&self.world, fs.clone(), self.life, spec).await;
        (self.fs, self.process, self.log, self.partition) = (fs, process, log, partition);
        self.check(source).await;
    }

    /// Every segment that is complete is the source's.
    async fn check(&self, source: &Source) {
        assert_eq!(self.log.damages(), [], "of what is complete");
        for at in (0..SEGMENTS).filter(|at| self.complete[*at]) {
            let spec = &source.chain[at];
            let held = self.partition.segments()[at].held;
            assert!(held, "segment {at}");
            let facts = self.partition.copy_facts(spec.id).await;
            let expected = source.partition.copy_facts(spec.id).await.unwrap();
            assert!(
                facts.as_ref() == Ok(&expected) || !self.told[at],
                "segment {at}"
            );
            let count = source.facts[at].bytes.div_ceil(CHUNK_BYTES as u64);
            for number in 0..count as u32 {
                let here = self.partition.read_chunk(spec.id, number).await;
                let there = source.partition.read_chunk(spec.id, number).await;
                assert!(here == there, "segment {at}, chunk {number}");
            }
        }
    }

    /// Some of a copy, or all of it.
    async fn copy(&mut self, source: &Source) {
        let at = self.dice.index(SEGMENTS);
        let (id, known) = (source.chain[at].id, source.facts[at]);
        if self.complete[at] {
            return;
        }
        if self.dice.one_in(3) {
            let known = (known.bytes, Some(known.digest));
            let found = self.partition.check_copy(id, known).await.unwrap();
            if let Some(found) = found {
                self.partition.add_copy(found).await.unwrap();
                (self.complete[at], self.told[at]) = (true, false);
            }
            return;
        }
        let facts = source.partition.copy_facts(id).await.unwrap();
        let begun = self.partition.begin_copy(id, Some(known.digest), facts);
        let mut copy = begun.await.unwrap();
        let missing: Vec<u32> = copy.missing().collect();
        for number in missing {
            if self.dice.one_in(8) {
                return;
            }
            let chunk = source.partition.read_chunk(id, number).await.unwrap();
            if self.dice.one_in(4) {
                let mut corrupt = chunk.to_vec();
                let bit = self.dice.index(corrupt.len());
                corrupt[bit] ^= 1;
                let refused = copy.put(number, Bytes::from(corrupt)).await;
                assert_eq!(refused, Err(PartitionError::BadCopy(id)));
            }
            copy.put(number, chunk).await.unwrap();
            self.copied += 1;
        }
        let crashes = self.dice.one_in(3);
        if crashes {
            // What is left after some of the changes that follow, if there are as many.
            self.fs
                .crash_in(1 + self.dice.below(9), self.dice.next_u64());
        }
        self.partition.add_copy(copy).await.unwrap();
        match self.fs.take_image().filter(|_| crashes) {
            Some(image) => self.restart(source, image).await,
            None => (self.complete[at], self.told[at]) = (true, true),
        }
    }

    /// A copy turns out to be corrupt.
    async fn spoil(&mut self, source: &Source) {
        let at = self.dice.index(SEGMENTS);
        if !self.complete[at] {
            return;
        }
        let spec = source.chain[at];
        let mut bytes = bytes_of(&self.fs, &spec, "log");
        match self.dice.below(3) {
            0 => bytes.truncate(self.dice.index(bytes.len())),
            1 => bytes.extend_from_slice(b"more"),
            _ => {
                let at = self.dice.index(bytes.len());
                bytes[at] ^= 1;
            }
        }
        // Metadata is told first.
        self.complete[at] = false;
        self.partition.remove_copy(spec.id).await.unwrap();
        write(&self.fs, &path_of(&spec, "log"), &bytes);
        let read = self.partition.read_chunk(spec.id, 0).await;
        assert!(matches!(read, Err(ReadError::NotHeld { .. })));
    }
}

/// Runs one seed; returns how many chunks were copied.
pub(crate) fn history(seed: u64) -> u64 {
    simulate(seed, |world| async move {
        let mut dice = world.dice(0);
        let kept = world.process(&world.disk(), 0);
        let sizes = [
            dice.index(CHUNK_BYTES),
            CHUNK_BYTES + dice.index(2 * CHUNK_BYTES),
            50,
        ];
        let source = source(kept.env.clone(), &sizes.map(|size| size.max(1))).await;
        let fs = world.disk();
        let spec = replica_spec(&source, |_| false);
        let (process, log, partition) = Target::start(&world, fs.clone(), 0, spec).await;
        let mut target = Target {
            world,
            dice,
            fs,
            process,
            log,
            partition,
            complete: [false; SEGMENTS],
            told: [false; SEGMENTS],
            life: 0,
            copied: 0,
        };
        for _ in 0..STEPS {
            match target.dice.below(10) {
                0..6 => target.copy(&source).await,
                6 => target.spoil(&source).await,
                _ => target.crash(&source).await,
            }
        }
        target.check(&source).await;
        target.copied
    })
}

#[test]
fn copies_outlive_crashes_at_every_step() {
    let copied: u64 = each_seed(SEEDS, history).iter().sum();
    println!("{copied} chunks copied");
    assert!(copied > 0);
}
