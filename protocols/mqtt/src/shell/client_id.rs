//! Binds client ids to users: `mqtt.client.id.pattern` limits the ids that a user may choose, and
//! `mqtt.client.id.override` replaces them.
//!
//! `%u` is the user's name, literally, and `*` is any text. An anonymous client's name is
//! `ANONYMOUS`, which no user has, so it cannot take a user's id.
//!
//! The character between `%u` and a `*` is a *separator*, and a user whose name contains it has no
//! ids at all. Otherwise `%u:*` would give `a:b:c` to both `a` and `a:b`. An override is a pattern
//! whose `%c` is the star, so the same holds for it.

use mainstem_broker::Principal;

const USER: &str = "%u";

/// A parsed pattern.
#[derive(Debug)]
pub(crate) struct ClientIdPattern {
    /// The literal parts between the stars. There is at least one.
    parts: Vec<String>,
    separators: Vec<char>,
}

/// A parsed override. The configuration has checked that the template has one `%u`, no star, and at
/// most one `%c`, which does not touch the `%u`.
#[derive(Debug)]
pub(crate) struct ClientIdOverride(ClientIdPattern);

// === impl ClientIdOverride ===

impl ClientIdOverride {
    pub(crate) fn new(template: &str) -> Self {
        Self(ClientIdPattern::new(&template.replace("%c", "*")))
    }

    /// Whether the client's own id is a part of the new one.
    pub(crate) fn keeps_own_id(&self) -> bool {
        self.0.parts.len() > 1
    }

    /// Returns the id that replaces `own_id`, or `None` if the user's name has the separator.
    pub(crate) fn apply(&self, user: &Principal, own_id: &str) -> Option<String> {
        self.0.assign(user, own_id)
    }
}

// === impl ClientIdPattern ===

impl ClientIdPattern {
    pub(crate) fn new(pattern: &str) -> Self {
        let mut separators = Vec::new();
        for (at, _) in pattern.match_indices(USER) {
            let before = &pattern[..at];
            let after = &pattern[at + USER.len()..];
            if before.contains('*') {
                separators.extend(before.chars().next_back());
            }
            if after.contains('*') {
                separators.extend(after.chars().next());
            }
        }
        separators.retain(|&separator| separator != '*');

        Self {
            parts: pattern.split('*').map(str::to_owned).collect(),
            separators,
        }
    }

    /// Whether every id matches.
    pub(crate) fn allows_all(&self) -> bool {
        self.parts.iter().all(String::is_empty)
    }

    /// Whether `user` may choose `client_id`.
    pub(crate) fn allows(&self, user: &Principal, client_id: &str) -> bool {
        let Some(parts) = self.parts_for(user) else {
            return false;
        };
        let [first, middle @ .., last] = parts.as_slice() else {
            return parts.first().is_some_and(|only| only == client_id);
        };

        let rest = client_id
            .strip_prefix(first.as_str())
            .and_then(|rest| rest.strip_suffix(last.as_str()));
        let found = middle
            .iter()
            .fold(rest, |rest, part| Some(rest?.split_once(part.as_str())?.1));
        found.is_some()
    }

    /// Creates an id for a client that has sent none, by replacing every star with `unique`.
    ///
    /// A pattern without a star gives each user a single id. Anonymous clients then get `None`,
    /// because each would take over the session of the previous one.
    pub(crate) fn assign(&self, user: &Principal, unique: &str) -> Option<String> {
        let parts = self.parts_for(user)?;
        let is_shared = parts.len() == 1 && user.is_anonymous();
        (!is_shared).then(|| parts.join(unique))
    }

    fn parts_for(&self, user: &Principal) -> Option<Vec<String>> {
        let name = user.name();
        let parts = self.parts.iter().map(|part| part.replace(USER, name));
        (!name.contains(self.separators.as_slice())).then(|| parts.collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn allows(pattern: &str, name: &str, client_id: &str) -> bool {
        ClientIdPattern::new(pattern).allows(&Principal::user(name), client_id)
    }

    #[test]
    fn a_name_is_literal_and_a_star_is_any_text() {
        for (pattern, name, client_id, expected) in [
            ("*", "a:b", "anything", true),
            ("%u", "ann", "ann", true),
            ("%u", "ann", "anna", false),
            ("%u", "a:b", "a:b", true),
            ("%u", "a*", "ab", false),
            ("%u", "%u", "%u", true),
            ("%u:*", "ann", "ann:", true),
            ("%u:*", "ann", "ann:1:2", true),
            ("%u:*", "ann", "ann", false),
            ("%u:*", "ann", "bob:ann:1", false),
            ("%u:*", "a:b", "a:b:c", false),
            ("dev-%u:*", "a-b", "dev-a-b:1", true),
            ("*@%u", "ä", "ö@ä", true),
            ("*@%u", "a@b", "x@a@b", false),
            ("a*b*a", "ann", "aba", true),
            ("a*a", "ann", "a", false),
            ("a*b*c*d", "ann", "acbd", false),
        ] {
            let found = allows(pattern, name, client_id);
            assert_eq!(found, expected, "{pattern} {name} {client_id}");
        }
    }

    #[test]
    fn anonymous_clients_have_ids_of_their_own() {
        let anonymous = Principal::anonymous();
        let (exact, open) = (ClientIdPattern::new("%u"), ClientIdPattern::new("%u:*"));
        assert!(!open.allows(&anonymous, "ann:1") && !open.allows(&anonymous, ":1"));
        assert_eq!(open.assign(&anonymous, "7").as_deref(), Some("ANONYMOUS:7"));
        assert_eq!(exact.assign(&anonymous, "7"), None);
        let ann = Principal::user("ann");
        assert_eq!(exact.assign(&ann, "7").as_deref(), Some("ann"));
    }

    #[test]
    fn an_override_inserts_names_and_ids_literally() {
        for (template, name, own_id, expected) in [
            ("%u", "a:b", "x", Some("a:b")),
            ("%u:%c", "ann", "x:y", Some("ann:x:y")),
            ("%u:%c", "%c*", "%u*", Some("%c*:%u*")),
            ("dev-%c@%u", "a-b", "x@y", Some("dev-x@y@a-b")),
            ("%u:%c", "a:b", "x", None),
            ("%c@%u", "a@b", "x", None),
        ] {
            let found = ClientIdOverride::new(template).apply(&Principal::user(name), own_id);
            assert_eq!(found.as_deref(), expected, "{template} {name} {own_id}");
        }
    }

    #[test]
    fn an_override_gives_no_id_to_two_users() {
        let texts = ["a", ":", "a:", ":a", "aa", "::", "a:a", ":a:"];
        for template in ["%u", "%u:%c", "%c:%u", "%u:a%c", "%ca:%u", "a%u::%c:"] {
            let id_override = ClientIdOverride::new(template);
            let mut owners = std::collections::BTreeMap::new();
            for name in texts {
                let user = Principal::user(name);
                for id in texts.iter().filter_map(|own| id_override.apply(&user, own)) {
                    assert_eq!(*owners.entry(id).or_insert(name), name, "{template}");
                }
            }
            assert!(!owners.is_empty());
        }
    }

    proptest! {
        #[test]
        fn an_assigned_id_is_allowed(pattern in "(%u|[*:a%]){1,6}", name in "[ab:*]{1,3}") {
            let (pattern, user) = (ClientIdPattern::new(&pattern), Principal::user(&name));
            if let Some(id) = pattern.assign(&user, "x") {
                prop_assert!(pattern.allows(&user, &id));
            }
        }

        #[test]
        fn no_id_belongs_to_two_users(
            pattern in prop::sample::select(vec!["%u", "%u:*", "%u::*", "*:%u", "a%u:*b"]),
            (one, other, text) in ("[ab:]{1,3}", "[ab:]{1,3}", "[ab:]{0,4}"),
        ) {
            let id = pattern.replace('*', &text).replace(USER, &one);
            prop_assert!(one == other || !(allows(pattern, &one, &id) && allows(pattern, &other, &id)));
        }
    }
}
