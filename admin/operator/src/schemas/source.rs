//! Turns the files or the subject of a request into a version that is known to compile.

use mainstem_admin_types::{common::Error, operator::SchemaSource};
use mainstem_metadata::schemas::{SchemaFile, SchemaFormat, SchemaVersion, TopicSchema};
use mainstem_payload::{Format, Schema, Source, SourceFile};

use super::register::registry_error;
use crate::Operator;

fn invalid(text: &str) -> Error {
    Error::Invalid(text.to_owned())
}

fn source_of_files(files: Vec<SchemaFile>, format: Option<Format>) -> Result<Source, Error> {
    let files: Vec<_> = files
        .into_iter()
        .map(|SchemaFile { name, text }| SourceFile { name, text })
        .collect();
    let format = format.or_else(|| files.first()?.format());
    let mut source = Source {
        format: format.ok_or_else(|| invalid("the file is not Protobuf, Avro or JSON Schema"))?,
        files,
        message: None,
    };
    source.drop_file_scheme();
    Ok(source)
}

impl Operator {
    /// Returns the version that `asked` describes, without a number, or `None` if `asked` is empty.
    /// Without `format`, the files show their format.
    pub(super) async fn new_version(
        &self,
        asked: SchemaSource,
        present: Option<&TopicSchema>,
        format: Option<Format>,
    ) -> Result<Option<(SchemaFormat, SchemaVersion)>, Error> {
        if asked == SchemaSource::default() {
            return Ok(None);
        }

        let (id, mut source) = match (&asked.subject, asked.files.is_empty()) {
            (Some(subject), true) => {
                let found = self
                    .registry()?
                    .subject(subject, asked.version)
                    .await
                    .map_err(|error| registry_error(&error))?;
                (Some(found.id), found.source)
            }
            (None, false) if asked.version.is_none() => {
                let files = asked.files;
                (
                    None,
                    self.off_workers(move || source_of_files(files, format))
                        .await??,
                )
            }
            _ => return Err(invalid("give either files, or a subject and its version")),
        };

        let format = match source.format {
            Format::Protobuf => SchemaFormat::Protobuf,
            _ if asked.message.is_some() => return Err(invalid("only Protobuf has messages")),
            Format::Avro => SchemaFormat::Avro,
            Format::Json => SchemaFormat::Json,
        };
        let present = present.filter(|present| present.format == format);
        source.message = asked
            .message
            .or_else(|| present?.versions.first()?.message.clone());

        let compile = move || {
            source.drop_comments_if_too_large();
            Schema::compile(&source).map(|schema| (schema, source.files))
        };
        let compiled = self.off_workers(compile).await?;
        let (schema, files) = compiled.map_err(|error| Error::Invalid(error.to_string()))?;

        let version = SchemaVersion {
            version: 0,
            id,
            former_ids: Vec::new(),
            subject: asked.subject,
            message: if format == SchemaFormat::Protobuf {
                schema.message().map(str::to_owned)
            } else {
                None
            },
            files: files
                .into_iter()
                .map(|SourceFile { name, text }| SchemaFile { name, text })
                .collect(),
        };
        Ok(Some((format, version)))
    }

    /// Runs work that grows with a schema or with payloads off the threads that serve clients.
    pub(super) async fn off_workers<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Error> {
        let done = self.core().env.blocking("schema", work).await;
        done.ok_or_else(|| Error::Unavailable("the node is stopping".to_owned()))
    }
}
