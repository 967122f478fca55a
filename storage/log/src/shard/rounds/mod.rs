//! The three kinds of sync rounds of a shard: in the journal, in place, and in place to free
//! journal space. The kinds run concurrently with each other and with the writes. Only the
//! journal may have more than one round in flight.

mod interval;
mod journal;
mod linger;

use std::{future::pending, io, sync::Arc, time::Duration};

use tokio::sync::oneshot;

pub(super) use self::{interval::IntervalTimers, linger::Linger};
use super::Shard;
use crate::{
    event::ShardFailure,
    journal::{Journal, RingFile, RoundDone},
    planted::{Bug, planted},
    shard::{
        inbox::FailureReports,
        syncer::{self, CutSender, SyncDone, SyncKind, SyncRound},
    },
};

/// The number of segments that are synced together to free journal space.
const TRIM_SEGMENTS: usize = 16;

/// The rounds that are in flight.
pub(super) struct Rounds {
    /// The failures of syncs that other threads ran on the shard's files.
    reports: FailureReports,
    in_place: Option<(SyncRound, Duration)>,
    trim: Option<SyncRound>,
    /// The creation of the journal, while in flight.
    making: Option<oneshot::Receiver<io::Result<RingFile>>>,
    /// The earliest time for another attempt to create the journal.
    make_after: Duration,
    /// The callers that wait for the journal record of a cut, which is the oldest one in flight.
    pub(super) cutting: Vec<CutSender>,
    /// True if the last journal record held a single append.
    lone: bool,
    /// True if the last journal record took no longer than [`journal::QUICK`].
    quick: bool,
    /// The journal usage that was last reported to the metric.
    used_bytes: u64,
}

/// A finished round or background job.
pub(super) enum Completion {
    Journal(RoundDone),
    InPlace(Vec<SyncDone>),
    Trim(Vec<SyncDone>),
    Made(io::Result<RingFile>),
    /// The failure of a sync outside the rounds.
    Failed(ShardFailure),
}

// === impl Rounds ===

impl Rounds {
    pub(super) fn new(reports: FailureReports) -> Self {
        Self {
            reports,
            in_place: None,
            trim: None,
            making: None,
            make_after: Duration::ZERO,
            cutting: Vec::new(),
            lone: false,
            quick: false,
            used_bytes: 0,
        }
    }

    /// Waits for the next completion. Never completes if nothing is in flight and no failure is
    /// reported.
    pub(super) async fn next(&mut self, journal: &mut Option<Journal>) -> Completion {
        tokio::select! {
            biased;
            Some(failure) = self.reports.recv() => Completion::Failed(failure),
            done = journal_done(journal) => Completion::Journal(done),
            done = in_place_done(&mut self.in_place) => Completion::InPlace(done),
            done = trim_done(&mut self.trim) => Completion::Trim(done),
            made = made(&mut self.making) => Completion::Made(made),
        }
    }

    fn is_idle(&self, journal: Option<&Journal>) -> bool {
        let writing = journal.is_some_and(Journal::is_writing);
        self.in_place.is_none() && self.trim.is_none() && self.making.is_none() && !writing
    }
}

async fn journal_done(journal: &mut Option<Journal>) -> RoundDone {
    match journal {
        Some(journal) => journal.done().await,
        None => pending().await,
    }
}

async fn in_place_done(round: &mut Option<(SyncRound, Duration)>) -> Vec<SyncDone> {
    match round {
        Some((round, _)) => round.await,
        None => pending().await,
    }
}

async fn trim_done(round: &mut Option<SyncRound>) -> Vec<SyncDone> {
    match round {
        Some(round) => round.await,
        None => pending().await,
    }
}

async fn made(
    making: &mut Option<oneshot::Receiver<io::Result<RingFile>>>,
) -> io::Result<RingFile> {
    match making {
        Some(making) => match making.await {
            Ok(made) => made,
            // The runtime is shutting down.
            Err(_) => pending().await,
        },
        None => pending().await,
    }
}

// === impl Shard ===

impl Shard {
    /// Starts each kind of round that is wanted and not already in flight.
    pub(super) fn start_rounds(&mut self) {
        if self.core.health.has_failed() {
            return;
        }
        self.start_journal_round();
        self.start_in_place();
        self.start_trim();
        self.make_journal();
    }

    pub(super) fn handle_completion(&mut self, completion: Completion) {
        match completion {
            Completion::Journal(done) => self.journal_round_over(done),
            Completion::InPlace(done) => self.in_place_over(done),
            Completion::Trim(done) => self.trim_over(done),
            Completion::Made(made) => self.journal_made(made),
            Completion::Failed(failure) => self.fail(failure),
        }
    }

    // === in place ===

    fn start_in_place(&mut self) {
        if self.rounds.in_place.is_some() || self.core.syncs.in_place.is_empty() {
            return;
        }
        let writers = &mut self.writers;
        let core = &mut self.core;
        let wanted = std::mem::take(&mut core.syncs.in_place);
        let jobs: Vec<_> = wanted
            .into_iter()
            .filter_map(|slot| writers.get_mut(slot)?.as_mut()?.sync_job(core))
            .collect();
        if !jobs.is_empty() {
            let round = syncer::start(&core.env, &core.health, jobs);
            self.rounds.in_place = Some((round, core.now));
        }
    }

    fn in_place_over(&mut self, done: Vec<SyncDone>) {
        if let Some((_, started)) = self.rounds.in_place.take() {
            let seconds = self.core.now.saturating_sub(started).as_secs_f64();
            self.core.metrics.sync_seconds.observe(seconds);
        }
        self.core.metrics.syncs.inc_by(done.len() as u64);
        let mut failure = None;
        for SyncDone { job, result } in done {
            match result {
                Ok(()) => {
                    if let Some(Some(writer)) = self.writers.get_mut(job.mark.slot) {
                        writer.synced(&mut self.core, &job.mark, SyncKind::InPlace);
                    }
                }
                Err(error) => failure = failure.or(Some((job, error))),
            }
        }
        self.fail_if(failure);
    }

    fn fail_if(&mut self, failure: Option<(syncer::SyncJob, io::Error)>) {
        if let Some((job, error)) = failure {
            self.fail(ShardFailure {
                path: job.segment.path.clone(),
                error: Arc::from(error.to_string()),
            });
        }
    }

    // === room in the journal ===

    fn start_trim(&mut self) {
        if self.rounds.trim.is_some() {
            return;
        }
        let Some(journal) = &mut self.core.journal else {
            return;
        };

        let mut jobs = Vec::new();
        for (sequence, slot) in journal.holders_to_trim(TRIM_SEGMENTS) {
            let writer = self.writers.get_mut(slot).and_then(Option::as_mut);
            match writer.and_then(|writer| writer.trim_job(sequence)) {
                Some(_) if planted(Bug::TrimAhead) => journal.release(sequence, slot),
                Some(job) => jobs.push(job),
                // No writer needs this record any more.
                None => journal.release(sequence, slot),
            }
        }

        if !jobs.is_empty() {
            self.rounds.trim = Some(syncer::start(&self.core.env, &self.core.health, jobs));
        }
    }

    fn trim_over(&mut self, done: Vec<SyncDone>) {
        self.rounds.trim = None;
        let count = done.len() as u64;
        self.core.metrics.journal_trim_syncs.inc_by(count);
        let mut failure = None;
        for SyncDone { job, result } in done {
            match result {
                Ok(()) => {
                    if let Some(Some(writer)) = self.writers.get_mut(job.mark.slot) {
                        writer.trimmed(&mut self.core, &job.mark);
                    }
                }
                Err(error) => failure = failure.or(Some((job, error))),
            }
        }
        self.fail_if(failure);
    }

    // === the end ===

    /// Syncs every segment in place. Returns true on success.
    pub(super) async fn sync_all(&mut self) -> bool {
        self.core.linger = Linger::new(Duration::ZERO);
        loop {
            if let Ok(failure) = self.rounds.reports.try_recv() {
                self.fail(failure);
            }
            self.start_rounds();
            if self.core.health.has_failed() {
                return false;
            }
            if !self.rounds.is_idle(self.core.journal.as_ref()) {
                let completion = self.rounds.next(&mut self.core.journal).await;
                self.core.refresh_time();
                self.handle_completion(completion);
                self.core.acks.deliver();
                continue;
            }
            let mut left = false;
            for writer in self.writers.iter_mut().flatten() {
                if !writer.is_in_place() {
                    left = true;
                    writer.want_in_place(&mut self.core);
                }
            }
            if !left {
                return true;
            }
        }
    }
}
