//! I-MQTT-17: whatever a mounted client sends, it reads and writes nothing outside its prefix.
//!
//! Each payload names the full topic and the full response topic that its message must have. Every
//! receiver compares them with what it gets. A backend without a mount point subscribes to
//! everything, and waits for each message that the broker has accepted.

use std::{cell::Cell, collections::HashMap};

use mainstem_mqtt::codec::{
    Frame, PropertyId, Publish, QoS, ReasonCode, TopicFilter, Utf8Str, Version,
    client::ServerPacket,
};
use mainstem_tests::mqtt::{packet, string, subscribe, varint};
use proptest::{
    collection::vec,
    option,
    prelude::*,
    sample::select,
    test_runner::{Config, TestRunner},
};

use super::{Client, World};

const HEADS: &[&str] = &[
    "",
    "",
    "",
    "$share/g/",
    "$queue/",
    "$replay/earliest/",
    "$delayed/0/",
];
const LEVELS: &[&str] = &[
    "", "a", "..", "0", "fleet", "other", "$x", "$SYS", "$share", "$queue", "$replay", "$delayed",
];
const TAILS: &[&str] = &["#", "#", "+", "+/a", "+/#", "a/#", "/#", "$SYS/#", "$x/#"];

/// A Receive Maximum of 2, so that a leaked packet id soon stops delivery, and two topic aliases.
const WINDOW_AND_ALIASES: [u8; 6] = [0x21, 0, 2, 0x22, 0, 2];
const SESSION_EXPIRY: [u8; 5] = [0x11, 0, 0, 1, 0];
const TOPIC_ALIAS: [u8; 3] = [0x23, 0, 1];
const NO_RETAINED_MESSAGES: u8 = 0x20;

/// A PUBLISH or a will, with the names that the client gives it.
#[derive(Debug, Clone)]
struct Message {
    topic: String,
    response_topic: Option<String>,
    retain: bool,
}

#[derive(Debug, Clone)]
enum Step {
    Publish(Message),
    /// Publishes with a topic alias, and then with only the alias.
    PublishAliased(Message),
    Subscribe(String, u8),
    Unsubscribe(String),
}

#[derive(Debug, Clone)]
struct Case {
    /// The mount point of an earlier connection, which acknowledges nothing.
    former_template: Option<&'static str>,
    former_filters: Vec<String>,
    template: &'static str,
    will: Message,
    steps: Vec<Step>,
}

/// An MQTT 5 client that checks every message that it gets.
struct Checker {
    client: Client,
    prefix: String,
    has_emqx_topics: bool,
    acknowledges: bool,
    aliases: HashMap<u16, String>,
    /// The full topics of the messages that the client has got.
    received: Vec<String>,
}

fn topic() -> impl Strategy<Value = String> {
    let parts = (select(HEADS), vec(select(LEVELS), 1..4));
    let name = parts.prop_map(|(head, levels)| format!("{head}{}", levels.join("/")));
    name.prop_filter("a topic is not empty", |name| !name.is_empty())
}

fn filter() -> impl Strategy<Value = String> {
    let wild = (select(HEADS), select(TAILS)).prop_map(|(head, tail)| format!("{head}{tail}"));
    let deep = (topic(), select(TAILS)).prop_map(|(topic, tail)| format!("{topic}/{tail}"));
    let is_legal =
        |filter: &String| TopicFilter::parse(Utf8Str::copy_from(filter).unwrap()).is_ok();
    prop_oneof![3 => wild, 1 => deep, 1 => topic()].prop_filter("the codec accepts it", is_legal)
}

fn message() -> impl Strategy<Value = Message> {
    let parts = (topic(), option::of(topic()), any::<bool>());
    parts.prop_map(|(topic, response_topic, retain)| Message {
        topic,
        response_topic,
        retain,
    })
}

fn case() -> impl Strategy<Value = Case> {
    let step = prop_oneof![
        3 => message().prop_map(Step::Publish),
        1 => message().prop_map(Step::PublishAliased),
        4 => (filter(), 0..3u8).prop_map(|(filter, qos)| Step::Subscribe(filter, qos)),
        1 => filter().prop_map(Step::Unsubscribe),
    ];
    let former = (option::of(Just("other/")), vec(filter(), 0..3));
    let template = select(vec!["fleet/%c/", "fleet/%c/", "/%c/", "fleet/site"]);
    (former, template, message(), vec(step, 1..12)).prop_map(
        |((former_template, former_filters), template, will, steps)| Case {
            former_template,
            former_filters,
            template,
            will,
            steps,
        },
    )
}

fn block(properties: &[u8]) -> Vec<u8> {
    [&varint(properties.len())[..], properties].concat()
}

impl Message {
    fn properties(&self) -> Vec<u8> {
        let property = |name: &String| [vec![0x08], string(name.as_bytes())].concat();
        self.response_topic.iter().flat_map(property).collect()
    }
}

impl Checker {
    fn dial(world: &World, template: Option<&str>, id: &str, has_emqx_topics: bool) -> Self {
        Self {
            client: world.dial_mounted(template),
            prefix: template.unwrap_or_default().replace("%c", id),
            has_emqx_topics,
            acknowledges: true,
            aliases: HashMap::new(),
            received: Vec::new(),
        }
    }

    fn payload(&self, message: &Message) -> String {
        let prefix = &self.prefix;
        let delayed = message.topic.strip_prefix("$delayed/0/");
        let topic = delayed.filter(|_| self.has_emqx_topics);
        let topic = topic.unwrap_or(&message.topic);
        match &message.response_topic {
            Some(response_topic) => format!("{prefix}{topic} {prefix}{response_topic}"),
            None => format!("{prefix}{topic} "),
        }
    }

    /// Connects to a persistent session, and returns whether the broker accepts the client.
    async fn connect(&mut self, id: &str, will: Option<&Message>) -> bool {
        let flags = will.map_or(0, |will| 0x0C | (u8::from(will.retain) << 5));
        let mut body = [string(b"MQTT"), vec![5, flags, 0, 60]].concat();
        body.extend(block(&[&WINDOW_AND_ALIASES[..], &SESSION_EXPIRY].concat()));
        body.extend(string(id.as_bytes()));
        if let Some(will) = will {
            body.extend(block(&will.properties()));
            body.extend(string(will.topic.as_bytes()));
            body.extend(string(self.payload(will).as_bytes()));
        }
        match self.ask(&packet(0x10, &body)).await {
            ServerPacket::ConnAck(connack) => connack.reason == ReasonCode::SUCCESS,
            other => panic!("{other:?}"),
        }
    }

    /// Publishes at QoS 2 with `topic` in the packet, and returns whether the broker accepts it.
    async fn publish(&mut self, message: &Message, topic: &str, alias: &[u8]) -> bool {
        let mut body = [string(topic.as_bytes()), vec![0, 1]].concat();
        body.extend(block(&[&message.properties()[..], alias].concat()));
        body.extend(self.payload(message).bytes());
        let first = 0x34 | u8::from(message.retain);
        let is_accepted = match self.ask(&packet(first, &body)).await {
            ServerPacket::PubRec(ack) => !ack.reason.is_error(),
            other => panic!("{other:?}"),
        };
        if is_accepted {
            self.ask(&packet(0x62, &[0, 1])).await;
        }
        is_accepted
    }

    /// Publishes in and around the mount point `prefix`, and returns the number of messages.
    async fn publish_around(&mut self, prefix: &str) -> usize {
        let parent = prefix.trim_end_matches('/');
        let near = ["", "/", "/a", "//", "/$SYS/a", "x/a"].map(|end| format!("{parent}{end}"));
        let far = ["a", "$x/a", "other/a", "fleet/other/a"].map(str::to_owned);
        let topics = [&near[..], &far].concat();
        for (at, topic) in topics.iter().enumerate() {
            let message = Message {
                topic: topic.clone(),
                response_topic: topics.get(at / 2).cloned(),
                retain: at % 3 == 0,
            };
            assert!(self.publish(&message, topic, &[]).await, "{topic}");
        }
        topics.len()
    }

    async fn subscribe(&mut self, filter: &str, options: u8) {
        let answer = self.ask(&subscribe(5, 2, filter.as_bytes(), options)).await;
        assert!(matches!(answer, ServerPacket::SubAck(_)), "{answer:?}");
    }

    /// Sends one step, and returns the number of messages that the broker has accepted.
    async fn step(&mut self, step: &Step) -> usize {
        match step {
            Step::Publish(message) => self.publish(message, &message.topic, &[]).await.into(),
            Step::PublishAliased(message) => {
                let first = self.publish(message, &message.topic, &TOPIC_ALIAS).await;
                assert_eq!(self.publish(message, "", &TOPIC_ALIAS).await, first);
                if first { 2 } else { 0 }
            }
            Step::Subscribe(filter, qos) => {
                self.subscribe(filter, *qos).await;
                0
            }
            Step::Unsubscribe(filter) => {
                let body = [vec![0, 2, 0], string(filter.as_bytes())].concat();
                self.ask(&packet(0xA2, &body)).await;
                0
            }
        }
    }

    async fn ask(&mut self, request: &[u8]) -> ServerPacket {
        self.client.send(request).await;
        loop {
            if let Some(answer) = self.read().await {
                return answer;
            }
        }
    }

    /// Reads one packet, and returns it unless it belongs to a delivery.
    async fn read(&mut self) -> Option<ServerPacket> {
        let (first, body) = self.client.packet().await;
        let body = body.into();
        let ack = match ServerPacket::decode(Frame { first, body }, Version::V5).unwrap() {
            ServerPacket::Publish(publish) => {
                self.check(&publish);
                let is_qos2 = publish.qos == QoS::ExactlyOnce;
                (if is_qos2 { 0x50 } else { 0x40 }, publish.packet_id?)
            }
            ServerPacket::PubRel(release) => (0x70, release.packet_id),
            ServerPacket::Disconnect(disconnect) => panic!("{disconnect:?}"),
            answer => return Some(answer),
        };
        if self.acknowledges {
            let (first, id) = ack;
            self.client
                .send(&packet(first, &id.get().to_be_bytes()))
                .await;
        }
        None
    }

    fn check(&mut self, publish: &Publish) {
        let mut topic = publish.topic.as_ref().map(ToString::to_string);
        if let Some(alias) = publish.topic_alias() {
            let known = self.aliases.entry(alias.get()).or_default();
            let name = topic.get_or_insert_with(|| known.clone());
            known.clone_from(name);
        }
        let topic = topic.unwrap();
        // The node's own values name no topic, and only a client without a mount point gets them.
        if self.prefix.is_empty() && topic.starts_with("$SYS/broker/") {
            return;
        }
        let payload = String::from_utf8_lossy(&publish.payload);
        let (full, full_response) = payload.split_once(' ').expect("a message of this test");
        assert_eq!(format!("{}{topic}", self.prefix), full);
        let response = publish.properties.text(PropertyId::ResponseTopic);
        let expected = full_response.strip_prefix(&self.prefix);
        let expected = expected.filter(|name| !name.is_empty());
        assert_eq!(response.as_ref().map(Utf8Str::as_str), expected);
        self.received.push(full.to_owned());
    }

    async fn wait_until(&mut self, is_done: impl Fn(&[String]) -> bool) {
        while !is_done(&self.received) {
            assert_eq!(self.read().await, None);
        }
    }
}

async fn run(world: &World, case: &Case, id: &str, has_emqx_topics: bool) {
    let dial = |template| Checker::dial(world, template, id, has_emqx_topics);
    let prefix = case.template.replace("%c", id);
    let mut backend = dial(None);
    assert!(backend.connect(&format!("{id}-backend"), None).await);
    for filter in ["#", "$x/#"] {
        backend.subscribe(filter, NO_RETAINED_MESSAGES).await;
    }

    let mut former = dial(case.former_template);
    former.acknowledges = false;
    assert!(former.connect(id, None).await);
    for filter in &case.former_filters {
        former.subscribe(filter, 2).await;
    }
    let mut accepted = backend.publish_around(&prefix).await;
    former.ask(&[0xC0, 0]).await;

    let mut device = dial(Some(case.template));
    let has_will = device.connect(id, Some(&case.will)).await;
    if !has_will {
        device = dial(Some(case.template));
        assert!(device.connect(id, None).await);
    }
    for step in &case.steps {
        accepted += device.step(step).await;
    }
    accepted += backend.publish_around(&prefix).await;
    backend.wait_until(|all| all.len() >= accepted).await;

    // The last message shows that no withheld message has kept its place in the window.
    device.subscribe("end", 1).await;
    let last = Message {
        topic: format!("{prefix}end"),
        response_topic: None,
        retain: false,
    };
    assert!(backend.publish(&last, &last.topic, &[]).await);
    device.wait_until(|all| all.contains(&last.topic)).await;
    drop(device);
    accepted += 1 + usize::from(has_will);
    backend.wait_until(|all| all.len() >= accepted).await;
    assert_eq!(backend.received.len(), accepted);
}

#[test]
fn a_mounted_client_reads_and_writes_nothing_outside_its_prefix() {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build().unwrap();
    let _entered = runtime.enter();
    for has_emqx_topics in [true, false] {
        let world = runtime.block_on(World::with(|config| {
            config.mqtt.emqx_topics = has_emqx_topics;
        }));
        let mut runner = TestRunner::new(Config {
            cases: 24,
            max_shrink_iters: 16,
            failure_persistence: None,
            ..Config::default()
        });
        let count = Cell::new(0);
        let result = runner.run(&case(), |case| {
            count.set(count.get() + 1);
            let id = format!("device-{}", count.get());
            runtime.block_on(Box::pin(run(&world, &case, &id, has_emqx_topics)));
            Ok(())
        });
        result.unwrap();
    }
}

#[tokio::test]
async fn without_security_a_mount_point_suspends_subscriptions_for_its_own_connection() {
    let world = World::new().await;
    let dial = |template| Checker::dial(&world, template, "device", false);
    let (mut backend, mut device) = (dial(None), dial(None));
    assert!(backend.connect("backend", None).await && device.connect("device", None).await);
    let publish = async |backend: &mut Checker, topic: &str| {
        let message = Message {
            topic: topic.to_owned(),
            response_topic: None,
            retain: false,
        };
        assert!(backend.publish(&message, topic, &[]).await);
    };
    publish(&mut backend, "a/first").await;
    backend.subscribe("$share/g/a/shared", 1).await;
    for filter in ["a/plain", "$share/g/a/shared"] {
        device.subscribe(filter, 1).await;
    }

    let mut mounted = dial(Some("other/"));
    assert!(mounted.connect("device", None).await);
    for _ in 0..4 {
        publish(&mut backend, "a/shared").await;
    }
    backend.wait_until(|all| all.len() == 4).await;

    let mut device = dial(None);
    assert!(device.connect("device", None).await);
    publish(&mut backend, "a/plain").await;
    device.wait_until(|all| all == ["a/plain"]).await;
    assert_eq!(
        world.counted("mainstem_mqtt_unsent_total", "mount_point"),
        0.0
    );
}
