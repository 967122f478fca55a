//! The search conditions of a read, and the payload fields to extract. The module does no I/O.

use std::cmp::Ordering;

use mainstem_broker_core::query::common::Error;
use serde_json::{Number, Value};

use super::payload;
use crate::operator::api::{Encoding, FIELDS_MAX, Grouping, Search};

/// The maximum size of a search text, a condition or a field path.
const TERM_BYTES_MAX: usize = 256;
/// The comparison operators. Two-character operators come first, so that the longest match wins.
const OPERATORS: [&str; 7] = ["==", "!=", "<=", ">=", "=", "<", ">"];

/// A validated [`Search`].
pub(super) struct Probe {
    pub(super) text: Option<String>,
    condition: Option<Condition>,
    pub(super) fields: Vec<String>,
    pub(super) encoding: Option<Encoding>,
    /// If set, records are summarised instead of listed.
    pub(super) grouping: Option<Grouping>,
}

/// A comparison such as `celsius>30`.
struct Condition {
    path: String,
    operator: &'static str,
    text: String,
    /// `None` if the text is not a number, or was quoted.
    number: Option<Number>,
}

/// Whether `bytes` contains `text`. The search takes linear time for any input.
pub(super) fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .utf8_chunks()
        .any(|chunk| chunk.valid().contains(text))
}

/// Compares two numbers. Integers are compared exactly, because a float would round a long id.
fn compare(left: &Number, right: &Number) -> Option<Ordering> {
    match left.as_i128().zip(right.as_i128()) {
        Some((left, right)) => Some(left.cmp(&right)),
        None => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

// === impl Probe ===

impl Probe {
    pub(super) fn new(search: &Search, grouping: Option<Grouping>) -> Result<Self, Error> {
        let measured = grouping.as_ref().and_then(|groups| groups.field.as_ref());
        let terms = search.text.iter().chain(&search.condition);
        let mut terms = terms.chain(&search.fields).chain(measured);
        if terms.any(|term| !(1..=TERM_BYTES_MAX).contains(&term.len())) {
            return Err(Error::Invalid(format!(
                "a text, a condition or a field must have from 1 to {TERM_BYTES_MAX} bytes"
            )));
        }
        if search.fields.len() > FIELDS_MAX {
            return Err(Error::Invalid(format!("give at most {FIELDS_MAX} fields")));
        }
        let condition = search.condition.as_deref().map(Condition::parse);
        Ok(Self {
            text: search.text.clone(),
            condition: condition.transpose()?,
            fields: search.fields.clone(),
            encoding: search.decode,
            grouping,
        })
    }

    /// Whether the read inspects every scanned record, and not only the records of the page.
    pub(super) fn is_costly(&self) -> bool {
        self.text.is_some() || self.condition.is_some() || self.grouping.is_some()
    }

    /// Whether the read decodes the payloads of the returned records.
    pub(super) fn shows_contents(&self) -> bool {
        self.encoding.is_some() || !self.fields.is_empty()
    }

    pub(super) fn decode(&self, value: Option<&[u8]>) -> Option<(Encoding, Value)> {
        payload::decode(value?, self.encoding.unwrap_or(Encoding::Auto))
    }

    /// Whether a payload meets the condition, if there is one.
    pub(super) fn accepts(&self, value: Option<&[u8]>) -> bool {
        self.condition.as_ref().is_none_or(|condition| {
            let decoded = self.decode(value);
            decoded.is_some_and(|(_, value)| condition.holds(&value))
        })
    }
}

// === impl Condition ===

impl Condition {
    fn parse(text: &str) -> Result<Self, Error> {
        let parsed = text.find(['=', '!', '<', '>']).and_then(|at| {
            let (path, rest) = text.split_at(at);
            let operator = OPERATORS
                .into_iter()
                .find(|symbol| rest.starts_with(*symbol))?;
            let wanted = rest[operator.len()..].trim();
            let unquoted = wanted
                .strip_prefix('"')
                .and_then(|inner| inner.strip_suffix('"'));
            let is_complete = !path.trim().is_empty() && !wanted.is_empty();
            is_complete.then(|| Self {
                path: path.trim().to_owned(),
                operator,
                text: unquoted.unwrap_or(wanted).to_owned(),
                number: wanted.parse().ok(),
            })
        });
        let expected =
            "a condition is a field, one of = != < <= > >=, and a value, as in celsius>30";
        parsed.ok_or_else(|| Error::Invalid(expected.to_owned()))
    }

    /// Whether `value` meets the condition. A payload without the field never does.
    fn holds(&self, value: &Value) -> bool {
        let Some(found) = payload::field(value, &self.path) else {
            return false;
        };
        let order = match &self.number {
            Some(wanted) => payload::number(found).and_then(|found| compare(&found, wanted)),
            None => Some(str::cmp(&payload::text(found), &self.text)),
        };
        match self.operator {
            "!=" => order != Some(Ordering::Equal),
            "<" => order == Some(Ordering::Less),
            "<=" => order.is_some_and(Ordering::is_le),
            ">" => order == Some(Ordering::Greater),
            ">=" => order.is_some_and(Ordering::is_ge),
            _ => order == Some(Ordering::Equal),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_compare_as_numbers_and_the_rest_as_text() {
        let value = json!({ "c": 9.5, "id": u64::MAX, "s": "open", "n": "10", "ok": true });
        let holds = |text| Condition::parse(text).is_ok_and(|it| it.holds(&value));
        for text in [
            "c=9.50",
            "c < 10",
            "n>9",
            "s==open",
            "s=\"open\"",
            "s!=1",
            "ok=true",
        ] {
            assert!(holds(text), "{text}");
        }
        for text in ["c>=10", "id=18446744073709551614", "s>1", "absent!=1"] {
            assert!(!holds(text), "{text}");
        }
    }

    #[test]
    fn an_incomplete_condition_is_rejected() {
        for text in ["c", "=1", "c=", "c!1"] {
            assert!(Condition::parse(text).is_err(), "{text}");
        }
    }
}
