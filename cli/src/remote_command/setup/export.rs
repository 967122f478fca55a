//! Writes the set-up of a cluster in the form that `file.rs` reads.

use std::{collections::BTreeMap, process::ExitCode};

use mainstem_broker::{
    operator_api::{OnInvalid, SchemaFile, SchemaFormat, SchemaInfo, StoredLink, StoredTopic},
    security::{
        Acl, EntityName, FILTER_PREFIX, METRICS_NAME, Operation, PatternType, Permission,
        QuotaEntity, ResourceType,
    },
};
use mainstem_links::LinkSpec;
use mainstem_metadata::TopicOrigin;
use serde::Serialize;
use serde_json::json;
use toml::{Table, Value};

use super::{
    cluster::Cluster,
    configs::{Configs, Scope},
    file::{Limits, NAMED_RESOURCES},
};
use crate::remote_command::{
    CommandError, client::Client, options::ConnectionOptions, output, quota::DEFAULT_NAME,
};

/// The largest whole number that every reader of TOML and JSON keeps exactly.
const INTEGER_MAX: f64 = 9e15;

#[derive(Serialize)]
struct Exported<'a> {
    version: u32,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    configs: Configs,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    topics: BTreeMap<&'a String, Topic>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    routes: Vec<Route<'a>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    acls: Vec<Flattened<Principal>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    quotas: Vec<Flattened<Table>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    links: BTreeMap<&'a String, Flattened<LinkSpec>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    schemas: BTreeMap<&'a String, Schema>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    users: BTreeMap<&'a String, Table>,
}

/// A table that begins with the keys of `first`.
#[derive(Serialize)]
struct Flattened<T> {
    #[serde(flatten)]
    first: T,
    #[serde(flatten)]
    rest: Table,
}

#[derive(Serialize)]
struct Principal {
    principal: String,
}

#[derive(Serialize)]
struct Topic {
    partitions: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    replication_factor: Option<i16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    mqtt_defaults: Option<bool>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    configs: Configs,
}

#[derive(Serialize)]
struct Route<'a> {
    filter: &'a str,
    topic: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partitions: Option<i32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    from_now: bool,
}

#[derive(Serialize)]
struct Schema {
    format: SchemaFormat,
    on_invalid: OnInvalid,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    frame: bool,
    /// The versions, oldest first.
    versions: Vec<Version>,
}

#[derive(Serialize)]
struct Version {
    #[serde(skip_serializing_if = "Option::is_none")]
    message: Option<String>,
    files: Vec<SchemaFile>,
}

/// Makes a table of the entries that have a value.
fn table<const N: usize>(entries: [(&str, Option<Value>); N]) -> Table {
    let entries = entries.into_iter();
    entries
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect()
}

fn shown(scope: Scope, configs: &Configs) -> Configs {
    let shown = configs
        .iter()
        .map(|(key, value)| (key.clone(), scope.show(key, value)));
    shown.collect()
}

/// Returns `None` for a topic that the broker or a client would create again as it is.
fn topic(cluster: &Cluster, name: &str, stored: &StoredTopic) -> Option<Topic> {
    let layers = &stored.configs;
    let is_routed = cluster.routes.iter().any(|route| route.topic == name);
    let is_concerned = is_routed || cluster.schemas.contains(name) || !layers.own.is_empty();
    let is_untouched = stored.is_automatic && stored.has_default_replication && !is_concerned;
    if is_untouched || stored.origin == TopicOrigin::Internal {
        return None;
    }
    let is_for_mqtt =
        layers.chosen.contains_key("retention.ms") && !layers.reset.contains("retention.ms");
    let is_stated = stored.has_default_replication && is_for_mqtt != is_routed;
    Some(Topic {
        partitions: stored.partitions,
        replication_factor: (!stored.has_default_replication).then_some(stored.replication_factor),
        mqtt_defaults: is_stated.then_some(is_for_mqtt),
        configs: shown(Scope::Topic, &layers.own),
    })
}

/// Returns the key and the value that name the resource of an ACL.
fn resource(acl: &Acl) -> (&'static str, Value) {
    let named = NAMED_RESOURCES
        .iter()
        .find(|(_, resource)| *resource == acl.resource);
    match (named, acl.name.strip_prefix(FILTER_PREFIX)) {
        (Some((_, ResourceType::Topic)), Some(filter)) => ("mqtt", filter.into()),
        (Some((key, _)), _) => (*key, acl.name.as_str().into()),
        (None, _) if acl.name == METRICS_NAME => ("metrics", true.into()),
        (None, _) => ("cluster", true.into()),
    }
}

/// Returns one entry for the ACLs that differ only in the operation.
fn acls(cluster: &Cluster) -> Vec<Flattened<Principal>> {
    let mut grouped: BTreeMap<Acl, Vec<&str>> = BTreeMap::new();
    for acl in &cluster.acls {
        let group = Acl {
            operation: Operation::All,
            ..acl.clone()
        };
        grouped.entry(group).or_default().push(acl.operation.name());
    }
    let entries = grouped.into_iter().map(|(acl, operations)| {
        let (key, resource) = resource(&acl);
        let rest = table([
            (Permission::name(acl.permission), Some(operations.into())),
            (key, Some(resource)),
            (
                "prefixed",
                (acl.pattern == PatternType::Prefixed).then_some(true.into()),
            ),
            ("host", (acl.host != "*").then(|| acl.host.as_str().into())),
        ]);
        let principal = acl.principal;
        let first = Principal { principal };
        Flattened { first, rest }
    });
    entries.collect()
}

fn quota(entity: &QuotaEntity, limits: &Limits) -> Result<Flattened<Table>, CommandError> {
    let mut first = Table::new();
    for (kind, name) in entity.parts() {
        let key = kind.replace('-', "_");
        match name {
            EntityName::Default => first.insert(format!("{key}_default"), true.into()),
            EntityName::Named(name) if name == DEFAULT_NAME => {
                return Err(CommandError::rejected(format!(
                    "a quota is for the {kind} that is literally named {name}, which a file would \
                     read as the default: remove it with a Kafka admin client"
                )));
            }
            EntityName::Named(name) => first.insert(key, name.as_str().into()),
        };
    }
    let rest = limits.iter().map(|(key, limit)| {
        let is_whole = limit.fract() == 0.0 && *limit <= INTEGER_MAX;
        let value = if is_whole {
            Value::Integer(*limit as i64)
        } else {
            Value::Float(*limit)
        };
        (key.name().to_owned(), value)
    });
    let rest = rest.collect();
    Ok(Flattened { first, rest })
}

fn link(stored: &StoredLink) -> Flattened<LinkSpec> {
    let mut first = stored.options.clone();
    // The flag reads bare digits as an offset.
    if let Some(time) = first
        .from
        .as_mut()
        .filter(|from| from.parse::<i64>().is_ok())
    {
        time.insert(0, '@');
    }
    let rest = table([("paused", stored.paused.then_some(true.into()))]);
    Flattened { first, rest }
}

fn schema(client: &Client, topic: &str) -> Result<Schema, CommandError> {
    let schema: SchemaInfo = client.query("/api/v1/schemas/show", &json!({ "topic": topic }))?;
    let versions = schema.versions.into_iter().rev().map(|version| Version {
        message: version.message,
        files: version.files,
    });
    Ok(Schema {
        format: schema.format,
        on_invalid: schema.on_invalid,
        frame: schema.frame,
        versions: versions.collect(),
    })
}

pub(super) fn run(options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let cluster = Cluster::fetch(&client)?;
    let stored = &cluster.stored;
    let topics = stored.topics.iter();
    let topics = topics.filter_map(|(name, stored)| Some((name, topic(&cluster, name, stored)?)));
    let routes = cluster.routes.iter().map(|route| Route {
        filter: route.pattern.filter(),
        topic: &route.topic,
        key: route.pattern.key_template(),
        partitions: route
            .partitions
            .filter(|_| !stored.topics.contains_key(&route.topic)),
        from_now: route.from_now,
    });
    let users = cluster.users.iter().map(|(name, user)| {
        let roles = (!user.roles.is_empty()).then(|| user.roles.clone().into());
        (name, table([("roles", roles)]))
    });
    let quotas = cluster
        .quotas
        .iter()
        .map(|(entity, limits)| quota(entity, limits));
    let schemas = cluster
        .schemas
        .iter()
        .map(|topic| Ok((topic, schema(&client, topic)?)));
    let exported = Exported {
        version: 1,
        configs: shown(Scope::Cluster, &stored.configs),
        topics: topics.collect(),
        routes: routes.collect(),
        acls: acls(&cluster),
        quotas: quotas.collect::<Result<_, _>>()?,
        links: stored
            .links
            .iter()
            .map(|(name, stored)| (name, link(stored)))
            .collect(),
        schemas: schemas.collect::<Result<_, CommandError>>()?,
        users: users.collect(),
    };
    if !cluster.has_security() {
        output::warn("security is off on this node, so the file has no users or ACLs");
    }
    if options.json {
        return output::show(options, &exported, |_| Vec::new());
    }
    let text =
        toml::to_string(&exported).map_err(|error| CommandError::Encode(error.to_string()))?;
    output::show_verbatim(&[text.trim_end().to_owned()])
}
