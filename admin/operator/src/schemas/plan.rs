//! Computes the schema that a topic has after a change. No I/O.

use mainstem_admin_types::common::Error;
use mainstem_metadata::schemas::{
    FORMER_IDS_MAX, OnInvalid, SchemaFormat, SchemaVersion, TopicSchema, VERSIONS_MAX,
};

/// A schema that is being changed, and the warnings so far.
pub(super) struct Plan {
    pub(super) schema: TopicSchema,
    pub(super) warnings: Vec<String>,
}

fn dropped_ids(ids: &[u32], reason: &str) -> String {
    format!(
        "the topic no longer has the ids {ids:?}, because {reason}: on a framed topic, a record \
         that a producer writes with one of them may reach devices with its prefix"
    )
}

pub(super) fn too_many_ids(dropped: u32) -> String {
    let reason = format!("a version keeps {FORMER_IDS_MAX} former ids");
    dropped_ids(&[dropped], &reason)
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
        let former = versions.first().and_then(|newest| newest.message.as_ref());
        if let Some((former, message)) = former.zip(new.message.as_ref())
            && former != message
        {
            self.warnings.push(format!(
                "the message changes from {former} to {message}, and a payload of {former} that \
                 fits {message} is now taken for one: give each kind of message its own topic"
            ));
        }

        let same = versions.iter().position(|known| {
            let texts = known.files.iter().map(|file| &file.text);
            known.message == new.message && texts.eq(new.files.iter().map(|file| &file.text))
        });
        if let Some(known) = same.map(|index| versions.remove(index)) {
            new.version = known.version;
            new.subject = new.subject.or(known.subject);
            new.former_ids = known.former_ids;
            let id = std::mem::replace(&mut new.id, known.id);
            if let Some(dropped) = id.and_then(|id| new.set_id(id)) {
                self.warnings.push(too_many_ids(dropped));
            }
        } else {
            new.version = versions
                .iter()
                .map(|known| known.version)
                .max()
                .unwrap_or(0)
                + 1;
        }
        versions.insert(0, new);

        if self.schema.format == SchemaFormat::Avro && versions.len() > 1 && same != Some(0) {
            let text = "bare Avro does not tell its version, so all devices must now send this \
                        one, and the tools show no fields where two versions read a payload \
                        differently";
            self.warnings.push(text.to_owned());
        }

        if let Some(oldest) = self.keep_newest(VERSIONS_MAX).first() {
            let text = format!(
                "version {oldest} was dropped, because a topic keeps {VERSIONS_MAX} versions"
            );
            self.warnings.push(text);
        }
    }

    /// Drops all but the newest `count` versions, and returns the numbers of the dropped ones.
    pub(super) fn keep_newest(&mut self, count: usize) -> Vec<u32> {
        let kept = &mut self.schema.versions;
        let dropped = kept.split_off(count.min(kept.len()));
        let ids = dropped
            .iter()
            .flat_map(|old| old.id.iter().chain(&old.former_ids));
        let lost = Vec::from_iter(
            ids.copied()
                .filter(|id| !kept.iter().any(|kept| kept.has_id(*id))),
        );
        if self.schema.frame && !lost.is_empty() {
            self.warnings
                .push(dropped_ids(&lost, "older versions were dropped"));
        }
        dropped.iter().map(|old| old.version).collect()
    }

    /// Keeps only the newest version.
    pub(super) fn drop_older(&mut self) {
        if !self.keep_newest(1).is_empty() && self.schema.format != SchemaFormat::Json {
            let text = "the tools now read stored records without a prefix by the newest version \
                        alone, which misreads those of an incompatible older version";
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

#[cfg(test)]
mod tests {
    use mainstem_metadata::schemas::SchemaFile;

    use super::*;

    fn add(present: Option<Plan>, text: &str, id: Option<u32>) -> Plan {
        let file = SchemaFile {
            name: "a.proto".to_owned(),
            text: text.to_owned(),
        };
        let version = SchemaVersion {
            version: 0,
            id,
            former_ids: Vec::new(),
            subject: None,
            message: Some("M".to_owned()),
            files: vec![file],
        };
        let present = present.as_ref().map(|plan| &plan.schema);
        Plan::new(present, Some((SchemaFormat::Protobuf, version))).unwrap()
    }

    #[test]
    fn a_version_keeps_every_id() {
        let ids = [Some(1), Some(2), None, Some(3), Some(1)].into_iter();
        let plan = ids.fold(None, |plan, id| Some(add(plan, "a", id))).unwrap();
        let version = &plan.schema.versions[0];
        assert_eq!(
            (version.id, &version.former_ids[..]),
            (Some(1), &[3, 2][..])
        );
        assert!(plan.warnings.is_empty());
    }

    #[test]
    fn dropping_versions_warns_of_their_ids_and_of_stored_records() {
        let mut plan = add(Some(add(None, "a", Some(7))), "b", Some(8));
        plan.set_effects(None, Some(true)).unwrap();
        plan.drop_older();
        assert_eq!(plan.schema.versions.len(), 1);
        assert!(plan.warnings[0].contains("the ids [7]") && plan.warnings[1].contains("misreads"));
        plan.drop_older();
        assert_eq!(plan.warnings.len(), 2);
    }
}
