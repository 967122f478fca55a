//! The top-level [`Config`], and the keys of the node itself.

use std::{net::SocketAddr, path::PathBuf};

use crate::{
    backup::BackupConfig,
    cluster::ClusterConfig,
    explicit::ExplicitKeys,
    kafka::{GroupConfig, KafkaConfig},
    listeners::{ByListener, HostPort},
    log_level,
    mqtt::MqttConfig,
    security::SecurityConfig,
    storage::StorageConfig,
    table::{broker_key, section},
    tier::TierConfig,
    tls::TlsConfig,
    topic::TopicDefaults,
    transaction::TransactionConfig,
    value::{Allowed, BOOLEAN, LISTEN, PATH, int_from, ints, loopback, words},
};

/// The format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

words!(LogFormat { "human" => LogFormat::Human, "json" => LogFormat::Json });

/// The scheduler that runs a node's tasks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SchedulerKind {
    /// Mainstem's own scheduler, which runs a message to completion on one thread.
    Mainstem,
    /// Tokio's work-stealing workers, and a thread for each I/O shard.
    Tokio,
}

words!(SchedulerKind { "mainstem" => SchedulerKind::Mainstem, "tokio" => SchedulerKind::Tokio });

section! {
    /// The configuration of one node.
    pub struct Config, at root, titled "Node" {
        /// The id of this node in its cluster. It cannot change once the data directory exists.
        "node.id" => node_id: i32 = 1, Int, int_from(0);
        /// The directory for all data of this node. Each node needs its own.
        "data.dir" => data_dir: PathBuf = PathBuf::from("./data"), String, PATH;
        /// The address of the Kafka listener.
        "kafka.listen" => kafka_listen: Option<SocketAddr> = Some(loopback(9092)), String,
            LISTEN;
        /// The `host:port` advertised to Kafka clients; empty: the listen address.
        "kafka.advertise" => kafka_advertise: Option<HostPort> = None, String,
            Allowed::Any("host:port with a port from 1 to 65535, or empty");
        /// Additional Kafka listeners as comma-separated `NAME://HOST:PORT`, for example
        /// `external://10.0.0.1:9093`. A client that connects to one receives each node's
        /// advertised address for the listener of the same name.
        "kafka.listeners" => kafka_listeners: ByListener<SocketAddr> = ByListener::default(), List,
            Allowed::Any("up to 15 NAME://HOST:PORT entries with distinct names other than 'kafka', or empty");
        /// The addresses advertised for `kafka.listeners`, as comma-separated `NAME://HOST:PORT`. A
        /// listener without an entry advertises its listen address.
        "kafka.advertised.listeners" => kafka_advertised_listeners: ByListener<HostPort> =
            ByListener::default(), List,
            Allowed::Any("NAME://HOST:PORT for listeners of kafka.listeners; or empty");
        /// The address of the MQTT listener (TCP).
        "mqtt.listen" => mqtt_listen: Option<SocketAddr> = Some(loopback(1883)), String,
            LISTEN;
        /// The address of the MQTT over WebSocket listener.
        "mqtt.ws.listen" => mqtt_ws_listen: Option<SocketAddr> = Some(loopback(8083)), String,
            LISTEN;
        /// The address of the admin HTTP listener, which serves metrics, health checks and status.
        "admin.listen" => admin_listen: Option<SocketAddr> = Some(loopback(9404)), String,
            LISTEN;
        /// The host names by which browsers may reach the admin listener without security, besides
        /// `localhost` and IP addresses. Another site could point any other name at the node. Pages of
        /// these hosts may also open a WebSocket to the same host without a login.
        "admin.allowed.hosts" => admin_allowed_hosts: Vec<String> = Vec::new(), List,
            Allowed::Matching(are_host_names, "host names without a port, separated by commas, or empty");
        /// Allows listeners on non-loopback addresses without both security and TLS. It turns no
        /// authentication or ACL off.
        "insecure" => insecure: bool = false, Boolean, BOOLEAN;
        /// The log output format: human-readable text, or one JSON object per line.
        "mainstem.log.format" => log_format: LogFormat = LogFormat::Human, String,
            Allowed::OneOf(&["human", "json"]);
        /// The log level (error, warn, info, debug, trace), optionally per module
        /// (`info,mainstem_log=debug`).
        "mainstem.log.level" => log_level: String = "info".to_owned(), String,
            Allowed::Matching(log_level::is_valid, "off, error, warn, info, debug or trace, and MODULE=LEVEL entries, separated by commas");
        /// Milliseconds that a stopping node has to move its MQTT clients to other nodes, and to let
        /// connections finish their requests.
        "mainstem.drain.ms" => drain_ms: u64 = 10_000, Long, ints(0, 3_600_000);
        /// The scheduler of the node's tasks: Mainstem's own, or tokio's work-stealing one. Unless
        /// the key is set, a node with more than 4 cores takes tokio's.
        "mainstem.scheduler" => scheduler: SchedulerKind = SchedulerKind::Mainstem, String,
            Allowed::OneOf(&["mainstem", "tokio"]);
        /// The bytes of memory for everything that grows with traffic, such as queues, buffers and
        /// caches; 0: a share of the container's limit, or else of the machine's memory.
        "mainstem.memory.bytes" => memory_bytes: u64 = 0, Long,
            Allowed::Matching(crate::memory::is_budget, "0, or an integer of 1048576 or more");
    }
    also {
        /// The defaults of topic configs, for topics that do not override them.
        topic: TopicDefaults,
        /// The settings of authentication and authorization.
        security: SecurityConfig,
        /// The settings of TLS.
        tls: TlsConfig,
        /// The settings of this node's membership in a cluster, and of replication.
        cluster: ClusterConfig,
        /// The settings of the Kafka server.
        kafka: KafkaConfig,
        /// The settings of consumer groups, committed offsets and share groups.
        group: GroupConfig,
        /// The settings of Kafka transactions.
        transaction: TransactionConfig,
        /// The settings of the MQTT server.
        mqtt: MqttConfig,
        /// The listeners of `mqtt.listeners.NAME.*`.
        named_mqtt_listeners: Vec<crate::MqttListener>,
        /// The settings of this node's segment log.
        storage: StorageConfig,
        /// The settings of tiered storage.
        tier: TierConfig,
        /// The settings of backups to an object store.
        backup: BackupConfig,
        /// The settings of links to other brokers.
        link: crate::link::LinkConfig,
        /// The settings of the schema registry.
        schema: crate::schema::SchemaConfig,
        /// The keys that were set explicitly, even if to their default values.
        explicit: ExplicitKeys,
        /// The secrets that the configuration file holds.
        file_secrets: crate::FileSecrets,
    }
}

// === impl Config ===

impl Config {
    /// Returns the value of a broker key as text, for DescribeConfigs. Returns `None` for an
    /// unknown key.
    pub fn value_of(&self, name: &str) -> Option<String> {
        broker_key(name).map(|key| (key.get)(self))
    }

    /// Copies the keys that are both a setting of the log and the default of a topic config.
    pub(crate) fn settle(&mut self) {
        self.topic.index_interval_bytes = self.storage.index_interval_bytes;
        self.topic.file_delete_delay_ms = self.storage.file_delete_delay_ms;
    }
}

fn are_host_names(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
    let is_name = |name: &str| !name.is_empty() && name.chars().all(is_allowed);
    text.is_empty() || text.split(',').map(str::trim).all(is_name)
}
