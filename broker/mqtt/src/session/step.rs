//! What [`Session::next`] does until it has something for the connection.

use std::{sync::atomic::Ordering, time::Duration};

use mainstem_record::{Offset, PartitionId};

use super::{RetainedJob, Session, SessionEntry, State, handle::Readers};
use crate::{
    Delivery, SessionEvent, delivery::ReplayReader, drops::Dropped, limits::RETRY_PAUSE,
    share::renew_credit,
};

/// One thing to do.
enum Step {
    /// Tell the connection.
    Event(SessionEvent),
    /// A feed is behind: read the log for it.
    CatchUp(PartitionId, Offset),
    /// Read ahead of a feed, to count the backlog.
    Count(PartitionId, Offset),
    /// So many messages were beyond the limits on the backlog.
    Skipped(u64),
    /// A replay is behind: start a task that reads the log for it.
    Replay(Box<ReplayReader>),
    /// Queue retained messages.
    Retained(Box<RetainedJob>),
    /// All retained messages are sent, which the next checkpoint is to say.
    RetainedSent,
    /// All that waited has expired or is denied: there is room for more.
    Again,
    /// Wait; for a pause at most if a feed waits at a change of the routes.
    Wait { is_held: bool },
}

/// Tells the inbox when the connection stops waiting, also if its call is cancelled.
struct Waiting<'a>(&'a SessionEntry);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        if let Some(inbox) = self.0.state.lock().inbox.used() {
            inbox.set_waiting(false);
        }
    }
}

// === impl Session ===

impl Session {
    /// As [`Session::next`], but no message follows the one that exceeds `bytes_max`. What a quota
    /// holds back thus waits here, where changes of the ACLs still apply to it.
    ///
    /// Reading the log is boxed: most connections wait most of the time, and what is seldom done
    /// would make the task of each of them larger for good.
    pub async fn next_within(&self, window: usize, bytes_max: usize) -> SessionEvent {
        {
            let mut state = self.entry.state.lock();
            // After a takeover, what was handed out is the next connection's.
            if state.epoch == self.epoch
                && let Some(inbox) = state.inbox.used()
            {
                inbox.forget_handed();
            }
        }
        loop {
            let may_read = self.pause_left().is_none();
            match self.step(window, bytes_max, may_read) {
                Step::Event(event) => return event,
                Step::CatchUp(partition, from) => {
                    Box::pin(self.catch_up(partition, from)).await;
                }
                Step::Count(partition, from) => {
                    Box::pin(async {
                        let mut counting = self.readers().counting.lock().await;
                        let filters = counting.get_or_insert_default();
                        filters
                            .count(&self.hub, &self.entry, (partition, from))
                            .await;
                    })
                    .await;
                    tokio::task::yield_now().await;
                }
                Step::Skipped(count) => {
                    let metrics = &self.hub.metrics;
                    metrics.record_drop(Dropped::Backlog, self.client_id(), count, &"oldest");
                    self.hub.sessions.mark_dirty(&self.entry);
                }
                Step::Replay(reader) => {
                    let reading = reader.run(self.hub.clone(), self.entry.clone(), self.epoch);
                    self.hub.core.spawn("mqtt replay", reading);
                }
                Step::Retained(job) => {
                    Box::pin(self.deliver_retained(*job)).await;
                    tokio::task::yield_now().await;
                }
                Step::RetainedSent => self.hub.sessions.mark_dirty(&self.entry),
                Step::Again => {}
                Step::Wait { is_held } => {
                    let _waiting = Waiting(&self.entry);
                    match may_read && !is_held {
                        true => self.entry.notify.notified().await,
                        false => Box::pin(self.wait_during_pause(may_read)).await,
                    }
                }
            }
        }
    }

    fn readers(&self) -> &Readers {
        self.readers.get_or_init(Box::default)
    }

    /// One read for a feed that is behind. If it fails, what is queued is sent during a pause.
    async fn catch_up(&self, partition: PartitionId, from: Offset) {
        let mut filters = self.readers().catching_up.lock().await;
        let reading = filters.catch_up(&self.hub, &self.entry, (partition, from));
        if !reading.await {
            let at = self.hub.core.env.now() + RETRY_PAUSE;
            let at_ms = u64::try_from(at.as_millis()).unwrap_or(u64::MAX);
            self.retry_at_ms.store(at_ms, Ordering::Relaxed);
        }
    }

    /// What is left of that pause.
    fn pause_left(&self) -> Option<Duration> {
        let at_ms = Some(self.retry_at_ms.load(Ordering::Relaxed)).filter(|at| *at > 0)?;
        let left = Duration::from_millis(at_ms).saturating_sub(self.hub.core.env.now());
        if left.is_zero() {
            self.retry_at_ms.store(0, Ordering::Relaxed);
            return None;
        }
        Some(left)
    }

    /// Waits for the rest of that pause; if the session `may_read`, for a whole one.
    async fn wait_during_pause(&self, may_read: bool) {
        let Some(limit) = self.pause_left().or(may_read.then_some(RETRY_PAUSE)) else {
            return;
        };
        let notified = self.entry.notify.notified();
        // Either way the session looks again.
        let _ = self.hub.core.env.timeout(limit, notified).await;
    }

    fn step(&self, window: usize, bytes_max: usize, may_read: bool) -> Step {
        let now_ms = self.hub.core.env.wall_ms();
        let mut state = self.entry.state.lock();
        if state.epoch != self.epoch || !state.online {
            return Step::Event(SessionEvent::TakenOver);
        }
        if self.hub.is_closing() {
            return Step::Event(SessionEvent::Shutdown);
        }
        if state.inbox.used().is_none() {
            return Step::Wait { is_held: false };
        }
        let window = state.inbox.ask(window);
        if let Some(step) = self.preliminary_step(&mut state, now_ms) {
            return step;
        }
        if !state.is_persistent() && state.inbox.is_too_slow() {
            self.hub.metrics.drops.slow_consumers.inc();
            return Step::Event(SessionEvent::SlowConsumer);
        }
        state.inbox.settle_retained();
        if state.inbox.settle_owed() {
            return Step::RetainedSent;
        }
        let retained = &self.hub.retained;
        let is_held = state.inbox.hold_feeds(|id| retained.is_last_value(id));
        if state.inbox.room() > 0 {
            renew_credit(&mut state.inbox, window);
            if let Some(job) = state.inbox.first_retained().filter(|job| job.is_ready()) {
                return Step::Retained(Box::new(job.clone()));
            }
        }
        if may_read && state.inbox.room() > 0 && !state.inbox.has_first_batch() {
            // Before the queue is handed out: else one that never runs empty would never catch up.
            if !is_held
                && let Some((partition, from)) = state.inbox.next_behind(|| self.hub.core.image())
            {
                return Step::CatchUp(partition, from);
            }
            if let Some(job) = state
                .inbox
                .retained_jobs
                .front()
                .filter(|job| job.is_ready())
            {
                return Step::Retained(Box::new(job.clone()));
            }
        }
        if !state.inbox.has_deliverable(window) {
            state.inbox.pause_backlog(false);
            state.inbox.set_waiting(true);
            let is_held = state.inbox.is_held(None);
            return Step::Wait { is_held };
        }
        let (mut deliveries, expired) = state.inbox.take(window, bytes_max, now_ms);
        let taken = deliveries.len();
        let has_replays = state.inbox.replay_filters().len() > 0;
        let returned = self.hub.withhold(&mut state, &mut deliveries);
        drop(state);
        for (group, partition, offset) in returned {
            group.give_back(partition, offset);
        }
        // Nothing else reports the progress of a replay at QoS 0.
        if deliveries.len() < taken || has_replays {
            self.hub.sessions.mark_dirty(&self.entry);
        }
        if expired > 0 {
            let metrics = &self.hub.metrics;
            metrics.record_drop(Dropped::Expired, self.client_id(), expired, &"queued");
        }
        if deliveries.is_empty() {
            return Step::Again;
        }
        self.count_sent(&deliveries);
        Step::Event(SessionEvent::Deliveries(deliveries))
    }

    fn count_sent(&self, deliveries: &[Delivery]) {
        let topic_of = |delivery: &Delivery| delivery.token.partition.topic;
        for run in deliveries.chunk_by(|one, next| topic_of(one) == topic_of(next)) {
            let (count, mut bytes) = (run.len() as u64, 0);
            for delivery in run {
                self.hub.metrics.sent[delivery.qos as usize].inc();
                bytes += delivery.message.payload.len() as u64;
            }
            self.hub.core.traffic.sent(topic_of(&run[0]), count, bytes);
            self.tally.sent(count, bytes);
        }
    }

    /// What has to happen before anything is handed out: replays get their readers, and the backlog
    /// is brought within its limits.
    fn preliminary_step(&self, state: &mut State, now_ms: i64) -> Option<Step> {
        let inbox = &mut state.inbox;
        if let Some(reader) = inbox.start_replay_reader(|| self.hub.delivery.replays.slot()) {
            return Some(Step::Replay(reader));
        }
        match inbox.trim_backlog(state.subscriptions_version, now_ms) {
            0 => inbox
                .next_to_count()
                .map(|(id, from)| Step::Count(id, from)),
            skipped => Some(Step::Skipped(skipped)),
        }
    }
}
