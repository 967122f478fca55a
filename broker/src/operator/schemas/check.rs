//! Tries a topic's newest records against a schema, and changes nothing.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{Caller, query::common::Error};
use mainstem_broker_mqtt::schemas::CompiledSchema;
use mainstem_broker_security::{Operation, Resource};
use mainstem_record::FrameMark;

use super::{
    api::{CHECKED_RECORDS_MAX, CheckSchema, InvalidRecord, SchemaChecked},
    no_schema,
    plan::Plan,
};
use crate::operator::{
    Operator,
    api::{Excerpt, Origin, RECORDS_PAGE_MAX, ReadRecords, Record, Search, Selector, Start},
};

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
    let value = value.as_ref().filter(|_| bytes(name) == wanted)?;
    String::from_utf8(bytes(value)).ok()
}

/// Checks the payload that an MQTT reader would get of a record, if the topic were framed.
fn check_record(schema: &CompiledSchema, record: Record) -> Option<InvalidRecord> {
    let headers = record.kafka.map(|view| view.headers).unwrap_or_default();
    let mark = headers
        .last()
        .and_then(|header| value_if(header, FrameMark::NAME));
    let value = bytes(&record.value?);
    let prefix_bytes = match mark {
        Some(mark) => mark.parse().unwrap_or(0),
        None if record.source == "mqtt" => 0,
        None => schema.own_prefix_len(&value).unwrap_or(0),
    };
    let error = schema
        .fit(value.get(prefix_bytes..).unwrap_or(&value))
        .err()?;
    let client_id = headers
        .iter()
        .find_map(|header| value_if(header, b"mqtt.client"));
    Some(InvalidRecord {
        partition: record.partition,
        offset: record.offset,
        mqtt_topic: record.mqtt.map(|view| view.topic),
        client_id: client_id.filter(|_| record.source == "mqtt"),
        error,
    })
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
            .newest_image()
            .await?
            .schemas
            .get(&topic.id)
            .cloned();
        let settings = match Box::pin(self.new_version(check.source, present.as_deref())).await? {
            None => present.ok_or_else(|| no_schema(name))?,
            new => Arc::new(Plan::new(None, new)?.schema),
        };
        let schema = Arc::new(CompiledSchema::new(settings));
        let deadline = self.core().env.now() + CHECK_TIME;
        let mut result = SchemaChecked::default();
        let mut start = Start::Backward(Origin::Latest);
        loop {
            let left = usize::try_from(check.limit - result.checked).unwrap_or(usize::MAX);
            let read = ReadRecords {
                selector: Selector::Topic(name.clone(), None),
                start,
                until: None,
                limit: left.min(RECORDS_PAGE_MAX),
                bytes_max: usize::MAX,
                search: Search::default(),
            };
            let page = Box::pin(self.records(caller, &read)).await?;
            result.checked += page.items.len() as u64;
            let schema = schema.clone();
            let records = page.items.into_iter();
            let work =
                move || Vec::from_iter(records.filter_map(|record| check_record(&schema, record)));
            let invalid = self.off_workers(work).await?;
            result.invalid += invalid.len() as u64;
            result.examples.extend(invalid);
            result.examples.truncate(EXAMPLES_MAX);
            if !page.more || result.checked >= check.limit || self.core().env.now() >= deadline {
                result.complete = !page.more && page.unavailable.is_empty();
                result.unavailable = page.unavailable;
                return Ok(result);
            }
            start = Start::Cursor(page.next);
        }
    }
}
