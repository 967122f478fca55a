//! Validation and matching of MQTT topic names and filters (MQTT 5.0 section 4.7).

use mainstem_record::fields::all_bytes;

/// The longest topic name or filter, in bytes of UTF-8: MQTT's strings carry a 16-bit length.
pub const TOPIC_BYTES_MAX: usize = 65_535;

/// The prefix of a shared subscription (MQTT 5.0 section 4.8.2).
const SHARE_PREFIX: &str = "$share/";

/// The first levels that are reserved for the broker.
const RESERVED_LEVELS: [&str; 4] = ["$SYS", "$share", "$replay", "$CONTROL"];

/// Whether `text` has a control character or a Unicode noncharacter, or is not UTF-8. A receiver may
/// treat them as a malformed packet (MQTT 5.0 section 1.5.4), and libmosquitto does.
#[inline]
pub fn has_control_character(text: &[u8]) -> bool {
    if all_bytes(text, |byte| matches!(byte, b' '..=b'~')) {
        return false;
    }
    let is_disallowed = |character: char| {
        let code = u32::from(character);
        character.is_control() || (0xFDD0..=0xFDEF).contains(&code) || code & 0xFFFE == 0xFFFE
    };
    std::str::from_utf8(text).map_or(true, |text| text.contains(is_disallowed))
}

/// Whether only the broker may publish to `topic`. Applications may use other `$` topics, and the
/// topic on which a bridge reports its state.
#[inline]
pub fn is_reserved(topic: &str) -> bool {
    // The client id in between may have slashes.
    let is_bridge_state = || {
        let rest = topic.strip_prefix("$SYS/broker/connection/");
        rest.is_some_and(|rest| rest.ends_with("/state"))
    };
    topic.starts_with('$')
        && RESERVED_LEVELS.contains(&split_first_level(topic).0)
        && !is_bridge_state()
}

/// Whether `topic` is legal, and may be sent to any client.
#[inline]
pub fn is_safe_name(topic: &str) -> bool {
    is_legal_name(topic) && !has_control_character(topic.as_bytes())
}

/// Whether `topic` may name a message: not empty, at most 65,535 bytes, no wildcard, no NUL.
pub fn is_legal_name(topic: &str) -> bool {
    let is_legal = |byte: u8| (byte != b'+') & (byte != b'#') & (byte != 0);
    !topic.is_empty() && topic.len() <= TOPIC_BYTES_MAX && all_bytes(topic.as_bytes(), is_legal)
}

/// Whether `filter` is a legal topic filter: `+` fills a level, `#` fills the last one.
pub fn is_legal_filter(filter: &str) -> bool {
    if filter.is_empty() || filter.len() > TOPIC_BYTES_MAX || filter.contains('\0') {
        return false;
    }
    let mut levels = filter.split('/').peekable();
    while let Some(level) = levels.next() {
        let is_last = levels.peek().is_none();
        let legal = match level {
            "+" => true,
            "#" => is_last,
            _ => !level.contains(['+', '#']),
        };
        if !legal {
            return false;
        }
    }
    true
}

/// The number of levels: one more than the number of `/`.
#[inline]
pub fn level_count(topic: &str) -> usize {
    topic.bytes().filter(|byte| *byte == b'/').count() + 1
}

/// Splits a topic at the first `/`. The second part is `None` if there is no slash.
#[inline]
pub fn split_first_level(topic: &str) -> (&str, Option<&str>) {
    // A first level is short, and `split_once` costs more to set up than this search takes.
    match topic.bytes().position(|byte| byte == b'/') {
        Some(slash) => (&topic[..slash], Some(&topic[slash + 1..])),
        None => (topic, None),
    }
}

/// Whether `filter` (legal) matches the topic name `topic`.
pub fn matches(filter: &str, topic: &str) -> bool {
    if topic.starts_with('$') && filter.starts_with(['+', '#']) {
        return false;
    }
    let mut names = topic.split('/');
    for level in filter.split('/') {
        if level == "#" {
            return true;
        }
        match names.next() {
            Some(name) if level == "+" || level == name => {}
            _ => return false,
        }
    }
    names.next().is_none()
}

/// A parsed filter from SUBSCRIBE.
#[derive(Debug, PartialEq, Eq)]
pub enum ParsedFilter<'a> {
    /// An ordinary filter.
    Plain(&'a str),
    /// `$share/{group}/{filter}`.
    Shared {
        /// The name of the group.
        group: &'a str,
        /// The filter that the group shares.
        filter: &'a str,
    },
}

/// Parses a filter from SUBSCRIBE. Returns `None` for an illegal filter.
pub fn parse_filter(filter: &str) -> Option<ParsedFilter<'_>> {
    let parsed = match filter.strip_prefix(SHARE_PREFIX) {
        None if filter == "$share" => return None,
        None => ParsedFilter::Plain(filter),
        Some(rest) => {
            let (group, filter) = rest.split_once('/')?;
            if group.is_empty() || group.contains(['+', '#']) {
                return None;
            }
            ParsedFilter::Shared { group, filter }
        }
    };
    let (ParsedFilter::Plain(plain) | ParsedFilter::Shared { filter: plain, .. }) = &parsed;
    is_legal_filter(plain).then_some(parsed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_match_as_the_specification_says() {
        for (filter, topic, expected) in [
            ("sport/tennis/player1/#", "sport/tennis/player1", true),
            (
                "sport/tennis/player1/#",
                "sport/tennis/player1/score/wimbledon",
                true,
            ),
            ("sport/tennis/+", "sport/tennis/player1/ranking", false),
            ("sport/+", "sport", false),
            ("sport/+", "sport/", true),
            ("+/+", "/finance", true),
            ("/+", "/finance", true),
            ("+", "/finance", false),
            ("#", "$SYS/x", false),
            ("+/x", "$SYS/x", false),
            ("$SYS/#", "$SYS/x", true),
            ("é/1", "é/1", true),
            ("a", "a/b", false),
        ] {
            assert_eq!(matches(filter, topic), expected, "{filter} {topic}");
        }
    }

    #[test]
    fn only_the_brokers_own_dollar_topics_are_reserved() {
        for topic in [
            "$SYS",
            "$SYS/broker/version",
            "$SYS/broker/connection/state",
            "$share/g/t",
            "$replay/1h/t",
            "$CONTROL/x",
        ] {
            assert!(is_reserved(topic), "{topic}");
        }
        for topic in [
            "$aws/things/x",
            "$SYSTEM/x",
            "$",
            "a/$SYS",
            "$SYS/broker/connection/edge.up/state",
            "$SYS/broker/connection/site/edge/state",
        ] {
            assert!(!is_reserved(topic), "{topic}");
        }
    }

    #[test]
    fn illegal_filters_are_refused() {
        for filter in [
            "",
            "a/#/b",
            "a+",
            "+a/b",
            "a#",
            "$share/g",
            "$share//x",
            "$share/a+b/x",
            "$share/g/",
            "a\0",
        ] {
            assert_eq!(parse_filter(filter), None, "{filter:?}");
        }
        assert_eq!(
            parse_filter("$share/g/a/+"),
            Some(ParsedFilter::Shared {
                group: "g",
                filter: "a/+"
            })
        );
        assert_eq!(parse_filter("+/a/#"), Some(ParsedFilter::Plain("+/a/#")));
        assert!(!is_legal_name("a/+") && !is_legal_name("") && is_legal_name("/"));
    }
}
