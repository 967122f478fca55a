//! The text of a schema, in the form in which it is stored and sent.

use serde::{Deserialize, Serialize};

use crate::{FILES_MAX, SOURCE_BYTES_MAX, SchemaError, imports};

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
        let mut formats = [Self::Protobuf, Self::Avro, Self::Json].into_iter();
        formats.find(|format| format.name().eq_ignore_ascii_case(name))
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

    /// Returns the files with the names of their direct references. Each file comes after its
    /// references. An Avro or JSON root counts as referring to all other files.
    pub fn in_dependency_order(&self) -> Result<Vec<(&SourceFile, Vec<String>)>, SchemaError> {
        let mut waiting = Vec::new();
        for (index, file) in self.files.iter().enumerate() {
            let others = self.files[1..].iter().map(|other| other.name.clone());
            let references = match self.format {
                Format::Protobuf => imports(file)?,
                _ if index == 0 => others.collect(),
                _ => Vec::new(),
            };
            waiting.push((file, references));
        }
        let mut ordered = Vec::new();
        while let Some((first, _)) = waiting.first() {
            let is_waiting = |name: &String| waiting.iter().any(|(file, _)| file.name == *name);
            let ready = waiting
                .iter()
                .rposition(|(_, names)| !names.iter().any(is_waiting));
            let ready = ready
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
