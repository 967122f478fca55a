//! Plays the connection and its client, which take, send and acknowledge messages.

use std::{
    iter::once,
    ops::ControlFlow,
    task::{Context, Waker},
};

use mainstem_broker_mapping::QoS;

use super::{
    fixtures::{CLIENT, time},
    model::MessageId,
    world::World,
};
use crate::{
    limits::{FLIGHT_BYTES, QUEUE_ENTRY_BYTES},
    session::{inbox::delivery::Delivery, records::Take, state::machine::Chore},
};

const STEPS_MAX: usize = 16;

/// The answer of a shared subscription to the request for a QoS 2 message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TakeOutcome {
    Granted,
    Rejected,
    /// The next connection has to ask for the answer.
    Unanswered,
}

impl World<'_> {
    /// Runs the loop of `Session::next` until the loop hands messages out or waits.
    pub(super) fn poll(&mut self, is_denied: bool) {
        self.state.end_wait();
        self.state.discard_unsent(self.state.epoch());
        for delivery in self.handed.drain(..) {
            self.model.discard(MessageId::of(&delivery.token));
        }
        let free = usize::from(self.connection.window).saturating_sub(self.model.flights.len());
        for _ in 0..STEPS_MAX {
            let chore = match self.state.ask(free, time, || self.now) {
                ControlFlow::Break(Chore::Wait(_)) => return,
                ControlFlow::Break(chore) => chore,
                ControlFlow::Continue(granted) => {
                    assert_eq!(granted, free, "a small window is never cut");
                    self.check_charge();
                    self.state.fill(
                        free,
                        &self.gate,
                        |_| false,
                        || self.image.clone(),
                        || self.now,
                    )
                }
            };
            match chore {
                Chore::Read(job) => {
                    assert!(self.reads.iter().all(|other| other.stream != job.stream));
                    self.reads.push_back(job);
                }
                Chore::Skipped(count) => {
                    assert!(self.connection.backlog_max.is_some());
                    self.model.skips += count;
                }
                Chore::Retained(phase) => self.walk(&phase),
                Chore::RetainedSent => {}
                Chore::Wait(_) if self.state.inbox().has_deliverable(free) => {
                    return self.hand_out(free, is_denied);
                }
                Chore::Wait(_) => return self.wait(),
            }
        }
    }

    fn check_charge(&self) {
        let inbox = self.state.inbox();
        let entries = self.model.flights.len() * FLIGHT_BYTES + inbox.queued() * QUEUE_ENTRY_BYTES;
        assert!(self.charged() >= entries);
        if inbox.queued() == 0 && inbox.is_caught_up() {
            assert_eq!(self.charged(), entries);
        }
    }

    fn wait(&mut self) {
        let _relisted = self.state.drop_passed_starts(CLIENT);
        if self.state.begin_wait() {
            let task = &mut Context::from_waker(Waker::noop());
            let _granted = self.state.poll_lane(self.state.epoch(), task);
        }
    }

    fn hand_out(&mut self, free: usize, is_denied: bool) {
        assert!(!self.is_resending, "no message passes the resent ones");
        let rules = is_denied.then_some(&self.services.rules);
        let batch = self.state.hand_out(free, usize::MAX, &time(), rules);
        assert!(!is_denied || batch.deliveries.is_empty());
        let has_qos = |delivery: &Delivery| delivery.qos > QoS::AtMostOnce;
        for delivery in batch.denied.into_iter().filter(has_qos) {
            self.model.discard(MessageId::of(&delivery.token));
        }
        if self.connection.backlog_max.is_some() {
            let excess = self.state.qos0_excess(&batch.deliveries, 1, |_| true);
            let records = self.logs.iter().flatten();
            let published = records
                .filter(|record| record.qos == QoS::AtMostOnce)
                .count();
            assert!(excess <= published.saturating_sub(1));
        }
        self.handed
            .extend(batch.deliveries.into_iter().filter(has_qos));
        assert!(self.handed.len() <= free);
    }

    pub(super) fn send(&mut self, discards_first: bool, take: TakeOutcome) {
        if discards_first && self.handed.len() > 1 {
            let oversized = self.handed.pop_front().unwrap();
            self.model.discard(MessageId::of(&oversized.token));
        }
        while let Some(delivery) = self.handed.pop_front() {
            let id = MessageId::of(&delivery.token);
            self.model.send(id);
            let packet_id = self.model.add_flight(id, delivery.qos);
            let sent = once((packet_id, &delivery));
            self.state
                .put_in_flight(self.state.epoch(), sent, 1)
                .unwrap();
            self.take_last(take);
        }
    }

    /// Takes the last message in flight from its group, if the message is shared and has QoS 2.
    fn take_last(&mut self, outcome: TakeOutcome) {
        let epoch = self.state.epoch();
        let token = self.next_number().into();
        let flight = self.model.flights.last_mut().unwrap();
        let packet_ids = once(flight.packet_id);
        if !flight.is_returnable || flight.qos != QoS::ExactlyOnce {
            assert!(self.state.begin_takes(packet_ids, || token).is_empty());
            return;
        }
        flight.is_returnable = false;
        let (_, take) = self.state.begin_takes(packet_ids, || token).remove(0);
        let records = self.state.commit_take(epoch, &take).unwrap();
        assert!(records.iter().map(|(_, at)| at.0).eq([flight.offset]));
        if outcome == TakeOutcome::Unanswered {
            flight.take = Some(token);
            return;
        }
        let is_taken = outcome == TakeOutcome::Granted;
        let answered = self.state.end_take(epoch, &take, is_taken).unwrap();
        assert_eq!(answered, [flight.packet_id]);
        self.model.flights.pop_if(|_| !is_taken);
    }

    /// The client sends PUBACK, PUBREC or PUBCOMP for the message in flight at `place`.
    pub(super) fn acknowledge(&mut self, place: usize) {
        let flight = self.model.flights.get_mut(place);
        let Some(flight) = flight.filter(|flight| flight.take.is_none()) else {
            return;
        };
        if flight.qos == QoS::ExactlyOnce && !flight.is_released {
            flight.is_released = true;
            return self.state.release_flights(&[flight.packet_id]);
        }
        let repeated = [flight.packet_id; 2];
        let completed = self
            .state
            .complete(self.state.epoch(), &repeated, || self.now)
            .unwrap();
        assert_eq!(completed.count, 1);
        self.model.flights.remove(place);
        if self.is_resending && self.model.flights.len() <= usize::from(self.connection.window) {
            self.is_resending = false;
            assert!(completed.must_wake);
        }
    }

    pub(super) fn stall(&mut self) {
        self.state.end_wait();
        self.state.stall(self.state.epoch());
    }

    /// A connection that was taken over calls the session, and must change nothing (I-MQTT-4).
    pub(super) fn call_late(&mut self) {
        let epoch = self.state.epoch() - 1;
        let charged = self.charged();
        self.state.discard_unsent(epoch);
        self.state.stall(epoch);
        self.state.hold_resends(epoch, 1, None);
        let take = Take {
            group: self.services.member.group_name().clone(),
            token: 0,
        };
        assert!(self.state.commit_take(epoch, &take).is_err());
        assert!(self.state.end_take(epoch, &take, false).is_err());
        assert_eq!(self.charged(), charged);
    }
}
