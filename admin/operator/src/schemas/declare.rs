//! Gives a topic the whole schema of a set-up file in one change. Adding the versions one by one
//! would make an old version the newest for a while, and devices' messages could fail against it.

use std::sync::Arc;

use mainstem_admin_types::{
    common::Error,
    operator::{DeclareSchema, SchemaDeclared},
};
use mainstem_broker_core::Caller;
use mainstem_metadata::schemas::{OnInvalid, SchemaVersion, TopicSchema, VERSIONS_MAX};
use mainstem_payload::Format;

use super::{check_may_have_schema, dead_letter_name, plan::Plan};
use crate::Operator;

/// Whether two versions are equal but for line endings and byte order marks, which editors and git
/// change.
fn reads_alike(one: &SchemaVersion, other: &SchemaVersion) -> bool {
    let texts = |version: &SchemaVersion| {
        let texts = version.files.iter().map(|file| &file.text);
        Vec::from_iter(texts.map(|text| text.trim_start_matches('\u{feff}').replace("\r\n", "\n")))
    };
    one.message == other.message && texts(one) == texts(other)
}

/// Describes the differences of `new` from the `present` schema.
fn changes(present: Option<&TopicSchema>, new: &TopicSchema) -> Vec<String> {
    let numbers = |schema: &TopicSchema| {
        let versions = schema.versions.iter().rev();
        Vec::from_iter(versions.map(|version| version.version.to_string())).join(",")
    };
    let properties = |schema: &TopicSchema| {
        [
            ("versions", numbers(schema)),
            (
                "id",
                schema.versions[0]
                    .id
                    .map_or_else(|| "-".to_owned(), |id| id.to_string()),
            ),
            ("on_invalid", schema.on_invalid.name().to_owned()),
            ("frame", schema.frame.to_string()),
        ]
    };

    let new = properties(new).into_iter();
    let Some(present) = present else {
        return new.map(|(name, value)| format!("{name}={value}")).collect();
    };
    new.zip(properties(present))
        .filter(|(new, old)| new != old)
        .map(|((name, new), (_, old))| format!("{name}={new} (was {old})"))
        .collect()
}

impl Operator {
    /// Gives a topic the declared schema, unless the topic has that already.
    ///
    /// # Errors
    /// As [`Operator::set_schema`], or [`Error::Denied`] unless the caller is a super user.
    pub async fn declare_schema(
        &self,
        caller: &Caller,
        asked: DeclareSchema,
    ) -> Result<SchemaDeclared, Error> {
        self.check_super_user(caller)?;
        let image = self.core().cluster_admin.newest_image().await?;
        let topic = image.topic(&asked.topic);
        topic.map_or(Ok(()), |topic| check_may_have_schema(topic))?;

        let present = topic.and_then(|topic| image.schemas.get(&topic.id).map(Arc::as_ref));
        let plan = Box::pin(self.plan_declared(present, &asked)).await?;
        let versions = &plan.schema.versions;
        let mut applying = versions.iter().take(plan.schema.applying());
        let registers = (asked.register || asked.frame) && applying.any(|one| one.id.is_none());
        let is_kept = |old: &SchemaVersion| versions.iter().any(|new| reads_alike(new, old));
        let mut outcome = SchemaDeclared {
            changes: changes(present, &plan.schema),
            drops_versions: present.is_some_and(|old| !old.versions.iter().all(is_kept)),
            warnings: Vec::new(),
        };

        if registers {
            self.registry()?;
            outcome.changes.push("register".to_owned());
        }
        if plan.schema.on_invalid == OnInvalid::DeadLetter {
            dead_letter_name(&image, &asked.topic)?;
        }

        if !asked.dry_run && !outcome.changes.is_empty() {
            let missing = || Error::NotFound(format!("topic '{}' does not exist", asked.topic));
            let topic = topic.ok_or_else(missing)?;
            let changes_versions = present.is_none_or(|old| old.versions != *versions);
            let stored =
                self.commit_schema(caller, &image, topic, plan, registers, changes_versions);
            outcome.warnings = Box::pin(stored).await?.warnings;
        }
        Ok(outcome)
    }

    async fn plan_declared(
        &self,
        present: Option<&TopicSchema>,
        asked: &DeclareSchema,
    ) -> Result<Plan, Error> {
        let miscounted = || Error::Invalid(format!("a schema has 1 to {VERSIONS_MAX} versions"));
        if asked.versions.len() > VERSIONS_MAX {
            return Err(miscounted());
        }

        let unknown = || Error::Invalid("the format must be protobuf, avro or json".to_owned());
        let format = asked
            .format
            .as_deref()
            .map(|name| Format::from_name(name).ok_or_else(unknown))
            .transpose()?;

        let mut plan: Option<Plan> = None;
        for source in &asked.versions {
            let new = self.new_version(source.clone(), None, format).await?;
            let (format, mut version) = new.ok_or_else(miscounted)?;
            let so_far = plan.as_ref().map(|plan| &plan.schema).or(present);
            let mut known = so_far.into_iter().flat_map(|schema| &schema.versions).rev();
            if let Some(known) = known.find(|known| reads_alike(known, &version)) {
                version.files.clone_from(&known.files);
            }
            plan = Some(Plan::new(so_far, Some((format, version)))?);
        }

        let mut plan = plan.ok_or_else(miscounted)?;
        plan.set_effects(Some(asked.on_invalid), Some(asked.frame))?;
        if asked.drop_older {
            plan.keep_newest(asked.versions.len());
        }
        Ok(plan)
    }
}
