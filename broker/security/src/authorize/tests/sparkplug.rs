//! The rules on Sparkplug messages, applied to decoded metrics and to certificates.

use mainstem_metadata::mqtt_routes::{Boundary, MqttRoute, RoutePattern, RouteTable};
use serde_json::{Value, json};

use super::*;
use crate::{authenticate::rights, authorize::sparkplug::metrics_withheld_by};

const METRICS: Resource<'static> = Resource::Topic("metrics");
/// The metrics of another group, of the ward's edge node and of its device, and a metric whose key
/// is no MQTT topic.
const TOPICS: [&str; 4] = [
    "metrics/open/e//Speed",
    "metrics/ward/e//Speed",
    "metrics/ward/e/bed/Pulse/max",
    "metrics",
];
const CERTIFICATE: &str = "$sparkplug/certificates/spBv1.0/ward/NBIRTH/e";

/// Returns a fixture with the topic `metrics`, and with rules for `alice` such as `deny read topic t`.
fn with_metrics(rules: &[&str]) -> Fixture {
    let mut fixture = Fixture::default();
    fixture.add((rules.iter()).map(|rule| acl(&rule.replacen(' ', " User:alice ", 1))));
    fixture.create_topic("metrics");
    fixture.edit(|image| {
        image.sparkplug_metrics.insert(image.topics["metrics"]);
    });
    fixture
}

fn add_route(fixture: &mut Fixture, filter: &str, topic: &str) {
    let route = MqttRoute {
        pattern: RoutePattern::parse(filter, None).unwrap(),
        topic: topic.to_owned(),
        partitions: 1,
        from_now: false,
        admits_producers: false,
        added: Boundary::default(),
        removed: None,
    };
    fixture.edit(|image| image.mqtt_routes = Arc::new(RouteTable::from(vec![Arc::new(route)])));
}

fn alice() -> Subject {
    subject("alice", "metrics")
}

/// Returns `alice` with login rules such as `allow subscribe a/#`.
fn logged_in(rules: &[&str]) -> Subject {
    let rule = |text: &&str| {
        let words: Vec<&str> = text.split(' ').collect();
        json!({"permission": words[0], "action": words[1], "topic": words[2]})
    };
    let list: Value = rules.iter().map(rule).collect();
    let login = rights::parse(&list, &Value::Null, &Value::Null).unwrap();
    Subject {
        login_rights: Some(Arc::new(login)),
        ..alice()
    }
}

/// Returns a letter for each of `TOPICS` and then for Kafka: `y` if the subject may read.
fn reads(fixture: &Fixture, subject: &Subject) -> String {
    let rights = fixture.mqtt(subject);
    let over_mqtt = TOPICS.map(|topic| rights.may_read(topic, Some("metrics")));
    let over_kafka = fixture.kafka(subject, Operation::Read, METRICS);
    let all = over_mqtt.into_iter().chain([over_kafka]);
    all.map(|may_read| if may_read { 'y' } else { '-' })
        .collect()
}

#[test]
fn a_deny_on_a_source_withholds_its_metrics() {
    for (deny, expected) in [
        ("deny read topic mqtt:spBv1.0/ward/#", "y----"),
        ("deny all topic mqtt:spBv1.0/ward/NBIRTH/e", "y-y--"),
        ("deny read topic mqtt:spBv1.0/+/DDATA/+/bed", "yy---"),
        ("deny read topic spBv1.0", "-----"),
        ("deny read topic sp…", "-----"),
        ("deny read topic mqtt:spBv1.0/+/NCMD/#", "yyyyy"),
        ("deny write topic mqtt:spBv1.0/#", "yyyyy"),
        ("deny read topic mqtt.messages", "yyyyy"),
    ] {
        let fixture = with_metrics(&["allow read topic *", deny]);
        assert_eq!(reads(&fixture, &alice()), expected, "{deny}");
        assert_eq!(reads(&fixture, &subject(SUPER_USER, "c")), "yyyyy");
    }
}

#[test]
fn only_an_allow_that_names_the_topic_lifts_the_deny() {
    for (allow, expected) in [
        ("allow read topic metrics", "yyyyy"),
        ("allow read topic mqtt:metrics/#", "yyyy-"),
        ("allow read topic mqtt:metrics/+/e/bed/#", "y-y--"),
        ("allow write topic metrics", "y----"),
        ("allow read topic metrics…", "y----"),
        ("allow read topic mqtt:+/ward/e/bed/#", "y----"),
        ("allow read topic mqtt:%c/#", "y----"),
    ] {
        let deny = "deny read topic mqtt:spBv1.0/ward/#";
        let fixture = with_metrics(&["allow read topic *", deny, allow]);
        assert_eq!(reads(&fixture, &alice()), expected, "{allow}");
        let birth = "spBv1.0/ward/NBIRTH/e";
        assert!(!fixture.mqtt(&alice()).may_read(birth, Some("spBv1.0")));
    }
}

#[test]
fn the_rules_of_a_login_withhold_and_name_metrics() {
    let fixture = with_metrics(&["allow read topic *"]);
    for (allow, expected) in [
        ("allow subscribe #", "y----"),
        ("allow subscribe ${clientid}/#", "y----"),
        ("allow publish metrics/#", "y----"),
        ("allow subscribe metrics/ward/#", "yyy--"),
    ] {
        let subject = logged_in(&["deny subscribe spBv1.0/ward/#", allow]);
        assert_eq!(reads(&fixture, &subject), expected, "{allow}");
    }
}

#[test]
fn shared_subscriptions_and_listings_keep_the_deny() {
    let deny = "deny read topic mqtt:spBv1.0/ward/NDATA/#";
    let fixture = with_metrics(&["allow read topic *", "allow read group *", deny]);
    let rights = fixture.mqtt(&alice());
    for (filter, is_whole) in [
        ("metrics/#", false),
        ("+/ward/e/+/Speed", false),
        ("metrics/open/#", true),
        ("+/+/status", true),
    ] {
        assert_eq!(rights.may_share("g", filter), is_whole, "{filter}");
        assert_eq!(rights.denies_part_of(filter), !is_whole, "{filter}");
    }
    assert!(rights.may_describe(TOPICS[0], Some("metrics")));
    assert!(!rights.may_describe(TOPICS[1], Some("metrics")));
}

#[test]
fn routes_are_no_way_around_the_deny() {
    let mut fixture = with_metrics(&["allow read topic *", "deny read topic wards"]);
    assert_eq!(reads(&fixture, &alice()), "yyyyy");
    add_route(&mut fixture, "spBv1.0/ward/#", "wards");
    assert_eq!(reads(&fixture, &alice()), "y----");

    let deny = "deny read topic mqtt:spBv1.0/ward/#";
    let mut fixture = with_metrics(&["allow read topic *", deny]);
    add_route(&mut fixture, "+/e/#", "metrics");
    assert!(
        !fixture
            .mqtt(&alice())
            .may_read("ward/e//Speed", Some("metrics"))
    );
}

#[test]
fn rights_are_compiled_again_when_a_topic_gets_metrics() {
    let mut fixture = Fixture::with(&["deny User:* read topic mqtt:spBv1.0/#"]);
    fixture.create_topic("metrics");
    let before = fixture.mqtt(&alice());
    fixture.edit(|image| {
        image.sparkplug_metrics.insert(image.topics["metrics"]);
    });
    let after = fixture.mqtt(&alice());
    assert!(after.version() > before.version() && !after.decides_like(&before));
}

#[test]
fn a_new_deny_reports_whether_it_withholds_metrics() {
    let fixture = with_metrics(&["allow read topic metrics"]);
    for (text, withholds) in [
        (
            "deny User:bob read topic mqtt:spBv1.0/ward/# 10.0.0.9",
            true,
        ),
        ("deny Role:ops all topic spBv1.0", true),
        ("deny User:* read topic mqtt:spBv1.0/%u/#", true),
        ("deny User:alice read topic mqtt:spBv1.0/ward/#", false),
        ("deny User:bob write topic mqtt:spBv1.0/ward/#", false),
        ("deny User:bob read topic mqtt:other/#", false),
    ] {
        let topics = metrics_withheld_by(&fixture.0, &acl(text));
        assert_eq!(
            topics,
            Vec::from_iter(withholds.then_some("metrics")),
            "{text}"
        );
    }
}

#[test]
fn the_topic_of_a_certificate_needs_write_on_the_birth() {
    let writes = |fixture: &Fixture, subject: &Subject| {
        fixture.mqtt(subject).may_write(CERTIFICATE, OVERFLOW)
    };
    let own = "allow write topic mqtt:$sparkplug/#";
    for (rules, expected) in [
        (
            [
                "allow write topic *",
                "deny write topic mqtt:spBv1.0/ward/#",
            ],
            false,
        ),
        (
            [
                "allow write topic *",
                "deny write topic mqtt:spBv1.0/open/#",
            ],
            true,
        ),
        (
            [
                "allow write topic mqtt.messages",
                "allow read topic spBv1.0",
            ],
            false,
        ),
        ([own, "allow write topic mqtt:spBv1.0/open/#"], false),
        ([own, "allow write topic mqtt:spBv1.0/ward/#"], true),
    ] {
        assert_eq!(
            writes(&with_metrics(&rules), &alice()),
            expected,
            "{rules:?}"
        );
    }
    let mut fixture = with_metrics(&[own]);
    assert!(writes(
        &fixture,
        &logged_in(&["allow publish spBv1.0/ward/#"])
    ));
    assert!(!writes(
        &fixture,
        &logged_in(&["allow publish $sparkplug/#"])
    ));

    fixture.add([acl("allow User:alice write topic spBv1.0")]);
    let before = fixture.0.version;
    assert!(writes(&fixture, &alice()));
    add_route(&mut fixture, "spBv1.0/ward/#", "wards");
    assert!(fixture.0.version > before && !writes(&fixture, &alice()));
}
