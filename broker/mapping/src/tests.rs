//! The map is a bijection, and every row of the record table survives the way there and back.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::Principal;
use mainstem_log::Qos2Id;
use mainstem_metadata::{
    Topic, TopicOrigin,
    mqtt_routes::{Boundary, MqttRoute, RoutePattern, RouteTable},
};
use mainstem_record::{
    Attributes, BatchBuilder, BatchOptions, EncodedRecord, Offset, PartitionId, PartitionIndex,
    TimestampMs, TopicId, records,
};
use proptest::prelude::*;

use super::*;
use crate::{Message, MessageProperties, QoS, User, UserId};

fn read_back<T>(
    record: &EncodedRecord,
    attributes: u8,
    is_mqtt: bool,
    read: impl Fn(&mainstem_record::RecordView<'_>, &Bytes) -> T,
) -> T {
    let mut builder = BatchBuilder::new(BatchOptions {
        attributes: Attributes::default().with_mqtt(is_mqtt),
        ..BatchOptions::default()
    });
    builder.push(attributes, TimestampMs(1_000), record);
    let batch = builder.finish().expect("a batch").freeze();
    let opened = records(&batch, 1 << 20).expect("records");
    let record = opened
        .iter()
        .next()
        .expect("one record")
        .expect("a good record");
    read(&record, &batch)
}

/// The MQTT topic of a Kafka producer's record, without routes.
fn topic_of_record(kafka_topic: &str, record: &EncodedRecord) -> String {
    let topic_of = TopicOf {
        kafka_topic,
        partition: PartitionId {
            topic: TopicId(uuid::Uuid::nil()),
            index: PartitionIndex(0),
        },
        image: &Image::default(),
        is_mqtt: false,
    };
    read_back(record, 0, false, |view, _| {
        let mut out = String::new();
        assert!(topic_of.write(view, &mut out));
        out
    })
}

fn topic_of(kafka_topic: &str, key: Option<&str>) -> String {
    let record = EncodedRecord::new(key.map(str::as_bytes), None, []);
    topic_of_record(kafka_topic, &record)
}

fn decode(record: &EncodedRecord, attributes: u8, is_mqtt: bool) -> (Message, usize) {
    read_back(record, attributes, is_mqtt, |view, batch| {
        View::new(view, is_mqtt).message("t", &Source { batch })
    })
}

fn level() -> impl Strategy<Value = String> {
    prop_oneof![
        Just(String::new()),
        Just(OVERFLOW_TOPIC.to_owned()),
        Just("..".to_owned()),
        "[a-c]{1,2}",
        "[a-zA-Z0-9._-]{1,6}",
        "[^+#/\\p{C}]{1,3}",
    ]
}

fn mqtt_topic() -> impl Strategy<Value = String> {
    prop::collection::vec(level(), 1..4)
        .prop_map(|levels| levels.join("/"))
        .prop_filter("a topic name is not empty", |name| !name.is_empty())
}

fn text() -> impl Strategy<Value = String> {
    prop_oneof![
        Just(String::new()),
        "\\PC{1,8}",
        "mqtt\\.[a-z.]{0,8}",
        Just("content-type".into())
    ]
}

prop_compose! {
    fn properties()(
        payload_format in prop::option::of(Just(0u8)),
        expiry_s in prop::option::of(1u32..),
        content_type in prop::option::of(text()),
        response_topic in prop::option::of(mqtt_topic()),
        correlation_data in prop::option::of(prop::collection::vec(any::<u8>(), 0..20)),
        user in prop::collection::vec((text(), text()), 0..6),
    ) -> MessageProperties {
        let correlation_data = correlation_data.map(Bytes::from);
        MessageProperties { payload_format, expiry_s, content_type, response_topic, correlation_data, user, ..Default::default() }
    }
}

proptest! {
    /// No two MQTT topics share (Kafka topic, key), and each comes back as it was.
    #[test]
    fn default_map_is_a_bijection(topics in prop::collection::hash_set(mqtt_topic(), 1..60)) {
        let mut seen = HashMap::new();
        for name in topics {
            let (kafka, key) = match place(&name) {
                Place::Own { level, key } => (level.to_owned(), key.map(str::to_owned)),
                Place::Overflow => (OVERFLOW_TOPIC.to_owned(), Some(name.clone())),
            };
            prop_assert!(is_legal_topic_name(&kafka));
            prop_assert_eq!(&topic_of(&kafka, key.as_deref()), &name);
            prop_assert_eq!(seen.insert((kafka, key), name.clone()), None);
        }
    }

    /// The other way: a Kafka record with a readable key has an MQTT topic that leads back to it.
    #[test]
    fn kafka_records_have_a_topic_that_leads_back(kafka in "[a-z]{1,4}", key in prop::option::of(mqtt_topic())) {
        let name = topic_of(&kafka, key.as_deref());
        prop_assert_eq!(place(&name), Place::Own { level: kafka.as_str(), key: key.as_deref() });
    }

    #[test]
    fn every_row_of_the_record_table_survives(
        properties in properties(),
        payload in prop::collection::vec(any::<u8>(), 0..100),
        key in prop::option::of(mqtt_topic()),
        qos in 0u8..3,
        retain in any::<bool>(),
        client_id in text(),
        sequence in any::<u64>(),
    ) {
        let qos = QoS::from_bits(qos).expect("three of them");
        let qos2 = (qos == QoS::ExactlyOnce).then_some(Qos2Id { session: [7; 16], epoch: 3, sequence });
        let message = Encode {
            key: RecordKey::plain(key.as_deref()), payload: &payload, qos, retain, properties: &properties,
            client_id: &client_id, user: None, always_names_user: false, login_rights: None, qos2,
            age_ms: None,
        };
        let (record, attributes) = encode(HeaderFormat::OpaqueAsText, &message, Stored::Bare);
        prop_assert_eq!(attributes & 0b1000_1111, 0, "bits that other readers trip over");
        let (decoded, dropped) = decode(&record, attributes, true);
        prop_assert_eq!(dropped, 0);
        prop_assert_eq!(&decoded.payload[..], &payload[..]);
        prop_assert_eq!((decoded.qos, decoded.retain), (qos, retain));
        prop_assert_eq!(decoded.properties, properties.clone());
        let expected = properties.expiry_s.map(|seconds| 1_000 + i64::from(seconds) * 1000);
        prop_assert_eq!(decoded.deadline_ms, expected);
        let publisher = read_back(&record, attributes, true, |view, _| {
            View::new(view, true).publisher().map(<[u8]>::to_vec)
        });
        prop_assert_eq!(publisher.as_deref(), Some(client_id.as_bytes()));
        // Without the mark the attributes mean nothing: QoS 1, not retained, no publisher.
        let (unmarked, _) = decode(&record, attributes, false);
        prop_assert_eq!((unmarked.qos, unmarked.retain), (QoS::AtLeastOnce, false));
    }
}

#[test]
fn slashless_empty_and_overflow_topics_are_told_apart() {
    assert_eq!(
        place("sensors"),
        Place::Own {
            level: "sensors",
            key: None
        }
    );
    assert_eq!(
        place("sensors/"),
        Place::Own {
            level: "sensors",
            key: Some("")
        }
    );
    assert_eq!(
        place("sensors/a/b"),
        Place::Own {
            level: "sensors",
            key: Some("a/b")
        }
    );
    for name in ["/x", "é/1", "..", "mqtt.messages/x", "_x/y", "a b/c"] {
        assert_eq!(place(name), Place::Overflow, "{name}");
    }
}

#[test]
fn unreadable_keys_give_the_kafka_topic_alone() {
    for key in [
        &b"\xff\xfe"[..],
        b"a/+",
        b"#",
        b"a\0b",
        b"a\nb",
        &[b'x'; 65_535],
    ] {
        let record = EncodedRecord::new(Some(key), None, []);
        assert_eq!(topic_of_record("t", &record), "t");
    }
    assert_eq!(topic_of("t", None), "t");
}

#[test]
fn forged_topic_header_is_ignored() {
    for (value, forged) in [
        ("t/other", false),
        ("u/other", true),
        ("t/+", true),
        ("/t", true),
        ("t/a\nb", true),
    ] {
        let headers = [(HEADER_TOPIC.as_bytes(), Some(value.as_bytes()))];
        let record = EncodedRecord::new(Some(b"k"), None, headers);
        let name = topic_of_record("t", &record);
        assert_eq!(name, if forged { "t/k" } else { value });
    }
}

#[test]
fn kafka_headers_become_properties_and_bad_ones_are_counted() {
    let headers: [(&[u8], Option<&[u8]>); 6] = [
        (b"content-type", Some(b"text/plain")),
        (b"a", Some(b"1")),
        (b"a", Some(b"2")),
        (b"binary", Some(b"\xff")),
        (b"null", None),
        (b"mqtt.expiry", Some(b"xx")),
    ];
    let (message, dropped) = decode(&EncodedRecord::new(None, None, headers), 0xff, false);
    assert_eq!(dropped, 2);
    assert_eq!(
        message.properties.content_type.as_deref(),
        Some("text/plain")
    );
    let user: Vec<(&str, &str)> = message
        .properties
        .user
        .iter()
        .map(|(name, value)| (&**name, &**value))
        .collect();
    assert_eq!(user, [("a", "1"), ("a", "2"), ("null", "")]);
    assert!(message.payload.is_empty());
    assert_eq!(message.expiry_remaining_s(0), None);
}

#[test]
fn four_digits_of_an_expiry_are_decimal_only_from_a_producer() {
    let expiry = |value: &[u8], is_mqtt| {
        let record = EncodedRecord::new(None, None, [(&b"mqtt.expiry"[..], Some(value))]);
        decode(&record, 0, is_mqtt).0.properties.expiry_s
    };
    assert_eq!(expiry(b"3600", false), Some(3600));
    for malformed in [b"60.0", b"600\n", b"600s", b"-100"] {
        assert_eq!(expiry(malformed, false), None);
    }
    assert_eq!(expiry(b"3600", true), Some(0x3336_3030));
    for is_mqtt in [false, true] {
        assert_eq!(expiry(b"03600", is_mqtt), Some(3600));
        assert_eq!(expiry(&3600_u32.to_be_bytes(), is_mqtt), Some(3600));
    }
}

#[test]
fn kafka_key_names_an_applications_dollar_topic_but_not_the_brokers() {
    assert_eq!(topic_of(OVERFLOW_TOPIC, Some("$aws/x")), "$aws/x");
    assert_eq!(
        topic_of(OVERFLOW_TOPIC, Some("$SYS/broker/version")),
        "mqtt.messages/$SYS/broker/version"
    );
    assert_eq!(topic_of(OVERFLOW_TOPIC, Some("/a\nb")), OVERFLOW_TOPIC);
}

#[test]
fn headers_with_control_characters_are_dropped_and_counted() {
    let headers: [(&[u8], Option<&[u8]>); 6] = [
        (b"content-type", Some(b"text\r")),
        (b"mqtt.response-topic", Some(b"a\tb")),
        (b"trace", Some(b"line 1\nline 2")),
        (b"\x7f", Some(b"name")),
        (b"noncharacter", Some("\u{FFFF}".as_bytes())),
        (b"kept", Some("\u{e9}".as_bytes())),
    ];
    let (message, dropped) = decode(&EncodedRecord::new(None, None, headers), 0, false);
    let expected = MessageProperties {
        user: vec![("kept".to_owned(), "\u{e9}".to_owned())],
        ..MessageProperties::default()
    };
    assert_eq!((message.properties, dropped), (expected, 5));
}

#[test]
fn a_key_makes_no_topic_that_is_too_deep_for_mosquitto() {
    let deepest = format!("{}k", "k/".repeat(199));
    assert_eq!(topic_of("t", Some(&deepest)), format!("t/{deepest}"));
    assert_eq!(topic_of("t", Some(&format!("k/{deepest}"))), "t");
    let whole = format!("/k/{deepest}");
    assert_eq!(topic_of(OVERFLOW_TOPIC, Some(&whole)), OVERFLOW_TOPIC);
}

#[test]
fn a_device_names_no_schema_of_a_framed_record() {
    let names = ["__value_schema_id", "__key_schema_id"];
    let properties = MessageProperties {
        user: Vec::from(names.map(|name| (name.to_owned(), "x".to_owned()))),
        ..MessageProperties::default()
    };
    let message = Encode {
        key: RecordKey::plain(None),
        payload: b"",
        qos: QoS::AtLeastOnce,
        retain: false,
        properties: &properties,
        client_id: "c",
        user: None,
        always_names_user: false,
        login_rights: None,
        qos2: None,
        age_ms: None,
    };
    let prefix = &b"\0\0\0\0\x01\0"[..];
    let mark = mainstem_record::FrameMark::new(prefix.len()).expect("a short prefix");
    for (stored, value, has_headers) in [
        (Stored::Bare, Some(&b""[..]), true),
        (Stored::Framed { prefix, mark }, None, false),
        (Stored::PrefixAlone { prefix, mark }, Some(prefix), false),
    ] {
        let (record, attributes) = encode(HeaderFormat::OpaqueAsText, &message, stored);
        read_back(&record, attributes, true, |view, _| {
            assert_eq!(view.value, value);
            for name in names {
                assert_eq!(view.headers.last(name.as_bytes()).is_some(), has_headers);
            }
        });
        let (delivered, _) = decode(&record, attributes, true);
        assert!(delivered.payload.is_empty());
        assert_eq!(delivered.properties, properties);
    }
}

#[test]
fn only_the_broker_names_the_user_of_a_message() {
    let ann = User {
        principal: Principal::user("ann"),
        id: Some(UserId(7)),
    };
    let properties = MessageProperties {
        user: vec![("mqtt.user".to_owned(), "root".to_owned())],
        ..MessageProperties::default()
    };
    let named_if = |always_names_user: bool, user: Option<&User>, retain: bool, is_mqtt: bool| {
        let (record, attributes) = encode(
            HeaderFormat::OpaqueAsText,
            &Encode {
                key: RecordKey::plain(None),
                payload: b"x",
                qos: QoS::AtLeastOnce,
                retain,
                properties: &properties,
                client_id: "c",
                user,
                always_names_user,
                login_rights: None,
                qos2: None,
                age_ms: None,
            },
            Stored::Bare,
        );
        assert_eq!(
            decode(&record, attributes, is_mqtt).0.properties,
            properties
        );
        read_back(&record, attributes, is_mqtt, |view, _| {
            View::new(view, is_mqtt).user()
        })
    };
    let only_name = User {
        id: None,
        ..ann.clone()
    };
    assert_eq!(named_if(true, Some(&ann), false, true), Some(only_name));
    let named =
        |user: Option<&User>, retain: bool, is_mqtt: bool| named_if(false, user, retain, is_mqtt);
    assert_eq!(named(Some(&ann), true, true), Some(ann.clone()));
    assert_eq!(named(Some(&ann), false, true), None, "not retained");
    assert_eq!(named(Some(&ann), true, false), None, "a Kafka producer's");
    assert_eq!(named(None, true, true), None, "only a user property");
}

#[test]
fn key_prefix_rules_out_no_record_whose_topic_has_the_prefix() {
    let headers = [None, Some(HEADER_TOPIC), Some(HEADER_ROUTED), Some("other")];
    let keys = [
        None,
        Some(""),
        Some("a/b"),
        Some("t/a"),
        Some("b"),
        Some("a+"),
    ];
    let mut ruled_out = 0;
    for (kafka_topic, is_mqtt) in [("t", true), ("t", false), (OVERFLOW_TOPIC, true)] {
        let topic_of = TopicOf {
            kafka_topic,
            partition: PartitionId {
                topic: TopicId(uuid::Uuid::nil()),
                index: PartitionIndex(0),
            },
            image: &Image::default(),
            is_mqtt,
        };
        for (header, key) in headers.iter().flat_map(|it| keys.map(|key| (it, key))) {
            let header = header.map(|name| (name.as_bytes(), Some(&b"t/a/c"[..])));
            let record = EncodedRecord::new(key.map(str::as_bytes), None, header);
            for prefix in ["", "t", "t/", "t/a", "t/a/b", "a/b"] {
                let (is_out, name) = read_back(&record, 0, is_mqtt, |view, _| {
                    let mut name = String::new();
                    topic_of.write(view, &mut name);
                    (topic_of.key_prefix(prefix).rules_out(view), name)
                });
                assert!(!(is_out && name.starts_with(prefix)), "{name} by {prefix}");
                ruled_out += usize::from(is_out);
            }
        }
    }
    assert_eq!(ruled_out, 2 * (4 + 5));
}

/// A route's filter and key template, its Kafka topic, and the offsets at which it is added and removed.
type RouteCase = (
    (&'static str, Option<&'static str>),
    &'static str,
    i64,
    Option<i64>,
);

fn route_case() -> impl Strategy<Value = RouteCase> {
    let patterns = vec![
        ("a/#", None),
        ("+/b", None),
        ("t/#", None),
        ("a/{id}", Some("{id}")),
        ("c/{id}/b", Some("{id}")),
        ("{site}/b/{id}", Some("{site}")),
    ];
    let topics = prop::sample::select(vec!["t", "other"]);
    let patterns = prop::sample::select(patterns);
    (patterns, topics, 0_i64..3, prop::option::of(0_i64..4))
}

fn image_with(partition: PartitionId, routes: &[RouteCase]) -> Image {
    let boundary = |offset: i64| Boundary {
        offsets: [(partition.topic, vec![Offset(offset)])].into(),
        is_settled: true,
        ..Boundary::default()
    };
    let routes = routes.iter().map(|((filter, key), topic, added, removed)| {
        Arc::new(MqttRoute {
            pattern: RoutePattern::parse(filter, *key).expect("a pattern"),
            topic: (*topic).to_owned(),
            partitions: 1,
            from_now: true,
            admits_producers: false,
            added: boundary(*added),
            removed: removed.map(boundary),
        })
    });
    let topic = Topic {
        layers: None,
        id: partition.topic,
        name: "t".to_owned(),
        internal: false,
        origin: TopicOrigin::Admin,
        replication_factor: 1,
        configs: Default::default(),
        partitions: Default::default(),
    };
    let mut image = Image::default();
    image.topics_by_id.insert(topic.id, Arc::new(topic));
    image.mqtt_routes = Arc::new(RouteTable::from(routes.collect::<Vec<_>>()));
    image
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// A node indexes a record when it knows only some of the routes.
    #[test]
    fn topic_is_a_candidate_while_the_fingerprint_stays(
        routes in prop::collection::vec((route_case(), any::<bool>()), 0..4),
        key in prop::option::of("(a|b|c|t|\\+)(/[abc]){0,2}"),
        named in prop::option::of("[act]/b"),
        offset in 0_i64..4,
    ) {
        let partition = PartitionId { topic: TopicId(uuid::Uuid::nil()), index: PartitionIndex(0) };
        let known = routes.iter().filter(|(_, is_known)| *is_known).map(|(route, _)| *route);
        let before = image_with(partition, &known.collect::<Vec<_>>());
        let after = image_with(partition, &routes.iter().map(|(route, _)| *route).collect::<Vec<_>>());
        let offsets = Offset(offset)..Offset(offset + 1);
        let fingerprint = |image| routes_fingerprint(image, partition, &offsets);
        let indexed = if fingerprint(&before) == fingerprint(&after) { &before } else { &after };
        let header = named.as_ref().map(|name| (HEADER_TOPIC.as_bytes(), Some(name.as_bytes())));
        let record = EncodedRecord::new(key.as_ref().map(String::as_bytes), None, header);
        for (kafka_topic, is_mqtt) in [("t", false), ("t", true), (OVERFLOW_TOPIC, false)] {
            let (name, candidates) = read_back(&record, 0, is_mqtt, |view, _| {
                let view = mainstem_record::RecordView { offset: Offset(offset), ..*view };
                let of = |image| TopicOf { kafka_topic, partition, image, is_mqtt };
                let (mut name, mut candidates) = (String::new(), Vec::new());
                of(indexed).candidates(&view, &mut name, |name| candidates.push(name.to_owned()));
                (of(&after).write(&view, &mut name).then_some(name), candidates)
            });
            prop_assert!(name.as_ref().is_none_or(|name| candidates.contains(name)), "{:?}", name);
        }
    }
}
