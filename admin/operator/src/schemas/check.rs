//! Tries a topic's newest records against a schema, and changes nothing.

use std::{sync::Arc, time::Duration};

use mainstem_admin_types::{
    common::Error,
    operator::{
        CHECKED_RECORDS_MAX, CheckSchema, Excerpt, InvalidRecord, Origin, RECORDS_PAGE_MAX,
        ReadRecords, Record, SchemaChecked, Search, Selector, Start,
    },
};
use mainstem_broker_core::Caller;
use mainstem_broker_mqtt::schemas::{CompiledSchema, Versions};
use mainstem_broker_security::{Operation, Resource};
use mainstem_record::FrameMark;

use super::{no_schema, plan::Plan};
use crate::Operator;

/// The number of invalid records that a result names.
const EXAMPLES_MAX: usize = 20;
/// The time after which a check reads no further page, and reports an incomplete result.
const CHECK_TIME: Duration = Duration::from_secs(15);

fn bytes(excerpt: &Excerpt) -> Vec<u8> {
    excerpt.content.clone().into_bytes().unwrap_or_default()
}

/// Returns the value of a header as text, if the header has the name `wanted`.
fn value_if(header: &(Excerpt, Option<Excerpt>), wanted: &[u8]) -> Option<String> {
    let (name, value) = header;
    let value = value.as_ref()?;
    if bytes(name) != wanted {
        return None;
    }
    String::from_utf8(bytes(value)).ok()
}

/// The findings about the records that were tried so far.
#[derive(Default)]
pub(super) struct Trial {
    pub(super) result: SchemaChecked,
    /// The invalid records that came over MQTT. A schema holds back no others.
    pub(super) invalid_publishes: u64,
    /// The MQTT topic and the error of the newest of those records.
    pub(super) newest_invalid_publish: Option<String>,
    /// The valid records of whose fields the schema knows none.
    without_known_field: u64,
}

impl Trial {
    /// Checks the payload that an MQTT reader would get of a record, if the topic were framed.
    fn add(&mut self, schema: &CompiledSchema, versions: &Versions, record: Record) {
        self.result.checked += 1;
        let Some(value) = record.value.as_ref().map(bytes) else {
            return;
        };

        let is_publish = record.source == "mqtt";
        let headers = record.kafka.map(|view| view.headers).unwrap_or_default();
        let mark = headers
            .last()
            .and_then(|header| value_if(header, FrameMark::NAME));
        let prefix_bytes = match mark {
            Some(mark) => mark.parse().unwrap_or(0),
            None if is_publish => 0,
            None => schema.own_prefix_len(&value).unwrap_or(0),
        };
        let payload = value.get(prefix_bytes..).unwrap_or(&value);

        let Err(error) = schema.fit(payload) else {
            if !payload.is_empty()
                && versions
                    .iter()
                    .all(|(_, version)| version.knows_no_field_of(payload))
            {
                self.without_known_field += 1;
            }
            return;
        };

        let mqtt_topic = record.mqtt.map(|view| view.topic);
        self.result.invalid += 1;
        if is_publish {
            self.invalid_publishes += 1;
            let topic = mqtt_topic.as_deref().unwrap_or(&record.topic);
            self.newest_invalid_publish
                .get_or_insert_with(|| format!("one on {topic} ({error})"));
        }

        let client_id = headers
            .iter()
            .find_map(|header| value_if(header, b"mqtt.client"));
        if self.result.examples.len() < EXAMPLES_MAX {
            self.result.examples.push(InvalidRecord {
                partition: record.partition,
                offset: record.offset,
                mqtt_topic,
                client_id: if is_publish { client_id } else { None },
                error,
            });
        }
    }

    fn warn_of_unknown_fields(&mut self) {
        if self.without_known_field > 0 {
            self.result.warnings.push(format!(
                "{} of the newest {} records fit only because the schema knows none of their \
                 fields: check the file, and for Protobuf the message",
                self.without_known_field, self.result.checked
            ));
        }
    }
}

impl Operator {
    /// Tries a topic's newest records against the given schema, or else against the topic's own.
    ///
    /// # Errors
    /// [`Error::Denied`] without Read and DescribeConfigs, [`Error::NotFound`], or
    /// [`Error::Invalid`] for a broken schema.
    pub async fn check_schema(
        &self,
        caller: &Caller,
        check: CheckSchema,
    ) -> Result<SchemaChecked, Error> {
        let name = &check.topic;
        self.authorize(caller, Operation::Read, Resource::Topic(name))?;
        // The node reads a subject with its own login, and errors quote the subject's fields.
        if check.source.subject.is_some() {
            self.authorize(caller, Operation::AlterConfigs, Resource::Topic(name))?;
        }
        let topic = self
            .find_topic(caller, Operation::DescribeConfigs, name)
            .await?;
        if !(1..=CHECKED_RECORDS_MAX).contains(&check.limit) {
            let text = format!("the limit must be from 1 to {CHECKED_RECORDS_MAX}");
            return Err(Error::Invalid(text));
        }

        let present = self
            .core()
            .cluster_admin
            .newest_image()
            .await?
            .schemas
            .get(&topic.id)
            .cloned();
        let settings =
            match Box::pin(self.new_version(check.source, present.as_deref(), None)).await? {
                None => present.ok_or_else(|| no_schema(name))?,
                new => Arc::new(Plan::new(None, new)?.schema),
            };

        let schema = Arc::new(CompiledSchema::new(settings));
        let trial = Box::pin(self.try_records(caller, name, schema, check.limit));
        Ok(trial.await?.result)
    }

    /// Tries up to `limit` of the newest records that the caller may read.
    pub(super) async fn try_records(
        &self,
        caller: &Caller,
        topic: &str,
        schema: Arc<CompiledSchema>,
        limit: u64,
    ) -> Result<Trial, Error> {
        let deadline = self.core().env.now() + CHECK_TIME;
        let mut trial = Trial::default();
        let mut start = Start::Backward(Origin::Latest);
        loop {
            let left = usize::try_from(limit - trial.result.checked).unwrap_or(usize::MAX);
            let read = ReadRecords {
                selector: Selector::Topic(topic.to_owned(), None),
                start,
                until: None,
                limit: left.min(RECORDS_PAGE_MAX),
                bytes_max: usize::MAX,
                search: Search::default(),
            };
            let page = Box::pin(self.records(caller, &read)).await?;

            let schema = schema.clone();
            let records = page.items;
            let work = move || {
                let versions = schema.versions().unwrap_or_default();
                for record in records {
                    trial.add(&schema, &versions, record);
                }
                trial
            };
            trial = self.off_workers(work).await?;

            if !page.more || trial.result.checked >= limit || self.core().env.now() >= deadline {
                trial.result.complete = !page.more && page.unavailable.is_empty();
                trial.result.unavailable = page.unavailable;
                trial.warn_of_unknown_fields();
                return Ok(trial);
            }
            start = Start::Cursor(page.next);
        }
    }
}
