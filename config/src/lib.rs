//! Typed configuration of a node, and the table of topic configs.
//!
//! Concepts:
//! - A **broker key** ([`BrokerKey`]) is one setting of the process: a dotted name, a type, a
//!   default, the allowed values and one sentence of documentation. A setting that Kafka also has
//!   uses Kafka's name. Mainstem's own keys begin with `mqtt.`, `kafka.` or `mainstem.`.
//! - A **topic key** ([`TopicKey`]) is one config of a topic. Most topic keys have a broker
//!   synonym, the broker key that holds the default for all topics.
//! - Each key is declared once, in the tables of `node.rs`, `cluster.rs`, `kafka.rs`, `mqtt.rs`,
//!   `storage.rs`, `tier.rs` and `topic.rs`. The structs, the defaults, the parsing, the responses
//!   to DescribeConfigs and the reference file `config/mainstem.toml` are all generated from these
//!   tables, and so cannot disagree.
//! - **Layers** apply in this order: defaults, the file (TOML, where a table is a key prefix, or
//!   Java properties), the environment (`MAINSTEM_` + upper case, `_` for dots and dashes), and the
//!   command line. [`load`] reports every unknown key and invalid value at once, each with the
//!   place where the value was set.
//! - Values parse as strictly as in Kafka's admin API. The layers also accept **other spellings**
//!   (`64MiB`, `7d`, `:9092`; `spelling.rs`) and Kafka's own keys (`server_properties`).
//! - Every crate reads the files that people save with [`decode_text`], or with [`password_of_file`].
//!
//! This crate must hold no run-time behaviour: nothing that listens, stores or decides. The only
//! I/O is reading the file ([`load_file`]) and the environment ([`process_env`]), and the lookups
//! for host names and `~`.

mod address;
mod advertise;
mod backup;
mod check;
mod cluster;
mod compared;
mod cores;
mod disk;
mod env;
mod error;
mod expiry;
mod explicit;
mod exposure;
mod file;
mod identity;
mod image;
mod internal_topics;
mod kafka;
mod kafka_variables;
mod link;
mod listeners;
mod load;
mod log_level;
mod memory;
mod mount_point;
mod mqtt;
mod mqtt_listeners;
mod network;
mod node;
mod origin;
mod password;
mod properties;
mod readable;
mod reference;
mod schema;
mod secret;
mod security;
mod server_properties;
mod source;
mod spelling;
mod storage;
mod suggest;
mod table;
mod text;
mod tier;
mod tls;
mod topic;
mod transaction;
mod units;
mod value;

pub use address::{AddressError, resolve_address};
pub use backup::BackupConfig;
pub use cluster::{ClusterConfig, ProcessRoles};
pub use compared::ComparedSetting;
pub use env::{CONFIG_VARIABLE, ENV_PREFIX, HOME, PROFILE_VARIABLE, process_env};
pub use error::{ConfigError, ConfigErrors, Place, Problem};
pub use expiry::DORMANT_AFTER_MS;
pub use explicit::{ExplicitKeys, KEYS_THAT_COUNT_IF_SET};
pub use exposure::FileSecrets;
pub use image::{IMAGE_ENTRYPOINT, IMAGE_VARIABLE};
pub use kafka::{Assignor, GroupConfig, KafkaConfig, MigrationPolicy};
pub use link::LinkConfig;
pub use listeners::{ByListener, HostPort};
pub use load::{Loaded, Sources, load, load_in_detail};
pub use log_level::{LOG_LEVEL_KEY, is_dynamic_log_level};
pub use mainstem_record::TimestampType;
pub use mqtt::{MqttConfig, NumberHeaders, OVERFLOW_TOPIC, ShareStrategy, UserHeader, V3Rejection};
pub use mqtt_listeners::{ListenerKey, MQTT_LISTENERS_PREFIX, MqttListener, MqttTransport};
pub use network::IpNetwork;
pub use node::{Config, LogFormat, SchedulerKind};
pub use origin::{WebOrigin, is_own_host};
pub use password::{PASSWORD_BYTES_MAX, PasswordFileError, password_of_file};
pub use readable::{plain_value, readable_value};
pub use reference::{reference_toml, toml_assignment};
pub use schema::SchemaConfig;
pub use secret::{Secret, without_url_secrets};
pub use security::{ResponseMode, SaslMechanism, SecurityConfig};
pub use source::{FILE_BYTES_MAX, FileSource, load_file};
pub use spelling::expand_home;
pub use storage::StorageConfig;
pub use table::{BrokerKey, broker_key, broker_keys};
pub use text::{NotText, decode_text};
pub use tier::{S3Addressing, S3Credentials, TierConfig, TierUrl};
pub use tls::{ClientAuth, ClusterTls, SecurityProtocol, TlsConfig, TlsProvider, UserFrom};
pub use topic::{
    BATCH_BYTES_MAX, CleanupPolicy, CompressionType, FlushPolicy, HISTORY_COMPRESSION_CONFIG,
    InvalidValue, Isolation, LocalRetention, MqttAccess, MqttRetained, TopicConfig, TopicDefaults,
    TopicKey, topic_key, topic_key_of_synonym, topic_keys, validate_topic,
};
pub use transaction::TransactionConfig;
pub use units::{parse_bytes, parse_duration};
pub use value::{Allowed, ConfigKind};

/// The replication rates that `kafka-reassign-partitions --throttle` sets. These broker keys can
/// change at run time although neither is the default of a topic config.
pub const THROTTLE_KEYS: [&str; 2] = [
    "follower.replication.throttled.rate",
    "leader.replication.throttled.rate",
];

/// The other broker keys that can change at run time, as in Kafka. Code that uses such a key must
/// look up the dynamic value on each use.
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
