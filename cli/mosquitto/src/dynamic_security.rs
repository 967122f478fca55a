//! Converts `dynamic-security.json`. Clients become users, roles stay roles, and a group's roles go
//! to each member.
//!
//! Mosquitto evaluates rules by priority, and has separate rules for subscribing and receiving. In
//! Mainstem a Deny always wins, and Read covers both. Where the two models differ, the result
//! grants less and a note reports the difference.

use std::collections::BTreeSet;

use mainstem_broker::{
    Principal,
    security::{Acl, Authorizer, ImportedUser, Operation, Permission},
};
use mainstem_config::decode_text;
use serde::Deserialize;

use super::{
    BadLines, LineNote,
    acls::{PLACEHOLDERS, filter_rule, may_overlap, shared_groups_rule},
    dynamic_keys,
    wildcards::{self, COPY_PREFIX},
};

/// The role that carries `defaultACLAccess` for every client. A certificate that names no client
/// gets no rights.
const DEFAULT_ROLE: &str = "mosquitto-default";

/// A release of Mosquitto with dynamic security.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Version {
    /// `%u` and `%c` are plain text.
    #[value(name = "2.0")]
    V2_0,
    /// A level `%u` or `%c` stands for the user name or the client id.
    #[value(name = "2.1")]
    V2_1,
}

/// The users and rules converted from the file. Must not implement `Debug`.
#[derive(Default)]
pub struct DynamicSecurity {
    /// One user for each client. A client that is disabled or bound to a client id has no password.
    pub users: Vec<DynamicUser>,
    pub acls: BTreeSet<Acl>,
    /// Notes on the settings that are left out or changed.
    pub notes: Vec<String>,
}

/// A user converted from a client. Must not implement `Debug`.
pub struct DynamicUser {
    pub name: String,
    /// The password hash, in the format of a password file. `None` if the user has no password.
    pub hash: Option<String>,
    /// The client's own roles and the roles of the client's groups.
    pub roles: Vec<String>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct File {
    #[serde(rename = "defaultACLAccess")]
    defaults: Defaults,
    clients: Vec<Client>,
    groups: Vec<Group>,
    roles: Vec<Role>,
    anonymous_group: Option<String>,
    /// The version of Mosquitto that applied the rules, if known.
    #[serde(skip)]
    version: Option<Version>,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Defaults {
    publish_client_send: bool,
    publish_client_receive: bool,
    subscribe: bool,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Client {
    username: String,
    clientid: Option<String>,
    disabled: bool,
    encoded_password: Option<String>,
    password: Option<String>,
    salt: String,
    iterations: u32,
    roles: Vec<Role>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Group {
    groupname: String,
    roles: Vec<Role>,
    clients: Vec<Client>,
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Role {
    rolename: String,
    allowwildcardsubs: Option<bool>,
    acls: Vec<Rule>,
}

#[derive(Deserialize)]
struct Rule {
    acltype: AclType,
    topic: String,
    #[serde(default)]
    priority: i64,
    #[serde(default)]
    allow: bool,
}

#[derive(Deserialize, Clone, Copy, PartialEq, Eq)]
enum AclType {
    #[serde(rename = "publishClientSend")]
    Send,
    #[serde(rename = "publishClientReceive")]
    Receive,
    #[serde(rename = "subscribePattern")]
    Subscribe,
    #[serde(rename = "subscribeLiteral")]
    SubscribeLiteral,
    #[serde(rename = "unsubscribePattern", alias = "unsubscribeLiteral")]
    Unsubscribe,
}

/// Parses `dynamic-security.json` into users and rules. If neither `version` nor the file gives the
/// version, the rules grant only what every version grants.
///
/// # Errors
/// The file is not JSON of the expected form.
pub fn parse_dynamic_security(
    file: &[u8],
    version: Option<Version>,
) -> Result<DynamicSecurity, BadLines> {
    let text = decode_text(file)?;
    let damaged = |error: serde_json::Error| {
        // The parser's own message may quote a hash.
        let text = format!("damaged or unexpected JSON at column {}", error.column());
        let line = error.line().max(1);
        BadLines(vec![LineNote { line, text }])
    };
    let mut file: File = serde_json::from_str(&text).map_err(damaged)?;
    let tree: serde_json::Value = serde_json::from_str(&text).map_err(damaged)?;

    let mut left_out = BTreeSet::new();
    dynamic_keys::check(&tree, "", &mut left_out)
        .map_err(|text| BadLines(vec![LineNote { line: 1, text }]))?;
    file.version = version.or_else(|| file.needs_2_1().then_some(Version::V2_1));

    let mut found = DynamicSecurity::default();
    found.acls.insert(shared_groups_rule());
    found.notes.extend(left_out);

    let mut names = file.roles.iter().map(|role| &role.rolename);
    if let Some(name) =
        names.find(|rolename| *rolename == DEFAULT_ROLE || rolename.starts_with(COPY_PREFIX))
    {
        let text = format!("the import needs the role name {name}: rename that role");
        return Err(BadLines(vec![LineNote { line: 1, text }]));
    }

    for principal in [
        format!("Role:{DEFAULT_ROLE}"),
        Principal::anonymous().0.to_string(),
    ] {
        for (filter, operation) in file.defaults.rights() {
            let acl = filter_rule(&principal, filter, operation, Permission::Allow);
            found.acls.insert(acl);
        }
    }

    let anonymous: Vec<_> = file
        .groups
        .iter()
        .filter(|group| file.anonymous_group.as_ref() == Some(&group.groupname))
        .flat_map(|group| &group.roles)
        .collect();
    let mut strict = BTreeSet::new();
    for role in &file.roles {
        let mut principals = vec![format!("Role:{}", role.rolename)];
        if anonymous
            .iter()
            .any(|other| other.rolename == role.rolename)
        {
            principals.push(Principal::anonymous().0.to_string());
        }
        for rule in &role.acls {
            found.add_rule(&file, role, rule, &principals);
        }
        if role.allowwildcardsubs == Some(false) && file.version != Some(Version::V2_0) {
            strict.extend(principals);
        }
    }

    for client in &file.clients {
        found.add_client(&file, client);
    }
    wildcards::forbid(&mut found, &strict);
    Ok(found)
}

/// Whether `wide` matches every topic that `narrow` does.
fn covers(wide: &str, narrow: &str) -> bool {
    if wide.starts_with(['#', '+']) && narrow.starts_with('$') {
        return false;
    }
    let mut wide = wide.split('/');
    let mut narrow = narrow.split('/');
    loop {
        match (wide.next(), narrow.next()) {
            (Some("#"), _) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || (a == "+" && b != "#") => {}
            _ => return false,
        }
    }
}

// === impl Defaults ===

impl Defaults {
    /// Returns the rights that apply where no rule matches.
    fn rights(&self) -> Vec<(&'static str, Operation)> {
        let mut rights = Vec::new();
        if self.publish_client_send {
            rights.push(("#", Operation::Write));
        }
        if self.subscribe && self.publish_client_receive {
            rights.extend([("#", Operation::Read), ("$SYS/#", Operation::Read)]);
        }
        rights
    }
}

// === impl AclType ===

impl AclType {
    fn is_subscribe(self) -> bool {
        matches!(self, Self::Subscribe | Self::SubscribeLiteral)
    }
}

// === impl File ===

impl File {
    /// Whether the file has passwords, all in the form that Mosquitto 2.0 cannot read. Other keys
    /// of 2.1 prove nothing, because 2.0 ignores unknown keys.
    fn needs_2_1(&self) -> bool {
        self.clients
            .iter()
            .any(|client| client.encoded_password.is_some())
            && self.clients.iter().all(|client| client.password.is_none())
    }

    /// Whether this level of `rule` has a `%u` or `%c` that Mosquitto may have taken as plain text.
    fn is_literal(&self, rule: &Rule, level: &str) -> bool {
        let is_replaced = self.version == Some(Version::V2_1)
            && rule.acltype != AclType::SubscribeLiteral
            && PLACEHOLDERS.contains(&level);
        !is_replaced
            && PLACEHOLDERS
                .iter()
                .any(|placeholder| level.contains(placeholder))
    }

    fn has_literal_placeholder(&self, rule: &Rule) -> bool {
        rule.topic
            .split('/')
            .any(|level| self.is_literal(rule, level))
    }

    /// Returns the filter of a denying `rule`. A Mainstem filter cannot contain a literal `%u` or
    /// `%c`, so `+` replaces such a level.
    fn denied(&self, rule: &Rule) -> String {
        let levels = rule.topic.split('/').enumerate().map(|(at, level)| {
            // `+` does not match a first level that starts with `$`.
            let is_reserved = at == 0 && level.starts_with('$');
            if self.is_literal(rule, level) && !is_reserved {
                "+"
            } else {
                level
            }
        });
        levels.collect::<Vec<_>>().join("/")
    }

    /// Returns the filters on which an allowing `rule` grants access. Read requires the rights to
    /// subscribe and to receive in the same role.
    fn allowed<'a>(&self, role: &'a Role, rule: &'a Rule) -> Vec<&'a str> {
        let is_whole = match rule.acltype {
            AclType::Send => true,
            AclType::Receive => self.defaults.subscribe,
            _ => self.defaults.publish_client_receive,
        };
        if is_whole {
            return vec![rule.topic.as_str()];
        }
        let others = role.acls.iter().filter(|other| match rule.acltype {
            AclType::Receive => other.acltype.is_subscribe(),
            _ => other.acltype == AclType::Receive,
        });
        let others = others.filter(|other| other.allow && !self.has_literal_placeholder(other));
        let narrower = others.filter_map(|other| {
            let one = rule.topic.as_str();
            let other = other.topic.as_str();
            let other_if_narrower = covers(one, other).then_some(other);
            covers(other, one).then_some(one).or(other_if_narrower)
        });
        narrower.collect()
    }

    /// Whether `deny` has an effect: without the rule, Mosquitto would allow by default or could
    /// reach a rule that allows.
    fn is_needed(&self, role: &Role, deny: &Rule) -> bool {
        let by_default = match deny.acltype {
            AclType::Send => self.defaults.publish_client_send,
            AclType::Receive => self.defaults.publish_client_receive,
            _ => self.defaults.subscribe,
        };
        let mut allows = self.contradicting(deny);
        // Mosquitto checks a role's literal filters before the patterns, regardless of priority.
        let is_literal = deny.acltype == AclType::SubscribeLiteral;
        by_default
            || allows.any(|(of, allow)| {
                is_literal || of.rolename != role.rolename || allow.priority <= deny.priority
            })
    }

    /// Whether a client can read the topics of this denied literal filter through other filters.
    fn is_avoidable(&self, deny: &Rule) -> bool {
        let mut allows = self.contradicting(deny);
        deny.topic.contains(['#', '+'])
            && allows.all(|(_, allow)| allow.acltype == AclType::Subscribe)
    }

    /// Returns the rules that allow a part of what `deny` denies.
    fn contradicting<'a>(&'a self, deny: &'a Rule) -> impl Iterator<Item = (&'a Role, &'a Rule)> {
        self.roles
            .iter()
            .flat_map(|role| role.acls.iter().map(move |rule| (role, rule)))
            .filter(move |(_, rule)| {
                let both_subscribe = rule.acltype.is_subscribe() && deny.acltype.is_subscribe();
                rule.allow
                    && (rule.acltype == deny.acltype || both_subscribe)
                    && may_overlap(&rule.topic, &deny.topic)
            })
    }
}

// === impl DynamicSecurity ===

impl DynamicSecurity {
    fn add_rule(&mut self, file: &File, role: &Role, rule: &Rule, principals: &[String]) {
        let mut note = |text: &str| {
            let role = &role.rolename;
            let topic = &rule.topic;
            self.notes.push(format!("role {role}, {topic}: {text}"));
        };
        let why = match file.version {
            Some(_) => "Mosquitto took %u and %c here as plain text",
            None => {
                "Mosquitto 2.0 takes %u and %c as plain text (for 2.1, add --mosquitto-version 2.1)"
            }
        };

        let denied = file.denied(rule);
        let (permission, filters) = match (rule.acltype, rule.allow) {
            (AclType::Unsubscribe, true) => return,
            (AclType::Unsubscribe, false) => return note("a client may always unsubscribe"),
            (_, true) if file.has_literal_placeholder(rule) => {
                return note(&format!("it is left out, because {why}"));
            }
            (AclType::SubscribeLiteral, false) if file.is_avoidable(rule) => {
                return note("a rule cannot deny one filter and allow its topics");
            }
            (_, true) => (Permission::Allow, file.allowed(role, rule)),
            (_, false) if file.is_needed(role, rule) => {
                if file.contradicting(rule).next().is_some() {
                    note("this deny now wins over every allow, whatever its priority");
                }
                if denied != rule.topic {
                    note(&format!("it now denies {denied}, because {why}"));
                }
                (Permission::Deny, vec![denied.as_str()])
            }
            (_, false) => return,
        };

        if filters.is_empty()
            && (rule.acltype.is_subscribe() || !file.defaults.publish_client_receive)
        {
            note("reading needs the rights to subscribe and to receive in the same role");
        }

        let operation = match rule.acltype {
            AclType::Send => Operation::Write,
            _ => Operation::Read,
        };
        for filter in filters {
            for principal in principals {
                let acl = filter_rule(principal, filter, operation, permission);
                // An invalid Deny is kept and fails the import, because dropping the rule would
                // give the role more rights.
                match Authorizer::validate(&acl) {
                    Err(error) if rule.allow => note(&error.message),
                    _ => _ = self.acls.insert(acl),
                }
            }
        }
    }

    fn add_client(&mut self, file: &File, client: &Client) {
        let name = &client.username;
        let in_parts = client
            .password
            .as_ref()
            .map(|hash| format!("$7${}${}${hash}", client.iterations, client.salt));
        let hash = client.encoded_password.clone().or(in_parts);
        let damage = hash.clone().and_then(|hash| {
            let name = name.clone();
            ImportedUser { name, hash }.check().err()
        });

        // A locked user is still created, so that the roles apply to a certificate with that name.
        let locked = if client.disabled {
            Some("it is disabled".to_owned())
        } else if client.clientid.is_some() {
            Some("it is bound to a client id, which a user here cannot be".to_owned())
        } else if client.encoded_password.is_some() && file.version != Some(Version::V2_1) {
            let hint = "add --mosquitto-version 2.1 if you run that";
            Some(format!(
                "only Mosquitto 2.1 reads its encoded_password; {hint}"
            ))
        } else {
            damage
        };
        if let Some(reason) = &locked {
            let note = format!("client {name}: its password is left out: {reason}");
            self.notes.push(note);
        }

        let groups = file
            .groups
            .iter()
            .filter(|group| group.clients.iter().any(|member| member.username == *name));
        let mut roles: BTreeSet<_> = client
            .roles
            .iter()
            .chain(groups.flat_map(|group| &group.roles))
            .map(|role| role.rolename.clone())
            .collect();
        roles.retain(|role| file.roles.iter().any(|defined| defined.rolename == *role));
        if !file.defaults.rights().is_empty() {
            roles.insert(DEFAULT_ROLE.to_owned());
        }

        self.users.push(DynamicUser {
            name: name.clone(),
            hash: if locked.is_none() { hash } else { None },
            roles: roles.into_iter().collect(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roles_groups_and_priorities_grant_what_they_did() {
        let file = br##"{"defaultACLAccess": {"publishClientReceive": true},
            "clients": [{"username": "ann"}, {"username": "bob", "disabled": true}],
            "groups": [{"groupname": "g", "roles": [{"rolename": "r"}], "clients": [{"username": "ann"}]}],
            "roles": [{"rolename": "r", "acls": [
                {"acltype": "publishClientSend", "topic": "a/#", "priority": 1, "allow": true},
                {"acltype": "publishClientSend", "topic": "#", "allow": false},
                {"acltype": "subscribePattern", "topic": "b/#", "allow": true},
                {"acltype": "publishClientReceive", "topic": "b/x", "allow": false}]}]}"##;
        let found = parse_dynamic_security(file, None).expect("a good file");
        let expected = [
            shared_groups_rule(),
            filter_rule("Role:r", "a/#", Operation::Write, Permission::Allow),
            filter_rule("Role:r", "b/#", Operation::Read, Permission::Allow),
            filter_rule("Role:r", "b/x", Operation::Read, Permission::Deny),
        ];
        assert_eq!(found.acls, BTreeSet::from(expected));
        assert_eq!(found.users.len(), 2);
        assert_eq!(found.users[0].roles, ["r"]);
        assert_eq!(
            found.notes,
            ["client bob: its password is left out: it is disabled"]
        );
    }

    #[test]
    fn defaults_are_for_clients_only_and_a_denied_literal_stays_denied() {
        let file = br#"{"defaultACLAccess": {"publishClientReceive": true, "subscribe": true},
            "clients": [{"username": "ann", "roles": [{"rolename": "r"}]}],
            "roles": [{"rolename": "r", "acls": [{"acltype": "subscribeLiteral", "topic": "a"}]}]}"#;
        let found = parse_dynamic_security(file, None).expect("a good file");
        assert_eq!(found.users[0].roles, [DEFAULT_ROLE, "r"]);
        let deny = filter_rule("Role:r", "a", Operation::Read, Permission::Deny);
        assert!(found.acls.contains(&deny));
        let for_everyone = found.acls.iter().filter(|it| it.principal == "User:*");
        assert_eq!(for_everyone.collect::<Vec<_>>(), [&shared_groups_rule()]);
    }

    #[test]
    fn placeholders_are_replaced_only_for_mosquitto_2_1() {
        let rule = |filter, permission| filter_rule("Role:r", filter, Operation::Write, permission);
        let replaced = BTreeSet::from([
            shared_groups_rule(),
            rule("a/%u", Permission::Allow),
            rule("b/#", Permission::Allow),
            rule("b/%c", Permission::Deny),
        ]);
        let safe = BTreeSet::from([
            shared_groups_rule(),
            rule("b/#", Permission::Allow),
            rule("b/+", Permission::Deny),
        ]);
        for (key, version, expected) in [
            ("password", None, &safe),
            ("password", Some(Version::V2_1), &replaced),
            ("encoded_password", None, &replaced),
            ("encoded_password", Some(Version::V2_0), &safe),
        ] {
            let file = r#"{"clients": [{"username": "ann", "KEY": "x"}],
                "roles": [{"rolename": "r", "acls": [
                    {"acltype": "publishClientSend", "topic": "a/%u", "allow": true},
                    {"acltype": "publishClientSend", "topic": "c/dev-%u", "allow": true},
                    {"acltype": "publishClientSend", "topic": "b/#", "allow": true},
                    {"acltype": "publishClientSend", "topic": "b/%c", "priority": 1}]}]}"#;
            let found = parse_dynamic_security(file.replace("KEY", key).as_bytes(), version);
            assert_eq!(
                &found.expect("a good file").acls,
                expected,
                "{key} {version:?}"
            );
        }
    }

    #[test]
    fn what_mosquitto_never_asked_grants_nothing() {
        let file = br#"{"defaultACLAccess": {"publishClientReceive": true},
            "clients": [{"username": "ann", "encoded_password": "x"}],
            "roles": [{"rolename": "r", "acls": [{"acltype": "subscribeLiteral", "topic": "a/b"},
                {"acltype": "subscribePattern", "topic": "a/+", "priority": 1, "allow": true}]}]}"#;
        let found = parse_dynamic_security(file, Some(Version::V2_0)).expect("a good file");
        let deny = filter_rule("Role:r", "a/b", Operation::Read, Permission::Deny);
        assert!(found.acls.contains(&deny));
        assert!(
            found
                .notes
                .iter()
                .any(|it| it.contains("only Mosquitto 2.1 reads"))
        );
    }

    #[test]
    fn an_encoded_password_is_left_out_if_the_version_is_unknown() {
        let file = br#"{"clients": [{"username": "ann", "encoded_password": "x"},
            {"username": "bob", "password": "x"}]}"#;
        let found = parse_dynamic_security(file, None).expect("a good file");
        let is_listed = |it: &String| it.contains("ann") && it.contains("--mosquitto-version");
        assert!(found.notes.iter().any(is_listed));
    }

    #[test]
    fn damage_is_named_with_its_line() {
        let bad = parse_dynamic_security(b"{\n\"clients\": 5}", None).err();
        assert_eq!(bad.expect("a bad file").0[0].line, 2);
    }
}
