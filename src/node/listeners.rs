//! A node's client listeners: bound first, so that a port in use ends the start before anything is
//! recovered, and served last.

use std::collections::BTreeMap;

use mainstem_broker::{Broker, KAFKA_LISTENER};
use mainstem_config::{Config, HostPort};
use mainstem_env::Env;
use mainstem_kafka::{KafkaDeps, KafkaProtocol};
use mainstem_mqtt::{MqttDeps, MqttProtocol, Transport};
use mainstem_net::{Bound, ListenerOptions, Listening, NetMetrics};

use super::{ClientAddresses, KafkaAddress, Node, StartError};

/// Every client address, bound; nothing is accepted yet.
pub struct Listeners {
    /// `None`: the node serves no clients.
    clients: Option<ClientListeners>,
}

struct ClientListeners {
    /// By name, each with its advertised address.
    kafka: BTreeMap<String, (Bound, HostPort)>,
    mqtt: Option<Bound>,
    mqtt_ws: Option<Bound>,
}

// === impl Listeners ===

impl Listeners {
    /// Binds all that the configuration names.
    ///
    /// # Errors
    /// An address cannot be bound.
    pub async fn bind(env: &Env, config: &Config) -> Result<Self, StartError> {
        let clients = match config.cluster.roles.is_broker() {
            true => Some(ClientListeners::bind(env, config).await?),
            false => None,
        };
        Ok(Self { clients })
    }

    /// For [`NodeDeps::advertised`](super::NodeDeps::advertised).
    pub fn advertised(&self) -> BTreeMap<String, (String, u16)> {
        let kafka = self.clients.iter().flat_map(|clients| &clients.kafka);
        kafka
            .map(|(name, (_, at))| (name.clone(), (at.host.clone(), at.port)))
            .collect()
    }

    /// Where they listen; `None` if the node serves no clients.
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
            mqtt: clients.mqtt.as_ref().map(|bound| bound.local_addr),
            mqtt_ws: clients.mqtt_ws.as_ref().map(|bound| bound.local_addr),
        })
    }

    pub(super) fn serve(self, node: &Node) -> Result<Vec<Listening>, StartError> {
        match (self.clients, &node.broker) {
            (Some(clients), Some(broker)) => clients.serve(node, broker),
            _ => Ok(Vec::new()),
        }
    }
}

// === impl ClientListeners ===

impl ClientListeners {
    async fn bind(env: &Env, config: &Config) -> Result<Self, StartError> {
        let bind = |name, address, connections_max| {
            let options = ListenerOptions {
                name,
                address,
                connections_max,
            };
            Bound::bind(env, options)
        };
        let (kafka_max, mqtt_max) = (config.kafka.connections_max, config.mqtt.connections_max);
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
            let bound = bind("kafka", address, kafka_max).await?;
            let listening = || HostPort {
                host: bound.local_addr.ip().to_string(),
                port: bound.local_addr.port(),
            };
            let advertised = advertised.cloned().unwrap_or_else(listening);
            kafka.insert(name.to_owned(), (bound, advertised));
        }
        let (mut mqtt, mut mqtt_ws) = (None, None);
        if let Some(address) = config.mqtt_listen {
            mqtt = Some(bind("mqtt", address, mqtt_max).await?);
        }
        if let Some(address) = config.mqtt_ws_listen {
            mqtt_ws = Some(bind("mqtt-ws", address, mqtt_max).await?);
        }
        Ok(Self {
            kafka,
            mqtt,
            mqtt_ws,
        })
    }

    fn serve(self, node: &Node, broker: &Broker) -> Result<Vec<Listening>, StartError> {
        let (env, config, registry) = (&node.env, &node.config, &node.registry);
        let net = NetMetrics::register(registry)?;
        let kafka = KafkaProtocol::new(KafkaDeps {
            env: env.clone(),
            config: config.clone(),
            broker: broker.clone(),
            registry: registry.clone(),
        })?;
        let mqtt = MqttProtocol::new(MqttDeps {
            env: env.clone(),
            config: config.clone(),
            broker: broker.clone(),
            registry: registry.clone(),
        })?;
        let mut listening = Vec::new();
        let transports = [
            (self.mqtt, Transport::Tcp),
            (self.mqtt_ws, Transport::WebSocket),
        ];
        for (bound, transport) in transports {
            listening.extend(bound.map(|bound| bound.serve(env, &net, mqtt.handler(transport))));
        }
        for (name, (bound, _)) in self.kafka {
            listening.push(bound.serve(env, &net, kafka.handler(&name)));
        }
        Ok(listening)
    }
}
