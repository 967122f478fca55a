//! Parses the sizes and durations of all flags, and formats sizes and durations for a terminal.
//!
//! The units are those of the configuration. A number without a unit counts bytes or seconds.

use std::{num::NonZeroU32, time::Duration};

use mainstem_config::{parse_bytes, parse_duration};

/// Parses a size in bytes for clap.
pub(crate) fn bytes<T: TryFrom<u64>>(text: &str) -> Result<T, &'static str> {
    let bytes = parse_bytes(unsigned(text))?;
    T::try_from(bytes).map_err(|_| "the size is too large")
}

/// Parses a duration for clap.
pub(crate) fn duration(text: &str) -> Result<Duration, &'static str> {
    parse_duration(unsigned(text))
}

/// Parses a duration in whole seconds for clap.
pub(crate) fn seconds<T: TryFrom<u64>>(text: &str) -> Result<T, &'static str> {
    let duration = duration(text)?;
    if duration.subsec_nanos() != 0 {
        return Err("expected a whole number of seconds");
    }
    T::try_from(duration.as_secs()).map_err(|_| "the duration is too long")
}

/// Like [`seconds`], for a duration that must not be zero.
pub(crate) fn positive_seconds(text: &str) -> Result<NonZeroU32, &'static str> {
    NonZeroU32::new(seconds(text)?).ok_or("expected at least 1s")
}

fn unsigned(text: &str) -> &str {
    text.strip_prefix('+').unwrap_or(text)
}

/// Formats a size in the largest binary unit that the size reaches, such as `30.9KiB`.
pub(crate) fn readable_size(bytes: u64) -> String {
    let largest_unit = [(40_u32, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")]
        .into_iter()
        .find(|(shift, _)| bytes >= 1_u64 << *shift);
    match largest_unit {
        Some((shift, unit)) => format!("{:.1}{unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

/// Formats a duration to the millisecond, in the form that [`duration`] parses, such as `1h30m`.
pub(crate) fn readable_duration(duration: Duration) -> String {
    const UNITS: [(u128, &str); 5] = [
        (86_400_000, "d"),
        (3_600_000, "h"),
        (60_000, "m"),
        (1_000, "s"),
        (1, "ms"),
    ];
    let mut rest_ms = duration.as_millis();
    if rest_ms == 0 {
        return "0s".to_owned();
    }
    let mut terms = Vec::new();
    for (unit_ms, unit) in UNITS {
        if rest_ms >= unit_ms {
            terms.push(format!("{}{unit}", rest_ms / unit_ms));
            rest_ms %= unit_ms;
        }
    }
    terms.concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_takes_the_largest_unit_that_it_reaches() {
        let shown = [0, 1_023, 31_670, 3 << 30].map(readable_size);
        assert_eq!(shown, ["0B", "1023B", "30.9KiB", "3.0GiB"]);
    }

    #[test]
    fn a_duration_is_shown_as_it_was_written() {
        for text in ["0s", "250ms", "1m30s", "7d", "1d1s"] {
            assert_eq!(duration(text).map(readable_duration).as_deref(), Ok(text));
        }
    }

    #[test]
    fn a_number_without_a_unit_counts_seconds_or_bytes() {
        for text in ["5400", "+5400", "5_400", "90m", "1.5h", "1h30m"] {
            assert_eq!(seconds::<u16>(text), Ok(5_400), "{text}");
        }
        for text in ["", "-1", "1.5", "500ms", "1d", "1MB"] {
            assert!(seconds::<u16>(text).is_err(), "{text}");
        }
        assert_eq!(["2000", "2kB"].map(bytes::<u32>), [Ok(2_000); 2]);
        assert!(bytes::<u32>("4GiB").is_err());
    }
}
