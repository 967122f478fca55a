//! Finds the files that a JSON schema refers to directly, which a registry must be told.

use std::collections::BTreeSet;

use serde_json::Value;

use super::references::References;
use crate::{Format, SourceFile};

/// Returns the names of those `files` that a `$ref` of `file` leads to, by their names or their ids.
pub(crate) fn referred_files(file: &SourceFile, files: &[SourceFile]) -> Vec<String> {
    let document: Value = serde_json::from_str(file.content()).unwrap_or_default();
    let mut references = References::default();
    let mut uris = BTreeSet::new();
    let mut waiting = Vec::from_iter(
        references
            .add_file(&file.name, &document)
            .ok()
            .map(|()| &document),
    );
    while let Some(value) = waiting.pop() {
        let missing = value["$ref"]
            .as_str()
            .and_then(|text| references.missing(value, text));
        uris.extend(missing.into_iter().flat_map(|missing| missing.names));
        waiting.extend(value.as_array().into_iter().flatten());
        waiting.extend(value.as_object().into_iter().flat_map(|all| all.values()));
    }
    let is_referred = |other: &&SourceFile| {
        let ids = other.defined_names(Format::Json);
        uris.contains(&other.name) || ids.iter().any(|id| uris.contains(id))
    };
    let referred = files.iter().filter(is_referred);
    referred.map(|other| other.name.clone()).collect()
}
