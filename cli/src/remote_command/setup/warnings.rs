//! The warnings of `acl add` and `user add`, for the ACLs, users and routes that a plan adds.
//!
//! A command judges its one change by the cluster as it is. A file lists users together with their
//! ACLs and routes, so these warnings judge by the set-up after the apply.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_api::{
    user_import::{naming, unmatched_names_and_roles},
    warnings::acls::{
        closed_topics, denied_role, doubts, filter_of, unused_role, user_of, withheld_metrics,
    },
};
use mainstem_admin_types::security::RulesAdded;
use mainstem_broker::{
    filter_overlaps,
    security::{Acl, Permission, fills_placeholder},
};

use super::{
    plan::{Kind, Planner},
    routes::Route,
};
use crate::remote_command::output;

/// Returns the warnings in the node's answer to new Denies.
pub(super) fn of_denies(added: &RulesAdded) -> Vec<String> {
    let mut warnings = closed_topics(&added.closed_topics);
    warnings.extend(withheld_metrics(&added.withheld_metrics));
    warnings
}

/// Returns the filter of a Deny, with `+` for each level that a placeholder lets vary.
fn denied_filter(deny: &Acl) -> Option<String> {
    let user = user_of(&deny.principal).filter(|name| fills_placeholder(name));

    let levels = filter_of(deny)?.split('/').map(|level| match user {
        _ if level.contains("%c") => "+".to_owned(),
        Some(name) => level.replace("%u", name),
        None if level.contains("%u") => "+".to_owned(),
        None => level.to_owned(),
    });
    Some(Vec::from_iter(levels).join("/"))
}

/// Returns the topics of the `routes` that `acl` closes to Kafka clients.
fn closed_by<'a>(acl: &Acl, routes: impl IntoIterator<Item = &'a Route>) -> BTreeSet<&'a str> {
    if acl.permission != Permission::Deny {
        return BTreeSet::new();
    }
    let Some(denied) = denied_filter(acl) else {
        return BTreeSet::new();
    };

    routes
        .into_iter()
        .filter(|route| filter_overlaps(route.filter(), &denied))
        .map(|route| route.topic.as_str())
        .collect()
}

fn without_case_and_spaces(principal: &str) -> String {
    principal.to_lowercase().replace(' ', "")
}

impl<'a> Planner<'a> {
    /// Warns of the new users that cannot log in or match `%u`, and of their roles that have no ACL.
    pub(super) fn warn_of_users(&mut self) {
        let Self { file, cluster, .. } = *self;
        let new_users = || {
            file.users
                .keys()
                .filter(|name| !cluster.users.contains_key(*name))
        };

        let mut acls = Vec::from_iter(file.acls.keys());
        if !self.prune.contains(&Kind::Acls) {
            acls.extend(&cluster.acls);
        }
        let named_roles: BTreeSet<&str> = acls
            .iter()
            .filter_map(|acl| acl.principal.strip_prefix("Role:"))
            .collect();
        let mut unnamed_roles = BTreeSet::new();
        for role in new_users().flat_map(|name| &file.users[name].item.roles) {
            if !named_roles.contains(role.as_str()) {
                unnamed_roles.insert(role);
            }
        }

        let unmatched = unmatched_names_and_roles(new_users(), unnamed_roles);
        self.plan.warnings.extend(unmatched);

        let banned = cluster.banned_users();
        self.plan.warnings.extend(naming(
            "these names are retired or banned, so they cannot log in until `mainstem ban remove \
             user` lifts the ban",
            new_users().filter(|name| banned.contains(name.as_str())),
        ));
    }

    /// Warns of the `added` ACLs that may match nothing or nobody, or that close a route's topic.
    pub(super) fn warn_of_acls(&mut self, added: &[&'a Acl]) {
        // An entry of the file has an ACL for each operation, and gets each warning once.
        let mut by_line = BTreeSet::new();
        for acl in added {
            let line = self.file.acls[*acl];
            by_line.extend(doubts(acl).into_iter().map(|text| (line, text.to_owned())));
        }

        let unknown = self.unknown_principals(added);
        let mut unknown_users = BTreeSet::new();
        for acl in added {
            let line = self.file.acls[*acl];
            let principal = acl.principal.as_str();
            match unknown.get(principal) {
                None => {}
                Some(Some(meant)) => {
                    let text = format!("no user matches {principal}; did you mean {meant}?");
                    by_line.insert((line, text));
                }
                Some(None) => {
                    unknown_users.extend(user_of(principal));
                    let role = denied_role(acl);
                    by_line.extend(role.map(|role| (line, unused_role(role))));
                }
            }
        }

        for (line, text) in by_line {
            self.plan.warnings.push(self.file.at(line, text));
        }
        self.plan.warnings.extend(naming(
            "ACLs name users that are not stored, which only a login by certificate, token or login \
             service can do without",
            unknown_users,
        ));
        self.warn_of_closed_routes(added);
    }

    /// Returns the principals of `acls` that no user will have, each with the principal that differs
    /// from it only in case or spaces.
    fn unknown_principals(&self, acls: &[&'a Acl]) -> BTreeMap<&'a str, Option<String>> {
        let mut unknown = BTreeSet::from_iter(acls.iter().map(|acl| acl.principal.as_str()));
        unknown.remove("User:*");
        if unknown.is_empty() {
            return BTreeMap::new();
        }

        let mut similar: BTreeMap<String, Option<String>> = unknown
            .iter()
            .map(|principal| (without_case_and_spaces(principal), None))
            .collect();
        for principal in self.final_principals() {
            unknown.remove(principal.as_str());
            if let Some(meant) = similar.get_mut(&without_case_and_spaces(&principal)) {
                *meant = Some(principal);
            }
        }

        unknown
            .into_iter()
            .map(|principal| {
                let meant = similar[&without_case_and_spaces(principal)].clone();
                (principal, meant)
            })
            .collect()
    }

    /// Returns the principals of the users after the apply, and of their roles.
    fn final_principals(&self) -> impl Iterator<Item = String> {
        let Self { file, cluster, .. } = *self;
        let keeps_unlisted = !self.prune.contains(&Kind::Users);

        let listed = file
            .users
            .iter()
            .map(|(name, user)| (name, &user.item.roles[..]));
        let kept = cluster
            .users
            .iter()
            .filter(move |(name, _)| keeps_unlisted && !file.users.contains_key(*name))
            .map(|(name, user)| (name, &user.roles[..]));
        let bootstrap = cluster
            .stored
            .bootstrap_user
            .iter()
            .map(|name| (name, &[][..]));

        listed
            .chain(kept)
            .chain(bootstrap)
            .flat_map(|(name, roles)| {
                let roles = roles.iter().map(|role| format!("Role:{role}"));
                roles.chain([format!("User:{name}")])
            })
    }

    /// Warns of the topics that Denies close through routes that the node does not have yet, and so
    /// cannot report.
    fn warn_of_closed_routes(&mut self, added: &[&Acl]) {
        let Self { file, cluster, .. } = *self;
        let mut new_routes = Vec::from_iter(file.routes.iter().map(|route| &route.item));
        new_routes.retain(|new| {
            !cluster
                .routes
                .iter()
                .any(|old| old.filter() == new.filter() && old.topic == new.topic)
        });

        let mut closed: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
        for acl in added {
            for topic in closed_by(acl, new_routes.iter().copied()) {
                let topics = closed.entry(&acl.principal).or_default();
                topics.insert(topic.to_owned());
            }
        }

        for (principal, topics) in closed {
            self.plan.warnings.push(format!(
                "over Kafka, the Deny closes the whole topics of new routes to {principal}: {}",
                output::list(&Vec::from_iter(topics))
            ));
        }
        self.warn_of_stored_denies(&new_routes);
    }

    /// Warns of the topics that `new_routes` bring under the Denies that the cluster keeps.
    fn warn_of_stored_denies(&mut self, new_routes: &[&Route]) {
        let Self { file, cluster, .. } = *self;
        let prunes_acls = self.prune.contains(&Kind::Acls);

        let mut principals: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
        for acl in &cluster.acls {
            let topics = closed_by(acl, new_routes.iter().copied());
            if topics.is_empty() || (prunes_acls && !file.acls.contains_key(acl)) {
                continue;
            }

            for topic in topics.difference(&closed_by(acl, &cluster.routes)) {
                principals.entry(topic).or_default().insert(&acl.principal);
            }
        }

        for (topic, principals) in principals {
            let text = format!(
                "a new route overlaps an existing Deny, which over Kafka closes the whole topic \
                 {topic} to"
            );
            self.plan.warnings.extend(naming(&text, principals));
        }
    }
}
