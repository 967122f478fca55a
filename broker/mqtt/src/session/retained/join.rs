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
    phase::{Offsets, Pass},
    stages::WalkEvent,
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
    pub(crate) fn begin(entry: &'a Arc<SessionEntry>) -> Self {
        Self {
            entry,
            wanted: Vec::new(),
            walk_room: entry.state.lock().begin_subscribe(),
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
        state.begin_join(&self.wanted, self.walk_room.is_some());
    }

    /// Waits until the retained index has all committed retained publishes, and then starts sending
    /// retained messages to the subscriptions. After a timeout, the missing messages follow later.
    /// `is_loaded` is true if the node knew all acknowledged retained messages before the
    /// subscriptions were made. Returns whether a subscription may get a retained message.
    pub(crate) async fn join(self, joins: &Arc<RetainedJoins>, is_loaded: bool) -> bool {
        if self.wanted.is_empty() {
            return false;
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
        let has_messages = are_empty.contains(&false);

        let mut state = self.entry.state.lock();
        let cut = (!is_joined).then(|| joins.retained.cut());
        state.end_join(&self.wanted, are_empty, cut);
        drop(state);
        joins.start_late_join(self.entry);
        has_messages
    }
}

impl Drop for Subscribing<'_> {
    fn drop(&mut self) {
        self.entry.state.lock().end_subscribe();
        self.entry.notify.notify_one();
    }
}

// === impl Interrupted ===

impl Interrupted {
    /// Returns the session's log positions if a delivery of retained messages was interrupted, and
    /// otherwise `None`. Call this at a reconnect, before the session follows the log.
    pub(crate) fn of(state: &SessionState) -> Option<Self> {
        let inbox = state.inbox().get()?;
        let is_interrupted = inbox.retained()?.is_interrupted;
        is_interrupted.then(|| Self(inbox.positions().into_iter().collect()))
    }

    /// Restarts the interrupted delivery of retained messages, with the session's current
    /// subscriptions. The session must already follow the log.
    pub(crate) fn restart(self, joins: &Arc<RetainedJoins>, entry: &Arc<SessionEntry>) {
        entry.state.lock().restart_retained(self.0);
        joins.start_late_join(entry);
    }
}

fn has_none(index: &Retained, subscription: &Subscription) -> bool {
    subscription
        .filters()
        .iter()
        .all(|filter| index.has_none(filter))
}

/// Calls `read` on the state of a session's unsent retained messages. Returns `None` if the
/// session is gone or has no such messages.
fn with_pending<T>(
    entry: &SessionEntry,
    read: impl FnOnce(&PendingRetained) -> Option<T>,
) -> Option<T> {
    let state = entry.state.lock();
    if state.is_gone() {
        return None;
    }

    read(state.inbox().get()?.retained()?)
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
            entry.state.lock().advance_walk(WalkEvent::PassEnded);
        }
        self.start_late_join(entry);
    }

    /// Starts the background task that waits for the retained index to catch up, if a subscription
    /// of the session still waits for that and the session has no such task.
    pub(crate) fn start_late_join(self: &Arc<Self>, entry: &Arc<SessionEntry>) {
        let next_number = || self.sessions.next_number();
        let task = entry.state.lock().start_late_task(next_number);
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
        let asked: Vec<Arc<Subscription>> = with_pending(entry, |pending| {
            pending.late_task.filter(|own| *own == task)?;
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
        entry.state.lock().begin_late_join(task)?;
        let is_joined = self.starts.join_retained(&filters).await;
        let joined: &[_] = if is_joined { &asked } else { &[] };
        let is_done = entry.state.lock().end_late_join(task, joined);
        entry.notify.notify_one();
        is_done
    }
}
