//! A certificate or a token logs in without a stored user, but only the stored user has roles. So
//! removing a user lifts the Denies of its roles, and a device can gain rights by its removal. This
//! module finds those Denies, and does no I/O.

use mainstem_admin_api::api::Rule;
use mainstem_broker::security::Permission;

/// Returns the Denies among `acls` that stop applying to the user `name` when it loses `roles`. A
/// Deny is not lifted if an equal one names the user or all users. Allows are ignored, because a
/// token may bring its own.
pub(super) fn lifted_denies<'a>(name: &str, roles: &[String], acls: &'a [Rule]) -> Vec<&'a Rule> {
    let denies_of = |kind: &'static str| {
        acls.iter()
            .filter(|rule| rule.permission == Permission::Deny.name())
            .filter_map(move |rule| Some((rule.principal.strip_prefix(kind)?, rule)))
    };
    let remains = |lifted: &Rule| {
        denies_of("User:").any(|(user, rule)| (user == name || user == "*") && equals(rule, lifted))
    };

    denies_of("Role:")
        .filter(|(role, rule)| roles.iter().any(|own| own == role) && !remains(rule))
        .map(|(_, rule)| rule)
        .collect()
}

/// Whether two rules cover the same operations, whatever their principals.
fn equals(one: &Rule, other: &Rule) -> bool {
    one.operation == other.operation
        && one.resource == other.resource
        && one.name == other.name
        && one.pattern == other.pattern
        && one.host == other.host
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_deny_of_an_own_role_without_an_equal_one_of_the_user_is_lifted() {
        let acls = [
            ("Role:held", "deny", "lifted"),
            ("User:other", "deny", "lifted"),
            ("User:pump", "allow", "lifted"),
            ("Role:held", "allow", "allowed"),
            ("Role:other", "deny", "foreign"),
            ("Role:held", "deny", "own"),
            ("User:pump", "deny", "own"),
            ("Role:held", "deny", "all"),
            ("User:*", "deny", "all"),
        ];
        let acls = acls.map(|(principal, permission, name)| Rule {
            principal: principal.to_owned(),
            permission: permission.to_owned(),
            operation: "write".to_owned(),
            resource: "topic".to_owned(),
            name: name.to_owned(),
            pattern: "literal".to_owned(),
            host: "*".to_owned(),
        });
        let lifted = lifted_denies("pump", &["held".to_owned()], &acls);
        assert_eq!(
            Vec::from_iter(lifted.iter().map(|rule| &rule.name)),
            ["lifted"]
        );
        assert!(lifted_denies("pump", &[], &acls).is_empty());
    }
}
