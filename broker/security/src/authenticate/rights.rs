//! Parses the rules and roles in a service's answer or a token's claims, in EMQX's formats.
//!
//! An unknown rule is an error and is never skipped, because it might be the rule that restricts
//! access.
//!
//! An unknown key fails the login too, even `priority`, because only its place orders a rule. So
//! does an unknown placeholder, or a topic that begins with a prefix such as `$share`.

use mainstem_broker_core::{LoginRights, LoginRule};
use mainstem_broker_mapping::{filter, topic};
use mainstem_config::Config;
use serde_json::{Map, Value};

use crate::{
    ACL_NAME_BYTES_MAX, FILTER_LEVELS_MAX, USER_NAME_BYTES_MAX,
    authorize::{ANY_QOS, ATTRIBUTE, CLIENT_ID, USER_NAME},
    users::check_roles,
};

/// The maximum number of rules of one login.
const RULES_MAX: usize = 1000;
const RULE_KEYS: [&str; 6] = ["permission", "action", "topic", "topics", "qos", "retain"];
/// The columns of a database's row that cannot narrow a rule. Any other key might, as `ipaddr` does in EMQX.
const IGNORED_KEYS: &str = "id _id uuid rule_id name comment description note \
                            created created_at updated updated_at createdAt updatedAt";
/// The prefixes that can precede a filter in SUBSCRIBE. Rules apply to the filter after the prefix.
const PREFIXES: [&str; 2] = ["$share", "$replay"];
/// The further prefixes under `mqtt.emqx.topics`. Without that setting, these are ordinary first
/// levels.
const EMQX_PREFIXES: [&str; 2] = ["$queue", "$delayed"];

/// The reason why a login's rules or roles are not understood.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RightsError {
    #[error("`acl` must be a list or an object")]
    AclType,
    #[error("`client_attrs` makes a topic of `acl` too long")]
    FilledTopicTooLong,
    #[error("`roles` must be a list of names")]
    RolesType,
    #[error("the keys of `acl` are `pub`, `sub` and `all`")]
    OlderKey,
    #[error("each key of `acl` must have a list of topics")]
    OlderTopics,
    #[error("{0}")]
    Roles(String),
    #[error("`acl` has more than {RULES_MAX} rules")]
    TooManyRules,
    #[error("rule {number} of `acl`: {error}")]
    Rule { number: usize, error: RuleError },
    #[error("`acl`: {0}")]
    OlderRule(RuleError),
    #[error("a rule of `acl` must name the topic behind {0}, without that prefix")]
    EmqxPrefix(String),
}

/// The reason why one entry of `acl` is not understood.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RuleError {
    #[error("it is not an object")]
    NotAnObject,
    #[error(
        "it has a key that might narrow it, other than `permission`, `action`, `topic`, `topics`, \
             `qos` and `retain`"
    )]
    UnknownKey,
    #[error("`action` must be publish, subscribe or all")]
    Action,
    #[error("it needs either the text `topic` or the list `topics`")]
    Topics,
    #[error("`permission` must be allow or deny")]
    Permission,
    #[error("`qos` must list one or more of 0, 1 and 2")]
    Qos,
    #[error("`retain` must be true or false")]
    Retain,
    #[error("the topic is too long, or has too many levels")]
    TopicTooLong,
    #[error("the topic is not a valid topic filter")]
    InvalidFilter,
    #[error(
        "the topic has a placeholder other than ${{clientid}}, ${{username}} and ${{client_attrs.NAME}}"
    )]
    UnknownPlaceholder,
    #[error("the topic must have ${{username}} for %u, and ${{clientid}} for %c")]
    StoredPlaceholder,
    #[error("the topic must be the filter behind $share/GROUP or $replay/FROM")]
    Prefix,
}

/// The packets that a rule applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RuleActions {
    Publish,
    Subscribe,
    All,
}

/// Rejects rules that name an EMQX prefix. Such a rule could never match, because topics are
/// checked without the prefix.
pub(super) fn check_prefixes(rights: &LoginRights, config: &Config) -> Result<(), RightsError> {
    let mut levels = rights
        .rules
        .iter()
        .map(|rule| topic::split_first_level(&rule.topic).0);
    match levels.find(|level| config.mqtt.emqx_topics && EMQX_PREFIXES.contains(level)) {
        Some(level) => Err(RightsError::EmqxPrefix(level.to_owned())),
        None => Ok(()),
    }
}

/// Parses `acl` and `roles`, and fills in the `attributes` of `client_attrs`. Each argument may be
/// null. The error quotes nothing from the input.
pub(crate) fn parse(
    acl: &Value,
    roles: &Value,
    attributes: &Value,
) -> Result<LoginRights, RightsError> {
    let written = match acl {
        Value::Null => Vec::new(),
        Value::Array(rules) => list(rules)?,
        Value::Object(topics) => older_list(topics)?,
        _ => return Err(RightsError::AclType),
    };

    let mut rules = Vec::new();
    for rule in written {
        // `eq` takes an attribute literally, and a deny also covers the filled topic.
        if rule.is_exact && rule.topic.contains(ATTRIBUTE) {
            rules.push(rule.clone());
            if rule.is_allow {
                continue;
            }
        }
        rules.extend(with_attributes(rule, attributes));
    }
    if rules
        .iter()
        .any(|rule| rule.topic.len() > ACL_NAME_BYTES_MAX)
    {
        return Err(RightsError::FilledTopicTooLong);
    }

    let roles = texts(roles)
        .ok_or(RightsError::RolesType)?
        .into_iter()
        .map(str::to_owned)
        .collect();
    Ok(LoginRights {
        roles: check_roles(roles).map_err(|error| RightsError::Roles(error.message))?,
        rules,
        allows_all: false,
        // As in EMQX, the older form lists all that is allowed.
        denies_rest: acl.is_object(),
        is_of_service: false,
    })
}

/// Parses a boolean, which may also be a number or a text, as services send it that read a
/// database.
pub(super) fn boolean(value: &Value) -> Option<bool> {
    match (value.as_str(), value.as_u64()) {
        (Some("true" | "1"), _) | (_, Some(1)) => Some(true),
        (Some("false" | "0"), _) | (_, Some(0)) => Some(false),
        _ => value.as_bool(),
    }
}

fn texts(value: &Value) -> Option<Vec<&str>> {
    match value {
        Value::Null => Some(Vec::new()),
        _ => value.as_array()?.iter().map(Value::as_str).collect(),
    }
}

fn check_count(count: usize) -> Result<(), RightsError> {
    if count <= RULES_MAX {
        Ok(())
    } else {
        Err(RightsError::TooManyRules)
    }
}

fn list(rules: &[Value]) -> Result<Vec<LoginRule>, RightsError> {
    check_count(rules.len())?;
    let mut parsed = Vec::new();
    for (number, one) in (1_usize..).zip(rules) {
        parsed.extend(rule(one).map_err(|error| RightsError::Rule { number, error })?);
        check_count(parsed.len())?;
    }
    Ok(parsed)
}

/// Fills the attributes into a rule's topic. A missing or unusable attribute never grants more: an
/// allow is dropped, and a deny covers everything from that level on.
fn with_attributes(mut rule: LoginRule, attributes: &Value) -> Option<LoginRule> {
    let mut from = 0;
    while let Some(start) = rule.topic[from..].find(ATTRIBUTE).map(|at| from + at) {
        let end = start + rule.topic[start..].find('}')?;
        let value = match &attributes[&rule.topic[start + ATTRIBUTE.len()..end]] {
            Value::String(text) => text.clone(),
            Value::Number(number) => number.to_string(),
            _ => String::new(),
        };
        let is_usable = filter::is_safe_value(&value)
            && value.len() <= USER_NAME_BYTES_MAX
            && !value.contains(|char: char| char.is_control() || "${".contains(char));
        if !is_usable {
            let level = rule.topic[..start].rfind('/').map_or(0, |at| at + 1);
            rule.topic.replace_range(level.., "#");
            rule.is_exact = false;
            return Some(rule).filter(|rule| !rule.is_allow);
        }
        rule.topic.replace_range(start..=end, &value);
        from = start + value.len();
    }
    Some(rule)
}

fn older_list(topics: &Map<String, Value>) -> Result<Vec<LoginRule>, RightsError> {
    let mut rules = Vec::new();
    for (action, topics) in topics {
        let action = actions(action).ok_or(RightsError::OlderKey)?;
        let topics = texts(topics).ok_or(RightsError::OlderTopics)?;
        check_count(rules.len() + topics.len())?;
        for text in topics {
            rules.push(allow(action, text).map_err(RightsError::OlderRule)?);
        }
    }
    Ok(rules)
}

fn actions(name: &str) -> Option<RuleActions> {
    match name {
        "publish" | "pub" => Some(RuleActions::Publish),
        "subscribe" | "sub" => Some(RuleActions::Subscribe),
        "all" => Some(RuleActions::All),
        _ => None,
    }
}

/// Parses one entry of `acl` into one rule for each topic that the entry names.
fn rule(value: &Value) -> Result<Vec<LoginRule>, RuleError> {
    let mut keys = value.as_object().ok_or(RuleError::NotAnObject)?.keys();
    let is_known = |key: &str| {
        RULE_KEYS.contains(&key) || IGNORED_KEYS.split(' ').any(|ignored| ignored == key)
    };
    if !keys.all(|key| is_known(key)) {
        return Err(RuleError::UnknownKey);
    }

    let action = value["action"]
        .as_str()
        .and_then(actions)
        .ok_or(RuleError::Action)?;
    let topics = match (&value["topic"], &value["topics"]) {
        (Value::String(text), Value::Null) => Some(vec![text.as_str()]),
        (Value::Null, list @ Value::Array(_)) => texts(list),
        _ => None,
    };
    let topics = topics.ok_or(RuleError::Topics)?;

    let is_allow = match value["permission"].as_str() {
        Some("allow") => true,
        Some("deny") => false,
        _ => return Err(RuleError::Permission),
    };
    let qos = levels(&value["qos"]).ok_or(RuleError::Qos)?;
    let retain = match &value["retain"] {
        retain if retain.is_null() || retain == "all" => None,
        retain => Some(boolean(retain).ok_or(RuleError::Retain)?),
    };

    let of_topic = |text| {
        Ok(LoginRule {
            is_allow,
            qos,
            retain,
            ..allow(action, text)?
        })
    };
    topics.into_iter().map(of_topic).collect()
}

/// Parses QoS levels such as `[0, 1]`, `["0", "1"]`, `1` or `"0,1"` into bits.
fn levels(qos: &Value) -> Option<u8> {
    let add = |bits: u8, level: Option<u64>| Some(bits | 1 << level.filter(|level| *level <= 2)?);
    let bits = match qos {
        Value::Null => Some(ANY_QOS),
        Value::Array(levels) => {
            let number = |level: &Value| level.as_u64().or_else(|| level.as_str()?.parse().ok());
            levels.iter().map(number).try_fold(0, add)
        }
        Value::String(text) => {
            let mut levels = text.split(',').map(|level| level.trim().parse().ok());
            levels.try_fold(0, add)
        }
        _ => add(0, qos.as_u64()),
    };
    bits.filter(|bits| *bits != 0)
}

fn allow(actions: RuleActions, text: &str) -> Result<LoginRule, RuleError> {
    let exact = text.strip_prefix("eq ");
    let filter = exact.unwrap_or(text);
    if filter.len() > ACL_NAME_BYTES_MAX || topic::level_count(filter) > FILTER_LEVELS_MAX {
        return Err(RuleError::TopicTooLong);
    }
    if !topic::is_legal_filter(filter) {
        return Err(RuleError::InvalidFilter);
    }

    let is_attribute = |rest: &str| {
        let name = rest
            .strip_prefix(ATTRIBUTE)
            .and_then(|rest| rest.split_once('}'));
        name.is_some_and(|(name, _)| !name.contains(['/', '$']))
    };
    let is_known = |rest: &str| {
        rest.starts_with(CLIENT_ID) || rest.starts_with(USER_NAME) || is_attribute(rest)
    };
    let mut placeholders = filter.match_indices("${");
    if exact.is_none() && !placeholders.all(|(at, _)| is_known(&filter[at..])) {
        return Err(RuleError::UnknownPlaceholder);
    }

    // A deny with the placeholder of a stored ACL would match nothing.
    if exact.is_none() && filter.split('/').any(|level| matches!(level, "%u" | "%c")) {
        return Err(RuleError::StoredPlaceholder);
    }
    if PREFIXES.contains(&topic::split_first_level(filter).0) {
        return Err(RuleError::Prefix);
    }

    Ok(LoginRule {
        is_allow: true,
        on_publish: actions != RuleActions::Subscribe,
        on_subscribe: actions != RuleActions::Publish,
        is_exact: exact.is_some(),
        qos: ANY_QOS,
        retain: None,
        topic: filter.to_owned(),
    })
}
