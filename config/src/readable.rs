//! Converts config values between plain numbers and readable forms such as `7d`, `10GB` and
//! `unlimited`. The metadata and Kafka's admin API hold only plain numbers.

use crate::{
    table::broker_key,
    topic::topic_key,
    units::{DAY, HOUR, MINUTE, SECOND, Unit},
    value::ConfigKind,
};

const UNLIMITED: &str = "unlimited";
const DURATIONS: [(i64, &str); 4] = [(DAY, "d"), (HOUR, "h"), (MINUTE, "m"), (SECOND, "s")];
const SIZES: [(i64, &str); 8] = [
    (1 << 40, "TiB"),
    (1_000_000_000_000, "TB"),
    (1 << 30, "GiB"),
    (1_000_000_000, "GB"),
    (1 << 20, "MiB"),
    (1_000_000, "MB"),
    (1 << 10, "KiB"),
    (1_000, "kB"),
];

/// Returns the key's unit, or `None` unless the key is a size or a duration.
fn unit_of(key: &str) -> Option<Unit> {
    let kind = topic_key(key)
        .map(|key| key.kind)
        .or_else(|| broker_key(key).map(|key| key.kind))?;
    let is_number = matches!(
        kind,
        ConfigKind::Int | ConfigKind::Long | ConfigKind::Double
    );
    Some(Unit::of(key)).filter(|unit| is_number && matches!(unit, Unit::Bytes | Unit::Time(_)))
}

/// Returns the value that means "no limit" for `key`.
fn unlimited(key: &str) -> i64 {
    match key.strip_prefix("log.").unwrap_or(key) {
        "retention.ms" | "retention.bytes" | "local.retention.ms" | "local.retention.bytes" => -1,
        _ => i64::MAX,
    }
}

/// Converts a size or duration with a unit to a plain number. Any other text is returned unchanged,
/// for the key's own validation to judge.
///
/// # Errors
/// The unit is invalid for the key.
pub fn plain_value(key: &str, text: &str) -> Result<String, &'static str> {
    let trimmed = text.trim();
    let number = match unit_of(key) {
        Some(_) if trimmed == UNLIMITED => Some(i128::from(unlimited(key))),
        Some(unit) if trimmed.parse::<f64>().is_err() => unit.parse(trimmed)?,
        _ => None,
    };
    Ok(number.map_or_else(|| text.to_owned(), |number| number.to_string()))
}

/// Formats a size or duration in the largest unit that divides the value, so that [`plain_value`]
/// returns the same number. Returns `None` if no unit divides the value.
pub fn readable_value(key: &str, value: &str) -> Option<String> {
    let unit = unit_of(key)?;
    // Kafka's default for a rate is the largest double.
    if value.parse::<f64>().is_ok_and(|rate| rate >= f64::MAX) {
        return Some(UNLIMITED.to_owned());
    }
    let number = value.parse::<i64>().ok()?;
    if number == unlimited(key) {
        return Some(UNLIMITED.to_owned());
    }
    let (number, units) = match unit {
        Unit::Time(ms) => (number.checked_mul(ms)?, DURATIONS.as_slice()),
        _ => (number, SIZES.as_slice()),
    };
    let (factor, name) = units
        .iter()
        .find(|(factor, _)| number > 0 && number % factor == 0)?;
    Some(format!("{}{name}", number / factor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_shown_as_it_was_written() {
        for (key, readable, plain) in [
            ("retention.ms", "7d", "604800000"),
            ("log.retention.ms", "90m", "5400000"),
            ("retention.bytes", "10GB", "10000000000"),
            ("segment.bytes", "256MiB", "268435456"),
            ("log.retention.bytes", "unlimited", "-1"),
            ("flush.ms", "unlimited", "9223372036854775807"),
        ] {
            assert_eq!(plain_value(key, readable).as_deref(), Ok(plain), "{key}");
            assert_eq!(readable_value(key, plain).as_deref(), Some(readable));
        }
    }

    #[test]
    fn the_highest_rate_is_unlimited() {
        let key = "log.cleaner.io.max.bytes.per.second";
        let shown = readable_value(key, "1.7976931348623157E308");
        assert_eq!(shown.as_deref(), Some(UNLIMITED));
    }

    #[test]
    fn other_values_stay_as_they_are() {
        for (key, text) in [
            ("retention.ms", "1234"),
            ("retention.ms", "0"),
            ("retention.ms", "soon"),
            ("local.retention.ms", "-2"),
            ("min.cleanable.dirty.ratio", "0.5d"),
            ("leader.replication.throttled.replicas", "0:1"),
            ("no.such.ms", "7d"),
        ] {
            assert_eq!(plain_value(key, text).as_deref(), Ok(text), "{key}");
            assert_eq!(readable_value(key, text), None, "{key}");
        }
    }

    #[test]
    fn a_wrong_or_ambiguous_unit_is_rejected() {
        assert!(plain_value("retention.ms", "10GB").is_err());
        assert!(plain_value("retention.bytes", "10G").is_err());
    }
}
