//! The inputs that carry a message to the client. The message is queued, handed out to the
//! connection, put in flight under a packet id, and completed (I-MQTT-1).

use std::{
    ops::ControlFlow,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use mainstem_broker_follower::TailPosition;
use mainstem_broker_mapping::{Message, QoS};
use mainstem_broker_mqtt_base::PublishError;
use mainstem_env::{MemoryLease, Timeline};
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::SessionState;
use crate::{
    delivery::Wakeup,
    rules::{Offer, Rules},
    session::{
        inbox::{
            BacklogLimits, DeliveryBudget, MatchedRange, ReadCounts, ReadJob, ReplayGate, StreamId,
            WindowRule, delivery::Delivery, inflight::InflightMessage,
        },
        records::Take,
        retained::phase::Phase,
    },
    share::member::Member,
};

/// The work that a connection's delivery loop does before it gets more messages.
pub(crate) enum Chore {
    /// The delivery loop starts this background read of the log for the session.
    Read(ReadJob),
    /// Count this many messages as dropped, because they exceeded the limits on the session's
    /// backlog.
    Skipped(u64),
    /// The delivery loop queues the next retained messages for this subscription.
    Retained(Box<Phase>),
    /// The session has sent all retained messages of its subscriptions, which the next checkpoint
    /// must record.
    RetainedSent,
    /// Wait until the session is woken, but at most until this time of the node's monotonic clock.
    Wait(Option<Duration>),
}

/// The messages that have left the queues in one step.
pub(crate) struct HandedOut {
    pub(crate) deliveries: Vec<Delivery>,
    /// The messages that have failed the read check, and must not be sent (I-MQTT-6).
    pub(crate) denied: Vec<Delivery>,
    pub(crate) expired: u64,
}

/// The effects of a client's acknowledgements.
pub(crate) struct Completed {
    pub(crate) count: usize,
    /// True if the window may have been held below the size that the connection asked for.
    pub(crate) must_wake: bool,
}

// === Queueing ===

impl SessionState {
    /// Checks whether the ACLs allow the session to get one delivery.
    pub(crate) fn offer(&mut self, rules: &Rules, delivery: &Delivery) -> Offer {
        let rights = rules.refresh(&mut self.rights, &self.caller);
        rights.offer(rules, &self.subscriptions, delivery)
    }

    /// Queues a retained message or one of a shared subscription, and returns whether it fits.
    pub(crate) fn queue(&mut self, delivery: Delivery) -> bool {
        self.inbox.push(delivery).is_ok()
    }

    pub(crate) fn queue_broadcast(&mut self, delivery: Delivery) -> bool {
        self.inbox.push_broadcast(delivery)
    }

    /// Queues the matches of a dispatcher, and returns whether to wake the connection.
    pub(crate) fn queue_live(
        &mut self,
        image: &Image,
        tail: &TailPosition,
        deliveries: &mut Vec<Delivery>,
        wakeup: &Wakeup,
    ) -> bool {
        let must_wake = self.inbox.push_live(image, tail, deliveries);
        if must_wake {
            self.inbox.woken_by(wakeup);
        }
        must_wake
    }

    pub(crate) fn queue_read(
        &mut self,
        image: &Image,
        stream: StreamId,
        read: MatchedRange,
        time: &Timeline,
    ) -> Option<ReadCounts> {
        self.inbox.push_read(image, stream, read, time)
    }

    pub(crate) fn count_read(&mut self, read: &MatchedRange, time: &Timeline) {
        self.inbox.push_counted(read, time);
    }

    pub(crate) fn reload(
        &mut self,
        stream: StreamId,
        record: (PartitionId, Offset),
        message: Option<Arc<Message>>,
    ) -> bool {
        self.inbox.reload(stream, record, message)
    }

    pub(crate) fn continue_read(
        &mut self,
        job: ReadJob,
        image: &Image,
        now: Duration,
    ) -> Option<ReadJob> {
        self.inbox.continue_read(job, image, now)
    }

    pub(crate) fn end_read(&mut self, job: ReadJob, retry_at: Option<Duration>) {
        self.inbox.end_read(job, retry_at);
    }

    pub(crate) fn note_uncredited(&mut self, member: &Arc<Member>) {
        self.inbox.note_uncredited(member);
    }

    pub(crate) fn discard_shared(&mut self, member: &Member) -> Vec<(PartitionId, Offset)> {
        self.inbox.discard_shared(member)
    }
}

// === Handing out ===

impl SessionState {
    pub(crate) fn limit_delivery(&mut self, budget: Arc<DeliveryBudget>, limits: BacklogLimits) {
        self.inbox.set_budget(budget);
        self.inbox.limit_backlog(limits);
    }

    pub(crate) fn set_window(&mut self, window: WindowRule) {
        self.inbox.set_window(window);
    }

    /// Returns the size of the window that the connection must enforce from now on, if that has
    /// changed.
    pub(crate) fn announce_window(&mut self) -> Option<u16> {
        self.inbox.announce_window()
    }

    /// Lifts an adaptive window instead of applying a limit. Returns `false` if the limit applies.
    pub(crate) fn lift_window(&mut self) -> bool {
        self.inbox.lift_window()
    }

    pub(crate) fn lift_window_for_group(&mut self, now: Duration) {
        self.inbox.lift_window_for_group(now);
    }

    /// Returns the age above which a message is late, for a limit of `limit_ms` and the `ages_ms`
    /// of the messages that were just handed out.
    pub(crate) fn extend_age_limit(
        &mut self,
        limit_ms: i64,
        ages_ms: impl Iterator<Item = i64>,
    ) -> i64 {
        self.inbox.extend_age_limit(limit_ms, ages_ms)
    }

    /// Handles the connection's request for up to `window` messages of QoS 1 and 2. Continues with
    /// the number that is granted, once the backlog is known to be within its limits.
    pub(crate) fn ask(
        &mut self,
        window: usize,
        time: impl Fn() -> Timeline,
        now: impl Fn() -> Duration,
    ) -> ControlFlow<Chore, usize> {
        let Some(inbox) = self.inbox.used() else {
            return ControlFlow::Break(Chore::Wait(None));
        };

        let granted = loop {
            inbox.review_window(&now);
            let granted = inbox.ask(window);

            let was_lifted = inbox.is_window_lifted();
            let skipped = inbox.trim_backlog(self.subscriptions_version, &time);
            if skipped > 0 {
                return ControlFlow::Break(Chore::Skipped(skipped));
            }
            // A backlog at its limits may have lifted the window, which then grants more.
            if inbox.is_window_lifted() == was_lifted {
                break granted;
            }
        };

        match inbox.read_for_backlog(&now) {
            Some(Ok(job)) => ControlFlow::Break(self.read_chore(job)),
            Some(Err(until)) => ControlFlow::Break(Chore::Wait(until)),
            None => {
                inbox.note_within_limits(&now);
                ControlFlow::Continue(granted)
            }
        }
    }

    /// Returns the next chore that fills the session's queues, by reading the log or retained
    /// messages, or else [`Chore::Wait`]. Filling comes before handing out, because a queue that
    /// never runs empty would otherwise never catch up.
    pub(crate) fn fill(
        &mut self,
        window: usize,
        gate: &ReplayGate,
        is_last_value: impl Fn(PartitionId) -> bool,
        image: impl FnOnce() -> Arc<Image>,
        now: impl FnOnce() -> Duration,
    ) -> Chore {
        let inbox = &mut *self.inbox;
        if inbox.settle_retained() {
            return Chore::RetainedSent;
        }

        let (pending, follower) = inbox.retained_and_follower();
        let is_held = pending.is_some_and(|pending| pending.hold(follower, is_last_value));
        let has_room = inbox.room() > 0;
        if has_room {
            inbox.renew_credit(window);
            // A new subscription gets retained messages before later publishes, unless too many
            // publishes are waiting.
            if let Some(phase) = inbox.retained().and_then(|all| all.ready())
                && phase.is_new
                && inbox.is_near_tails()
            {
                return Chore::Retained(Box::new(phase.clone()));
            }
        }

        let mut until = inbox.window_doubles_at();
        if !inbox.is_caught_up() {
            match inbox.next_read(&image(), now(), gate, !is_held) {
                Ok(job) => return self.read_chore(job),
                Err(at) => until = until.into_iter().chain(at).min(),
            }
        }

        let may_add = has_room && !inbox.is_reading() && !inbox.has_first_batch();
        match inbox.retained().and_then(|all| all.ready()) {
            Some(phase) if may_add => Chore::Retained(Box::new(phase.clone())),
            _ => Chore::Wait(until),
        }
    }

    fn read_chore(&self, mut job: ReadJob) -> Chore {
        job.matcher.refresh(self, job.stream);
        Chore::Read(job)
    }

    /// Takes the messages that may be sent now, and checks each against the present `rules`.
    pub(crate) fn hand_out(
        &mut self,
        window: usize,
        bytes_max: usize,
        time: &Timeline,
        rules: Option<&Rules>,
    ) -> HandedOut {
        let (mut deliveries, expired) = self.inbox.take(window, bytes_max, time);
        let mut denied: Vec<Delivery> = Vec::new();
        if let Some(rules) = rules {
            let rights = rules.refresh(&mut self.rights, &self.caller);
            let is_denied = |one: &mut Delivery| {
                rights.offer(rules, &self.subscriptions, one) != Offer::Allowed
            };
            denied.extend(deliveries.extract_if(.., is_denied));
            for delivery in denied.iter().filter(|one| one.qos > QoS::AtMostOnce) {
                self.inbox.withdraw_handed(&delivery.token);
            }
        }
        HandedOut {
            deliveries,
            denied,
            expired,
        }
    }

    /// Returns how many messages of the `batch` that was just handed out may be skipped as late, so
    /// that `kept` QoS 0 messages still wait.
    pub(crate) fn qos0_excess(
        &mut self,
        batch: &[Delivery],
        kept: usize,
        is_late: impl Fn(&Delivery) -> bool,
    ) -> usize {
        self.inbox.qos0_excess(batch, kept, is_late)
    }

    /// Treats the messages that the connection with `epoch` was handed and has not sent as done.
    /// After a takeover, the messages that were handed out belong to the next connection.
    pub(crate) fn discard_unsent(&mut self, epoch: u32) {
        if self.epoch == epoch
            && let Some(inbox) = self.inbox.used()
        {
            inbox.forget_handed();
        }
    }

    /// Notes that the connection has nothing to send, and waits to be woken. Returns whether it
    /// must also wait for [`Self::poll_lane`].
    pub(crate) fn begin_wait(&mut self) -> bool {
        if !self.inbox.is_reading() {
            self.inbox.pause_backlog(false);
        }
        self.inbox.set_waiting(true);
        self.inbox.await_memory()
    }

    /// Completes once the connection with `epoch` no longer waits for the memory of a large message.
    pub(crate) fn poll_lane(&mut self, epoch: u32, task: &mut Context<'_>) -> Poll<()> {
        if !self.is_connected(epoch) {
            return Poll::Ready(());
        }
        self.inbox.poll_lane(task)
    }

    /// Charges the messages that the connection with `epoch` is about to resend.
    pub(crate) fn hold_resends(&mut self, epoch: u32, bytes: usize, grant: Option<MemoryLease>) {
        if self.is_connected(epoch) {
            self.inbox.hold_resends(bytes, grant);
        }
    }

    /// Gives back the memory that the client does not use. Returns whether to wake the connection.
    pub(crate) fn relieve(&mut self) -> bool {
        self.inbox.used().is_some_and(|inbox| inbox.relieve())
    }

    pub(crate) fn end_wait(&mut self) {
        if let Some(inbox) = self.inbox.used() {
            inbox.set_waiting(false);
        }
    }

    pub(crate) fn stall(&mut self, epoch: u32) {
        if self.is_connected(epoch) {
            self.inbox.stall();
        }
    }
}

// === In flight ===

impl SessionState {
    /// Rejects a connection that is detached or fenced. A takeover detaches before raising the
    /// epoch, and the positions then include the messages that were handed out.
    fn check_connected(&self, epoch: u32) -> Result<(), PublishError> {
        if !self.is_connected(epoch) {
            return Err(PublishError::Fenced);
        }
        Ok(())
    }

    /// Records `count` messages that were handed out under their packet ids.
    pub(crate) fn put_in_flight<'a>(
        &mut self,
        epoch: u32,
        sent: impl Iterator<Item = (u16, &'a Delivery)>,
        count: usize,
    ) -> Result<(), PublishError> {
        self.check_connected(epoch)?;
        self.inbox.reserve_flights(count);
        for (packet_id, delivery) in sent {
            self.inbox.sent(packet_id, delivery);
        }
        Ok(())
    }

    pub(crate) fn adopt_flight(&mut self, packet_id: u16, flight: InflightMessage) {
        self.inbox.restore_flight(packet_id, flight);
    }

    /// Notes that only PUBREL is sent for the QoS 2 messages `packet_ids` from now on.
    pub(crate) fn release_flights(&mut self, packet_ids: &[u16]) {
        for packet_id in packet_ids {
            self.inbox.received(*packet_id);
        }
    }

    /// Notes the client's PUBRECs for `packet_ids`. Returns whether to wake the connection.
    pub(crate) fn receive_flights(
        &mut self,
        packet_ids: &[u16],
        now: impl FnOnce() -> Duration,
    ) -> bool {
        self.release_flights(packet_ids);
        self.inbox.pace_received(packet_ids.len(), now)
    }

    pub(crate) fn drop_flight(&mut self, packet_id: u16) {
        self.inbox.drop_flight(packet_id);
    }

    /// Completes the messages that the connection with `epoch` has had acknowledged.
    pub(crate) fn complete(
        &mut self,
        epoch: u32,
        packet_ids: &[u16],
        now: impl FnOnce() -> Duration,
    ) -> Result<Completed, PublishError> {
        if self.epoch != epoch {
            return Err(PublishError::Fenced);
        }
        let known = packet_ids.iter().filter(|id| self.inbox.completed(**id));
        let count = known.count();
        if count > 0 {
            self.inbox.shrink_flights();
            self.inbox.pace_completed(count, now);
        }
        let must_wake = count > 0 && self.inbox.acknowledge();
        Ok(Completed { count, must_wake })
    }

    pub(crate) fn begin_takes(
        &mut self,
        packet_ids: impl Iterator<Item = u16>,
        token: impl Fn() -> u64,
    ) -> Vec<(Arc<Member>, Arc<Take>)> {
        self.inbox.begin_takes(packet_ids, token)
    }

    /// Binds the messages of `take` to this session, and returns the records to ask the group for.
    pub(crate) fn commit_take(
        &mut self,
        epoch: u32,
        take: &Take,
    ) -> Result<Vec<(PartitionId, Offset)>, PublishError> {
        self.check_connected(epoch)?;
        Ok(self.inbox.commit_to(take))
    }

    /// Applies the group's answer to `take`, and returns the packet ids, which a rejection frees.
    pub(crate) fn end_take(
        &mut self,
        epoch: u32,
        take: &Take,
        is_taken: bool,
    ) -> Result<Vec<u16>, PublishError> {
        self.check_connected(epoch)?;
        let packet_ids = self.inbox.end_take(take);
        if !is_taken {
            packet_ids.iter().for_each(|id| self.drop_flight(*id));
        }
        Ok(packet_ids)
    }

    /// Applies the group's answer to a take of an earlier connection.
    pub(crate) fn resolve_take(&mut self, take: &Take, is_taken: bool) {
        let packet_ids = self.inbox.end_take(take);
        if !is_taken {
            // A group that was removed rejects every take. PUBREL frees the packet id at the
            // client, whether or not the message arrived.
            self.release_flights(&packet_ids);
        }
    }
}
