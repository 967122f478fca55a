//! Warnings about users that are valid, but probably not what the operator intends.

use std::collections::BTreeSet;

use mainstem_broker::security::{AclFilter, PlannedUser, Security, fills_placeholder};
use mainstem_config::SecurityConfig;
use mainstem_process::escape;

/// The maximum number of names that one warning quotes.
const NAMED_MAX: usize = 5;

/// Returns `text` followed by the first of `names`, or `None` if there are no names.
pub fn naming(text: &str, names: impl IntoIterator<Item: AsRef<str>>) -> Option<String> {
    let mut names = names.into_iter().fuse();
    let first = names.by_ref().take(NAMED_MAX);
    let first: Vec<_> = first.map(|name| escape::quoted(name.as_ref())).collect();
    let list = first.join(", ");
    (!first.is_empty()).then(|| match names.count() {
        0 => format!("{text}: {list}"),
        more => format!("{text}: {list} and {more} more"),
    })
}

/// Warns of the user names and the roles that ACLs do not match.
pub(crate) fn of_names<'a>(
    security: &Security,
    names: impl IntoIterator<Item = &'a String>,
    roles: impl IntoIterator<Item = &'a String>,
) -> Vec<String> {
    let unknown = BTreeSet::from_iter(roles).into_iter().filter(|role| {
        let filter = AclFilter {
            principal: Some(format!("Role:{role}")),
            ..AclFilter::default()
        };
        security.authorizer().acls(&filter).is_empty()
    });
    unmatched_names_and_roles(names, unknown)
}

/// Warns of the `names` that `%u` does not match, and of the roles that no ACL names.
pub fn unmatched_names_and_roles<'a>(
    names: impl IntoIterator<Item = &'a String>,
    unnamed_roles: impl IntoIterator<Item: AsRef<str>>,
) -> Vec<String> {
    let warnings = [
        naming("no ACL names these roles yet", unnamed_roles),
        naming(
            "%u in an ACL never matches a name that contains /, + or #, or begins with $",
            names.into_iter().filter(|name| !fills_placeholder(name)),
        ),
    ];
    warnings.into_iter().flatten().collect()
}

pub(super) fn of_plan(
    security: &Security,
    config: &SecurityConfig,
    users: &[PlannedUser],
) -> Vec<String> {
    if users.is_empty() {
        return vec!["the file has no users".to_owned()];
    }

    let names =
        |selects: fn(&&PlannedUser) -> bool| users.iter().filter(selects).map(|user| &user.name);
    let roles = users.iter().flat_map(|user| &user.roles);
    let mut warnings = of_names(security, names(|_| true), roles);
    warnings.extend(naming(
        "the file's passwords replace those of existing users, if they differ",
        names(|user| !user.new && user.password.is_some()),
    ));
    warnings.extend(naming(
        "the file's roles replace those of existing users",
        names(|user| !user.new && !user.roles.is_empty()),
    ));

    // A removed user leaves no trace, so the row of such a user looks like a new one.
    if users.iter().any(|user| !user.generated) {
        warnings.extend(naming(
            "these users do not exist and will get access, so check that none was removed on purpose",
            names(|user| user.new),
        ));
    }

    let acls = security.authorizer().acls(&AclFilter::default());
    let holders: BTreeSet<_> = acls
        .iter()
        .filter_map(|acl| acl.principal.strip_prefix("User:"))
        .collect();
    warnings.extend(naming(
        "these new users inherit the ACLs that already name them",
        names(|user| user.new).filter(|name| holders.contains(name.as_str())),
    ));

    if config.http_url.is_some() || config.mqtt_allow_unknown_user {
        warnings.extend(naming(
            "the login service and mqtt.allow.unknown.user do not apply to stored users, so the \
             imported password, and no other, admits these names even if the service rejects them",
            names(|user| user.new),
        ));
    }

    warnings
}
