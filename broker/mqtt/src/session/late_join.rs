//! A subscription whose join has timed out gets the retained messages that its node knows at once, and the
//! others late (I-MQTT-8). One task for each session repeats the join until it succeeds, and then queues a
//! second job for what has reached the index meanwhile and does not come live. The same task
//! starts the jobs anew that a session had at its former owner.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_mapping::QoS;
use mainstem_record::{Offset, PartitionId};

use super::{RetainedJob, SessionEntry, State, Subscription};
use crate::{
    hub::Hub,
    limits::RETRY_PAUSE,
    retained::{Cut, RetainedEntry},
};

/// The pause between two joins doubles up to this: a whole fleet may wait for one partition.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// What the node knew when a join timed out.
#[derive(Debug)]
pub(super) struct Unjoined {
    pub(super) cut: Cut,
    /// Of a repeated subscription, whose starts are those of the first: where its live messages begin.
    live_starts: Option<BTreeMap<PartitionId, Offset>>,
}

/// The second jobs of a session.
#[derive(Debug)]
pub(super) struct LateJobs {
    /// The number of their task. A clean start can leave an older one.
    task: u64,
    /// By the full filter.
    pub(super) jobs: BTreeMap<Arc<str>, RetainedJob>,
}

/// The subscriptions of a session whose retained messages were cut short, as it gets a connection.
pub(super) struct Interrupted {
    filters: BTreeSet<Arc<str>>,
    cursors: HashMap<PartitionId, Offset>,
}

/// From where the feeds of such a session bring every message.
#[derive(Debug)]
pub(super) struct Resumed {
    /// For QoS 1 and 2.
    cursors: HashMap<PartitionId, Offset>,
    /// For QoS 0.
    live_starts: BTreeMap<PartitionId, Offset>,
}

/// Splits each of `jobs`, whose join has timed out, into a first and a late one. One with a stored walk
/// is only late.
pub(super) fn defer(
    hub: &Arc<Hub>,
    entry: &Arc<SessionEntry>,
    state: &mut State,
    jobs: &mut Vec<RetainedJob>,
) {
    let cut = hub.retained.cut();
    let of_new = Arc::new(Unjoined {
        cut: cut.clone(),
        live_starts: None,
    });
    let live_starts = Some(state.inbox.live_starts());
    let of_repeated = Arc::new(Unjoined { cut, live_starts });
    let late = late_jobs(hub, entry, state);
    for job in jobs.iter_mut() {
        let unjoined = if job.is_new { &of_new } else { &of_repeated };
        job.unjoined = Some(unjoined.clone());
        late.jobs.insert(job.subscription.full.clone(), job.late());
    }
    jobs.retain(|job| !job.is_stored());
}

/// The late jobs of a session. The first call starts their task.
fn late_jobs<'a>(
    hub: &Arc<Hub>,
    entry: &Arc<SessionEntry>,
    state: &'a mut State,
) -> &'a mut LateJobs {
    state.inbox.late_jobs.get_or_insert_with(|| {
        let task = hub.next_number();
        let joining = Box::pin(hub.clone().keep_joining(entry.clone(), task));
        let joining = hub.core.stop.clone().run_until_cancelled_owned(joining);
        hub.core.spawn("mqtt retained", async {
            joining.await;
        });
        let jobs = BTreeMap::new();
        Box::new(LateJobs { task, jobs })
    })
}

/// The late jobs, as long as the session exists and they belong to `task`.
fn jobs_of(state: &mut State, task: u64) -> Option<&mut BTreeMap<Arc<str>, RetainedJob>> {
    let is_gone = state.gone;
    let late = state.inbox.late_jobs.as_mut()?;
    (late.task == task && !is_gone).then_some(&mut late.jobs)
}

// === impl Interrupted ===

impl Interrupted {
    /// Call it before the session follows the log.
    pub(super) fn take(state: &mut State) -> Option<Self> {
        let inbox = state.inbox.used()?;
        Some(Self {
            filters: inbox.take_interrupted()?,
            cursors: inbox.positions().into_iter().collect(),
        })
    }

    /// Gives each subscription a late job for its retained messages, so that CONNACK waits for no join.
    pub(super) fn restart(self, hub: &Arc<Hub>, entry: &Arc<SessionEntry>) {
        let Self { filters, cursors } = self;
        let state = &mut *entry.state.lock();
        let live_starts = state.inbox.live_starts();
        let resumed = Arc::new(Resumed {
            cursors,
            live_starts,
        });
        state
            .inbox
            .retain_jobs(|job| !filters.contains(&job.subscription.full));
        for filter in filters {
            let subscription = state.subscriptions.get(&filter).cloned();
            if let Some(subscription) = subscription.filter(|it| it.is_plain() && it.is_granted()) {
                let mut job = RetainedJob::new(subscription, false);
                job.resumed = Some(resumed.clone());
                state.inbox.resume_walk(&mut job);
                late_jobs(hub, entry, state).jobs.insert(filter, job);
            }
        }
    }
}

// === impl Resumed ===

impl Resumed {
    /// Whether a feed brings the record of a retained message, which the subscription gets at `qos`.
    pub(super) fn is_live(
        &self,
        subscription: &Subscription,
        entry: &RetainedEntry,
        qos: QoS,
    ) -> bool {
        let is_reached = |start: &Offset| entry.offset >= *start;
        subscription.covers(entry.partition, entry.offset)
            && match qos {
                QoS::AtMostOnce => self
                    .live_starts
                    .get(&entry.partition)
                    .is_some_and(is_reached),
                _ => self.cursors.get(&entry.partition).is_none_or(is_reached),
            }
    }
}

// === impl Unjoined ===

impl Unjoined {
    /// Whether the record of a retained message is one of the subscription's live messages.
    pub(super) fn is_live(&self, subscription: &Subscription, entry: &RetainedEntry) -> bool {
        let has_started = |starts: &BTreeMap<PartitionId, Offset>| {
            let start = starts.get(&entry.partition);
            start.is_some_and(|start| entry.offset >= *start)
        };
        subscription.covers(entry.partition, entry.offset)
            && self.live_starts.as_ref().is_none_or(has_started)
    }
}

// === impl Hub ===

impl Hub {
    async fn keep_joining(self: Arc<Self>, entry: Arc<SessionEntry>, task: u64) {
        let mut pause = RETRY_PAUSE;
        loop {
            self.core.env.sleep(pause).await;
            pause = (pause * 2).min(PAUSE_MAX);
            match self.join_late(&entry, task).await {
                Some(true) => break,
                Some(false) => {}
                None => return,
            }
        }
        // The late jobs have kept an offline session from being parked.
        let _control = entry.control.lock().await;
        let epoch = {
            let state = entry.state.lock();
            if state.online || state.gone || !state.is_persistent() {
                return;
            }
            state.epoch
        };
        self.drop_empty_retained_jobs(&entry);
        if let Err(error) = self.store_offline(&entry, epoch).await {
            tracing::debug!(%error, "failed to park an offline session");
        }
    }

    /// One attempt. Returns whether no late job is left; `None` if the session has ended.
    async fn join_late(&self, entry: &SessionEntry, task: u64) -> Option<bool> {
        let asked: Vec<Arc<Subscription>> = {
            let mut state = entry.state.lock();
            let jobs = jobs_of(&mut state, task)?.values();
            jobs.map(|job| job.subscription.clone()).collect()
        };
        let filters: Vec<&str> = asked.iter().map(|it| &*it.filter).collect();
        // Live messages are not noted for as long as a partition is down, but only from here on. The second
        // join brings the entries of all earlier ones, so no retained message follows what has replaced it.
        if !(self.retained.catch_up_again(&filters).await && self.join_retained(&filters).await) {
            return Some(false);
        }
        {
            let mut state = entry.state.lock();
            jobs_of(&mut state, task)?;
            state.inbox.expect_late();
        }
        let is_joined = self.join_retained(&filters).await;
        let mut state = entry.state.lock();
        jobs_of(&mut state, task)?;
        let is_joined = state.inbox.end_late() && is_joined;
        let jobs = jobs_of(&mut state, task)?;
        let mut due = Vec::new();
        for subscription in asked.iter().filter(|_| is_joined) {
            let job = jobs.get(&subscription.full);
            // Else a later SUBSCRIBE has replaced it.
            if job.is_some_and(|job| Arc::ptr_eq(&job.subscription, subscription)) {
                due.extend(jobs.remove(&subscription.full));
            }
        }
        let is_done = jobs.is_empty();
        state.inbox.late_jobs.take_if(|_| is_done);
        state.inbox.retained_jobs.extend(due);
        drop(state);
        entry.notify.notify_one();
        Some(is_done)
    }
}
