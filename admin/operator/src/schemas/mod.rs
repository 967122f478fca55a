//! Shows, sets and removes the schemas of topics.
//!
//! A change is validated before the registry or the metadata is written. The node that gets the
//! request talks to the registry, and copies everything that publishes need into the metadata.

mod check;
mod declare;
mod plan;
mod register;
mod source;
pub(super) mod total;
mod warnings;

use std::sync::Arc;

use mainstem_admin_types::{
    common::Error,
    operator::{SchemaInfo, SetSchema},
};
use mainstem_broker_core::{
    Caller, TopicError,
    core::is_legal_topic_name,
    topics::{NewTopic, Replicas, configs::choices},
};
use mainstem_broker_mqtt::schemas::CompiledSchema;
use mainstem_broker_security::{Operation, Resource};
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_metadata::{
    ApplyError, Command, Image, ProposeError, Topic, TopicOrigin,
    schemas::{AlterSchema, DEAD_LETTER_SUFFIX, OnInvalid, TopicSchema},
};

use self::plan::Plan;
use super::Operator;

fn no_schema(topic: &str) -> Error {
    Error::NotFound(format!("topic '{topic}' has no schema"))
}

fn check_may_have_schema(topic: &Topic) -> Result<(), Error> {
    let name = &topic.name;
    if topic.is_brokers_own() || topic.origin == TopicOrigin::DeadLetters || name == OVERFLOW_TOPIC
    {
        return Err(Error::Invalid(format!(
            "topic '{name}' belongs to the broker, and cannot have a schema"
        )));
    }
    Ok(())
}

/// Whether invalid messages are kept from the topic and its subscribers.
fn holds_back(schema: &TopicSchema) -> bool {
    matches!(schema.on_invalid, OnInvalid::DeadLetter | OnInvalid::Reject)
}

/// Returns the name of a topic's dead-letter topic, unless that name cannot be used.
fn dead_letter_name(image: &Image, topic: &str) -> Result<String, Error> {
    let name = format!("{topic}{DEAD_LETTER_SUFFIX}");
    if !is_legal_topic_name(&name) {
        return Err(Error::Invalid(format!(
            "the name '{name}' is too long for a topic"
        )));
    }
    let is_used = image.topic(&name).is_some() || !image.mqtt_routes.to_topic(&name).is_empty();
    if is_used && image.dead_letter_topic(topic).is_none() {
        return Err(Error::Conflict(format!(
            "dead letters need the name '{name}', which another topic or a route has"
        )));
    }
    Ok(name)
}

impl Operator {
    fn schema_info(&self, caller: &Caller, topic: &Topic, schema: &TopicSchema) -> SchemaInfo {
        let image = self.core().image();
        let dead_letters = image
            .dead_letter_topic(&topic.name)
            .map(|topic| topic.name.clone());
        let rights = self.core().rights(caller);
        let mut versions = schema.versions.clone();
        let former_ids = versions
            .iter_mut()
            .filter(|version| !version.former_ids.is_empty())
            .map(|version| (version.version, std::mem::take(&mut version.former_ids)))
            .collect();
        SchemaInfo {
            topic: topic.name.clone(),
            format: schema.format,
            on_invalid: schema.on_invalid,
            frame: schema.frame,
            dead_letter_topic: dead_letters.filter(|name| rights.may_describe_topic(name)),
            versions,
            former_ids,
            warnings: Vec::new(),
        }
    }

    fn schema_summary(&self, caller: &Caller, topic: &Topic, schema: &TopicSchema) -> SchemaInfo {
        let mut info = self.schema_info(caller, topic, schema);
        for version in &mut info.versions {
            version.files.clear();
        }
        info
    }

    /// Lists the schemas that the caller may read, without their files, by topic name.
    ///
    /// # Errors
    /// [`Error::Unavailable`] if the metadata has no leader.
    pub async fn schemas(&self, caller: &Caller) -> Result<Vec<SchemaInfo>, Error> {
        let image = self.core().cluster_admin.newest_image().await?;
        let visible = image.schemas.iter().filter_map(|(id, schema)| {
            let topic = image.topic_by_id(*id)?;
            self.allows(
                caller,
                Operation::DescribeConfigs,
                Resource::Topic(&topic.name),
            )
            .then(|| self.schema_summary(caller, topic, schema))
        });
        let mut all: Vec<_> = visible.collect();
        all.sort_by(|left, right| left.topic.cmp(&right.topic));
        Ok(all)
    }

    /// Returns a topic's schema.
    ///
    /// # Errors
    /// [`Error::Denied`], or [`Error::NotFound`] for the topic or its schema.
    pub async fn schema(&self, caller: &Caller, name: &str) -> Result<SchemaInfo, Error> {
        let topic = self
            .find_topic(caller, Operation::DescribeConfigs, name)
            .await?;
        let image = self.core().cluster_admin.newest_image().await?;
        let schema = image
            .schemas
            .get(&topic.id)
            .ok_or_else(|| no_schema(name))?;
        Ok(self.schema_info(caller, &topic, schema))
    }

    /// Adds a version to a topic's schema, changes the schema's effects, or both. The result has no
    /// files.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], [`Error::Conflict`], or [`Error::Invalid`] for a
    /// broken schema.
    pub async fn set_schema(&self, caller: &Caller, set: SetSchema) -> Result<SchemaInfo, Error> {
        let name = &set.topic;
        let topic = self
            .find_topic(caller, Operation::AlterConfigs, name)
            .await?;
        let image = self.core().cluster_admin.newest_image().await?;
        check_may_have_schema(&topic)?;
        if set.register && set.source.files.is_empty() {
            return Err(Error::Invalid("only a file can be registered".to_owned()));
        }

        let present = image.schemas.get(&topic.id).map(Arc::as_ref);
        let new = Box::pin(self.new_version(set.source, present, None)).await?;

        let changes_versions = new.is_some() || set.drop_older;
        let mut plan = Plan::new(present, new)?;
        plan.set_effects(set.on_invalid, set.frame)?;
        if set.drop_older {
            plan.drop_older();
        }

        let committed =
            self.commit_schema(caller, &image, &topic, plan, set.register, changes_versions);
        Box::pin(committed).await
    }

    /// Stores the schema of `plan` in place of the one in `image`. With `register`, the registry gets
    /// the schema first.
    async fn commit_schema(
        &self,
        caller: &Caller,
        image: &Image,
        topic: &Topic,
        mut plan: Plan,
        register: bool,
        changes_versions: bool,
    ) -> Result<SchemaInfo, Error> {
        let name = &topic.name;
        let present = image.schemas.get(&topic.id).map(Arc::as_ref);
        if !register {
            plan.check_ids()?;
        }
        let has_dead_letters = plan.schema.on_invalid == OnInvalid::DeadLetter;
        let dead_letters = has_dead_letters
            .then(|| dead_letter_name(image, name))
            .transpose()?;

        let _reserved = Box::pin(self.reserve_schema_memory(topic.id, &plan.schema)).await?;
        if register {
            Box::pin(self.register(name, &mut plan)).await?;
        }

        let Plan {
            mut schema,
            mut warnings,
        } = plan;
        schema.revision = image.version;
        let schema = Arc::new(schema);

        let compiled = Arc::new(CompiledSchema::new(schema.clone()));
        let compiling = compiled.clone();
        let versions = self
            .off_workers(move || compiling.versions())
            .await?
            .map_err(Error::Invalid)?;
        if schema.frame
            && let Some((_, newest)) = versions.first()
        {
            warnings.extend(register::warn_of_indexes(newest));
        }

        let holds_back_more = holds_back(&schema)
            && present.is_none_or(|old| {
                changes_versions || !holds_back(old) || (schema.frame && !old.frame)
            });
        if changes_versions || holds_back_more {
            let older = self.warn_of_older_versions(&schema, compiled.clone());
            warnings.extend(older.await?);
        }

        if present.is_none() {
            warnings.extend(self.warn_of_old_dead_letters(caller, image, name));
        }

        if let Some(name) = dead_letters {
            self.ensure_dead_letter_topic(name).await?;
        }
        self.alter_schema(topic, present, Some(schema.clone()))
            .await?;
        self.audit(caller, "set-schema", Resource::Topic(name));

        if holds_back_more {
            warnings.extend(self.warn_of_traffic(caller, name, compiled).await);
        }
        Ok(SchemaInfo {
            warnings,
            ..self.schema_summary(caller, topic, &schema)
        })
    }

    /// Removes a topic's schema, and returns it without its files. Records and dead letters stay.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`] for the topic or its schema, or [`Error::Conflict`].
    pub async fn remove_schema(&self, caller: &Caller, name: &str) -> Result<SchemaInfo, Error> {
        let topic = self
            .find_topic(caller, Operation::AlterConfigs, name)
            .await?;
        let image = self.core().cluster_admin.newest_image().await?;
        let present = image
            .schemas
            .get(&topic.id)
            .ok_or_else(|| no_schema(name))?;
        self.alter_schema(&topic, Some(present), None).await?;
        self.audit(caller, "remove-schema", Resource::Topic(name));
        Ok(self.schema_summary(caller, &topic, present))
    }

    async fn ensure_dead_letter_topic(&self, name: String) -> Result<(), Error> {
        let new = NewTopic {
            name,
            partitions: 1,
            replicas: Replicas::Default,
            origin: TopicOrigin::DeadLetters,
            configs: choices::for_mqtt(&self.core().config.mqtt),
        };
        self.core().topic_admin.ensure_topic(new).await?;
        Ok(())
    }

    async fn alter_schema(
        &self,
        topic: &Topic,
        present: Option<&TopicSchema>,
        schema: Option<Arc<TopicSchema>>,
    ) -> Result<(), Error> {
        let command = Command::AlterSchema(AlterSchema {
            topic: topic.id,
            expected: present.map(|present| present.revision),
            schema,
        });
        let proposed = self.core().metadata.propose(command).await;
        proposed.map_err(|error| match error {
            ProposeError::Apply(ApplyError::SchemaConflict { reason }) => Error::Conflict(reason),
            error => TopicError::from(error).into(),
        })?;
        tracing::info!(topic = %topic.name, "schema changed");
        Ok(())
    }
}
