//! The arguments that name a schema, and the reading of its files.

use std::path::{Component, Path, PathBuf};

use clap::Args;
use mainstem_admin_types::operator::SchemaSource;
use mainstem_config::decode_text;
use mainstem_metadata::schemas::SchemaFile;
use mainstem_payload::{
    FILES_MAX, Format, SOURCE_BYTES_MAX, Source, SourceFile, imports, is_built_in,
};

use super::references::add_references;
use crate::remote_command::{CommandError, input};

/// The maximum size of one file, with its comments.
const FILE_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, Args)]
pub(crate) struct SourceArguments {
    /// The schema, in Protobuf, Avro or JSON Schema. The files that it refers to are uploaded too.
    #[arg(long, value_name = "PATH", group = "source")]
    pub(crate) file: Option<PathBuf>,
    /// A directory with files that the schema refers to: by an import, an Avro type's name, a path
    /// or an `$id`. The schema's own directory is searched last. May be repeated.
    #[arg(
        long,
        value_name = "DIR",
        requires = "file",
        conflicts_with = "subject"
    )]
    pub(crate) include: Vec<PathBuf>,
    /// The Protobuf message [default: that of the topic's schema, or the file's first].
    #[arg(long, value_name = "NAME", requires = "source")]
    pub(crate) message: Option<String>,
    /// Copy the schema from this subject of the node's `schema.registry.url`.
    #[arg(long, group = "source")]
    pub(crate) subject: Option<String>,
    /// The subject's version [default: the latest].
    #[arg(long, value_name = "N", requires = "subject", conflicts_with = "file")]
    pub(crate) version: Option<u32>,
}

pub(super) fn read(path: &Path, name: String) -> Result<SourceFile, CommandError> {
    let bytes = input::read(path, FILE_BYTES_MAX)?;
    let text = decode_text(&bytes).map_err(|error| CommandError::file(path, error))?;
    Ok(SourceFile {
        name,
        text: text.into_owned(),
    })
}

impl SourceArguments {
    pub(crate) fn read(&self) -> Result<SchemaSource, CommandError> {
        let files = self
            .file
            .as_deref()
            .map(|root| self.files(root))
            .transpose()?
            .into_iter()
            .flatten();
        Ok(SchemaSource {
            files: files
                .map(|SourceFile { name, text }| SchemaFile { name, text })
                .collect(),
            message: self.message.clone(),
            subject: self.subject.clone(),
            version: self.version,
        })
    }

    /// Reads the schema's own file, and the files that it refers to.
    fn files(&self, root: &Path) -> Result<Vec<SourceFile>, CommandError> {
        let name = root.file_name().unwrap_or_default().to_string_lossy();
        let file = read(root, name.into_owned())?;
        let unknown = || CommandError::file(root, "expected Protobuf, Avro or JSON Schema");
        let mut source = Source {
            format: file.format().ok_or_else(unknown)?,
            files: vec![file],
            message: None,
        };
        match source.format {
            Format::Protobuf => self.add_imports(&mut source.files, root)?,
            Format::Avro | Format::Json => add_references(&mut source, root, &self.include)?,
        }
        source.drop_comments_if_too_large();
        if source.bytes() > SOURCE_BYTES_MAX {
            let reason = "the schema and its references are larger than 256 KiB";
            return Err(CommandError::file(root, reason));
        }
        Ok(source.files)
    }

    fn add_imports(&self, files: &mut Vec<SourceFile>, root: &Path) -> Result<(), CommandError> {
        let mut next = 0;
        while let Some(file) = files.get(next) {
            let importer = file.clone();
            for import in imports(file).map_err(CommandError::rejected)? {
                let path = self.locate(root, &import);
                if files.iter().any(|known| known.name == import)
                    || (path.is_none() && is_built_in(&import))
                {
                    continue;
                }
                if files.len() == FILES_MAX {
                    let reason = format!("a schema has at most {FILES_MAX} files");
                    return Err(CommandError::file(root, reason));
                }

                let path = path.ok_or_else(|| {
                    let name = &importer.name;
                    let line = importer
                        .text
                        .lines()
                        .position(|line| line.contains(&import))
                        .map_or(1, |index| index + 1);
                    CommandError::rejected(format!(
                        "{name}:{line}: {import} was not found; use --include"
                    ))
                })?;
                files.push(read(&path, import)?);
            }

            next += 1;
        }
        Ok(())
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
