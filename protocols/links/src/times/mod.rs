//! The true age of the records that an MQTT link copies to and from a Mainstem remote.
//!
//! A box without a battery-backed clock boots with the time at which it stopped, or an earlier one,
//! and a paused virtual machine goes on with its old time. So a node's own clock can lose time
//! without a sign. The link finds that time by comparing the two ends' clocks at each contact, and
//! keeps the findings in its checkpoint.
//!
//! ```text
//!   history.rs  the time that this cluster's clock has lost, and the age of its records; pure
//!   remote.rs   the time that the remote's clock has lost; pure
//!   missed.rs   the remote's runs that the link has not met; pure
//!   format.rs   all three in the checkpoint
//! ```
//!
//! This file feeds them with the node's clock and metadata.
//!
//! A cluster has restarted if none of the checkpoint's brokers runs in the same incarnation, so a
//! link that moves to another node stays in its run. A restart ends every segment, and the
//! checkpoint keeps those ends until the positions have passed them. The remote's uptime measures
//! the time while its process runs on, so a step of its clock changes nothing. The passing of time
//! causes no checkpoint, but each contact does.

mod format;
mod history;
mod missed;
mod remote;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_broker::Image;
use mainstem_env::Timeline;
use mainstem_metadata::SegmentState;
use mainstem_mqtt::link::{ClockReading, LocalAge, Stamp};
use mainstem_record::{Member, Offset, PartitionId, murmur2};
use parking_lot::Mutex;

use self::{
    history::{ClockHistory, Place, Sighting},
    missed::MissedRuns,
    remote::RemoteLosses,
};
use crate::{
    checkpoint::Checkpoint, feeds::Feeds, outbox::Source, refill::NO_OFFSET, selection::Selection,
};

/// The longest round trip after which a reading still counts as the remote's present time.
const PROMPT_TRIP_MAX: Duration = Duration::from_secs(1);

/// The part of a checkpoint that dates records. From feature level 8.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct StoredTimes {
    /// The running brokers. The cluster's clock runs on for as long as one of them does.
    brokers: Vec<Member>,
    history: ClockHistory,
    remote_losses: RemoteLosses,
    missed_runs: MissedRuns,
}

/// The clocks of one running MQTT link.
pub(crate) struct Times(Mutex<TimesState>);

struct TimesState {
    history: ClockHistory,
    remote_losses: RemoteLosses,
    missed_runs: MissedRuns,
    /// The offsets from which the history knows the run of each record. The link has sent or left
    /// out the earlier records. A partition that is not listed has no such records.
    tracked_from: BTreeMap<PartitionId, Offset>,
    /// The partitions that are new to the link, until their end is known.
    untracked: BTreeSet<PartitionId>,
    /// The partitions in which the end of the cluster's previous run is not known yet.
    unsealed: BTreeSet<PartitionId>,
    /// The brokers of the checkpoint, if the cluster has had further runs between theirs and this one.
    before_missed_runs: Option<Vec<Member>>,
}

fn running_brokers(image: &Image) -> Vec<Member> {
    image
        .brokers
        .iter()
        .filter(|(_, broker)| !broker.fenced)
        .filter_map(|(id, _)| image.member(*id))
        .collect()
}

/// Returns the offset from which a partition's present leader has written, once it has a leader. A
/// restart ends every segment, so this offset divides the records of two runs.
fn start_of_leadership(image: &Image, id: PartitionId) -> Option<Offset> {
    let record = image.partition(id)?;
    let open = record.active()?;
    if open.state != SegmentState::Active || !image.is_current(open.leader_member()) {
        return None;
    }

    let since = record.led_since.unwrap_or(open.epoch);
    let first = record
        .segments
        .iter()
        .rev()
        .take_while(|segment| segment.epoch >= since)
        .last()?;
    Some(first.base)
}

/// Returns the number of times that `member`'s broker had started again since `known`.
fn starts_since(known: &[Member], member: Member) -> u64 {
    known
        .iter()
        .find(|before| before.broker == member.broker)
        .map_or(0, |before| {
            member.incarnation.0.saturating_sub(before.incarnation.0)
        })
}

/// Returns the offset from which later incarnations than the `known` ones have led a partition.
fn end_of_known_run(image: &Image, id: PartitionId, known: &[Member]) -> Option<Offset> {
    let first = image
        .partition(id)?
        .segments
        .iter()
        .find(|segment| starts_since(known, segment.leader_member()) > 0)?;
    Some(first.base)
}

/// Returns the highest timestamp in the sealed segments of the link's partitions.
fn latest_sealed_ms(image: &Image, selection: &Selection) -> i64 {
    selection
        .partitions(image)
        .into_iter()
        .filter_map(|(id, ..)| image.partition(id))
        .flat_map(|record| &record.segments)
        .map(|segment| segment.max_timestamp.0)
        .max()
        .unwrap_or(0)
}

// === impl StoredTimes ===

impl StoredTimes {
    /// Takes the present time of `newer`. The passing of time alone is no reason for a checkpoint.
    pub(crate) fn catch_up_with(&mut self, newer: &Self) {
        self.history.seen_ms = newer.history.seen_ms;
    }
}

// === impl Times ===

impl Times {
    /// Resumes from `checkpoint`, and notes a restart of the cluster since then.
    pub(crate) fn new(selection: &Selection, feeds: &Feeds, checkpoint: &Checkpoint) -> Self {
        let image = selection.node.image();
        let env = selection.node.env();
        let time = env.timeline();

        let mut tracked_from = BTreeMap::new();
        let mut untracked = BTreeSet::new();
        for (id, ..) in selection.partitions(&image) {
            let is_known = checkpoint.backlogs.contains_key(&id.topic);
            if is_known && checkpoint.times.is_some() {
                tracked_from.insert(id, checkpoint.first_unsent(id).max(feeds.start(id)));
            } else {
                untracked.insert(id);
            }
        }

        let mut unsealed = BTreeSet::new();
        let mut before_missed_runs = None;
        let (history, remote_losses, missed_runs) = match checkpoint.times.clone() {
            None => (
                ClockHistory::new(&time, latest_sealed_ms(&image, selection)),
                RemoteLosses::default(),
                MissedRuns::default(),
            ),
            Some(mut stored) => {
                let running = running_brokers(&image);
                if !stored.brokers.iter().any(|member| running.contains(member)) {
                    let uptime_ms = ClockReading::now(env).uptime_ms;
                    let has_missed_runs = running
                        .iter()
                        .any(|member| starts_since(&stored.brokers, *member) > 1);
                    stored.history.restart(&time, uptime_ms, has_missed_runs);

                    unsealed.extend(tracked_from.keys());
                    before_missed_runs = has_missed_runs.then_some(stored.brokers);
                }
                (stored.history, stored.remote_losses, stored.missed_runs)
            }
        };

        Self(Mutex::new(TimesState {
            history,
            remote_losses,
            missed_runs,
            tracked_from,
            untracked,
            unsealed,
            before_missed_runs,
        }))
    }

    /// Brings the history up to the present, and returns that present.
    pub(crate) fn observe(&self, selection: &Selection, feeds: &Feeds) -> Timeline {
        let state = &mut *self.0.lock();
        let time = selection.node.env().timeline();

        if !state.unsealed.is_empty() {
            let image = selection.node.image();
            state.unsealed.retain(|id| {
                let Some(end) = start_of_leadership(&image, *id) else {
                    return image.partition(*id).is_some();
                };

                state.history.end_run_before(0, *id, end);
                if let Some(known) = &state.before_missed_runs {
                    let known_end = end_of_known_run(&image, *id, known).unwrap_or(end);
                    state.history.end_run_before(1, *id, known_end.min(end));
                }
                false
            });
        }

        if !state.untracked.is_empty() {
            let image = selection.node.image();
            let mut ends = feeds.ends();
            ends.retain(|id, _| state.untracked.remove(id));
            for (id, end) in &ends {
                state.history.include_older_records(*id, *end);
            }
            state.tracked_from.append(&mut ends);
            state.untracked.retain(|id| image.partition(*id).is_some());
        }

        state.history.advance(&time, || feeds.ends());
        time
    }

    /// Notes the number of the remote's run in a CONNACK with `clock`. Call [`Times::observe`] first,
    /// and [`Times::note_contact`] afterwards.
    pub(crate) fn note_run(&self, run: u64, clock: ClockReading) {
        let state = &mut *self.0.lock();
        let elapsed_ms = state.history.since_contact().map_or(0, |(before, own_ms)| {
            own_ms.max(clock.steady_ms - before.clock.steady_ms)
        });
        state.missed_runs.meet(run, clock, elapsed_ms);
    }

    /// Compares the clocks with a reading that has just arrived from the remote at `address`. The
    /// reading is at most `trip` old, if that is known. Call [`Times::observe`] first.
    pub(crate) fn note_contact(
        &self,
        link: &str,
        address: &str,
        clock: ClockReading,
        trip: Option<Duration>,
    ) {
        let sighting = Sighting {
            address: murmur2(address.as_bytes()).cast_unsigned(),
            clock,
        };
        let state = &mut *self.0.lock();
        let mut is_current = trip.is_some_and(|trip| trip <= PROMPT_TRIP_MAX);
        if let Some(trip) = trip
            && let Some((before, elapsed_ms)) = state.history.since_contact()
        {
            // A loss explains why the reading is behind, and must be counted only once.
            is_current |= state
                .remote_losses
                .compare(before, sighting, elapsed_ms, trip);
        }

        let findings = state.history.meet(sighting, is_current);
        state.remote_losses.doubt(clock, findings.doubt_ms);
        if let Some(paused_ms) = findings.paused_ms {
            tracing::warn!(
                link,
                paused_seconds = paused_ms / 1000,
                "by the remote's clock, this machine was paused"
            );
        }
    }

    /// Returns the time from the arrival of a record at this cluster to the last [`Times::observe`].
    pub(crate) fn age_of(&self, source: &Source, timestamp_ms: i64) -> LocalAge {
        let state = self.0.lock();
        let id = source.partition;
        let is_tracked = !state.untracked.contains(&id)
            && source.offset >= state.tracked_from.get(&id).copied().unwrap_or(Offset::ZERO);

        let place = match source.offset {
            NO_OFFSET => Place::Now,
            offset if is_tracked => Place::At(id, offset),
            _ => Place::Unknown,
        };
        state.history.age_of(place, timestamp_ms)
    }

    /// Adds the time that the remote's clock has lost to the stamp of an inbound message. `remote` is
    /// any reading of the same connection.
    pub(crate) fn corrected(&self, stamp: Stamp, remote: ClockReading) -> Stamp {
        let state = self.0.lock();
        let mut corrected = state.remote_losses.corrected(stamp, remote);

        // A message in the remote's future is dated as if it were stored now.
        let stored_ms = stamp.stored_ms().min(stamp.sent_ms);
        let older_ms = corrected.age_ms - stamp.age_ms;
        let dated_ms = remote
            .started_ms()
            .saturating_add(stored_ms)
            .saturating_sub(older_ms);

        let doubt_ms = state.missed_runs.doubt_ms(stamp, dated_ms);
        let uncertainty_ms = &mut corrected.local_age.uncertainty_ms;
        *uncertainty_ms = uncertainty_ms.saturating_add(doubt_ms);
        corrected
    }

    /// Returns the state for a checkpoint, which has the positions but no times yet.
    pub(crate) fn to_store(&self, image: &Image, checkpoint: &Checkpoint) -> StoredTimes {
        let state = self.0.lock();
        let mut history = state.history.clone();
        history.retain_ends(|id, end| {
            image.partition(id).is_some() && checkpoint.first_unsent(id) < end
        });

        StoredTimes {
            brokers: running_brokers(image),
            history,
            remote_losses: state.remote_losses.clone(),
            missed_runs: state.missed_runs.clone(),
        }
    }
}
