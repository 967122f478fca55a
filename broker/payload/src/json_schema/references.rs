//! Resolves `$ref` among the files of a schema. Nothing is ever read from a file or a URL.

use std::{collections::BTreeMap, rc::Rc};

use percent_encoding::percent_decode_str;
use serde_json::Value;

use crate::{
    MissingReference,
    json_file::{Fault, fault},
    limits::NAME_BYTES_MAX,
};

#[derive(Default)]
pub(super) struct References<'a> {
    /// The subschemas that have a URI: files, and objects with an id or an anchor.
    targets: BTreeMap<String, &'a Value>,
    /// The base URI of each object that has a `$ref`, by the object's address.
    bases: BTreeMap<*const Value, Rc<str>>,
    /// True up to draft 7, which ignores the keywords beside a `$ref`.
    pub(super) is_ref_exclusive: bool,
}

/// Resolves a URI without a fragment against a base URI.
fn join(base: &str, relative: &str) -> String {
    if relative.is_empty() {
        return base.to_owned();
    }
    if relative.contains(':') {
        return relative.to_owned();
    }
    let mut segments: Vec<_> = base.split('/').collect();
    segments.pop();
    if relative.starts_with('/') {
        // The scheme and the host make up the first three segments.
        segments.truncate(if base.contains("://") { 3 } else { 0 });
    }
    for segment in relative.split('/') {
        match segment {
            "" | "." => {}
            ".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    segments.join("/")
}

fn percent_decode(text: &str) -> Option<String> {
    let decoded = percent_decode_str(text).decode_utf8().ok()?;
    Some(decoded.into_owned())
}

impl<'a> References<'a> {
    pub(super) fn add_file(&mut self, name: &str, document: &'a Value) -> Result<(), Fault<'a>> {
        self.targets.insert(name.to_owned(), document);
        self.add(document, name.into())
    }

    fn add(&mut self, value: &'a Value, mut base: Rc<str>) -> Result<(), Fault<'a>> {
        let id = value["$id"].as_str().or(value["id"].as_str()).unwrap_or("");
        let (uri, fragment) = id.split_once('#').unwrap_or((id, ""));
        if !uri.is_empty() {
            let own: Rc<str> = join(&base, uri).into();
            self.targets.entry(own.to_string()).or_insert(value);
            if !self.is_ref_exclusive || value.get("$ref").is_none() {
                base = own;
            }
        }
        if base.len() > NAME_BYTES_MAX {
            return Err(fault(
                value,
                format!("a URI has more than {NAME_BYTES_MAX} bytes"),
            ));
        }

        let anchor = value["$anchor"].as_str().unwrap_or(fragment);
        if !anchor.is_empty() {
            self.targets.insert(format!("{base}#{anchor}"), value);
        }

        for item in value.as_array().into_iter().flatten() {
            self.add(item, base.clone())?;
        }
        for member in value
            .as_object()
            .into_iter()
            .flat_map(|members| members.values())
        {
            self.add(member, base.clone())?;
        }

        if value.get("$ref").is_some() {
            self.bases.insert(value, base);
        }
        Ok(())
    }

    /// Returns the subschema that the `$ref` of `schema` names.
    pub(super) fn resolve(&self, schema: &Value, reference: &str) -> Option<&'a Value> {
        let (relative, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let uri = join(self.bases.get(&std::ptr::from_ref(schema))?, relative);
        if !fragment.is_empty() && !fragment.starts_with('/') {
            return self.targets.get(&format!("{uri}#{fragment}")).copied();
        }
        // A registry names a reference exactly as the `$ref` spells it.
        let document = self.targets.get(&uri).or(self.targets.get(relative))?;
        document.pointer(&percent_decode(fragment)?)
    }

    /// Describes the file that the `$ref` of `schema` names, unless the schema has that file.
    pub(super) fn missing(&self, schema: &Value, reference: &str) -> Option<MissingReference> {
        let (relative, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let uri = join(self.bases.get(&std::ptr::from_ref(schema))?, relative);
        let names = [uri, relative.to_owned()];
        let is_missing = !names.iter().any(|name| self.targets.contains_key(name));
        is_missing.then(|| MissingReference {
            referrer: 0,
            names,
            path: percent_decode(relative)
                .filter(|path| !path.contains(':') && !path.starts_with('/')),
            pointer: percent_decode(fragment).unwrap_or_default(),
        })
    }
}
