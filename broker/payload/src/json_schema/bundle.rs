//! Joins the files of a JSON schema into one, because Karapace takes no references for JSON.
//!
//! The other files go into the root's `definitions`. Each `$ref` becomes a JSON pointer, which every
//! draft resolves in the same way, so the ids below the root are dropped.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Map, Value};

use super::references::References;
use crate::{
    SchemaError, Source,
    json_file::{self, Fault, fault},
    limits::NAME_BYTES_MAX,
};

/// The characters that are percent-encoded in a part of a pointer.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'$')
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~');

/// Copies the files with their references rewritten.
#[derive(Default)]
struct Bundler<'a> {
    references: References<'a>,
    /// The pointer of each subschema within the bundle, by the subschema's address.
    pointers: BTreeMap<*const Value, String>,
}

/// Escapes a key as a part of a JSON pointer in a URI.
fn escape(key: &str) -> String {
    let part = key.replace('~', "~0").replace('/', "~1");
    utf8_percent_encode(&part, ESCAPED).to_string()
}

pub(crate) fn bundle(source: &Source) -> Result<String, SchemaError> {
    let bundled = json_file::compile(source, |documents| {
        let root = &documents[0];
        let mut bundler = Bundler::default();
        let draft = root["$schema"].as_str().unwrap_or("");
        bundler.references.is_ref_exclusive = draft.contains("/draft-0");
        for (file, document) in source.files.iter().zip(documents) {
            bundler.references.add_file(&file.name, document)?;
        }

        let keys = (1..u32::MAX).map(|number| format!("file{number}"));
        let free_keys = keys.filter(|key| root["definitions"].get(key).is_none());
        let others = Vec::from_iter(documents[1..].iter().zip(free_keys));
        bundler.locate(root, "#".to_owned());
        for (document, key) in &others {
            bundler.locate(document, format!("#/definitions/{key}"));
        }

        let mut bundled = bundler.copy(root, "")?;
        let Some(members) = bundled.as_object_mut() else {
            return Ok(bundled);
        };
        members.extend(root.get("$id").map(|id| ("$id".to_owned(), id.clone())));

        let definitions = members
            .entry("definitions")
            .or_insert_with(|| Map::new().into())
            .as_object_mut()
            .ok_or_else(|| fault(root, "`definitions` is no object"))?;
        for (document, key) in others {
            let mut copy = bundler.copy(document, "")?;
            if let Some(members) = copy.as_object_mut() {
                members.retain(|key, value| {
                    !(matches!(key.as_str(), "$schema" | "id") && value.is_string())
                });
            }
            definitions.insert(key, copy);
        }
        Ok(bundled)
    });
    Ok(bundled?.to_string())
}

impl Bundler<'_> {
    /// Notes the pointers of `value` and of the values within it.
    fn locate(&mut self, value: &Value, pointer: String) {
        if pointer.len() > NAME_BYTES_MAX {
            return;
        }
        for (index, item) in value.as_array().into_iter().flatten().enumerate() {
            self.locate(item, format!("{pointer}/{index}"));
        }
        for (key, member) in value.as_object().into_iter().flatten() {
            self.locate(member, format!("{pointer}/{}", escape(key)));
        }
        if value.is_object() || value.is_boolean() {
            self.pointers.insert(value, pointer);
        }
    }

    /// Copies `value`, which its parent has under the key `under`.
    fn copy<'a>(&self, value: &'a Value, under: &str) -> Result<Value, Fault<'a>> {
        let members = match value {
            Value::Object(members) => members,
            Value::Array(items) => return items.iter().map(|item| self.copy(item, "")).collect(),
            _ => return Ok(value.clone()),
        };

        let has_keywords = !matches!(under, "properties" | "definitions" | "$defs");
        let mut copy = Map::new();
        for (key, member) in members {
            let target = match member.as_str() {
                Some(reference) if key == "$ref" => self.references.resolve(value, reference),
                _ => None,
            };
            let member = match (key.as_str(), target) {
                ("$id", _) if member.is_string() => continue,
                ("const" | "enum" | "default" | "examples", _) if has_keywords => member.clone(),
                (_, Some(target)) => {
                    let pointer = self.pointers.get(&std::ptr::from_ref(target));
                    let reason = "the target of the `$ref` is no schema, or its path is too long";
                    pointer
                        .ok_or_else(|| fault(member, reason))?
                        .as_str()
                        .into()
                }
                _ => self.copy(member, if has_keywords { key } else { "" })?,
            };
            copy.insert(key.clone(), member);
        }
        Ok(copy.into())
    }
}
