//! Writes the set-up of a cluster in the form that `file.rs` reads.

use std::{collections::BTreeMap, process::ExitCode};

use mainstem_admin_operator::config_loss;
use mainstem_admin_types::operator::{SchemaInfo, StoredLink, StoredTopic};
use mainstem_broker::security::{
    Acl, EntityName, FILTER_PREFIX, METRICS_NAME, Operation, PatternType, Permission, QuotaEntity,
    ResourceType,
};
use mainstem_links::LinkSpec;
use mainstem_metadata::{
    ConfigLayers, TopicOrigin,
    schemas::{OnInvalid, SchemaFile, SchemaFormat},
};
use mainstem_process::escape;
use serde::Serialize;
use serde_json::json;
use toml::{Table, Value};
use toml_parser::{Source, lexer::TokenKind};

use super::{
    cluster::Cluster,
    configs::{Configs, RETENTION_BYTES, RETENTION_MS, Scope, UNSET, keeps_more},
    file::{Limits, NAMED_RESOURCES},
    topics::{defaults_of, in_force},
};
use crate::remote_command::{
    CommandError, cert, client::Client, options::ConnectionOptions, output, quota::DEFAULT_NAME,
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
    entries
        .into_iter()
        .filter_map(|(key, value)| Some((key.to_owned(), value?)))
        .collect()
}

fn shown(scope: Scope, configs: &Configs) -> Configs {
    configs
        .iter()
        .map(|(key, value)| (key.clone(), scope.show(key, value)))
        .collect()
}

/// Returns the `retention.bytes` that the broker has chosen to exempt a topic from the disk share,
/// unless the topic's own configs bring the same exemption about.
fn exemption(cluster: &Cluster, stored: &StoredTopic) -> Option<String> {
    let layers = &stored.configs;
    let may_share = matches!(stored.origin, TopicOrigin::Mqtt | TopicOrigin::DeadLetters);
    if !may_share
        || !layers.chosen.contains_key(RETENTION_BYTES)
        || layers.own.contains_key(RETENTION_BYTES)
    {
        return None;
    }

    let defaults = defaults_of(cluster.stored.nodes.first()?, &cluster.stored.configs);
    let bytes = in_force(layers, &defaults).value_of(RETENTION_BYTES);

    // A retention that is no shorter than the broker's choice exempts a topic with the default size.
    let retentions = layers
        .chosen
        .get(RETENTION_MS)
        .zip(layers.own.get(RETENTION_MS));
    let has_exempting_retention =
        retentions.is_some_and(|(chosen, own)| config_loss(RETENTION_MS, chosen, own).is_none());
    if has_exempting_retention && bytes == defaults.value_of(RETENTION_BYTES) {
        return None;
    }
    bytes
}

/// Whether the file gives the topic the broker's choices for MQTT. A topic that a user has created
/// has a chosen retention only from a restore.
fn is_for_mqtt(stored: &StoredTopic) -> bool {
    stored.origin != TopicOrigin::Admin && stored.configs.chosen.contains_key(RETENTION_MS)
}

/// Returns the retentions of `stored` that keep more than those of a topic with the layers `other`.
fn longer_retentions(cluster: &Cluster, stored: &StoredTopic, other: &ConfigLayers) -> Configs {
    let mut longer = Configs::new();
    for node in &cluster.stored.nodes {
        let defaults = defaults_of(node, &cluster.stored.configs);
        let old = in_force(&stored.configs, &defaults);
        let new = in_force(other, &defaults);

        for key in ConfigLayers::RETENTIONS {
            if let Some((old, new)) = old.value_of(key).zip(new.value_of(key))
                && keeps_more(&old, &new)
            {
                longer.insert(key.to_owned(), old);
            }
        }
    }
    longer
}

/// Returns the broker's choices for `stored` that keep more than its choices for a new topic. They
/// come from a restore, or from a configuration that has changed since.
fn unrepeatable_retentions(cluster: &Cluster, stored: &StoredTopic) -> Configs {
    let mut rebuilt = stored.configs.clone();
    rebuilt.chosen.clear();
    if is_for_mqtt(stored) {
        rebuilt
            .chosen
            .insert(RETENTION_MS.to_owned(), cluster.mqtt_retention());
    }

    longer_retentions(cluster, stored, &rebuilt)
}

/// Returns the configs that give a topic what users have done to `stored`, and no shorter retention.
fn stated_configs(cluster: &Cluster, stored: &StoredTopic) -> Configs {
    let mut configs = stored.configs.own.clone();
    if stored.configs.reset.contains(RETENTION_MS) && !configs.contains_key(RETENTION_MS) {
        configs.insert(RETENTION_MS.to_owned(), UNSET.to_owned());
    }
    if let Some(bytes) = exemption(cluster, stored) {
        configs.insert(RETENTION_BYTES.to_owned(), bytes);
    }
    // The broker has kept the topic open when it became compacted. A new one would be closed.
    if let Some((key, access)) = stored.configs.chosen.get_key_value("mqtt.access") {
        configs.entry(key.clone()).or_insert_with(|| access.clone());
    }
    configs.extend(unrepeatable_retentions(cluster, stored));
    configs
}

/// Returns `None` for a topic that the broker or a client would create again as it is.
fn topic(cluster: &Cluster, name: &str, stored: &StoredTopic) -> Option<Topic> {
    let configs = stated_configs(cluster, stored);
    let is_routed = cluster.routes.iter().any(|route| route.topic == name);
    // A Kafka client would create the topic again without the broker's choices.
    let needs_choices = stored.origin == TopicOrigin::AutoCreated
        && !longer_retentions(cluster, stored, &ConfigLayers::default()).is_empty();
    let is_concerned =
        is_routed || needs_choices || cluster.schemas.contains(name) || !configs.is_empty();
    let is_untouched = stored.is_automatic && stored.has_default_replication && !is_concerned;
    if is_untouched || stored.origin == TopicOrigin::Internal {
        return None;
    }

    let mqtt_defaults = is_for_mqtt(stored);
    let is_implied = is_routed && stored.has_default_replication;
    Some(Topic {
        partitions: stored.partitions,
        replication_factor: (!stored.has_default_replication).then_some(stored.replication_factor),
        mqtt_defaults: (mqtt_defaults != is_implied).then_some(mqtt_defaults),
        configs: shown(Scope::Topic, &configs),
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

/// Returns one entry for the ACLs that differ only in the operation. The file has no removed users,
/// so the Denies that they keep become their own.
fn acls(cluster: &Cluster) -> Vec<Flattened<Principal>> {
    let mut all = cluster.acls.clone();
    all.extend(cluster.kept_denies().into_iter().map(|(acl, _)| acl));

    let mut grouped: BTreeMap<Acl, Vec<&str>> = BTreeMap::new();
    for acl in &all {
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

/// Returns equivalent TOML, in which the characters that a terminal would act on are escaped.
fn with_safe_strings(toml: &str) -> String {
    let mut safe = String::with_capacity(toml.len());
    for token in Source::new(toml).lex() {
        let text = &toml[token.span().start()..token.span().end()];
        // TOML has the same `\uXXXX` as JSON.
        let escaped = escape::json(text);
        let quotes = match token.kind() {
            TokenKind::LiteralString if escaped != text => "\"",
            TokenKind::MlLiteralString if escaped != text => "\"\"\"",
            _ => {
                safe.push_str(&escaped);
                continue;
            }
        };

        // A literal string has no escapes, so it becomes a basic string.
        let content = &text[quotes.len()..text.len() - quotes.len()];
        let basic = content.replace('\\', "\\\\").replace('"', "\\\"");
        safe.extend([quotes, &escape::json(&basic), quotes]);
    }
    safe
}

/// Warns of the bans and the revocations, because a cluster that is built from the file lacks them.
fn warn_of_omissions(client: &Client, cluster: &Cluster) -> Result<(), CommandError> {
    let revoked = cert::list::revoked_names(client)?;

    let mut omitted = Vec::new();
    for (count, noun, command) in [
        (cluster.bans.len(), "ban", "ban list"),
        (revoked.len(), "revocation", "cert list --revoked"),
    ] {
        if count > 0 {
            omitted.push(format!(
                "{} (`mainstem {command}`)",
                output::counted(count, noun)
            ));
        }
    }

    if !omitted.is_empty() {
        output::warn(&format!(
            "the file leaves out {}, so a cluster that is built from it lets those clients in",
            omitted.join(" and ")
        ));
    }
    Ok(())
}

pub(super) fn run(options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let cluster = Cluster::fetch(&client)?;
    let stored = &cluster.stored;

    let topics = stored
        .topics
        .iter()
        .filter_map(|(name, stored)| Some((name, topic(&cluster, name, stored)?)));
    let routes = cluster.routes.iter().map(|route| Route {
        filter: route.pattern.filter(),
        topic: &route.topic,
        key: route.pattern.key_template(),
        partitions: if stored.topics.contains_key(&route.topic) {
            None
        } else {
            route.partitions
        },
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

    if cluster.has_security() {
        warn_of_omissions(&client, &cluster)?;
    } else {
        output::warn("security is off on this node, so the file has no users or ACLs");
    }

    if options.json {
        return output::show(options, &exported, |_| Vec::new());
    }
    let text =
        toml::to_string(&exported).map_err(|error| CommandError::Encode(error.to_string()))?;
    output::show_verbatim(&[with_safe_strings(text.trim_end())])
}

#[cfg(test)]
mod tests {
    use mainstem_admin_types::operator::NodeDefaults;

    use super::*;

    #[test]
    fn the_retentions_that_a_restore_has_kept_are_stated() {
        let mut cluster = Cluster::default();
        cluster.stored.nodes.push(NodeDefaults::default());
        cluster
            .stored
            .configs
            .insert("log.retention.bytes".to_owned(), "1000000".to_owned());
        let kept = ConfigLayers::RETENTIONS.map(|key| (key.to_owned(), "7776000000".to_owned()));

        for origin in [
            TopicOrigin::Admin,
            TopicOrigin::AutoCreated,
            TopicOrigin::Mqtt,
            TopicOrigin::DeadLetters,
        ] {
            let stored = StoredTopic {
                origin,
                partitions: 1,
                replication_factor: 1,
                has_default_replication: true,
                is_automatic: origin != TopicOrigin::Admin,
                configs: ConfigLayers::split(kept.clone(), |_, _| true),
            };
            let exported = topic(&cluster, "t", &stored).unwrap();

            assert_eq!(exported.configs, shown(Scope::Topic, &kept.clone().into()));
        }
    }

    #[test]
    fn a_string_of_any_style_is_printed_without_terminal_codes_and_keeps_its_value() {
        for other in [
            "",
            "\"",
            "'",
            "\\",
            "\"\n",
            "\n\\ \"\"\" '",
            "''' \"",
            "\r\n\u{1b}",
        ] {
            for text in [format!("{other}\u{9b}\u{202e}"), format!("\u{2028}{other}")] {
                let table = Table::from_iter([(text.clone(), text.into())]);
                let printed = with_safe_strings(&toml::to_string(&table).unwrap());

                assert!(printed.is_ascii(), "{printed:?}");
                assert_eq!(printed.parse::<Table>().unwrap(), table);
            }
        }
    }
}
