//! Checks a publish against the schema of its Kafka topic.
//!
//! The check runs once the route is known, and before the partition is used, because an invalid
//! message may go to the dead-letter topic instead. To the later steps that looks like another
//! route, so ordering, retries and QoS 2 need no code of their own for dead letters.

use std::sync::Arc;

use mainstem_broker_mapping::Stored;
use mainstem_broker_mqtt_base::{Publish, PublishError, Rejection};
use mainstem_config::MqttRetained;
use mainstem_env::metric;
use mainstem_metadata::schemas::OnInvalid;
use mainstem_payload::Schema;
use mainstem_record::TopicId;
use prometheus::{IntCounterVec, Registry};
use tokio::sync::Semaphore;

use super::{Destination, Publisher};
use crate::schemas::CompiledSchema;

/// The number of costly checks that run at once, which also bounds their memory.
const COSTLY_CHECKS_MAX: usize = 4;

/// The count of invalid publishes, and the limit on costly checks.
pub(crate) struct SchemaChecks {
    invalid: IntCounterVec,
    costly: Arc<Semaphore>,
}

/// The state of a publish's check against the schema.
#[derive(Debug, Clone)]
pub(super) enum Check {
    /// The Kafka topic checks no payloads.
    Off,
    /// The payload has yet to be checked.
    Pending(Arc<CompiledSchema>),
    /// The payload fits the version at this index.
    Fits(Arc<CompiledSchema>, usize),
    /// The empty payload is a message of the version at this index, and so no tombstone.
    EmptyMessage(Arc<CompiledSchema>, usize),
    /// The payload has this error, and is stored in its topic all the same.
    Counted(Box<str>),
    /// The payload has this error, and the destination is the dead-letter topic.
    DeadLetter(Box<str>),
    /// The payload has this error, and is not stored.
    Rejected(Box<str>),
}

/// Returns the form in which a payload is stored that fits the version at `index`.
fn stored_as(schema: &CompiledSchema, index: usize, is_empty_message: bool) -> Stored<'_> {
    match schema.frame(index) {
        Some((prefix, mark)) if is_empty_message => Stored::PrefixAlone { prefix, mark },
        Some((prefix, mark)) => Stored::Framed { prefix, mark },
        None => Stored::Bare,
    }
}

impl SchemaChecks {
    pub(crate) fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let invalid = metric!(registry,
            IntCounterVec "mainstem_schema_invalid_messages_total" ["action"],
            "MQTT messages that do not fit their topic's schema, by action (count, dead-letter or \
             reject). A retry counts again.")?;
        for action in [OnInvalid::Count, OnInvalid::DeadLetter, OnInvalid::Reject] {
            invalid.with_label_values(&[action.name()]);
        }
        Ok(Self {
            costly: Arc::new(Semaphore::new(COSTLY_CHECKS_MAX)),
            invalid,
        })
    }

    pub(super) fn report(&self, action: OnInvalid, client_id: &str, topic: &str, error: &str) {
        let action = action.name();
        self.invalid.with_label_values(&[action]).inc();
        tracing::warn!(%client_id, reason = "schema", topic, action, error, "invalid mqtt payload");
    }
}

impl Destination {
    /// Whether the publish goes to a dead-letter topic, where it must not be retained.
    pub(crate) fn is_dead_letter(&self) -> bool {
        matches!(self.check, Check::DeadLetter(_))
    }

    /// Returns the error that the check against the schema has found.
    #[inline]
    pub(crate) fn schema_error(&self) -> Option<&str> {
        match &self.check {
            Check::Counted(error) | Check::DeadLetter(error) | Check::Rejected(error) => {
                Some(error)
            }
            Check::Off | Check::Pending(_) | Check::Fits(..) | Check::EmptyMessage(..) => None,
        }
    }

    /// Whether the publish must still pass [`Publisher::check_schema`].
    #[inline]
    pub(crate) fn needs_check(&self) -> bool {
        matches!(self.check, Check::Pending(_))
    }

    /// Whether the check of `payload` has to run off the threads that serve clients.
    #[inline]
    pub(crate) fn has_costly_check(&self, payload: &[u8]) -> bool {
        matches!(&self.check, Check::Pending(schema) if schema.is_costly(payload))
    }

    /// Returns the form in which the checked payload is stored.
    #[inline]
    pub(super) fn stored(&self) -> Stored<'_> {
        debug_assert!(!self.needs_check(), "a publish has skipped its schema");
        match &self.check {
            Check::Off | Check::Pending(_) | Check::Counted(_) | Check::Rejected(_) => Stored::Bare,
            Check::Fits(schema, index) => stored_as(schema, *index, false),
            Check::EmptyMessage(schema, index) => stored_as(schema, *index, true),
            Check::DeadLetter(error) => Stored::DeadLetter { error },
        }
    }

    /// Has a checked empty payload stored as if it had RETAIN, which is as a null value.
    pub(super) fn store_empty_as_tombstone(&mut self) {
        if let Check::EmptyMessage(schema, index) = &self.check {
            self.check = Check::Fits(schema.clone(), *index);
        }
    }

    /// Whether the Kafka topic stores invalid payloads too.
    pub(super) fn keeps_invalid(&self) -> bool {
        matches!(&self.check, Check::Pending(schema) if schema.settings().on_invalid == OnInvalid::Count)
    }
}

impl Publisher {
    /// Returns the registry's id and the compiled form of each version of a topic's schema, newest
    /// first. The list is empty if the topic has no schema.
    pub fn schema_versions(&self, topic: TopicId) -> Vec<(Option<u32>, Arc<Schema>)> {
        let schema = self.core.compiled_schema(topic);
        schema
            .and_then(|schema| schema.versions().ok())
            .unwrap_or_default()
    }

    pub(super) fn check_for(&self, topic: TopicId) -> Check {
        match self.core.compiled_schema(topic) {
            Some(schema) if schema.settings().on_invalid != OnInvalid::Off => {
                Check::Pending(schema)
            }
            _ => Check::Off,
        }
    }

    /// Whether a payload that is yet to be checked is a Protobuf message with only default values.
    /// With RETAIN, and where only the last value of a key counts, an empty payload is a deletion.
    #[inline]
    fn is_empty_message(&self, destination: &Destination, payload: &[u8], retain: bool) -> bool {
        let Check::Pending(schema) = &destination.check else {
            return false;
        };
        if !payload.is_empty() || retain {
            return false;
        }
        let config = self.core.partitions.topic_config(&destination.topic);
        schema.version_of_empty_message().is_some()
            && !config.cleanup.compact
            && config.mqtt_retained != MqttRetained::LastValue
    }

    /// Checks a payload without any effect. Returns the form in which it is stored, or its error.
    #[inline]
    pub(crate) fn try_payload<'a>(
        &self,
        destination: &'a Destination,
        payload: &[u8],
        retain: bool,
    ) -> Result<Stored<'a>, String> {
        let Check::Pending(schema) = &destination.check else {
            return Ok(Stored::Bare);
        };
        let is_empty_message = self.is_empty_message(destination, payload, retain);
        Ok(stored_as(schema, schema.fit(payload)?, is_empty_message))
    }

    /// Checks a publish, unless that is done or not needed, and redirects a dead letter. The caller
    /// reports a stored invalid message with [`Self::report_invalid`].
    pub(crate) async fn check_schema(
        &self,
        destination: &mut Destination,
        client_id: &str,
        publish: &Publish,
    ) -> Result<(), PublishError> {
        let Check::Pending(schema) = &destination.check else {
            return Ok(());
        };

        let fit = if schema.is_costly(&publish.payload) {
            Box::pin(self.fit_off_workers(schema.clone(), publish)).await?
        } else {
            schema.fit(&publish.payload)
        };

        let check = match (fit, schema.settings().on_invalid) {
            (Ok(index), _)
                if self.is_empty_message(destination, &publish.payload, publish.retain) =>
            {
                Check::EmptyMessage(schema.clone(), index)
            }
            (Ok(index), _) => Check::Fits(schema.clone(), index),
            (Err(error), OnInvalid::Off | OnInvalid::Count) => Check::Counted(error.into()),
            (Err(error), OnInvalid::Reject) => {
                self.schemas
                    .report(OnInvalid::Reject, client_id, &publish.topic, &error);
                destination.check = Check::Rejected(error.into());
                return Err(Rejection::PayloadFormat.into());
            }
            (Err(error), OnInvalid::DeadLetter) => {
                *destination = self.dead_letter_destination(destination)?;
                Check::DeadLetter(error.into())
            }
        };
        destination.check = check;
        Ok(())
    }

    async fn fit_off_workers(
        &self,
        schema: Arc<CompiledSchema>,
        publish: &Publish,
    ) -> Result<Result<usize, String>, PublishError> {
        let permit = self.schemas.costly.clone().acquire_owned().await;
        let payload = publish.payload.clone();
        // The job owns the permit, because the job continues after the client has disconnected.
        let job = move || {
            let _permit = permit;
            schema.fit(&payload)
        };
        let fit = self.core.env.blocking("check payload", job).await;
        fit.ok_or_else(|| PublishError::Transient("the node is shutting down".to_owned()))
    }

    fn dead_letter_destination(&self, of: &Destination) -> Result<Destination, PublishError> {
        let image = self.core.image();
        // The metadata keeps the dead-letter topic for as long as the schema needs it.
        let changed = || PublishError::Transient("the topic's schema has changed".to_owned());
        let topic = image
            .dead_letter_topic(of.kafka_topic())
            .ok_or_else(changed)?;
        Ok(self.destination_in(topic.clone(), of.via.clone(), None, of.stamp.clone()))
    }

    /// Counts and logs a publish if it is stored in spite of an error.
    #[inline]
    pub(crate) fn report_invalid(&self, destination: &Destination, client_id: &str, topic: &str) {
        let (action, error) = match &destination.check {
            Check::Counted(error) => (OnInvalid::Count, error),
            Check::DeadLetter(error) => (OnInvalid::DeadLetter, error),
            Check::Off
            | Check::Pending(_)
            | Check::Fits(..)
            | Check::EmptyMessage(..)
            | Check::Rejected(_) => return,
        };
        self.schemas.report(action, client_id, topic, error);
    }

    /// Explains to an operator that a publish does not fit its topic's schema, and where it goes.
    pub(crate) async fn explain_invalid(&self, publish: &Publish) -> Option<String> {
        let destination = self.known_destination(&publish.topic)?;
        let Check::Pending(schema) = &destination.check else {
            return None;
        };
        let error = self
            .fit_off_workers(schema.clone(), publish)
            .await
            .ok()?
            .err()?;
        let topic = destination.kafka_topic();
        let fate = match schema.settings().on_invalid {
            OnInvalid::DeadLetter => "; it is stored as a dead letter, and no subscriber gets it",
            OnInvalid::Off | OnInvalid::Count | OnInvalid::Reject => "",
        };
        Some(format!(
            "the payload does not fit the schema of {topic}: {error}{fate}"
        ))
    }
}
