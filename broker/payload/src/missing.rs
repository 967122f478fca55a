//! Says which definition an Avro or JSON schema lacks, and whether a file has that definition. The
//! command line finds the files to upload this way, so only the files that a schema uses are sent.

use serde_json::Value;

use crate::{Format, Source, SourceFile, avro, json_schema};

/// A `$ref` or an Avro name that leads out of a schema's files.
#[derive(Debug)]
pub struct MissingReference {
    /// The position of the referring file in [`Source::files`].
    pub referrer: usize,
    /// The URI or the full name, followed by the form in which the reference spells it.
    pub names: [String; 2],
    /// The path from the referring file. `None` unless a `$ref` is relative.
    pub path: Option<String>,
    /// The JSON pointer of a `$ref`, or an empty text.
    pub(crate) pointer: String,
}

impl MissingReference {
    /// Whether `file`, or the part of it that a `$ref` names, looks like a JSON schema.
    pub fn leads_to_schema(&self, file: &SourceFile) -> bool {
        let document: Value = serde_json::from_str(file.content()).unwrap_or_default();
        json_schema::has_keyword(&document)
            || document
                .pointer(&self.pointer)
                .is_some_and(json_schema::has_keyword)
    }
}

impl Source {
    /// Returns the first reference that leads out of the files. Returns `None` for Protobuf, and if
    /// another error comes first.
    pub fn missing_reference(&self) -> Option<MissingReference> {
        self.files.first()?;
        let failure = match self.format {
            Format::Protobuf => None,
            Format::Avro => avro::compile(self).err(),
            Format::Json => json_schema::compile(self).err(),
        };
        failure?.missing.map(|missing| *missing)
    }
}

impl SourceFile {
    /// Returns the full names of the file's Avro types, or the `$id` of its JSON schema.
    pub fn defined_names(&self, format: Format) -> Vec<String> {
        if format == Format::Avro {
            return avro::names(self).defined;
        }
        let document: Value = serde_json::from_str(self.content()).unwrap_or_default();
        // Draft 4 spells the keyword `id`.
        let id = document["$id"].as_str().or(document["id"].as_str());
        Vec::from_iter(id.map(|id| id.trim_end_matches('#').to_owned()))
    }
}
