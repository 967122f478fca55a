//! The layer of the container image.

use super::{
    tests::{failure, file, pairs},
    *,
};
use crate::{IMAGE_ENTRYPOINT, IMAGE_VARIABLE};

const SECURITY: &str = "mainstem.security.enable = true\nmainstem.bootstrap.password.file = '/p'\n";
const TLS: &str = "ssl.keystore.location = '/node.pem'\nkafka.listen = '0.0.0.0:9092'\n\
    listener.security.protocol.map = 'kafka:SASL_SSL'\nmqtt.listen = ''\nmqtt.ws.listen = ''\n";
const ADVERTISED: &str = "kafka.advertise = 'broker.example.com:9092'\n";

fn in_image(value: &str, parts: &[&str], variables: &[(&str, &str)]) -> Sources {
    Sources {
        env: pairs(&[&[(IMAGE_VARIABLE, value)], variables].concat()),
        ..file(&parts.concat())
    }
}

/// Returns `insecure`, `kafka.listen`, `kafka.advertise` and `mqtt.listen`, joined by commas.
fn effective(sources: Sources) -> String {
    let config = load(sources).unwrap();
    let keys = ["insecure", "kafka.listen", "kafka.advertise", "mqtt.listen"];
    keys.map(|key| config.value_of(key).unwrap()).join(",")
}

#[test]
fn the_entrypoint_opens_the_listeners_that_the_file_does_not_set() {
    let with_file = |text| effective(in_image(IMAGE_ENTRYPOINT, &[text], &[]));

    assert_eq!(
        with_file(""),
        "true,0.0.0.0:9092,127.0.0.1:9092,0.0.0.0:1883"
    );
    assert_eq!(
        with_file("mqtt.listen = '127.0.0.1:1'\nkafka.listen = ''"),
        "true,,,127.0.0.1:1"
    );
    assert_eq!(
        with_file("listeners = 'PLAINTEXT://:7'"),
        "true,0.0.0.0:7,127.0.0.1:7,0.0.0.0:1883"
    );
    assert_eq!(
        with_file("kafka.listen = '192.0.2.1:7'"),
        "true,192.0.2.1:7,,0.0.0.0:1883"
    );
    assert_eq!(
        with_file(ADVERTISED),
        "true,0.0.0.0:9092,broker.example.com:9092,0.0.0.0:1883"
    );
}

#[test]
fn security_by_a_variable_needs_tls_or_insecure() {
    let variables = [
        ("MAINSTEM_SECURITY_ENABLE", "true"),
        ("MAINSTEM_BOOTSTRAP_PASSWORD_FILE", "/p"),
        ("MAINSTEM_INSECURE", "true"),
    ];

    let message = failure(in_image(IMAGE_ENTRYPOINT, &[], &variables[..2]));
    assert!(message.contains("or set mqtt.listen"), "{message}");

    let open = "true,0.0.0.0:9092,127.0.0.1:9092,0.0.0.0:1883";
    assert_eq!(effective(in_image(IMAGE_ENTRYPOINT, &[], &variables)), open);
}

#[test]
fn variables_and_flags_move_the_listeners_of_the_image() {
    let variables = [("MAINSTEM_MQTT_LISTEN", "0.0.0.0:2883")];
    let mut sources = in_image(IMAGE_ENTRYPOINT, &[], &variables);
    sources.flags = pairs(&[("kafka.listen", "0.0.0.0:19092")]);
    let moved = "true,0.0.0.0:19092,127.0.0.1:19092,0.0.0.0:2883";
    assert_eq!(effective(sources), moved);
    let variables = [
        ("MAINSTEM_LISTENERS", "PLAINTEXT://0.0.0.0:7"),
        ("MAINSTEM_ADVERTISED_LISTENERS", "PLAINTEXT://a:8"),
    ];
    let sources = in_image(IMAGE_ENTRYPOINT, &[], &variables);
    assert_eq!(effective(sources), "true,0.0.0.0:7,a:8,0.0.0.0:1883");
    let sources = in_image(IMAGE_ENTRYPOINT, &[], &variables[..1]);
    assert_eq!(
        effective(sources),
        "true,0.0.0.0:7,127.0.0.1:7,0.0.0.0:1883"
    );
}

#[test]
fn a_secured_file_decides_the_listeners_and_the_advertised_name() {
    let parts = [SECURITY, TLS, ADVERTISED];
    for value in [IMAGE_ENTRYPOINT, "1"] {
        let decided = effective(in_image(value, &parts, &[]));
        assert_eq!(decided, "false,0.0.0.0:9092,broker.example.com:9092,");
        let local = "false,0.0.0.0:9092,127.0.0.1:9092,";
        let variables = [("MAINSTEM_KAFKA_ADVERTISE", "127.0.0.1:9092")];
        assert_eq!(effective(in_image(value, &parts, &variables)), local);
        assert_eq!(effective(in_image(value, &[SECURITY, TLS], &[])), local);
    }
    let plain = [("MAINSTEM_MQTT_LISTEN", "0.0.0.0:1883")];
    let message = failure(in_image(IMAGE_ENTRYPOINT, &parts, &plain));
    assert!(message.contains("so it needs TLS"), "{message}");
}

#[test]
fn another_entrypoint_gets_only_the_advertised_address() {
    let closed = "false,127.0.0.1:9092,127.0.0.1:9092,127.0.0.1:1883";
    assert_eq!(effective(in_image("1", &[], &[])), closed);
}

#[test]
fn each_listener_that_no_published_port_reaches_gets_a_warning() {
    let warned = |value, parts| {
        let warnings = load_in_detail(in_image(value, parts, &[])).warnings;
        Vec::from_iter(warnings.into_iter().map(|warning| warning.key))
    };
    assert_eq!(warned(IMAGE_ENTRYPOINT, &[SECURITY]).len(), 4);
    assert_eq!(warned(IMAGE_ENTRYPOINT, &[SECURITY, TLS]), ["admin.listen"]);
    assert_eq!(warned(IMAGE_ENTRYPOINT, &[]), [""; 0]);
    assert_eq!(warned("1", &[SECURITY]), [""; 0]);
}

#[test]
fn a_kafka_variable_gets_a_warning_and_ends_the_start_only_if_it_is_vital() {
    let with = |variables: &[(&str, &str)]| in_image(IMAGE_ENTRYPOINT, &[], variables);
    let warnings = |variables: &[(&str, &str)]| -> Vec<String> {
        let loaded = load_in_detail(with(variables));
        loaded.config.unwrap();
        loaded.warnings.iter().map(ToString::to_string).collect()
    };

    let found = warnings(&[("KAFKA_NUM_PARTITIONS", "3"), ("KAFKA_PORT", "tcp://a:1")]);
    assert!(matches!(&found[..], [one] if one.contains("MAINSTEM_NUM_PARTITIONS")));

    for variable in [
        ("KAFKA_LOG_RETENTION_HOURS", "2160"),
        ("KAFKA_CFG_LOG_RETENTION_BYTES", "1000000000"),
        ("KAFKA_SSL_CLIENT_AUTH", "required"),
        ("KAFKA_LISTENERS", "SASL_SSL://:9092"),
    ] {
        assert!(failure(with(&[variable])).contains("rename it to MAINSTEM_"));
    }

    let plain = [("KAFKA_LISTENER_SECURITY_PROTOCOL_MAP", "IN:PLAINTEXT")];
    assert_eq!(warnings(&plain).len(), 1);

    let set_otherwise = [
        ("KAFKA_LOG_RETENTION_HOURS", "2160"),
        ("MAINSTEM_LOG_RETENTION_MS", "90d"),
    ];
    assert_eq!(warnings(&set_otherwise).len(), 1);
}
