//! The bodies and queries of the routes for users, ACLs, quotas and bans. The node and the command
//! line share them. Requests reject unknown fields; responses may gain some. Types that hold a
//! password or a hash are not `Debug`.

use std::{collections::BTreeMap, net::IpAddr};

use mainstem_metadata::security::{
    Acl, BanTarget, EntityName, Operation, PatternType, Permission, QuotaEntity, QuotaKey,
    ResourceType,
};
use serde::{Deserialize, Serialize};

/// The maximum number of users in one page of `GET /users`.
pub const USERS_PAGE_MAX: usize = 100_000;
/// The `resource` of `GET /acls/check` whose `name` is an MQTT topic or filter.
pub const MQTT_RESOURCE: &str = "mqtt";

/// The body of a rejection.
#[derive(Serialize, Deserialize)]
pub struct Failure {
    pub error: String,
    /// The index of the faulty item in the request's list, from 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub index: Option<usize>,
}

/// The query of `GET /users`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct UsersQuery {
    pub prefix: Option<String>,
    pub after: Option<String>,
    pub limit: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct UsersPage {
    pub users: Vec<User>,
    /// The `after` parameter for the next page. `None` on the last page.
    pub next: Option<String>,
    /// The kinds of login by which the answering node admits a name that is not stored:
    /// `certificate`, `pre-shared key`, `token` and `login service`.
    pub other_logins: Vec<String>,
}

#[derive(Serialize, Deserialize)]
pub struct User {
    pub name: String,
    pub roles: Vec<String>,
    /// SCRAM mechanisms, and `imported` for a hash that no login has converted yet.
    pub credentials: Vec<String>,
}

/// The body of `POST /users/add` and `/users/passwd`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SetUser {
    pub name: String,
    /// If this is absent and neither `no_password` nor `keep_password` is set, the node generates a
    /// password.
    pub password: Option<String>,
    #[serde(default)]
    pub no_password: bool,
    /// Changes only the roles of an existing user.
    #[serde(default)]
    pub keep_password: bool,
    /// The time for which the replaced password of an existing user still logs in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_seconds: Option<std::num::NonZeroU32>,
    /// If absent, a new user gets no roles, and an existing user's roles stay unchanged.
    pub roles: Option<Vec<String>>,
    /// Accepts roles, and the name of a new user, that look like [`slips`](mainstem_admin_api::slips).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub verbatim: bool,
}

/// The body of `POST /users/remove`.
#[derive(Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveUser {
    pub name: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep_retained: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The body of `POST /api/v1/users/retire`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RetireUser {
    pub name: String,
    #[serde(default)]
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
pub struct UserChanged {
    pub name: String,
    /// The password, only if the node generated it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password: Option<String>,
}

/// The response of `POST /users/add` and `/users/passwd`.
#[derive(Serialize, Deserialize)]
pub struct UserSet {
    #[serde(flatten)]
    pub user: UserChanged,
    /// Warnings about a name or roles that ACLs do not match.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The body of `POST /users/import`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ImportUsers {
    pub users: Vec<HashedUser>,
    /// The time for which a replaced password still logs in.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keep_old_seconds: Option<std::num::NonZeroU32>,
    /// Checks the users and changes nothing.
    #[serde(default)]
    pub validate_only: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HashedUser {
    pub name: String,
    pub hash: String,
}

#[derive(Default, Serialize, Deserialize)]
pub struct UsersImported {
    pub imported: usize,
    /// The number of imported users whose existing password was replaced.
    pub replaced: usize,
}

/// An ACL, with the names that the command line uses.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    pub principal: String,
    pub permission: String,
    pub operation: String,
    pub resource: String,
    pub name: String,
    #[serde(default = "literal")]
    pub pattern: String,
    #[serde(default = "any_host")]
    pub host: String,
}

/// The query of `GET /acls`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RulesQuery {
    pub principal: Option<String>,
}

/// The body of `POST /acls/add` and `/acls/remove`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rules {
    pub acls: Vec<Rule>,
}

#[derive(Serialize, Deserialize)]
pub struct RulesAdded {
    pub added: usize,
    pub existing: usize,
    /// The Kafka topics that the new Deny rules close to Kafka clients without naming them, by
    /// principal. `*` means all topics.
    pub closed_topics: BTreeMap<String, Vec<String>>,
    /// The topics of decoded Sparkplug metrics in which the new Deny rules withhold metrics, by
    /// principal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub withheld_metrics: BTreeMap<String, Vec<String>>,
}

#[derive(Serialize, Deserialize)]
pub struct RulesRemoved {
    pub removed: Vec<Rule>,
}

/// The query of `GET /acls/check`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CheckQuery {
    pub principal: String,
    pub operation: String,
    /// A resource type, or [`MQTT_RESOURCE`].
    pub resource: String,
    /// The resource's name, which the cluster does not need.
    pub name: Option<String>,
    pub host: Option<IpAddr>,
    pub client_id: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct Checked {
    pub allowed: bool,
    pub reason: String,
    /// The deciding ACL, if one decided.
    pub acl: Option<Rule>,
    /// Whether only some topics of the MQTT filter may be read.
    #[serde(default)]
    pub partly: bool,
}

/// A quota entity as in Kafka's API: `user`, `client-id` or `ip`, each with a name, or with `null`
/// for the default.
#[derive(Serialize, Deserialize)]
pub struct Entity(pub BTreeMap<String, Option<String>>);

/// The command line's body of `POST /quotas/set`, and an item of `GET /quotas`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EntityQuotas {
    pub entity: Entity,
    pub quotas: BTreeMap<QuotaKey, f64>,
}

/// Parses the value of a quota: a number, or for a rate of bytes also a size such as `10MB`.
///
/// # Errors
/// The text for the user.
pub fn quota_value(key: QuotaKey, text: &str) -> Result<f64, &'static str> {
    match (text.parse::<f64>(), key) {
        (Ok(number), _) if number.is_finite() => Ok(number),
        (_, QuotaKey::ProducerByteRate | QuotaKey::ConsumerByteRate) => {
            let size = text.strip_prefix('+').unwrap_or(text);
            Ok(mainstem_config::parse_bytes(size)? as f64)
        }
        _ => Err("the value must be a number"),
    }
}

/// The body of `POST /quotas/remove`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveQuotas {
    pub entity: Entity,
    pub keys: Vec<QuotaKey>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BanKind {
    /// A user name.
    User,
    /// A Kafka client id or an MQTT client identifier.
    Client,
    /// An IP address.
    Ip,
}

/// The body of `POST /bans/add`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddBan {
    pub kind: BanKind,
    pub value: String,
    /// The duration of the ban. If absent, the ban lasts until it is removed.
    pub seconds: Option<std::num::NonZeroU32>,
}

/// The body of `POST /bans/remove`.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveBan {
    pub kind: BanKind,
    pub value: String,
}

#[derive(Serialize, Deserialize)]
pub struct Ban {
    pub kind: BanKind,
    pub value: String,
    /// The end of the ban in milliseconds since the Unix epoch. `None` for a permanent ban.
    pub until_ms: Option<i64>,
    /// The time until `until_ms` by the node's clock, rounded up.
    pub seconds_left: Option<u64>,
}

fn literal() -> String {
    PatternType::Literal.name().to_owned()
}

fn any_host() -> String {
    "*".to_owned()
}

/// Accepts `User:NAME`, `User:*` and `Role:NAME`.
pub fn principal(text: &str) -> Result<String, String> {
    match text.split_once(':') {
        Some(("User" | "Role", name)) if !name.is_empty() => Ok(text.to_owned()),
        _ => Err("a principal needs its type: User:NAME, User:* or Role:NAME".to_owned()),
    }
}

/// Parses the name of an operation. The error lists all valid names.
pub fn operation(name: &str) -> Result<Operation, String> {
    let all = Operation::VALUES.iter().map(|one| one.name());
    Operation::from_name(name).ok_or_else(|| unknown("operation", name, all))
}

/// The message for a name that is not one of `all`.
pub fn unknown(what: &str, name: &str, all: impl Iterator<Item = &'static str>) -> String {
    let all = all.collect::<Vec<_>>().join(", ");
    format!("unknown {what} `{name}`, expected one of {all}")
}

/// An operation that the ACLs have denied, with a count of repeats.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Denial {
    /// The time of the last repeat, in milliseconds since the Unix epoch.
    pub time_ms: i64,
    /// The node that decided.
    pub node: i32,
    pub principal: String,
    /// The client's IP address.
    pub host: String,
    /// Empty if the client had no id.
    pub client_id: String,
    /// `kafka`, `mqtt` or `admin`.
    pub protocol: String,
    /// The operation's name, as in the audit log.
    pub operation: String,
    /// The resource as in the audit log, such as `topic orders` or `mqtt:sensors/a`.
    pub resource: String,
    /// The number of times that the operation was denied.
    pub count: u64,
}

// === impl Rule ===

impl From<&Acl> for Rule {
    fn from(acl: &Acl) -> Self {
        Self {
            principal: acl.principal.clone(),
            permission: acl.permission.name().to_owned(),
            operation: acl.operation.name().to_owned(),
            resource: acl.resource.name().to_owned(),
            name: acl.name.clone(),
            pattern: acl.pattern.name().to_owned(),
            host: acl.host.clone(),
        }
    }
}

impl TryFrom<Rule> for Acl {
    type Error = String;

    fn try_from(rule: Rule) -> Result<Self, String> {
        let permissions = Permission::VALUES.iter().map(|one| one.name());
        let resources = ResourceType::VALUES.iter().map(|one| one.name());
        let patterns = PatternType::VALUES.iter().map(|one| one.name());
        Ok(Self {
            principal: principal(&rule.principal)?,
            permission: Permission::from_name(&rule.permission)
                .ok_or_else(|| unknown("permission", &rule.permission, permissions))?,
            operation: operation(&rule.operation)?,
            resource: ResourceType::from_name(&rule.resource)
                .ok_or_else(|| unknown("resource", &rule.resource, resources))?,
            pattern: PatternType::from_name(&rule.pattern)
                .ok_or_else(|| unknown("pattern", &rule.pattern, patterns))?,
            name: rule.name,
            host: rule.host,
        })
    }
}

// === impl Entity ===

impl From<&QuotaEntity> for Entity {
    fn from(entity: &QuotaEntity) -> Self {
        let parts = entity.parts().map(|(kind, name)| match name {
            EntityName::Default => (kind.to_owned(), None),
            EntityName::Named(name) => (kind.to_owned(), Some(name.clone())),
        });
        Self(parts.collect())
    }
}

impl TryFrom<Entity> for QuotaEntity {
    type Error = String;

    fn try_from(parts: Entity) -> Result<Self, String> {
        let mut entity = Self::default();
        for (kind, name) in parts.0 {
            let part = match kind.as_str() {
                "user" => &mut entity.user,
                "client-id" => &mut entity.client_id,
                "ip" => &mut entity.ip,
                _ => {
                    let all = ["user", "client-id", "ip"].into_iter();
                    return Err(unknown("entity type", &kind, all));
                }
            };
            *part = Some(name.map_or(EntityName::Default, EntityName::Named));
        }
        Ok(entity)
    }
}

// === impl BanKind ===

impl BanKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::User => "user",
            Self::Client => "client",
            Self::Ip => "ip",
        }
    }

    /// Builds the ban target of this kind for `value`. Fails if an IP address is invalid.
    pub fn target(self, value: &str) -> Result<BanTarget, String> {
        match self {
            Self::User => Ok(BanTarget::User(value.to_owned())),
            Self::Client => Ok(BanTarget::Client(value.to_owned())),
            Self::Ip => match value.parse::<IpAddr>() {
                Ok(address) => Ok(BanTarget::Ip(address.to_canonical())),
                Err(_) => Err(format!("`{value}` is not an IP address")),
            },
        }
    }
}
