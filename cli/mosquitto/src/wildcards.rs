//! Converts dynamic security roles with `"allowwildcardsubs": false`, whose holders cannot
//! subscribe with wildcards.
//!
//! In Mainstem, Read on a filter with a wildcard allows subscribing to that filter. A holder of
//! such a role must therefore not get a wildcard Read from any role. If another of the holder's
//! roles has a wildcard Read, the holder gets a copy of that role without the rule.

use std::collections::BTreeSet;

use mainstem_broker::security::{Acl, Operation, Permission};

use super::DynamicSecurity;

/// The name prefix of a copied role.
pub(super) const COPY_PREFIX: &str = "mosquitto-exact-";

/// Removes wildcard Reads from the principals in `strict`, and from the users who have a role in
/// `strict`.
pub(super) fn forbid(found: &mut DynamicSecurity, strict: &BTreeSet<String>) {
    let DynamicSecurity { users, acls, notes } = found;
    acls.retain(|acl| {
        let is_left_out = strict.contains(&acl.principal) && reads_wildcard(acl);
        if is_left_out {
            notes.push(format!(
                "{acl}: it is left out, because allowwildcardsubs is false: allow each topic instead"
            ));
        }
        !is_left_out
    });

    let wide: BTreeSet<_> = acls
        .iter()
        .filter(|acl| reads_wildcard(acl))
        .map(|acl| acl.principal.clone())
        .collect();
    let is_in = |set: &BTreeSet<String>, role: &str| set.contains(&format!("Role:{role}"));
    let mut copied = BTreeSet::new();
    for user in users {
        if !user.roles.iter().any(|role| is_in(strict, role)) {
            continue;
        }
        for role in user.roles.iter_mut().filter(|role| is_in(&wide, role)) {
            notes.push(format!(
                "client {}: because allowwildcardsubs is false, it has the role {COPY_PREFIX}{role}, \
                 which is {role} without reading on filters with wildcards",
                user.name
            ));
            copied.insert(role.clone());
            role.insert_str(0, COPY_PREFIX);
        }
    }

    let mut copies: BTreeSet<_> = acls
        .iter()
        .filter(|acl| !reads_wildcard(acl))
        .filter_map(|acl| {
            let role = copied.get(acl.principal.strip_prefix("Role:")?)?;
            Some(Acl {
                principal: format!("Role:{COPY_PREFIX}{role}"),
                ..acl.clone()
            })
        })
        .collect();
    acls.append(&mut copies);
}

fn reads_wildcard(acl: &Acl) -> bool {
    acl.permission == Permission::Allow
        && acl.operation == Operation::Read
        && acl.name.contains(['#', '+'])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Version,
        acls::{filter_rule, shared_groups_rule},
        parse_dynamic_security,
    };

    #[test]
    fn no_role_lets_the_holder_of_a_strict_one_read_with_wildcards() {
        let file = br#"{"defaultACLAccess": {"publishClientReceive": true}, "anonymousGroup": "g",
            "clients": [{"username": "ann", "roles": [{"rolename": "r"}, {"rolename": "s"}]},
                {"username": "bob", "roles": [{"rolename": "r"}]}],
            "groups": [{"groupname": "g", "roles": [{"rolename": "r"}, {"rolename": "s"}]}],
            "roles": [{"rolename": "r", "acls": [
                    {"acltype": "subscribePattern", "topic": "a/+", "allow": true},
                    {"acltype": "subscribePattern", "topic": "b", "allow": true}]},
                {"rolename": "s", "allowwildcardsubs": false, "acls": [
                    {"acltype": "subscribePattern", "topic": "c/+", "allow": true}]}]}"#;
        let read = |who, filter| filter_rule(who, filter, Operation::Read, Permission::Allow);
        let found = parse_dynamic_security(file, None).expect("a good file");
        let expected = [
            shared_groups_rule(),
            read("Role:r", "a/+"),
            read("Role:r", "b"),
            read("Role:mosquitto-exact-r", "b"),
            read("User:ANONYMOUS", "b"),
        ];
        assert_eq!(found.acls, BTreeSet::from(expected));
        assert_eq!(found.users[0].roles, ["mosquitto-exact-r", "s"]);
        assert_eq!(found.users[1].roles, ["r"]);
        let ignored = parse_dynamic_security(file, Some(Version::V2_0)).expect("a good file");
        assert!(ignored.acls.contains(&read("Role:s", "c/+")));
    }
}
