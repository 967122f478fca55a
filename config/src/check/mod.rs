//! Checks the constraints between configuration keys.
//!
//! Each value can be valid alone while the combination is unsafe or cannot work, such as an exposed
//! listener without TLS. The loader runs these checks after all layers are applied.

mod mqtt_listeners;
mod security;
mod tier;

use std::net::SocketAddr;

use crate::{
    address::is_loopback_text, error::Problem, identity, mount_point, node::Config, tls::ClusterTls,
};

pub(crate) use self::mqtt_listeners::of_named_listener;
pub(crate) use self::security::{is_default_protocol_entry, security_warnings};

/// A listener for clients or administrators.
struct Listener {
    /// The key that sets the address.
    key: &'static str,
    address: SocketAddr,
    has_tls: bool,
}

/// Returns every contradiction, each with the key at which to report the problem.
pub(crate) fn contradictions(config: &Config) -> Vec<(&'static str, Problem)> {
    let mut found = Vec::new();
    let mut fail = |key, problem| found.push((key, problem));
    check_cluster(config, &mut fail);
    if config.cluster.roles.serves_clients() {
        check_advertised(config, &mut fail);
    }

    let listeners = listeners(config);
    check_addresses(config, &listeners, &mut fail);
    check_proxies(config, &mut fail);
    check_identity(config, &mut fail);
    if let Some(problem) = mount_point::lacks_users(config, config.mqtt.mount_point.as_deref()) {
        fail(mount_point::KEY, problem);
    }

    security::check(config, &listeners, &mut fail);
    tier::check(config, &mut fail);

    for (key, value, other, bound) in bounds(config).into_iter().chain(group_bounds(config)) {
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

    found
}

/// Returns the key, name and address of each Kafka listener that the node binds.
pub(crate) fn kafka_listeners(
    config: &Config,
) -> impl Iterator<Item = (&'static str, &str, SocketAddr)> {
    let first = config
        .kafka_listen
        .map(|address| ("kafka.listen", "kafka", address));
    let named = config
        .kafka_listeners
        .0
        .iter()
        .map(|(name, address)| ("kafka.listeners", name.as_str(), *address));
    let serves_clients = config.cluster.roles.serves_clients();
    first
        .into_iter()
        .chain(named)
        .filter(move |_| serves_clients)
}

/// Returns the listeners that the node binds, except the inter-node listener.
fn listeners(config: &Config) -> Vec<Listener> {
    let mut all: Vec<_> = kafka_listeners(config)
        .map(|(key, name, address)| (key, Some(address), config.listener_protocol(name).has_tls()))
        .collect();
    if config.cluster.roles.serves_clients() {
        all.extend([
            ("mqtt.listen", config.mqtt_listen, false),
            ("mqtt.ws.listen", config.mqtt_ws_listen, false),
            ("mqtt.tls.listen", config.tls.mqtt_listen, true),
            ("mqtt.wss.listen", config.tls.mqtt_wss_listen, true),
        ]);
    }
    all.push(("admin.listen", config.admin_listen, config.tls.admin));
    let bound = all.into_iter().filter_map(|(key, address, has_tls)| {
        Some(Listener {
            key,
            address: address?,
            has_tls,
        })
    });
    bound.collect()
}

/// Returns the keys of the listeners that are on loopback.
pub(crate) fn loopback_listeners(config: &Config) -> Vec<&'static str> {
    listeners(config)
        .into_iter()
        .filter(|one| is_loopback(&one.address))
        .map(|one| one.key)
        .collect()
}

/// Checks that no unprotected listener is reachable from other machines, and that no two listeners
/// share an address.
fn check_addresses(
    config: &Config,
    listeners: &[Listener],
    fail: &mut impl FnMut(&'static str, Problem),
) {
    for &Listener {
        key,
        address,
        has_tls,
    } in listeners
    {
        let missing = match (config.security.enable, has_tls) {
            (true, true) => continue,
            (true, false) => "TLS",
            (false, true) => "mainstem.security.enable",
            (false, false) => "TLS and mainstem.security.enable",
        };
        if !config.insecure && !is_loopback(&address) {
            fail(key, Problem::Exposed { address, missing });
        }
    }

    let mut all: Vec<_> = listeners.iter().map(|one| (one.key, one.address)).collect();
    // The inter-node listener is checked only for collisions, because the cluster secret protects
    // that listener.
    all.extend(
        config
            .cluster
            .listen_address()
            .map(|address| ("cluster.listen", address)),
    );

    for (index, &(key, address)) in all.iter().enumerate() {
        let mut earlier = all.iter().take(index);
        if let Some((other, _)) = earlier.find(|(_, other)| collide(other, &address)) {
            fail(key, Problem::SameAddress { address, other });
        }
    }
}

/// Rejects a list of trusted proxies without the PROXY protocol, because such a list only looks
/// like protection.
fn check_proxies(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    if !config.mqtt.proxy_protocol && !config.mqtt.proxy_trusted.is_empty() {
        let needs = Problem::Needs("mqtt.proxy.protocol");
        fail("mqtt.proxy.trusted.addresses", needs);
    }
    if !config.kafka.proxy_protocol && !config.kafka.proxy_trusted.is_empty() {
        let needs = Problem::Needs("kafka.proxy.protocol");
        fail("kafka.proxy.trusted.addresses", needs);
    }
}

/// Checks the node's client id override, and the PROXY identity of the listeners without a name.
fn check_identity(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    let template = config.security.mqtt_client_id_override.as_deref();
    if let Some(problem) = identity::override_problem(config, template) {
        fail(identity::OVERRIDE_KEY, problem);
    }
    let listeners = config.mqtt_listeners();
    let problem = match listeners.iter().find(|listener| listener.name.is_none()) {
        Some(listener) => identity::proxy_problem(config, listener),
        None => (config.mqtt.proxy_identity && !listeners.is_empty()).then(|| {
            let why = "it does not apply to a named listener: set that listener's proxy.identity";
            Problem::Other(why.to_owned())
        }),
    };
    if let Some(problem) = problem {
        fail(identity::PROXY_KEY, problem);
    }
}

/// Checks that every Kafka listener advertises an address that clients can connect to.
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
    if cluster.roles.is_gateway() && cluster.seeds.is_empty() {
        let needs = "cluster.seeds on a gateway, which only joins an existing cluster";
        fail("process.roles", Problem::Needs(needs));
    }
    if cluster.second_secret.bytes().is_some() && cluster.secret.bytes().is_none() {
        let needs = "cluster.secret, with which this node connects to the others";
        fail("cluster.second.secret", Problem::Needs(needs));
    }

    let Some(listen) = cluster.listen_address() else {
        if cluster.advertise.is_some() {
            fail("cluster.advertise", Problem::NotListening);
        }
        if !cluster.roles.serves_clients() {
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
    if config.security.enable {
        let needs = "cluster.secret in a cluster, so that no client can pass for a node";
        return fail("mainstem.security.enable", Problem::Needs(needs));
    }
    if config.cluster_tls() != ClusterTls::Off {
        let needs = "cluster.secret, which authenticates the TLS connections between nodes";
        return fail("cluster.tls", Problem::Needs(needs));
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

/// Returns pairs of keys and values in which the first value must not exceed the second.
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

/// Like [`bounds`], for the consumer protocol and share groups.
fn group_bounds(config: &Config) -> Vec<(&'static str, i128, &'static str, i128)> {
    macro_rules! ascending {
        ($kind:literal, $name:literal) => {
            [
                concat!("group.", $kind, ".min.", $name),
                concat!("group.", $kind, ".", $name),
                concat!("group.", $kind, ".max.", $name),
            ]
        };
    }

    let chains: [&[&'static str]; 9] = [
        &ascending!("consumer", "session.timeout.ms"),
        &ascending!("consumer", "heartbeat.interval.ms"),
        &[
            "group.consumer.heartbeat.interval.ms",
            "group.consumer.session.timeout.ms",
        ],
        &ascending!("share", "session.timeout.ms"),
        &ascending!("share", "heartbeat.interval.ms"),
        &[
            "group.share.heartbeat.interval.ms",
            "group.share.session.timeout.ms",
        ],
        &ascending!("share", "record.lock.duration.ms"),
        &ascending!("share", "delivery.count.limit"),
        &ascending!("share", "partition.max.record.locks"),
    ];

    let value = |key: &str| config.value_of(key)?.parse::<i128>().ok();
    chains
        .into_iter()
        .flat_map(|keys| keys.iter().zip(keys.iter().skip(1)))
        .filter_map(|(&key, &other)| Some((key, value(key)?, other, value(other)?)))
        .collect()
}

pub(crate) fn is_loopback(address: &SocketAddr) -> bool {
    // An IPv4-mapped IPv6 address counts as the IPv4 address.
    address.ip().to_canonical().is_loopback()
}

/// Whether two addresses cannot both be bound: the ports are equal, and one IP address equals or
/// includes the other.
fn collide(a: &SocketAddr, b: &SocketAddr) -> bool {
    // `[::]` includes IPv4, but `0.0.0.0` includes no IPv6 address.
    let includes = |wide: &SocketAddr, other: &SocketAddr| {
        wide.ip().is_unspecified() && (wide.is_ipv6() || other.ip().to_canonical().is_ipv4())
    };
    let same_ip = a.ip() == b.ip() || includes(a, b) || includes(b, a);
    a.port() != 0 && a.port() == b.port() && same_ip
}
