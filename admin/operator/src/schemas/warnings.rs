//! Warns of the effects of a change that only compiled versions or stored records reveal.

use std::{sync::Arc, time::Duration};

use mainstem_admin_types::common::Error;
use mainstem_broker_core::Caller;
use mainstem_broker_mqtt::schemas::CompiledSchema;
use mainstem_broker_security::{Operation, Resource};
use mainstem_metadata::{Image, schemas::TopicSchema};

use crate::Operator;

/// The number of stored records that a change is tried against.
const TRIED_RECORDS: u64 = 1_000;
/// The time after which a change is reported without that trial.
const TRIAL_TIME: Duration = Duration::from_secs(5);

impl Operator {
    /// Warns if a topic that gets its first schema has a dead-letter topic already.
    pub(super) fn warn_of_old_dead_letters(
        &self,
        caller: &Caller,
        image: &Image,
        topic: &str,
    ) -> Option<String> {
        let name = &image.dead_letter_topic(topic)?.name;
        if !self.core().rights(caller).may_describe_topic(name) {
            return None;
        }
        Some(format!(
            "{name} exists already, and may hold the dead letters of a removed schema or of a \
             deleted topic with this name"
        ))
    }

    /// Warns if an older version admits payloads that the newest version forbids.
    pub(super) async fn warn_of_older_versions(
        &self,
        schema: &TopicSchema,
        compiled: Arc<CompiledSchema>,
    ) -> Result<Option<String>, Error> {
        let applying = schema.versions.iter().take(schema.applying());
        let numbers = Vec::from_iter(applying.map(|version| version.version));
        let compare = move || {
            let versions = compiled.versions().ok()?;
            let ((_, newest), older) = versions.split_first()?;
            let laxer = numbers[1..]
                .iter()
                .zip(older)
                .filter(|(_, (_, older))| newest.may_be_stricter_than(older))
                .map(|(number, _)| number.to_string())
                .reduce(|list, number| format!("{list} or {number}"))?;
            Some(format!(
                "a payload that version {} forbids may still be admitted by version {laxer}: \
                 drop the older versions with --drop-older once no device needs them",
                numbers[0]
            ))
        };
        self.off_workers(compare).await
    }

    /// Warns if the schema holds back messages like the topic's newest ones. A failure is only a
    /// warning, because the schema is already set.
    pub(super) async fn warn_of_traffic(
        &self,
        caller: &Caller,
        topic: &str,
        schema: Arc<CompiledSchema>,
    ) -> Vec<String> {
        let untried = |reason: &str| {
            vec![format!(
                "messages that do not fit are no longer delivered, and the stored ones were not \
                 tried, because {reason}"
            )]
        };

        if !self.allows(caller, Operation::Read, Resource::Topic(topic)) {
            return untried("that needs Read on the topic");
        }
        let trial = Box::pin(self.try_records(caller, topic, schema, TRIED_RECORDS));
        let Ok(Ok(mut trial)) = self.core().env.timeout(TRIAL_TIME, trial).await else {
            return untried("they could not be read in time");
        };

        let mut warnings = std::mem::take(&mut trial.result.warnings);
        if let Some(example) = trial.newest_invalid_publish {
            warnings.push(format!(
                "{} of the newest {} records are MQTT messages that do not fit, such as {example}. \
                 Such messages are no longer delivered: route them to another topic",
                trial.invalid_publishes, trial.result.checked
            ));
        } else if !trial.result.unavailable.is_empty() {
            warnings.extend(untried("a partition could not be read"));
        }
        warnings
    }
}
