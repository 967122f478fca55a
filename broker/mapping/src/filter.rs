//! Treats MQTT filters as sets of topics: cover, intersection, and the placeholders of ACL rules.
//!
//! Every filter here is legal. As in MQTT, `a/#` also matches `a`, a leading wildcard matches no
//! topic that begins with `$`, and no topic is empty.

pub use mainstem_metadata::mqtt_routes::covers;

/// The placeholder for the user's name in a rule.
pub const USER: &str = "%u";
/// The placeholder for the client id in a rule.
pub const CLIENT: &str = "%c";

/// The topic levels that a placeholder matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Value<'a> {
    /// This topic level.
    Level(&'a str),
    /// Any level, as `+` does.
    Any,
    /// No level, so the filter matches nothing.
    Nothing,
}

/// The values of the placeholders `%u` and `%c`.
#[derive(Debug, Clone, Copy)]
pub struct Values<'a> {
    /// The value of `%u`.
    pub user: Value<'a>,
    /// The value of `%c`.
    pub client: Value<'a>,
}

impl<'a> Values<'a> {
    /// Replaces the placeholders in a rule's filter. Returns `None` if the filter then matches
    /// nothing.
    pub fn resolve(&self, filter: &str) -> Option<String> {
        let levels = filter.split('/').map(|level| {
            let mut text = String::new();
            let mut is_any = false;
            for part in self.parts(level) {
                match part {
                    Value::Level(part) => text.push_str(part),
                    Value::Any => is_any = true,
                    Value::Nothing => return None,
                }
            }
            Some(if is_any { "+".to_owned() } else { text })
        });
        Some(levels.collect::<Option<Vec<_>>>()?.join("/"))
    }

    /// Whether the rule's level `own`, once resolved, overlaps `level`. This does not allocate.
    pub fn overlaps_level(&self, own: &str, level: &str) -> bool {
        let mut left = Some(level);
        let mut is_any = is_wildcard(level);
        for part in self.parts(own) {
            match part {
                Value::Level(part) => left = left.and_then(|left| left.strip_prefix(part)),
                Value::Any => is_any = true,
                Value::Nothing => return false,
            }
        }
        is_any || left.is_some_and(str::is_empty)
    }

    /// Splits a rule's level into literal text and the values of the placeholders.
    fn parts(self, mut level: &'a str) -> impl Iterator<Item = Value<'a>> {
        std::iter::from_fn(move || {
            let next = level.find(USER).into_iter().chain(level.find(CLIENT)).min();
            let end = match next {
                Some(0) => USER.len(),
                Some(start) => start,
                None => level.len(),
            };
            let (part, rest) = level.split_at(end);
            level = rest;
            match part {
                "" => None,
                USER => Some(self.user),
                CLIENT => Some(self.client),
                _ => Some(Value::Level(part)),
            }
        })
    }
}

/// Whether a level of a rule has a placeholder and something else, as `dev-%u` does.
pub fn is_mixed(level: &str) -> bool {
    !matches!(level, USER | CLIENT) && (level.contains(USER) || level.contains(CLIENT))
}

/// Whether a user name or client id can stand for a level without widening a rule.
pub fn is_safe_value(value: &str) -> bool {
    !value.is_empty() && !value.starts_with('$') && !value.contains(['/', '+', '#'])
}

/// Whether a level is `+` or `#`.
pub fn is_wildcard(level: &str) -> bool {
    matches!(level, "+" | "#")
}

/// Returns a filter for the topics that both filters match, or `None` if there is no such topic.
pub fn intersection(one: &str, other: &str) -> Option<String> {
    if excludes(one, other) || excludes(other, one) {
        return None;
    }

    let mut one = one.split('/');
    let mut other = other.split('/');
    let mut levels = Vec::new();
    loop {
        match (one.next(), other.next()) {
            (None, None) => break,
            (Some("#"), next) => {
                levels.extend(next.into_iter().chain(other));
                break;
            }
            (next, Some("#")) => {
                levels.extend(next.into_iter().chain(one));
                break;
            }
            (Some("+"), Some(level)) | (Some(level), Some("+")) => levels.push(level),
            (Some(level), Some(same)) if level == same => levels.push(level),
            _ => return None,
        }
    }

    Some(levels.join("/")).filter(|common| !common.is_empty())
}

/// Whether some topic matches both filters.
pub fn overlaps(one: &str, other: &str) -> bool {
    intersection(one, other).is_some()
}

/// Returns the filters that no other filter covers. The first of several equivalent filters is
/// kept.
pub fn without_covered(filters: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut kept: Vec<String> = Vec::new();
    for filter in filters {
        if !kept.iter().any(|other| covers(other, &filter)) {
            kept.retain(|other| !covers(&filter, other));
            kept.push(filter);
        }
    }
    kept
}

fn excludes(wild: &str, dollar: &str) -> bool {
    wild.starts_with(['+', '#']) && dollar.starts_with('$')
}
