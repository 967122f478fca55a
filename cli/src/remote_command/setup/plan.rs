//! Compares a file with a cluster, and lists the requests that make the cluster match. No I/O.
//!
//! An apply may stop after any request. So no state between two requests may allow an operation that
//! both the old and the new set-up deny. [`Phase`] orders the requests for that, and a plan that no
//! order makes safe is rejected. Each request moves one object to its final state, so the plan of a
//! repeated apply is the rest of the first plan.

use std::{collections::BTreeMap, fmt::Display, path::PathBuf};

use clap::ValueEnum;
use mainstem_admin_api::warnings::filters;
use mainstem_admin_types::{operator::SchemaDeclared, security::Entity};
use mainstem_broker::security::EntityName;
use mainstem_links::{LinkSpec, check_loops};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::{
    cluster::Cluster,
    file::{Limits, Listed, SetupFile},
};
use crate::remote_command::{CommandError, spelling};

/// The options of a link whose items have no order.
const UNORDERED: [&str; 5] = ["out", "in", "live", "drop_properties", "sasl_extension"];

/// The kinds of object that can be pruned.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
pub(super) enum Kind {
    Acls,
    Routes,
    Users,
    Quotas,
    Links,
    Schemas,
    Configs,
    #[value(skip)]
    Topics,
}

/// The phases of an apply, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    AddDenies,
    StopLinks,
    PruneUsers,
    /// Topics get their own values before a default changes, and lose them only afterwards.
    SetTopicConfigs,
    ClusterConfigs,
    Topics,
    Schemas,
    Quotas,
    Routes,
    Users,
    AddAllows,
    PruneAllows,
    PruneDenies,
    StartLinks,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Action {
    Add,
    Change,
    Remove,
}

/// One line of a printed plan.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub(super) struct Change {
    pub(super) action: Action,
    pub(super) details: Vec<String>,
    pub(super) kind: Kind,
    pub(super) name: String,
}

pub(super) struct Request {
    pub(super) phase: Phase,
    pub(super) path: &'static str,
    /// The JSON, which takes a tenth of the memory of its `Value`.
    body: Box<str>,
    /// The object that a failure is about, with its line if the file lists the object.
    pub(super) subject: String,
    /// Whether the node can check the request in a dry run.
    pub(super) has_dry_run: bool,
    pub(super) password_file: Option<PathBuf>,
}

#[derive(Default)]
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    /// The requests, in the order in which they are sent.
    pub(super) requests: Vec<Request>,
    /// The number of objects that stay although the file does not list them.
    pub(super) unlisted: BTreeMap<Kind, usize>,
    /// The records that the plan can delete.
    pub(super) losses: Vec<String>,
    /// Whether a change removes a part of an object, such as a version of a schema.
    pub(super) removes_parts: bool,
    pub(super) warnings: Vec<String>,
}

pub(super) struct Planner<'a> {
    pub(super) file: &'a SetupFile,
    pub(super) cluster: &'a Cluster,
    pub(super) prune: &'a [Kind],
    pub(super) plan: Plan,
    /// The subject of the last change.
    subject: String,
}

/// Describes the keys whose values differ.
pub(super) fn differences<V: PartialEq>(
    old: &BTreeMap<String, V>,
    new: &BTreeMap<String, V>,
    show: impl Fn(&str, &V) -> String,
) -> Vec<String> {
    let set = new.iter().filter_map(|(key, value)| match old.get(key) {
        None => Some(format!("{key}={}", show(key, value))),
        Some(was) if was == value => None,
        Some(was) => Some(format!(
            "{key}={} (was {})",
            show(key, value),
            show(key, was)
        )),
    });
    let reset = old
        .iter()
        .filter(|(key, _)| !new.contains_key(*key))
        .map(|(key, was)| format!("reset {key} (was {})", show(key, was)));
    set.chain(reset).collect()
}

/// Returns the options of a link that can change.
fn link_options(spec: &LinkSpec) -> Result<BTreeMap<String, Value>, CommandError> {
    let mut options: BTreeMap<String, Value> = serde_json::from_value(serde_json::to_value(spec)?)?;
    options.remove("from");
    for key in UNORDERED {
        if let Some(Value::Array(items)) = options.get_mut(key) {
            items.sort_by_key(Value::to_string);
        }
    }
    Ok(options)
}

impl Kind {
    pub(super) fn noun(self) -> &'static str {
        match self {
            Self::Acls => "ACL",
            Self::Routes => "route",
            Self::Users => "user",
            Self::Quotas => "quota",
            Self::Links => "link",
            Self::Schemas => "schema",
            Self::Configs => "config",
            Self::Topics => "topic",
        }
    }
}

impl Request {
    pub(super) fn body(&self) -> Result<Value, CommandError> {
        Ok(serde_json::from_str(&self.body)?)
    }

    pub(super) fn set_password(&mut self, password: String) -> Result<(), CommandError> {
        let mut body = self.body()?;
        body["password"] = password.into();
        self.body = body.to_string().into();
        Ok(())
    }
}

impl Plan {
    /// Makes the plan. `schemas` has the node's dry run for each schema of the file.
    pub(super) fn new(
        file: &SetupFile,
        cluster: &Cluster,
        prune: &[Kind],
        schemas: &BTreeMap<&String, SchemaDeclared>,
    ) -> Result<Self, CommandError> {
        let mut planner = Planner {
            file,
            cluster,
            prune,
            plan: Self::default(),
            subject: String::new(),
        };

        let nodes = planner.cluster_configs();
        let mut moved = planner.topics(&nodes)?;
        planner.schemas(schemas)?;
        planner.routes(&nodes[0], &mut moved)?;
        if cluster.has_security() {
            planner.access(&moved)?;
        } else if !file.users.is_empty() || !file.acls.is_empty() {
            let text =
                "security is off on this node, so the users and ACLs of the file are skipped";
            planner.plan.warnings.push(text.to_owned());
        }
        planner.quotas()?;
        planner.links()?;

        let mut plan = planner.plan;
        plan.requests.sort_by_key(|request| request.phase);
        Ok(plan)
    }
}

impl Planner<'_> {
    /// Adds a line to the plan. The requests that follow belong to this change.
    pub(super) fn change(
        &mut self,
        action: Action,
        kind: Kind,
        name: impl Display,
        line: Option<usize>,
        details: Vec<String>,
    ) {
        let name = name.to_string();
        let subject = format!("{} {name}", kind.noun());
        self.subject = line.map_or_else(|| subject.clone(), |line| self.file.at(line, &subject));
        self.plan.changes.push(Change {
            action,
            kind,
            name,
            details,
        });
    }

    /// Adds a request, whose `body` prints as JSON.
    pub(super) fn request(
        &mut self,
        phase: Phase,
        path: &'static str,
        body: impl Display,
    ) -> &mut Request {
        let index = self.plan.requests.len();
        self.plan.requests.push(Request {
            phase,
            path,
            body: body.to_string().into(),
            subject: self.subject.clone(),
            has_dry_run: false,
            password_file: None,
        });
        &mut self.plan.requests[index]
    }

    /// Notes an object that the file does not list, and returns whether the plan removes it.
    pub(super) fn prunes(&mut self, kind: Kind, name: impl Display) -> bool {
        let is_pruned = self.prune.contains(&kind);
        if is_pruned {
            self.change(Action::Remove, kind, name, None, Vec::new());
        } else {
            *self.plan.unlisted.entry(kind).or_default() += 1;
        }
        is_pruned
    }

    pub(super) fn reject(&self, line: usize, text: impl Display) -> CommandError {
        CommandError::rejected(self.file.at(line, text))
    }

    /// Reports a fault of the file that counts only for an object which is to be created. Other
    /// tools may have stored such an object, and its export must stay usable.
    pub(super) fn invalid(&self, line: usize, text: impl Display) -> CommandError {
        CommandError::Usage(self.file.at(line, text))
    }

    fn schemas(&mut self, tried: &BTreeMap<&String, SchemaDeclared>) -> Result<(), CommandError> {
        let Self { file, cluster, .. } = *self;
        for (topic, outcome) in tried
            .iter()
            .filter(|(_, outcome)| !outcome.changes.is_empty())
        {
            let Listed { line, item } = &file.schemas[*topic];
            if !file.topics.contains_key(*topic) && !cluster.stored.topics.contains_key(*topic) {
                let text = format!("the topic {topic} does not exist: list it under [topics]");
                return Err(self.reject(*line, text));
            }

            let is_stored = cluster.schemas.contains(*topic);
            let action = if is_stored {
                Action::Change
            } else {
                Action::Add
            };
            self.change(
                action,
                Kind::Schemas,
                topic,
                Some(*line),
                outcome.changes.clone(),
            );
            self.request(Phase::Schemas, "/api/v1/setup/schema", json!(item));
            self.plan.removes_parts |= outcome.drops_versions;
        }

        for topic in &cluster.schemas {
            if !file.schemas.contains_key(topic) && self.prunes(Kind::Schemas, topic) {
                self.request(
                    Phase::Schemas,
                    "/api/v1/schemas/remove",
                    json!({ "topic": topic }),
                );
            }
        }
        Ok(())
    }

    fn quotas(&mut self) -> Result<(), CommandError> {
        let Self { file, cluster, .. } = *self;
        let none = Limits::new();
        let by_name = |limits: &Limits| {
            BTreeMap::from_iter(
                limits
                    .iter()
                    .map(|(key, limit)| (key.name().to_owned(), *limit)),
            )
        };

        for (entity, Listed { line, item }) in &file.quotas {
            let old = cluster.quotas.get(entity).unwrap_or(&none);
            if old == item {
                continue;
            }
            if old.is_empty()
                && let Some(EntityName::Named(user)) = &entity.user
            {
                spelling::check_quota_user(user).map_err(|error| self.invalid(*line, error))?;
            }

            let action = if old.is_empty() {
                Action::Add
            } else {
                Action::Change
            };
            let details = differences(&by_name(old), &by_name(item), |_, limit| limit.to_string());
            self.change(action, Kind::Quotas, entity, Some(*line), details);

            let entity = Entity::from(entity);
            self.request(
                Phase::Quotas,
                "/api/v1/quotas/set",
                json!({ "entity": entity, "quotas": item }),
            );
            let keys = Vec::from_iter(old.keys().filter(|key| !item.contains_key(*key)));
            if !keys.is_empty() {
                self.request(
                    Phase::Quotas,
                    "/api/v1/quotas/remove",
                    json!({ "entity": entity, "keys": keys }),
                );
            }
        }

        for (entity, limits) in &cluster.quotas {
            if !file.quotas.contains_key(entity) && self.prunes(Kind::Quotas, entity) {
                let keys = Vec::from_iter(limits.keys());
                let body = json!({ "entity": Entity::from(entity), "keys": keys });
                self.request(Phase::Quotas, "/api/v1/quotas/remove", body);
            }
        }

        Ok(())
    }

    fn links(&mut self) -> Result<(), CommandError> {
        let file = self.file;
        let stored = &self.cluster.stored.links;
        let listed = file.links.iter();
        let mut after =
            Vec::from_iter(listed.map(|(name, link)| (name.as_str(), &link.item.options)));
        for (name, link) in stored
            .iter()
            .filter(|(name, _)| !file.links.contains_key(*name))
        {
            if self.prunes(Kind::Links, name) {
                // Unlike a removal, a pause returns only when the link has stopped.
                for path in ["/api/v1/links/pause", "/api/v1/links/remove"] {
                    self.request(Phase::StopLinks, path, json!({ "name": name }));
                }
            } else {
                after.push((name.as_str(), &link.options));
            }
        }

        for name in file.links.keys() {
            self.link(name, &after)?;
        }
        Ok(())
    }

    /// Plans a link of the file. `after` has all links that the cluster will have.
    fn link(&mut self, name: &str, after: &[(&str, &LinkSpec)]) -> Result<(), CommandError> {
        let Self { file, cluster, .. } = *self;
        let Listed { line, item } = &file.links[name];
        let stored = cluster.stored.links.get(name);
        let spec = &item.options;
        let old = stored
            .map(|link| link_options(&link.options))
            .transpose()?
            .unwrap_or_default();
        let new = link_options(spec)?;
        let was_paused = stored.is_some_and(|link| link.paused);
        if old == new && was_paused == item.paused {
            return Ok(());
        }

        let is_kafka = |spec: &LinkSpec| spec.url.starts_with("kafka");
        if stored.is_some_and(|link| is_kafka(&link.options) != is_kafka(spec)) {
            let text =
                "a link cannot change between MQTT and Kafka: give the new link another name";
            return Err(self.reject(*line, text));
        }
        if cluster.has_security() && spec.local_user.is_none() {
            return Err(self.reject(*line, "with security, a link needs `as`, its local user"));
        }
        check_loops(name, spec, after.iter().copied()).map_err(|text| self.reject(*line, text))?;
        for text in filters::of_link(spec) {
            self.plan.warnings.push(file.at(*line, text));
        }

        let mut details = differences(&old, &new, |_, value| value.to_string());
        details.extend((was_paused != item.paused).then(|| format!("paused={}", item.paused)));
        let action = if stored.is_some() {
            Action::Change
        } else {
            Action::Add
        };
        self.change(action, Kind::Links, name, Some(*line), details);

        // Only the trial of the connection finds the ends of the remote topics, where a link starts.
        let needs_ends = is_kafka(spec) && !spec.inbound.is_empty();
        let check = needs_ends && !item.paused && item.check != Some(false);
        if stored.is_none() {
            let body =
                json!({ "name": name, "options": spec, "paused": item.paused, "check": check });
            self.request(Phase::StartLinks, "/api/v1/links/add", body);
            return Ok(());
        }

        if !was_paused {
            self.request(
                Phase::StopLinks,
                "/api/v1/links/pause",
                json!({ "name": name }),
            );
        }
        if old != new {
            let mut options = Map::from_iter(old.into_keys().map(|key| (key, Value::Null)));
            options.extend(new);
            let body = json!({ "name": name, "options": options, "check": check });
            self.request(Phase::StartLinks, "/api/v1/links/alter", body);
        }
        if !item.paused {
            self.request(
                Phase::StartLinks,
                "/api/v1/links/resume",
                json!({ "name": name }),
            );
        }
        Ok(())
    }
}
