//! Parses a position in a partition, as given to `--from` and `--to`.

use chrono::{DateTime, Local, NaiveDate, NaiveDateTime, NaiveTime};
use mainstem_admin_types::operator::Origin;
use mainstem_env::Env;
use serde_json::{Value, json};

use super::CommandError;
use crate::units;

const EXPECTED: &str = "expected earliest, latest, an offset, an age such as 1h30m (s, m, h, d or w), \
    a time such as 2026-01-31T08:00:00Z, a local time such as '2026-01-31 08:00' that occurs exactly \
    once, a date such as 2026-01-31, or @MILLISECONDS";

/// Parses a position for clap. An age counts back from this machine's clock.
pub(super) fn parse(text: &str) -> Result<Origin, &'static str> {
    parse_at(text, Env::real().wall_ms()).ok_or(EXPECTED)
}

/// Adds the end of the range from `from` to `to` to the query of a read's first page. The `tail` of
/// that page is then the end.
pub(super) fn set_end(query: &mut Value, from: Origin, to: Origin) -> Result<(), CommandError> {
    let is_empty = match (from, to) {
        (Origin::Offset(from), Origin::Offset(to)) | (Origin::TimeMs(from), Origin::TimeMs(to)) => {
            to <= from
        }
        _ => from == Origin::Latest || to == Origin::Earliest,
    };
    if is_empty {
        let text = "--to must be later than --from; the range ends before --to, so a whole day \
                    ends at the next date";
        return Err(CommandError::Usage(text.to_owned()));
    }
    match to {
        Origin::Offset(offset) => query["to_offset"] = json!(offset.to_string()),
        Origin::TimeMs(time_ms) => query["to_time_ms"] = json!(time_ms.to_string()),
        Origin::Earliest | Origin::Latest => {}
    }
    Ok(())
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
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    text.parse().ok()
}

/// Parses a duration that has a unit. A number without a unit would be an offset.
fn age_ms(text: &str) -> Option<i64> {
    if number(text.get(..1)?).is_none() || !text.ends_with(char::is_alphabetic) {
        return None;
    }
    i64::try_from(units::duration(text).ok()?.as_millis()).ok()
}

/// Parses a time, whose seconds are optional, or a date as the start of that day in UTC. A time
/// without a zone is local, because the console shows local times in that form.
fn calendar_ms(text: &str) -> Option<i64> {
    if let Ok(time) = DateTime::parse_from_rfc3339(text) {
        return Some(time.timestamp_millis());
    }
    // chrono would read `26-01-31` as a date in the first century.
    if text.find('-') != Some(4) {
        return None;
    }
    if let Ok(day) = text.parse::<NaiveDate>() {
        return Some(day.and_time(NaiveTime::MIN).and_utc().timestamp_millis());
    }
    let text = text.replacen(' ', "T", 1);
    if let Ok(time) = DateTime::parse_from_str(&text, "%Y-%m-%dT%H:%M%#z") {
        return Some(time.timestamp_millis());
    }
    let local = ["%Y-%m-%dT%H:%M:%S%.f", "%Y-%m-%dT%H:%M"]
        .into_iter()
        .find_map(|form| NaiveDateTime::parse_from_str(&text, form).ok())?;
    Some(local.and_local_timezone(Local).single()?.timestamp_millis())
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
            "2026-01-01T00:00Z",
            "2026-01-01 01:00+01:00",
            "@1767225600000",
            "23h60m",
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
            "1_000",
            "1h30",
            "+1h",
            "26-01-01",
            "2026-02-30",
            "2026-01-01T24:01",
            "9223372036854775808",
            "9223372036854775807d",
        ] {
            assert_eq!(parse_at(text, NEW_YEAR_MS), None, "{text}");
        }
    }
}
