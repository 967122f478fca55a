//! The syntax of `$replay/FROM/FILTER`, and the start of such a subscription.

use crate::{
    limits::REPLAY_FILTER_BYTES_MAX,
    topic::{self, ParsedFilter},
};

/// The first level of a replay.
pub const REPLAY_LEVEL: &str = "$replay";
/// The filter of the ACL that grants history.
pub const ALL_REPLAYS: &str = "$replay/#";

/// The FROM of a replay.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Since {
    /// All stored messages.
    Earliest,
    /// This many milliseconds before the SUBSCRIBE.
    Ago(i64),
    /// Milliseconds since the Unix epoch.
    Epoch(i64),
}

/// The identity and start time of a replay subscription.
#[derive(Debug, PartialEq, Eq)]
pub struct ReplayStart {
    /// A number that is unique in this process, and identifies the replay in the trie and in the
    /// session's inbox.
    pub number: u64,
    /// The lowest timestamp with which a record from before the SUBSCRIBE belongs to the replay.
    pub from_ms: i64,
}

/// Parses a filter from SUBSCRIBE into the FROM of a replay, if any, and the remaining filter.
/// Returns `None` for an illegal filter, which includes any nesting of `$replay` with itself or
/// `$share`.
pub fn parse_subscription(full: &str) -> Option<(Option<Since>, ParsedFilter<'_>)> {
    let (since, parsed) = match topic::split_first_level(full) {
        (REPLAY_LEVEL, rest) if full.len() <= REPLAY_FILTER_BYTES_MAX => {
            let (since, filter) = rest?.split_once('/')?;
            (Some(Since::parse(since)?), topic::parse_filter(filter)?)
        }
        _ => (None, topic::parse_filter(full)?),
    };
    let filter = match parsed {
        ParsedFilter::Shared { .. } if since.is_some() => return None,
        ParsedFilter::Plain(filter) | ParsedFilter::Shared { filter, .. } => filter,
    };
    (topic::split_first_level(filter).0 != REPLAY_LEVEL).then_some((since, parsed))
}

// === impl Since ===

impl Since {
    fn parse(text: &str) -> Option<Self> {
        if text == "earliest" {
            return Some(Self::Earliest);
        }
        let digits = text.bytes().take_while(u8::is_ascii_digit).count();
        let (number, unit) = text.split_at(digits);
        let number: i64 = number.parse().ok()?;
        let unit_ms = match unit {
            "" => return Some(Self::Epoch(number)),
            "s" => 1000,
            "m" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            _ => return None,
        };
        number.checked_mul(unit_ms).map(Self::Ago)
    }

    /// The lowest timestamp of the history, for a SUBSCRIBE at `now_ms`.
    pub fn resolve(self, now_ms: i64) -> i64 {
        match self {
            Self::Earliest => i64::MIN,
            Self::Ago(ms) => now_ms.saturating_sub(ms),
            Self::Epoch(ms) => ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_form_of_from_is_read() {
        for (from, from_ms) in [
            ("earliest", i64::MIN),
            ("0s", 1_000_000_000),
            ("90s", 999_910_000),
            ("15m", 999_100_000),
            ("2h", 992_800_000),
            ("7d", 395_200_000),
            ("1700000000000", 1_700_000_000_000),
        ] {
            let full = format!("$replay/{from}/a/+");
            let (since, parsed) = parse_subscription(&full).expect("legal");
            assert_eq!(parsed, ParsedFilter::Plain("a/+"));
            assert_eq!(
                since.map(|since| since.resolve(1_000_000_000)),
                Some(from_ms)
            );
        }
        let other = parse_subscription("$replays/1h/a");
        assert_eq!(other, Some((None, ParsedFilter::Plain("$replays/1h/a"))));
    }

    #[test]
    fn bad_replays_are_rejected() {
        let long = format!("$replay/1h/{}", "a".repeat(REPLAY_FILTER_BYTES_MAX));
        for full in [
            "$replay",
            "$replay/#",
            "$replay/1h",
            "$replay/1h/",
            "$replay//a",
            "$replay/+/a",
            "$replay/h/a",
            "$replay/-1/a",
            "$replay/1.5h/a",
            "$replay/1w/a",
            "$replay/1é/a",
            "$replay/9223372036854775808/a",
            "$replay/9223372036854775807d/a",
            "$replay/1h/a/#/b",
            "$replay/1h/$replay/1h/a",
            "$replay/1h/$share/g/a",
            "$share/g/$replay/1h/a",
            &long,
        ] {
            assert_eq!(parse_subscription(full), None, "{full}");
        }
    }
}
