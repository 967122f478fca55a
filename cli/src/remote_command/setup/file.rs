//! Reads a set-up file, and checks everything that needs no cluster.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    path::{Path, PathBuf},
};

use clap::{FromArgMatches as _, Subcommand as _};
use mainstem_admin_types::{
    links::AddLink,
    operator::{DeclareSchema, SchemaSource},
    security as api,
};
use mainstem_broker::{
    is_legal_topic_name,
    security::{
        Acl, Authorizer, CLUSTER_NAME, EntityName, FILTER_PREFIX, METRICS_NAME, PatternType,
        Permission, PlannedUser, QuotaChange, QuotaEntity, QuotaKey, Quotas, ResourceType,
    },
};
use mainstem_config::SecurityConfig;
use mainstem_metadata::{
    apply::PARTITIONS_PER_TOPIC_MAX,
    mqtt_routes::RoutePattern,
    schemas::{OnInvalid, SchemaFile, VERSIONS_MAX},
};
use mainstem_payload::{Format, Schema, Source, SourceFile};

use super::{
    budget::{ACL_BYTES, MemoryBudget, TEXT_COPIES},
    configs::{Configs, RETENTION_MS, Scope, UNSET},
    document::{self, Fields, Mistake, Node, mistake},
    routes::Route,
};
use crate::remote_command::{
    CommandError, acl, input,
    link::LinkAction,
    quota,
    schema::{self, SourceArguments},
};

/// The maximum size of a set-up file, which is enough for a million users.
const FILE_BYTES_MAX: u64 = 128 << 20;

const SECTIONS: [&str; 9] = [
    "version", "configs", "topics", "schemas", "routes", "users", "acls", "quotas", "links",
];

/// The keys that name the resource of an ACL. Only Kafka's API creates ACLs of the last two types.
pub(super) const NAMED_RESOURCES: [(&str, ResourceType); 6] = [
    ("topic", ResourceType::Topic),
    ("mqtt", ResourceType::Topic),
    ("group", ResourceType::Group),
    ("transactional_id", ResourceType::TransactionalId),
    ("delegation_token", ResourceType::DelegationToken),
    ("user", ResourceType::User),
];

/// An object of the file, with the line on which it begins.
pub(super) struct Listed<T> {
    pub(super) line: usize,
    pub(super) item: T,
}

pub(super) struct Topic {
    pub(super) partitions: Option<i32>,
    pub(super) replication_factor: Option<i16>,
    /// Whether a new topic gets the broker's choices for MQTT. `None` if only a route's topic does.
    pub(super) mqtt_defaults: Option<bool>,
    pub(super) configs: Configs,
    /// Whether the file gives `retention.ms` as unset. That value is not in `configs`.
    pub(super) unsets_retention: bool,
}

pub(super) struct User {
    /// The roles, sorted.
    pub(super) roles: Vec<String>,
    pub(super) password_file: Option<PathBuf>,
}

pub(super) type Limits = BTreeMap<QuotaKey, f64>;

#[derive(Default)]
pub(super) struct SetupFile {
    pub(super) path: PathBuf,
    /// The line of `[configs]`.
    pub(super) configs_line: usize,
    pub(super) configs: Configs,
    pub(super) topics: BTreeMap<String, Listed<Topic>>,
    pub(super) schemas: BTreeMap<String, Listed<DeclareSchema>>,
    pub(super) routes: Vec<Listed<Route>>,
    pub(super) users: BTreeMap<String, Listed<User>>,
    /// The ACLs, each with its line.
    pub(super) acls: BTreeMap<Acl, usize>,
    pub(super) quotas: BTreeMap<QuotaEntity, Listed<Limits>>,
    pub(super) links: BTreeMap<String, Listed<AddLink>>,
}

/// Gives an IP address its one spelling, and leaves other text as it is.
pub(super) fn respell_address(text: &mut String) {
    if let Ok(address) = text.parse::<IpAddr>() {
        *text = address.to_canonical().to_string();
    }
}

fn partitions(text: &str) -> Result<i32, String> {
    text.parse()
        .ok()
        .filter(|count| (1..=PARTITIONS_PER_TOPIC_MAX).contains(count))
        .ok_or_else(|| format!("expected a number from 1 to {PARTITIONS_PER_TOPIC_MAX}"))
}

fn topic(node: Node) -> Result<Topic, Mistake> {
    let keys = [
        "partitions",
        "replication_factor",
        "mqtt_defaults",
        "configs",
    ];
    let mut fields = node.fields("[topics.NAME]", &keys)?;
    let has_choice = fields.entries.contains_key("mqtt_defaults");
    let factor = |text: &str| {
        let factor = text.parse().ok().filter(|factor: &i16| *factor > 0);
        factor.ok_or("expected a number above 0")
    };

    let mut configs = Scope::Topic.read(fields.take_table("configs")?)?;
    let unsets_retention = configs
        .get(RETENTION_MS)
        .is_some_and(|value| value == UNSET);
    if unsets_retention {
        configs.remove(RETENTION_MS);
    }

    Ok(Topic {
        partitions: fields.parsed("partitions", partitions)?,
        replication_factor: fields.parsed("replication_factor", factor)?,
        mqtt_defaults: has_choice.then_some(fields.flag("mqtt_defaults")?),
        configs,
        unsets_retention,
    })
}

fn route(node: Node) -> Result<Route, Mistake> {
    let keys = ["filter", "topic", "key", "partitions", "from_now"];
    let fields = node.fields("[[routes]]", &keys)?;
    let pattern = RoutePattern::parse(&fields.required("filter")?, fields.text("key")?.as_deref());

    let topic = fields.required("topic")?;
    if !is_legal_topic_name(&topic) {
        let text =
            "topic: expected a Kafka topic name, of 1 to 249 of the characters a-z A-Z 0-9 . _ -";
        return Err(mistake(fields.line_of("topic"), text));
    }

    Ok(Route {
        pattern: pattern.map_err(|error| mistake(fields.line, error))?,
        topic,
        partitions: fields.parsed("partitions", partitions)?,
        from_now: fields.flag("from_now")?,
    })
}

fn user(name: &str, node: Node, directory: &Path) -> Result<User, Mistake> {
    let keys = ["roles", "role", "password_file", "no_password"];
    let fields = node.fields("[users.NAME]", &keys)?;

    let roles = [fields.texts("roles")?, fields.texts("role")?].concat();
    let unchecked = PlannedUser {
        name: name.to_owned(),
        new: false,
        password: None,
        generated: false,
        roles: roles.into_iter().map(str::to_owned).collect(),
    };
    // Only the cluster knows its bootstrap user.
    let config = SecurityConfig {
        bootstrap_user: String::new(),
        ..SecurityConfig::default()
    };
    let roles = unchecked
        .validated(&config)
        .map_err(|error| mistake(fields.line, error.message))?
        .roles;

    let password_file = fields
        .text("password_file")?
        .map(|file| directory.join(file));
    if fields.flag("no_password")? && password_file.is_some() {
        let text = "no_password and password_file exclude each other";
        return Err(mistake(fields.line, text));
    }

    Ok(User {
        roles,
        password_file,
    })
}

/// Returns the type and the name of the resource of an entry of `[[acls]]`.
fn resource(fields: &Fields) -> Result<(ResourceType, String), Mistake> {
    let mut found = Vec::new();
    for (key, resource) in NAMED_RESOURCES {
        let prefix = if key == "mqtt" { FILTER_PREFIX } else { "" };
        found.extend(
            fields
                .text(key)?
                .map(|name| (resource, format!("{prefix}{name}"))),
        );
    }
    for (key, name) in [("cluster", CLUSTER_NAME), ("metrics", METRICS_NAME)] {
        found.extend(
            fields
                .flag(key)?
                .then(|| (ResourceType::Cluster, name.to_owned())),
        );
    }

    let text =
        "an ACL has exactly one of topic, mqtt, group, transactional_id, cluster and metrics";
    match found.pop() {
        Some(only) if found.is_empty() => Ok(only),
        _ => Err(mistake(fields.line, text)),
    }
}

fn acls(node: Node, budget: &mut MemoryBudget) -> Result<Vec<Acl>, Mistake> {
    let mut keys = vec![
        "principal",
        "allow",
        "deny",
        "prefixed",
        "host",
        "cluster",
        "metrics",
    ];
    keys.extend(NAMED_RESOURCES.map(|(key, _)| key));
    let fields = node.fields("[[acls]]", &keys)?;
    fields.parsed("principal", api::principal)?;
    let principal = fields.required("principal")?;
    let (resource, name) = resource(&fields)?;
    let mut host = fields
        .parsed("host", acl::host)?
        .unwrap_or_else(|| "*".to_owned());
    respell_address(&mut host);
    let pattern = if fields.flag("prefixed")? {
        PatternType::Prefixed
    } else {
        PatternType::Literal
    };
    let mut acls = Vec::new();
    for permission in [Permission::Allow, Permission::Deny] {
        let key = permission.name();
        for operation in fields.texts(key)?.iter().flat_map(|list| list.split(',')) {
            let operation = api::operation(operation.trim());
            let acl = Acl {
                principal: principal.clone(),
                resource,
                name: name.clone(),
                pattern,
                host: host.clone(),
                operation: operation.map_err(|text| mistake(fields.line_of(key), text))?,
                permission,
            };
            Authorizer::validate(&acl).map_err(|error| mistake(fields.line, error.message))?;

            // The entry itself has paid for its first ACL.
            if !acls.is_empty() {
                let text_bytes = principal.len() + name.len();
                budget.charge(ACL_BYTES + text_bytes * TEXT_COPIES, fields.line)?;
            }
            acls.push(acl);
        }
    }
    if acls.is_empty() {
        return Err(mistake(
            fields.line,
            "an ACL needs an operation in allow or deny",
        ));
    }
    Ok(acls)
}

fn quota(node: Node) -> Result<(QuotaEntity, Limits), Mistake> {
    let mut keys = vec![
        "user",
        "user_default",
        "client_id",
        "client_id_default",
        "ip",
        "ip_default",
    ];
    keys.extend(QuotaKey::VALUES.map(QuotaKey::name));
    let fields = node.fields("[[quotas]]", &keys)?;

    let part = |key: &str| match (fields.text(key)?, fields.flag(&format!("{key}_default"))?) {
        (Some(_), true) => {
            let text = format!("{key} and {key}_default exclude each other");
            Err(mistake(fields.line_of(key), text))
        }
        (Some(name), false) if name != quota::DEFAULT_NAME => Ok(Some(EntityName::Named(name))),
        (None, false) => Ok(None),
        _ => Ok(Some(EntityName::Default)),
    };
    let mut entity = QuotaEntity {
        user: part("user")?,
        client_id: part("client_id")?,
        ip: part("ip")?,
    };
    if let Some(EntityName::Named(address)) = &mut entity.ip {
        respell_address(address);
    }

    let mut limits = Limits::new();
    for name in QuotaKey::VALUES.map(QuotaKey::name) {
        let parse = |text: &str| quota::key_and_value(&format!("{name}={text}"));
        if let Some((key, value)) = fields.parsed(name, parse)? {
            let change = QuotaChange {
                entity: entity.clone(),
                key,
                value: Some(value),
            };
            Quotas::validate(&change)
                .map_err(|error| mistake(fields.line_of(name), error.message))?;
            limits.insert(key, value);
        }
    }

    if limits.is_empty() {
        return Err(mistake(fields.line, "the entry sets no quota"));
    }
    Ok((entity, limits))
}

/// Reads a link as the flags of `link add`, so that the file has every option of that command.
fn link(name: &str, node: Node) -> Result<AddLink, Mistake> {
    let command = LinkAction::augment_subcommands(clap::Command::new("link"));
    let flags: BTreeMap<_, _> = command
        .find_subcommand("add")
        .into_iter()
        .flat_map(clap::Command::get_arguments)
        .filter_map(|flag| {
            let long = flag.get_long()?;
            let key = long.replace("remote-ca", "ca").replace('-', "_");
            Some((key, (long, flag.get_action().takes_values())))
        })
        .collect();
    let keys = Vec::from_iter(flags.keys().map(String::as_str));
    let fields = node.fields("[links.NAME]", &keys)?;

    let mut words = vec!["link".to_owned(), "add".to_owned()];
    for (key, (long, takes_values)) in &flags {
        if *takes_values {
            words.extend(
                fields
                    .texts(key)?
                    .iter()
                    .map(|value| format!("--{long}={value}")),
            );
        } else if fields.flag(key)? {
            words.push(format!("--{long}"));
        }
    }
    words.extend(["--".to_owned(), name.to_owned()]);

    // A message names the flag that it is about, which leads to the line.
    let located = |text: String| {
        let text = text
            .trim_start_matches("error: ")
            .lines()
            .next()
            .unwrap_or_default();
        let words = text.split(|one: char| !one.is_ascii_alphanumeric() && one != '-');
        let mut keys = words.filter_map(|word| Some(word.strip_prefix("--")?.replace('-', "_")));
        let key = keys.find(|key| fields.entries.contains_key(key));
        mistake(fields.line_of(&key.unwrap_or_default()), text)
    };

    let action = command
        .try_get_matches_from(words)
        .and_then(|matches| LinkAction::from_arg_matches(&matches))
        .map_err(|error| located(error.to_string()))?;
    let LinkAction::Add { link, from, paused } = action else {
        unreachable!("the words begin with `link add`");
    };
    link.to_add(from, paused)
        .map_err(|error| located(error.to_string()))
}

/// Reads one version of a schema: embedded files, a file beside the set-up file, or a subject.
fn version(
    fields: &mut Fields,
    format: Option<Format>,
    directory: &Path,
) -> Result<SchemaSource, Mistake> {
    let line = fields.line;
    let includes = fields.texts("include")?.into_iter();
    let arguments = SourceArguments {
        file: fields.text("file")?.map(|file| directory.join(file)),
        include: includes.map(|path| directory.join(path)).collect(),
        message: fields.text("message")?,
        subject: fields.text("subject")?,
        version: fields.parsed("version", str::parse)?,
    };
    let embedded = fields.take_list("files")?;

    let has_file = arguments.file.is_some();
    let has_subject = arguments.subject.is_some();
    let sources = [has_file, has_subject, !embedded.is_empty()];
    if sources.into_iter().filter(|is_given| *is_given).count() != 1 {
        return Err(mistake(
            line,
            "a schema has exactly one of file, files, subject and versions",
        ));
    }
    if (arguments.version.is_some() && !has_subject) || !(arguments.include.is_empty() || has_file)
    {
        return Err(mistake(
            line,
            "version needs subject, and include needs file",
        ));
    }

    let mut source = arguments
        .read()
        .map_err(|error| mistake(fields.line_of("file"), error))?;
    for file in embedded {
        let file = file.fields("[[files]]", &["name", "text"])?;
        source.files.push(SchemaFile {
            name: file.required("name")?,
            text: file.required("text")?,
        });
    }

    let files = source.files.iter().cloned();
    let files = Vec::from_iter(files.map(|SchemaFile { name, text }| SourceFile { name, text }));
    if let Some(root) = files.first() {
        let unknown = || mistake(line, "expected Protobuf, Avro or JSON Schema");
        let mut whole = Source {
            format: format.or_else(|| root.format()).ok_or_else(unknown)?,
            files,
            message: source.message.clone(),
        };
        whole.drop_comments_if_too_large();
        Schema::compile(&whole).map_err(|error| mistake(line, error))?;
    }

    Ok(source)
}

fn schema(topic: &str, node: Node, directory: &Path) -> Result<DeclareSchema, Mistake> {
    let of_version = ["file", "include", "files", "message", "subject", "version"];
    let of_schema = [
        "versions",
        "format",
        "on_invalid",
        "frame",
        "register",
        "drop_older",
    ];
    let mut fields = node.fields("[schemas.TOPIC]", &[of_version, of_schema].concat())?;
    let format = |name: &str| Format::from_name(name).ok_or("expected protobuf, avro or json");
    let format = fields.parsed("format", format)?;

    let mut versions = Vec::new();
    for node in fields.take_list("versions")? {
        let mut fields = node.fields("[[versions]]", &of_version)?;
        versions.push(version(&mut fields, format, directory)?);
    }
    // A version in the table itself is the newest.
    if versions.is_empty()
        || of_version
            .iter()
            .any(|key| fields.entries.contains_key(*key))
    {
        versions.push(version(&mut fields, format, directory)?);
    }
    if versions.len() > VERSIONS_MAX {
        return Err(mistake(
            fields.line,
            format!("a topic keeps at most {VERSIONS_MAX} versions"),
        ));
    }

    let frame = fields.flag("frame")?;
    let on_invalid = match fields.parsed("on_invalid", schema::on_invalid)? {
        Some(OnInvalid::Off | OnInvalid::Count) if frame => {
            let text = "a framed topic cannot store invalid messages: choose dead-letter or reject";
            return Err(mistake(fields.line_of("on_invalid"), text));
        }
        Some(action) => action,
        None if frame => OnInvalid::DeadLetter,
        None => OnInvalid::Off,
    };

    Ok(DeclareSchema {
        topic: topic.to_owned(),
        format: fields.text("format")?,
        versions,
        drop_older: fields.flag("drop_older")?,
        register: fields.flag("register")?,
        on_invalid,
        frame,
        dry_run: false,
    })
}

/// Reads the tables of a section whose objects have names.
fn named<T>(
    root: &mut Fields,
    section: &str,
    read: impl Fn(&str, Node) -> Result<T, Mistake>,
) -> Result<BTreeMap<String, Listed<T>>, Mistake> {
    let listed = root.take_table(section)?.into_iter().map(|(name, node)| {
        let line = node.line;
        let item = read(&name, node)?;
        Ok((name, Listed { line, item }))
    });
    listed.collect()
}

impl SetupFile {
    pub(super) fn read(path: &Path) -> Result<Self, CommandError> {
        let bytes = input::read(path, FILE_BYTES_MAX)
            .map_err(|error| CommandError::Usage(error.to_string()))?;
        Self::parse(path, &bytes, MemoryBudget::of_process()).map_err(|Mistake { line, text }| {
            CommandError::Usage(format!("{}:{line}: {text}", path.display()))
        })
    }

    pub(super) fn parse(
        path: &Path,
        bytes: &[u8],
        mut budget: MemoryBudget,
    ) -> Result<Self, Mistake> {
        let directory = path.parent().unwrap_or(path);
        let mut root = document::parse(bytes, &mut budget)?.fields("the file", &SECTIONS)?;
        if root.text("version")?.as_deref() != Some("1") {
            let text =
                "the file must begin with `version = 1`, the only version that this release reads";
            return Err(mistake(root.line_of("version"), text));
        }

        let mut file = Self {
            path: path.to_owned(),
            configs_line: root.line_of("configs"),
            configs: Scope::Cluster.read(root.take_table("configs")?)?,
            topics: named(&mut root, "topics", |_, node| topic(node))?,
            schemas: named(&mut root, "schemas", |name, node| {
                schema(name, node, directory)
            })?,
            users: named(&mut root, "users", |name, node| user(name, node, directory))?,
            links: named(&mut root, "links", link)?,
            ..Self::default()
        };

        let mut filters = BTreeSet::new();
        for node in root.take_list("routes")? {
            let line = node.line;
            let item = route(node)?;
            if !filters.insert(item.pattern.plain().to_owned()) {
                return Err(mistake(line, "an earlier route has the same filter"));
            }
            file.routes.push(Listed { line, item });
        }

        for node in root.take_list("acls")? {
            let line = node.line;
            file.acls
                .extend(acls(node, &mut budget)?.into_iter().map(|acl| (acl, line)));
        }

        for node in root.take_list("quotas")? {
            let line = node.line;
            let (entity, item) = quota(node)?;
            if let Some(other) = file.quotas.insert(entity, Listed { line, item }) {
                return Err(mistake(
                    line,
                    format!("line {} has the same entity", other.line),
                ));
            }
        }

        Ok(file)
    }

    /// Prefixes `text` with the file's name and a line.
    pub(super) fn at(&self, line: usize, text: impl std::fmt::Display) -> String {
        format!("{}:{line}: {text}", self.path.display())
    }
}
