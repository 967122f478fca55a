//! Runs the journal rounds: chooses the partitions for the next record, and the thread that writes
//! the record.

use std::{io, sync::Arc, time::Duration};

use tokio::sync::oneshot;

use crate::{
    event::ShardFailure,
    journal::{self, ENTRIES_MAX, Entry, Journal, RingFile, Round, RoundDone, WriteThread},
    shard::{Shard, syncer::SyncKind},
};

/// The delay before retrying to create a journal, in case the disk was full.
const JOURNAL_RETRY: Duration = Duration::from_secs(60);

/// The time after an append that waited for no sync during which the shard leaves syncs to the
/// worker. The next such append must not wait behind a sync either.
const UNSYNCED_ACK_WINDOW: Duration = Duration::from_secs(1);

/// The longest journal write for which the shard blocks. On a slower disk, a hand-off between
/// threads is negligible.
const QUICK: Duration = Duration::from_millis(2);

// === impl Shard ===

impl Shard {
    pub(super) fn make_journal(&mut self) {
        let core = &mut self.core;
        let rounds = &mut self.rounds;
        let wanted = core.journal_wanted && core.options.ring_bytes() > 0;
        let busy = core.journal.is_some() || rounds.making.is_some() || self.closing.is_some();
        if !wanted || busy || core.now < rounds.make_after {
            return;
        }

        let (sender, receiver) = oneshot::channel();
        let env = core.env.clone();
        let options = core.options.clone();
        let shard = core.health.shard;
        let checkpoint = core.checkpoint.clone();
        let work = move || {
            let made = journal::open(&env, &options, shard).and_then(|ring| {
                // Register the ring before the first record, so that the ring's loss is detected.
                checkpoint.use_ring(&*env.fs, shard)?;
                Ok(ring)
            });
            // If the shard is gone, the ring is not needed.
            let _ = sender.send(made);
        };

        core.env.tasks.blocking("log-journal", Box::new(work));
        rounds.making = Some(receiver);
    }

    pub(super) fn journal_made(&mut self, made: io::Result<RingFile>) {
        self.rounds.making = None;
        let shard = self.core.health.shard;
        let overlap = self.core.overlap.clone();
        match made.and_then(|ring| Journal::start(&self.core.env, shard, ring, overlap)) {
            Ok(journal) => self.core.journal = Some(journal),
            Err(error) => {
                self.rounds.make_after = self.core.now + JOURNAL_RETRY;
                tracing::warn!(
                    shard, %error,
                    "failed to create the journal: syncing small appends in their segment files until a retry succeeds"
                );
            }
        }
    }

    /// Starts the next round if the journal accepts one. Cuts go first, and do not linger.
    pub(super) fn start_journal_round(&mut self) {
        let core = &mut self.core;
        if !core.awaits_journal_round() {
            return;
        }
        let is_writing = core.journal.as_ref().is_some_and(Journal::is_writing);
        let may_start = core.linger.may_start(core.now, is_writing);

        // A cut waits for the records in flight, and no later record passes it.
        if is_writing && !core.syncs.cuts.is_empty() {
            return;
        }
        if let Some(round) = self.cut_round() {
            return self.write_journal(round);
        }
        if may_start && let Some(round) = self.append_round(is_writing) {
            self.write_journal(round);
        }
    }

    /// Returns the round that syncs the waiting appends and records the waiting notes, or a round
    /// that makes room for that record.
    fn append_round(&mut self, is_writing: bool) -> Option<Round> {
        if self.core.syncs.journal.is_empty() && self.core.syncs.notes.is_empty() {
            return None;
        }

        let (picked, payload_bytes) = self.pick_partitions();
        // Notes alone are not synced, so they must not overlap.
        if picked.is_empty() && is_writing {
            return None;
        }
        let notes = self.take_notes();
        if picked.is_empty() && notes.is_empty() {
            return None;
        }

        let journal = self.core.journal.as_mut()?;
        let sequence = journal.next_sequence();
        let Some(place) = journal.place(picked.len() + notes.len(), payload_bytes) else {
            if is_writing {
                // The records in flight may advance the trim point.
                self.requeue(picked);
                return None;
            }
            return self.handle_full_ring(picked);
        };

        let writers = &mut self.writers;
        let core = &mut self.core;
        let jobs = picked
            .iter()
            .filter_map(|slot| {
                writers
                    .get_mut(*slot)?
                    .as_mut()?
                    .journal_job(core, sequence)
            })
            .collect();
        Some(Round {
            jobs,
            notes,
            place,
            sync_notes: false,
        })
    }

    /// Returns a round that frees space by advancing the trim point, and requeues the `picked`
    /// partitions. If no such round is possible, the partitions are synced in place instead.
    fn handle_full_ring(&mut self, picked: Vec<usize>) -> Option<Round> {
        let Some(place) = self.core.journal.as_mut()?.place_trim() else {
            for slot in picked {
                if let Some(Some(writer)) = self.writers.get_mut(slot) {
                    writer.want_in_place(&mut self.core);
                }
            }
            return None;
        };

        self.requeue(picked);
        Some(Round {
            jobs: Vec::new(),
            notes: Vec::new(),
            place,
            sync_notes: false,
        })
    }

    /// Returns the `picked` partitions to the front of the queue.
    fn requeue(&mut self, picked: Vec<usize>) {
        for slot in picked.into_iter().rev() {
            if let Some(Some(writer)) = self.writers.get_mut(slot) {
                writer.unpick();
                self.core.syncs.journal.push_front(slot);
            }
        }
    }

    /// Returns the round that records the pending cuts, or a round that makes room for that record.
    fn cut_round(&mut self) -> Option<Round> {
        let cuts = &mut self.core.syncs.cuts;
        if cuts.is_empty() {
            return None;
        }
        let journal = self.core.journal.as_mut()?;

        let count = cuts.len().min(ENTRIES_MAX);
        let mut notes = Vec::new();
        let place = match journal.place(count, 0) {
            Some(place) => {
                for (entry, reply) in cuts.drain(..count) {
                    notes.push(entry);
                    self.rounds.cutting.push(reply);
                }
                place
            }
            None => journal.place_trim()?,
        };

        Some(Round {
            jobs: Vec::new(),
            notes,
            place,
            sync_notes: true,
        })
    }

    fn write_journal(&mut self, round: Round) {
        let by = self.choose_write_thread(&round);
        if by == WriteThread::Shard {
            // Deliver first, so that unrelated acknowledgements do not wait for this write.
            self.core.acks.deliver();
            self.core.env.tasks.will_block();
        }
        if let Some(journal) = &mut self.core.journal {
            self.core.health.activity.journal.begin(1);
            self.core.linger.round_began(self.core.now);
            journal.write(round, by, self.core.now);
        }
    }

    /// Chooses the thread that writes `round`. The shard writes if lone waiters follow each other:
    /// the shard is then otherwise idle, and a hand-off would be a large part of the wait. A shard
    /// whose syncs overlap never writes, because it must be free to begin the next one.
    fn choose_write_thread(&mut self, round: &Round) -> WriteThread {
        let appends: usize = round.jobs.iter().map(|job| job.payload.len()).sum();
        let lone = appends == 1;
        let was_lone = std::mem::replace(&mut self.rounds.lone, lone);

        let core = &self.core;
        let has_unsynced_acks = core
            .unsynced_ack_at
            .is_some_and(|at| core.now.saturating_sub(at) < UNSYNCED_ACK_WINDOW);
        let busy = self.rounds.in_place.is_some() || self.rounds.trim.is_some();

        if lone
            && was_lone
            && self.rounds.quick
            && !has_unsynced_acks
            && !busy
            && !core.overlap.is_enabled()
            && self.receiver.is_empty()
        {
            WriteThread::Shard
        } else {
            WriteThread::Worker
        }
    }

    /// Picks the partitions for the next record. Returns the slots and the total payload size.
    fn pick_partitions(&mut self) -> (Vec<usize>, usize) {
        let core = &mut self.core;
        let bytes_max = core.journal.as_ref().map_or(0, Journal::payload_bytes_max);
        let mut picked = Vec::new();
        let mut payload = 0;
        while let Some(slot) = core.syncs.journal.pop_front() {
            let Some(Some(writer)) = self.writers.get_mut(slot) else {
                continue;
            };
            let Some(bytes) = writer.pick(core) else {
                continue;
            };

            if bytes > bytes_max {
                writer.want_in_place(core);
                continue;
            }
            if payload + bytes > bytes_max || picked.len() == ENTRIES_MAX / 2 {
                writer.unpick();
                core.syncs.journal.push_front(slot);
                break;
            }

            payload += bytes;
            picked.push(slot);
        }
        (picked, payload)
    }

    fn take_notes(&mut self) -> Vec<Entry> {
        let notes = &mut self.core.syncs.notes;
        let count = notes.len().min(ENTRIES_MAX / 2);
        let slots: Vec<usize> = notes.drain(..count).collect();
        slots
            .into_iter()
            .filter_map(|slot| self.writers.get_mut(slot)?.as_mut()?.journal_note())
            .collect()
    }

    pub(super) fn journal_round_over(&mut self, done: RoundDone) {
        let core = &mut self.core;
        core.health.activity.journal.end();
        let took = core.now.saturating_sub(done.started);
        self.rounds.quick = took <= QUICK;

        core.metrics.journal_seconds.observe(took.as_secs_f64());
        core.metrics.journal_records.inc();
        core.metrics.journal_bytes.inc_by(done.bytes);

        let Some(journal) = &core.journal else {
            return;
        };
        let used = journal.used_bytes();
        let before = std::mem::replace(&mut self.rounds.used_bytes, used);
        core.metrics
            .journal_used_bytes
            .add(used as i64 - before as i64);

        if let Err(error) = done.result {
            let path = journal.path().clone();
            let error = Arc::from(error.to_string());
            return self.fail(ShardFailure { path, error });
        }

        // A record counts only if every earlier one is durable.
        if core.health.has_failed() {
            return;
        }

        for reply in self.rounds.cutting.drain(..) {
            let _ = reply.send(Ok(()));
        }
        for mark in &done.marks {
            if let Some(Some(writer)) = self.writers.get_mut(mark.slot) {
                writer.synced(core, mark, SyncKind::Journal);
            }
        }
    }

    /// Marks the journal as empty. Every segment must already be synced in place.
    pub(in crate::shard) async fn close_journal(&mut self) -> io::Result<()> {
        let Some(journal) = self.core.journal.take() else {
            return Ok(());
        };
        let closed = self.core.env.blocking("log-journal", journal.closing());
        closed
            .await
            .unwrap_or_else(|| Err(io::ErrorKind::Other.into()))
    }
}
