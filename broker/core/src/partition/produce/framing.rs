//! Marks the records of producers whose schema registry prefix MQTT readers must not get.
//!
//! The decision is made once, when the record is written, and is stored as the record's
//! [`FrameMark`]. A mark that a producer has sent is removed, whatever the topic.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_config::BATCH_BYTES_MAX;
use mainstem_env::metric;
use mainstem_metadata::schemas::{SchemaFormat, TopicSchema};
use mainstem_record::{
    BATCH_HEADER_BYTES, BatchBuilder, BatchError, BatchOptions, FrameMark, TopicId, records,
    varint::read_varint,
};
use prometheus::{IntCounter, Registry};

use super::{ProduceError, ProducePath};

/// The rule by which producers' records in one framed topic are marked.
pub struct Framing {
    schema: Arc<TopicSchema>,
    unframed: IntCounter,
}

pub(super) fn register_unframed(registry: &Registry) -> Result<IntCounter, prometheus::Error> {
    metric!(registry, IntCounter "mainstem_schema_unframed_records_total",
        "Records of producers in a framed topic that name none of its schema ids, and reach MQTT \
         unchanged."
    )
}

/// Returns the mark of a value that begins with the prefix of one of the schema's versions.
fn mark_of(schema: &TopicSchema, value: &[u8]) -> Option<FrameMark> {
    let (id, mut rest) = value.strip_prefix(&[0])?.split_first_chunk()?;
    let id = Some(u32::from_be_bytes(*id));
    schema.versions.iter().find(|version| version.id == id)?;
    if schema.format == SchemaFormat::Protobuf {
        let index_count = u8::try_from(read_varint(&mut rest).ok()?).ok()?;
        for _ in 0..index_count {
            read_varint(&mut rest).ok()?;
        }
    }
    FrameMark::new(value.len() - rest.len())
}

/// Rebuilds a validated batch with exactly the marks that `framing` gives. The records may take
/// `bytes_max` bytes before and after.
fn remark(batch: &[u8], framing: Option<&Framing>, bytes_max: usize) -> Result<Bytes, BatchError> {
    let opened = records(batch, bytes_max)?;
    let header = opened.header();
    let options = BatchOptions {
        codec: header.attributes.codec()?,
        attributes: header.attributes,
        producer_id: header.producer_id,
        producer_epoch: header.producer_epoch,
        base_sequence: header.base_sequence,
    };
    let mut builder = BatchBuilder::with_capacity(options, opened.body_bytes());
    let mut unframed = 0;
    for record in &opened {
        let record = record?;
        let mark = framing.and_then(|framing| mark_of(&framing.schema, record.value?));
        if mark.is_none() && record.value.is_some() {
            unframed += 1;
        }
        let headers = record.headers.iter();
        let headers = headers.filter(|(name, _)| *name != FrameMark::NAME);
        let headers = headers.chain(mark.as_ref().map(FrameMark::header));
        builder.push_record(
            record.attributes,
            record.timestamp,
            record.key,
            record.value,
            headers,
        );
        if builder.size_bytes() - BATCH_HEADER_BYTES > bytes_max {
            return Err(BatchError::TooLarge { bytes_max });
        }
    }
    let marked = builder.finish()?;
    // A producer cannot allow for the marks, so `max.message.bytes` does not count them.
    if marked.len() > BATCH_BYTES_MAX {
        return Err(BatchError::TooLarge {
            bytes_max: BATCH_BYTES_MAX,
        });
    }
    if let Some(framing) = framing {
        framing.unframed.inc_by(unframed);
    }
    Ok(marked.freeze())
}

impl Framing {
    /// Returns the mark of a record with this value, and counts a value that gets none.
    pub fn mark(&self, value: &[u8]) -> Option<FrameMark> {
        let mark = mark_of(&self.schema, value);
        if mark.is_none() {
            self.unframed.inc();
        }
        mark
    }
}

impl ProducePath {
    /// Returns the rule for a topic's records, or `None` if the topic is not framed.
    pub(crate) fn framing(&self, topic: TopicId) -> Option<Framing> {
        let image = self.node.image();
        let schema = image.schemas.get(&topic).filter(|schema| schema.frame)?;
        Some(Framing {
            schema: schema.clone(),
            unframed: self.unframed.clone(),
        })
    }

    /// Returns a validated batch with the broker's marks and no others.
    pub(super) async fn remarked(
        &self,
        batch: &Bytes,
        framing: Option<Framing>,
    ) -> Result<Bytes, ProduceError> {
        let rebuild = move |batch: &[u8], limit| remark(batch, framing.as_ref(), limit);
        self.read_records(batch, rebuild).await
    }
}
