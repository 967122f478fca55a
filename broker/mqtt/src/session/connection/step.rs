//! The loop behind [`Session::next`]. Each step is chosen under the session's lock and carried out
//! without the lock, until there is an event for the connection.

use std::{future::poll_fn, ops::ControlFlow, time::Duration};

use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::drops::Dropped;
use parking_lot::MutexGuard;

use super::{catch_up::CatchUp, events::SessionEvent, handle::Session};
use crate::session::{
    inbox::{
        ReadJob,
        delivery::{Delivery, Origin},
    },
    retained::{phase::Phase, walk::Walker},
    state::{SessionEntry, SessionState, machine::Chore},
};

/// The number of steps after which a connection's delivery loop yields to other tasks.
const STEPS_PER_TURN: u32 = 256;

/// The next action of the loop that produces a connection's deliveries and events.
enum Step {
    /// The delivery loop returns this event, such as messages to send, to the MQTT connection.
    Event(SessionEvent),
    Chore(Chore),
    /// Free the start offsets of new subscriptions, because delivery has passed those offsets.
    DropStarts,
    /// Repeat the delivery step, because all messages that were taken from the queue have expired,
    /// or are stale or denied, or because the window has been lifted.
    Again,
    /// Wait until the session is woken, or has got the memory for a large message.
    AwaitLane,
}

/// A guard that marks the connection as no longer waiting for messages when dropped, even if the
/// wait is cancelled.
struct WaitingGuard<'a>(&'a SessionEntry);

impl Drop for WaitingGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().end_wait();
    }
}

// === impl Session ===

impl Session {
    /// Like [`Session::next`], but the batch ends with the message that exceeds `bytes_max`.
    /// Messages that a quota holds back thus wait in the session, where changes of the ACLs still
    /// apply.
    ///
    /// Rare steps are boxed. Most connections wait most of the time, and those steps would
    /// permanently enlarge every connection's task.
    pub async fn next_within(&self, window: usize, bytes_max: usize) -> SessionEvent {
        self.entry.state.lock().discard_unsent(self.epoch);
        loop {
            for _ in 0..STEPS_PER_TURN {
                self.connections.core.env.clocks_compared().await;
                match self.step(window, bytes_max) {
                    Step::Event(event) => return event,
                    Step::Chore(Chore::Read(job)) => self.start_read(job),
                    Step::Chore(Chore::Skipped(count)) => self.count_skipped(count),
                    Step::Chore(Chore::Retained(phase)) => {
                        Box::pin(self.queue_retained(&phase)).await;
                        tokio::task::yield_now().await;
                    }
                    Step::Chore(Chore::RetainedSent) => {
                        self.connections.sessions.mark_dirty(&self.entry)
                    }
                    Step::DropStarts => self
                        .connections
                        .subscriptions
                        .drop_passed_starts(&self.entry),
                    Step::Again => {}
                    Step::AwaitLane => Box::pin(self.await_lane()).await,
                    Step::Chore(Chore::Wait(until)) => {
                        let _waiting = WaitingGuard(&self.entry);
                        match until {
                            None => self.entry.notify.notified().await,
                            Some(until) => Box::pin(self.wait_until(until)).await,
                        }
                    }
                }
            }
            tokio::task::yield_now().await;
        }
    }

    fn start_read(&self, job: ReadJob) {
        // A replay may pass much history without a message, and nothing else would store that
        // progress.
        if job.stream.is_some() {
            self.connections.sessions.mark_dirty(&self.entry);
        }
        let catch_up = CatchUp {
            deliverer: &self.connections.delivery,
            entry: &self.entry,
            epoch: self.epoch,
        };
        catch_up.start(job);
    }

    /// Counts the oldest messages that the limits on the backlog have dropped.
    fn count_skipped(&self, count: u64) {
        let drops = &self.connections.metrics.drops;
        drops.record(Dropped::Backlog, self.client_id(), count, &"oldest");
        self.connections.sessions.mark_dirty(&self.entry);
    }

    async fn queue_retained(&self, phase: &Phase) {
        let walker = Walker {
            core: &self.connections.core,
            index: &self.connections.retained,
            rules: self.connections.rules.as_deref(),
            entry: &self.entry,
            epoch: self.epoch,
        };
        walker.advance(phase).await;
        self.connections.joins.start_late_join(&self.entry);
    }

    async fn wait_until(&self, until: Duration) {
        let env = &self.connections.core.env;
        let limit = until.saturating_sub(env.now());
        // After a wake-up or a timeout, the session checks again.
        let _ = env.timeout(limit, self.entry.notify.notified()).await;
    }

    /// Waits in a lane of the node's budget. No timer is needed, because each round of relief wakes
    /// the session.
    async fn await_lane(&self) {
        let _waiting = WaitingGuard(&self.entry);
        let granted = poll_fn(|task| self.entry.state.lock().poll_lane(self.epoch, task));
        tokio::select! {
            biased;
            () = granted => {}
            () = self.entry.notify.notified() => {}
        }
    }

    /// Grants the window, fills the inbox, and takes the messages that may be sent. A stage that
    /// finds other work returns that work instead.
    fn step(&self, window: usize, bytes_max: usize) -> Step {
        let env = &self.connections.core.env;
        let mut guard = self.entry.state.lock();
        let state = &mut *guard;
        if !state.is_connected(self.epoch) {
            return Step::Event(SessionEvent::TakenOver);
        }
        if self.connections.sessions.is_closing() || state.needs_reload() {
            return Step::Event(SessionEvent::Shutdown);
        }

        let window = match state.ask(window, || env.timeline(), || env.now()) {
            ControlFlow::Continue(granted) => granted,
            ControlFlow::Break(chore) => return Step::Chore(chore),
        };
        if let Some(size) = state.announce_window() {
            return Step::Event(SessionEvent::Window(size));
        }

        if self.connections.ends_slow_consumers
            && !state.is_persistent()
            && state.inbox().is_too_slow()
        {
            return self.slow_consumer_step(state);
        }

        let gate = &self.connections.sessions.replays;
        let is_last_value = |id| self.connections.retained.is_last_value(id);
        let image = || self.connections.core.image();
        let until = match state.fill(window, gate, is_last_value, image, || env.now()) {
            Chore::Wait(until) => until,
            chore => return Step::Chore(chore),
        };
        if !state.inbox().has_deliverable(window) {
            return self.idle_step(state, until);
        }

        self.take_deliveries(guard, window, bytes_max)
    }

    /// Ends the connection of a client that has fallen too far behind, unless a larger window may
    /// help.
    #[cold]
    fn slow_consumer_step(&self, state: &mut SessionState) -> Step {
        if state.lift_window() {
            return Step::Again;
        }

        self.connections.metrics.drops.slow_consumers.inc();
        Step::Event(SessionEvent::SlowConsumer)
    }

    /// Returns the step of a session that has nothing to send. A wait ends at `until`, if not before.
    fn idle_step(&self, state: &mut SessionState, until: Option<Duration>) -> Step {
        if state.may_drop_starts() && self.entry.control.try_lock().is_ok() {
            return Step::DropStarts;
        }
        if state.begin_wait() {
            return Step::AwaitLane;
        }
        Step::Chore(Chore::Wait(until))
    }

    /// Takes a batch from the inbox, and removes its denied, expired and stale messages. The
    /// denied messages are reported under the session's lock. The lock is released before records
    /// are given back to shared subscriptions, and before expired and stale messages are counted.
    fn take_deliveries(
        &self,
        mut guard: MutexGuard<'_, SessionState>,
        window: usize,
        bytes_max: usize,
    ) -> Step {
        let env = &self.connections.core.env;
        let state = &mut *guard;
        let rules = self.connections.rules.as_deref();
        let batch = state.hand_out(window, bytes_max, &env.timeline(), rules);
        let mut deliveries = batch.deliveries;

        let mqtt = &self.connections.core.config.mqtt;
        let lag_ms_max = self.qos0_lag_ms_max(state, &deliveries);
        let excess = (lag_ms_max > 0 && mqtt.qos0_backlog_messages > 0).then(|| {
            let time = env.timeline();
            let is_late = |one: &Delivery| time.age_ms(one.message.timestamp_ms) > lag_ms_max;
            state.qos0_excess(&deliveries, mqtt.qos0_backlog_messages, is_late)
        });

        let is_excused = state.inbox().is_excused();
        let has_denied = !batch.denied.is_empty();
        let has_replays = state.inbox().replay_filters().len() > 0;
        let returned = rules.map(|rules| rules.report_denied(state.caller(), batch.denied));
        drop(guard);

        for (group, partition, offset) in returned.unwrap_or_default() {
            group.give_back(partition, offset);
        }
        // Nothing else reports the progress of a replay at QoS 0.
        if has_denied || has_replays {
            self.connections.sessions.mark_dirty(&self.entry);
        }
        if batch.expired > 0 {
            let metrics = &self.connections.metrics;
            metrics
                .drops
                .record(Dropped::Expired, self.client_id(), batch.expired, &"queued");
        }

        if !is_excused {
            self.skip_stale(&mut deliveries, lag_ms_max, excess);
        }
        if deliveries.is_empty() {
            return Step::Again;
        }
        self.count_sent(&deliveries);
        Step::Event(SessionEvent::Deliveries(deliveries))
    }

    /// Returns `mqtt.qos0.lag.max.ms` plus the time for which adaptive windows have held
    /// `deliveries` up, in the session or in a shared subscription. 0 means no limit.
    fn qos0_lag_ms_max(&self, state: &mut SessionState, deliveries: &[Delivery]) -> i64 {
        let core = &self.connections.core;
        let configured = core.config.mqtt.qos0_lag_ms_max;
        if configured == 0 {
            return 0;
        }

        let group_delay_ms = deliveries
            .iter()
            .filter_map(|one| match &one.token.origin {
                Origin::Shared(member) => Some(member.group_delay_ms()),
                _ => None,
            })
            .max()
            .unwrap_or(0);

        let time = core.env.timeline();
        let ages_ms = deliveries
            .iter()
            .filter(|one| one.message.qos == QoS::AtMostOnce)
            .filter(|one| matches!(one.token.origin, Origin::OwnFollower | Origin::Shared(_)))
            .map(|one| time.age_ms(one.message.timestamp_ms));
        state.extend_age_limit(configured.saturating_add(group_delay_ms), ages_ms)
    }

    /// Removes the live messages of QoS 0 that have waited longer than `lag_ms_max`. A present
    /// retained value stays, because the client would keep an older one.
    ///
    /// With `mqtt.qos0.backlog.messages`, at most `excess` messages are removed, and none of a shared
    /// subscription, whose backlog the session does not know.
    fn skip_stale(&self, deliveries: &mut Vec<Delivery>, lag_ms_max: i64, excess: Option<usize>) {
        let core = &self.connections.core;
        if lag_ms_max == 0 {
            return;
        }
        let time = core.env.timeline();
        let retained = &self.connections.retained;
        let is_stale = |Delivery { message, token, .. }: &mut Delivery| {
            message.qos == QoS::AtMostOnce
                && (matches!(token.origin, Origin::OwnFollower)
                    || (excess.is_none() && matches!(token.origin, Origin::Shared(_))))
                && time.age_ms(message.timestamp_ms) > lag_ms_max
                && (!message.retain
                    || retained.is_replaced(&message.topic, token.partition, token.offset))
        };
        let stale = deliveries.extract_if(.., is_stale);
        let count = stale.take(excess.unwrap_or(usize::MAX)).count() as u64;
        if count > 0 {
            let drops = &self.connections.metrics.drops;
            drops.record(Dropped::Stale, self.client_id(), count, &"queued");
        }
    }

    fn count_sent(&self, deliveries: &[Delivery]) {
        let topic_of = |delivery: &Delivery| delivery.token.partition.topic;
        for run in deliveries.chunk_by(|one, next| topic_of(one) == topic_of(next)) {
            let count = run.len() as u64;
            let mut bytes = 0;
            for delivery in run {
                self.connections.metrics.sent[delivery.qos as usize].inc();
                bytes += delivery.message.payload.len() as u64;
            }
            self.connections
                .core
                .traffic
                .sent(topic_of(&run[0]), count, bytes);
            self.counters.sent(count, bytes);
        }
    }
}
