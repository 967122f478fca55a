//! Typed configuration of a node, and the table of topic configs.
//!
//! Concepts:
//! - A **broker key** ([`BrokerKey`]) is one setting of the process: a dotted name, a type, a
//!   default, what is allowed and one sentence of documentation. Kafka's name where Kafka has the
//!   thing, ours begin with `mqtt.`, `kafka.` or `mainstem.`.
//! - A **topic key** ([`TopicKey`]) is one config of a topic. Most have a broker synonym, the broker
//!   key that holds the default of all topics.
//! - Each key is written once, in the tables of `node.rs`, `cluster.rs`, `kafka.rs`, `mqtt.rs`, `storage.rs`,
//!   `tier.rs` and `topic.rs`. The structs, their defaults, the parsing, the answers to DescribeConfigs and the
//!   reference file `config/mainstem.toml` all come from there and cannot disagree.
//! - **Layers**: defaults, then the file (TOML, where a table is a dot, or Java properties), then
//!   the environment (`MAINSTEM_` + upper case, `_` for dots and dashes), then the command line.
//!   [`load`] reports every unknown key and every invalid value at once, each with its place.
//! - The types of keys parse as strictly as Kafka's admin API. The layers also take **other
//!   spellings** (`64MiB`, `7d`, `:9092`; `spelling.rs`) and Kafka's own keys (`server_properties`).
//!
//! No behaviour may live here: nothing that listens, stores or decides at run time, and no I/O
//! except the reading of the file ([`load_file`]) and of the environment ([`process_env`]), and the
//! look-ups for host names and `~`.

mod address;
mod advertise;
mod backup;
mod check;
mod cluster;
mod disk;
mod env;
mod error;
mod explicit;
mod file;
mod kafka;
mod link;
mod listeners;
mod load;
mod log_level;
mod mqtt;
mod mqtt_listeners;
mod network;
mod node;
mod properties;
mod readable;
mod reference;
mod secret;
mod security;
mod server_properties;
mod source;
mod spelling;
mod storage;
mod suggest;
mod table;
mod tier;
mod tls;
mod topic;
mod transaction;
mod units;
mod value;

pub use address::{AddressError, resolve_address};
pub use backup::BackupConfig;
pub use cluster::{ClusterConfig, ProcessRoles};
pub use env::{CONFIG_VARIABLE, ENV_PREFIX, HOME, PROFILE_VARIABLE, process_env};
pub use error::{ConfigError, ConfigErrors, Place, Problem};
pub use explicit::ExplicitKeys;
pub use kafka::{Assignor, GroupConfig, KafkaConfig, MigrationPolicy};
pub use link::LinkConfig;
pub use listeners::{ByListener, HostPort};
pub use load::{Loaded, Sources, load, load_in_detail};
pub use mainstem_record::TimestampType;
pub use mqtt::{MqttConfig, NumberHeaders, OVERFLOW_TOPIC, ShareStrategy, V3Rejection};
pub use mqtt_listeners::{ListenerKey, MQTT_LISTENERS_PREFIX, MqttListener, MqttTransport};
pub use network::IpNetwork;
pub use node::{Config, LogFormat, SchedulerKind};
pub use readable::{plain_value, readable_value};
pub use reference::{reference_toml, toml_assignment};
pub use secret::{Secret, without_url_secrets};
pub use security::{ResponseMode, SaslMechanism, SecurityConfig};
pub use source::{FILE_BYTES_MAX, FileSource, load_file};
pub use spelling::expand_home;
pub use storage::StorageConfig;
pub use suggest::distance as edit_distance;
pub use table::{BrokerKey, broker_key, broker_keys};
pub use tier::{S3Addressing, S3Credentials, TierConfig, TierUrl};
pub use tls::{ClientAuth, ClusterTls, SecurityProtocol, TlsConfig, TlsProvider, UserFrom};
pub use topic::{
    BATCH_BYTES_MAX, CleanupPolicy, CompressionType, FlushPolicy, HISTORY_COMPRESSION_CONFIG,
    InvalidValue, Isolation, LocalRetention, MqttAccess, MqttRetained, TopicConfig, TopicDefaults,
    TopicKey, topic_key, topic_key_of_synonym, topic_keys, validate_topic,
};
pub use transaction::TransactionConfig;
pub use value::{Allowed, ConfigKind};

/// The broker keys that can be set at run time though they are no defaults of topic configs: the rates
/// that `kafka-reassign-partitions --throttle` sets.
pub const THROTTLE_KEYS: [&str; 2] = [
    "follower.replication.throttled.rate",
    "leader.replication.throttled.rate",
];

/// The other broker keys that can be set at run time, as in Kafka. Code that uses one
/// must look for a dynamic value each time.
pub const RUN_TIME_KEYS: [&str; 9] = [
    "log.cleaner.backoff.ms",
    "log.cleaner.dedupe.buffer.size",
    "log.cleaner.io.max.bytes.per.second",
    "max.connections",
    "max.connections.per.ip",
    "mqtt.presence.enable",
    "producer.id.expiration.ms",
    "remote.fetch.max.wait.ms",
    "remote.log.manager.copy.max.bytes.per.second",
];
