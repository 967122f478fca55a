//! A node's client listeners. The listeners are bound first, so that a port in use or a bad
//! certificate fails the start before any recovery. Connections are accepted last, when the node is
//! ready.

use std::{collections::BTreeMap, net::SocketAddr, num::NonZeroUsize};

use mainstem_broker::{Broker, Caller, KAFKA_LISTENER, Protocol};
use mainstem_config::{Config, HostPort, MqttListener, MqttTransport};
use mainstem_env::{AdmissionClass, Env};
use mainstem_kafka::KafkaServer;
use mainstem_mqtt::{MqttDeps, MqttProtocol, Transport};
use mainstem_net::{
    Bound, FileLimit, Handler, HandshakeQueue, Listening, NetMetrics, SharedLimit, Tls,
};
use mainstem_process::addresses::{ClientAddresses, KafkaAddress, MqttAddress};
use prometheus::Registry;

use super::{Node, StartError, evacuation::RunningListeners, guards::Guards};

/// The bound client listeners, which accept no connections yet.
pub struct Listeners {
    /// `None` if the node serves no clients.
    clients: Option<ClientListeners>,
    guards: Guards,
    handshakes: HandshakeQueue,
    admin_files: Option<FileLimit>,
    device_files: Option<FileLimit>,
}

/// The divisor for the reserve of file descriptors, taken from those that segments leave. The
/// reserve is withheld from clients, for the metadata store, other nodes, links, the object store,
/// temporary files and the admin listener.
const RESERVED_FILES_PART: usize = 4;
/// The minimum and maximum size of the reserve.
const RESERVED_FILES: std::ops::RangeInclusive<usize> = 64..=2048;
/// The admin listener may use the reserve divided by this number.
const ADMIN_FILES_PART: usize = 4;
/// Devices leave one in this many of the clients' descriptors to Kafka clients.
const KAFKA_FILES_PART: usize = 8;
/// The maximum number of descriptors that devices leave to Kafka clients.
const KAFKA_FILES_MAX: usize = 256;

struct ClientListeners {
    /// The Kafka listeners by name, each with the advertised address.
    kafka: BTreeMap<String, (Bound, HostPort)>,
    /// The MQTT listeners, with the named listeners last.
    mqtt: Vec<(Bound, MqttListener)>,
}

/// Records each client certificate that the listener rejects as a failed login in the audit log.
fn audited(mut bound: Bound, broker: &Broker, protocol: Protocol) -> Bound {
    if let Some(security) = broker.security() {
        let audit = security.audit().clone();
        bound.on_rejected_certificate(move |peer, reason| {
            let caller = Caller::anonymous(protocol, peer, "");
            audit.login_failed(&caller, "certificate", reason);
        });
    }
    bound
}

// === impl Listeners ===

impl Listeners {
    /// Loads the TLS files, and binds every client listener that the configuration names.
    ///
    /// # Errors
    /// A TLS file cannot be used, or an address cannot be bound.
    pub async fn bind(env: &Env, config: &Config) -> Result<Self, StartError> {
        let guards = Guards::start(env, config).await?;
        let clients = if config.cluster.roles.serves_clients() {
            Some(ClientListeners::bind(env, config, &guards).await?)
        } else {
            None
        };
        let cores = mainstem_env::core_count().get();
        Ok(Self {
            clients,
            guards,
            handshakes: HandshakeQueue::new(cores),
            admin_files: None,
            device_files: None,
        })
    }

    /// Sets the number of the node's workers, of which TLS handshakes get a share. The default is
    /// one worker for each core.
    pub fn set_workers(&mut self, workers: NonZeroUsize) {
        self.handshakes.set_workers(workers.get());
    }

    /// Limits connections so that the node keeps a reserve of the `files` available descriptors for
    /// internal work, and so that devices leave some of the rest to Kafka clients.
    pub fn limit_files(&mut self, files: usize) {
        let reserved =
            (files / RESERVED_FILES_PART).clamp(*RESERVED_FILES.start(), *RESERVED_FILES.end());
        self.admin_files = Some(FileLimit::new(reserved / ADMIN_FILES_PART));
        let Some(clients) = &mut self.clients else {
            return;
        };
        let max = files.saturating_sub(reserved).max(1);
        let limit = FileLimit::new(max);
        for (bound, _) in clients.kafka.values_mut() {
            bound.limit_files(Some(&limit));
        }
        let devices = if clients.kafka.is_empty() {
            limit
        } else {
            limit.part(max - (max / KAFKA_FILES_PART).min(KAFKA_FILES_MAX))
        };
        for (bound, _) in &mut clients.mqtt {
            bound.limit_files(Some(&devices));
        }
        self.device_files = Some(devices);
    }

    /// Raises the limit of the MQTT listeners for which no key sets one to `connections_max`. They
    /// share the part above the key's default.
    pub fn raise_mqtt_limit(&mut self, config: &Config, connections_max: usize) {
        let Some(clients) = &mut self.clients else {
            return;
        };

        let limit = SharedLimit::new(connections_max.saturating_sub(config.mqtt.connections_max));
        for (bound, listener) in &mut clients.mqtt {
            if listener.has_default_limit {
                bound.share_limit(&limit);
            }
        }
    }

    /// Returns the limit on the descriptors of MQTT clients, if [`Self::limit_files`] has set one.
    pub fn device_files(&self) -> Option<&FileLimit> {
        self.device_files.as_ref()
    }

    /// Returns the loaded TLS files of the listeners. Empty if no listener uses TLS.
    pub fn tls(&self) -> &[Tls] {
        &self.guards.tls
    }

    /// Binds `admin.listen` and starts serving immediately. Returns `None` if the key is not set.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn serve_admin(
        &self,
        env: &Env,
        config: &Config,
        handler: Handler,
    ) -> Result<Option<Listening>, StartError> {
        let Some(address) = config.admin_listen else {
            return Ok(None);
        };
        // The metrics go to a throwaway registry, because connection metrics are about clients and
        // a scrape must not change the counts.
        let metrics = NetMetrics::register(&Registry::new())?;
        let options = self.guards.admin(config, address)?;
        let mut bound = Bound::bind(env, options).await?;
        bound.limit_files(self.admin_files.as_ref());
        bound.queue_handshakes(&self.handshakes, AdmissionClass::Admin);
        Ok(Some(bound.serve(env, &metrics, handler)))
    }

    /// Returns the value for [`NodeDeps::advertised`](super::NodeDeps::advertised).
    pub fn advertised(&self) -> BTreeMap<String, (String, u16)> {
        let kafka = self.clients.iter().flat_map(|clients| &clients.kafka);
        kafka
            .map(|(name, (_, at))| (name.clone(), (at.host.clone(), at.port)))
            .collect()
    }

    /// Returns the value for [`NodeDeps::mqtt_addresses`](super::NodeDeps::mqtt_addresses). The
    /// host is the one advertised to Kafka clients, unless `kafka.advertise` is unset and the MQTT
    /// listener has a specific IP address.
    pub fn mqtt_addresses(&self, config: &Config) -> BTreeMap<String, String> {
        let Some(clients) = &self.clients else {
            return BTreeMap::new();
        };
        // The first listener of each transport wins, so the listeners are collected in reverse.
        let addresses = clients.mqtt.iter().rev().filter_map(|(bound, listener)| {
            let bound = bound.local_addr;
            let transport = Transport::from(listener.transport);
            let host = match &config.kafka_advertise {
                Some(advertised) => advertised.host.clone(),
                None if !bound.ip().is_unspecified() => bound.ip().to_string(),
                None => clients.kafka.values().next()?.1.host.clone(),
            };
            let port = bound.port();
            Some((
                transport.name().to_owned(),
                HostPort { host, port }.to_string(),
            ))
        });
        addresses.collect()
    }

    /// Returns the bound addresses, or `None` if the node serves no clients.
    pub fn addresses(&self) -> Option<ClientAddresses> {
        self.clients.as_ref().map(|clients| ClientAddresses {
            kafka: clients
                .kafka
                .iter()
                .map(|(name, (bound, advertised))| KafkaAddress {
                    listener: name.clone(),
                    address: bound.local_addr,
                    advertised: advertised.clone(),
                })
                .collect(),
            mqtt: clients.unnamed(MqttTransport::Tcp),
            mqtt_ws: clients.unnamed(MqttTransport::WebSocket),
            mqtt_tls: clients.unnamed(MqttTransport::Tls),
            mqtt_wss: clients.unnamed(MqttTransport::SecureWebSocket),
            mqtt_named: clients
                .mqtt
                .iter()
                .filter_map(|(bound, listener)| {
                    Some(MqttAddress {
                        listener: listener.name.clone()?,
                        transport: Transport::from(listener.transport).name(),
                        address: bound.local_addr,
                    })
                })
                .collect(),
        })
    }

    pub(super) fn serve(self, node: &Node) -> Result<RunningListeners, StartError> {
        Tls::register_all(self.tls(), &node.registry)?;
        self.handshakes.register(&node.registry)?;
        if let Some(security) = &node.security {
            let load = security.authenticator().admission_load();
            self.handshakes.share_load(load);
        }
        match (self.clients, &node.broker) {
            (Some(clients), Some(broker)) => clients.serve(node, broker, &self.handshakes),
            _ => Ok(RunningListeners::default()),
        }
    }
}

// === impl ClientListeners ===

impl ClientListeners {
    async fn bind(env: &Env, config: &Config, guards: &Guards) -> Result<Self, StartError> {
        let mut kafka = BTreeMap::new();
        let advertised = config.kafka_advertise.as_ref();
        let first = config
            .kafka_listen
            .map(|address| (KAFKA_LISTENER, address, advertised));
        let named = config.kafka_listeners.0.iter().map(|(name, address)| {
            let advertised = config.kafka_advertised_listeners.0.get(name);
            (name.as_str(), *address, advertised)
        });
        for (name, address, advertised) in first.into_iter().chain(named) {
            let bound = Bound::bind(env, guards.kafka(config, name, address)?).await?;
            let listening = || HostPort {
                host: bound.local_addr.ip().to_string(),
                port: bound.local_addr.port(),
            };
            let advertised = advertised.cloned().unwrap_or_else(listening);
            kafka.insert(name.to_owned(), (bound, advertised));
        }

        let mut mqtt = Vec::new();
        for listener in config.mqtt_listeners() {
            let bound = Bound::bind(env, guards.mqtt(config, &listener)?).await?;
            mqtt.push((bound, listener));
        }

        Ok(Self { kafka, mqtt })
    }

    /// Returns the address of the unnamed MQTT listener with this transport.
    fn unnamed(&self, transport: MqttTransport) -> Option<SocketAddr> {
        let mut all = self.mqtt.iter();
        let found =
            all.find(|(_, listener)| listener.name.is_none() && listener.transport == transport);
        found.map(|(bound, _)| bound.local_addr)
    }

    fn serve(
        self,
        node: &Node,
        broker: &Broker,
        handshakes: &HandshakeQueue,
    ) -> Result<RunningListeners, StartError> {
        let env = &node.env;
        let config = &node.config;
        let registry = &node.registry;
        let net = NetMetrics::register(registry)?;

        let kafka = KafkaServer::new(
            env.clone(),
            config.clone(),
            broker.kafka().clone(),
            registry,
        )?;
        let mqtt = MqttProtocol::new(MqttDeps {
            env: env.clone(),
            net: net.clone(),
            config: config.clone(),
            broker: broker.clone(),
            registry: registry.clone(),
        })?;
        if let Some(pacer) = mqtt.pacer() {
            broker.core().routing.pace_forwarding(pacer);
        }

        let mut serving = RunningListeners::default();
        for (bound, listener) in self.mqtt {
            let mut bound = audited(bound, broker, Protocol::Mqtt);
            bound.pace(mqtt.pacer());
            bound.queue_handshakes(handshakes, AdmissionClass::Client);
            serving
                .mqtt
                .push(bound.serve(env, &net, mqtt.handler_of(&listener)));
        }
        for (name, (bound, _)) in self.kafka {
            let mut bound = audited(bound, broker, Protocol::Kafka);
            bound.queue_handshakes(handshakes, AdmissionClass::Client);
            serving
                .kafka
                .push(bound.serve(env, &net, kafka.handler(&name)));
        }

        Ok(serving)
    }
}
