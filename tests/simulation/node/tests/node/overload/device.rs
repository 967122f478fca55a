//! An MQTT client that publishes, subscribes or does both on one connection.
//!
//! The device writes all its messages at once, as one does that empties its buffer. It reads
//! meanwhile, so its acknowledgements queue behind the publishes that the node has not yet read.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    rc::Rc,
    time::Duration,
};

use mainstem_tests::mqtt::{packet, publish};
use tokio::{io::AsyncWriteExt, sync::mpsc};

use super::ledger::{Ledger, RETRY, Source, Tally};
use crate::{
    kafka::Gone,
    mqtt::{Incoming, LEVEL, Mqtt, Outgoing, Packet, read_packet},
};

const PUBACK: u8 = 0x40;
const PUBREC: u8 = 0x50;
const PUBREL: u8 = 0x62;
const PUBCOMP: u8 = 0x70;

pub(super) struct Device<'a> {
    ledger: &'a Ledger,
    name: String,
    pub(super) is_clean: bool,
    /// The time after which the device gives up its first connection. Each further one lasts half
    /// as long again. `None` if the device is patient.
    pub(super) patience: Option<Duration>,
    outbox: Option<Outbox>,
    inbox: Option<Inbox>,
}

struct Outbox {
    source: Source,
    is_retained: bool,
    /// The messages that are not complete, by their number, which is also their packet id.
    stages: RefCell<BTreeMap<u16, Stage>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unsent,
    Sent,
    /// The PUBREC has arrived.
    Received,
}

/// The subscription of a device.
#[derive(Clone)]
pub(super) struct Subscription {
    pub(super) filter: String,
    pub(super) qos: u8,
    /// The time that the device works on each message.
    pub(super) pause: Duration,
    /// True if the device subscribes during the load, and false if the load waits for its SUBACK.
    pub(super) is_late: bool,
}

struct Inbox {
    subscription: Subscription,
    tally: Rc<RefCell<Tally>>,
    is_subscribed: Cell<bool>,
    /// The packet ids of the QoS 2 messages that await a PUBREL.
    unreleased: RefCell<BTreeSet<u16>>,
}

// === impl Device ===

impl<'a> Device<'a> {
    pub(super) fn new(ledger: &'a Ledger, name: &str) -> Self {
        Self {
            ledger,
            name: name.to_owned(),
            is_clean: false,
            patience: None,
            outbox: None,
            inbox: None,
        }
    }

    /// Lets the device publish `source`. Each retained message has a topic of its own.
    pub(super) fn publishing(mut self, source: &Source, is_retained: bool) -> Self {
        self.ledger.expect(&source.name, source.count);
        let stages = (1..=source.count).map(|number| (number, Stage::Unsent));
        self.outbox = Some(Outbox {
            source: source.clone(),
            is_retained,
            stages: RefCell::new(stages.collect()),
        });
        self
    }

    pub(super) fn reading(mut self, subscription: Subscription, tally: Rc<RefCell<Tally>>) -> Self {
        if !subscription.is_late {
            self.ledger.subscribing.update(|count| count + 1);
        }
        self.inbox = Some(Inbox {
            subscription,
            tally,
            is_subscribed: Cell::new(false),
            unreleased: RefCell::default(),
        });
        self
    }

    /// Connects again and again, until the future is dropped.
    pub(super) async fn live(self) {
        let env = self.ledger.env();
        let inbox = self.inbox.as_ref();
        if inbox.is_none_or(|inbox| inbox.subscription.is_late) {
            self.ledger.load_begins().await;
        }
        let mut patience = self.patience;
        loop {
            if let Some(time) = &mut patience {
                let _ = env.timeout(*time, self.connect()).await;
                *time += *time / 2;
            } else {
                self.connect().await;
            }
            env.sleep(RETRY).await;
        }
    }

    /// Opens one connection, and returns at its end.
    async fn connect(&self) {
        let connected = Mqtt::connect(&self.ledger.door, &self.name, self.is_clean).await;
        let Ok((mqtt, _)) = connected else { return };
        let _ = self.talk(mqtt).await;
        if self.patience.is_none() {
            let mut disconnected = self.ledger.disconnected.borrow_mut();
            disconnected.push(self.name.clone());
        }
    }

    async fn talk(&self, mut mqtt: Mqtt) -> Result<(), Gone> {
        if let Some(inbox) = &self.inbox
            && !inbox.is_subscribed.get()
        {
            let Subscription { filter, qos, .. } = &inbox.subscription;
            mqtt.subscribe(1, filter, *qos).await?;
        }
        let (incoming, outgoing) = mqtt.split();
        let (answers, queued) = mpsc::unbounded_channel();
        tokio::select! {
            biased;
            ended = self.read(incoming, answers) => ended,
            ended = self.write(outgoing, queued) => ended,
        }
    }

    async fn write(
        &self,
        mut stream: Outgoing,
        mut answers: mpsc::UnboundedReceiver<Vec<u8>>,
    ) -> Result<(), Gone> {
        if let Some(outbox) = &self.outbox {
            self.ledger.load_begins().await;
            for number in 1..=outbox.source.count {
                while let Ok(answer) = answers.try_recv() {
                    stream.write_all(&answer).await.map_err(|_| Gone)?;
                }
                if let Some(packet) = outbox.send(self.ledger, number) {
                    stream.write_all(&packet).await.map_err(|_| Gone)?;
                }
            }
        }
        while let Some(answer) = answers.recv().await {
            stream.write_all(&answer).await.map_err(|_| Gone)?;
        }
        Ok(())
    }

    async fn read(
        &self,
        mut stream: Incoming,
        answers: mpsc::UnboundedSender<Vec<u8>>,
    ) -> Result<(), Gone> {
        let answer = |first, id: u16| answers.send(packet(first, &id.to_be_bytes())).unwrap();
        loop {
            let received = read_packet(&mut stream).await?;
            match (received, &self.outbox, &self.inbox) {
                (Packet::PubAck(id) | Packet::PubComp(id), Some(outbox), _) => {
                    outbox.complete(self.ledger, id);
                }
                (Packet::PubRec(id), Some(outbox), _) => {
                    outbox.stages.borrow_mut().insert(id, Stage::Received);
                    answer(PUBREL, id);
                }
                (Packet::SubAck(_, granted), _, Some(inbox)) => {
                    assert_eq!(granted, inbox.subscription.qos, "{}", self.name);
                    if !inbox.is_subscribed.replace(true) && !inbox.subscription.is_late {
                        self.ledger.subscribing.update(|count| count - 1);
                    }
                }
                (
                    Packet::Publish {
                        qos, id, payload, ..
                    },
                    _,
                    Some(inbox),
                ) => {
                    if qos < 2 || inbox.unreleased.borrow_mut().insert(id) {
                        inbox.tally.borrow_mut().note(self.ledger, &payload);
                    }
                    if !inbox.subscription.pause.is_zero() {
                        self.ledger.env().sleep(inbox.subscription.pause).await;
                    }
                    if qos > 0 {
                        answer(if qos == 1 { PUBACK } else { PUBREC }, id);
                    }
                }
                (Packet::PubRel(id), _, Some(inbox)) => {
                    inbox.unreleased.borrow_mut().remove(&id);
                    answer(PUBCOMP, id);
                }
                (other, ..) => panic!("{} got {other:?}", self.name),
            }
        }
    }
}

// === impl Outbox ===

impl Outbox {
    /// Returns the packet that a new connection sends for a message, or `None` if the message is
    /// complete.
    fn send(&self, ledger: &Ledger, number: u16) -> Option<Vec<u8>> {
        let stage = *self.stages.borrow().get(&number)?;
        if stage == Stage::Received {
            return Some(packet(PUBREL, &number.to_be_bytes()));
        }
        let Source {
            name, topic, qos, ..
        } = &self.source;
        self.stages.borrow_mut().insert(number, Stage::Sent);
        if *qos == 0 {
            self.complete(ledger, number);
        }
        let topic = if self.is_retained {
            format!("{topic}/{name}/{number}")
        } else {
            format!("{topic}/{name}")
        };
        let flags = u8::from(stage == Stage::Sent) << 3 | qos << 1 | u8::from(self.is_retained);
        let payload = self.source.payload(number);
        Some(publish(
            LEVEL,
            flags,
            topic.as_bytes(),
            number,
            payload.as_bytes(),
        ))
    }

    fn complete(&self, ledger: &Ledger, number: u16) {
        let name = &self.source.name;
        let stage = self.stages.borrow_mut().remove(&number);
        assert!(stage.is_some(), "{name}: {number} is acknowledged twice");
        ledger.finish_one(name);
    }
}
