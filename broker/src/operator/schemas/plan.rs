//! Computes the schema that a topic has after a change. No I/O.

use mainstem_broker_core::query::common::Error;
use mainstem_metadata::schemas::{
    OnInvalid, SchemaFormat, SchemaVersion, TopicSchema, VERSIONS_MAX,
};

/// A schema that is being changed, and the warnings so far.
pub(super) struct Plan {
    pub(super) schema: TopicSchema,
    pub(super) warnings: Vec<String>,
}

impl Plan {
    /// Starts from the topic's `present` schema, and makes `new` the newest version.
    pub(super) fn new(
        present: Option<&TopicSchema>,
        new: Option<(SchemaFormat, SchemaVersion)>,
    ) -> Result<Self, Error> {
        let schema = match (present, &new) {
            (Some(present), Some((format, _))) if present.format != *format => {
                let text = "the topic has a schema of another format: remove that first";
                return Err(Error::Conflict(text.to_owned()));
            }
            (Some(present), _) => present.clone(),
            (None, Some((format, _))) => TopicSchema {
                revision: 0,
                format: *format,
                versions: Vec::new(),
                on_invalid: OnInvalid::Off,
                frame: false,
            },
            (None, None) => {
                let text = "the topic has no schema yet: give a file or a subject";
                return Err(Error::Invalid(text.to_owned()));
            }
        };
        let mut plan = Self {
            schema,
            warnings: Vec::new(),
        };
        if let Some((_, version)) = new {
            plan.add(version);
        }
        Ok(plan)
    }

    /// Adds a version. One that the topic already has moves to the front, so that repeating a
    /// command pushes no other version out.
    fn add(&mut self, mut new: SchemaVersion) {
        let versions = &mut self.schema.versions;
        let same = versions.iter().position(|known| {
            let texts = known.files.iter().map(|file| &file.text);
            known.message == new.message && texts.eq(new.files.iter().map(|file| &file.text))
        });
        if let Some(known) = same.map(|index| versions.remove(index)) {
            new.version = known.version;
            new.id = new.id.or(known.id);
            new.subject = new.subject.or(known.subject);
        } else {
            new.version = versions
                .iter()
                .map(|known| known.version)
                .max()
                .unwrap_or(0)
                + 1;
        }
        versions.insert(0, new);
        if versions.len() > VERSIONS_MAX
            && let Some(oldest) = versions.pop()
        {
            self.warnings.push(format!(
                "version {} was dropped, because a topic keeps {VERSIONS_MAX} versions",
                oldest.version
            ));
        }
        if self.schema.format == SchemaFormat::Avro && versions.len() > 1 && same != Some(0) {
            let text = "bare Avro does not tell its version, so all devices must now send this \
                        one, and the tools show no fields where two versions read a payload \
                        differently";
            self.warnings.push(text.to_owned());
        }
    }

    /// Changes the given effects, and keeps the others.
    pub(super) fn set_effects(
        &mut self,
        on_invalid: Option<OnInvalid>,
        frame: Option<bool>,
    ) -> Result<(), Error> {
        let schema = &mut self.schema;
        schema.frame = frame.unwrap_or(schema.frame);
        schema.on_invalid = on_invalid.unwrap_or(schema.on_invalid);
        if schema.frame && matches!(schema.on_invalid, OnInvalid::Off | OnInvalid::Count) {
            if on_invalid.is_some() {
                let text =
                    "a framed topic cannot store invalid messages: choose dead-letter or reject";
                return Err(Error::Invalid(text.to_owned()));
            }
            schema.on_invalid = OnInvalid::DeadLetter;
        }
        if on_invalid == Some(OnInvalid::Reject) {
            let text = "MQTT 3 cannot reject a message: unless mqtt.v3.refusal is drop, such a \
                        device is disconnected, and may send the message again for ever";
            self.warnings.push(text.to_owned());
        }
        Ok(())
    }

    /// Rejects framing by a version without an id.
    pub(super) fn check_ids(&self) -> Result<(), Error> {
        let mut applying = self.schema.versions.iter().take(self.schema.applying());
        match applying.find(|version| self.schema.frame && version.id.is_none()) {
            Some(version) => Err(Error::Invalid(format!(
                "framing needs a registry's id, and version {} has none: register its file, or \
                 take the schema from a subject",
                version.version
            ))),
            None => Ok(()),
        }
    }
}
