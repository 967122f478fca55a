//! Checks a JSON payload against the rules of a schema.
//!
//! Alternatives and references can multiply the work, so every rule draws on a budget of steps.

use std::{cmp::Ordering, collections::BTreeSet, ops::RangeInclusive};

use serde_json::{Map, Number, Value};

use super::{NodeId, Pattern, Properties, Rule, Rules, canonical, whole};
use crate::{
    PayloadError,
    error::quote,
    limits::{Budget, OBJECT_BYTES, VALUE_BYTES, VISIT_STEPS},
};

/// The maximum number of subschemas that apply inside each other, which ends a cycle of references.
const NESTING_MAX: usize = 200;
/// The steps for one byte of a value's canonical form.
const CANONICAL_STEPS: usize = 4;

type Verdict = Result<(), PayloadError>;

struct Validator<'a> {
    rules: &'a Rules,
    steps: Budget,
    nesting: usize,
}

/// Parses a payload, after estimating the memory of its values from its punctuation.
pub(crate) fn parse(bare: &[u8]) -> Result<Value, PayloadError> {
    let estimates = bare.iter().map(|byte| match byte {
        b'{' => OBJECT_BYTES,
        b'[' | b',' => VALUE_BYTES,
        _ => 1,
    });
    Budget::memory().spend(estimates.sum())?;
    serde_json::from_slice(bare).map_err(|error| PayloadError::new(format!("not JSON: {error}")))
}

pub(crate) fn check(rules: &Rules, bare: &[u8]) -> Verdict {
    let mut validator = Validator {
        rules,
        steps: Budget::steps(bare),
        nesting: 0,
    };
    validator.node(0, &parse(bare)?)
}

fn expect(holds: bool, expected: impl FnOnce() -> String) -> Verdict {
    if holds {
        return Ok(());
    }
    Err(PayloadError::new(format!("expected {}", expected())))
}

fn expect_count(count: usize, allowed: &RangeInclusive<usize>, noun: &str) -> Verdict {
    expect(count >= *allowed.start(), || {
        format!("at least {} {noun}", allowed.start())
    })?;
    expect(count <= *allowed.end(), || {
        format!("at most {} {noun}", allowed.end())
    })
}

fn has_type(value: &Value, name: &str) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(_) if name == "integer" => {
            value.as_f64().is_some_and(|float| float.fract() == 0.0)
        }
        Value::Number(_) => name == "number",
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

fn is_multiple(number: &Number, factor: &Number) -> bool {
    if let Some((number, factor)) = whole(number).zip(whole(factor)) {
        return number.checked_rem(factor) == Some(0);
    }
    // Decimal fractions are inexact in binary, and 0.3 must count as a multiple of 0.1.
    number
        .as_f64()
        .zip(factor.as_f64())
        .is_some_and(|(number, factor)| {
            let quotient = number / factor;
            (quotient - quotient.round()).abs() <= 4.0 * f64::EPSILON * quotient.abs()
        })
}

fn number_rule(rule: &Rule, number: &Number) -> Verdict {
    match rule {
        Rule::Bound {
            limit,
            side,
            is_exclusive,
        } => {
            let order = match whole(number).zip(whole(limit)) {
                Some((number, limit)) => Some(number.cmp(&limit)),
                None => number.as_f64().partial_cmp(&limit.as_f64()),
            };
            let holds = order == Some(*side) || (order == Some(Ordering::Equal) && !is_exclusive);
            expect(holds, || match (side, is_exclusive) {
                (Ordering::Less, true) => format!("less than {limit}"),
                (Ordering::Less, false) => format!("at most {limit}"),
                (_, true) => format!("more than {limit}"),
                (_, false) => format!("at least {limit}"),
            })
        }
        Rule::MultipleOf(factor) => expect(is_multiple(number, factor), || {
            format!("a multiple of {factor}")
        }),
        _ => Ok(()),
    }
}

impl Validator<'_> {
    fn node(&mut self, node: NodeId, value: &Value) -> Verdict {
        self.steps.spend(VISIT_STEPS)?;
        if self.nesting == NESTING_MAX {
            return Err(PayloadError::limit(
                "more than 200 subschemas apply inside each other",
            ));
        }
        self.nesting += 1;
        let verdict = self.rules.0[node]
            .iter()
            .try_for_each(|rule| self.rule(rule, value));
        self.nesting -= 1;
        verdict
    }

    /// Tries a subschema whose failure need not fail the payload. Only a limit is an error.
    fn holds(&mut self, node: NodeId, value: &Value) -> Result<bool, PayloadError> {
        match self.node(node, value) {
            Err(error) if error.is_limit() => Err(error),
            verdict => Ok(verdict.is_ok()),
        }
    }

    /// Counts the subschemas that hold for their values, up to `enough`.
    fn count<'v>(
        &mut self,
        trials: impl Iterator<Item = (NodeId, &'v Value)>,
        enough: usize,
    ) -> Result<usize, PayloadError> {
        let mut count = 0;
        for (node, value) in trials {
            if self.holds(node, value)? {
                count += 1;
            }
            if count == enough {
                break;
            }
        }
        Ok(count)
    }

    fn matches(&mut self, pattern: &Pattern, text: &str) -> Result<bool, PayloadError> {
        self.steps
            .spend(pattern.states.saturating_mul(text.len() + 1))?;
        Ok(pattern.regex.is_match(text))
    }

    fn canonical(&mut self, value: &Value) -> Result<String, PayloadError> {
        let text = canonical(value);
        self.steps
            .spend(VISIT_STEPS + CANONICAL_STEPS * text.len())?;
        Ok(text)
    }

    fn rule(&mut self, rule: &Rule, value: &Value) -> Verdict {
        self.steps.spend(VISIT_STEPS)?;
        match (rule, value) {
            (Rule::Never, _) => Err(PayloadError::new("the schema allows no value here")),
            (Rule::Type(names), _) => {
                expect(names.iter().any(|name| has_type(value, name)), || {
                    format!("the type {}", names.join(" or "))
                })
            }
            (Rule::Enum(allowed), _) => expect(allowed.contains(&self.canonical(value)?), || {
                "one of the listed values".into()
            }),
            (Rule::AllOf(nodes), _) => nodes.iter().try_for_each(|node| self.node(*node, value)),
            (Rule::AnyOf(nodes), _) => {
                let count = self.count(nodes.iter().map(|node| (*node, value)), 1)?;
                expect(count == 1, || "a match in `anyOf`".into())
            }
            (Rule::OneOf(nodes), _) => {
                let count = self.count(nodes.iter().map(|node| (*node, value)), 2)?;
                expect(count == 1, || "exactly one match in `oneOf`".into())
            }
            (Rule::Not(node), _) => {
                expect(!self.holds(*node, value)?, || "no match of `not`".into())
            }
            (
                Rule::If {
                    condition,
                    then,
                    otherwise,
                },
                _,
            ) => {
                let branch = if self.holds(*condition, value)? {
                    then
                } else {
                    otherwise
                };
                branch.map_or(Ok(()), |node| self.node(node, value))
            }
            (Rule::Dependent(name, rule), _) => {
                self.steps.spend(name.len())?;
                value.get(name).map_or(Ok(()), |_| self.rule(rule, value))
            }
            (Rule::Length(allowed), Value::String(text)) => {
                self.steps.spend(text.len())?;
                expect_count(text.chars().count(), allowed, "characters")
            }
            (Rule::Pattern(pattern), Value::String(text)) => {
                expect(self.matches(pattern, text)?, || {
                    format!("a match of `{}`", quote(pattern.regex.as_str()))
                })
            }
            (_, Value::Number(number)) => number_rule(rule, number),
            (_, Value::Array(items)) => self.array_rule(rule, items),
            (_, Value::Object(members)) => self.object_rule(rule, members),
            _ => Ok(()),
        }
    }

    fn array_rule(&mut self, rule: &Rule, items: &[Value]) -> Verdict {
        match rule {
            Rule::ItemCount(allowed) => expect_count(items.len(), allowed, "items"),
            Rule::Items { first, others } => {
                let nodes = first.iter().chain(others.iter().cycle());
                nodes
                    .zip(items)
                    .enumerate()
                    .try_for_each(|(index, (node, item))| {
                        self.node(*node, item)
                            .map_err(|error| error.within(&index.to_string()))
                    })
            }
            Rule::Contains(node, allowed) => {
                let count = self.count(items.iter().map(|item| (*node, item)), usize::MAX)?;
                expect_count(count, allowed, "items that match `contains`")
            }
            Rule::UniqueItems => {
                let mut seen = BTreeSet::new();
                items.iter().try_for_each(|item| {
                    expect(seen.insert(self.canonical(item)?), || "unique items".into())
                })
            }
            _ => Ok(()),
        }
    }

    fn object_rule(&mut self, rule: &Rule, members: &Map<String, Value>) -> Verdict {
        match rule {
            Rule::PropertyCount(allowed) => expect_count(members.len(), allowed, "properties"),
            Rule::Required(names) => names.iter().try_for_each(|name| {
                self.steps.spend(VISIT_STEPS + name.len())?;
                members
                    .get(name)
                    .map(drop)
                    .ok_or_else(|| PayloadError::missing(name))
            }),
            Rule::PropertyNames(node) => members.keys().try_for_each(|name| {
                self.steps.spend(name.len())?;
                self.node(*node, &name.as_str().into())
                    .map_err(|error| error.within(name))
            }),
            Rule::Properties(properties) => members.iter().try_for_each(|(name, value)| {
                self.property(properties, name, value)
                    .map_err(|error| error.within(name))
            }),
            _ => Ok(()),
        }
    }

    fn property(&mut self, properties: &Properties, name: &str, value: &Value) -> Verdict {
        self.steps.spend(VISIT_STEPS + name.len())?;
        let mut fallback = properties.others;
        for (pattern, node) in &properties.patterns {
            if self.matches(pattern, name)? {
                fallback = None;
                self.node(*node, value)?;
            }
        }
        let node = properties.named.get(name).copied().or(fallback);
        node.map_or(Ok(()), |node| self.node(node, value))
    }
}
