//! Parses and validates the options of a link. This module does no I/O.

use std::{
    net::Ipv6Addr,
    path::{Component, Path},
};

use mainstem_broker_core::core::is_legal_topic_name;
use mainstem_broker_mapping::topic;
use mainstem_metadata::FeatureLevel;
use serde_json::{Map, Value};

use crate::{LinkSpec, loops::MARK_PROPERTY};

/// The longest name of a link.
const NAME_BYTES_MAX: usize = 64;
/// The most values of a list option: filters or topics in one direction, hosts, or ALPN protocols.
const ITEMS_MAX: usize = 256;
/// The longest text value of an option.
const TEXT_BYTES_MAX: usize = 1024;
/// The highest `max_inflight`.
const INFLIGHT_MAX: u16 = 10_000;
const SASL_MECHANISMS: [&str; 4] = ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", OAUTHBEARER];
pub(crate) const OAUTHBEARER: &str = "OAUTHBEARER";
/// The lowest `max_packet_size`.
const PACKET_BYTES_MIN: u32 = 128;
/// The values of `drop_properties`.
const PROPERTIES: &str = "all mainstem-link origin-time-ms user content-type payload-format \
                          response-topic correlation-data message-expiry";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Mqtt,
    Kafka,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Url {
    pub(crate) kind: Kind,
    pub(crate) has_tls: bool,
    /// The hosts, each as `host:port`.
    pub(crate) hosts: Vec<String>,
}

/// The start of a link in a partition that exists when the link is added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Start {
    Earliest,
    /// A timestamp in milliseconds since the Unix epoch.
    Time(i64),
}

/// What a link does with a message that its destination rejects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnReject {
    Block,
    /// The message and the later ones of its topic are set aside until an operator acts.
    SetAside,
    /// The default. A denied or throttled topic is set aside, and tried again every minute. An unfit
    /// message, which is too large or invalid, is set aside alone.
    Continue,
}

impl OnReject {
    pub(crate) fn of(spec: &LinkSpec, level: FeatureLevel) -> Self {
        match spec.on_reject.as_deref() {
            Some("set-aside") => Self::SetAside,
            // Release 0.8.0 does not look for the set-aside messages of a link without the option.
            None if level >= FeatureLevel::V9 => Self::Continue,
            _ => Self::Block,
        }
    }
}

impl Kind {
    pub(crate) fn of(spec: &LinkSpec) -> Self {
        if spec.url.starts_with("kafka") {
            Self::Kafka
        } else {
            Self::Mqtt
        }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Mqtt => "mqtt",
            Self::Kafka => "kafka",
        }
    }
}

impl Url {
    /// Parses a link's URL. An error does not quote the URL, which may hold a password.
    pub(crate) fn parse(url: &str) -> Result<Self, String> {
        let (scheme, hosts) = url.split_once("://").unwrap_or_default();
        let (kind, has_tls, port) = match scheme {
            "mqtt" => (Kind::Mqtt, false, 1883),
            "mqtts" => (Kind::Mqtt, true, 8883),
            "kafka" => (Kind::Kafka, false, 9092),
            "kafkas" => (Kind::Kafka, true, 9093),
            _ => {
                return Err(
                    "--url must begin with mqtt://, mqtts://, kafka:// or kafkas://, in lower case; \
                     an MQTT client's tcp:// is mqtt:// here, and its ssl:// is mqtts://".into(),
                );
            }
        };

        if hosts.contains('@') {
            return Err("--url takes no login: use --user and --password-file".into());
        }

        let hosts = hosts
            .strip_suffix('/')
            .unwrap_or(hosts)
            .split(',')
            .map(|host| with_port(host, port))
            .collect::<Option<_>>()
            .ok_or("--url needs HOST or HOST:PORT, and commas between several")?;
        Ok(Self {
            kind,
            has_tls,
            hosts,
        })
    }
}

fn with_port(address: &str, default: u16) -> Option<String> {
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
        _ => (address, default),
    };
    let is_host = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']')?.parse::<Ipv6Addr>().is_ok(),
        None => is_word(host, 255),
    };
    (is_host && port != 0).then(|| format!("{host}:{port}"))
}

fn is_word(text: &str, bytes_max: usize) -> bool {
    let is_legal = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    (1..=bytes_max).contains(&text.len()) && text.bytes().all(is_legal)
}

/// The start that `from` names; `None` for `now`.
pub(crate) fn start(spec: &LinkSpec) -> Result<Option<Start>, String> {
    match spec.from.as_deref() {
        None | Some("now") => Ok(None),
        Some("earliest") => Ok(Some(Start::Earliest)),
        Some(time) => match time.parse() {
            Ok(ms) if ms >= 0 => Ok(Some(Start::Time(ms))),
            _ => Err("--from must be now, earliest, or milliseconds since the epoch".into()),
        },
    }
}

/// Returns `spec` with the options of `changes` applied. A null value restores the default.
pub(crate) fn merged(
    spec: &LinkSpec,
    changes: Map<String, Value>,
) -> Result<LinkSpec, serde_json::Error> {
    let mut options: Map<String, Value> = serde_json::from_value(serde_json::to_value(spec)?)?;
    options.extend(changes);
    options.retain(|_, value| !value.is_null());
    serde_json::from_value(Value::Object(options))
}

/// Whether a link sets rejected messages aside, at this feature level or a later one.
pub(crate) fn may_set_aside(spec: &LinkSpec) -> bool {
    OnReject::of(spec, FeatureLevel::LATEST) != OnReject::Block
}

/// Whether `--drop-properties` covers the property `name`.
pub(crate) fn drops(spec: &LinkSpec, name: &str) -> bool {
    let mut given = spec.drop_properties.iter();
    given.any(|given| given == name || given == "all")
}

/// Whether an MQTT link adds the mark of a resent message. A link that drops both the
/// messages' user properties and its own may have a remote that takes none.
pub(crate) fn marks_resent(spec: &LinkSpec) -> bool {
    let drops_all = drops(spec, "user") && drops(spec, MARK_PROPERTY);
    spec.protocol.as_deref() != Some("3.1.1") && !drops_all
}

/// Whether any topic of an MQTT link matches both `--in` and `--out`.
pub(crate) fn is_two_way(spec: &LinkSpec) -> bool {
    let out = prefixed(&spec.remote_prefix, &spec.out);
    let inbound = prefixed(&spec.remote_prefix, &spec.inbound);
    let overlaps = mainstem_broker_mapping::filter::overlaps;
    out.iter()
        .any(|sent| inbound.iter().any(|received| overlaps(sent, received)))
}

/// Returns `names` with one side's prefix.
pub(crate) fn prefixed(prefix: &str, names: &[String]) -> Vec<String> {
    names.iter().map(|name| format!("{prefix}{name}")).collect()
}

/// Returns a note if the prefix of an MQTT link runs into the first level of a filter.
pub(crate) fn note_of_prefix(spec: &LinkSpec) -> Option<String> {
    let mut filters = spec.out.iter().chain(&spec.inbound);
    let filter = filters.find(|filter| !filter.is_empty() && !filter.starts_with('/'))?;
    let prefixes = [
        ("--remote-prefix", &spec.remote_prefix),
        ("--local-prefix", &spec.local_prefix),
    ];
    let lacks_slash = |prefix: &str| !prefix.is_empty() && !prefix.ends_with('/');
    let (option, prefix) = prefixes
        .into_iter()
        .find(|(_, prefix)| lacks_slash(prefix))?;
    (Kind::of(spec) == Kind::Mqtt)
        .then(|| format!("{option} does not end in a slash, so {filter} becomes {prefix}{filter}"))
}

/// Returns notes that name the filters whose stale messages a link skips. An operator may expect
/// these options to stop the commands of `--in`, while they discard the readings of `--out`.
pub(crate) fn notes_of_staleness(spec: &LinkSpec) -> Vec<String> {
    let local_names = |names: &[String]| prefixed(&spec.local_prefix, names).join(", ");
    let mut notes = Vec::new();

    if let Some(seconds) = spec.max_age {
        notes.push(format!(
            "--max-age skips the outbound records of {} that are older than {seconds} s, including \
             those that wait during an outage",
            local_names(&spec.out)
        ));
    }
    if !spec.live.is_empty() {
        notes.push(format!(
            "--live skips the outbound messages of {} that are published during an outage",
            local_names(&spec.live)
        ));
    }
    if spec.live_qos0 {
        notes.push(format!(
            "--live-qos0 skips the outbound QoS 0 messages of {} that are published during an outage",
            local_names(&spec.out)
        ));
    }

    if !notes.is_empty() && !spec.inbound.is_empty() {
        notes.push(format!(
            "no option covers the inbound messages of {}; to stop stale commands, publish them with \
             a message expiry",
            local_names(&spec.inbound)
        ));
    }
    notes
}

/// Checks a link's name and options, as far as that is possible without a cluster.
///
/// # Errors
/// The first mistake, for the operator.
pub fn validate(name: &str, spec: &LinkSpec) -> Result<(), String> {
    if !is_word(name, NAME_BYTES_MAX) {
        return Err(format!(
            "a link's name has 1 to {NAME_BYTES_MAX} letters, digits, dots, hyphens and underscores"
        ));
    }

    let url = Url::parse(&spec.url)?;
    check_sizes(spec, &url)?;
    start(spec)?;
    check_rules(spec, &url)?;

    for (option, names) in [
        ("--out", &spec.out),
        ("--in", &spec.inbound),
        ("--live", &spec.live),
    ] {
        let local = prefixed(&spec.local_prefix, names);
        let remote = prefixed(&spec.remote_prefix, names);
        let is_legal = |name: &str, is_local: bool| match url.kind {
            Kind::Mqtt => {
                let is_special = name.starts_with("$share/") || name.starts_with("$replay/");
                topic::is_legal_filter(name)
                    && !is_special
                    && !(is_local && topic::is_reserved(name))
            }
            Kind::Kafka => is_legal_topic_name(name) && !name.starts_with("__"),
        };

        let local = local.iter().map(|name| (name, true));
        let mut all = local.chain(remote.iter().map(|name| (name, false)));
        if let Some((name, _)) = all.find(|(name, is_local)| !is_legal(name, *is_local)) {
            let what = match url.kind {
                Kind::Mqtt => "an MQTT filter",
                Kind::Kafka => "a Kafka topic",
            };
            return Err(format!(
                "{option}: {name:?} is not {what} that a link can copy"
            ));
        }
    }

    let out = prefixed(&spec.local_prefix, &spec.out);
    let overlaps = mainstem_broker_mapping::filter::overlaps;
    let unmatched = prefixed(&spec.local_prefix, &spec.live)
        .into_iter()
        .find(|live| !out.iter().any(|out| overlaps(out, live)));
    match unmatched {
        Some(live) => Err(format!("--live: {live:?} matches no topic of --out")),
        None => Ok(()),
    }
}

/// Whether `text` is a key and a value of RFC 7628, section 3.1, other than the token's.
fn is_sasl_extension(text: &str) -> bool {
    text.split_once('=').is_some_and(|(name, value)| {
        let is_name = !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphabetic());
        is_name && name != "auth" && !value.is_empty() && value.is_ascii()
    })
}

fn check_sizes(spec: &LinkSpec, url: &Url) -> Result<(), String> {
    let lists = [
        &spec.out,
        &spec.inbound,
        &spec.alpn,
        &url.hosts,
        &spec.drop_properties,
        &spec.live,
        &spec.sasl_extension,
    ];
    if lists.iter().any(|list| list.len() > ITEMS_MAX) {
        return Err(format!(
            "an option of a link has at most {ITEMS_MAX} values"
        ));
    }

    let files = [&spec.password_file, &spec.ca, &spec.cert, &spec.key];
    let names = [
        &spec.user,
        &spec.local_user,
        &spec.client_id,
        &spec.from,
        &spec.state_topic,
        &spec.local_state_topic,
    ];
    let prefixes = [&spec.local_prefix, &spec.remote_prefix];
    // An empty filter stands for the single topic that the prefixes name.
    let filters = spec.out.iter().chain(&spec.inbound).chain(&spec.live);
    let mut texts = filters
        .filter(|filter| !filter.is_empty())
        .chain(
            spec.alpn
                .iter()
                .chain(&url.hosts)
                .chain(&spec.sasl_extension),
        )
        .chain(files.into_iter().chain(names).flatten())
        .chain(prefixes.into_iter().filter(|prefix| !prefix.is_empty()));
    let is_fit = |text: &String| {
        (1..=TEXT_BYTES_MAX).contains(&text.len()) && !topic::has_control_character(text.as_bytes())
    };
    if !texts.all(is_fit) {
        return Err(format!(
            "a value of a link's option has 1 to {TEXT_BYTES_MAX} bytes, and no control character"
        ));
    }

    let climbs = |file: &String| {
        Path::new(file)
            .components()
            .any(|part| part == Component::ParentDir)
    };
    if files.into_iter().flatten().any(climbs) {
        Err("a link's files must be in mainstem.link.secrets.dir, and have no `..`".into())
    } else {
        Ok(())
    }
}

fn check_rules(spec: &LinkSpec, url: &Url) -> Result<(), String> {
    let is_mqtt = url.kind == Kind::Mqtt;
    let needs_tls = spec.ca.is_some() || spec.cert.is_some() || !spec.alpn.is_empty();
    let needs_mqtt = spec.protocol.is_some()
        || spec.qos.is_some()
        || spec.keep_alive.is_some()
        || spec.max_inflight.is_some()
        || spec.no_retain;
    let mechanism = spec.sasl_mechanism.as_deref();
    let protocol = spec.protocol.as_deref();
    let has_user = spec.user.is_some();
    let has_password = spec.password_file.is_some();
    let has_token = mechanism == Some(OAUTHBEARER);
    let is_v3 = protocol == Some("3.1.1");
    let also_needs_mqtt = spec.max_packet_size.is_some()
        || spec.state_topic.is_some()
        || spec.round_robin
        || !spec.drop_properties.is_empty();
    let is_property = |name: &String| PROPERTIES.split(' ').any(|known| known == name);
    let is_publishable = |name: &str| topic::is_safe_name(name) && !topic::is_reserved(name);
    let is_server_name = |name: &str| is_word(name, 255) || name.parse::<Ipv6Addr>().is_ok();
    let prefixes = [&spec.local_prefix, &spec.remote_prefix];
    let rates = [spec.max_messages_per_second, spec.max_bytes_per_second];

    #[rustfmt::skip]
    let mistakes = [
        (spec.out.is_empty() && spec.inbound.is_empty(), "a link needs --out or --in"),
        (needs_tls && !url.has_tls, "--ca, --cert and --alpn need mqtts:// or kafkas://"),
        (spec.cert.is_some() != spec.key.is_some(), "--cert and --key go together"),
        (spec.alpn.iter().any(|name| name.len() > 255), "--alpn has at most 255 bytes"),
        (has_password && !has_user && !has_token, "--password-file needs --user"),
        (!is_mqtt && has_user && !has_password, "--user of a Kafka link needs --password-file"),
        (prefixes.iter().any(|prefix| prefix.contains(['+', '#'])), "a prefix has no wildcard"),
        (rates.contains(&Some(0)), "a rate must be above 0"),
        (!is_mqtt && needs_mqtt,
            "--protocol, --qos, --keep-alive, --max-inflight and --no-retain are for MQTT links"),
        (is_mqtt && (mechanism.is_some() || spec.create_topics),
            "--sasl-mechanism and --create-topics are for Kafka links"),
        (mechanism.is_some() && !has_user && !has_token, "--sasl-mechanism needs --user"),
        (has_token && !has_password, "OAUTHBEARER needs --password-file, which holds the token"),
        (mechanism.is_some_and(|name| !SASL_MECHANISMS.contains(&name)),
            "--sasl-mechanism must be PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 or OAUTHBEARER"),
        (!matches!(protocol, None | Some("5" | "3.1.1")), "--protocol must be 5 or 3.1.1"),
        (spec.qos > Some(2), "--qos must be 0, 1 or 2"),
        (spec.keep_alive == Some(0), "--keep-alive must be above 0"),
        (spec.max_inflight.is_some_and(|count| !(1..=INFLIGHT_MAX).contains(&count)),
            "--max-inflight must be from 1 to 10000"),
        (!is_mqtt && also_needs_mqtt,
            "--max-packet-size, --state-topic, --round-robin and --drop-properties are for MQTT links"),
        (!matches!(spec.on_reject.as_deref(), None | Some("block" | "set-aside")),
            "--on-reject must be block or set-aside"),
        (!matches!(spec.tls_provider.as_deref(), None | Some("rustls" | "openssl")),
            "--tls-provider must be rustls or openssl"),
        (spec.tls_provider.is_some() && !url.has_tls, "--tls-provider needs mqtts:// or kafkas://"),
        (spec.max_packet_size.is_some_and(|bytes| bytes < PACKET_BYTES_MIN),
            "--max-packet-size must be at least 128"),
        (spec.state_topic.as_deref().is_some_and(|name| !topic::is_safe_name(name)),
            "--state-topic must be an MQTT topic without a wildcard"),
        (!is_mqtt && (spec.clean_session || spec.local_state_topic.is_some()),
            "--clean-session and --local-state-topic are for MQTT links"),
        (spec.local_state_topic.as_deref().is_some_and(|name| !is_publishable(name)),
            "--local-state-topic must be an MQTT topic without a wildcard, to which a client may publish"),
        (spec.tls_server_name.is_some() && !url.has_tls,
            "--tls-server-name needs mqtts:// or kafkas://"),
        (spec.tls_server_name.as_deref().is_some_and(|name| !is_server_name(name)),
            "--tls-server-name must be a host name or an IP address, without a port"),
        (spec.no_bridge_bit && !is_v3, "--no-bridge-bit needs --protocol 3.1.1"),
        (!spec.drop_properties.is_empty() && is_v3, "--drop-properties needs --protocol 5"),
        (!spec.drop_properties.iter().all(is_property),
            "--drop-properties takes all, mainstem-link, origin-time-ms, user, content-type, \
             payload-format, response-topic, correlation-data and message-expiry"),
        (spec.max_age == Some(0), "--max-age must be at least 1 s"),
        (spec.out.is_empty() && (spec.max_age.is_some() || spec.live_qos0),
            "--max-age and --live-qos0 need --out"),
        (!is_mqtt && (!spec.live.is_empty() || spec.live_qos0),
            "--live and --live-qos0 are for MQTT links"),
        (!spec.sasl_extension.is_empty() && !has_token,
            "--sasl-extension needs --sasl-mechanism OAUTHBEARER"),
        (!spec.sasl_extension.iter().all(|text| is_sasl_extension(text)),
            "--sasl-extension takes NAME=VALUE in ASCII; the name has only letters, and is not auth"),
    ];

    match mistakes.into_iter().find(|(is_made, _)| *is_made) {
        Some((_, mistake)) => Err(mistake.to_owned()),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_url_has_hosts_with_default_ports_and_no_login() {
        let hosts = Url::parse("mqtts://a,b:1,[::1],[::1]:2/").unwrap().hosts;
        assert_eq!(hosts, ["a:8883", "b:1", "[::1]:8883", "[::1]:2"]);
        for url in [
            "a:1",
            "mqtt://",
            "mqtt://a:0",
            "mqtt://::1",
            "mqtt://a/b",
            "mqtt://u:secret@a",
        ] {
            assert!(!Url::parse(url).unwrap_err().contains("secret"), "{url}");
        }
    }

    #[test]
    fn each_mistake_is_named() {
        let cases = [
            (json!({"out": []}), "--out or --in"),
            (json!({"out": ["a/#/b"]}), "not an MQTT filter"),
            (json!({"in": ["$SYS/#"]}), "not an MQTT filter"),
            (
                json!({"out": ["#"], "local_prefix": "a"}),
                "not an MQTT filter",
            ),
            (
                json!({"url": "kafka://a", "out": ["__mainstem_users"]}),
                "not a Kafka topic",
            ),
            (json!({"url": "kafka://a", "qos": 1}), "for MQTT links"),
            (json!({"ca": "ca.pem"}), "mqtts://"),
            (json!({"user": "u", "password_file": "../x"}), "secrets.dir"),
            (json!({"from": "soon"}), "--from"),
            (
                json!({"out": [""], "local_prefix": "a"}),
                "not an MQTT filter",
            ),
            (json!({"on_reject": "drop"}), "--on-reject"),
            (json!({"state_topic": "a/#"}), "--state-topic"),
            (
                json!({"local_state_topic": "$SYS/link"}),
                "--local-state-topic",
            ),
            (json!({"tls_server_name": "box-7"}), "mqtts://"),
            (
                json!({"url": "mqtts://a", "tls_server_name": "box:8883"}),
                "without a port",
            ),
            (
                json!({"url": "kafka://a", "clean_session": true}),
                "for MQTT links",
            ),
            (json!({"drop_properties": ["time"]}), "origin-time-ms"),
        ];
        for (mut options, expected) in cases {
            let map = options.as_object_mut().unwrap();
            map.entry("url").or_insert(json!("mqtt://a"));
            map.entry("out").or_insert(json!(["a"]));
            let error = validate("x", &serde_json::from_value(options).unwrap()).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
