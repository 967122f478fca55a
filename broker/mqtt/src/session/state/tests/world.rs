//! The surroundings of one session, and the comparison of the session with the model.

use std::{collections::VecDeque, ops::Range, sync::Arc, time::Duration};

use mainstem_broker_follower::TailPosition;
use mainstem_env::{Memory, MemoryLease};
use mainstem_metadata::Image;
use mainstem_record::Offset;
use prometheus::IntGauge;

use super::{
    fixtures::{Record, Services, TOPICS, caller, partition},
    model::{Model, Source},
    queueing::ReadOutcome,
    sending::TakeOutcome,
    storing::{Connection, Store},
};
use crate::session::{
    inbox::{DeliveryBudget, QueueLimits, ReadJob, ReplayGate, delivery::Delivery},
    records::FlightOrigin,
    retained::stages::WalkEvent,
    state::{SessionState, subscription::Subscription},
};

pub(super) const LIMITS: QueueLimits = QueueLimits {
    messages: 4,
    bytes: 1 << 20,
    lag: 8,
};
const DRAIN_ROUNDS_MAX: usize = 1000;

pub(super) struct World<'a> {
    pub(super) services: &'a Services,
    pub(super) state: SessionState,
    pub(super) model: Model,
    pub(super) store: Store,
    pub(super) logs: [Vec<Record>; TOPICS],
    pub(super) tails: [Arc<TailPosition>; TOPICS],
    pub(super) image: Arc<Image>,
    pub(super) gate: ReplayGate,
    pub(super) now: Duration,
    /// The settings of the present or last connection.
    pub(super) connection: Connection,
    /// True while the connection has more messages to resend than its window allows.
    pub(super) is_resending: bool,
    /// The QoS 1 and 2 messages that the connection has got and not sent.
    pub(super) handed: VecDeque<Delivery>,
    pub(super) reads: VecDeque<ReadJob>,
    /// The offsets of the retained messages that the walk has yet to queue.
    pub(super) unwalked: Range<i64>,
    /// The subscription for which the last retained phase began.
    pub(super) joining: Option<Arc<Subscription>>,
    pub(super) budget: Arc<DeliveryBudget>,
    /// The memory that other sessions hold.
    others: MemoryLease,
    stalled_max: usize,
    last_number: u32,
}

impl<'a> World<'a> {
    pub(super) fn new(services: &'a Services, connection: Connection, stalled_max: usize) -> Self {
        let budget = Arc::new(DeliveryBudget::new(&Memory::new(1 << 20), stalled_max));
        let tail = |topic| Arc::new(TailPosition::new(partition(topic), Offset::ZERO));
        Self {
            services,
            state: SessionState::new([1; 16], caller(), None, LIMITS),
            model: Model::default(),
            store: Store::default(),
            logs: Default::default(),
            tails: std::array::from_fn(tail),
            image: Arc::default(),
            gate: ReplayGate::new(IntGauge::new("replays", "Replays.").unwrap(), 1),
            now: Duration::ZERO,
            connection,
            is_resending: false,
            handed: VecDeque::new(),
            reads: VecDeque::new(),
            unwalked: 0..0,
            joining: None,
            others: budget.share.lease(),
            budget,
            stalled_max,
            last_number: 0,
        }
    }

    pub(super) fn next_number(&mut self) -> u32 {
        self.last_number += 1;
        self.last_number
    }

    pub(super) fn log_end(&self, topic: usize) -> Offset {
        Offset(self.logs[topic].len() as i64)
    }

    pub(super) fn subscription(&self, source: Source) -> Arc<Subscription> {
        self.state.subscriptions()[source.filter().as_str()].clone()
    }

    /// Returns the bytes that the session charges to the node's budget.
    pub(super) fn charged(&self) -> usize {
        self.budget.share.used() - self.others.bytes()
    }

    /// Makes other sessions hold so many eighths of the node's share.
    pub(super) fn press(&mut self, eighths: usize) {
        self.others.set(self.budget.share.bytes_max() / 8 * eighths);
    }

    /// Lets a second pass, in which the node's timers and background tasks run.
    pub(super) fn tick(&mut self) {
        self.now += Duration::from_secs(1);
        self.state.relieve();
        self.state.advance_walk(WalkEvent::PauseEnded);
        if let Some(task) = self.state.start_late_task(|| 1) {
            self.state.begin_late_join(task).unwrap();
            let is_done = self.state.end_late_join(task, self.joining.as_slice());
            assert_eq!(is_done, Some(true));
        }
    }

    /// Compares the record that the session would store now with the model.
    pub(super) fn check(&mut self) {
        let record = self.state.outbound_record();
        let off_tail = self.state.inbox().off_tail();
        for source in self.model.subscribed.clone() {
            let id = partition(source.topic());
            let positions = match source {
                Source::Replay => &record.replays[0].positions,
                _ => &record.feeds,
            };
            let (_, position) = positions.iter().find(|feed| feed.0 == id).unwrap();
            assert!(*position <= self.log_end(source.topic()));
            self.model.pass(source.at(position.0));
            if source != Source::Replay && !off_tail.contains(&id) {
                // A progress record would advance the session to the tail (I-MQTT-13).
                self.model
                    .pass(source.at(self.tails[source.topic()].done().0));
            }
        }
        assert_eq!(record.inflight.len(), self.model.flights.len());
        for (stored, flight) in record.inflight.iter().zip(&self.model.flights) {
            assert_eq!(stored.packet_id, flight.packet_id);
            assert_eq!((stored.offset.0, stored.qos), (flight.offset, flight.qos));
            assert_eq!(stored.released, flight.is_released);
            let is_taking = matches!(stored.origin, FlightOrigin::Taking(_));
            assert_eq!(is_taking, flight.take.is_some());
        }
        assert_eq!(self.state.inbox().check(&record), Ok(()));
        assert!(!self.state.needs_reload());
        if !self.state.is_online() {
            self.assert_no_memory();
        }
    }

    fn assert_no_memory(&self) {
        assert_eq!(self.charged(), 0);
        assert_eq!(self.budget.under_cap(), self.stalled_max);
        assert!(self.gate.admit().is_some());
    }

    /// Asserts that a client which keeps reading gets all due messages, and then holds no memory.
    pub(super) fn drain(&mut self) {
        let has_open_take = self
            .model
            .flights
            .iter()
            .any(|flight| flight.take.is_some());
        if !self.state.is_online() || has_open_take {
            self.connect(self.connection);
        }
        (0..TOPICS).for_each(|topic| self.dispatch(topic));
        for _ in 0..DRAIN_ROUNDS_MAX {
            self.send(false, TakeOutcome::Granted);
            while !self.model.flights.is_empty() {
                self.acknowledge(0);
            }
            self.tick();
            self.finish_read(ReadOutcome::Records(5));
            self.poll(false);
            self.check();
            let inbox = self.state.inbox();
            let is_idle = inbox.is_caught_up() && inbox.queued() == 0 && inbox.retained().is_none();
            if is_idle && self.handed.is_empty() && self.model.due.is_empty() {
                return self.assert_no_memory();
            }
        }
        panic!("delivery is stuck before {:?}", self.model.due.first());
    }
}
