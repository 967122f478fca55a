//! Begins a retained phase. A phase walks the index only once the index has all retained publishes
//! that do not arrive live (I-MQTT-8). The wait for that is the phase's *join*.
//!
//! A SUBSCRIBE joins before the SUBACK. If the join times out, the subscription at once gets the
//! messages that the node knows, and the rest late: one task per session repeats the join until it
//! succeeds. The same task joins for the phases that an earlier connection has left, so that
//! CONNACK waits for no join.

use std::{collections::HashSet, sync::Arc, time::Duration};

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_retained::Retained;

use super::{
    PendingRetained,
    phase::{JoinTimeout, Offsets, Pass, Phase, ResumePoint, Stage, StoredPhase},
    stored::settle_retained,
};
use crate::{
    limits::RETRY_PAUSE,
    session::{
        broadcast::Broadcasts,
        pace::pace,
        state::{SessionEntry, SessionState, subscription::Subscription},
        store::{Sessions, writer::SessionWriter},
    },
    starts::StartFinder,
};

/// The longest pause between two background attempts to bring the retained index up to date for a
/// subscription. The pause doubles up to this value, because a whole fleet may wait for one
/// partition.
const PAUSE_MAX: Duration = Duration::from_secs(8);
/// The maximum number of subscriptions that are checked, when a connection ends, for whether any
/// retained message is left to send.
const PHASES_EXAMINED_MAX: usize = 64;

/// Prepares the delivery of retained messages during one SUBSCRIBE, whose caller holds the
/// `control` lock. If the SUBSCRIBE fails or is cancelled, the next connection restarts that
/// delivery.
pub(crate) struct Subscribing<'a> {
    entry: &'a Arc<SessionEntry>,
    /// The subscriptions that get retained messages, each with a flag that is true for a new
    /// subscription.
    wanted: Vec<(Arc<Subscription>, bool)>,
    /// The remaining budget, in bytes of filters, for storing the retained-message cursors of QoS 2
    /// subscriptions. `None` if the session does not store its progress through retained messages.
    walk_room: Option<usize>,
}

/// The log positions, at a reconnect, of a session whose delivery of retained messages was
/// interrupted and must restart.
pub(crate) struct Interrupted(Offsets);

/// Waits until the retained index has all committed retained publishes before a subscription gets
/// its retained messages. The wait happens during SUBSCRIBE, or in the background after a timeout
/// or reconnect.
pub(crate) struct RetainedJoins {
    pub(crate) core: Arc<Core>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) broadcasts: Arc<Broadcasts>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) starts: Arc<StartFinder>,
}

// === impl Subscribing ===

impl<'a> Subscribing<'a> {
    /// Begins a SUBSCRIBE. Call this before the first subscription is added.
    ///
    /// The follower reads nothing until the SUBSCRIBE ends. A read could match a subscription that
    /// the dispatchers do not know yet, so that no offset would separate the live messages from the
    /// retained ones. A read could also queue live messages ahead of the retained ones.
    pub(crate) fn begin(entry: &'a Arc<SessionEntry>, may_store: bool) -> Self {
        let mut state = entry.state.lock();
        let is_stored = may_store && state.is_persistent();
        settle_retained(state.inbox_mut());
        let pending = state.inbox_mut().begin_retained();
        pending.is_subscribing = true;
        Self {
            entry,
            wanted: Vec::new(),
            walk_room: is_stored.then(|| pending.room_for_walks()),
        }
    }

    /// Reserves room in the session's record for the retained-message cursor of a QoS 2
    /// subscription to `filter`, if such cursors are stored. Returns `false` if no room is left.
    pub(crate) fn reserve_walk(&mut self, filter: &str) -> bool {
        let Some(room) = &mut self.walk_room else {
            return true;
        };
        let left = room.checked_sub(filter.len());
        *room = left.unwrap_or(*room);
        left.is_some()
    }

    /// Notes that a subscription of this SUBSCRIBE is to be sent the matching retained messages.
    /// `is_new` is false if the session already had the filter.
    pub(crate) fn want(&mut self, subscription: Arc<Subscription>, is_new: bool) {
        self.wanted.push((subscription, is_new));
    }

    /// Creates the state for sending retained messages to each subscription of this SUBSCRIBE,
    /// before the subscriptions are added to the trie. The session leaves live delivery, so that no
    /// later record is matched without those subscriptions.
    pub(crate) fn create_phases(&mut self) {
        // The last subscription to a filter replaces the earlier ones.
        let mut seen = HashSet::new();
        self.wanted.reverse();
        self.wanted.retain(|(one, _)| seen.insert(one.full.clone()));
        self.wanted.reverse();
        if self.wanted.is_empty() {
            return;
        }
        let mut state = self.entry.state.lock();
        let inbox = state.inbox_mut();
        inbox.follower_mut().fall_behind_everywhere();
        let pending = inbox.begin_retained();
        pending.drop_unneeded_notes();
        pending.is_joining = true;
        for (subscription, is_new) in &self.wanted {
            // A new subscription's own starts say where the live messages begin.
            let stored = self.walk_room.map_or(StoredPhase::Nothing, |_| {
                pending.stored_from_start(subscription, is_new.then(Arc::default))
            });
            let phase = Phase::new(subscription.clone(), *is_new, stored);
            pending.insert(phase, Stage::Joining);
        }
    }

    /// Waits until the retained index has all committed retained publishes, and then starts sending
    /// retained messages to the subscriptions. After a timeout, the missing messages follow later.
    /// `is_loaded` is true if the node knew all acknowledged retained messages before the
    /// subscriptions were made.
    pub(crate) async fn join(self, joins: &Arc<RetainedJoins>, is_loaded: bool) {
        if self.wanted.is_empty() {
            return;
        }
        let filters: Vec<&str> = self.wanted.iter().map(|(one, _)| &*one.filter).collect();
        let is_joined = joins.starts.join_retained(&filters).await && is_loaded;
        let mut are_empty = Vec::with_capacity(self.wanted.len());
        for (subscription, _) in &self.wanted {
            pace(are_empty.len()).await;
            // A filter with wildcards may take a whole step through the index.
            if !are_empty.is_empty() && subscription.filter.contains(['+', '#']) {
                tokio::task::yield_now().await;
            }
            joins.broadcasts.send_latest(self.entry, subscription);
            are_empty.push(is_joined && has_none(&joins.retained, subscription));
        }
        let mut state = self.entry.state.lock();
        let timeouts = (!is_joined).then(|| {
            let cut = joins.retained.cut();
            [None, Some(state.inbox().live_starts())].map(|live_starts| {
                let cut = cut.clone();
                Arc::new(JoinTimeout { cut, live_starts })
            })
        });
        let pending = state.inbox_mut().begin_retained();
        for ((subscription, is_new), is_empty) in self.wanted.iter().zip(are_empty) {
            let phase = pending.take_at(subscription, Stage::Joining);
            let Some(mut phase) = phase.filter(|_| !is_empty) else {
                continue;
            };
            let Some([of_new, of_repeated]) = &timeouts else {
                pending.start_pass(phase);
                continue;
            };
            let timeout = if *is_new { of_new } else { of_repeated }.clone();
            if phase.walk_id().is_some() {
                // One cursor cannot describe two passes, so a stored walk gets every message late.
                phase.pass = Pass::Missed(timeout);
                pending.insert(phase, Stage::JoiningLate);
            } else {
                phase.pass = Pass::Known(timeout);
                pending.start_pass(phase);
            }
        }
        pending.is_joining = false;
        drop(state);
        joins.start_late_join(self.entry);
    }
}

impl Drop for Subscribing<'_> {
    fn drop(&mut self) {
        if let Some(pending) = self.entry.state.lock().inbox_mut().retained_mut() {
            pending.is_subscribing = false;
            if std::mem::take(&mut pending.is_joining) {
                pending.interrupt(|phase| phase.stage == Stage::Joining);
            }
        }
        self.entry.notify.notify_one();
    }
}

// === impl Interrupted ===

impl Interrupted {
    /// Returns the session's log positions if a delivery of retained messages was interrupted, and
    /// otherwise `None`. Call this at a reconnect, before the session follows the log.
    pub(crate) fn take(state: &mut SessionState) -> Option<Self> {
        let inbox = state.inbox_mut().used()?;
        let is_interrupted = inbox.retained()?.is_interrupted;
        is_interrupted.then(|| Self(inbox.positions().into_iter().collect()))
    }

    /// Restarts the interrupted delivery of retained messages, with the session's current
    /// subscriptions. The session must already follow the log.
    pub(crate) fn restart(self, joins: &Arc<RetainedJoins>, entry: &Arc<SessionEntry>) {
        let mut guard = entry.state.lock();
        let (inbox, subscriptions) = guard.inbox_and_subscriptions();
        let point = Arc::new(ResumePoint {
            positions: self.0,
            live_starts: inbox.live_starts(),
        });
        let pending = inbox.begin_retained();
        pending.is_interrupted = false;
        pending.sending = None;
        // A join in flight may have begun before this point.
        pending.is_joining_late = false;
        for filter in pending.filters_where(|phase| phase.stage == Stage::Interrupted) {
            let Some((former, present)) = pending.take(&filter).zip(subscriptions.get(&filter))
            else {
                continue;
            };
            if !present.is_plain() || !present.is_granted() {
                pending.insert(former, Stage::Queued);
                continue;
            }
            let stored = match former.stored {
                // A later SUBSCRIBE may have raised the QoS without asking for retained messages.
                StoredPhase::Filter => pending.stored_from_start(present, None),
                stored => stored,
            };
            let mut phase = Phase::new(present.clone(), false, stored);
            phase.pass = Pass::Resumed(point.clone());
            pending.insert(phase, Stage::JoiningLate);
        }
        drop(guard);
        joins.start_late_join(entry);
    }
}

// === impl PendingRetained ===

impl PendingRetained {
    /// Removes and returns the progress of sending retained messages to `subscription`, unless the
    /// progress has left `stage` or a later SUBSCRIBE has replaced the subscription.
    fn take_at(&mut self, subscription: &Arc<Subscription>, stage: Stage) -> Option<Phase> {
        let phase = self.phases.get(&subscription.full);
        phase.filter(|phase| phase.stage == stage && phase.is_for(subscription))?;
        self.take(&subscription.full)
    }
}

fn has_none(index: &Retained, subscription: &Subscription) -> bool {
    let mut filters = subscription.filters().iter();
    filters.all(|filter| index.has_none(filter))
}

/// Calls `change` on the state of a session's unsent retained messages. Returns `None` if the
/// session is gone or has no such messages.
fn with_pending<T>(
    entry: &SessionEntry,
    change: impl FnOnce(&mut PendingRetained) -> Option<T>,
) -> Option<T> {
    let mut state = entry.state.lock();
    let is_gone = state.is_gone();
    let pending = state.inbox_mut().used()?.retained_mut();
    change(pending.filter(|_| !is_gone)?)
}

// === impl RetainedJoins ===

impl RetainedJoins {
    /// Ends the retained delivery of an offline session's subscriptions that match no retained
    /// message, which would otherwise keep the session in memory. The caller holds the `control`
    /// lock.
    pub(crate) fn drop_empty(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        for _ in 0..PHASES_EXAMINED_MAX {
            let first = with_pending(entry, |all| {
                // A late pass also delivers the topics that were cleared, which the index no longer has.
                let first = all
                    .first()
                    .filter(|one| !matches!(one.pass, Pass::Missed(_)));
                Some(first?.subscription.clone())
            });
            if !first.is_some_and(|first| has_none(&self.retained, &first)) {
                break;
            }
            if let Some(pending) = entry.state.lock().inbox_mut().retained_mut() {
                pending.end_pass();
            }
        }
        self.start_late_join(entry);
    }

    /// Starts the background task that waits for the retained index to catch up, if a subscription
    /// of the session still waits for that and the session has no such task.
    pub(crate) fn start_late_join(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let task = with_pending(entry, |pending| {
            let is_needed = pending.late_task.is_none() && !pending.late.is_empty();
            is_needed.then(|| *pending.late_task.insert(self.sessions.next_number()))
        });
        if let Some(task) = task {
            let joining = Box::pin(self.clone().keep_joining(entry.clone(), task));
            let joining = self.core.stop.clone().run_until_cancelled_owned(joining);
            self.core.spawn("mqtt retained", async {
                joining.await;
            });
        }
    }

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
        // The late phases have kept an offline session from being parked.
        let _control = entry.control.lock().await;
        let epoch = {
            let state = entry.state.lock();
            if !state.is_kept_offline() || !state.is_persistent() {
                return;
            }
            state.epoch()
        };
        self.drop_empty(&entry);
        if let Err(error) = self.writer.store_offline(&entry, epoch).await {
            tracing::debug!(%error, "failed to park an offline session");
        }
    }

    /// Makes one background attempt to bring the retained index up to date, and on success starts
    /// retained delivery to the waiting subscriptions. Returns whether no subscription waits any
    /// more, or `None` if the session no longer needs `task`.
    async fn join_late(&self, entry: &SessionEntry, task: u64) -> Option<bool> {
        let is_own = |pending: &PendingRetained| (pending.late_task == Some(task)).then_some(());
        let asked: Vec<Arc<Subscription>> = with_pending(entry, |pending| {
            is_own(pending)?;
            let phases = pending.late.iter().map(|filter| &pending.phases[filter]);
            Some(phases.map(|phase| phase.subscription.clone()).collect())
        })?;
        let filters: Vec<&str> = asked.iter().map(|one| &*one.filter).collect();
        // Live messages are not noted while a partition is down, but only after this first join.
        // The second join brings the entries of all earlier live messages, so no retained message
        // follows its replacement.
        if !(self.retained.catch_up_again(&filters).await
            && self.starts.join_retained(&filters).await)
        {
            return Some(false);
        }
        with_pending(entry, |pending| {
            is_own(pending)?;
            pending.drop_unneeded_notes();
            pending.is_joining_late = true;
            Some(())
        })?;
        let is_joined = self.starts.join_retained(&filters).await;
        let is_done = with_pending(entry, |pending| {
            is_own(pending)?;
            let was_noting = std::mem::take(&mut pending.is_joining_late);
            for subscription in asked.iter().filter(|_| is_joined && was_noting) {
                if let Some(phase) = pending.take_at(subscription, Stage::JoiningLate) {
                    pending.start_pass(phase);
                }
            }
            Some(
                pending
                    .late_task
                    .take_if(|_| pending.late.is_empty())
                    .is_some(),
            )
        });
        entry.notify.notify_one();
        is_done
    }
}
