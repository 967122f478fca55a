//! Compiles the schemas that the metadata holds as text, and tries payloads against them.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use mainstem_broker_mapping::Stored;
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
    pub(crate) settings: Arc<TopicSchema>,
    /// The versions, newest first, or the error of one that does not compile.
    versions: OnceLock<Result<Vec<CompiledVersion>, String>>,
}

#[derive(Debug)]
struct CompiledVersion {
    id: Option<u32>,
    schema: Arc<Schema>,
    /// The registry's prefix and its mark. `None` unless the topic is framed.
    frame: Option<(Vec<u8>, FrameMark)>,
}

/// Converts a stored version into the compiler's input.
pub fn source_of(format: SchemaFormat, version: &SchemaVersion) -> Source {
    let files = version.files.iter().map(|file| SourceFile {
        name: file.name.clone(),
        text: file.text.clone(),
    });
    Source {
        format: match format {
            SchemaFormat::Protobuf => Format::Protobuf,
            SchemaFormat::Avro => Format::Avro,
            SchemaFormat::Json => Format::Json,
        },
        files: files.collect(),
        message: version.message.clone(),
    }
}

fn compile(settings: &TopicSchema, version: &SchemaVersion) -> Result<CompiledVersion, String> {
    let schema = Schema::compile(&source_of(settings.format, version));
    let schema = schema.map_err(|error| error.to_string())?;
    let mut frame = None;
    if let Some(id) = version.id.filter(|_| settings.frame) {
        let prefix = schema.prefix(id);
        let mark =
            FrameMark::new(prefix.len()).ok_or("the message is nested too deeply to frame")?;
        frame = Some((prefix, mark));
    }
    Ok(CompiledVersion {
        id: version.id,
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

    fn compiled(&self) -> Result<&[CompiledVersion], String> {
        let versions = self.versions.get_or_init(|| {
            let stored = self.settings.versions.iter();
            stored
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
        let versions = self.compiled()?.iter();
        Ok(versions
            .map(|version| (version.id, version.schema.clone()))
            .collect())
    }

    /// Whether checking `payload` may take so long that it would delay other clients.
    pub(crate) fn is_costly(&self, payload: &[u8]) -> bool {
        let bytes_max = match self.settings.format {
            SchemaFormat::Json => INLINE_JSON_BYTES_MAX,
            SchemaFormat::Protobuf | SchemaFormat::Avro => INLINE_BINARY_BYTES_MAX,
        };
        self.versions.get().is_none() || payload.len() * self.settings.applying() > bytes_max
    }

    /// Returns the length of a value's prefix, if that names the id of a version.
    pub fn own_prefix_len(&self, value: &[u8]) -> Option<usize> {
        let id = mainstem_payload::framed_id(value)?;
        let version = self
            .compiled()
            .ok()?
            .iter()
            .find(|version| version.id == Some(id))?;
        let prefix = version.schema.prefix(id);
        value.starts_with(&prefix).then_some(prefix.len())
    }

    /// Returns the index of the newest version that fits `payload`, preferring one that knows all
    /// of the payload's fields. An empty payload always fits, because it clears a retained message.
    ///
    /// # Errors
    /// No version fits. The text is the newest version's error.
    pub fn fit(&self, payload: &[u8]) -> Result<usize, String> {
        if payload.is_empty() {
            return Ok(0);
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

    /// Returns the form in which a payload is stored that fits the version at `index`.
    pub(crate) fn stored(&self, index: usize) -> Stored<'_> {
        let version = self
            .compiled()
            .ok()
            .and_then(|versions| versions.get(index));
        match version.and_then(|version| version.frame.as_ref()) {
            Some((prefix, mark)) => Stored::Framed {
                prefix,
                mark: *mark,
            },
            None => Stored::Bare,
        }
    }
}
