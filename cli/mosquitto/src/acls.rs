//! Parses Mosquitto's `acl_file`.
//!
//! ```text
//! user NAME                  whose the following `topic` lines are; before any: ANONYMOUS
//! topic [ACCESS] FILTER      a filter rule of that user; `%u` and `%c` are plain text
//! pattern [ACCESS] FILTER    a filter rule of `User:*`; `%u` and `%c` are replaced
//! ```
//!
//! ACCESS is `read`, `write`, `readwrite` (the default) or `deny`. A filter may hold spaces only
//! after an ACCESS.

use std::collections::BTreeSet;

use mainstem_broker::{
    Principal,
    security::{Acl, Authorizer, FILTER_PREFIX, Operation, PatternType, Permission, ResourceType},
};

use super::{BadLines, LineNote, for_each_line};

const EVERY_USER: &str = "User:*";
pub(super) const PLACEHOLDERS: [&str; 2] = ["%u", "%c"];
const BLANKS: [char; 2] = [' ', '\t'];
const READ_WRITE: Access = (Permission::Allow, &[Operation::Read, Operation::Write]);

type Access = (Permission, &'static [Operation]);

/// The result of parsing an ACL file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AclFile {
    /// The rules, sorted and without duplicates. If there are any, every user also gets Read on the
    /// groups of shared subscriptions, because Mosquitto requires no right for sharing.
    pub acls: Vec<Acl>,
    /// Warnings about lines that are imported but may not do what the author expects.
    pub warnings: Vec<LineNote>,
}

struct Parser {
    /// The principal of `topic` lines.
    user: Principal,
    acls: BTreeSet<Acl>,
    warnings: Vec<LineNote>,
    /// The line number and filter of each `topic` line that allows.
    topic_allows: Vec<(usize, String)>,
    /// The line number and filter of each `pattern` line that denies.
    pattern_denies: Vec<(usize, String)>,
}

/// Parses an ACL file into the equivalent ACLs.
///
/// # Errors
/// A line is malformed, or has no equivalent that grants the same rights.
pub fn parse_acls(file: &[u8]) -> Result<AclFile, BadLines> {
    let mut parser = Parser {
        user: Principal::anonymous(),
        acls: BTreeSet::new(),
        warnings: Vec::new(),
        topic_allows: Vec::new(),
        pattern_denies: Vec::new(),
    };
    for_each_line(file, |line, text| parser.line(line, text))?;
    Ok(parser.finish())
}

pub(super) fn filter_rule(
    principal: &str,
    filter: &str,
    operation: Operation,
    permission: Permission,
) -> Acl {
    Acl {
        principal: principal.to_owned(),
        resource: ResourceType::Topic,
        name: format!("{FILTER_PREFIX}{filter}"),
        pattern: PatternType::Literal,
        host: "*".to_owned(),
        operation,
        permission,
    }
}

/// Returns the rule that lets every user join every shared subscription.
pub(super) fn shared_groups_rule() -> Acl {
    Acl {
        principal: EVERY_USER.to_owned(),
        resource: ResourceType::Group,
        name: FILTER_PREFIX.to_owned(),
        pattern: PatternType::Prefixed,
        host: "*".to_owned(),
        operation: Operation::Read,
        permission: Permission::Allow,
    }
}

/// Splits `text` into the first word and the rest, without leading blanks.
fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(BLANKS).unwrap_or((text, ""));
    (word, rest.trim_start_matches(BLANKS))
}

fn access(word: &str) -> Option<Access> {
    match word {
        "read" => Some((Permission::Allow, &[Operation::Read])),
        "write" => Some((Permission::Allow, &[Operation::Write])),
        "readwrite" => Some(READ_WRITE),
        "deny" => Some((Permission::Deny, &[Operation::All])),
        _ => None,
    }
}

fn user(name: &str) -> Result<Principal, String> {
    match name {
        "" => Err("`user` needs a name".to_owned()),
        "*" | "ANONYMOUS" => Err(format!(
            "Mosquitto reads `{name}` as the name of one user, but here it stands for others"
        )),
        _ => Ok(Principal::user(name)),
    }
}

/// Rejects `%u` and `%c` in a `topic` line: Mosquitto reads plain text there, but Mainstem would
/// substitute.
fn check_no_placeholder(filter: &str) -> Result<(), String> {
    match PLACEHOLDERS.into_iter().find(|one| filter.contains(one)) {
        Some(placeholder) => Err(format!(
            "Mosquitto does not replace {placeholder} in a `topic` line, but a rule here would: \
             use `pattern`, or write the name"
        )),
        None => Ok(()),
    }
}

/// Whether some topic could match both filters, for some user and client id.
pub(super) fn may_overlap(one: &str, other: &str) -> bool {
    let is_any = |level: &str| level == "+" || PLACEHOLDERS.iter().any(|one| level.contains(one));
    let mut one = one.split('/');
    let mut other = other.split('/');
    loop {
        match (one.next(), other.next()) {
            (Some("#"), _) | (_, Some("#")) | (None, None) => return true,
            (Some(a), Some(b)) if a == b || is_any(a) || is_any(b) => {}
            _ => return false,
        }
    }
}

// === impl Parser ===

impl Parser {
    fn line(&mut self, line: usize, text: &str) -> Result<(), String> {
        let (keyword, rest) = first_word(text);
        match keyword {
            "user" => self.user = user(rest)?,
            "topic" | "pattern" => {
                // Mosquitto splits at spaces only, and would find no access word.
                if text.split(' ').filter(|word| !word.is_empty()).count() == 2
                    && text.trim_start_matches(keyword).starts_with(' ')
                    && rest.contains('\t')
                {
                    let reason = "Mosquitto reads this tab as part of the topic: use a space";
                    return Err(reason.to_owned());
                }
                self.rule(line, rest, keyword == "pattern")?;
            }
            // The error does not quote the line, because the file may be a password file.
            _ => return Err("expected `user`, `topic` or `pattern`".to_owned()),
        }
        Ok(())
    }

    fn rule(&mut self, line: usize, text: &str, is_pattern: bool) -> Result<(), String> {
        let (word, rest) = first_word(text);
        let ((permission, operations), filter) = match (access(word), rest) {
            _ if word.is_empty() => return Err("the topic is missing".to_owned()),
            (None, "") => (READ_WRITE, word),
            (Some(_), "") => {
                let text = format!("`{word}` is imported as a topic, with read and write access");
                self.warnings.push(LineNote { line, text });
                (READ_WRITE, word)
            }
            (Some(access), filter) => (access, filter),
            (None, _) => {
                let reason = "expected `read`, `write`, `readwrite` or `deny` before the topic";
                return Err(reason.to_owned());
            }
        };
        if !is_pattern {
            check_no_placeholder(filter)?;
        }

        let principal = if is_pattern {
            EVERY_USER
        } else {
            &*self.user.0
        };
        for operation in operations {
            let acl = filter_rule(principal, filter, *operation, permission);
            Authorizer::validate(&acl).map_err(|error| error.message)?;
            self.acls.insert(acl);
        }

        match (is_pattern, permission) {
            (false, Permission::Allow) => self.topic_allows.push((line, filter.to_owned())),
            (true, Permission::Deny) => self.pattern_denies.push((line, filter.to_owned())),
            _ => {}
        }
        Ok(())
    }

    fn finish(mut self) -> AclFile {
        // Mosquitto checks a user's own lines first. In Mainstem a Deny wins by default, which
        // grants less.
        for (line, denied) in self.pattern_denies {
            let overridden = self
                .topic_allows
                .iter()
                .find(|(_, allowed)| may_overlap(allowed, &denied));
            if let Some((allow, _)) = overridden {
                let text = format!(
                    "this deny overrides `topic` lines such as line {allow}; in Mosquitto they win, \
                     as they do here with mqtt.allow.user.exception=true"
                );
                self.warnings.push(LineNote { line, text });
            }
        }
        self.warnings.sort_by_key(|warning| warning.line);
        if !self.acls.is_empty() {
            self.acls.insert(shared_groups_rule());
        }
        AclFile {
            acls: self.acls.into_iter().collect(),
            warnings: self.warnings,
        }
    }
}
