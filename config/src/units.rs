//! Sizes and durations with units, such as `64MiB` and `7d`.

use std::time::Duration;

/// The unit of a key's plain number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unit {
    Bytes,
    /// A time unit of the given number of milliseconds.
    Time(i64),
    Percent,
    Count,
}

pub(crate) const SECOND: i64 = 1000;
pub(crate) const MINUTE: i64 = 60 * SECOND;
pub(crate) const HOUR: i64 = 60 * MINUTE;
pub(crate) const DAY: i64 = 24 * HOUR;

/// The keys whose unit is not part of the name.
const UNNAMED: [(&str, Unit); 7] = [
    ("log.cleaner.dedupe.buffer.size", Unit::Bytes),
    ("mqtt.max.keepalive", Unit::Time(SECOND)),
    ("mqtt.max.packet.size", Unit::Bytes),
    ("mqtt.max.session.expiry.interval", Unit::Time(SECOND)),
    ("mqtt.persistent.client.expiration", Unit::Time(SECOND)),
    ("mqtt.sys.interval", Unit::Time(SECOND)),
    ("sasl.server.max.receive.size", Unit::Bytes),
];

/// Parses a size such as `64MiB`. A number without a unit counts bytes.
///
/// # Errors
/// The text is not a size, or the size exceeds 64 bits.
pub fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    let bytes = Unit::Bytes.parse(text)?.ok_or(SIZE_UNITS)?;
    u64::try_from(bytes).map_err(|_| "the size is too large")
}

/// Parses a duration such as `1h30m`. A number without a unit counts seconds.
///
/// # Errors
/// The text is not a duration, or its milliseconds exceed 64 bits.
pub fn parse_duration(text: &str) -> Result<Duration, &'static str> {
    let has_unit = text.contains(char::is_alphabetic);
    let unit_ms = if has_unit { 1 } else { SECOND };
    let count = Unit::Time(unit_ms).parse(text)?.ok_or(TIME_UNITS)?;
    let millis = u64::try_from(count * i128::from(unit_ms));
    let duration = millis.map(Duration::from_millis);
    duration.map_err(|_| "the duration is too long")
}

// === impl Unit ===

impl Unit {
    pub(crate) fn of(key: &str) -> Self {
        if let Some((_, unit)) = UNNAMED.iter().find(|(name, _)| *name == key) {
            return *unit;
        }
        let named = key.split('.').find_map(|word| match word {
            "bytes" | "throttled" => Some(Self::Bytes),
            "ms" => Some(Self::Time(1)),
            "seconds" => Some(Self::Time(SECOND)),
            "minutes" => Some(Self::Time(MINUTE)),
            "hours" => Some(Self::Time(HOUR)),
            "percent" => Some(Self::Percent),
            _ => None,
        });
        named.unwrap_or(Self::Count)
    }

    /// Converts `text` to a plain number in this unit. Returns `Ok(None)` if `text` does not have
    /// the form of a number with a unit.
    ///
    /// # Errors
    /// The unit is unknown, or the result is not a whole number.
    pub(crate) fn parse(self, text: &str) -> Result<Option<i128>, &'static str> {
        let Some(terms) = terms(text) else {
            return Ok(None);
        };
        let per = match self {
            Self::Time(ms) => i128::from(ms),
            _ => 1,
        };

        let mut total: i128 = 0;
        for term in &terms {
            let factor = match (self, term.unit) {
                (_, "") if terms.len() == 1 => per,
                // Only a duration may have several terms, as in `1h30m`.
                (Self::Time(_), unit) => milliseconds(unit).ok_or(TIME_UNITS)?.into(),
                _ if terms.len() > 1 => return Ok(None),
                (Self::Bytes, unit) => bytes(unit).ok_or(SIZE_UNITS)?,
                (Self::Percent, "%") => 1,
                (Self::Percent | Self::Count, _) => return Ok(None),
            };

            let scaled = term.digits * factor;
            // A fraction without a unit is rejected, because `1.000` means a thousand in much of
            // the world.
            if term.unit.is_empty() && term.divisor > 1 {
                return Ok(None);
            }
            if scaled % term.divisor != 0 {
                return Err("expected a whole number of bytes or milliseconds");
            }
            total += scaled / term.divisor;
        }

        if total % per != 0 {
            return Err("expected a whole number of the key's own unit");
        }
        Ok(Some(total / per))
    }
}

const TIME_UNITS: &str = "expected a number, or a duration with the units ms, s, m, h, d or w";
/// The error for an unknown size unit. A bare `M` is rejected, because the letter means a power of
/// 1024 to Java and a power of 1000 to Kubernetes.
const SIZE_UNITS: &str = "expected bytes, or a size in kB, MB, GB, TB (powers of 1000) or KiB, MiB, \
                          GiB, TiB (powers of 1024)";

/// A number, `digits / divisor`, and the unit that follows.
struct Term<'a> {
    digits: i128,
    divisor: i128,
    unit: &'a str,
}

fn terms(text: &str) -> Option<Vec<Term<'_>>> {
    /// The limit on digits. Together with `TERMS_MAX`, the limit prevents overflow in products and
    /// sums.
    const DIGITS_MAX: usize = 20;
    const TERMS_MAX: usize = 6;

    let mut terms = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let is_number = |c: char| c.is_ascii_digit() || matches!(c, '.' | '_');
        let after = rest.trim_start_matches(is_number);
        let number = rest[..rest.len() - after.len()].replace('_', "");
        if number.len() > DIGITS_MAX || terms.len() == TERMS_MAX {
            return None;
        }

        let (whole, fraction) = number.split_once('.').unwrap_or((&number, ""));
        let after = after.trim_start();
        rest = after.trim_start_matches(|c: char| c.is_ascii_alphabetic() || "%/".contains(c));
        terms.push(Term {
            digits: format!("{whole}{fraction}").parse().ok()?,
            divisor: 10_i128.pow(u32::try_from(fraction.len()).ok()?),
            unit: &after[..after.len() - rest.len()],
        });
        rest = rest.trim_start();
    }

    (!terms.is_empty()).then_some(terms)
}

fn milliseconds(unit: &str) -> Option<i64> {
    // A capital `M` may mean months.
    if unit == "M" {
        return None;
    }
    Some(match unit.to_ascii_lowercase().as_str() {
        "ms" | "millis" | "millisecond" | "milliseconds" => 1,
        "s" | "sec" | "secs" | "second" | "seconds" => SECOND,
        "m" | "min" | "mins" | "minute" | "minutes" => MINUTE,
        "h" | "hr" | "hrs" | "hour" | "hours" => HOUR,
        "d" | "day" | "days" => DAY,
        "w" | "week" | "weeks" => 7 * DAY,
        _ => return None,
    })
}

fn bytes(unit: &str) -> Option<i128> {
    let lowercase = unit.to_ascii_lowercase();
    let unit = lowercase.strip_suffix("/s").unwrap_or(&lowercase);
    if matches!(unit, "b" | "byte" | "bytes") {
        return Some(1);
    }

    let (prefix, rest) = unit.split_at_checked(1)?;
    let power = u32::try_from("kmgt".find(prefix)?).ok()? + 1;
    match rest {
        "b" => Some(1000_i128.pow(power)),
        "ib" | "i" => Some(1024_i128.pow(power)),
        _ => None,
    }
}
