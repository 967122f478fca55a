//! Translates Kafka's `listeners` and `advertised.listeners` to Mainstem's listen and advertise
//! keys.
//!
//! The controller listener becomes the cluster listener. The inter-broker listener becomes
//! `kafka.listen`, because that listener has the same name on every node. The remaining listeners
//! become `kafka.listeners`.

use super::KafkaSetting;
use crate::{
    address::{Host, is_loopback_text, split},
    advertise,
    error::Problem,
    load::Loader,
};

const PLAINTEXT: &str = "PLAINTEXT";
const DEFAULT_LISTENERS: &str = "PLAINTEXT://:9092";

/// One `NAME://HOST:PORT`, with the name in upper case.
pub(super) struct Listener {
    pub(super) name: String,
    address: String,
}

/// The listener names that decide which Mainstem key each listener sets.
pub(super) struct ListenerRoles {
    pub(super) controllers: Vec<String>,
    pub(super) main: String,
    /// The listener over which Kafka would replicate, if the file names one.
    pub(super) between_brokers: Option<String>,
}

// === impl Loader ===

impl Loader {
    /// Translates the listener keys. `own_voter` is this node's entry in
    /// `controller.quorum.voters`.
    pub(super) fn translate_listeners(&mut self, own_voter: Option<KafkaSetting>) {
        let advertised = self.kafka_value("advertised.listeners");
        let written = self.kafka_value("listeners").or_else(|| {
            if self.places.contains_key("kafka.listen") {
                return None;
            }
            advertised.clone().map(|advertised| KafkaSetting {
                text: DEFAULT_LISTENERS.to_owned(),
                ..advertised
            })
        });

        let listeners = written.as_ref().map(|value| self.parse_listeners(value));
        let mut advertised_listeners = advertised
            .as_ref()
            .map(|value| self.parse_listeners(value))
            .unwrap_or_default();
        let roles = self.roles(listeners.as_deref().unwrap_or(&advertised_listeners));

        if let Some((written, listeners)) = written.as_ref().zip(listeners.as_ref()) {
            let keys = ["kafka.listen", "kafka.listeners", "cluster.listen"];
            self.translate_each(written, listeners, &roles, keys);
            if listeners.iter().all(|listener| listener.name != roles.main) {
                self.translate(written, "kafka.listen", "");
            }
        }

        if let Some(written) = &advertised {
            for one in &mut advertised_listeners {
                if matches!(split(&one.address), Some((Host::Any, _)))
                    && let Some(implied) = advertise::implied(&one.address)
                {
                    one.address = implied.to_string();
                }
                let is_known =
                    |all: &Vec<Listener>| all.iter().any(|listener| listener.name == one.name);
                if !listeners.as_ref().is_none_or(is_known) {
                    let why = format!("{} is not in listeners; or set kafka.advertise", one.name);
                    self.reject(written, why);
                }
            }

            let keys = [
                "kafka.advertise",
                "kafka.advertised.listeners",
                "cluster.advertise",
            ];
            self.translate_each(written, &advertised_listeners, &roles, keys);
        }

        if let Some(own) = own_voter
            && self.config.cluster.advertise.is_none()
        {
            self.translate(&own, "cluster.advertise", &own.text);
        }
        self.check_cluster_listener();

        // If the file uses `kafka.listen` instead of `listeners`, only the advertised listeners
        // give the protocol.
        let listed = written
            .zip(listeners)
            .or_else(|| advertised.map(|value| (value, advertised_listeners)));
        self.translate_protocols(listed, &roles);
    }

    fn parse_listeners(&mut self, written: &KafkaSetting) -> Vec<Listener> {
        let mut listeners: Vec<Listener> = Vec::new();
        for item in written.items() {
            let parts = item
                .split_once("://")
                .map(|(name, address)| (name.to_ascii_uppercase(), address));
            match parts {
                Some((name, address))
                    if split(address).is_some()
                        && listeners.iter().all(|listener| listener.name != name) =>
                {
                    let address = address.to_owned();
                    listeners.push(Listener { name, address });
                }
                _ => self.reject(
                    written,
                    format!(
                        "invalid entry {item:?}: expected NAME://HOST:PORT with distinct names; or \
                         set kafka.listen and kafka.advertise"
                    ),
                ),
            }
        }
        listeners
    }

    fn roles(&mut self, listeners: &[Listener]) -> ListenerRoles {
        let controllers: Vec<String> = match self.kafka_value("controller.listener.names") {
            Some(names) => names.items().map(str::to_ascii_uppercase).collect(),
            None => vec!["CONTROLLER".to_owned()],
        };

        let by_name = self.kafka_value("inter.broker.listener.name");
        if let Some(written) = by_name.clone() {
            let why = "nodes replicate over cluster.listen; this listener serves clients only";
            self.warn(written.name, written.place, Problem::Other(why.to_owned()));
        }
        let between_brokers = by_name
            .or_else(|| self.kafka_value("security.inter.broker.protocol"))
            .map(|written| written.text.to_ascii_uppercase());
        let wanted = between_brokers.as_deref().unwrap_or(PLAINTEXT).to_owned();

        let names = listeners.iter().map(|listener| &listener.name);
        let clients = names.filter(|name| !controllers.contains(name));
        let is_ours = |name: &str| {
            self.config
                .kafka_listeners
                .0
                .contains_key(&name.to_ascii_lowercase())
        };
        let has_list = self.kafka_value("listeners").is_some();
        // Without Kafka's `listeners`, a name in `kafka.listeners` refers to that named listener,
        // not to the main listener.
        let clients = clients.filter(|name| has_list || !is_ours(name));
        let main = clients.min_by_key(|name| **name != wanted).cloned();

        ListenerRoles {
            main: main.unwrap_or(wanted),
            controllers,
            between_brokers,
        }
    }

    /// Sets the keys of the main listener, of the other client listeners, and of the cluster listener.
    fn translate_each(
        &mut self,
        written: &KafkaSetting,
        listeners: &[Listener],
        roles: &ListenerRoles,
        [main, named, cluster]: [&'static str; 3],
    ) {
        let mut others = Vec::new();
        for Listener { name, address } in listeners {
            if roles.controllers.first() == Some(name) {
                self.translate(written, cluster, address);
            } else if roles.controllers.contains(name) {
                let why = format!("{name} is a second controller listener; there is one {cluster}");
                self.reject(written, why);
            } else if *name == roles.main {
                self.translate(written, main, address);
            } else {
                others.push(format!("{name}://{address}"));
            }
        }
        if !others.is_empty() {
            self.translate(written, named, &others.join(","));
        }
    }

    /// Requires `cluster.listen` if the quorum is remote. A Kafka broker has no controller
    /// listener, but every Mainstem node must be reachable by the others.
    fn check_cluster_listener(&mut self) {
        let cluster = &self.config.cluster;
        let is_remote = !cluster.seeds.iter().all(|seed| is_loopback_text(seed));
        let quorum = self
            .kafka_value("controller.quorum.voters")
            .or_else(|| self.kafka_value("controller.quorum.bootstrap.servers"));
        if let Some(quorum) = quorum
            && is_remote
            && cluster.listen.is_none()
        {
            let why = "other nodes must be able to connect to this one: set cluster.listen";
            self.reject(&quorum, why);
        }
    }
}
