//! Compiles a JSON schema. Subschemas wait in a queue, so a chain of references needs no stack.

use std::{cmp::Ordering, collections::BTreeMap, ops::RangeInclusive};

use regex_lite::RegexBuilder;
use serde_json::{Map, Number, Value};

use super::{NodeId, Pattern, Properties, Rule, Rules, canonical, references::References, whole};
use crate::{
    Source,
    error::quote,
    json_file::{self, Failure, Fault, fault, list, text},
};

const TYPES: [&str; 7] = [
    "null", "boolean", "integer", "number", "string", "array", "object",
];
/// The maximum size of one compiled pattern.
const PATTERN_BYTES_MAX: usize = 256 << 10;
/// The maximum memory for matching all patterns of a schema.
const PATTERNS_BYTES_MAX: usize = 8 << 20;
/// The least memory that `regex_lite` counts for one state.
const STATE_BYTES: usize = 32;

#[derive(Default)]
struct Compiler<'a> {
    references: References<'a>,
    /// The subschemas found so far, in the order of their ids.
    queue: Vec<&'a Value>,
    ids: BTreeMap<*const Value, NodeId>,
    patterns_bytes: usize,
}

pub(crate) fn compile(source: &Source) -> Result<Rules, Failure> {
    json_file::compile(source, |documents| {
        let draft = documents[0]["$schema"].as_str().unwrap_or("");
        let mut compiler = Compiler::default();
        compiler.references.is_ref_exclusive = draft.contains("/draft-0");
        for (file, document) in source.files.iter().zip(documents) {
            compiler.references.add_file(&file.name, document)?;
        }
        compiler.node(&documents[0]);
        let mut nodes = Vec::new();
        while let Some(schema) = compiler.queue.get(nodes.len()) {
            nodes.push(compiler.rules(schema)?);
        }
        Ok(Rules(nodes))
    })
}

fn members(value: &Value) -> Result<&Map<String, Value>, Fault<'_>> {
    value
        .as_object()
        .ok_or_else(|| fault(value, "expected an object"))
}

fn number(value: &Value) -> Result<Number, Fault<'_>> {
    value
        .as_number()
        .cloned()
        .ok_or_else(|| fault(value, "expected a number"))
}

fn count(value: &Value) -> Result<usize, Fault<'_>> {
    let count = whole(&number(value)?).and_then(|count| count.try_into().ok());
    count.ok_or_else(|| fault(value, "expected an integer that is not negative"))
}

/// Returns the counts that a keyword such as `minItems` or `maxItems` allows.
fn counts<'a>(keyword: &str, value: &'a Value) -> Result<RangeInclusive<usize>, Fault<'a>> {
    if keyword.starts_with("min") {
        return Ok(count(value)?..=usize::MAX);
    }
    Ok(0..=count(value)?)
}

fn bound(limit: &Value, side: Ordering, is_exclusive: bool) -> Result<Rule, Fault<'_>> {
    Ok(Rule::Bound {
        limit: number(limit)?,
        side,
        is_exclusive,
    })
}

fn required(names: &Value) -> Result<Rule, Fault<'_>> {
    let names = list(names)?
        .iter()
        .map(|name| text(name).map(str::to_owned));
    names.collect::<Result<_, _>>().map(Rule::Required)
}

pub(super) fn types(value: &Value) -> Result<Rule, Fault<'_>> {
    let names = value
        .as_array()
        .map_or(std::slice::from_ref(value), Vec::as_slice);
    if let Some(name) = names
        .iter()
        .find(|name| TYPES.iter().all(|known| *name != known))
    {
        return Err(fault(
            name,
            format!("unknown type {}", quote(&name.to_string())),
        ));
    }
    let named = TYPES
        .into_iter()
        .filter(|known| names.iter().any(|name| name == known));
    Ok(Rule::Type(named.collect()))
}

/// Returns a bound on the states of a pattern that are active at once. A pattern such as
/// `^[a-z]{1,1000}$` has many states, but enters its only counted repetition at one position.
fn active_states(pattern: &str, states: usize) -> usize {
    let Some((before, after)) = pattern
        .strip_prefix('^')
        .and_then(|rest| rest.split_once('{'))
    else {
        return states;
    };
    let is_one_class = before.starts_with('[') && before.find(']') == Some(before.len() - 1);
    let has_fixed_start = is_one_class || !before.contains(['(', '|', '*', '+', '?']);
    let is_repeated = after.contains("}*") || after.contains("}+") || after.contains("}?");
    if has_fixed_start && !is_repeated && !after.contains(['{', '|']) {
        return states.min(2 * pattern.len());
    }
    states
}

impl<'a> Compiler<'a> {
    fn node(&mut self, schema: &'a Value) -> NodeId {
        *self.ids.entry(schema).or_insert_with(|| {
            self.queue.push(schema);
            self.queue.len() - 1
        })
    }

    fn nodes(&mut self, schemas: &'a Value) -> Result<Vec<NodeId>, Fault<'a>> {
        Ok(list(schemas)?
            .iter()
            .map(|schema| self.node(schema))
            .collect())
    }

    fn child(&mut self, schema: &'a Value, keyword: &str) -> Option<NodeId> {
        schema.get(keyword).map(|child| self.node(child))
    }

    fn rules(&mut self, schema: &'a Value) -> Result<Vec<Rule>, Fault<'a>> {
        let mut rules = Vec::new();
        match schema.as_bool() {
            Some(true) => return Ok(rules),
            Some(false) => return Ok(vec![Rule::Never]),
            None => {}
        }

        if let Some(reference) = schema.get("$ref") {
            let name = text(reference)?;
            let Some(target) = self.references.resolve(schema, name) else {
                let reason = format!(
                    "`{}` is not part of the schema, and nothing is fetched",
                    quote(name)
                );
                return Err(fault(reference, reason).lacking(self.references.missing(schema, name)));
            };
            rules.push(Rule::AllOf(vec![self.node(target)]));
            if self.references.is_ref_exclusive {
                return Ok(rules);
            }
        }

        for (keyword, value) in members(schema)? {
            if let "dependencies" | "dependentRequired" | "dependentSchemas" = keyword.as_str() {
                for (name, dependent) in members(value)? {
                    let rule = match dependent {
                        Value::Array(_) => required(dependent)?,
                        _ => Rule::AllOf(vec![self.node(dependent)]),
                    };
                    rules.push(Rule::Dependent(name.clone(), Box::new(rule)));
                }
            }
            rules.extend(self.rule(schema, keyword, value)?);
        }

        rules.extend(self.properties(schema)?);
        Ok(rules)
    }

    /// Returns `None` for an annotation, and for a keyword that is part of another keyword's rule.
    fn rule(
        &mut self,
        schema: &'a Value,
        keyword: &str,
        value: &'a Value,
    ) -> Result<Option<Rule>, Fault<'a>> {
        Ok(Some(match keyword {
            "type" => types(value)?,
            "enum" => Rule::Enum(list(value)?.iter().map(canonical).collect()),
            "const" => Rule::Enum([canonical(value)].into()),
            "minimum" => bound(value, Ordering::Greater, schema["exclusiveMinimum"] == true)?,
            "maximum" => bound(value, Ordering::Less, schema["exclusiveMaximum"] == true)?,
            "exclusiveMinimum" if !value.is_boolean() => bound(value, Ordering::Greater, true)?,
            "exclusiveMaximum" if !value.is_boolean() => bound(value, Ordering::Less, true)?,
            "multipleOf" if value.as_f64() > Some(0.0) => Rule::MultipleOf(number(value)?),
            "multipleOf" => return Err(fault(value, "expected a positive number")),
            "minLength" | "maxLength" => Rule::Length(counts(keyword, value)?),
            "minItems" | "maxItems" => Rule::ItemCount(counts(keyword, value)?),
            "minProperties" | "maxProperties" => Rule::PropertyCount(counts(keyword, value)?),
            "pattern" => Rule::Pattern(self.pattern(text(value)?, value)?),
            "prefixItems" => Rule::Items {
                first: self.nodes(value)?,
                others: self.child(schema, "items"),
            },
            "items" if value.is_array() => Rule::Items {
                first: self.nodes(value)?,
                others: self.child(schema, "additionalItems"),
            },
            "items" if schema.get("prefixItems").is_none() => Rule::Items {
                first: Vec::new(),
                others: Some(self.node(value)),
            },
            "contains" => {
                let least = schema.get("minContains").map_or(Ok(1), count)?;
                let most = schema.get("maxContains").map_or(Ok(usize::MAX), count)?;
                Rule::Contains(self.node(value), least..=most)
            }
            "uniqueItems" if *value == true => Rule::UniqueItems,
            "uniqueItems" if *value != false => return Err(fault(value, "expected true or false")),
            "propertyNames" => Rule::PropertyNames(self.node(value)),
            "required" => required(value)?,
            "allOf" => Rule::AllOf(self.nodes(value)?),
            "anyOf" => Rule::AnyOf(self.nodes(value)?),
            "oneOf" => Rule::OneOf(self.nodes(value)?),
            "not" => Rule::Not(self.node(value)),
            "if" => Rule::If {
                condition: self.node(value),
                then: self.child(schema, "then"),
                otherwise: self.child(schema, "else"),
            },
            "unevaluatedProperties" | "unevaluatedItems" | "$dynamicRef" | "$recursiveRef" => {
                return Err(fault(value, format!("`{keyword}` is not supported")));
            }
            _ => return Ok(None),
        }))
    }

    fn properties(&mut self, schema: &'a Value) -> Result<Option<Rule>, Fault<'a>> {
        let named = schema.get("properties").map(members).transpose()?;
        let patterns = schema.get("patternProperties").map(members).transpose()?;
        let others = self.child(schema, "additionalProperties");
        if named.is_none() && patterns.is_none() && others.is_none() {
            return Ok(None);
        }
        let mut properties = Properties {
            others,
            ..Properties::default()
        };
        for (name, child) in named.into_iter().flatten() {
            properties.named.insert(name.clone(), self.node(child));
        }
        for (pattern, child) in patterns.into_iter().flatten() {
            properties
                .patterns
                .push((self.pattern(pattern, child)?, self.node(child)));
        }
        Ok(Some(Rule::Properties(properties)))
    }

    /// Compiles a pattern. The library reports no size, so the size limit doubles until it suffices.
    fn pattern(&mut self, pattern: &str, at: &'a Value) -> Result<Pattern, Fault<'a>> {
        let mut bytes = 8 * STATE_BYTES;
        let regex = loop {
            match RegexBuilder::new(pattern).size_limit(bytes).build() {
                Ok(regex) => break regex,
                Err(_) if bytes < PATTERN_BYTES_MAX => bytes *= 2,
                Err(error) => return Err(fault(at, format!("unusable pattern: {error}"))),
            }
        };
        // A search reserves room for each group in each state.
        self.patterns_bytes += bytes * regex.captures_len();
        if self.patterns_bytes > PATTERNS_BYTES_MAX {
            return Err(fault(at, "the schema's patterns need more than 8 MiB"));
        }
        Ok(Pattern {
            memory_bytes: pattern.len() + bytes * regex.captures_len(),
            regex,
            states: active_states(pattern, bytes / STATE_BYTES),
        })
    }
}
