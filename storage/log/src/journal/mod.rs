//! The journal: one ring file per shard, so that one sync makes small appends to any number of
//! partitions durable.
//!
//! # Concepts
//! - A batch is first written to the segment file's page cache, as under any flush policy. Under
//!   [`crate::Flush::Always`], a **round** then writes the batches of all waiting partitions into
//!   one **record** of the ring, and syncs only the ring file. The ring's blocks have been written
//!   before, which makes that sync cheap. Under [`crate::Flush::Interval`], partitions whose
//!   interval ends at the same time share a record in the same way.
//! - A partition with [`record::ENTRY_PAYLOAD_BYTES_MAX`] or more to sync is synced **in place**,
//!   in the segment file, and not written twice. So is a segment that is being sealed.
//! - A record is **live** while one of the record's segments has not been synced in place since.
//!   The oldest live sequence is the **trim point**. When half of the ring is in use, the segments
//!   of the older half are synced in place in the background. If the ring is full, rounds are
//!   synced in place, so no append waits for the ring.
//! - **Notes** are entries without payload that record up to where a segment was synced in place.
//!   Notes are written but not synced, and serve the start after a killed process. No earlier
//!   record has data of the segment above the note, unless the segment was **cut** there. The note
//!   of a cut is synced before the file is truncated, and replay skips the truncated data.
//!
//! # Invariants
//! - On some disks a few records are in flight at once ([`overlap`]). Each has a sync of its own, and
//!   they **complete in order**. So no record after a missing or torn one was acknowledged, and
//!   replay drops them all ([`dropped`]). A record without a sync is in flight alone, so the next
//!   sync covers it.
//! - Linux reports a write error once for each open file. So records that are in flight together
//!   never share an open file, and each one's file was opened before the record was written.
//! - Each record states which earlier records were durable. If such a record is unreadable, that is
//!   corruption below the synced point: the start reports the corruption and truncates nothing.
//! - A record is overwritten only after a later durable record has declared the record not live.
//! - A failed write or sync of the ring fails the shard, and is never retried.
//! - At the start ([`replay`]) the segments are written and synced, then the checkpoint, and only
//!   then is the ring emptied. A ring with bytes that could not be written to a segment is moved to
//!   the trash unchanged, since the ring may hold the only copy.
//! - **Segment ids are never reused**, not even after the segment was dropped or replaced by
//!   compaction. Acknowledged bytes at a position of a segment never change, unless truncated.
//!   Replay depends on both: replay writes to whichever file has the id, and may do so again at a
//!   later start.
//!
//! The file begins with two header slots that identify the ring's records (`header.rs`). The
//! records (`record.rs`) follow in a circle (`ring.rs`). `<dir>/journal/<shard>.ring` is created
//! when the first partition of the shard needs the journal.

mod dropped;
mod file;
mod header;
mod inspect;
mod overlap;
mod record;
mod replay;
mod ring;
mod scan;
#[cfg(test)]
mod tests;
mod worker;

use std::{
    collections::{BTreeSet, VecDeque},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use mainstem_env::{Env, File};
use tokio::sync::{mpsc, oneshot};

pub(crate) use file::{RingFile, open};
pub(crate) use header::{RING_BYTES_MAX, RING_BYTES_MIN};
pub(crate) use inspect::{Inspected, Record, inspect};
pub(crate) use overlap::Overlap;
pub(crate) use record::{BLOCK_BYTES, ENTRIES_MAX, ENTRY_PAYLOAD_BYTES_MAX, Entry};
pub(crate) use replay::{Piece, Plan, Target, plan_ring_replay, replay};

use overlap::InFlight;
use record::{Head, blocks_of};
use ring::Ring;
use worker::{Payloads, Write};

use crate::shard::syncer::SyncMark;

/// The magic, version and fixed size in bytes of the header slot and of the record head.
#[cfg(test)]
pub(crate) const FORMATS: [([u8; 4], u32, usize); 2] = [
    (header::MAGIC, header::VERSION, header::SLOT_BYTES),
    (record::MAGIC, record::VERSION, record::HEAD_BYTES),
];

/// The size of one entry of a record.
#[cfg(test)]
pub(crate) const ENTRY_BYTES: usize = record::ENTRY_BYTES;

/// The shard's handle to the journal. The handle places records, and the worker does the I/O.
pub(crate) struct Journal {
    env: Env,
    path: PathBuf,
    file: Arc<dyn File>,
    header: header::Header,
    ring: Ring,
    /// For each partition with live records, the oldest such sequence and the partition's slot.
    holders: BTreeSet<(u64, usize)>,
    worker: mpsc::Sender<Write>,
    /// The records in flight, oldest first.
    writing: VecDeque<WriteInFlight>,
    overlap: Arc<Overlap>,
}

/// One partition's contribution to a round.
pub(crate) struct JournalJob {
    pub(crate) mark: SyncMark,
    pub(crate) entry: Entry,
    pub(crate) payload: Payloads,
}

/// A record that is being written.
struct WriteInFlight {
    done: oneshot::Receiver<std::io::Result<()>>,
    round: RoundDone,
    sequence: u64,
    trim: u64,
    syncs: bool,
    _counted: InFlight,
}

/// The result of a finished round.
pub(crate) struct RoundDone {
    pub(crate) marks: Vec<SyncMark>,
    pub(crate) started: Duration,
    /// The size of the record.
    pub(crate) bytes: u64,
    pub(crate) result: std::io::Result<()>,
}

/// The record that is to be written next.
pub(crate) struct Round {
    pub(crate) jobs: Vec<JournalJob>,
    pub(crate) notes: Vec<Entry>,
    pub(crate) place: RecordPlace,
    /// True if the notes must be durable before the round is done.
    pub(crate) sync_notes: bool,
}

/// The thread that writes a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WriteThread {
    /// Another thread writes, while the shard continues.
    Worker,
    /// The shard writes and blocks, because the shard is otherwise idle. This saves two hand-offs
    /// between threads.
    Shard,
}

/// The reserved place of a record, with the trim point that the record will carry.
pub(crate) struct RecordPlace {
    place: ring::Place,
    trim: u64,
}

// === impl Journal ===

impl Journal {
    /// Starts the worker of an empty ring.
    pub(crate) fn start(
        env: &Env,
        shard: usize,
        ring: RingFile,
        overlap: Arc<Overlap>,
    ) -> std::io::Result<Self> {
        let (worker, writes) = mpsc::channel(1);
        let run = worker::run(ring.file.clone(), writes);
        env.tasks.dedicated("log-journal", shard, Box::pin(run))?;
        Ok(Self {
            env: env.clone(),
            path: ring.path,
            file: ring.file,
            ring: Ring::new(ring.header.bytes),
            header: ring.header,
            holders: BTreeSet::new(),
            worker,
            writing: VecDeque::new(),
            overlap,
        })
    }

    pub(crate) fn path(&self) -> &PathBuf {
        &self.path
    }

    pub(crate) fn is_writing(&self) -> bool {
        !self.writing.is_empty()
    }

    /// Returns true if a record that is synced may begin now. Any other record needs a journal that
    /// is not writing.
    pub(crate) fn accepts_record(&self) -> bool {
        match self.writing.back() {
            Some(newest) => newest.syncs && self.overlap.has_room(),
            None => true,
        }
    }

    pub(crate) fn used_bytes(&self) -> u64 {
        self.ring.used_bytes()
    }

    /// Returns the largest payload of one round.
    pub(crate) fn payload_bytes_max(&self) -> usize {
        self.ring.payload_bytes_max()
    }

    /// Returns the sequence that the next record will have.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.ring.next_sequence()
    }

    /// Returns the oldest live sequence, or the next sequence if no record is live.
    fn trim(&self) -> u64 {
        let oldest = self.holders.first().map(|(sequence, _)| *sequence);
        oldest.unwrap_or(self.ring.next_sequence())
    }

    /// Reserves room for a record with `entries` entries and `payload` bytes. `None` if the ring is
    /// full.
    pub(crate) fn place(&mut self, entries: usize, payload: usize) -> Option<RecordPlace> {
        let trim = self.trim();
        let place = self.ring.place(blocks_of(entries, payload), false)?;
        Some(RecordPlace { place, trim })
    }

    /// Reserves room for an empty record that only advances the trim point, if the trim point has
    /// moved.
    pub(crate) fn place_trim(&mut self) -> Option<RecordPlace> {
        let trim = self.trim();
        if trim <= self.ring.durable_trim() {
            return None;
        }
        let place = self.ring.place(blocks_of(0, 0), true)?;
        Some(RecordPlace { place, trim })
    }

    /// Records that the partition in `slot` needs the records from `sequence` on.
    pub(crate) fn hold(&mut self, sequence: u64, slot: usize) {
        self.holders.insert((sequence, slot));
    }

    /// Undoes [`Journal::hold`].
    pub(crate) fn release(&mut self, sequence: u64, slot: usize) {
        self.holders.remove(&(sequence, slot));
    }

    /// Returns up to `count_max` holders of the older half of the used space, oldest first. Returns
    /// none unless the ring is more than half full.
    pub(crate) fn holders_to_trim(&self, count_max: usize) -> Vec<(u64, usize)> {
        let Some(middle) = self.ring.crowded(self.trim()) else {
            return Vec::new();
        };
        let oldest = self.holders.range(..(middle, 0));
        oldest.take(count_max).copied().collect()
    }

    /// Begins to write a record. A record that has payload or advances the trim point is also
    /// synced. [`WriteThread::Shard`] blocks until the write is over. In both cases [`Journal::done`]
    /// returns the result.
    pub(crate) fn write(&mut self, round: Round, by: WriteThread, now: Duration) {
        let (write, in_flight) = self.prepare_write(round, now);
        match by {
            _ if self.is_writing() => {
                assert!(write.syncs, "only a record with its own sync may overlap");
                let fs = self.env.fs.clone();
                let path = self.path.clone();
                let work = move || write.open_and_run(&*fs, &path);
                self.env.tasks.blocking("log-overlap", Box::new(work));
            }
            WriteThread::Shard => write.run(&*self.file),
            WriteThread::Worker => {
                // The channel has room, since the previous write is over. If the worker is gone,
                // the process is ending, and `done` never completes.
                let _ = self.worker.try_send(write);
            }
        }
        self.writing.push_back(in_flight);
    }

    /// Splits a round into the record for the writing thread, and the state that awaits the result.
    fn prepare_write(&self, round: Round, now: Duration) -> (Write, WriteInFlight) {
        let Round {
            jobs,
            notes,
            place,
            sync_notes,
        } = round;
        let RecordPlace { place, trim } = place;
        let syncs = sync_notes || !jobs.is_empty() || notes.is_empty();

        let mut entries = notes;
        let mut marks = Vec::with_capacity(jobs.len());
        let mut payloads = vec![Payloads::new(); entries.len()];
        for job in jobs {
            marks.push(job.mark);
            entries.push(job.entry);
            payloads.push(job.payload);
        }

        let payload = entries.iter().map(|entry| entry.length as usize).sum();
        let head = Head {
            ring: self.header.ring,
            sequence: place.sequence,
            trim,
            durable: self.ring.durable(),
            entries: entries.len(),
            payload,
        };
        let bytes = blocks_of(entries.len(), payload) * BLOCK_BYTES as u64;

        let (reply, done) = oneshot::channel();
        let write = Write {
            position: place.position,
            head,
            entries,
            payloads,
            syncs,
            reply,
        };

        let round = RoundDone {
            marks,
            started: now,
            bytes,
            result: Ok(()),
        };
        let in_flight = WriteInFlight {
            done,
            round,
            sequence: place.sequence,
            trim,
            syncs,
            _counted: self.overlap.begin(),
        };
        (write, in_flight)
    }

    /// Waits for the oldest record in flight. Never completes if there is none.
    pub(crate) async fn done(&mut self) -> RoundDone {
        let Some(writing) = self.writing.front_mut() else {
            return std::future::pending().await;
        };
        let result = match (&mut writing.done).await {
            Ok(result) => result,
            // The runtime is shutting down and dropped the write, so the record must not be
            // reported as durable.
            Err(_) => return std::future::pending().await,
        };
        let Some(writing) = self.writing.pop_front() else {
            return std::future::pending().await;
        };

        if result.is_ok() && writing.syncs {
            self.ring.synced(writing.sequence, writing.trim);
        }
        RoundDone {
            result,
            ..writing.round
        }
    }

    /// Returns a blocking job that marks the ring as empty. All segments must have been synced.
    pub(crate) fn closing(self) -> impl FnOnce() -> std::io::Result<()> {
        move || file::close(&*self.file, &self.header)
    }
}
