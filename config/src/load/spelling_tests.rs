//! Values, variables and files as people write them.

use std::{collections::BTreeMap, fs};

use proptest::prelude::*;

use super::{
    tests::{failure, file, flags, pairs},
    *,
};
use crate::{
    address::host_name,
    broker_keys,
    env::{env_name, is_service_link, settable_names},
    load_file, validate_topic,
    value::Allowed,
};

fn value(key: &str, text: &str) -> String {
    let config = load(flags(&[("insecure", "1"), (key, text)]));
    let config = config.unwrap_or_else(|errors| panic!("{errors}"));
    config.value_of(key).expect("a key")
}

fn env(variables: &[(&str, &str)]) -> Loaded {
    load_in_detail(Sources {
        env: pairs(variables),
        ..Sources::default()
    })
}

pub(super) fn warnings(loaded: &Loaded) -> Vec<String> {
    loaded.warnings.iter().map(ToString::to_string).collect()
}

#[test]
fn other_spellings_mean_the_canonical_value() {
    for (key, text, expected) in [
        ("log.segment.bytes", "10MB", "10000000"),
        ("log.segment.bytes", "64MiB", "67108864"),
        ("log.segment.bytes", "64 mib", "67108864"),
        ("log.segment.bytes", "1.5Gi", "1610612736"),
        ("log.segment.bytes", "1_000_000", "1000000"),
        ("log.retention.bytes", "2TB", "2000000000000"),
        ("mainstem.journal.bytes", "128KiB", "131072"),
        ("mqtt.max.packet.size", "256kB", "256000"),
        ("log.cleaner.dedupe.buffer.size", "2MiB", "2097152"),
        ("leader.replication.throttled.rate", "5MB/s", "5000000"),
        ("log.cleaner.io.max.bytes.per.second", "1kB", "1000.0"),
        ("log.retention.ms", "7d", "604800000"),
        ("log.retention.ms", "2 weeks", "1209600000"),
        ("log.retention.ms", "1h30m", "5400000"),
        ("mainstem.drain.ms", "0.5s", "500"),
        ("mainstem.drain.ms", "250ms", "250"),
        ("mqtt.persistent.client.expiration", "7d", "604800"),
        ("mqtt.max.session.expiry.interval", "1H", "3600"),
        ("mqtt.max.keepalive", "10min", "600"),
        ("mqtt.sys.interval", "1m", "60"),
        ("leader.imbalance.check.interval.seconds", "5m", "300"),
        ("offsets.retention.minutes", "1d", "1440"),
        ("mainstem.scrub.interval.hours", "7d", "168"),
        ("mqtt.created.topics.disk.percent", "30%", "30"),
        ("delete.topic.enable", "0", "false"),
        ("delete.topic.enable", "Off", "false"),
        ("log.preallocate", "1", "true"),
        ("log.preallocate", "YES", "true"),
        ("log.cleanup.policy", "Delete, COMPACT", "compact,delete"),
        ("process.roles", "Controller, Broker", "broker,controller"),
        ("kafka.listen", "localhost:9092", "127.0.0.1:9092"),
        ("mqtt.listen", ":1883", "0.0.0.0:1883"),
        ("admin.listen", "*:9404", "0.0.0.0:9404"),
        ("cluster.listen", "LocalHost:0", "127.0.0.1:0"),
        ("kafka.listeners", "a://localhost:1", "a://127.0.0.1:1"),
        ("mainstem.log.level", "warning", "warn"),
        ("mainstem.log.level", "WARNING, a = Warning", "warn,a=warn"),
    ] {
        assert_eq!(value(key, text), expected, "{key} = {text}");
    }
    let hours = load(flags(&[("log.retention.hours", "90m")])).expect("valid");
    assert_eq!(hours.topic.retention_ms, 5_400_000);
    assert!(load(file("insecure = 1")).expect("valid").insecure);
}

#[test]
fn every_word_of_every_enum_is_taken_in_any_case() {
    // What some of the words need.
    let others = [
        ("cluster.seeds", "localhost:1"),
        ("cluster.secret", "0123456789abcdef"),
        ("ssl.truststore.location", "/ca.pem"),
        ("mqtt.tls.provider", "openssl"),
    ];
    for key in broker_keys() {
        let Allowed::OneOf(words) = key.allowed else {
            continue;
        };
        for word in words {
            let of = |text: &str| load(flags(&[&others[..], &[(key.name, text)]].concat()));
            let expected = of(word).expect(word);
            assert_eq!(of(&word.to_uppercase()).expect(word), expected);
            assert_eq!(of(&word.to_lowercase()).expect(word), expected);
        }
    }
}

#[test]
fn what_is_ambiguous_or_out_of_range_is_rejected_as_written() {
    for (key, text, reason) in [
        ("log.segment.bytes", "64M", "powers of 1024"),
        ("log.segment.bytes", "7d", "powers of 1024"),
        ("log.segment.bytes", "1kB", "an integer"),
        ("log.segment.bytes", "100.000", "an integer"),
        ("log.segment.bytes", "1,5GB", "an integer"),
        ("log.retention.ms", "1M", "duration"),
        ("log.retention.ms", "10MB", "duration"),
        ("log.retention.ms", "1h30", "duration"),
        ("log.retention.ms", "-1d", "an integer"),
        ("log.retention.ms", "0.5ms", "whole"),
        ("log.retention.hours", "1.5", "an integer"),
        ("mqtt.max.keepalive", "1500ms", "whole"),
        ("num.partitions", "1k", "an integer"),
        ("insecure", "2", "true or false"),
        ("mqtt.listen", "localhost", "HOST:PORT"),
        ("mqtt.listen", "127.1:1883", "HOST:PORT"),
        ("mqtt.listen", ":70000", "HOST:PORT"),
        ("mainstem.log.level", "verbose", "warn, info"),
        ("mainstem.log.level", "info,debgu", "warn, info"),
        ("mainstem.log.level", "mainstem_log=loud", "warn, info"),
        ("mainstem.log.level", ",", "warn, info"),
    ] {
        let message = failure(flags(&[(key, text)]));
        let start = format!("command line: {key}: invalid value {text:?}: ");
        assert!(message.starts_with(&start), "{message}");
        assert!(message.contains(reason), "{message}");
    }
}

#[test]
fn the_admin_api_takes_no_other_spelling() {
    for (key, text) in [
        ("retention.ms", "7d"),
        ("segment.bytes", "64MiB"),
        ("preallocate", "1"),
        ("message.timestamp.type", "createtime"),
    ] {
        let configs = BTreeMap::from([(key.to_owned(), text.to_owned())]);
        assert!(validate_topic(&configs).is_err(), "{key}");
    }
}

#[test]
fn levels_per_module_stay_as_written() {
    for text in [
        "DEBUG",
        "off",
        "info,mainstem_log=debug,openraft::core=TRACE",
        "info,mainstem_log",
        "info,openraft[elect{id=1}]=debug",
    ] {
        assert_eq!(value("mainstem.log.level", text), text);
    }
    let only_one = env(&[("MAINSTEM_LOG_LEVEL", "mainstem_log=debug")]);
    assert!(warnings(&only_one)[0].contains("other modules log nothing"));
    assert!(only_one.config.is_ok());
}

#[test]
fn an_address_without_a_host_is_exposed_and_advertises_the_machine() {
    assert!(failure(flags(&[("kafka.listen", ":9092")])).contains("--insecure"));
    let open = [
        ("insecure", "1"),
        ("kafka.listen", ":9092"),
        ("kafka.listeners", "a://:1,b://:2"),
        ("kafka.advertised.listeners", "b://other:3"),
    ];
    let config = load(flags(&open)).expect("valid");
    let host = host_name().expect("a name");
    let advertised = ["kafka.advertise", "kafka.advertised.listeners"];
    assert_eq!(
        advertised.map(|key| config.value_of(key).expect("a key")),
        [format!("{host}:9092"), format!("a://{host}:1,b://other:3")]
    );
}

#[test]
fn a_seed_that_listens_by_name_advertises_its_entry() {
    for (listen, seeds, expected) in [
        ("localhost:2", "localhost:1,localhost:2", "localhost:2"),
        ("localhost:2", "127.0.0.1:1,127.0.0.1:2", "127.0.0.1:2"),
        (":2", "localhost:1,localhost:2", "localhost:2"),
    ] {
        let config = load(flags(&[
            ("cluster.listen", listen),
            ("cluster.seeds", seeds),
        ]));
        let advertised = config.expect("valid").cluster.advertise;
        assert_eq!(advertised.as_deref(), Some(expected));
    }
}

#[test]
fn an_empty_address_switches_a_listener_off() {
    let text = "kafka.listen = ''\nmqtt.listen = ''\nmqtt.ws.listen = ''\nadmin.listen = ''";
    let config = load(file(text)).expect("valid");
    let clients = [
        config.kafka_listen,
        config.mqtt_listen,
        config.mqtt_ws_listen,
    ];
    assert_eq!((clients, config.admin_listen), ([None; 3], None));
}

#[test]
fn a_tilde_is_the_home_directory() {
    for (text, expected) in [
        ("~/data", "/home/u/data"),
        ("~", "/home/u"),
        ("~data", "~data"),
        ("a/~/b", "a/~/b"),
    ] {
        let loaded = env(&[("HOME", "/home/u"), ("MAINSTEM_DATA_DIR", text)]);
        assert_eq!(loaded.config.expect(text).data_dir, Path::new(expected));
    }
    assert!(failure(flags(&[("data.dir", "~/data")])).contains("HOME is not set"));
}

#[test]
fn variables_do_not_repeat_the_product_name() {
    let loaded = env(&[("MAINSTEM_LOG_LEVEL", "debug")]);
    assert!(loaded.warnings.is_empty());
    assert_eq!(loaded.config.expect("valid").log_level, "debug");

    let repeated = env(&[("MAINSTEM_MAINSTEM_SECURITY_ENABLE", "true")]);
    let error = repeated.config.expect_err("rejected").to_string();
    assert!(error.contains("use MAINSTEM_SECURITY_ENABLE"), "{error}");

    // Kubernetes sets these beside a Service called `mainstem-mainstem`.
    let links = env(&[
        ("MAINSTEM_MAINSTEM_PORT", "tcp://10.0.0.7:9092"),
        ("MAINSTEM_MAINSTEM_SERVICE_HOST", "10.0.0.7"),
    ]);
    assert!(links.config.is_ok());

    assert_eq!(
        warnings(&env(&[("MAINSTEM_LOG_LEVL", "debug")])),
        [
            "environment variable MAINSTEM_LOG_LEVL: unknown variable, ignored; did you mean MAINSTEM_LOG_LEVEL?"
        ]
    );
}

#[test]
fn no_variable_means_two_keys_or_could_come_from_a_kubernetes_service() {
    let mut keys = BTreeMap::new();
    for key in settable_names() {
        let name = env_name(key);
        let mut endings = name.match_indices('_').map(|(at, _)| &name[at + 1..]);
        assert!(!endings.any(is_service_link), "{name}");
        assert_eq!(*keys.entry(name).or_insert(key), key);
    }
}

#[test]
fn variables_of_kubernetes_services_only_warn() {
    let loaded = env(&[
        ("MAINSTEM_PORT", "tcp://10.0.0.7:9092"),
        ("MAINSTEM_KAFKA_PORT", "tcp://10.0.0.8:9092"),
        ("MAINSTEM_KAFKA_PORT_9092_TCP_ADDR", "10.0.0.8"),
        ("MAINSTEM_MQTT_WS_SERVICE_PORT_HTTP", "8083"),
        ("MAINSTEM_0_SERVICE_HOST", "10.0.0.9"),
    ]);
    let warnings = warnings(&loaded);
    assert_eq!(warnings.len(), 4);
    assert!(warnings.iter().all(|it| it.ends_with("variable, ignored")));
    assert_eq!(loaded.config.expect("valid"), Config::default());
}

#[test]
fn a_key_may_stand_beside_keys_that_begin_with_it() {
    for text in [
        "mainstem.flush = 'interval'\nmainstem.flush.interval.ms = 50",
        "mainstem.flush.interval.ms = 50\n\n# why\nmainstem.flush = 'interval'\n",
        "[mainstem]\nflush = 'interval'\nflush.interval.ms = 50\n[log]\ncleanup.policy = [\n'delete',\n]",
        "mainstem.flush = 'interval'\n[mainstem.flush.interval] # why\nms = 50",
        "[mainstem.flush]\ninterval.ms = 50\n[mainstem]\nflush = 'interval'",
    ] {
        let topic = load(file(text)).expect(text).topic;
        let expected = (Some(crate::FlushPolicy::Interval), 50);
        assert_eq!((topic.flush, topic.flush_interval_ms), expected, "{text}");
    }
    let both = "mainstem.flush = 'os'\nmainstem.flush.interval.ms = 50\n";
    for wrong in ["node.id = = 1", "node.id = -1", "mainstem.flush = 'always'"] {
        let message = failure(file(&format!("{both}{wrong}")));
        assert!(
            message.lines().all(|it| it.starts_with("m.toml:3: ")),
            "{message}"
        );
    }
}

#[test]
fn files_are_read_in_the_encodings_that_editors_write() {
    let dir = tempfile::tempdir().expect("temp dir");
    let read = |name: &str, bytes: &[u8]| {
        let path = dir.path().join(name);
        fs::write(&path, bytes).expect("write");
        let file = Some(load_file(&path)?);
        let sources = Sources {
            file,
            ..Sources::default()
        };
        load(sources).map(|config| config.data_dir)
    };
    for end in ["\n", "\r\n", "\r"] {
        let plain = format!("# ü{end}data.dir = '/größe'{end}");
        let marked = format!("\u{feff}{plain}");
        let little = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big = marked.encode_utf16().flat_map(u16::to_be_bytes).collect();
        for bytes in [little, big, marked.into_bytes(), plain.into_bytes()] {
            assert_eq!(read("m.toml", &bytes).expect("valid"), Path::new("/größe"));
        }
    }

    for (name, bytes) in [
        ("s.properties", &b"\nlog.dirs=/gr\xf6\xdfe"[..]),
        ("m.toml", b"\n# gr\xf6\xdfe\nnode.id = 1"),
        ("m.toml", b"\ndata.dir = '/gr\xf6\xdfe'"),
    ] {
        let error = read(name, bytes).expect_err("not guessed").to_string();
        assert!(error.contains("line 2: the file is not UTF-8"), "{error}");
    }
}

proptest! {
    #[test]
    fn no_spelling_panics(text in "([0-9._ ]{0,24}(w|TiB|ms|%|é|=|\\]|,)?){0,8}") {
        for key in ["log.retention.ms", "log.retention.bytes", "log.roll.hours", "mainstem.log.level"] {
            if let Err(errors) = load(flags(&[(key, &text)])) {
                prop_assert!(!errors.0.is_empty());
            }
        }
    }
}

#[test]
fn kafkas_minus_one_for_no_limit_is_accepted() {
    assert_eq!(value("queued.max.request.bytes", "-1"), "268435456");
    assert_eq!(value("connections.max.idle.ms", "-1"), A_CENTURY_MS);
}

#[test]
fn a_variable_for_a_log_directory_does_not_move_the_data() {
    let loaded = env(&[("MAINSTEM_LOG_DIR", "/var/log/mainstem")]);
    assert_eq!(warnings(&loaded).len(), 1);
    let data_dir = load(Sources::default()).expect("defaults").data_dir;
    let with_variable = Sources {
        env: pairs(&[("MAINSTEM_LOG_DIR", "/var/log/mainstem")]),
        ..Sources::default()
    };
    assert_eq!(load(with_variable).expect("valid").data_dir, data_dir);
}
