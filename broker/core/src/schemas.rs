//! Compiles the schemas that the metadata holds as text, and tries payloads against them.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use mainstem_metadata::{
    Image,
    schemas::{SchemaFormat, SchemaVersion, TopicSchema},
};
use mainstem_payload::{Fit, Format, Schema, Source, SourceFile};
use mainstem_record::{FrameMark, TopicId};
use parking_lot::Mutex;

/// The length at which the error of a payload is cut. An error can quote a name from the payload.
const ERROR_CHARS_MAX: usize = 300;

/// The most bytes that are checked on a client's own task, counted once for each version. JSON Schema
/// can try many alternatives for each value, whereas the binary formats need one pass.
const INLINE_JSON_BYTES_MAX: usize = 4 << 10;
const INLINE_BINARY_BYTES_MAX: usize = 64 << 10;

/// The registry's id and the compiled form of each version of a schema, newest first.
pub type Versions = Vec<(Option<u32>, Arc<Schema>)>;

/// The schemas that this node has used, by topic.
#[derive(Default)]
pub(crate) struct SchemaCache(Mutex<BTreeMap<TopicId, Arc<CompiledSchema>>>);

/// A topic's schema, whose versions are compiled at their first use.
#[derive(Debug)]
pub struct CompiledSchema {
    settings: Arc<TopicSchema>,
    /// The versions, newest first, or the error of one that does not compile.
    versions: OnceLock<Result<Vec<CompiledVersion>, String>>,
}

#[derive(Debug)]
struct CompiledVersion {
    id: Option<u32>,
    schema: Arc<Schema>,
    /// The registry's prefix and its mark. `None` unless the topic is framed.
    frame: Option<(Vec<u8>, FrameMark)>,
    /// True if an empty payload is a Protobuf message whose fields all have their default values.
    has_empty_message: bool,
}

pub(crate) fn format_of(format: SchemaFormat) -> Format {
    match format {
        SchemaFormat::Protobuf => Format::Protobuf,
        SchemaFormat::Avro => Format::Avro,
        SchemaFormat::Json => Format::Json,
    }
}

/// Converts a stored version into the compiler's input.
pub fn source_of(format: SchemaFormat, version: &SchemaVersion) -> Source {
    let files = version.files.iter().map(|file| SourceFile {
        name: file.name.clone(),
        text: file.text.clone(),
    });
    Source {
        format: format_of(format),
        files: files.collect(),
        message: version.message.clone(),
    }
}

fn compile(settings: &TopicSchema, version: &SchemaVersion) -> Result<CompiledVersion, String> {
    let schema =
        Schema::compile(&source_of(settings.format, version)).map_err(|error| error.to_string())?;

    let mut frame = None;
    if settings.frame
        && let Some(id) = version.id
    {
        let prefix = schema.prefix(id);
        let mark =
            FrameMark::new(prefix.len()).ok_or("the message is nested too deeply to frame")?;
        frame = Some((prefix, mark));
    }

    Ok(CompiledVersion {
        id: version.id,
        has_empty_message: settings.format == SchemaFormat::Protobuf && schema.check(&[]).is_ok(),
        schema: Arc::new(schema),
        frame,
    })
}

impl SchemaCache {
    /// Returns the schema that a topic has in `image`.
    pub(crate) fn get(&self, image: &Image, topic: TopicId) -> Option<Arc<CompiledSchema>> {
        let settings = image.schemas.get(&topic)?;
        let mut cache = self.0.lock();
        if let Some(known) = cache.get(&topic)
            && Arc::ptr_eq(&known.settings, settings)
        {
            return Some(known.clone());
        }
        cache.retain(|id, _| image.schemas.contains_key(id));
        let schema = Arc::new(CompiledSchema::new(settings.clone()));
        cache.insert(topic, schema.clone());
        Some(schema)
    }
}

impl CompiledSchema {
    /// Wraps a stored schema, and compiles nothing yet.
    pub fn new(settings: Arc<TopicSchema>) -> Self {
        Self {
            settings,
            versions: OnceLock::new(),
        }
    }

    /// The schema as the metadata has it.
    #[inline]
    pub fn settings(&self) -> &TopicSchema {
        &self.settings
    }

    fn compiled(&self) -> Result<&[CompiledVersion], String> {
        let versions = self.versions.get_or_init(|| {
            self.settings
                .versions
                .iter()
                .map(|version| compile(&self.settings, version))
                .collect()
        });
        versions.as_deref().map_err(String::clone)
    }

    /// Compiles the versions, unless that is done.
    ///
    /// # Errors
    /// A version does not compile.
    pub fn versions(&self) -> Result<Versions, String> {
        Ok(self
            .compiled()?
            .iter()
            .map(|version| (version.id, version.schema.clone()))
            .collect())
    }

    /// Whether checking `payload` may take so long that it would delay other clients.
    #[inline]
    pub fn is_costly(&self, payload: &[u8]) -> bool {
        let bytes_max = match self.settings.format {
            SchemaFormat::Json => INLINE_JSON_BYTES_MAX,
            SchemaFormat::Protobuf | SchemaFormat::Avro => INLINE_BINARY_BYTES_MAX,
        };
        self.versions.get().is_none() || payload.len() * self.settings.applying() > bytes_max
    }

    /// Returns the former ids of all versions, each with the version's compiled form.
    pub fn former_ids(&self) -> Vec<(u32, Arc<Schema>)> {
        let mut former = Vec::new();
        let compiled = self.compiled().unwrap_or_default();
        for (stored, version) in self.settings.versions.iter().zip(compiled) {
            former.extend(
                stored
                    .former_ids
                    .iter()
                    .map(|id| (*id, version.schema.clone())),
            );
        }
        former
    }

    /// Returns the length of the prefix that MQTT readers must not get of a producer's value. Such
    /// a prefix has an id of a version, or is followed by a payload of a version.
    pub fn own_prefix_len(&self, value: &[u8]) -> Option<usize> {
        let id = mainstem_payload::framed_id(value)?;
        let mut versions = self.settings.versions.iter().zip(self.compiled().ok()?);
        if let Some((_, version)) = versions.clone().find(|(stored, _)| stored.has_id(id)) {
            return version.schema.prefix_len_with_own_id(value);
        }
        versions.find_map(|(_, version)| version.schema.prefix_len_with_other_id(value))
    }

    /// Returns the index of the newest version that fits `payload`, preferring one that knows all
    /// of the payload's fields. An empty payload always fits, because it clears a retained message.
    ///
    /// # Errors
    /// No version fits. The text is the newest version's error.
    pub fn fit(&self, payload: &[u8]) -> Result<usize, String> {
        if payload.is_empty() {
            return Ok(self.version_of_empty_message().unwrap_or(0));
        }
        let mut tolerant = None;
        let mut first_error = None;
        let applying = self.compiled()?.iter().take(self.settings.applying());
        for (index, version) in applying.enumerate() {
            match version.schema.check(payload) {
                Ok(Fit::Exact) => return Ok(index),
                Ok(Fit::UnknownFields) => tolerant = tolerant.or(Some(index)),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        tolerant.ok_or_else(|| {
            let error = first_error.map(|error| error.to_string());
            error
                .unwrap_or_default()
                .chars()
                .take(ERROR_CHARS_MAX)
                .collect()
        })
    }

    /// Returns the index of the newest version for which an empty payload is a message.
    pub fn version_of_empty_message(&self) -> Option<usize> {
        self.compiled()
            .ok()?
            .iter()
            .position(|version| version.has_empty_message)
    }

    /// Returns the prefix of the version at `index` with its mark, if the topic is framed.
    #[inline]
    pub fn frame(&self, index: usize) -> Option<(&[u8], FrameMark)> {
        let (prefix, mark) = self.compiled().ok()?.get(index)?.frame.as_ref()?;
        Some((prefix, *mark))
    }
}

#[cfg(test)]
mod tests {
    use mainstem_metadata::schemas::{OnInvalid, SchemaFile};

    use super::*;

    /// Returns a schema whose versions have the ids 10, 11 and so on, and formerly 20, 21 and so on.
    fn schema(format: SchemaFormat, texts: &[&str]) -> CompiledSchema {
        let versions = texts.iter().zip(0..).map(|(text, index)| SchemaVersion {
            version: index + 1,
            id: Some(10 + index),
            former_ids: vec![20 + index],
            subject: None,
            message: None,
            files: vec![SchemaFile {
                name: "file".to_owned(),
                text: (*text).to_owned(),
            }],
        });
        CompiledSchema::new(Arc::new(TopicSchema {
            revision: 0,
            format,
            versions: versions.collect(),
            on_invalid: OnInvalid::Reject,
            frame: true,
        }))
    }

    #[test]
    fn avro_needs_a_present_or_former_id() {
        let avro = schema(SchemaFormat::Avro, &[r#""int""#, r#""long""#]);
        let lengths = [10, 21, 30].map(|id| avro.own_prefix_len(&[0, 0, 0, 0, id, 2]));
        assert_eq!(lengths, [Some(5), Some(5), None]);
        let former = avro.former_ids().into_iter().map(|(id, _)| id);
        assert_eq!(Vec::from_iter(former), [20, 21]);
    }

    #[test]
    fn only_protobuf_without_required_fields_has_an_empty_message() {
        let strict = "syntax = 'proto2'; message M { required int32 a = 1; }";
        let lax = "syntax = 'proto3'; message M { int32 a = 1; }";
        for (format, texts, expected) in [
            (SchemaFormat::Protobuf, &[strict][..], None),
            (SchemaFormat::Protobuf, &[strict, lax][..], Some(1)),
            (SchemaFormat::Avro, &[r#""null""#][..], None),
            (SchemaFormat::Json, &["{}"][..], None),
        ] {
            let schema = schema(format, texts);
            assert!(schema.versions().is_ok());
            assert_eq!(schema.version_of_empty_message(), expected);
            assert_eq!(schema.fit(b""), Ok(expected.unwrap_or(0)));
        }
    }
}
