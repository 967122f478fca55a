//! The stored form of ACLs, quotas, bans and revocations. The broker interprets and enforces them.

use std::{collections::BTreeMap, fmt, net::IpAddr, sync::Arc};

use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

/// The part of the metadata that governs clients.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SecurityState {
    /// Whether a node has ever started with `mainstem.security.enable`.
    pub was_enabled: bool,
    /// The image version of the last change to this state.
    pub version: u64,
    pub acls: OrdSet<Arc<Acl>>,
    /// The quotas of each entity that has any.
    #[serde(with = "pairs")]
    pub quotas: OrdMap<QuotaEntity, BTreeMap<QuotaKey, f64>>,
    /// Each ban with the wall time in milliseconds at which the ban ends. `None` is a permanent
    /// ban.
    #[serde(with = "pairs")]
    pub bans: OrdMap<BanTarget, Option<i64>>,
    /// The names whose certificates are revoked, except those in `reissued`.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub revoked_names: OrdSet<String>,
    /// The certificates that were recorded after the last revocation of their name.
    #[serde(default, skip_serializing_if = "OrdSet::is_empty")]
    pub reissued: OrdSet<Reissued>,
}

/// One access rule: Kafka's ACL binding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Acl {
    /// `User:NAME`, `User:*` or `Role:NAME`.
    pub principal: String,
    pub resource: ResourceType,
    /// The resource's name, or a prefix of the name. `*` matches every name.
    pub name: String,
    /// The rule by which `name` is matched.
    pub pattern: PatternType,
    /// The client's IP address, or `*`.
    pub host: String,
    pub operation: Operation,
    pub permission: Permission,
}

/// Declares an enum with Kafka's wire codes and human-readable names.
macro_rules! coded {
    ($(#[$about:meta])* $type:ident { $($variant:ident = $code:literal $name:literal,)* }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub enum $type {
            $(#[doc = concat!("`", $name, "`.")] $variant = $code,)*
        }

        impl $type {
            /// Every value.
            pub const VALUES: &[Self] = &[$(Self::$variant),*];

            /// Returns the value's code in Kafka's protocol.
            pub fn code(self) -> i8 {
                self as i8
            }

            /// The value with this code.
            pub fn from_code(code: i8) -> Option<Self> {
                Self::VALUES.iter().copied().find(|one| one.code() == code)
            }

            /// Returns the value's name on the command line, in JSON and in the audit log.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// The value with this name. Case, dashes and underscores do not matter.
            pub fn from_name(name: &str) -> Option<Self> {
                let plain = |text: &str| text.replace(['-', '_'], "").to_ascii_lowercase();
                let name = plain(name);
                Self::VALUES.iter().copied().find(|one| plain(one.name()) == name)
            }
        }
    };
}

coded! {
    /// The type of resource that an ACL applies to.
    ResourceType {
        Topic = 2 "topic",
        Group = 3 "group",
        Cluster = 4 "cluster",
        TransactionalId = 5 "transactional-id",
        DelegationToken = 6 "delegation-token",
        User = 7 "user",
    }
}

coded! {
    /// The rule by which an ACL's resource name is matched.
    PatternType {
        Literal = 3 "literal",
        Prefixed = 4 "prefixed",
    }
}

coded! {
    /// An operation that a client performs on a resource.
    Operation {
        All = 2 "all",
        Read = 3 "read",
        Write = 4 "write",
        Create = 5 "create",
        Delete = 6 "delete",
        Alter = 7 "alter",
        Describe = 8 "describe",
        ClusterAction = 9 "cluster-action",
        DescribeConfigs = 10 "describe-configs",
        AlterConfigs = 11 "alter-configs",
        IdempotentWrite = 12 "idempotent-write",
        CreateTokens = 13 "create-tokens",
        DescribeTokens = 14 "describe-tokens",
        TwoPhaseCommit = 15 "two-phase-commit",
    }
}

coded! {
    /// Whether an ACL allows or denies.
    Permission {
        Deny = 2 "deny",
        Allow = 3 "allow",
    }
}

/// The subject of a quota: a user, a client id, both, or an IP address.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaEntity {
    /// The user's name.
    pub user: Option<EntityName>,
    /// Kafka's client id or MQTT's client identifier.
    pub client_id: Option<EntityName>,
    /// The IP address, which is never combined with another part.
    pub ip: Option<EntityName>,
}

/// One part of a [`QuotaEntity`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum EntityName {
    /// Every entity that has no quota of its own.
    Default,
    /// The entity with this name.
    Named(String),
}

/// The quantity that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum QuotaKey {
    /// Bytes produced or published per second.
    ProducerByteRate,
    /// Bytes fetched or delivered per second.
    ConsumerByteRate,
    /// Time spent on Kafka requests, in percent of one thread.
    RequestPercentage,
    /// Partitions created or deleted per second.
    ControllerMutationRate,
    /// New connections of an IP address per second.
    ConnectionCreationRate,
    /// MQTT messages published per second.
    MqttMessageRate,
    /// Concurrent connections.
    MaxConnections,
}

/// Sets or removes one quota.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct QuotaChange {
    pub entity: QuotaEntity,
    pub key: QuotaKey,
    /// The new limit. `None` removes the quota.
    pub value: Option<f64>,
}

/// The subject of a ban.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum BanTarget {
    /// A user name.
    User(String),
    /// A client id.
    Client(String),
    /// A client's IP address.
    Ip(IpAddr),
}

/// A certificate that is valid although its name is revoked.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Reissued {
    pub name: String,
    /// The SHA-256 of the whole certificate, in Base64. Another CA could copy a serial number, and
    /// a revoked certificate may have the same key.
    pub fingerprint: String,
}

// === impl SecurityState ===

impl SecurityState {
    /// Whether `target` has a ban that lasts at least until `until_ms`, where `None` means forever.
    pub fn is_banned_until(&self, target: &BanTarget, until_ms: Option<i64>) -> bool {
        match self.bans.get(target) {
            None => false,
            Some(None) => true,
            Some(Some(end_ms)) => until_ms.is_some_and(|until_ms| until_ms <= *end_ms),
        }
    }

    pub(crate) fn is_unused(&self) -> bool {
        self.version == 0
    }

    /// The certificates that were recorded after the last revocation of `name`.
    pub fn reissued_to(&self, name: &str) -> impl Iterator<Item = &Reissued> {
        let first = Reissued {
            name: name.to_owned(),
            fingerprint: String::new(),
        };
        let following = self.reissued.range(first..);
        following.take_while(move |reissued| reissued.name == name)
    }
}

// === impl Acl ===

impl fmt::Display for Acl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let permission = self.permission.name();
        let operation = self.operation.name();
        write!(f, "{permission} {} {operation} on ", self.principal)?;
        if self.pattern == PatternType::Prefixed {
            f.write_str("prefixed ")?;
        }
        let resource = self.resource.name();
        let name = &self.name;
        write!(f, "{resource} {name} from host {}", self.host)
    }
}

// === impl QuotaEntity ===

impl QuotaEntity {
    /// Returns the parts that are set, each with Kafka's name of the entity type.
    pub fn parts(&self) -> impl Iterator<Item = (&'static str, &EntityName)> {
        [
            ("user", &self.user),
            ("client-id", &self.client_id),
            ("ip", &self.ip),
        ]
        .into_iter()
        .filter_map(|(kind, name)| Some((kind, name.as_ref()?)))
    }
}

impl fmt::Display for QuotaEntity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts().map(|(kind, name)| match name {
            EntityName::Default => format!("{kind} <default>"),
            EntityName::Named(name) => format!("{kind} {name}"),
        });
        f.write_str(&parts.collect::<Vec<_>>().join(", "))
    }
}

// === impl QuotaKey ===

impl QuotaKey {
    /// Every key.
    pub const VALUES: [Self; 7] = [
        Self::ProducerByteRate,
        Self::ConsumerByteRate,
        Self::RequestPercentage,
        Self::ControllerMutationRate,
        Self::ConnectionCreationRate,
        Self::MqttMessageRate,
        Self::MaxConnections,
    ];

    /// Returns the key's name in Kafka's API and on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Self::ProducerByteRate => "producer_byte_rate",
            Self::ConsumerByteRate => "consumer_byte_rate",
            Self::RequestPercentage => "request_percentage",
            Self::ControllerMutationRate => "controller_mutation_rate",
            Self::ConnectionCreationRate => "connection_creation_rate",
            Self::MqttMessageRate => "mqtt_message_rate",
            Self::MaxConnections => "max_connections",
        }
    }

    /// The key with this name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::VALUES.into_iter().find(|key| key.name() == name)
    }
}

// === impl BanTarget ===

impl fmt::Display for BanTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::User(name) => write!(f, "user {name}"),
            Self::Client(id) => write!(f, "client {id}"),
            Self::Ip(address) => write!(f, "ip {address}"),
        }
    }
}

/// Serialises a map as a list of pairs, because the keys of a JSON object can only be text.
mod pairs {
    use imbl::OrdMap;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<K: Ord + Serialize, V: Serialize, S: Serializer>(
        map: &OrdMap<K, V>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(map.iter())
    }

    pub(super) fn deserialize<'de, K, V, D>(deserializer: D) -> Result<OrdMap<K, V>, D::Error>
    where
        K: Ord + Clone + Deserialize<'de>,
        V: Clone + Deserialize<'de>,
        D: Deserializer<'de>,
    {
        let pairs = Vec::<(K, V)>::deserialize(deserializer)?;
        Ok(pairs.into_iter().collect())
    }
}
