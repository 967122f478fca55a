//! The arguments that name a schema, and the reading of its files.

use std::path::{Component, Path, PathBuf};

use clap::Args;
use mainstem_broker::operator_api::{SchemaFile, SchemaSource};
use mainstem_payload::{FILES_MAX, Format, SOURCE_BYTES_MAX, SourceFile, imports};

use crate::remote_command::{CommandError, input};

#[derive(Debug, Args)]
pub(crate) struct SourceArguments {
    /// The schema: a .proto file, an .avsc file for Avro, or a .json file for JSON Schema.
    #[arg(long, value_name = "PATH", group = "source")]
    file: Option<PathBuf>,
    /// A directory with the files that a .proto file imports, besides its own. May be repeated.
    #[arg(
        long,
        value_name = "DIR",
        requires = "file",
        conflicts_with = "subject"
    )]
    include: Vec<PathBuf>,
    /// The Protobuf message [default: that of the topic's schema, or the file's first].
    #[arg(long, value_name = "NAME", requires = "source")]
    message: Option<String>,
    /// Copy the schema from this subject of the node's `schema.registry.url`.
    #[arg(long, group = "source")]
    subject: Option<String>,
    /// The subject's version [default: the latest].
    #[arg(long, value_name = "N", requires = "subject", conflicts_with = "file")]
    version: Option<u32>,
}

fn read(path: &Path, name: String) -> Result<SourceFile, CommandError> {
    let text = String::from_utf8(input::read(path, SOURCE_BYTES_MAX as u64)?);
    let text = text.map_err(|_| CommandError::file(path, "the file is not UTF-8"))?;
    Ok(SourceFile { name, text })
}

impl SourceArguments {
    pub(super) fn read(&self) -> Result<SchemaSource, CommandError> {
        let files = self.file.as_deref().map(|root| self.with_imports(root));
        let files = files.transpose()?.into_iter().flatten();
        Ok(SchemaSource {
            files: files
                .map(|SourceFile { name, text }| SchemaFile { name, text })
                .collect(),
            message: self.message.clone(),
            subject: self.subject.clone(),
            version: self.version,
        })
    }

    fn with_imports(&self, root: &Path) -> Result<Vec<SourceFile>, CommandError> {
        let name = root.file_name().unwrap_or_default().to_string_lossy();
        let mut files = vec![read(root, name.to_string())?];
        if Format::of_file(&name) != Some(Format::Protobuf) {
            if !self.include.is_empty() {
                return Err(CommandError::Usage(
                    "--include needs a .proto file".to_owned(),
                ));
            }
            return Ok(files);
        }
        let mut next = 0;
        while let Some(file) = files.get(next) {
            let importer = file.clone();
            for import in imports(file).map_err(CommandError::rejected)? {
                if files.iter().any(|known| known.name == import) {
                    continue;
                }
                if files.len() == FILES_MAX {
                    let reason = format!("a schema has at most {FILES_MAX} files");
                    return Err(CommandError::file(root, reason));
                }
                let path = self.locate(root, &import).ok_or_else(|| {
                    let name = &importer.name;
                    let line = importer
                        .text
                        .lines()
                        .position(|line| line.contains(&import));
                    let line = line.unwrap_or(0) + 1;
                    CommandError::rejected(format!(
                        "{name}:{line}: {import} was not found; use --include"
                    ))
                })?;
                files.push(read(&path, import)?);
            }
            next += 1;
        }
        Ok(files)
    }

    /// Finds an imported file. An import cannot leave the directories, because the file is uploaded.
    fn locate(&self, root: &Path, import: &str) -> Option<PathBuf> {
        let mut parts = Path::new(import).components();
        if !parts.all(|part| matches!(part, Component::Normal(_))) {
            return None;
        }
        let directories = self
            .include
            .iter()
            .map(PathBuf::as_path)
            .chain(root.parent());
        directories
            .map(|directory| directory.join(import))
            .find(|path| path.is_file())
    }
}
