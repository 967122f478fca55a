//! Derives the advertised address of a listener that has neither a literal IP address nor an
//! explicit advertised address.
//!
//! As in Kafka, the listener advertises the configured host name, or the machine's name for
//! `:9092`.

use std::net::Ipv4Addr;

use crate::{
    address::{Host, host_name, is_loopback_text, split},
    error::Problem,
    listeners::HostPort,
    load::Loader,
    value::Setting,
};

/// The keys whose original text [`Loader::imply_advertised`] needs.
pub(crate) const KEYS: [&str; 3] = ["kafka.listen", "kafka.listeners", "cluster.listen"];

/// Returns the address to advertise for `listen`, or `None` if the bound address suffices.
pub(crate) fn implied(listen: &str) -> Option<HostPort> {
    let (host, port) = split(listen.trim())?;
    let host = match host {
        Host::Any => host_name()?,
        Host::Name(name) => name.to_owned(),
        Host::Ip(_) | Host::Localhost => return None,
    };
    HostPort::parse(&format!("{host}:{port}"))
}

// === impl Loader ===

impl Loader {
    pub(crate) fn imply_advertised(&mut self) {
        let written = |key| self.written.get(key).cloned().unwrap_or_default();
        let [kafka, named, cluster] = KEYS.map(written);
        if self.config.kafka_advertise.is_none()
            && let Some(advertised) = implied(&kafka)
        {
            self.config.kafka_advertise = Some(advertised);
            self.inherit_place("kafka.advertise", "kafka.listen");
        }

        for (name, listen) in named.split(',').filter_map(|item| item.split_once("://")) {
            let name = name.trim().to_ascii_lowercase();
            let all = &mut self.config.kafka_advertised_listeners.0;
            if let Some(advertised) = implied(listen)
                && !all.contains_key(&name)
            {
                all.insert(name, advertised);
                self.inherit_place("kafka.advertised.listeners", "kafka.listeners");
            }
        }

        self.imply_cluster(&cluster);
    }

    fn imply_cluster(&mut self, written: &str) {
        let cluster = &self.config.cluster;
        let Some((listen, (host, port))) = cluster.listen.zip(split(written)) else {
            return;
        };

        if cluster.advertise.is_none() && !matches!(host, Host::Ip(_)) {
            // A seed must advertise exactly the address that the seed list contains.
            let is_own = |seed: &&String| {
                let is_local =
                    is_loopback_text(seed) && split(seed).is_some_and(|parts| parts.1 == port);
                seed.eq_ignore_ascii_case(written)
                    || **seed == listen.to_string()
                    || (host == Host::Any && is_local)
            };

            let own = cluster.seeds.iter().find(is_own).cloned();
            let advertised = own.or_else(|| Some(implied(written)?.to_string()));
            if advertised.is_some() {
                self.config.cluster.advertise = advertised;
                self.inherit_place("cluster.advertise", "cluster.listen");
            }
        }

        // Kafka's sample files listen on all interfaces and advertise localhost. No other machine
        // could use such a listener, so loopback is enough.
        let cluster = &mut self.config.cluster;
        let is_local = |advertised: &str| match split(advertised) {
            Some((Host::Ip(ip), _)) => ip == Ipv4Addr::LOCALHOST,
            other => other.is_some_and(|(host, _)| host == Host::Localhost),
        };
        if host == Host::Any
            && cluster.secret.bytes().is_none()
            && cluster.advertise.as_deref().is_some_and(is_local)
        {
            cluster.listen = Some((Ipv4Addr::LOCALHOST, port).into());
            let note =
                "listening on 127.0.0.1 only, as advertised; other interfaces need cluster.secret";
            let place = self.place_of("cluster.listen");
            self.warn("cluster.listen", place, Problem::Other(note.to_owned()));
        }
    }
}
