//! `ssl.principal.mapping.rules`: from a certificate's subject to a user name, as in Kafka.
//!
//! ```text
//! rules = rule *("," rule)
//! rule  = "DEFAULT" / "MOSQUITTO_IDENTITY" / "MOSQUITTO_SUBJECT"
//!       / "RULE:" pattern "/" replacement "/" ["L" / "U"]
//! ```
//!
//! A backslash escapes the next character, so `\/` does not end a part; a comma inside a part needs no
//! escape. The first rule whose pattern matches the whole subject decides.

use regex_lite::{Captures, Regex};
use x509_parser::{parse_x509_certificate, x509::X509Name};

use super::mosquitto_names;

/// Parsed mapping rules.
#[derive(Debug, Clone)]
pub struct PrincipalMapper(Vec<Rule>);

/// A syntax error in the mapping rules.
#[derive(Debug, thiserror::Error)]
#[error("invalid rule {number}: {problem}")]
pub struct RuleError {
    /// The position of the invalid rule, counted from 1.
    number: usize,
    problem: RuleProblem,
}

#[derive(Debug, Clone)]
enum Rule {
    /// The subject itself.
    Default,
    /// One of Mosquitto's user names, which is derived from the encoded subject.
    Mosquitto(fn(&X509Name<'_>) -> Option<String>),
    Rewrite {
        /// `pattern`, anchored at both ends.
        whole: Regex,
        pattern: Regex,
        replacement: Vec<Piece>,
        change_case: fn(&str) -> String,
    },
}

#[derive(Debug, Clone)]
enum Piece {
    Literal(char),
    Group(usize),
}

/// The reason why one mapping rule is invalid.
#[derive(Debug, thiserror::Error)]
enum RuleProblem {
    #[error(
        "expected RULE:pattern/replacement/[LU] or DEFAULT, separated by commas, or \
         MOSQUITTO_IDENTITY or MOSQUITTO_SUBJECT"
    )]
    Syntax,
    #[error("its pattern is invalid or not supported: {0}")]
    Pattern(regex_lite::Error),
    #[error(r"a $ in its replacement names no group; write \$ for the character")]
    UnknownGroup,
}

// === impl PrincipalMapper ===

impl PrincipalMapper {
    /// Parses rules in Kafka's syntax.
    ///
    /// # Errors
    /// There is no rule, or one is malformed or uses look-around or back references in its pattern.
    pub fn parse(text: &str) -> Result<Self, RuleError> {
        let mut rules = Vec::new();
        let mut rest = text;
        loop {
            rest = rest.trim_start_matches(|c: char| c == ',' || c.is_whitespace());
            if rest.is_empty() && !rules.is_empty() {
                return Ok(Self(rules));
            }
            let number = rules.len() + 1;
            let rule = Rule::parse(&mut rest).map_err(|problem| RuleError { number, problem })?;
            rules.push(rule);
        }
    }

    /// The user name of a subject in the form of RFC 2253; `None` if no rule matches.
    /// Mosquitto's rules need the certificate, so they match nothing here.
    pub fn user(&self, subject: &str) -> Option<String> {
        self.user_of(&[], subject)
    }

    /// As [`Self::user`], for the certificate that has this subject.
    pub(super) fn user_of(&self, der: &[u8], subject: &str) -> Option<String> {
        self.0.iter().find_map(|rule| rule.apply(der, subject))
    }
}

// === impl Rule ===

impl Rule {
    /// Parses one rule from the start of `rest`, up to the following comma.
    fn parse(rest: &mut &str) -> Result<Self, RuleProblem> {
        let rule = if take(rest, "DEFAULT") {
            Self::Default
        } else if take(rest, "MOSQUITTO_IDENTITY") {
            Self::Mosquitto(mosquitto_names::identity)
        } else if take(rest, "MOSQUITTO_SUBJECT") {
            Self::Mosquitto(mosquitto_names::whole_subject)
        } else {
            Self::parse_rewrite(rest)?
        };
        *rest = rest.trim_start();
        if rest.is_empty() || rest.starts_with(',') {
            Ok(rule)
        } else {
            Err(RuleProblem::Syntax)
        }
    }

    fn parse_rewrite(rest: &mut &str) -> Result<Self, RuleProblem> {
        if !take(rest, "RULE:") {
            return Err(RuleProblem::Syntax);
        }

        let pattern = take_part(rest).ok_or(RuleProblem::Syntax)?;
        let replacement = take_part(rest).ok_or(RuleProblem::Syntax)?;
        let change_case: fn(&str) -> String = if take(rest, "L") {
            str::to_lowercase
        } else if take(rest, "U") {
            str::to_uppercase
        } else {
            str::to_owned
        };

        let compile = |text: &str| Regex::new(text).map_err(RuleProblem::Pattern);
        let anchored = format!(r"\A(?:{pattern})\z");
        let pattern = compile(pattern)?;
        let whole = compile(&anchored)?;
        Ok(Self::Rewrite {
            replacement: parse_replacement(replacement, &pattern)?,
            whole,
            pattern,
            change_case,
        })
    }

    fn apply(&self, der: &[u8], subject: &str) -> Option<String> {
        if let Self::Mosquitto(name) = self {
            let (_, certificate) = parse_x509_certificate(der).ok()?;
            return name(certificate.subject());
        }
        let Self::Rewrite {
            whole,
            pattern,
            replacement,
            change_case,
        } = self
        else {
            return Some(subject.to_owned());
        };

        let expand = |groups: &Captures<'_>| {
            let mut name = String::new();
            for piece in replacement {
                match piece {
                    Piece::Literal(c) => name.push(*c),
                    Piece::Group(index) => {
                        name.push_str(groups.get(*index).map_or("", |group| group.as_str()))
                    }
                }
            }
            name
        };

        // Kafka too tests the whole subject, and then replaces every match of the unanchored pattern.
        whole
            .is_match(subject)
            .then(|| change_case(&pattern.replace_all(subject, expand)))
    }
}

/// Removes `prefix` from `rest`, and returns whether it was there.
fn take(rest: &mut &str, prefix: &str) -> bool {
    rest.strip_prefix(prefix)
        .map(|after| *rest = after)
        .is_some()
}

/// Removes and returns the text before the first unescaped slash of `rest`. The slash is removed
/// too.
fn take_part<'a>(rest: &mut &'a str) -> Option<&'a str> {
    let mut is_escaped = false;
    let end = rest.find(|c| {
        let ends = c == '/' && !is_escaped;
        is_escaped = c == '\\' && !is_escaped;
        ends
    })?;
    let part = &rest[..end];
    *rest = &rest[end + 1..];
    Some(part)
}

/// Parses a replacement in Java's syntax: `$1`, `${name}`, and a backslash before a literal
/// character.
fn parse_replacement(text: &str, pattern: &Regex) -> Result<Vec<Piece>, RuleProblem> {
    let groups = pattern.captures_len() - 1;
    let digit = |c: &char| c.to_digit(10).map(|digit| digit as usize);

    let mut pieces = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        let piece = match (c, chars.peek().and_then(digit)) {
            ('\\', _) => Piece::Literal(chars.next().ok_or(RuleProblem::Syntax)?),
            // Kafka keeps a reference beyond the last group as text.
            ('$', Some(first)) if first > groups && groups > 0 => Piece::Literal(c),
            ('$', Some(first)) if first <= groups => {
                let mut index = 0;
                while let Some(longer) = chars
                    .peek()
                    .and_then(digit)
                    .map(|next| index * 10 + next)
                    .filter(|longer| *longer <= groups)
                {
                    index = longer;
                    chars.next();
                }
                Piece::Group(index)
            }
            ('$', _) => {
                let has_brace = chars.next() == Some('{');
                let name: String = chars.by_ref().take_while(|c| *c != '}').collect();
                let index = pattern
                    .capture_names()
                    .position(|known| has_brace && known == Some(&name));
                Piece::Group(index.ok_or(RuleProblem::UnknownGroup)?)
            }
            _ => Piece::Literal(c),
        };
        pieces.push(piece);
    }

    Ok(pieces)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn user(rules: &str, subject: &str) -> Option<String> {
        PrincipalMapper::parse(rules).expect(rules).user(subject)
    }

    #[test]
    fn the_first_matching_rule_decides() {
        let rules = "RULE:^CN=(.*?),OU=Services.*$/$1/L, RULE:^CN=(.*?),OU=(.*?),O=(.*?)$/$1@$2/U ,,DEFAULT";
        for (subject, expected) in [
            ("CN=Duke,OU=Services,O=Org", "duke"),
            ("CN=Duke,OU=Sales,O=Org", "DUKE@SALES"),
            ("OU=Sales,O=Org", "OU=Sales,O=Org"),
        ] {
            assert_eq!(user(rules, subject).as_deref(), Some(expected));
        }
        assert_eq!(
            user("RULE:CN=a/x/", "CN=a,O=b"),
            None,
            "a part of the subject is no match"
        );
    }

    #[test]
    fn replacements_have_javas_syntax() {
        for (rule, expected) in [
            (r"RULE:^CN=(a)\/(b)$/$2\/$1x,\$/", "b/ax,$"),
            ("RULE:^CN=(a).*$/$12$4/", "a2$4"),
            ("RULE:^CN=(?<first>a)(z)?.*$/${first}$2-$0/", "a-CN=a/b"),
        ] {
            assert_eq!(user(rule, "CN=a/b").as_deref(), Some(expected), "{rule}");
        }
    }

    #[test]
    fn a_rule_can_take_a_common_name_with_escapes() {
        let rules = r"RULE:^(?:(?:\\.|[^\\])*?[,+])??CN=((?:\\.|[^\\,+])+).*$/$1/,DEFAULT";
        for (subject, expected) in [
            (r"CN=Doe\, John,O=a", r"Doe\, John"),
            ("CN=alice,CN=Users,DC=corp", "alice"),
            ("OU=a+CN=b,O=c", "b"),
            (r"O=a\,CN\=admin", r"O=a\,CN\=admin"),
        ] {
            assert_eq!(user(rules, subject).as_deref(), Some(expected));
        }
    }

    #[test]
    fn malformed_rules_are_rejected() {
        for rules in [
            "",
            "default",
            "DEFAULT/L",
            "RULE:a",
            "RULE:a/b",
            "RULE:a/b/X",
            "RULE:a/b/LU",
            "RULE:(/b/",
            "RULE:a)(?:b/c/",
            "RULE:(?=a)a/b/",
            "RULE:a/$1/",
            "RULE:(a)/$x/",
            "DEFAULT RULE:a/b/",
        ] {
            assert!(PrincipalMapper::parse(rules).is_err(), "{rules}");
        }
        let error = PrincipalMapper::parse("DEFAULT,RULE:a").expect_err("no replacement");
        assert!(error.to_string().starts_with("invalid rule 2: "), "{error}");
    }

    proptest! {
        #[test]
        fn no_rules_panic(rules in r"(RULE:|DEFAULT|/|\\|,|\$|1|\{|\}|\(\.\*\)|é|L| ){0,12}") {
            if let Ok(mapper) = PrincipalMapper::parse(&rules) {
                mapper.user("CN=é");
            }
        }
    }
}
