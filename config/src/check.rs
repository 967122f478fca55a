//! What must hold between several keys.

use std::net::SocketAddr;

use crate::{
    address::is_loopback_text,
    error::{ConfigError, Place, Problem},
    load::Places,
    node::Config,
};

/// Adds every contradiction to `errors`.
pub(crate) fn check(config: &Config, places: &Places, errors: &mut Vec<ConfigError>) {
    let mut fail = |key: &'static str, problem: Problem| {
        errors.push(ConfigError {
            place: places.get(key).cloned().unwrap_or(Place::Default),
            key: key.to_owned(),
            problem,
        });
    };
    check_cluster(config, &mut fail);
    let mut listeners = Vec::new();
    if config.cluster.roles.is_broker() {
        let clients = [
            ("kafka.listen", config.kafka_listen),
            ("mqtt.listen", config.mqtt_listen),
            ("mqtt.ws.listen", config.mqtt_ws_listen),
        ];
        let clients = clients.into_iter();
        listeners.extend(clients.filter_map(|(key, address)| Some((key, address?))));
        let named = config.kafka_listeners.0.values();
        listeners.extend(named.map(|address| ("kafka.listeners", *address)));
        check_advertised(config, &mut fail);
    }
    listeners.extend(config.admin_listen.map(|address| ("admin.listen", address)));
    let clients = listeners.len();
    // What protects it is the secret.
    listeners.extend(
        config
            .cluster
            .listen_address()
            .map(|address| ("cluster.listen", address)),
    );
    for (index, (key, address)) in listeners.iter().enumerate() {
        if index < clients && !config.insecure && !is_loopback(address) {
            fail(key, Problem::Exposed { address: *address });
        }
        let mut earlier = listeners.iter().take(index);
        if let Some((other, _)) = earlier.find(|(_, other)| collide(other, address)) {
            let address = *address;
            fail(key, Problem::SameAddress { address, other });
        }
    }
    for (key, value, other, bound) in bounds(config) {
        if value > bound {
            fail(
                key,
                Problem::AboveOther {
                    value,
                    other,
                    bound,
                },
            );
        }
    }
}

/// Clients of every listener are given an advertised address that they can connect to.
fn check_advertised(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    let advertised = &config.kafka_advertised_listeners.0;
    let mut check = |listener, address: SocketAddr, key, is_advertised: bool| {
        if !is_advertised && address.ip().is_unspecified() {
            fail(listener, Problem::NotAdvertisable { key, address });
        }
    };
    let is_advertised = config.kafka_advertise.is_some();
    if let Some(address) = config.kafka_listen {
        check("kafka.listen", address, "kafka.advertise", is_advertised);
    }
    for (name, address) in &config.kafka_listeners.0 {
        let key = "kafka.advertised.listeners";
        check(
            "kafka.listeners",
            *address,
            key,
            advertised.contains_key(name),
        );
    }
    let listeners = &config.kafka_listeners.0;
    for name in advertised
        .keys()
        .filter(|name| !listeners.contains_key(*name))
    {
        let name = name.clone();
        fail("kafka.advertised.listeners", Problem::NoListener { name });
    }
}

fn check_cluster(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    let cluster = &config.cluster;
    let Some(listen) = cluster.listen_address() else {
        if cluster.advertise.is_some() {
            fail("cluster.advertise", Problem::NotListening);
        }
        if !cluster.roles.is_broker() {
            fail("process.roles", Problem::NoBroker);
        }
        return;
    };
    if cluster.advertise.is_none() && listen.ip().is_unspecified() {
        fail("cluster.listen", Problem::NotReachable { address: listen });
    }
    if cluster.secret.bytes().is_some() {
        return;
    }
    let addresses = [("cluster.listen", listen.to_string())]
        .into_iter()
        .chain(
            cluster
                .seeds
                .iter()
                .map(|seed| ("cluster.seeds", seed.clone())),
        )
        .chain(
            cluster
                .advertise
                .iter()
                .map(|own| ("cluster.advertise", own.clone())),
        );
    for (key, address) in addresses {
        if !is_loopback_text(&address) {
            fail(key, Problem::SecretNeeded { address });
        }
    }
}

/// Pairs of which the first must not exceed the second.
fn bounds(config: &Config) -> [(&'static str, i128, &'static str, i128); 3] {
    [
        (
            "broker.heartbeat.interval.ms",
            config.cluster.heartbeat_interval_ms.into(),
            "broker.session.timeout.ms",
            config.cluster.session_timeout_ms.into(),
        ),
        (
            "group.min.session.timeout.ms",
            config.group.session_timeout_ms_min.into(),
            "group.max.session.timeout.ms",
            config.group.session_timeout_ms_max.into(),
        ),
        (
            "log.cleaner.min.compaction.lag.ms",
            config.topic.min_compaction_lag_ms.into(),
            "log.cleaner.max.compaction.lag.ms",
            config.topic.max_compaction_lag_ms.into(),
        ),
    ]
}

fn is_loopback(address: &SocketAddr) -> bool {
    // An IPv4 address written as IPv6 is what it maps to.
    address.ip().to_canonical().is_loopback()
}

/// Whether both cannot be bound: the same port, and the same address or one that means all.
fn collide(a: &SocketAddr, b: &SocketAddr) -> bool {
    let same_ip = a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() != 0 && a.port() == b.port() && same_ip
}
