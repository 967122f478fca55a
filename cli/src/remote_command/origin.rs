//! Parses a position in a partition, as given to `--from` and `--to`.

use chrono::{DateTime, NaiveDate, NaiveTime};
use mainstem_broker::operator_api::Origin;
use mainstem_env::Env;

const EXPECTED: &str = "expected earliest, latest, an offset, an age such as 15m (s, m, h or d), \
    a time such as 2026-01-31T08:00:00Z, a date such as 2026-01-31, or @MILLISECONDS";

/// Parses a position for clap. An age counts back from this machine's clock.
pub(super) fn parse(text: &str) -> Result<Origin, &'static str> {
    parse_at(text, Env::real().wall_ms()).ok_or(EXPECTED)
}

fn parse_at(text: &str, now_ms: i64) -> Option<Origin> {
    match text {
        "earliest" => return Some(Origin::Earliest),
        "latest" => return Some(Origin::Latest),
        _ => {}
    }
    if let Some(offset) = number(text) {
        return Some(Origin::Offset(offset));
    }
    let time_ms = match text.strip_prefix('@') {
        Some(digits) => number(digits)?,
        None => age_ms(text).map_or_else(|| calendar_ms(text), |age| Some(now_ms - age))?,
    };
    // Kafka's protocol gives negative timestamps special meanings.
    Some(Origin::TimeMs(time_ms.max(0)))
}

/// Parses digits only, because a sign would suggest a relative offset.
fn number(text: &str) -> Option<i64> {
    let is_digits = text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_digits)
}

fn age_ms(text: &str) -> Option<i64> {
    let units = [('s', 1), ('m', 60), ('h', 3_600), ('d', 86_400)];
    units
        .into_iter()
        .find_map(|(unit, seconds)| number(text.strip_suffix(unit)?)?.checked_mul(seconds * 1_000))
}

/// Parses an RFC 3339 time, or a date as the start of that day in UTC.
fn calendar_ms(text: &str) -> Option<i64> {
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Some(time.timestamp_millis());
    }
    // chrono would read `26-01-31` as a date in the first century.
    let day: NaiveDate = text.parse().ok().filter(|_| text.find('-') == Some(4))?;
    Some(day.and_time(NaiveTime::MIN).and_utc().timestamp_millis())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NEW_YEAR_MS: i64 = 1_767_225_600_000;

    #[test]
    fn every_form_of_a_time_names_the_same_instant() {
        for text in [
            "2026-01-01",
            "2026-01-01T00:00:00.000Z",
            "2026-01-01T01:00:00+01:00",
            "@1767225600000",
            "86400s",
            "1440m",
            "24h",
            "1d",
        ] {
            let origin = parse_at(text, NEW_YEAR_MS + 86_400_000);
            assert_eq!(origin, Some(Origin::TimeMs(NEW_YEAR_MS)), "{text}");
        }
        assert_eq!(parse_at("99999d", NEW_YEAR_MS), Some(Origin::TimeMs(0)));
    }

    #[test]
    fn ambiguous_and_overflowing_places_are_rejected() {
        for text in [
            "",
            "-1",
            "+1",
            "@",
            "1.5h",
            "26-01-01",
            "2026-02-30",
            "2026-01-01T00:00:00",
            "9223372036854775808",
            "9223372036854775807d",
        ] {
            assert_eq!(parse_at(text, NEW_YEAR_MS), None, "{text}");
        }
    }
}
