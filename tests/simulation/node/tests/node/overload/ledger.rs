//! The messages of an overload, and the work that its clients still wait for.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mainstem_env::Env;

use crate::node::Door;

/// The pause before a client tries again.
pub(super) const RETRY: Duration = Duration::from_millis(50);

/// The messages of one publisher or producer, which are numbered from 1.
#[derive(Clone)]
pub(super) struct Source {
    pub(super) name: String,
    /// The Kafka topic, which is also the first level of the MQTT topic.
    pub(super) topic: &'static str,
    /// An idempotent producer counts as QoS 2.
    pub(super) qos: u8,
    pub(super) count: u16,
    pub(super) bytes: usize,
}

/// The promise to a reader, besides that every message arrives.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Promise {
    AnyOrder,
    InOrder,
    /// In order, and without a duplicate of a message of QoS 2.
    ExactlyOnce,
}

/// The messages that one reader, or one shared subscription, has received.
pub(super) struct Tally {
    name: String,
    promise: Promise,
    received: Vec<(Source, BTreeSet<u16>)>,
}

/// The state that all clients of a run share.
pub(super) struct Ledger {
    pub(super) door: Door,
    /// The number of acknowledgements and messages that each client still waits for.
    open: RefCell<BTreeMap<String, usize>>,
    /// The readers whose SUBACK must arrive before the load begins.
    pub(super) subscribing: Cell<usize>,
    /// The patient clients whose connections a node has closed.
    pub(super) disconnected: RefCell<Vec<String>>,
    /// The longest time that a connected client has waited for a PINGRESP.
    pub(super) longest_ping: Cell<Duration>,
}

// === impl Source ===

impl Source {
    pub(super) fn payload(&self, number: u16) -> String {
        let filling = (number % 10).to_string().repeat(self.bytes);
        format!("{}:{number}:{filling}", self.name)
    }
}

// === impl Tally ===

impl Tally {
    /// Creates the tally of a reader that must receive all messages of `sources`.
    pub(super) fn new(ledger: &Ledger, name: &str, promise: Promise, sources: &[Source]) -> Self {
        let mut received = Vec::new();
        for source in sources {
            ledger.expect(name, source.count);
            received.push((source.clone(), BTreeSet::new()));
        }
        Self {
            name: name.to_owned(),
            promise,
            received,
        }
    }

    /// Counts a message, and panics if the message breaks the promise.
    pub(super) fn note(&mut self, ledger: &Ledger, payload: &str) {
        let reader = &self.name;
        let mut fields = payload.splitn(3, ':');
        let name = fields.next().expect("a name");
        let number: u16 = fields.next().expect("a number").parse().expect("a number");
        let mut received = self.received.iter_mut();
        let Some((source, numbers)) = received.find(|(source, _)| source.name == name) else {
            panic!("{reader} got a message of {name}, which has another topic");
        };
        let is_intact = payload == source.payload(number);
        assert!(is_intact, "{reader} got a corrupt {number} of {name}");
        if !numbers.insert(number) {
            let may_repeat = self.promise != Promise::ExactlyOnce || source.qos < 2;
            assert!(may_repeat, "{reader} got {number} of {name} twice");
            return;
        }
        let next = numbers.len();
        assert!(
            self.promise == Promise::AnyOrder || usize::from(number) == next,
            "{reader} got {number} of {name} instead of {next}"
        );
        ledger.finish_one(reader);
    }
}

// === impl Ledger ===

impl Ledger {
    pub(super) fn new(door: Door) -> Self {
        Self {
            door,
            open: RefCell::default(),
            subscribing: Cell::new(0),
            disconnected: RefCell::default(),
            longest_ping: Cell::default(),
        }
    }

    pub(super) fn env(&self) -> &Env {
        &self.door.clients
    }

    /// Adds `count` acknowledgements or messages to those that `client` waits for.
    pub(super) fn expect(&self, client: &str, count: u16) {
        *self.open.borrow_mut().entry(client.to_owned()).or_default() += usize::from(count);
    }

    pub(super) fn finish_one(&self, client: &str) {
        let mut open = self.open.borrow_mut();
        let count = open.get_mut(client).expect("the client waits");
        *count -= 1;
        if *count == 0 {
            open.remove(client);
        }
    }

    /// The number of acknowledgements and messages that all clients together wait for.
    pub(super) fn open_count(&self) -> usize {
        self.open.borrow().values().sum()
    }

    /// Describes the clients that wait, for the message of a failure.
    pub(super) fn describe(&self) -> String {
        let (open, disconnected) = (self.open.borrow(), self.disconnected.borrow());
        format!("waiting: {open:?}; disconnected: {disconnected:?}")
    }

    /// Waits until the readers have subscribed.
    pub(super) async fn load_begins(&self) {
        while self.subscribing.get() > 0 {
            self.env().sleep(RETRY).await;
        }
    }
}
