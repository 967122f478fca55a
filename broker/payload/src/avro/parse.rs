//! Compiles an Avro schema. The JSON parser's limit of 128 levels bounds the recursion.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::{Decimal, Field, Type, TypeId, Types};
use crate::{
    MissingReference, Source, SourceFile,
    error::quote,
    json_file::{self, Failure, Fault, fault, list, text},
    limits::NAME_BYTES_MAX,
};

#[derive(Default)]
struct Parser<'a> {
    types: Vec<Type>,
    definitions: BTreeMap<String, Type>,
    /// The uses of named types, which are resolved after all files have been read.
    uses: Vec<NameUse<'a>>,
}

struct NameUse<'a> {
    type_id: TypeId,
    name: &'a Value,
    namespace: &'a str,
}

/// The full names of the types that one file defines, and of those that it uses.
#[derive(Default)]
pub(crate) struct Names {
    pub(crate) defined: Vec<String>,
    pub(crate) used: BTreeSet<String>,
}

/// Returns the names of a file, or none if the file is no Avro schema.
pub(crate) fn names(file: &SourceFile) -> Names {
    let document: Value = serde_json::from_str(file.content()).unwrap_or_default();
    let mut parser = Parser::default();
    if parser.add(&document, "").is_err() {
        return Names::default();
    }
    let used = parser
        .uses
        .iter()
        .filter_map(|used| Some(full_name(used.namespace, used.name.as_str()?)));
    Names {
        used: used.collect(),
        defined: parser.definitions.into_keys().collect(),
    }
}

/// Whether a value defines a named type, which no JSON schema can do.
pub(crate) fn is_schema(value: &Value) -> bool {
    match (value, value["type"].as_str()) {
        (Value::Array(branches), _) => branches.iter().any(is_schema),
        (_, Some("record" | "error" | "enum" | "fixed")) => value["name"].is_string(),
        (_, Some("array")) => is_schema(&value["items"]),
        (_, Some("map")) => is_schema(&value["values"]),
        _ => false,
    }
}

pub(crate) fn compile(source: &Source) -> Result<Types, Failure> {
    json_file::compile(source, |documents| {
        let mut parser = Parser::default();
        let root = parser.add(&documents[0], "")?;
        for reference in &documents[1..] {
            parser.add(reference, "")?;
        }

        for used in parser.uses {
            let name = text(used.name)?;
            let found = parser
                .definitions
                .get(&full_name(used.namespace, name))
                .or_else(|| parser.definitions.get(name));
            let unknown = || {
                let missing = MissingReference {
                    referrer: 0,
                    names: [full_name(used.namespace, name), name.to_owned()],
                    path: None,
                    pointer: String::new(),
                };
                fault(used.name, format!("unknown type `{}`", quote(name))).lacking(Some(missing))
            };
            parser.types[used.type_id] = found.ok_or_else(unknown)?.clone();
        }

        Ok(Types {
            all: parser.types,
            root,
        })
    })
}

fn full_name(namespace: &str, name: &str) -> String {
    if namespace.is_empty() || name.contains('.') {
        return name.to_owned();
    }
    format!("{namespace}.{name}")
}

fn member<'a>(object: &'a Value, name: &str) -> Result<&'a Value, Fault<'a>> {
    object
        .get(name)
        .ok_or_else(|| fault(object, format!("`{name}` is missing")))
}

/// Rejects a name that Avro does not allow. Like Avro's Java library, this accepts any alphabet.
fn check_name<'a>(at: &'a Value, name: &str) -> Result<(), Fault<'a>> {
    let is_legal = name.starts_with(|first: char| first.is_alphabetic() || first == '_')
        && name
            .chars()
            .all(|next| next.is_alphanumeric() || next == '_');
    if !is_legal {
        return Err(fault(at, format!("`{}` is not a legal name", quote(name))));
    }
    Ok(())
}

/// Reads a name that must differ from those in `taken`.
fn unique<'a>(value: &'a Value, taken: &mut BTreeSet<&'a str>) -> Result<String, Fault<'a>> {
    let name = text(value)?;
    check_name(value, name)?;
    if !taken.insert(name) {
        return Err(fault(value, format!("`{}` is defined twice", quote(name))));
    }
    Ok(name.to_owned())
}

impl<'a> Parser<'a> {
    fn add(&mut self, schema: &'a Value, namespace: &'a str) -> Result<TypeId, Fault<'a>> {
        let parsed = match schema {
            Value::String(name) => match name.as_str() {
                "null" => Type::Null,
                "boolean" => Type::Boolean,
                "int" => Type::Int,
                "long" => Type::Long,
                "float" => Type::Float,
                "double" => Type::Double,
                "bytes" => Type::Bytes(None),
                "string" => Type::String,
                _ => {
                    self.uses.push(NameUse {
                        type_id: self.types.len(),
                        name: schema,
                        namespace,
                    });
                    Type::Null
                }
            },
            Value::Array(branches) => self.union(branches, namespace)?,
            Value::Object(_) => match member(schema, "type")?.as_str() {
                Some("bytes") => Type::Bytes(Decimal::of(schema)),
                Some("array") => Type::Array(self.add(member(schema, "items")?, namespace)?),
                Some("map") => Type::Map(self.add(member(schema, "values")?, namespace)?),
                Some("record" | "error" | "enum" | "fixed") => self.define(schema, namespace)?,
                _ => return self.add(&schema["type"], namespace),
            },
            _ => return Err(fault(schema, "expected a type")),
        };
        self.types.push(parsed);
        Ok(self.types.len() - 1)
    }

    fn union(&mut self, branches: &'a [Value], namespace: &'a str) -> Result<Type, Fault<'a>> {
        let mut type_ids = Vec::new();
        let mut kinds = BTreeSet::new();
        for branch in branches {
            if let Some(kind) = branch.get("type").unwrap_or(branch).as_str()
                && !matches!(kind, "record" | "error" | "enum" | "fixed")
                && !kinds.insert(kind)
            {
                let reason = format!("the union has `{}` twice", quote(kind));
                return Err(fault(branch, reason));
            }
            let type_id = self.add(branch, namespace)?;
            if let Type::Union(_) = self.types[type_id] {
                return Err(fault(branch, "a union must not directly contain a union"));
            }
            type_ids.push(type_id);
        }
        Ok(Type::Union(type_ids))
    }

    fn define(&mut self, schema: &'a Value, enclosing: &'a str) -> Result<Type, Fault<'a>> {
        let name = text(member(schema, "name")?)?;
        check_name(&schema["name"], name.rsplit('.').next().unwrap_or(name))?;
        let namespace = name
            .rsplit_once('.')
            .map(|(namespace, _)| namespace)
            .or(schema["namespace"].as_str())
            .unwrap_or(enclosing);
        let name = full_name(namespace, name);
        if name.len() > NAME_BYTES_MAX {
            return Err(fault(
                schema,
                format!("a name has more than {NAME_BYTES_MAX} bytes"),
            ));
        }

        let mut taken = BTreeSet::new();
        let defined = match schema["type"].as_str() {
            Some("fixed") => {
                let size = member(schema, "size")?;
                Type::Fixed(
                    name.as_str().into(),
                    size.as_u64()
                        .ok_or_else(|| fault(size, "expected a size"))?,
                    Decimal::of(schema),
                )
            }
            Some("enum") => {
                let symbols = list(member(schema, "symbols")?)?.iter();
                Type::Enum(
                    name.as_str().into(),
                    symbols
                        .map(|symbol| unique(symbol, &mut taken))
                        .collect::<Result<_, _>>()?,
                )
            }
            _ => {
                let mut fields = Vec::new();
                for field in list(member(schema, "fields")?)? {
                    fields.push(Field {
                        name: unique(member(field, "name")?, &mut taken)?,
                        type_id: self.add(member(field, "type")?, namespace)?,
                        default: field.get("default").cloned(),
                    });
                }
                Type::Record(name.as_str().into(), fields.into())
            }
        };

        if self.definitions.contains_key(&name) {
            return Err(fault(
                schema,
                format!("`{}` is defined twice", quote(&name)),
            ));
        }
        self.definitions.insert(name, defined.clone());
        Ok(defined)
    }
}
