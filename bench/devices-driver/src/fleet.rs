//! The simulated devices.
//!
//! A device has no task, only an outbox. It answers a packet inside the node's write, where a socket
//! would make a system call. The driver's thread puts readings and commands into the outboxes.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU32, Ordering::SeqCst},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use mainstem_env::{Clock, RealClock};
use parking_lot::Mutex;
use tokio::{io::ReadBuf, sync::Semaphore};

use crate::{
    Outcome,
    packets::{self, Packet},
};

/// The client that sends the commands. It connects first, and the devices are numbered from 1.
const COMMANDER: u32 = 0;
/// The number of devices that are between their CONNECT and their SUBACK at one time.
const CONNECTING_MAX: usize = 1000;
/// The interval at which the driver's thread looks at the fleet's progress.
const LOOK_INTERVAL: Duration = Duration::from_millis(2);
/// The time without progress after which a wait fails.
const PATIENCE: Duration = Duration::from_secs(120);

const READING: &[u8] =
    br#"{"temperature":21.5,"humidity":40.2,"battery":87,"rssi":-71,"state":"running"}"#;

pub(crate) struct Fleet {
    clock: RealClock,
    /// The outboxes of the commander and the devices, by number.
    outboxes: Vec<Mutex<Outbox>>,
    /// True if the node must have a session for each device.
    expects_sessions: bool,
    /// The places for clients that are connecting.
    places: Semaphore,
    next_client: AtomicU32,
    online: AtomicU32,
    published: AtomicU32,
    acknowledged: AtomicU32,
    /// The latency of each command that has arrived.
    latencies: Mutex<Vec<Duration>>,
    /// The first unexpected event.
    failure: OnceLock<String>,
}

#[derive(Default)]
struct Outbox {
    /// The bytes that the node has not read. An empty outbox holds no allocation.
    bytes: Vec<u8>,
    reader: Option<Waker>,
    is_closed: bool,
}

fn topic(first_level: &str, client: u32) -> String {
    format!("{first_level}/{client:07}")
}

// === impl Fleet: the driver's side ===

impl Fleet {
    pub(crate) fn new(devices: u32, expects_sessions: bool) -> Arc<Self> {
        Arc::new(Self {
            clock: RealClock::new(),
            outboxes: (0..=devices).map(|_| Mutex::default()).collect(),
            expects_sessions,
            places: Semaphore::new(0),
            next_client: AtomicU32::new(COMMANDER),
            online: AtomicU32::new(0),
            published: AtomicU32::new(0),
            acknowledged: AtomicU32::new(0),
            latencies: Mutex::default(),
            failure: OnceLock::new(),
        })
    }

    pub(crate) fn devices(&self) -> u32 {
        self.outboxes.len() as u32 - 1
    }

    /// Returns the memory of the devices' state, which is no part of the node's.
    pub(crate) fn own_bytes(&self) -> u64 {
        size_of_val(self.outboxes.as_slice()) as u64
    }

    pub(crate) fn now(&self) -> Duration {
        self.clock.now()
    }

    pub(crate) fn connect_commander(&self) -> Outcome<()> {
        self.places.add_permits(1);
        self.wait("online clients", 1, || self.online.load(SeqCst))
    }

    /// Creates the Kafka topics of the fleet, each by a publish that no device subscribes to.
    pub(crate) fn create_topics(&self) -> Outcome<()> {
        for first_level in ["commands", "readings", "state"] {
            self.publish(COMMANDER, &format!("{first_level}/none"), b"");
        }
        self.wait_for_acknowledgements()
    }

    /// Returns once every device is online and has its subscription.
    pub(crate) fn connect_devices(&self) -> Outcome<()> {
        self.places.add_permits(CONNECTING_MAX);
        self.wait("online clients", self.devices() + 1, || {
            self.online.load(SeqCst)
        })
    }

    pub(crate) fn send_reading(&self, device: u32) {
        self.publish(device, &topic("readings", device), READING);
    }

    /// Publishes a command for `device`, whose payload is the present time.
    pub(crate) fn send_command(&self, device: u32) {
        let sent_ns = self.now().as_nanos() as u64;
        self.publish(
            COMMANDER,
            &topic("commands", device),
            &sent_ns.to_be_bytes(),
        );
    }

    pub(crate) fn wait_for_acknowledgements(&self) -> Outcome<()> {
        let published = self.published.load(SeqCst);
        self.wait("PUBACKs", published, || self.acknowledged.load(SeqCst))
    }

    /// Waits until `count` commands have arrived, and returns their latencies in ascending order.
    pub(crate) fn wait_for_commands(&self, count: u32) -> Outcome<Vec<Duration>> {
        self.wait("commands", count, || self.latencies.lock().len() as u32)?;

        let mut latencies = std::mem::take(&mut *self.latencies.lock());
        latencies.sort_unstable();
        Ok(latencies)
    }

    /// Fails if a client has lost its connection, or has received something unexpected.
    pub(crate) fn check(&self) -> Outcome<()> {
        match self.failure.get() {
            Some(failure) => Err(failure.as_str().into()),
            None => Ok(()),
        }
    }

    fn wait(&self, what: &str, goal: u32, count: impl Fn() -> u32) -> Outcome<()> {
        let mut reached = 0;
        let mut progressed_at = self.now();
        while reached < goal {
            std::thread::sleep(LOOK_INTERVAL);
            self.check()?;

            let counted = count();
            if counted > reached {
                reached = counted;
                progressed_at = self.now();
            } else if self.now() - progressed_at > PATIENCE {
                return Err(format!("timed out with {reached} of {goal} {what}").into());
            }
        }
        Ok(())
    }

    fn publish(&self, client: u32, topic: &str, payload: &[u8]) {
        let number = self.published.fetch_add(1, SeqCst);
        let id = (number % u32::from(u16::MAX)) as u16 + 1;
        self.send(client, &packets::publish(topic, id, payload));
    }

    fn send(&self, client: u32, packet: &[u8]) {
        let mut outbox = self.outboxes[client as usize].lock();
        outbox.bytes.extend_from_slice(packet);
        let reader = outbox.reader.take();
        drop(outbox);

        if let Some(reader) = reader {
            reader.wake();
        }
    }
}

// === impl Fleet: the network's side ===

impl Fleet {
    /// Waits until another client connects, and returns its number.
    pub(crate) async fn next_connection(&self) -> u32 {
        let place = self.places.acquire().await;
        place.expect("the semaphore is never closed").forget();

        let client = self.next_client.fetch_add(1, SeqCst);
        if client > self.devices() {
            return std::future::pending().await;
        }

        let client_id = format!("device-{client:07}");
        self.send(
            client,
            &packets::connect(&client_id, &topic("state", client)),
        );
        client
    }

    pub(crate) fn has_unread(&self, client: u32) -> bool {
        !self.outboxes[client as usize].lock().bytes.is_empty()
    }

    /// Moves bytes from the client's outbox to the node's `buffer`.
    pub(crate) fn poll_read(
        &self,
        client: u32,
        context: &Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<()> {
        let mut outbox = self.outboxes[client as usize].lock();
        if outbox.bytes.is_empty() && !outbox.is_closed {
            outbox.reader = Some(context.waker().clone());
            return Poll::Pending;
        }

        let count = outbox.bytes.len().min(buffer.remaining());
        buffer.put_slice(&outbox.bytes[..count]);
        outbox.bytes = outbox.bytes[count..].to_vec();
        Poll::Ready(())
    }

    /// Lets the client answer a packet of the node.
    pub(crate) fn receive(&self, client: u32, packet: &Packet<'_>) {
        match *packet {
            Packet::Accepted { has_session } if has_session != self.expects_sessions => {
                self.fail(client, &format!("Session Present is {has_session}"));
            }
            Packet::Accepted { has_session: false } => {
                self.send(client, &packets::subscribe(&topic("commands", client)));
            }
            Packet::Accepted { has_session: true } | Packet::Subscribed => {
                self.online.fetch_add(1, SeqCst);
                if client != COMMANDER {
                    self.places.add_permits(1);
                }
            }
            Packet::PublishAcknowledged => {
                self.acknowledged.fetch_add(1, SeqCst);
            }
            Packet::Publish { id, payload } => self.receive_command(client, id, payload),
            Packet::Unexpected(bytes) => {
                self.fail(client, &format!("unexpected packet {bytes:02x?}"));
            }
        }
    }

    /// Closes the client's end, because the node has closed its own.
    pub(crate) fn close(&self, client: u32) {
        self.outboxes[client as usize].lock().is_closed = true;
        // An empty packet wakes the reader, which then finds the end of the stream.
        self.send(client, &[]);
        self.fail(client, "the node has closed the connection");
    }

    fn receive_command(&self, client: u32, id: u16, payload: &[u8]) {
        let Ok(sent_ns) = payload.try_into().map(u64::from_be_bytes) else {
            return self.fail(client, "a message is not a command");
        };

        let latency = self.now().saturating_sub(Duration::from_nanos(sent_ns));
        self.latencies.lock().push(latency);
        self.send(client, &packets::acknowledge(id));
    }

    fn fail(&self, client: u32, what: &str) {
        self.failure
            .get_or_init(|| format!("client {client}: {what}"));
    }
}
