//! Writes each metric of the Sparkplug messages as a JSON record, at least once.
//!
//! The leader of `__mqtt_sparkplug` follows all partitions that hold such messages. The next leader
//! continues from the last checkpoint, and so does not need the births in the log.
//!
//! Without a cursor, the decoder starts at the oldest records and knows no earlier birth. Backups
//! omit `__mqtt_sparkplug`, so a restored cluster decodes its history again. Before it appends, the
//! decoder marks its output topic in the metadata, so that every node applies the Denies on the
//! sources to that topic, whatever the node's configuration says.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use mainstem_broker_core::{BrokerError, ErrorCode, coordinator::InternalTopic, internal_topics};
use mainstem_broker_mapping::sparkplug::MESSAGES;
use mainstem_broker_mqtt_base::partitions_of;
use mainstem_record::{Offset, PartitionId};
use mainstem_sparkplug::{Decoded, Error, Receipt, Topic, shrink_together};
use tokio::sync::Notify;

use super::{
    SparkplugRecord, holds_sparkplug,
    output::{DecoderMetrics, Output, allowance_of},
    source::Cursor,
    state::{Checkpoints, SourceState},
};
use crate::{limits::RETRY_PAUSE, starts::StartFinder};

/// The memory of all alias tables, which is enough for about a million metrics.
const TABLES_BYTES_MAX: usize = 256 << 20;
/// The memory that full tables free beyond their excess, so that not every birth sorts them.
const TABLES_SLACK_BYTES: usize = 1 << 20;
/// The interval between checkpoints, and between searches for new partitions.
const TICK: Duration = Duration::from_secs(1);
/// The pause after the decoder has caught up, so that the readings of a busy plant form batches.
const LINGER: Duration = Duration::from_millis(10);
/// The shortest interval between two warnings of skipped messages.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);

type Sources = BTreeMap<PartitionId, SourceState>;

struct Decoder {
    parts: Arc<StartFinder>,
    /// The name of the topic of decoded metrics.
    output: String,
    metrics: DecoderMetrics,
}

/// The decoder's state during one leadership of `__mqtt_sparkplug`.
struct DecoderTerm<'a> {
    decoder: &'a Decoder,
    checkpoints: &'a Checkpoints,
    output: Output<'a>,
    /// Wakes the decoder when a source has new records.
    more: Arc<Notify>,
    /// The memory of the tables of all sources.
    tables_bytes: usize,
    next_warning: Duration,
}

/// Registers the counters, and starts the task if `mqtt.sparkplug.metrics.topic` is set.
pub(crate) fn start_decoder(parts: &Arc<StartFinder>) -> Result<(), BrokerError> {
    let core = &parts.core;
    let metrics = DecoderMetrics::new(core)?;

    if let Some(output) = core.config.mqtt.sparkplug_metrics_topic.clone()
        && !core.node.is_gateway()
    {
        let decoder = Decoder {
            parts: parts.clone(),
            output,
            metrics,
        };
        core.spawn("mqtt sparkplug", async move {
            decoder
                .parts
                .core
                .stop
                .run_until_cancelled(Box::pin(decoder.run()))
                .await;
        });
    }
    Ok(())
}

// === impl Decoder ===

impl Decoder {
    async fn run(&self) {
        let core = &self.parts.core;
        loop {
            if let Some(checkpoints) = self.lead().await {
                let mut term = DecoderTerm {
                    decoder: self,
                    checkpoints: &checkpoints,
                    output: Output::new(core, &self.output, &self.metrics),
                    more: Arc::default(),
                    tables_bytes: 0,
                    next_warning: Duration::ZERO,
                };
                let Err(error) = Box::pin(term.work()).await;
                if checkpoints.check().is_ok() {
                    tracing::warn!(%error, "failed to load or store the Sparkplug decoder's state; retrying");
                }
            }
            core.env.sleep(RETRY_PAUSE).await;
        }
    }

    /// Returns the checkpoints if this node leads their topic, which is created with the first source.
    async fn lead(&self) -> Option<Checkpoints> {
        let core = &self.parts.core;
        let name = internal_topics::SPARKPLUG;
        let image = core.image();
        if image.is_restoring() {
            return None;
        }
        if image.topic(name).is_none()
            && !self.partitions().is_empty()
            && let Err(error) = InternalTopic::create(core, name, 1).await
        {
            tracing::warn!(topic = name, %error, "failed to create internal topic; retrying");
        }
        let topic = InternalTopic::find(core, name)?;
        let (_, since) = topic.led().pop()?;
        Some(Checkpoints { topic, since })
    }

    /// Returns the partitions that may hold Sparkplug messages.
    fn partitions(&self) -> Vec<PartitionId> {
        let image = self.parts.core.image();
        let mut topics = self.parts.router.relevant_topics(&image, [MESSAGES]);
        topics.retain(|topic| topic.name != self.output && holds_sparkplug(&image, &topic.name));
        topics
            .into_iter()
            .flat_map(|topic| partitions_of(topic))
            .collect()
    }
}

// === impl DecoderTerm ===

impl DecoderTerm<'_> {
    async fn work(&mut self) -> Result<Infallible, ErrorCode> {
        let env = &self.decoder.parts.core.env;
        let mut sources = self.checkpoints.load().await?;
        let mut next_tick = Duration::ZERO;
        loop {
            if env.now() >= next_tick {
                Box::pin(self.tick(&mut sources)).await?;
                next_tick = env.now() + TICK;
            }
            let mut has_read = false;
            for id in Vec::from_iter(sources.keys().copied()) {
                has_read |= Box::pin(self.step(id, &mut sources)).await?;
            }
            self.flush().await?;
            if !has_read {
                // A timeout only leads to the next tick.
                let _ = env.timeout(TICK, self.more.notified()).await;
                env.sleep(LINGER).await;
            }
        }
    }

    /// Opens new sources, forgets deleted ones, and stores a checkpoint. No output may be waiting.
    async fn tick(&mut self, sources: &mut Sources) -> Result<(), ErrorCode> {
        let parts = &self.decoder.parts;
        // An idle plant's metrics may date from before feature level 6.
        let output = parts.core.image().topic(&self.decoder.output).cloned();
        if let Some(output) = output {
            self.output.mark(&output).await?;
        }

        for id in self.decoder.partitions() {
            sources.entry(id).or_default();
        }
        self.tables_bytes = sources
            .values()
            .map(|source| source.tables.memory_bytes())
            .sum();

        for id in Vec::from_iter(sources.keys().copied()) {
            if parts.core.image().partition(id).is_none() {
                self.clear(sources.entry(id).or_default());
            } else if !sources[&id].is_open {
                let source = sources.entry(id).or_default();
                source.is_open = self.open(id, source).await.is_some();
            }
            self.checkpoints
                .store(id, sources.entry(id).or_default())
                .await?;
        }
        sources.retain(|_, source| source.cursor.is_some());
        Ok(())
    }

    fn clear(&mut self, source: &mut SourceState) {
        self.tables_bytes -= source.tables.memory_bytes();
        source.tables.shrink_to(0);
        source.cursor = None;
    }

    /// Gives a source a valid cursor. Returns `None` if that must be tried again.
    async fn open(&mut self, id: PartitionId, source: &mut SourceState) -> Option<()> {
        let core = &self.decoder.parts.core;
        let ends = core.routing.leader_ends(id).await.ok()?;
        // A power cut under `flush=os` can take records that the decoder has read.
        if source
            .cursor
            .is_some_and(|cursor| cursor.next <= ends.log_end)
        {
            return Some(());
        }

        self.clear(source);
        let thinned = core
            .image()
            .partition(id)?
            .thinned
            .iter()
            .map(|range| range.offsets.end)
            .max();
        let next = thinned.unwrap_or(Offset::ZERO).max(ends.log_start);
        source.cursor = Some(Cursor {
            next,
            complete_from: Offset::ZERO,
        });
        Some(())
    }

    /// Decodes one read of a source. Returns whether there was anything to read.
    async fn step(&mut self, id: PartitionId, sources: &mut Sources) -> Result<bool, ErrorCode> {
        let parts = &self.decoder.parts;
        let source = sources.entry(id).or_default();
        if !source.is_open {
            return Ok(false);
        }
        let Some(cursor) = source.cursor else {
            return Ok(false);
        };

        let Some(page) = source
            .reader
            .read(&parts.delivery, id, cursor, &self.more)
            .await
        else {
            return Ok(false);
        };

        for (message, complete_from) in &page.messages {
            let decoded = self.apply(message, *complete_from, sources).await;
            let mut allowance = allowance_of(&message.payload);
            for mut reading in decoded.ok_or(ErrorCode::LeaderNotAvailable)?.readings {
                reading.is_historical |= message.is_resent;
                self.output.push(&reading, &mut allowance);
                if self.output.is_full() {
                    self.flush().await?;
                }
            }
            if allowance == 0 && self.may_warn() {
                tracing::warn!(topic = %message.topic, error = %Error::TooLarge, "skipped Sparkplug metrics");
            }
        }

        if page.end.complete_from > cursor.complete_from && self.may_warn() {
            tracing::warn!(
                partition = %parts.core.node.partition_name(id), end = %page.end.complete_from,
                "records are missing; Sparkplug aliases are unknown until the next births"
            );
        }
        sources.entry(id).or_default().cursor = Some(page.end);
        tokio::task::yield_now().await;
        Ok(true)
    }

    /// Applies a message to its partition's tables, and reports what is skipped. After `None`,
    /// the tables are lost.
    async fn apply(
        &mut self,
        message: &SparkplugRecord,
        complete_from: Offset,
        sources: &mut Sources,
    ) -> Option<Decoded> {
        let Decoder { parts, metrics, .. } = self.decoder;
        let Some(topic) = Topic::parse(&message.topic) else {
            return Some(Decoded::default());
        };

        let tables = &mut sources.get_mut(&message.partition)?.tables;
        self.tables_bytes -= tables.memory_bytes();
        let mut taken = std::mem::take(tables);
        let shared = parts.clone();
        let applying = message.decode(&parts.core, move |message| {
            let topic = Topic::parse(&message.topic)?;
            let is_last_birth = |born: Receipt| {
                (complete_from.0..message.receipt.offset).contains(&born.offset)
                    && !message.may_be_reborn_elsewhere(&topic, born, &shared.publisher)
            };
            let decoded = taken.apply(&topic, &message.payload, message.receipt, is_last_birth);
            Some((taken, decoded.unwrap_or_else(Decoded::from)))
        });
        let decoded;
        (*tables, decoded) = applying.await??;
        self.tables_bytes += tables.memory_bytes();

        if self.tables_bytes > TABLES_BYTES_MAX {
            let mut all = Vec::from_iter(sources.values_mut().map(|source| &mut source.tables));
            let living = shrink_together(&mut all, TABLES_BYTES_MAX - TABLES_SLACK_BYTES);
            metrics.tables_full.inc_by(living);
            self.tables_bytes = all.iter().map(|tables| tables.memory_bytes()).sum();
        }

        decoded
            .skipped
            .iter()
            .for_each(|error| metrics.count(*error));
        if let Some(error) = decoded.skipped.first()
            && self.may_warn()
        {
            if *error == Error::Undeclared && message.is_split(&topic, &parts.publisher) {
                tracing::warn!(
                    topic = %message.topic,
                    "the messages of a Sparkplug edge node go to several partitions; add a route whose key is the group and the node"
                );
            } else {
                tracing::warn!(topic = %message.topic, %error, "skipped Sparkplug metrics");
            }
        }
        Some(decoded)
    }

    fn may_warn(&mut self) -> bool {
        let now = self.decoder.parts.core.env.now();
        let is_due = now >= self.next_warning;
        if is_due {
            self.next_warning = now + WARNING_INTERVAL;
        }
        is_due
    }

    /// Stores the waiting output. Fails only when the term is over.
    async fn flush(&mut self) -> Result<(), ErrorCode> {
        loop {
            self.checkpoints.check()?;
            let Err(error) = Box::pin(self.output.flush()).await else {
                return Ok(());
            };
            if self.may_warn() {
                tracing::warn!(topic = %self.decoder.output, %error, "failed to store Sparkplug metrics; retrying");
            }
            self.decoder.parts.core.env.sleep(RETRY_PAUSE).await;
        }
    }
}
