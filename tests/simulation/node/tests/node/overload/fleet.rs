//! The clients of an overload. Each group sends or reads several times its share of the budget.

use std::{cell::RefCell, rc::Rc, time::Duration};

use futures_util::{FutureExt as _, future::LocalBoxFuture};
use mainstem_simulation::Dice;

use super::{
    device::{Device, Subscription},
    idlers, kafka,
    ledger::{Ledger, Promise, Source, Tally},
};
use crate::kafka::Gone;

pub(super) const TOPICS: [&str; 9] = [
    "sensors", "meters", "pictures", "chat", "video", "firmware", "bulk", "news", "state",
];

/// A client, which works until it is dropped or has nothing left to send.
pub(super) type Client<'a> = LocalBoxFuture<'a, ()>;

struct Fleet<'a> {
    ledger: &'a Ledger,
    dice: Dice,
    large_bytes: usize,
    clients: Vec<Client<'a>>,
}

/// Returns the clients that store the retained messages before the load.
pub(super) fn retaining(ledger: &Ledger, large_bytes: usize) -> Vec<Client<'_>> {
    let publish = |source: Source| {
        let device = Device::new(ledger, &source.name).publishing(&source, true);
        device.live().boxed_local()
    };
    retained(large_bytes).into_iter().map(publish).collect()
}

/// Returns the clients of the load. QoS 0 and clean sessions need a run without a restart.
pub(super) fn load(
    ledger: &Ledger,
    dice: Dice,
    large_bytes: usize,
    has_restart: bool,
) -> Vec<Client<'_>> {
    let mut fleet = Fleet {
        ledger,
        dice,
        large_bytes,
        clients: Vec::new(),
    };
    fleet.add_sensors();
    fleet.add_large_messages();
    fleet.add_talkers("chat", &sources("chat", 4, 1, 40, 4000));
    fleet.add_talkers("video", &sources("video", 2, 2, 2, large_bytes));
    fleet.add_kafka();
    fleet.add_readers_of_retained();
    if !has_restart {
        fleet.add_qos_0();
    }
    for _ in 0..2 {
        fleet.add_idler(idlers::half_connect(ledger));
    }
    fleet.add_idler(idlers::half_publish(ledger, large_bytes));
    fleet.add_idler(idlers::half_request(ledger));
    fleet.add_idler(idlers::bystander(ledger));
    fleet.clients
}

/// Returns `clients` sources, each with `count` messages of `bytes`.
fn sources(topic: &'static str, clients: u16, qos: u8, count: u16, bytes: usize) -> Vec<Source> {
    let source = |number| Source {
        name: format!("{topic}{bytes}x{number}"),
        topic,
        qos,
        count,
        bytes,
    };
    (0..clients).map(source).collect()
}

fn retained(large_bytes: usize) -> Vec<Source> {
    let small = sources("state", 1, 1, 40, 8000);
    [small, sources("state", 1, 1, 1, large_bytes)].concat()
}

// === impl Fleet ===

impl<'a> Fleet<'a> {
    /// Many small messages at QoS 1 and 2, with impatient clients and a shared subscription.
    fn add_sensors(&mut self) {
        let sensors = sources("sensors", 16, 1, 50, 1500);
        let meters = sources("meters", 6, 2, 30, 3000);
        for (qos, group) in [(1, &sensors), (2, &meters)] {
            self.add_publishers(group);
            let steady = self.reader(group, qos, 2);
            let mut impatient = self.reader(group, qos, 5);
            impatient.patience = Some(self.millis(50, 500));
            self.add(steady);
            self.add(impatient);
            self.add_consumer(group);
        }
        let tally = self.tally("workers", Promise::AnyOrder, &sensors);
        for number in 0..3 {
            let mut subscription = self.subscription("sensors", 1, 30);
            subscription.filter.insert_str(0, "$share/workers/");
            let worker = Device::new(self.ledger, &format!("worker{number}"));
            let mut worker = worker.reading(subscription, tally.clone());
            worker.patience = (number == 0).then(|| self.millis(50, 500));
            self.add(worker);
        }
    }

    /// Large messages, for slow readers and for one that never reads.
    fn add_large_messages(&mut self) {
        let pictures = sources("pictures", 4, 1, 2, self.large_bytes);
        self.add_publishers(&pictures);
        for _ in 0..6 {
            let reader = self.reader(&pictures, 1, 500);
            self.add(reader);
        }
        self.add_consumer(&pictures);
        self.add_idler(idlers::deaf_device(self.ledger, "pictures", 1));
    }

    /// Devices that each read what all of them publish, on the same connection.
    fn add_talkers(&mut self, topic: &str, group: &[Source]) {
        for source in group {
            let subscription = self.subscription(topic, source.qos, 10);
            let name = format!("{}reads", source.name);
            let tally = self.tally(&name, Promise::ExactlyOnce, group);
            let talker = Device::new(self.ledger, &source.name).publishing(source, false);
            self.add(talker.reading(subscription, tally));
        }
        self.add_consumer(group);
    }

    /// Producers whose records go to slow devices, and to consumers.
    fn add_kafka(&mut self) {
        let firmware = sources("firmware", 1, 2, 60, 16_000);
        let bulk = sources("bulk", 6, 2, 5, 80_000);
        for source in firmware.iter().chain(&bulk) {
            let producer = kafka::produce(self.ledger, source.clone());
            self.clients.push(producer.boxed_local());
        }
        for _ in 0..12 {
            let reader = self.reader(&firmware, 1, 150);
            self.add(reader);
        }
        for qos in [0, 1, 1] {
            self.add_idler(idlers::deaf_device(self.ledger, "firmware", qos));
        }
        for _ in 0..4 {
            self.add_consumer(&bulk);
        }
        self.add_idler(idlers::deaf_consumer(self.ledger, "bulk"));
    }

    fn add_readers_of_retained(&mut self) {
        for number in 0..4 {
            let name = format!("late{number}");
            let mut subscription = self.subscription("state", 1, 100);
            subscription.is_late = true;
            let tally = self.tally(&name, Promise::AnyOrder, &retained(self.large_bytes));
            self.add(Device::new(self.ledger, &name).reading(subscription, tally));
        }
    }

    /// Pressure by itself drops no message, so those of QoS 0 and of clean sessions arrive too.
    fn add_qos_0(&mut self) {
        let news = [
            sources("news", 3, 0, 50, 3000),
            sources("news", 1, 1, 50, 2000),
        ];
        let news = news.concat();
        for source in &news {
            self.add(Device::new(self.ledger, &source.name).publishing(source, false));
        }
        for qos in [0, 0, 1] {
            let mut reader = self.reader(&news, qos, 40);
            reader.is_clean = true;
            self.add(reader);
        }
        self.add_consumer(&news);
    }

    /// Adds a device for each source. Every third device is impatient.
    fn add_publishers(&mut self, group: &[Source]) {
        for (index, source) in group.iter().enumerate() {
            let mut device = Device::new(self.ledger, &source.name).publishing(source, false);
            device.patience = (index % 3 == 2).then(|| self.millis(50, 500));
            self.add(device);
        }
    }

    fn add_consumer(&mut self, group: &[Source]) {
        let topic = group[0].topic;
        let name = format!("{topic}consumer{}", self.clients.len());
        let tally = Tally::new(self.ledger, &name, Promise::ExactlyOnce, group);
        let consumer = kafka::consume(self.ledger, topic, tally, self.millis(100, 500));
        self.clients.push(consumer.boxed_local());
    }

    fn add_idler(&mut self, idler: impl Future<Output = Result<(), Gone>> + 'a) {
        // A node may close the connection of any idler.
        self.clients.push(idler.map(drop).boxed_local());
    }

    fn add(&mut self, device: Device<'a>) {
        self.clients.push(device.live().boxed_local());
    }

    /// Returns a device that reads `group`, and works on each message for up to `pause_ms_max`.
    fn reader(&mut self, group: &[Source], qos: u8, pause_ms_max: u64) -> Device<'a> {
        let topic = group[0].topic;
        let name = format!("{topic}reader{}", self.dice.below(1 << 30));
        let promise = match qos {
            2 => Promise::ExactlyOnce,
            _ => Promise::InOrder,
        };
        let subscription = self.subscription(topic, qos, pause_ms_max);
        Device::new(self.ledger, &name).reading(subscription, self.tally(&name, promise, group))
    }

    fn subscription(&mut self, topic: &str, qos: u8, pause_ms_max: u64) -> Subscription {
        Subscription {
            filter: format!("{topic}/#"),
            qos,
            pause: self.millis(0, pause_ms_max),
            is_late: false,
        }
    }

    fn tally(&self, name: &str, promise: Promise, group: &[Source]) -> Rc<RefCell<Tally>> {
        Rc::new(RefCell::new(Tally::new(self.ledger, name, promise, group)))
    }

    fn millis(&mut self, least: u64, most: u64) -> Duration {
        Duration::from_millis(least + self.dice.below(most - least))
    }
}
