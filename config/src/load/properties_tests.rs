//! Kafka's `server.properties`.

use proptest::prelude::*;

use super::{spelling_tests::warnings, tests::pairs, *};

/// The shape of the sample file of Kafka 4.x.
const KRAFT: &str = "\
# A combined node
process.roles=broker,controller
node.id=1
controller.quorum.bootstrap.servers=localhost:9093
listeners=PLAINTEXT://:9092,CONTROLLER://:9093
inter.broker.listener.name=PLAINTEXT
advertised.listeners=PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093
controller.listener.names=CONTROLLER
listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SSL:SSL,SASL_SSL:SASL_SSL
num.network.threads=3
socket.request.max.bytes=104857600
log.dirs=/var/lib/kraft
offsets.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
transaction.state.log.min.isr=1
log.retention.hours=24
log.segment.bytes=1073741824
";

fn named(name: &str, text: &str, flags: &[(&str, &str)]) -> Loaded {
    load_in_detail(Sources {
        file: Some(FileSource {
            path: name.into(),
            contents: text.to_owned(),
        }),
        flags: pairs(flags),
        ..Sources::default()
    })
}

fn insecure(text: &str) -> Loaded {
    named("s.properties", text, &[("insecure", "true")])
}

#[track_caller]
fn assert_values(loaded: Loaded, expected: &[(&str, &str)]) {
    let config = loaded.config.unwrap_or_else(|errors| panic!("{errors}"));
    for (key, value) in expected {
        assert_eq!(config.value_of(key).as_deref(), Some(*value), "{key}");
    }
}

#[test]
fn the_sample_of_kafka_4_is_one_node_and_each_tuning_key_warns() {
    let loaded = insecure(KRAFT);
    let warned: Vec<&str> = loaded.warnings.iter().map(|it| &*it.key).collect();
    let expected = [
        "cluster.listen",
        "inter.broker.listener.name",
        "num.network.threads",
        "offsets.topic.replication.factor",
        "share.coordinator.state.topic.min.isr",
        "transaction.state.log.min.isr",
    ];
    assert_eq!(warned, expected);
    assert_eq!(loaded.places["data.dir"].to_string(), "s.properties:12");
    let expected = [
        ("kafka.listen", "0.0.0.0:9092"),
        ("kafka.advertise", "localhost:9092"),
        ("cluster.listen", "127.0.0.1:9093"),
        ("cluster.advertise", "localhost:9093"),
        ("cluster.seeds", "localhost:9093"),
        ("data.dir", "/var/lib/kraft"),
        ("log.retention.ms", "86400000"),
        ("log.segment.bytes", "1073741824"),
    ];
    assert_values(loaded, &expected);
    let errors = named("s.properties", KRAFT, &[])
        .config
        .expect_err("exposed");
    let message = errors.to_string();
    assert!(message.starts_with("s.properties:5: kafka.listen: "));
    assert!(message.ends_with("add --insecure to allow it"), "{message}");
}

#[test]
fn the_samples_of_kafka_3_are_read() {
    let kraft = "node.id=1\ncontroller.quorum.voters=1@localhost:9093\n\
        listeners=PLAINTEXT://:9092,CONTROLLER://:9093\ncontroller.listener.names=CONTROLLER\n\
        advertised.listeners=PLAINTEXT://localhost:9092";
    let expected = [
        ("cluster.seeds", "localhost:9093"),
        ("cluster.advertise", "localhost:9093"),
    ];
    assert_values(insecure(kraft), &expected);
    let zookeeper = "broker.id=0\nlog.dirs=/var/lib/kafka\nzookeeper.connect=localhost:2181\n\
        zookeeper.connection.timeout.ms=18000";
    let loaded = named("server.conf", zookeeper, &[]);
    assert!(warnings(&loaded)[0].contains("cluster.seeds"));
    assert_values(loaded, &[("node.id", "0"), ("data.dir", "/var/lib/kafka")]);
}

#[test]
fn a_node_of_a_cluster_keeps_its_listeners_and_voters() {
    let text = "node.id=2\ncontroller.quorum.voters=1@a:9093, 2@b:9093, 3@c:9093\n\
        listeners=OUT://0.0.0.0:9094,IN://:9092,quorum://:9093\ninter.broker.listener.name=IN\n\
        advertised.listeners=IN://b:9092,OUT://b.example:443\ncontroller.listener.names=QUORUM\n\
        listener.security.protocol.map=IN:PLAINTEXT,OUT:PLAINTEXT\n";
    let errors = insecure(text).config.expect_err("no secret");
    assert!(errors.to_string().contains("set cluster.secret"));
    let expected = [
        ("kafka.listen", "0.0.0.0:9092"),
        ("kafka.advertise", "b:9092"),
        ("kafka.listeners", "out://0.0.0.0:9094"),
        ("kafka.advertised.listeners", "out://b.example:443"),
        ("cluster.listen", "0.0.0.0:9093"),
        ("cluster.advertise", "b:9093"),
        ("cluster.seeds", "a:9093,b:9093,c:9093"),
    ];
    let text = format!("{text}cluster.secret=0123456789abcdef");
    assert_values(insecure(&text), &expected);
}

#[test]
fn our_keys_override_kafkas_from_the_same_layer_on() {
    let flags = [("kafka.listen", "localhost:1"), ("data.dir", "/b")];
    let expected = [("kafka.listen", "127.0.0.1:1"), ("data.dir", "/b")];
    assert_values(named("s.properties", KRAFT, &flags), &expected);
    let later = named("m.toml", "data.dir = '/a'", &[("log.dirs", "/b")]);
    assert_values(later, &[("data.dir", "/b")]);
    let same = insecure("data.dir=/a\nlog.dirs=/b");
    let expected = ["s.properties:2: log.dirs: overridden by data.dir"];
    assert_eq!(warnings(&same), expected);
    assert_values(same, &[("data.dir", "/a")]);
}

#[test]
fn what_cannot_be_honoured_is_an_error_that_names_our_key() {
    for (text, ours) in [
        ("log.dirs=/a,/b", "data.dir"),
        ("listeners=9092", "kafka.listen"),
        ("listeners=OUT://:9093", "kafka.listeners"),
        (
            "advertised.listeners=OTHER://a:1\nlisteners=PLAINTEXT://:1",
            "kafka.advertise",
        ),
        ("controller.quorum.voters=a:9093", "cluster.seeds"),
        ("controller.quorum.voters=7@a:9093", "cluster.listen"),
        ("controller.quorum.election.timeout.ms=1", "cluster.seeds"),
        ("zookeeper.connect=zk1:2181,zk2:2181/kafka", "cluster.seeds"),
        ("advertised.host.name=a", "kafka.advertise"),
        (
            "authorizer.class.name=kafka.security.authorizer.AclAuthorizer",
            "mainstem.security.enable",
        ),
        ("authorizer.class.name=com.example.Authorizer", "custom"),
        ("ssl.keystore.key=hunter2", "ssl.keystore.location"),
        ("ssl.truststore.type=JKS", "keytool"),
        ("ssl.enabled.protocols=TLSv1.3", "always enabled"),
        ("ssl.cipher.suites=TLS_AES_128_GCM_SHA256", "not supported"),
        ("sasl.jaas.config=hunter2", "mainstem user add"),
        (
            "listener.name.a.plain.sasl.jaas.config=hunter2",
            "mainstem user add",
        ),
        ("listener.name.a.ssl.client.auth=required", "applies to all"),
        ("num.partitons=three", "did you mean num.partitions"),
    ] {
        let message = insecure(text).config.expect_err(text).to_string();
        let key = text.split('=').next().expect("a key");
        let first = message.lines().next().expect("a line");
        assert!(
            first.starts_with(&format!("s.properties:1: {key}: ")),
            "{message}"
        );
        assert!(
            first.contains(ours) && !message.contains("hunter2"),
            "{message}"
        );
    }
    let harmless = "security.inter.broker.protocol=PLAINTEXT\nauthorizer.class.name=";
    assert!(insecure(harmless).config.is_ok());
}

/// A secured Kafka node, with the keys that Mainstem needs besides.
const SECURED: &str = "\
listeners=SSL://:9094,IN://:9092,PLAINTEXT://localhost:9095,CONTROLLER://:9093
controller.quorum.voters=1@a:9093
inter.broker.listener.name=IN
listener.security.protocol.map=IN:SASL_SSL,CONTROLLER:SSL,SSL:SSL,SASL_SSL:SASL_SSL,OLD:SSL
ssl.keystore.type=PEM
ssl.keystore.location=/node.pem
ssl.enabled.protocols=TLSv1.2, TLSv1.3
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
allow.everyone.if.no.acl.found=false
super.users=User:CN=a,O=b;User:c
mainstem.security.enable=true
mainstem.bootstrap.password.file=/password
cluster.secret=0123456789abcdef
";

#[test]
fn secured_listeners_keep_their_protocols_under_our_names() {
    let loaded = named("s.properties", SECURED, &[]);
    let unused =
        "s.properties:4: listener.security.protocol.map: ignored: there is no listener OLD";
    assert_eq!(warnings(&loaded)[1..], [unused]);
    let map = "kafka:SASL_SSL,plaintext:PLAINTEXT,ssl:SSL";
    assert_values(
        loaded,
        &[
            ("listener.security.protocol.map", map),
            ("kafka.listen", "0.0.0.0:9092"),
        ],
    );
    let by_name = "listeners=PLAINTEXT://:1,SSL://:2\nsecurity.inter.broker.protocol=SSL\n\
        ssl.keystore.location=/node.pem";
    let map = "kafka:SSL,plaintext:PLAINTEXT";
    assert_values(
        insecure(by_name),
        &[("listener.security.protocol.map", map)],
    );
}

#[test]
fn what_kafka_protects_is_not_opened() {
    let everyone = format!("{SECURED}allow.everyone.if.no.acl.found=true");
    let cluster_in_clear = format!("{SECURED}cluster.tls=off");
    for (text, expected) in [
        (
            "listeners=SSL://:9093",
            "s.properties:1: kafka.listen: listener 0.0.0.0:9093 uses TLS",
        ),
        (
            "listeners=SASL_PLAINTEXT://:1",
            "s.properties:1: listener.security.protocol.map: listener 'kafka' uses SASL_PLAINTEXT",
        ),
        (
            "listeners=PLAINTEXT://:1\nlistener.security.protocol.map=PLAINTEXT:SASL_SSL",
            "needs mainstem.security.enable",
        ),
        (
            "listener.security.protocol.map=PLAINTEXT:SSL",
            "there is no listener 'plaintext'",
        ),
        (
            "kafka.listen=:1\nadvertised.listeners=SSL://a:1",
            "uses TLS",
        ),
        (
            "listeners=CONTROLLER://:1\nlistener.security.protocol.map=CONTROLLER:SSL",
            "set cluster.secret and cluster.tls",
        ),
        (
            "cluster.listen=localhost:1\nsecurity.inter.broker.protocol=SASL_PLAINTEXT",
            "set cluster.secret",
        ),
        (&cluster_in_clear, "use SASL_SSL on listener IN"),
        (&everyone, "only false is supported"),
    ] {
        let message = insecure(text).config.expect_err(text).to_string();
        assert!(message.contains(expected), "{message}");
    }
    assert!(
        insecure("allow.everyone.if.no.acl.found=true")
            .config
            .is_ok()
    );
}

#[test]
fn the_syntax_is_that_of_java() {
    let text = "! comment\n  node.id : 4\nnum.partitions 5\nlog.cleanup.policy=compact,\\\n   delete\n\
        log.dirs=/a\\ b\\u00e4\\\\#c\nlisteners=PLAINTEXT\\://localhost\\:1\nnode.id=6  \n";
    let loaded = insecure(text);
    let expected = ["s.properties:2: node.id: ignored: set again on line 8"];
    assert_eq!(warnings(&loaded), expected);
    let expected = [
        ("node.id", "6"),
        ("num.partitions", "5"),
        ("log.cleanup.policy", "compact,delete"),
        ("data.dir", "/a bä\\#c"),
        ("kafka.listen", "127.0.0.1:1"),
    ];
    assert_values(loaded, &expected);
    assert!(insecure("log.dirs=C:\\users").config.is_err());
}

#[test]
fn toml_is_read_as_toml_whatever_its_name() {
    let loaded = insecure("[data]\ndir = \"/a\"\n[log]\ncleaner.threads = 2");
    assert_eq!(loaded.warnings.len(), 1);
    assert_values(loaded, &[("data.dir", "/a")]);
    let broken = named("mainstem.conf", "data.dir = \"/a\nnode.id = 1", &[]);
    assert!(broken.config.is_err());
}

proptest! {
    #[test]
    #[ignore = "long: run by `make test-long`"]
    fn no_properties_panic(
        text in "(listeners|advertised.listeners|log.dirs|controller.quorum.voters|=|A://:1|@|,|\\\\|u|é| |\n){0,30}",
    ) {
        if let Err(errors) = insecure(&text).config {
            prop_assert!(!errors.to_string().is_empty());
        }
    }
}
