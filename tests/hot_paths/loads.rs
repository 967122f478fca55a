//! The clients of each hot path.

use std::time::Duration;

use mainstem_tests::{kafka, mqtt};

use crate::node::CountedNode;

const PAYLOAD: &[u8] = &[b'x'; 64];
const MQTT_3_1_1: u8 = 4;
const PUBLISH: u8 = 3;
const PUBACK: u8 = 4;
/// They publish a millisecond apart, so each one pauses for longer than 100 ms.
const DEVICES: u32 = 120;
/// These begin the passes, however slow the machine is.
const DEVICES_AT_ONCE: usize = 8;

/// Sends one request or burst, and waits for everything that it causes.
pub(crate) type Step = Box<dyn FnMut()>;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Load {
    /// `burst` publishes in one write, each delivered to every subscriber.
    Mqtt {
        qos: u8,
        burst: u16,
        subscribers: u8,
    },
    /// Each of many devices publishes once at QoS 1, and a Kafka consumer fetches their records.
    Fleet,
    /// One record per request.
    Produce,
    /// One batch per request.
    Fetch,
}

impl Load {
    pub(crate) const fn mqtt(qos: u8, burst: u16, subscribers: u8) -> Self {
        Self::Mqtt {
            qos,
            burst,
            subscribers,
        }
    }

    pub(crate) fn messages_per_step(self) -> u32 {
        match self {
            Self::Mqtt { burst, .. } => burst.into(),
            Self::Fleet => DEVICES,
            Self::Produce | Self::Fetch => 1,
        }
    }

    /// Requests, bursts or rounds of the fleet in a pass.
    pub(crate) fn steps(self) -> u32 {
        match self {
            Self::Fleet => 2,
            _ => 20,
        }
    }

    pub(crate) fn connect(self, node: &CountedNode, topic: &str) -> Step {
        let mut client = kafka::Connection::open(node.kafka);
        client.create(topic);
        let batch = kafka::Batch::new(&[(b"key", PAYLOAD)]).encode();
        let topic = topic.to_owned();
        match self {
            Self::Mqtt {
                qos,
                burst,
                subscribers,
            } => mqtt_step(node, &topic, qos, burst, subscribers),
            Self::Fleet => fleet_step(node, client, topic),
            Self::Produce => Box::new(move || assert_eq!(client.produce(&topic, -1, &batch).0, 0)),
            Self::Fetch => {
                assert_eq!(client.produce(&topic, -1, &batch), (0, 0));
                Box::new(move || {
                    let (error, batches) = client.fetch(&topic, 0, 1 << 20);
                    assert_eq!((error, batches.len()), (0, batch.len()));
                })
            }
        }
    }
}

fn mqtt_step(node: &CountedNode, level: &str, qos: u8, burst: u16, subscribers: u8) -> Step {
    let session = |id: String| mqtt::Connection::session(node.mqtt, &id, MQTT_3_1_1);
    let topic = format!("{level}/device");
    let mut publisher = session(level.to_owned());
    let mut subscribers: Vec<_> = (0..subscribers)
        .map(|n| session(format!("{level}-{n}")))
        .collect();
    for subscriber in &mut subscribers {
        assert_eq!(subscriber.subscribe(&topic, qos), qos);
    }
    let publishes: Vec<u8> = (1..=burst)
        .flat_map(|id| mqtt::publish(MQTT_3_1_1, qos << 1, topic.as_bytes(), id, PAYLOAD))
        .collect();
    Box::new(move || {
        publisher.send(&publishes);
        for subscriber in &mut subscribers {
            let mut acknowledgements = Vec::new();
            for _ in 0..burst {
                let packet = subscriber.receive().expect("a PUBLISH");
                assert_eq!(packet.kind(), PUBLISH);
                let head = packet.body.strip_suffix(PAYLOAD).expect("the payload");
                if qos > 0 {
                    acknowledgements.extend(mqtt::packet(PUBACK << 4, &head[head.len() - 2..]));
                }
            }
            subscriber.send(&acknowledgements);
        }
        for _ in 0..burst * u16::from(qos) {
            assert_eq!(publisher.receive().expect("a PUBACK").kind(), PUBACK);
        }
    })
}

fn fleet_step(node: &CountedNode, mut consumer: kafka::Connection, topic: String) -> Step {
    let connect = |n| mqtt::Connection::session(node.mqtt, &format!("device-{n}"), MQTT_3_1_1);
    let mut devices: Vec<_> = (0..DEVICES).map(connect).collect();
    let publish = mqtt::publish(
        MQTT_3_1_1,
        2,
        format!("{topic}/device").as_bytes(),
        1,
        PAYLOAD,
    );
    let (mut offset, threads) = (0, node.threads);
    Box::new(move || {
        for (number, device) in devices.iter_mut().enumerate() {
            device.send(&publish);
            if number >= DEVICES_AT_ONCE {
                std::thread::sleep(Duration::from_millis(1));
                // A node that falls behind shares its wake-ups even without passes.
                threads.wait_until_asleep();
            }
        }
        for device in &mut devices {
            assert_eq!(device.receive().expect("a PUBACK").kind(), PUBACK);
        }
        let (error, batches) = consumer.fetch(&topic, offset, 1 << 20);
        let payloads = batches
            .windows(PAYLOAD.len() + 1)
            .filter(|it| it[0] != b'x' && &it[1..] == PAYLOAD);
        assert_eq!((error, payloads.count()), (0, DEVICES as usize));
        offset += i64::from(DEVICES);
    })
}
