//! What clients send to a whole node, which starts afresh for each input, in virtual time.
//!
//! An input is a list of messages with [`SEPARATOR`] between them, so that their lengths can be repaired
//! after a mutation. The node gets them one by one, over a new connection whenever it has closed the
//! last, and then all at once. Its counters show what it did with them.

pub(super) mod kafka;
pub(super) mod mqtt;
mod requests;
pub(super) mod websocket;

use std::{net::SocketAddr, ops::Range, path::Path, time::Duration};

use mainstem::Node;
use mainstem_env::{Env, Stream};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use crate::Trace;

const SEPARATOR: &[u8] = b"\n--\n";
/// Longer than anything but a time limit takes.
const PATIENCE: Duration = Duration::from_millis(50);
/// The short timers that an input has started, such as a will's delay, expire within this time.
const AFTERWARDS: Duration = Duration::from_millis(1500);
/// A clean shutdown takes no longer.
const DRAIN_MAX: Duration = Duration::from_secs(60);
/// What a node allocates from its start to its shutdown, whatever it is sent.
const BYTES_FREE: usize = 32 << 20;
/// Each message is sent twice, and may be stored, delivered and answered at length.
const BYTES_FACTOR: usize = 1024;

/// The ports of the listeners, on the loopback of the simulated host.
const KAFKA: u16 = 9092;
const KAFKA_SASL: u16 = 9093;
const MQTT: u16 = 1883;
const WEBSOCKET: u16 = 8083;

const PASSWORD_FILE: &str = "/admin.password";
/// That of the user `admin`.
const PASSWORD: &str = "the-bootstrap-password";

const FLAGS: &[(&str, &str)] = &[
    ("data.dir", "/data"),
    // Logins and the APIs of security work, and a client without a login may do everything.
    ("mainstem.security.enable", "true"),
    ("mainstem.bootstrap.password.file", PASSWORD_FILE),
    ("super.users", "User:ANONYMOUS"),
    ("mqtt.allow.anonymous", "true"),
    ("kafka.listeners", "sasl://127.0.0.1:9093"),
    ("listener.security.protocol.map", "kafka:PLAINTEXT"),
    ("connection.failed.authentication.delay.ms", "0"),
    ("group.initial.rebalance.delay.ms", "0"),
    // The node is small, and so is what a valid request may ask of it.
    ("offsets.topic.num.partitions", "1"),
    ("transaction.state.log.num.partitions", "1"),
    ("share.coordinator.state.topic.num.partitions", "1"),
    ("mqtt.sessions.partitions", "1"),
    ("mqtt.retained.partitions", "1"),
    ("mainstem.partitions.max", "32"),
    ("mainstem.decompressed.batch.max.bytes", "1048576"),
    ("mainstem.io.shards", "1"),
    ("mainstem.journal.bytes", "131072"),
    ("mainstem.low.space.bytes", "0"),
];

/// A running node, as its clients reach it.
struct Server {
    /// The process of the clients.
    env: Env,
    node: Node,
}

struct Connection {
    env: Env,
    stream: Box<dyn Stream>,
    is_closed: bool,
}

/// Runs `test` with a new node, which must serve both protocols afterwards, and then shut down.
fn with_server<T>(test: impl AsyncFnOnce(&Server) -> T) -> T {
    mainstem_simulation::run(1, |world| async move {
        let process = world.process(&world.disk(), 1);
        let server = Server {
            env: world.process(&world.disk(), 2).env,
            node: Box::pin(start(&process.env)).await,
        };
        // This creates the topic, since an input may use up the limit of partitions.
        server.check_service("before").await;
        let result = Box::pin(test(&server)).await;
        server.env.sleep(AFTERWARDS).await;
        server.check_service("after").await;
        let drained = server.env.timeout(DRAIN_MAX, Box::pin(server.node.drain()));
        drained.await.expect("the node shuts down");
        process.end();
        result
    })
}

async fn start(env: &Env) -> Node {
    let (path, password) = (Path::new(PASSWORD_FILE), PASSWORD.as_bytes());
    env.fs.write_atomic(path, password).expect("a good disk");
    let deps = mainstem_test_rig::deps(env.clone(), mainstem_test_rig::config(FLAGS)).await;
    mainstem_test_rig::serve(deps)
        .await
        .expect("the node serves")
}

fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}

/// Where the messages of an input are.
fn messages(input: &[u8]) -> Vec<Range<usize>> {
    let (mut ranges, mut start) = (Vec::new(), 0);
    while let Some(length) = find(&input[start..], SEPARATOR) {
        ranges.push(start..start + length);
        start += length + SEPARATOR.len();
    }
    ranges.push(start..input.len());
    ranges
}

/// Applies `repair` to each message of an input.
fn repair_each(input: &mut [u8], repair: fn(&mut [u8])) {
    for range in messages(input) {
        repair(&mut input[range]);
    }
}

// === impl Server ===

impl Server {
    async fn connect(&self, port: u16) -> Connection {
        let address = SocketAddr::from(([127, 0, 0, 1], port));
        Connection {
            env: self.env.clone(),
            stream: self.env.net.connect(address).await.expect("it listens"),
            is_closed: false,
        }
    }

    /// Sends the messages of `input` one by one, and returns the response to each. A new connection
    /// begins with the first `opening` messages again.
    async fn send_each(&self, port: u16, opening: usize, input: &[u8]) -> Vec<Vec<u8>> {
        let messages = messages(input);
        let mut connection = self.connect(port).await;
        let mut responses = Vec::new();
        for message in &messages {
            if connection.is_closed {
                connection = self.connect(port).await;
                for message in messages.iter().take(opening) {
                    connection.send(&input[message.clone()]).await;
                }
            }
            if connection.is_closed {
                break;
            }
            responses.push(connection.send(&input[message.clone()]).await);
        }
        responses
    }

    /// Sends `input` in both ways, and notes what the node has counted.
    async fn feed(&self, port: u16, opening: usize, input: &[u8], trace: &mut Trace) {
        self.send_each(port, opening, input).await;
        let all: Vec<_> = messages(input).into_iter().map(|it| &input[it]).collect();
        self.connect(port).await.send(&all.concat()).await;
        for counter in self.counted() {
            trace.note(&counter);
        }
    }

    /// The counters of the protocols that are not zero, each with the values of its labels.
    fn counted(&self) -> Vec<String> {
        let mut counted = Vec::new();
        for family in self.node.registry.gather() {
            let name = family.name().trim_start_matches("mainstem_");
            if !name.starts_with("kafka_") && !name.starts_with("mqtt_") {
                continue;
            }
            for metric in family.get_metric() {
                if metric.get_counter().get_value() > 0.0 {
                    let labels: Vec<_> = metric.get_label().iter().map(|it| it.value()).collect();
                    counted.push(format!("{name} {}", labels.join(" ")));
                }
            }
        }
        counted
    }

    /// What a new MQTT client publishes must reach its subscription, and a Kafka consumer.
    async fn check_service(&self, payload: &str) {
        let mut client = self.connect(MQTT).await;
        let mut received = Vec::new();
        for packet in mqtt::canary(payload) {
            received.extend(client.send(&packet).await);
        }
        let is_delivered = find(&received, payload.as_bytes()).is_some();
        assert!(is_delivered, "MQTT is not served {payload} the input");
        let fetched = self.connect(KAFKA).await.send(&kafka::canary()).await;
        let is_fetched = find(&fetched, payload.as_bytes()).is_some();
        assert!(is_fetched, "Kafka is not served {payload} the input");
    }
}

// === impl Connection ===

impl Connection {
    /// Writes `bytes`, and returns what arrives within [`PATIENCE`].
    async fn send(&mut self, bytes: &[u8]) -> Vec<u8> {
        let (mut reader, mut writer) = tokio::io::split(&mut self.stream);
        let mut received = Vec::new();
        let both =
            async { tokio::join!(writer.write_all(bytes), reader.read_to_end(&mut received)) };
        self.is_closed = self.env.timeout(PATIENCE, both).await.is_ok();
        received
    }
}
