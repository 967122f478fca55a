//! Warnings about new ACLs that may match nothing or nobody, or that deny more than they name.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_types::security::Rules;
use mainstem_broker::security::{
    Acl, FILTER_PREFIX, PatternType, Permission, ResourceType, Security,
};
use mainstem_process::escape;

use super::{filters::has_stray_blank, similar::did_you_mean};
use crate::{
    acls::{by_principal, parse},
    call::Call,
    reply::Rejection,
};

/// The number of stored users that one look-up for a similar name reads.
const CANDIDATES_MAX: usize = 1_000;
/// The number of principals of one request that are looked up, which may each scan all users.
const PRINCIPALS_MAX: usize = 20;

pub(super) async fn of_new(call: &Call, rules: Rules) -> Result<Vec<String>, Rejection> {
    let security = call.security()?;
    let bootstrap_user = call.admin().node()?.config.security.bootstrap_user.clone();
    let acls = parse(rules, |_| Ok(()))?;

    call.blocking(move || {
        let doubts: BTreeSet<_> = acls.iter().flat_map(doubts).collect();
        let mut warnings: Vec<_> = doubts.into_iter().map(str::to_owned).collect();
        warnings.extend(of_principals(&security, &bootstrap_user, &acls));

        let authorizer = security.authorizer();
        let closed = by_principal(&acls, |deny| authorizer.topics_closed_by(deny));
        let withheld = by_principal(&acls, |deny| authorizer.metrics_withheld_by(deny));
        warnings.extend(closed_topics(&closed));
        warnings.extend(withheld_metrics(&withheld));
        warnings
    })
    .await
}

/// Warns of the users that are not stored, and of the denied roles that no stored user has.
fn of_principals(security: &Security, bootstrap_user: &str, acls: &[Acl]) -> Vec<String> {
    let users = security.users();
    if users.check_held().is_err() {
        return Vec::new();
    }

    let names: BTreeSet<_> = acls
        .iter()
        .filter_map(|acl| user_of(&acl.principal))
        .collect();
    let of_users = names
        .into_iter()
        .filter(|name| *name != bootstrap_user && users.id_of(name).is_none())
        .take(PRINCIPALS_MAX)
        .map(|name| match similar_user(security, name) {
            Some(hint) => format!("{}; {hint}", unknown_user(name)),
            None => unknown_user(name),
        });

    let roles: BTreeSet<_> = acls.iter().filter_map(denied_role).collect();
    let of_roles = roles
        .into_iter()
        .take(PRINCIPALS_MAX)
        .filter(|role| !users.has_member(role))
        .map(unused_role);
    of_users.chain(of_roles).collect()
}

/// Suggests one of the first stored users, or of those that begin like `name`.
fn similar_user(security: &Security, name: &str) -> Option<String> {
    let half: String = name.chars().take(name.chars().count() / 2).collect();
    let candidates: BTreeSet<_> = ["", half.as_str()]
        .into_iter()
        .flat_map(|prefix| {
            let is_wanted = |name: &str| name.starts_with(prefix);
            security
                .users()
                .list_where(None, CANDIDATES_MAX, &is_wanted)
        })
        .map(|user| user.name)
        .collect();
    did_you_mean(name, &Vec::from_iter(candidates))
}

/// Returns the warning about a name that no stored user has.
pub fn unknown_user(name: &str) -> String {
    format!(
        "no user {} is stored, which only a login by certificate, token or login service can do without",
        escape::value(name)
    )
}

/// Returns the user that `principal` names, if such a user could be stored.
pub fn user_of(principal: &str) -> Option<&str> {
    principal
        .strip_prefix("User:")
        .filter(|name| !name.contains('*') && *name != "ANONYMOUS")
}

/// Returns the role that `acl` denies something. A role with `*` has a warning of its own.
pub fn denied_role(acl: &Acl) -> Option<&str> {
    if acl.permission != Permission::Deny || acl.principal.contains('*') {
        return None;
    }
    acl.principal.strip_prefix("Role:")
}

/// Returns the warning about a Deny for a role that no stored user has.
pub fn unused_role(role: &str) -> String {
    format!(
        "no stored user has the role {}, so this Deny applies to nobody, unless a token or the login \
         service gives that role",
        escape::value(role)
    )
}

/// Describes the Kafka topics that new Denies close, in a line for each principal.
pub fn closed_topics(by_principal: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let lines = by_principal.iter().map(|(principal, topics)| {
        let topics = if topics.iter().any(|topic| topic == "*") {
            "every topic (*)".to_owned()
        } else {
            escape::list(topics)
        };
        let principal = escape::value(principal);
        format!("over Kafka, the Deny closes whole topics to {principal}: {topics}")
    });
    lines.collect()
}

/// Describes the Sparkplug metrics that new Denies withhold, in a line for each principal.
pub fn withheld_metrics(by_principal: &BTreeMap<String, Vec<String>>) -> Vec<String> {
    let lines = by_principal.iter().map(|(principal, topics)| {
        format!(
            "{} also loses the decoded Sparkplug metrics of the denied messages in {}, and over Kafka \
             that whole topic, unless an Allow of read names the topic literally",
            escape::value(principal),
            escape::list(topics)
        )
    });
    lines.collect()
}

/// Returns the MQTT filter of a filter rule.
pub fn filter_of(acl: &Acl) -> Option<&str> {
    if acl.resource != ResourceType::Topic {
        return None;
    }
    acl.name.strip_prefix(FILTER_PREFIX)
}

/// Whether `text` has a placeholder of another broker, such as `${username}`, or a misspelt one.
fn has_foreign_placeholder(text: &str) -> bool {
    const NAMES: [&str; 2] = ["user", "client"];

    let lower = text.to_ascii_lowercase();
    let has_name = lower
        .split(['{', '$', '<'])
        .skip(1)
        .any(|rest| NAMES.iter().any(|name| rest.starts_with(name)));
    // `%C3` is more likely a part of an encoded URL.
    let has_upper_case = text.split('%').skip(1).any(|rest| match rest.as_bytes() {
        [b'C', next, ..] => !next.is_ascii_hexdigit(),
        [b'C' | b'U', ..] => true,
        _ => false,
    });
    has_name || has_upper_case || text.contains("${")
}

/// Returns the reasons why a valid ACL may never match.
pub fn doubts(acl: &Acl) -> Vec<&'static str> {
    let filter = filter_of(acl).unwrap_or_default();
    let is_on_id = matches!(
        acl.resource,
        ResourceType::Group | ResourceType::TransactionalId
    );
    let has_placeholder =
        has_foreign_placeholder(&acl.name) || acl.name.contains("%u") || acl.name.contains("%c");
    let is_on_all = acl.name == "*" && acl.pattern == PatternType::Literal;

    let doubts = [
        (
            filter.starts_with("$share/"),
            "this rule does not apply to shared subscriptions: $share/G/FILTER is checked as \
             --mqtt FILTER and --group mqtt:G",
        ),
        (
            filter.starts_with("$replay/") && filter != "$replay/#",
            "only $replay/# allows replays, and any Deny under $replay denies all of them; limit \
             their topics by rules on the plain filter",
        ),
        (
            acl.principal.contains('*') && !matches!(&*acl.principal, "User:*" | "Role:*"),
            "* inside a principal's name is no wildcard; use User:* for all users, or give some \
             of them a role",
        ),
        (
            acl.resource == ResourceType::Group && acl.name.contains('*') && !is_on_all,
            "* inside a group's name is no wildcard; for all groups with a prefix use --prefixed, \
             without *",
        ),
        (
            acl.resource == ResourceType::TransactionalId && acl.name.contains('*') && !is_on_all,
            "* inside a transactional id is no wildcard; for all ids with a prefix use --prefixed, \
             without *",
        ),
        (
            filter.contains('*'),
            "* in a filter is no wildcard, and matches only itself; use + for one level, or # for \
             all further levels",
        ),
        (
            // A blank around the whole filter is rejected.
            filter.trim() == filter && has_stray_blank(filter),
            "the filter has a blank at the start or end of a level, and matches only topics with \
             that blank",
        ),
        (
            has_foreign_placeholder(filter),
            "the only placeholders in a filter are %u (the user) and %c (the client id); text such \
             as ${username} or %U matches only itself",
        ),
        (
            is_on_id && has_placeholder,
            "a group or a transactional id has no placeholders, so text such as %u or ${username} \
             matches only itself",
        ),
    ];
    doubts
        .into_iter()
        .filter_map(|(applies, text)| applies.then_some(text))
        .collect()
}
