//! Marks the records of producers whose schema registry prefix MQTT readers must not get.
//!
//! The decision is made once, when the record is written, and is stored as the record's
//! [`FrameMark`]. A mark that a producer has sent is removed, whatever the topic.
//!
//! A prefix with one of the topic's ids is usually recognised from its first bytes. Any other
//! prefix needs a check against the schema. A batch with such a record is rebuilt in a queue of its
//! own, so that a costly schema delays neither the async workers nor the validation of batches.

use std::{convert::Infallible, sync::Arc};

use bytes::Bytes;
use mainstem_config::BATCH_BYTES_MAX;
use mainstem_env::metric;
use mainstem_payload::{evident_prefix_len, framed_id};
use mainstem_record::{
    BATCH_HEADER_BYTES, BatchBuilder, BatchError, BatchOptions, FrameMark, TopicId, records,
};
use prometheus::IntCounter;

use super::{ProduceError, ProducePath};
use crate::{
    error_code::ErrorCode,
    fairness::CpuJobQueue,
    node::LocalNode,
    schemas::{CompiledSchema, SchemaCache, format_of},
};

/// The rule by which producers' records in one framed topic are marked.
#[derive(Clone)]
pub struct Framing {
    topic: TopicId,
    schema: Arc<CompiledSchema>,
    framer: Arc<Framer>,
}

/// The state that the rules of all framed topics share.
pub(super) struct Framer {
    node: Arc<LocalNode>,
    schemas: Arc<SchemaCache>,
    checks: CpuJobQueue,
    unframed: IntCounter,
    prefixed: IntCounter,
}

/// The fate of the prefix of a producer's value.
#[derive(Clone, Copy)]
enum Prefix {
    Absent,
    Stripped(FrameMark),
    /// MQTT readers get the prefix, which has this schema id.
    Kept(u32),
}

/// The outcome for a value whose prefix only a check against the schema can find.
struct NeedsCheck;

/// The values that have got no mark.
#[derive(Default)]
struct Unmarked {
    count: u64,
    prefixed_count: u64,
    /// The schema id of the last prefix that was kept.
    last_id: Option<u32>,
}

/// Rebuilds a validated batch with exactly the marks that `prefix_of` gives. The inner error is
/// the first of `prefix_of`. The records may take `bytes_max` bytes before and after.
fn remark<E>(
    batch: &[u8],
    bytes_max: usize,
    prefix_of: impl Fn(&[u8]) -> Result<Prefix, E>,
) -> Result<Result<(Bytes, Unmarked), E>, BatchError> {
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
    let mut unmarked = Unmarked::default();
    for record in &opened {
        let record = record?;
        let mark = match record.value.map(&prefix_of) {
            None => None,
            Some(Err(error)) => return Ok(Err(error)),
            Some(Ok(prefix)) => unmarked.mark_or_count(prefix),
        };

        let headers = record
            .headers
            .iter()
            .filter(|(name, _)| *name != FrameMark::NAME)
            .chain(mark.as_ref().map(FrameMark::header));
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

    Ok(Ok((marked.freeze(), unmarked)))
}

impl Unmarked {
    fn mark_or_count(&mut self, prefix: Prefix) -> Option<FrameMark> {
        match prefix {
            Prefix::Stripped(mark) => return Some(mark),
            Prefix::Absent => {}
            Prefix::Kept(id) => {
                self.prefixed_count += 1;
                self.last_id = Some(id);
            }
        }
        self.count += 1;
        None
    }
}

impl Framer {
    pub(super) fn new(
        node: Arc<LocalNode>,
        schemas: Arc<SchemaCache>,
    ) -> Result<Self, prometheus::Error> {
        let registry = &node.registry;
        let unframed = metric!(registry, IntCounter "mainstem_schema_unframed_records_total",
            "Records of producers in a framed topic that reach MQTT unchanged, with or without a \
             prefix.")?;
        let prefixed = metric!(registry, IntCounter "mainstem_schema_prefixed_records_total",
            "Records of producers in a framed topic that reach MQTT with a registry's prefix.")?;
        Ok(Self {
            node,
            schemas,
            checks: CpuJobQueue::new("check prefixes"),
            unframed,
            prefixed,
        })
    }
}

impl Framing {
    /// Returns the mark of a record with this value, and counts a value that gets none. The call
    /// may compile the schema and check the value, so async code uses [`Self::mark_fairly`].
    pub fn mark(&self, value: &[u8]) -> Option<FrameMark> {
        let mut unmarked = Unmarked::default();
        let mark = unmarked.mark_or_count(self.prefix_of(value));
        self.report(&unmarked);
        mark
    }

    /// As [`Self::mark`], but a costly check runs off the async workers.
    ///
    /// # Errors
    /// The node is stopping.
    pub async fn mark_fairly(&self, value: &[u8]) -> Result<Option<FrameMark>, ErrorCode> {
        if !self.schema.is_costly(value) || self.evident_prefix_of(value).is_ok() {
            return Ok(self.mark(value));
        }
        let framing = self.clone();
        let value = value.to_vec();
        Box::pin(self.off_workers(move || framing.mark(&value))).await
    }

    fn evident_prefix_of(&self, value: &[u8]) -> Result<Prefix, NeedsCheck> {
        let settings = self.schema.settings();
        let Some(id) = framed_id(value) else {
            return Ok(Prefix::Absent);
        };
        if !settings.versions.iter().any(|version| version.has_id(id)) {
            // Registries count from 1, and many bare payloads begin with zeros.
            return (id == 0).then_some(Prefix::Absent).ok_or(NeedsCheck);
        }
        let length = evident_prefix_len(format_of(settings.format), value);
        length
            .and_then(FrameMark::new)
            .map(Prefix::Stripped)
            .ok_or(NeedsCheck)
    }

    fn prefix_of(&self, value: &[u8]) -> Prefix {
        if let Ok(prefix) = self.evident_prefix_of(value) {
            return prefix;
        }
        if let Some(mark) = self.schema.own_prefix_len(value).and_then(FrameMark::new) {
            return Prefix::Stripped(mark);
        }

        // Bare Avro can begin like a prefix.
        match framed_id(value) {
            Some(id) if self.schema.fit(value).is_err() => Prefix::Kept(id),
            _ => Prefix::Absent,
        }
    }

    async fn remark_with_checks(&self, batch: Bytes) -> Result<(Bytes, Unmarked), ProduceError> {
        let rule = self.clone();
        let limit = self.framer.node.config.storage.decompressed_batch_bytes_max;
        let job = move || {
            remark(&batch, limit, |value| {
                Ok::<_, Infallible>(rule.prefix_of(value))
            })
        };
        let Ok(rebuilt) = self.off_workers(job).await??;
        Ok(rebuilt)
    }

    async fn off_workers<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ErrorCode> {
        let done = self.framer.checks.run(&self.framer.node.env, job).await;
        done.ok_or(ErrorCode::NotLeaderOrFollower)
    }

    fn report(&self, unmarked: &Unmarked) {
        if unmarked.count == 0 {
            return;
        }
        self.framer.unframed.inc_by(unmarked.count);
        let Some(id) = unmarked.last_id else { return };
        self.framer.prefixed.inc_by(unmarked.prefixed_count);
        let image = self.framer.node.image();
        let topic = image.topic_by_id(self.topic).map(|topic| &*topic.name);
        // The log limits the rate of a line that has the fields `client_id` and `reason`.
        tracing::warn!(
            client_id = tracing::field::Empty,
            reason = "schema",
            topic,
            id,
            "record reaches mqtt with its prefix"
        );
    }
}

impl ProducePath {
    /// Returns the rule for a topic's records, or `None` if the topic is not framed.
    pub fn framing(&self, topic: TopicId) -> Option<Framing> {
        let image = self.node.image();
        image.schemas.get(&topic).filter(|schema| schema.frame)?;
        Some(Framing {
            topic,
            schema: self.framer.schemas.get(&image, topic)?,
            framer: self.framer.clone(),
        })
    }

    /// Returns a validated batch with the broker's marks and no others.
    pub(super) async fn remarked(
        &self,
        batch: &Bytes,
        framing: Option<Framing>,
    ) -> Result<Bytes, ProduceError> {
        let Some(framing) = framing else {
            let unmark =
                |batch: &[u8], limit| remark(batch, limit, |_| Ok::<_, Infallible>(Prefix::Absent));
            let Ok((batch, _)) = self.read_records(batch, unmark).await?;
            return Ok(batch);
        };
        let rule = framing.clone();
        let without_checks =
            move |batch: &[u8], limit| remark(batch, limit, |value| rule.evident_prefix_of(value));
        let (marked, unmarked) = match self.read_records(batch, without_checks).await? {
            Ok(rebuilt) => rebuilt,
            Err(NeedsCheck) => Box::pin(framing.remark_with_checks(batch.clone())).await?,
        };
        framing.report(&unmarked);
        Ok(marked)
    }
}
