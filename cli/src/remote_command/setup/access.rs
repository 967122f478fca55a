//! Plans the users and the ACLs, and rejects the plans that could let someone in on their way.
//!
//! While users, routes and topics change, the cluster has the old Allows, and the Denies of both
//! set-ups. That is safe if all old Allows stay, and if no user meets a new route or a newly opened
//! topic with roles that only the old set-up gives it.

use std::collections::BTreeSet;

use mainstem_admin_api::slips;
use mainstem_admin_types::security::{Rule, Rules};
use mainstem_broker::security::{
    Acl, Authorizer, FILTER_PREFIX, PatternType, Permission, ResourceType,
};
use mainstem_config::OVERFLOW_TOPIC;
use serde_json::json;

use super::{
    file::Listed,
    plan::{Action, Kind, Phase, Planner},
};
use crate::remote_command::{CommandError, output, spelling};

/// The Kafka topics that gain or lose MQTT topics in an apply.
#[derive(Default)]
pub(super) struct Moved {
    /// The names, where `*` stands for all topics.
    pub(super) topics: BTreeSet<String>,
}

/// The roles that some user gains, and those that some user loses.
#[derive(Default)]
struct RoleChanges<'a> {
    gained: BTreeSet<&'a str>,
    lost: BTreeSet<&'a str>,
    /// The roles that some stored user gains.
    joined: BTreeSet<&'a str>,
    /// The roles that some user gains while it loses another.
    entered: BTreeSet<&'a str>,
}

fn is_filter_rule(acl: &Acl) -> bool {
    acl.resource == ResourceType::Topic && acl.name.starts_with(FILTER_PREFIX)
}

/// Whether `acl` is a rule on one of the Kafka topics `names`, where `*` stands for all topics.
pub(super) fn names_one_of(acl: &Acl, names: &BTreeSet<String>) -> bool {
    let matches = |name: &String| match acl.pattern {
        _ if name == "*" => true,
        PatternType::Literal => acl.name == "*" || acl.name == *name,
        PatternType::Prefixed => name.starts_with(&acl.name),
    };
    acl.resource == ResourceType::Topic && !is_filter_rule(acl) && names.iter().any(matches)
}

impl Moved {
    /// Notes that MQTT's access to a topic changes. A closed topic's messages go to the overflow topic.
    pub(super) fn add_access_of(&mut self, name: &str) {
        self.topics
            .extend([name.to_owned(), OVERFLOW_TOPIC.to_owned()]);
    }

    /// Whether the effect of `acl` can change. A filter rule's can, because its messages may leave a
    /// topic that is denied or closed.
    fn affects(&self, acl: &Acl) -> bool {
        (is_filter_rule(acl) && !self.topics.is_empty()) || names_one_of(acl, &self.topics)
    }
}

impl<'a> Planner<'a> {
    pub(super) fn access(&mut self, moved: &Moved) -> Result<(), CommandError> {
        let Self { file, cluster, .. } = *self;
        let before = self.plan.changes.len();
        let roles = self.users()?;
        self.prune_users()?;
        let changes_users = self.plan.changes.len() > before;
        if self.acls()? && (changes_users || !moved.topics.is_empty()) {
            return Err(CommandError::rejected(
                "the plan prunes Allows, and also changes users, routes or a topic's access from MQTT, so \
                 it would either interrupt clients or let others in. Split it: first apply without \
                 pruning acls, if the old Allows may hold for the new users, roles and routes until the \
                 second apply. Otherwise, first apply the old file without those Allows",
            ));
        }
        let is_allow = |acl: &Acl| acl.permission == Permission::Allow;
        self.check_interruptions(&roles)?;
        self.warn_of_users();

        // Nobody can get in through a moved topic that no Allow reaches yet.
        if !cluster
            .acls
            .iter()
            .any(|acl| is_allow(acl) && moved.affects(acl))
        {
            return Ok(());
        }
        let new_denies = file.acls.keys().filter(|acl| !is_allow(acl));
        let conflict = cluster.acls.iter().chain(new_denies).find(|acl| {
            let changed = if is_allow(acl) {
                &roles.lost
            } else {
                &roles.gained
            };
            let role = acl.principal.strip_prefix("Role:");
            role.is_some_and(|role| changed.contains(role)) && moved.affects(acl)
        });
        conflict.map_or(Ok(()), |acl| {
            Err(CommandError::rejected(format!(
                "the plan changes routes or a topic's access from MQTT, and also the members of {}, whose \
                 ACL `{acl}` is affected. Split it into two applies, and begin with the change that \
                 takes access away",
                acl.principal
            )))
        })
    }

    /// Rejects a plan in which a user's roles change before or after the ACLs that they depend on.
    /// The user would be denied in between, and its session would skip messages for good.
    fn check_interruptions(&self, roles: &RoleChanges<'_>) -> Result<(), CommandError> {
        let Self { file, cluster, .. } = *self;
        let prunes_acls = self.prune.contains(&Kind::Acls);
        let interrupts = |acl: &&Acl| {
            let is_added = !cluster.acls.contains(*acl);
            let changed = match acl.permission {
                Permission::Allow if is_added => &roles.entered,
                Permission::Deny if is_added => &roles.lost,
                Permission::Deny if prunes_acls && !file.acls.contains_key(*acl) => &roles.joined,
                _ => return false,
            };
            let role = acl.principal.strip_prefix("Role:");
            role.is_some_and(|role| changed.contains(role))
        };

        let found = file.acls.keys().chain(&cluster.acls).find(interrupts);
        found.map_or(Ok(()), |acl| {
            Err(CommandError::rejected(format!(
                "the plan changes the members of {}, and also its ACL `{acl}`, so a member's session \
                 could skip messages in between. Split it into two applies, and begin with the change \
                 that gives access",
                acl.principal
            )))
        })
    }

    fn users(&mut self) -> Result<RoleChanges<'a>, CommandError> {
        let Self { file, cluster, .. } = *self;
        let mut changes = RoleChanges::default();
        let mut without_password = 0;
        for (name, Listed { line, item }) in &file.users {
            let stored = cluster.users.get(name);
            if stored.is_some_and(|user| user.credentials.is_empty())
                && item.password_file.is_some()
            {
                let text = format!(
                    "the user {name} has no password, and password_file is read only for a new user: run \
                     `mainstem user passwd`"
                );
                self.plan.warnings.push(file.at(*line, text));
            }

            if stored.is_some_and(|user| user.roles == item.roles) {
                continue;
            }
            if cluster.stored.bootstrap_user.as_ref() == Some(name) {
                let text =
                    format!("{name} is the bootstrap user, which only the configuration changes");
                return Err(self.reject(*line, text));
            }

            let old = stored.map_or(&[][..], |user| &user.roles[..]);
            for role in item.roles.iter().filter(|role| !old.contains(*role)) {
                spelling::check_role(role).map_err(|error| self.invalid(*line, error))?;
                changes.gained.insert(role);
                changes.joined.extend(stored.map(|_| role.as_str()));
                if old.iter().any(|role| !item.roles.contains(role)) {
                    changes.entered.insert(role);
                }
            }
            let lost = old.iter().filter(|role| !item.roles.contains(*role));
            changes.lost.extend(lost.map(String::as_str));

            let roles = format!("roles={}", output::list(&item.roles));
            if stored.is_some() {
                let details = vec![format!("{roles} (was {})", output::list(old))];
                self.change(Action::Change, Kind::Users, name, Some(*line), details);
                let mut body = json!({ "name": name, "roles": item.roles, "keep_password": true });
                if !slips::in_roles(&item.roles).is_empty() {
                    body["verbatim"] = true.into();
                }
                self.request(Phase::Users, "/api/v1/users/passwd", body);
                continue;
            }

            spelling::check_user(name).map_err(|error| self.invalid(*line, error))?;
            let no_password = item.password_file.is_none();
            if no_password {
                without_password += 1;
            }
            self.change(Action::Add, Kind::Users, name, Some(*line), vec![roles]);
            // One request stores the user with its roles and its password.
            let mut body = json!({ "name": name, "roles": item.roles, "no_password": no_password });
            if !slips::in_user(name, &item.roles).is_empty() {
                body["verbatim"] = true.into();
            }
            let request = self.request(Phase::Users, "/api/v1/users/add", body);
            request.password_file.clone_from(&item.password_file);
        }

        if without_password > 0 {
            self.plan.warnings.push(format!(
                "{} will have no password, and so can log in only by certificate or token until \
                 `mainstem user passwd` gives one",
                output::counted(without_password, "new user")
            ));
        }
        Ok(changes)
    }

    fn prune_users(&mut self) -> Result<(), CommandError> {
        let Self { file, cluster, .. } = *self;

        let mut has_pruned = false;
        for name in cluster.users.keys() {
            if file.users.contains_key(name) || !self.prunes(Kind::Users, name) {
                continue;
            }
            if *name == cluster.stored.caller {
                let text =
                    format!("pruning would remove {name}, who runs this command: list that user");
                return Err(CommandError::rejected(text));
            }

            self.request(
                Phase::PruneUsers,
                "/api/v1/users/remove",
                json!({ "name": name }),
            );
            has_pruned = true;
        }

        if has_pruned {
            let text = "a removed user loses its sessions and its retained messages are withheld, but its \
                        certificate or token still logs in; `mainstem user retire` keeps a device out";
            self.plan.warnings.push(text.to_owned());
        }
        Ok(())
    }

    /// Returns the Denies of removed users that hold without an ACL of their own, also after the apply.
    fn denies_that_stay_kept(&self) -> BTreeSet<Acl> {
        let Self { file, cluster, .. } = *self;
        let mut kept = BTreeSet::new();
        for (of_user, of_role) in cluster.kept_denies() {
            let name = of_user.principal.strip_prefix("User:");
            let is_added_again = name.is_some_and(|name| file.users.contains_key(name));
            if !is_added_again && file.acls.contains_key(of_role) {
                kept.insert(of_user);
            }
        }
        kept
    }

    /// Plans the ACLs, and returns whether an Allow is pruned.
    fn acls(&mut self) -> Result<bool, CommandError> {
        let Self { file, cluster, .. } = *self;
        let kept = self.denies_that_stay_kept();
        let mut added = Vec::new();
        for (acl, line) in file
            .acls
            .iter()
            .filter(|(acl, _)| !cluster.acls.contains(*acl) && !kept.contains(*acl))
        {
            Authorizer::validate_strictly(acl)
                .map_err(|error| self.invalid(*line, error.message))?;
            self.change(Action::Add, Kind::Acls, acl, Some(*line), Vec::new());
            added.push(acl);
        }
        self.warn_of_acls(&added);

        let unlisted = cluster
            .acls
            .iter()
            .filter(|acl| !file.acls.contains_key(*acl));
        let pruned = Vec::from_iter(unlisted.filter(|acl| self.prunes(Kind::Acls, acl)));
        for (phase, path, acls, permission) in [
            (
                Phase::AddDenies,
                "/api/v1/acls/add",
                &added,
                Permission::Deny,
            ),
            (
                Phase::AddAllows,
                "/api/v1/acls/add",
                &added,
                Permission::Allow,
            ),
            (
                Phase::PruneAllows,
                "/api/v1/acls/remove",
                &pruned,
                Permission::Allow,
            ),
            (
                Phase::PruneDenies,
                "/api/v1/acls/remove",
                &pruned,
                Permission::Deny,
            ),
        ] {
            let acls = acls.iter().filter(|acl| acl.permission == permission);
            let rules = Vec::from_iter(acls.clone().map(|acl| Rule::from(*acl)));
            if rules.is_empty() {
                continue;
            }

            let mut body = serde_json::to_value(Rules { acls: rules })?;
            if path == "/api/v1/acls/add"
                && acls.flat_map(|acl| slips::in_acl(acl)).next().is_some()
            {
                body["verbatim"] = true.into();
            }
            self.request(phase, path, body).subject = "the ACLs".to_owned();
        }
        Ok(pruned.iter().any(|acl| acl.permission == Permission::Allow))
    }
}
