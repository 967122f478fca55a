//! The text of a schema, in the form in which it is stored and sent.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{FILES_MAX, SOURCE_BYTES_MAX, SchemaError, avro, imports, json_schema, protobuf};

/// The language of a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    Protobuf,
    Avro,
    Json,
}

/// One file of a schema.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceFile {
    /// The name by which other files import the file or refer to it.
    pub name: String,
    pub text: String,
}

/// A schema with all its references.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    pub format: Format,
    /// The root file, followed by its direct and indirect references in any order.
    pub files: Vec<SourceFile>,
    /// The name of a Protobuf message in the root file. `None` means the first message.
    pub message: Option<String>,
}

impl Format {
    pub fn name(self) -> &'static str {
        match self {
            Self::Protobuf => "protobuf",
            Self::Avro => "avro",
            Self::Json => "json",
        }
    }

    /// Finds a format by its name, in upper or lower case.
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::Protobuf, Self::Avro, Self::Json]
            .into_iter()
            .find(|format| format.name().eq_ignore_ascii_case(name))
    }

    /// Finds a format by the extension of a file's name.
    pub fn of_file(name: &str) -> Option<Self> {
        match name.rsplit_once('.')?.1 {
            "proto" => Some(Self::Protobuf),
            "avsc" => Some(Self::Avro),
            "json" => Some(Self::Json),
            _ => None,
        }
    }
}

impl SourceFile {
    /// Finds the format by the file's name, or else by its content. A `.json` file may hold Avro.
    pub fn format(&self) -> Option<Format> {
        let by_name = Format::of_file(&self.name);
        if by_name.is_some_and(|format| format != Format::Json) {
            return by_name;
        }
        let text = self.content().trim_start();
        let by_content = match serde_json::from_str::<Value>(text) {
            Ok(value) if avro::is_schema(&value) => return Some(Format::Avro),
            Ok(value) => json_schema::has_keyword(&value).then_some(Format::Json),
            // The compiler names the line of the error.
            Err(_) if text.starts_with(['{', '[']) => Some(Format::Json),
            Err(_) => text.contains("message").then_some(Format::Protobuf),
        };
        by_name.or(by_content)
    }

    /// Returns the text without the byte order mark that some editors write.
    pub(crate) fn content(&self) -> &str {
        self.text.trim_start_matches('\u{feff}')
    }
}

impl Source {
    /// Returns the size that counts against [`SOURCE_BYTES_MAX`].
    pub fn bytes(&self) -> usize {
        let sizes = self
            .files
            .iter()
            .map(|file| file.name.len() + file.text.len());
        sizes.sum()
    }

    /// Removes the comments of Protobuf files that exceed [`SOURCE_BYTES_MAX`] with them. A smaller
    /// schema keeps its text, so that it still equals a version that is stored.
    pub fn drop_comments_if_too_large(&mut self) {
        if self.format == Format::Protobuf && self.bytes() > SOURCE_BYTES_MAX {
            for file in &mut self.files {
                file.text = protobuf::without_comments(&file.text);
            }
        }
    }

    /// Returns the files with the names of their direct references. Each file comes after its
    /// references. An Avro or JSON root counts as referring to all other files.
    pub fn in_dependency_order(&self) -> Result<Vec<(&SourceFile, Vec<String>)>, SchemaError> {
        let avro_names = match self.format {
            Format::Avro => Vec::from_iter(self.files.iter().map(avro::names)),
            Format::Protobuf | Format::Json => Vec::new(),
        };

        let mut waiting = Vec::new();
        for (index, file) in self.files.iter().enumerate() {
            let others = self.files[1..].iter().map(|other| other.name.clone());
            let references = match self.format {
                Format::Protobuf => imports(file)?,
                _ if index == 0 => others.collect(),
                Format::Avro => {
                    let used = &avro_names[index].used;
                    let defining = others.zip(&avro_names[1..]).filter(|(name, names)| {
                        *name != file.name && names.defined.iter().any(|name| used.contains(name))
                    });
                    defining.map(|(name, _)| name).collect()
                }
                Format::Json => Vec::new(),
            };
            waiting.push((file, references));
        }

        let mut ordered = Vec::new();
        while let Some((first, _)) = waiting.first() {
            let is_waiting = |name: &String| waiting.iter().any(|(file, _)| file.name == *name);
            let ready = waiting
                .iter()
                .rposition(|(_, names)| !names.iter().any(is_waiting))
                .ok_or_else(|| SchemaError::new(&first.name, 1, "the imports form a cycle"))?;
            ordered.push(waiting.remove(ready));
        }
        Ok(ordered)
    }

    pub(crate) fn validate(&self) -> Result<(), SchemaError> {
        let root = self.files.first().map_or("schema", |file| &file.name);
        let reject = |reason: &str| Err(SchemaError::new(root, 1, reason));
        if !(1..=FILES_MAX).contains(&self.files.len()) {
            return reject(&format!("a schema must have from 1 to {FILES_MAX} files"));
        }
        if self.bytes() > SOURCE_BYTES_MAX {
            return reject("the schema and its references are larger than 256 KiB");
        }
        if self.message.is_some() && self.format != Format::Protobuf {
            return reject("only a Protobuf schema has a message name");
        }
        for (index, file) in self.files.iter().enumerate() {
            if self.files[..index]
                .iter()
                .any(|other| other.name == file.name)
            {
                return Err(SchemaError::new(&file.name, 1, "two files have this name"));
            }
        }
        Ok(())
    }
}
