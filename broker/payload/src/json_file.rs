//! Parses the files of an Avro or JSON schema, and finds the line of a faulty value.
//!
//! A parsed value has no position. So the text is parsed again alongside the value, and the parser
//! is stopped at the faulty value, where the parser's own error names the line.

use std::fmt;

use serde::de::{self, DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use crate::{MissingReference, SchemaError, Source, SourceFile};

/// An error at a value of one of the parsed files.
pub(crate) struct Fault<'a> {
    at: &'a Value,
    reason: String,
    missing: Option<Box<MissingReference>>,
}

/// The error of a schema, with the reference that another file could resolve.
pub(crate) struct Failure {
    error: SchemaError,
    pub(crate) missing: Option<Box<MissingReference>>,
}

impl From<Failure> for SchemaError {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl Fault<'_> {
    pub(crate) fn lacking(self, missing: Option<MissingReference>) -> Self {
        let missing = missing.map(Box::new);
        Self { missing, ..self }
    }
}

#[derive(Clone, Copy)]
struct LineSearch<'a> {
    current: &'a Value,
    target: &'a Value,
}

pub(crate) fn fault(at: &Value, reason: impl Into<String>) -> Fault<'_> {
    Fault {
        at,
        reason: reason.into(),
        missing: None,
    }
}

pub(crate) fn text(value: &Value) -> Result<&str, Fault<'_>> {
    value
        .as_str()
        .ok_or_else(|| fault(value, "expected a string"))
}

pub(crate) fn list(value: &Value) -> Result<&Vec<Value>, Fault<'_>> {
    value
        .as_array()
        .ok_or_else(|| fault(value, "expected an array"))
}

/// Parses the files of `source`, and passes them to `compile` in the same order.
pub(crate) fn compile<T>(
    source: &Source,
    compile: impl FnOnce(&[Value]) -> Result<T, Fault<'_>>,
) -> Result<T, Failure> {
    let parse = |file: &SourceFile| {
        serde_json::from_str(file.content()).map_err(|error| Failure {
            error: SchemaError::new(&file.name, error.line(), format!("not JSON: {error}")),
            missing: None,
        })
    };
    let documents: Vec<Value> = source.files.iter().map(parse).collect::<Result<_, _>>()?;

    compile(&documents).map_err(|mut fault| {
        let found =
            source
                .files
                .iter()
                .zip(&documents)
                .enumerate()
                .find_map(|(index, (file, current))| {
                    let mut parser = serde_json::Deserializer::from_str(file.content());
                    let search = LineSearch {
                        current,
                        target: fault.at,
                    };
                    Some((index, search.deserialize(&mut parser).err()?.line()))
                });
        let (index, line) = found.unwrap_or((0, 1));

        if let Some(missing) = &mut fault.missing {
            missing.referrer = index;
        }
        Failure {
            error: SchemaError::new(&source.files[index].name, line, fault.reason),
            missing: fault.missing,
        }
    })
}

impl<'de> DeserializeSeed<'de> for LineSearch<'_> {
    type Value = IgnoredAny;

    fn deserialize<D: de::Deserializer<'de>>(self, parser: D) -> Result<IgnoredAny, D::Error> {
        match self.current {
            _ if std::ptr::eq(self.current, self.target) => Err(de::Error::custom("found")),
            Value::Array(_) | Value::Object(_) => parser.deserialize_any(self),
            _ => parser.deserialize_ignored_any(IgnoredAny),
        }
    }
}

impl<'de> Visitor<'de> for LineSearch<'_> {
    type Value = IgnoredAny;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("an array or an object")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<IgnoredAny, A::Error> {
        for current in self.current.as_array().into_iter().flatten() {
            items.next_element_seed(Self { current, ..self })?;
        }
        Ok(IgnoredAny)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<IgnoredAny, A::Error> {
        while let Some(key) = members.next_key::<String>()? {
            let current = &self.current[key];
            members.next_value_seed(Self { current, ..self })?;
        }
        Ok(IgnoredAny)
    }
}
