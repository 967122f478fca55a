//! Tests payloads against a condition such as `celsius>30 and not state="door open"`.
//!
//! A comparison with a missing field is unknown, as one with NULL is in SQL, and `not` leaves it
//! unknown. A mistyped field therefore selects nothing, and the condition reports that field. The
//! module does no I/O.

mod parse;

use std::{
    cmp::Ordering,
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use mainstem_admin_types::{common::Error, operator::ConditionReport};
use serde_json::{Number, Value};

use super::payload;

/// A function that returns the value at a path of one payload.
type Lookup<'a, 'v> = &'a dyn Fn(&str) -> Option<&'v Value>;

/// A parsed condition on the fields of a payload, with the findings of one read.
#[derive(Debug)]
pub struct Condition {
    root: Expression,
    has_tested: AtomicBool,
    /// The error for the first comparison that has met a number with an operand that is none.
    mismatch: OnceLock<String>,
}

#[derive(Debug)]
enum Expression {
    Comparison(Comparison),
    Not(Box<Expression>),
    All(Vec<Expression>),
    Any(Vec<Expression>),
}

#[derive(Debug)]
struct Comparison {
    path: String,
    operator: Operator,
    operand: Operand,
    is_field_found: AtomicBool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Operator {
    Equal,
    NotEqual,
    Less,
    AtMost,
    Greater,
    AtLeast,
}

#[derive(Debug)]
enum Operand {
    Number(Number),
    Quoted(String),
    /// A text without quotes, which may be a mistyped number.
    Bare(String),
}

/// The truth of an expression. In this order, `and` is the minimum and `or` is the maximum.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Truth {
    False,
    Unknown,
    True,
}

/// Compares two numbers. Integers are compared exactly, because a float would round a long id.
fn compare(left: &Number, right: &Number) -> Option<Ordering> {
    match left.as_i128().zip(right.as_i128()) {
        Some((left, right)) => Some(left.cmp(&right)),
        None => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

/// Parses the numbers that JSON does not allow, such as `+5`, `.5` and `007`.
fn loose_number(text: &str) -> Option<Number> {
    match text.parse() {
        Ok(integer) => Number::from_i128(integer),
        Err(_) => Number::from_f64(text.parse().ok()?),
    }
}

/// Whether `text` is a number with a comma or a unit, such as `4,31` or `30C`. A version, a date or
/// a UUID is not.
fn is_mistyped_number(text: &str) -> bool {
    let is_digit = |character: char| character.is_ascii_digit();
    let unsigned = text.trim_start_matches(['-', '+']);
    let unit = unsigned.trim_start_matches(|next| is_digit(next) || ".,_ ".contains(next));
    unsigned.starts_with(is_digit) && !unit.contains(is_digit) && text.matches('.').count() <= 1
}

// === impl Condition ===

impl Condition {
    /// Parses a condition.
    ///
    /// # Errors
    /// [`Error::Invalid`], with the place and the kind of the first mistake.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Ok(Self {
            root: parse::condition(text).map_err(Error::Invalid)?,
            has_tested: AtomicBool::new(false),
            mismatch: OnceLock::new(),
        })
    }

    /// Whether a payload meets the condition.
    pub(super) fn holds(&self, field: Lookup<'_, '_>) -> bool {
        self.has_tested.store(true, Relaxed);
        self.truth(&self.root, field) == Truth::True
    }

    /// Returns the findings about the payloads that were tested.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a number had to be ordered against a text, or compared with a mistyped
    /// number.
    pub(super) fn report(&self) -> Result<ConditionReport, Error> {
        if let Some(mismatch) = self.mismatch.get() {
            return Err(Error::Invalid(mismatch.clone()));
        }
        let mut absent_fields = Vec::new();
        self.root.list_absent_fields(&mut absent_fields);
        Ok(ConditionReport {
            tested: self.has_tested.load(Relaxed),
            absent_fields,
        })
    }

    /// Evaluates all parts of `expression`, so that every comparison looks for its field.
    fn truth(&self, expression: &Expression, field: Lookup<'_, '_>) -> Truth {
        let of_part = |part| self.truth(part, field);
        match expression {
            Expression::Comparison(comparison) => self.truth_of_comparison(comparison, field),
            Expression::Not(part) => match self.truth(part, field) {
                Truth::False => Truth::True,
                Truth::Unknown => Truth::Unknown,
                Truth::True => Truth::False,
            },
            Expression::All(parts) => parts.iter().map(of_part).fold(Truth::True, Truth::min),
            Expression::Any(parts) => parts.iter().map(of_part).fold(Truth::False, Truth::max),
        }
    }

    fn truth_of_comparison(&self, comparison: &Comparison, field: Lookup<'_, '_>) -> Truth {
        let Comparison { path, operator, .. } = comparison;
        let Some(found) = field(path) else {
            return Truth::Unknown;
        };
        comparison.is_field_found.store(true, Relaxed);
        let order = match &comparison.operand {
            _ if operator.orders() && found.is_null() => None,
            Operand::Number(wanted) => {
                payload::number(found).and_then(|found| compare(&found, wanted))
            }
            Operand::Bare(text) => self.order_of_bare(comparison, found, text),
            Operand::Quoted(_) if operator.orders() && found.is_number() => {
                self.note_mismatch(
                    path,
                    "a value in quotes is a text; write a number without quotes",
                );
                None
            }
            Operand::Quoted(text) => Some(str::cmp(&payload::text(found), text)),
        };
        operator.truth(order)
    }

    /// Compares the value of a field with `text`, an operand without quotes that is no JSON number.
    fn order_of_bare(
        &self,
        comparison: &Comparison,
        found: &Value,
        text: &str,
    ) -> Option<Ordering> {
        let orders = comparison.operator.orders();
        // The strings "007" and "7" are different ids, so equality does not read them as numbers.
        let number = match payload::number(found) {
            Some(number) if orders || found.is_number() => number,
            _ => return Some(str::cmp(&payload::text(found), text)),
        };

        if let Some(wanted) = loose_number(text) {
            return compare(&number, &wanted);
        }
        if is_mistyped_number(text) || (orders && found.is_number()) {
            let problem = format!(
                "`{text}` is none; write a number like 30.5, or use quotes to compare texts"
            );
            self.note_mismatch(&comparison.path, &problem);
            return None;
        }
        Some(str::cmp(&payload::text(found), text))
    }

    fn note_mismatch(&self, path: &str, problem: &str) {
        self.mismatch.get_or_init(|| {
            format!("invalid condition: the field `{path}` holds a number, but {problem}")
        });
    }
}

// === impl Expression ===

impl Expression {
    fn list_absent_fields(&self, fields: &mut Vec<String>) {
        match self {
            Self::Comparison(comparison) => {
                if !comparison.is_field_found.load(Relaxed) && !fields.contains(&comparison.path) {
                    fields.push(comparison.path.clone());
                }
            }
            Self::Not(part) => part.list_absent_fields(fields),
            Self::All(parts) | Self::Any(parts) => {
                for part in parts {
                    part.list_absent_fields(fields);
                }
            }
        }
    }
}

// === impl Operator ===

impl Operator {
    /// Whether the operator asks for an order, and not only for equality.
    fn orders(self) -> bool {
        !matches!(self, Self::Equal | Self::NotEqual)
    }

    /// `order` is `None` for values that cannot be compared, which are unequal and have no order.
    fn truth(self, order: Option<Ordering>) -> Truth {
        let is_true = match (self, order) {
            (Self::Equal, _) => order == Some(Ordering::Equal),
            (Self::NotEqual, _) => order != Some(Ordering::Equal),
            (_, None) => return Truth::Unknown,
            (Self::Less, Some(order)) => order.is_lt(),
            (Self::AtMost, Some(order)) => order.is_le(),
            (Self::Greater, Some(order)) => order.is_gt(),
            (Self::AtLeast, Some(order)) => order.is_ge(),
        };
        if is_true { Truth::True } else { Truth::False }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn numbers_compare_as_numbers_and_the_rest_as_text() {
        let value = json!({ "c": 9.5, "id": u64::MAX, "s": "open", "n": "10", "ok": true });
        let holds = |text| {
            Condition::parse(text)
                .expect(text)
                .holds(&|path| payload::field(&value, path))
        };
        for text in ["c=9.50", "c < 10", "n>9", "s==open", "s!=1", "ok=true"] {
            assert!(holds(text), "{text}");
        }
        for text in ["c>=10", "id=18446744073709551614", "s>1", "absent!=1"] {
            assert!(!holds(text), "{text}");
        }
    }

    #[test]
    fn a_text_with_the_syntax_of_a_condition_needs_quotes() {
        for text in ["a->b", "<none>", "ok :)", "black and white"] {
            assert!(Condition::parse(&format!("s={text}")).is_err(), "{text}");
            assert!(Condition::parse(&format!("s='{text}'")).is_ok(), "{text}");
        }
    }
}
