//! Nothing of QoS 1 and 2 is missed, whatever the order of pushes, reads, sends, acknowledgements
//! and reconnects.

use std::{
    collections::{BTreeMap, BTreeSet},
    task::{Context, Waker},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker_follower::{Begin, NextRead, StartAt, TopicTails};
use mainstem_broker_mapping::{Message, MessageProperties};
use mainstem_env::{Memory, MemoryLease, Timeline};
use mainstem_record::{PartitionIndex, TopicId};
use proptest::prelude::*;
use uuid::Uuid;

use super::*;
use crate::session::records::{Options, OutboundRecord};

mod pressure;
mod stalls;

const LIMITS: QueueLimits = QueueLimits {
    messages: 4,
    bytes: 10_000,
    lag: 8,
};

fn partition() -> PartitionId {
    PartitionId {
        topic: TopicId(Uuid::nil()),
        index: PartitionIndex(0),
    }
}

fn qos_of(offset: i64) -> QoS {
    QoS::from_bits((offset % 3) as u8).expect("three of them")
}

/// Both topics have every QoS.
fn topic_of(offset: i64) -> usize {
    usize::from(offset % 5 < 2)
}

fn delivery(offset: i64) -> Delivery {
    let flags = (qos_of(offset), false);
    let payload = Bytes::from(offset.to_string());
    let topic = topic_of(offset).to_string();
    let message = Message::new(topic, payload, flags, MessageProperties::default(), 0);
    let options = Options {
        qos: QoS::ExactlyOnce,
        no_local: false,
        retain_as_published: false,
        subscription_id: None,
    };
    let token = Token {
        origin: Origin::OwnFollower,
        partition: partition(),
        offset: Offset(offset),
    };
    Delivery::new(Arc::new(message), &options, token)
}

fn tail_at(offset: i64) -> Arc<TailPosition> {
    Arc::new(TailPosition::new(partition(), Offset(offset)))
}

fn follow(inbox: &mut Inbox, tail: &Arc<TailPosition>, next: i64, online_from: i64) {
    let tails = Arc::new(TopicTails::new(
        partition().topic,
        vec![Some(tail.clone())],
        (),
    ));
    let begin = Begin {
        next: Offset(next),
        online_from: Offset(online_from),
    };
    let follower = inbox.follower_mut();
    follower.follow(&tails, StartAt::Resumed, |_, _, _| Some(begin));
}

/// Follows a partition that is empty, and finds that there is nothing to read.
fn follow_live(inbox: &mut Inbox, tail: &Arc<TailPosition>) {
    follow(inbox, tail, 0, 0);
    let follower = inbox.follower_mut();
    let next = follower.next_read(&Image::default(), Duration::ZERO);
    assert!(matches!(next, NextRead::Wait(None)));
}

/// A partition, its dispatcher, a session and its client, step by step.
struct World {
    log_end: i64,
    /// The QoS of the subscription.
    granted: QoS,
    position: Arc<TailPosition>,
    inbox: Inbox,
    handed: VecDeque<Delivery>,
    /// The offsets of all that was handed out.
    taken: Vec<i64>,
    next_id: u16,
    /// Packet id to offset, as the client sees what is in flight.
    client: BTreeMap<u16, i64>,
    /// How often the client got each record as a new message.
    received: BTreeMap<i64, u32>,
    /// What has survived so far.
    durable: OutboundRecord,
    budget: Arc<DeliveryBudget>,
    /// What other sessions hold of the budget.
    others: MemoryLease,
    /// The size to which the payload at an offset is padded.
    size_of: fn(i64) -> usize,
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Append(u8),
    Follow(u8),
    Read(u8),
    Take(u8),
    Send,
    Acknowledge,
    Reconnect,
    Crash,
    Checkpoint,
    Stall,
    Resubscribe(QoS),
    /// Other sessions hold so many eighths of the node's share.
    Press(u8),
    Relieve,
    /// The connection has nothing to send.
    Wait,
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        4 => (1u8..6).prop_map(Step::Append),
        4 => (1u8..6).prop_map(Step::Follow),
        3 => (1u8..6).prop_map(Step::Read),
        4 => (0u8..4).prop_map(Step::Take),
        4 => Just(Step::Send),
        4 => Just(Step::Acknowledge),
        1 => Just(Step::Reconnect),
        1 => Just(Step::Crash),
        1 => Just(Step::Checkpoint),
        2 => Just(Step::Stall),
        2 => (0u8..10).prop_map(Step::Press),
        2 => Just(Step::Relieve),
        2 => Just(Step::Wait),
    ]
}

impl World {
    fn new() -> Self {
        Self::with(LIMITS)
    }

    fn with(limits: QueueLimits) -> Self {
        // Without room under the cap, every stall evicts the queue.
        let budget = DeliveryBudget::new(Memory::unlimited(), 0);
        Self::within(limits, Arc::new(budget), |_| 0)
    }

    /// A node with the smallest budget, some of whose messages exceed the share for delivery.
    fn tiny() -> Self {
        let limits = QueueLimits {
            bytes: 1 << 20,
            lag: i64::MAX,
            ..LIMITS
        };
        let budget = DeliveryBudget::new(&Memory::new(1 << 20), usize::MAX);
        let size_of =
            |offset: i64| [10, 20_000, 10, 50_000, 3000, 10, 300_000][offset as usize % 7];
        Self::within(limits, Arc::new(budget), size_of)
    }

    fn within(limits: QueueLimits, budget: Arc<DeliveryBudget>, size_of: fn(i64) -> usize) -> Self {
        let mut world = Self {
            log_end: 0,
            granted: QoS::ExactlyOnce,
            position: tail_at(0),
            inbox: Inbox::new(limits),
            handed: VecDeque::new(),
            taken: Vec::new(),
            next_id: 1,
            client: BTreeMap::new(),
            received: BTreeMap::new(),
            durable: OutboundRecord::default(),
            others: budget.share.lease(),
            budget,
            size_of,
        };
        world.attach(Offset::ZERO);
        world.checkpoint();
        world
    }

    fn attach(&mut self, at: Offset) {
        follow(&mut self.inbox, &self.position, at.0, self.log_end);
        self.inbox.set_budget(self.budget.clone());
    }

    fn checkpoint(&mut self) {
        let inflight = self
            .inbox
            .inflight()
            .into_iter()
            .map(|(id, flight)| flight.record(id));
        self.durable = OutboundRecord {
            feeds: self.inbox.positions(),
            inflight: inflight.collect(),
            ..OutboundRecord::default()
        };
    }

    /// The client's side of a message that is (again) sent under a packet id.
    fn deliver(&mut self, id: u16, offset: i64) {
        // QoS 2 is recognised by its packet id.
        let is_known = qos_of(offset) == QoS::ExactlyOnce && self.client.get(&id) == Some(&offset);
        if !is_known {
            *self.received.entry(offset).or_default() += 1;
        }
        self.client.insert(id, offset);
    }

    fn resume(&mut self, outbound: OutboundRecord) {
        self.handed.clear();
        // Of QoS 1 a client keeps nothing over a reconnect.
        self.client
            .retain(|_, offset| qos_of(*offset) == QoS::ExactlyOnce);
        for flight in &outbound.inflight {
            self.inbox
                .restore_flight(flight.packet_id, InflightMessage::from_record(flight));
            if flight.released {
                // PUBREL again, and PUBCOMP.
                self.client.remove(&flight.packet_id);
                self.inbox.completed(flight.packet_id);
            } else {
                self.deliver(flight.packet_id, flight.offset.0)
            }
        }
        let at = outbound
            .feeds
            .first()
            .map_or(Offset::ZERO, |(_, offset)| *offset);
        self.attach(at);
    }

    fn message(&self, offset: i64) -> Arc<Message> {
        static ZEROS: [u8; 300_000] = [0; 300_000];
        let plain = delivery(offset).message;
        let payload = match (self.size_of)(offset) {
            0 => return plain,
            size => Bytes::from_static(&ZEROS[..size]),
        };
        let (topic, flags) = (plain.topic.clone(), (plain.qos, false));
        Arc::new(Message::new(
            topic,
            payload,
            flags,
            MessageProperties::default(),
            0,
        ))
    }

    fn found(&self, offsets: std::ops::Range<i64>) -> Vec<Delivery> {
        let granted = |offset| Delivery {
            qos: qos_of(offset).min(self.granted),
            message: self.message(offset),
            ..delivery(offset)
        };
        offsets.map(granted).collect()
    }

    fn apply(&mut self, step: Step) {
        match step {
            Step::Append(count) => self.log_end += i64::from(count),
            Step::Follow(count) => {
                let from = self.position.done().0;
                let end = (from + i64::from(count)).min(self.log_end);
                self.position.begin(Offset(end));
                let mut found = self.found(from..end);
                self.push_live(&mut found);
                self.position.finish(Offset(end));
            }
            Step::Read(count) => {
                if let Some(job) = self.start_read() {
                    self.finish_read(job, count);
                }
            }
            Step::Take(window) => {
                if !self.handed.is_empty() {
                    return;
                }
                self.inbox.forget_handed();
                let granted = self.inbox.ask(window.into());
                let (taken, _) = self.inbox.take(granted, usize::MAX, &Timeline::at(0));
                let acked = taken
                    .iter()
                    .filter(|delivery| delivery.qos > QoS::AtMostOnce)
                    .count();
                assert!(acked <= window.into());
                self.taken
                    .extend(taken.iter().map(|delivery| delivery.token.offset.0));
                self.handed = taken.into();
            }
            Step::Send => self.send(),
            Step::Acknowledge => {
                let Some((id, offset)) = self.client.first_key_value() else {
                    return;
                };
                let (id, offset) = (*id, *offset);
                if qos_of(offset) == QoS::ExactlyOnce {
                    // PUBREC is durable before PUBREL goes out, and only that frees the id.
                    self.inbox.received(id);
                    self.checkpoint();
                }
                self.client.remove(&id);
                self.inbox.completed(id);
                self.inbox.acknowledge();
            }
            Step::Reconnect => {
                let (positions, flights) = {
                    let records = self.inbox.inflight();
                    let records = records.into_iter().map(|(id, flight)| flight.record(id));
                    (self.inbox.positions(), records.collect())
                };
                self.inbox.detach();
                self.inbox.inflight.clear();
                self.resume(OutboundRecord {
                    feeds: positions,
                    inflight: flights,
                    ..OutboundRecord::default()
                });
            }
            Step::Crash => {
                self.inbox = Inbox::new(self.inbox.own.queue.limits);
                self.position = tail_at(self.log_end);
                self.resume(self.durable.clone());
            }
            Step::Checkpoint => self.checkpoint(),
            Step::Stall => self.inbox.stall(),
            Step::Resubscribe(qos) => self.granted = qos,
            Step::Press(eighths) => {
                // The unlimited budget is shared with other tests.
                if self.budget.share.bytes_max() < 1 << 30 {
                    let eighth = self.budget.share.bytes_max() / 8;
                    self.others.set(eighth * usize::from(eighths));
                }
            }
            Step::Relieve => _ = self.inbox.relieve(),
            Step::Wait => {
                if self.inbox.await_memory() {
                    _ = self
                        .inbox
                        .poll_lane(&mut Context::from_waker(Waker::noop()));
                }
            }
        }
    }

    fn push_live(&mut self, found: &mut Vec<Delivery>) {
        self.inbox
            .push_live(&Image::default(), &self.position, found);
    }

    fn start_read(&mut self) -> Option<ReadJob> {
        let gate = ReplayGate::new(prometheus::IntGauge::new("replays", "Replays.").unwrap(), 1);
        let next = self
            .inbox
            .next_read(&Image::default(), Duration::ZERO, &gate, true);
        next.ok()
    }

    /// The read gives `count` records at most.
    fn finish_read(&mut self, job: ReadJob, count: u8) {
        match &job.purpose {
            ReadPurpose::CatchUp(request, _) => {
                let end = (request.from.0 + i64::from(count)).min(self.log_end);
                let read = MatchedRange {
                    partition: request.partition,
                    range: request.from..Offset(end),
                    deliveries: self.found(request.from.0..end),
                };
                self.inbox
                    .push_read(&Image::default(), None, read, &Timeline::at(0));
            }
            ReadPurpose::Reload(records) => {
                for record in records.iter().take(count.into()) {
                    let message = self.message(record.1.0);
                    if !self.inbox.reload(None, *record, Some(message)) {
                        break;
                    }
                }
            }
            ReadPurpose::Count(_) => panic!("the backlog has no limits"),
        }
        self.inbox.end_read(job, None);
    }

    fn send(&mut self) {
        let mut sent = Vec::new();
        while let Some(delivery) = self.handed.pop_front() {
            if delivery.qos == QoS::AtMostOnce {
                continue;
            }
            while self.inbox.inflight.contains_key(&self.next_id) {
                self.next_id = self.next_id.checked_add(1).unwrap_or(1);
            }
            self.inbox.sent(self.next_id, &delivery);
            sent.push((self.next_id, delivery));
            self.next_id = self.next_id.checked_add(1).unwrap_or(1);
        }
        // What `Session::sent` makes durable before it returns.
        if sent
            .iter()
            .any(|(_, delivery)| delivery.qos == QoS::ExactlyOnce)
        {
            self.checkpoint();
        }
        for (id, delivery) in sent {
            self.deliver(id, delivery.token.offset.0);
        }
    }

    fn finish(&mut self) {
        for _ in 0..10_000 {
            for step in [
                Step::Follow(5),
                Step::Wait,
                Step::Read(5),
                Step::Take(3),
                Step::Send,
                Step::Acknowledge,
                Step::Acknowledge,
                Step::Acknowledge,
            ] {
                self.apply(step);
            }
            let is_idle = self.inbox.queued() == 0
                && self.inbox.is_caught_up()
                && self.position.done().0 == self.log_end
                && self.client.is_empty();
            if is_idle {
                return;
            }
        }
        panic!("the session never catches up");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]
    /// No stored position passes an unsent message (I-MQTT-1), and a QoS 2 message keeps its
    /// packet id (I-MQTT-3).
    #[test]
    fn qos_1_is_never_missed_and_qos_2_comes_exactly_once(
        steps in prop::collection::vec(step(), 1..150),
        is_tiny: bool,
    ) {
        let mut world = if is_tiny { World::tiny() } else { World::new() };
        for step in &steps {
            world.apply(*step);
            prop_assert!(world.inbox.queued() <= LIMITS.messages);
        }
        world.finish();
        let expected: BTreeSet<i64> =
            (0..world.log_end).filter(|offset| qos_of(*offset) > QoS::AtMostOnce).collect();
        let received: BTreeSet<i64> = world
            .received
            .keys()
            .copied()
            .filter(|offset| qos_of(*offset) > QoS::AtMostOnce)
            .collect();
        prop_assert_eq!(received, expected);
        for (offset, count) in &world.received {
            if qos_of(*offset) == QoS::ExactlyOnce {
                prop_assert_eq!(*count, 1, "record {}", offset);
            }
        }
        // At rest the cursor is at the end: nothing comes again.
        prop_assert_eq!(world.inbox.positions(), vec![(partition(), Offset(world.log_end))]);
        if is_tiny {
            prop_assert_eq!(world.budget.share.used(), world.others.bytes());
        }
    }

    /// The messages of a topic leave in the order of their partition (I-MQTT-7).
    #[test]
    fn each_topic_comes_whole_and_in_order_whatever_its_qos(
        steps in prop::collection::vec(
            prop_oneof![20 => step(), 1 => (0i64..3).prop_map(qos_of).prop_map(Step::Resubscribe)],
            1..100,
        ),
        is_tiny: bool,
    ) {
        let limits = QueueLimits { lag: i64::MAX, ..LIMITS };
        let mut world = if is_tiny { World::tiny() } else { World::with(limits) };
        for step in steps {
            if !matches!(step, Step::Crash | Step::Reconnect) {
                world.apply(step);
            }
        }
        world.finish();
        let (mut taken, mut expected) = (world.taken, Vec::from_iter(0..world.log_end));
        for offsets in [&mut taken, &mut expected] {
            offsets.sort_by_key(|offset| topic_of(*offset));
        }
        prop_assert_eq!(taken, expected);
    }
}

#[test]
fn qos_0_passes_a_full_window_unless_its_topic_waits_there() {
    let mut world = World::with(QueueLimits {
        messages: 10,
        ..LIMITS
    });
    for step in [
        Step::Read(1),
        Step::Append(2),
        Step::Follow(2),
        Step::Take(1),
    ] {
        world.apply(step);
    }
    // Offset 3 has the topic of 2, and 6 has the other one.
    let mut found = [2, 3, 6].map(delivery).into();
    world.push_live(&mut found);
    let mut take = |window| {
        let (taken, _) = world.inbox.take(window, usize::MAX, &Timeline::at(0));
        Vec::from_iter(taken.iter().map(|delivery| delivery.token.offset.0))
    };
    assert_eq!(take(0), [6]);
    assert_eq!(take(1), [2, 3]);
}

#[test]
fn what_is_not_sent_before_the_next_call_is_let_go() {
    let mut world = World::new();
    world.apply(Step::Read(1));
    world.apply(Step::Append(3));
    world.apply(Step::Follow(3));
    let (taken, _) = world.inbox.take(2, usize::MAX, &Timeline::at(0));
    assert_eq!(taken.len(), 3);
    assert_eq!(world.inbox.positions()[0].1, Offset(1));
    world.inbox.forget_handed();
    assert_eq!(world.inbox.positions()[0].1, Offset(3));
}

#[test]
fn live_messages_wait_instead_of_replacing_retained_ones_unnoticed() {
    let count = crate::limits::RETAINED_OVERTAKERS_MAX as i64 + 1;
    for retain in [false, true] {
        let mut inbox = Inbox::new(LIMITS);
        inbox.retained.get_or_insert_default().set_joining(true);
        let tail = tail_at(0);
        follow_live(&mut inbox, &tail);
        for offset in 0..count {
            let (flags, properties) = ((QoS::AtMostOnce, retain), MessageProperties::default());
            let message = Message::new(offset.to_string(), Bytes::new(), flags, properties, 0);
            let live = Delivery {
                message: Arc::new(message),
                qos: QoS::AtMostOnce,
                ..delivery(offset)
            };
            inbox.push_live(&Image::default(), &tail, &mut vec![live]);
            assert_eq!(inbox.take(1, usize::MAX, &Timeline::at(0)).0.len(), 1);
        }
        let is_held = |inbox: &mut Inbox| {
            let (pending, follower) = inbox.retained_and_follower();
            pending.is_some_and(|pending| pending.hold(follower, |_| false))
        };
        assert_eq!(is_held(&mut inbox), retain);
        assert_eq!(inbox.follower().is_behind(partition()), retain);
        let pending = inbox.retained.as_mut().unwrap();
        let last = pending.replacement(&(count - 1).to_string());
        assert_eq!(last, retain.then_some((partition(), Offset(count - 1))));

        pending.set_joining(false);
        inbox.settle_retained();
        assert!(!is_held(&mut inbox));
        assert!(inbox.retained.is_none());
    }
}

/// The dispatcher has pushed a record and not yet said that it has passed it.
#[test]
fn what_is_in_flight_is_above_no_position_while_the_dispatcher_is_at_it() {
    let mut inbox = Inbox::new(LIMITS);
    let position = tail_at(0);
    follow_live(&mut inbox, &position);
    position.begin(Offset(3));
    inbox.push_live(&Image::default(), &position, &mut vec![delivery(2)]);
    let (taken, _) = inbox.take(10, usize::MAX, &Timeline::at(0));
    inbox.sent(1, &taken[0]);
    assert_eq!(inbox.inflight_count(), 1);
    assert_eq!(inbox.positions(), [(partition(), Offset(3))]);
}
