//! `mainstem acl` adds, removes, lists, checks and imports ACLs.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    process::ExitCode,
};

use clap::{ArgGroup, Args, Subcommand};
use mainstem_admin_api::warnings::acls::{closed_topics, withheld_metrics};
use mainstem_admin_types::{
    security::{
        self as api, CheckQuery, Checked, MQTT_RESOURCE, Rule, Rules, RulesAdded, RulesQuery,
        RulesRemoved,
    },
    warnings::PlannedChange,
};
use mainstem_broker::security::{
    Acl, CLUSTER_NAME, FILTER_PREFIX, METRICS_NAME, Operation, PatternType, Permission,
    ResourceType,
};
use mainstem_process::{escape, settings::path};

use super::{
    Action, CommandError, client::Client, denials, input, options::ConnectionOptions, output,
    warnings,
};

/// The exit code of `acl check` for a denial.
pub(super) const DENIED: u8 = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum AclAction {
    /// Add an ACL for each operation. A Deny overrides every Allow.
    ///
    /// A rule on --topic holds over Kafka and MQTT. An Allow on --mqtt holds over MQTT only. A Deny
    /// on --mqtt also closes, over Kafka, each whole topic that could store a matching message. A
    /// Deny on --topic also covers that first level in mqtt.messages, and closes that topic over Kafka
    /// if it may store the level. The command names the topics that it closes.
    Add(RuleArguments),
    /// Remove the ACLs that `add` creates with the same arguments. Fails if none of them exists.
    Remove(RuleArguments),
    /// List the ACLs, one per line. A filter rule is a topic ACL named mqtt:FILTER.
    List {
        /// List only the ACLs that name exactly this principal.
        #[arg(long, value_parser = api::principal)]
        principal: Option<String>,
    },
    /// Ask whether a principal may do something, and print the deciding rule.
    ///
    /// With --mqtt it asks about access over MQTT, otherwise over Kafka. Exit codes: 0 allowed or
    /// partly allowed, 1 the query failed, 2 usage error, 3 denied.
    Check(CheckArguments),
    /// List the recent denials, failed logins and narrowed subscriptions of all nodes.
    Denials,
    /// Add the rules of a Mosquitto ACL file.
    ///
    /// Nothing changes if a line is bad, or would grant other rights here than in Mosquitto. `topic`
    /// lines become filter rules of their `user` (before any: User:ANONYMOUS), `pattern` lines of
    /// User:*, and `deny` is Deny All. User:* also gets Read on the group prefix mqtt:, for shared
    /// subscriptions. No ACL is removed.
    Import {
        /// The ACL file.
        #[arg(long, value_name = "FILE", value_parser = path())]
        mosquitto: PathBuf,
    },
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("permission").required(true))]
pub(crate) struct RuleArguments {
    /// Whom the rule is about: User:NAME, User:* or Role:NAME.
    #[arg(long, value_parser = api::principal)]
    principal: String,
    /// The operations to allow: read, write, create, delete, alter, describe, describe-configs,
    /// alter-configs, idempotent-write, cluster-action or all. With --mqtt: read, write or all.
    #[arg(long, group = "permission", value_name = "OP,...")]
    #[arg(value_delimiter = ',', value_parser = api::operation)]
    allow: Vec<Operation>,
    /// The operations to deny.
    #[arg(long, group = "permission", value_name = "OP,...")]
    #[arg(value_delimiter = ',', value_parser = api::operation)]
    deny: Vec<Operation>,
    #[command(flatten)]
    resource: ResourceArguments,
    /// Match every name that begins with the resource's name.
    #[arg(long, conflicts_with_all = ["mqtt", "cluster", "metrics"])]
    prefixed: bool,
    /// Apply the rule only to clients with this IP address.
    #[arg(long, value_name = "IP", default_value = "*", value_parser = host)]
    host: String,
}

#[derive(Debug, Args)]
pub(crate) struct CheckArguments {
    /// Who asks: User:NAME.
    #[arg(long, value_parser = api::principal)]
    principal: String,
    /// The operation, such as read or write.
    #[arg(long, value_parser = api::operation)]
    op: Operation,
    #[command(flatten)]
    resource: ResourceArguments,
    /// The client's IP address. Without it, an Allow for any host counts, and a Deny only for all.
    #[arg(long, value_name = "IP")]
    host: Option<IpAddr>,
    /// The client id that stands for %c. Without it, an Allow reads %c as any level.
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct ResourceArguments {
    /// A Kafka topic; in a rule, * is every topic.
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// A consumer group; the shared subscription $share/G/... is the group mqtt:G.
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// A transactional id.
    #[arg(long, value_name = "NAME")]
    transactional_id: Option<String>,
    /// The cluster, which includes admin HTTP.
    #[arg(long)]
    cluster: bool,
    /// Only /metrics of admin HTTP; its one operation is describe.
    #[arg(long)]
    metrics: bool,
    /// An MQTT topic filter; in a rule, a level may be %u (the user) or %c (the client id).
    #[arg(long, value_name = "FILTER")]
    mqtt: Option<String>,
}

/// Validates a host and keeps the spelling, because Kafka's tools store other spellings of an IPv6
/// address.
pub(super) fn host(text: &str) -> Result<String, &'static str> {
    if text == "*" || text.parse::<IpAddr>().is_ok() {
        Ok(text.to_owned())
    } else {
        Err("expected an IP address or *")
    }
}

fn add(options: &ConnectionOptions, acls: &[Acl]) -> Result<ExitCode, CommandError> {
    let client = Client::new(options)?;
    let found = warnings::fetch(&client, &PlannedChange::AddAcls(body(acls)))?;
    let added: RulesAdded = client.post("/api/v1/acls/add", &body(acls))?;

    // The closed topics are part of the result.
    let closed = closed_topics(&added.closed_topics);
    for warning in found.iter().flatten() {
        if !closed.contains(warning) {
            output::warn(warning);
        }
    }
    show_added(options, &added)
}

fn show_added(options: &ConnectionOptions, added: &RulesAdded) -> Result<ExitCode, CommandError> {
    output::show(options, added, |added| {
        let mut summary = format!("added {}", output::counted(added.added, "ACL"));
        if added.existing > 0 {
            summary += &format!(" ({} already existed)", added.existing);
        }
        std::iter::once(summary)
            .chain(closed_topics(&added.closed_topics))
            .collect()
    })
}

fn remove(options: &ConnectionOptions, acls: &[Acl]) -> Result<ExitCode, CommandError> {
    let removed: RulesRemoved = Client::new(options)?.post("/api/v1/acls/remove", &body(acls))?;
    for operation in acls.iter().map(|acl| acl.operation.name()) {
        if !removed
            .removed
            .iter()
            .any(|rule| rule.operation == operation)
        {
            output::warn(&format!("there was no such ACL for {operation}"));
        }
    }
    output::show(options, &removed, |removed| {
        removed
            .removed
            .iter()
            .map(|rule| format!("removed {}", line(rule)))
            .collect()
    })
}

fn list(options: &ConnectionOptions, principal: Option<String>) -> Result<ExitCode, CommandError> {
    let rules: Vec<Rule> =
        Client::new(options)?.query("/api/v1/acls", &RulesQuery { principal })?;
    output::note_if_empty(options, &rules, "no ACLs");
    output::show(options, &rules, |rules| rules.iter().map(line).collect())
}

fn check(options: &ConnectionOptions, query: &CheckQuery) -> Result<ExitCode, CommandError> {
    let checked: Checked = Client::new(options)?.query("/api/v1/acls/check", query)?;
    let (verdict, code) = if !checked.allowed {
        ("denied", ExitCode::from(DENIED))
    } else if checked.partly {
        ("partly allowed", ExitCode::SUCCESS)
    } else {
        ("allowed", ExitCode::SUCCESS)
    };
    output::show(options, &checked, |checked| {
        vec![format!("{verdict}: {}", escape::line(&checked.reason))]
    })?;
    Ok(code)
}

fn import(options: &ConnectionOptions, path: &Path) -> Result<ExitCode, CommandError> {
    let file = mainstem_mosquitto::parse_acls(&input::import_file(path)?)
        .map_err(|lines| CommandError::import(path, lines))?;
    for warning in &file.warnings {
        output::warn(&format!("{}: {warning}", path.display()));
    }
    if file.acls.is_empty() {
        output::warn(&format!("{}: the file has no rules", path.display()));
    }

    let added: RulesAdded = Client::new(options)?.post("/api/v1/acls/add", &body(&file.acls))?;
    for warning in withheld_metrics(&added.withheld_metrics) {
        output::warn(&warning);
    }
    show_added(options, &added)
}

fn body(acls: &[Acl]) -> Rules {
    let acls = acls.iter().map(Rule::from).collect();
    Rules { acls }
}

pub(super) fn line(rule: &Rule) -> String {
    let pairs = [
        ("principal", &rule.principal),
        ("permission", &rule.permission),
        ("operation", &rule.operation),
        ("resource", &rule.resource),
        ("name", &rule.name),
        ("pattern", &rule.pattern),
        ("host", &rule.host),
    ];
    pairs
        .map(|(name, value)| format!("{name}={}", escape::value(value)))
        .join(" ")
}

// === impl AclAction ===

impl Action for AclAction {
    fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        match self {
            Self::Add(rule) => add(options, &rule.acls()),
            Self::Remove(rule) => remove(options, &rule.acls()),
            Self::List { principal } => list(options, principal.clone()),
            Self::Check(arguments) => check(options, &arguments.query()),
            Self::Denials => denials::list(&Client::new(options)?, options),
            Self::Import { mosquitto } => import(options, mosquitto),
        }
    }
}

// === impl RuleArguments ===

impl RuleArguments {
    fn acls(&self) -> Vec<Acl> {
        let (permission, operations) = if self.deny.is_empty() {
            (Permission::Allow, &self.allow)
        } else {
            (Permission::Deny, &self.deny)
        };
        let pattern = if self.prefixed {
            PatternType::Prefixed
        } else {
            PatternType::Literal
        };
        let (resource, name) = self.resource.in_acl();
        let acls = operations.iter().map(|operation| Acl {
            principal: self.principal.clone(),
            resource,
            name: name.clone(),
            pattern,
            host: self.host.clone(),
            operation: *operation,
            permission,
        });
        acls.collect()
    }
}

// === impl CheckArguments ===

impl CheckArguments {
    fn query(&self) -> CheckQuery {
        let (resource, name) = match (&self.resource.mqtt, self.resource.in_acl()) {
            (Some(filter), _) => (MQTT_RESOURCE, filter.clone()),
            (None, (resource, name)) => (resource.name(), name),
        };
        CheckQuery {
            principal: self.principal.clone(),
            operation: self.op.name().to_owned(),
            resource: resource.to_owned(),
            name: Some(name),
            host: self.host,
            client_id: self.client_id.clone(),
        }
    }
}

// === impl ResourceArguments ===

impl ResourceArguments {
    /// Returns the resource's type and name in the form that an ACL uses.
    fn in_acl(&self) -> (ResourceType, String) {
        let filter_rule = self
            .mqtt
            .as_ref()
            .map(|filter| format!("{FILTER_PREFIX}{filter}"));
        let named = [
            (ResourceType::Topic, &self.topic),
            (ResourceType::Topic, &filter_rule),
            (ResourceType::Group, &self.group),
            (ResourceType::TransactionalId, &self.transactional_id),
        ];
        let given = named
            .into_iter()
            .find_map(|(resource, name)| Some((resource, name.clone()?)));
        // clap has checked that exactly one is given.
        debug_assert_eq!(given.is_none(), self.cluster || self.metrics);
        let name = if self.metrics {
            METRICS_NAME
        } else {
            CLUSTER_NAME
        };
        given.unwrap_or_else(|| (ResourceType::Cluster, name.to_owned()))
    }
}
