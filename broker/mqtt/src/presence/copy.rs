//! Copies presence events from a partition of `__mqtt_sessions` to the partition of `mqtt.presence`
//! with the same index.
//!
//! The task runs on the leader of the target partition and appends only to the local log, so a
//! former leader stores nothing. The task begins by reading the target, whose records also say
//! where the copy continues.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use mainstem_broker_core::{Core, ErrorCode, core::leads_since, routing::Reader};
use mainstem_broker_mapping::HeaderFormat;
use mainstem_log::{Ack, Append, AppendError, Partition, Read, ReadError};
use mainstem_record::{
    Batches, EncodedRecord, LeaderEpoch, Offset, PartitionId, RecordView, TimestampMs, records,
};
use tokio::sync::Notify;

use super::{
    Reporter,
    ledger::{Ledger, PresenceOutput},
    records::{ConnectionId, CopyStamp, EVENT, Event, HEADER, POSITION, position},
};
use crate::{
    limits::{APPLY_WAIT, FOLLOW_READ_BYTES, RETRY_PAUSE},
    session::{
        records::{Key, claim_of},
        store::keeping::is_owner_live,
    },
};

/// The size in bytes at which a batch of presence records is appended to `mqtt.presence`.
const BATCH_BYTES: usize = 256 << 10;
/// The pause after the copy of presence events has caught up, so that the events of a busy node
/// form one batch.
const LINGER: Duration = Duration::from_millis(20);
/// The interval at which the copy of presence events stores its position, and looks for the
/// connections of lost nodes.
const TICK: Duration = Duration::from_secs(1);
/// The interval between searches for offline clients whose presence record has outlived the
/// retention, unless the retention is shorter.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// The error that stops a leader's copy of presence events to `mqtt.presence`, after which the copy
/// starts over.
#[derive(Debug, thiserror::Error)]
enum Interrupted {
    #[error("{0}")]
    Unavailable(#[from] ErrorCode),
    #[error("{0}")]
    Append(#[from] AppendError),
}

/// The state of copying presence events into a partition of `mqtt.presence`, during one unbroken
/// leadership of that partition.
struct CopyTerm<'a> {
    reporter: &'a Reporter,
    core: &'a Arc<Core>,
    target: Partition,
    since: LeaderEpoch,
    source: PartitionId,
    ledger: Ledger,
    /// The next offset of `__mqtt_sessions` to read presence events from.
    next: Offset,
    /// The offset in `__mqtt_sessions` that the stored copy position should reach. Only the copy's
    /// own position records follow this offset.
    worth_recording: Offset,
    next_tick: Duration,
    next_expiry: Duration,
}

/// Copies presence events from `__mqtt_sessions` to a partition of `mqtt.presence` whenever this
/// node leads that partition, until the partition is deleted.
pub(super) async fn run(reporter: Arc<Reporter>, id: PartitionId) {
    let core = &reporter.core;
    let mut metadata = core.metadata.changes();
    let mut led = core.partitions.led_changes();
    while core.image().partition(id).is_some() {
        if let Ok(target) = core.partitions.writable_partition(id)
            && !core.image().is_restoring()
        {
            let mut term = CopyTerm::new(&reporter, target);
            let Err(error) = Box::pin(term.work()).await;
            if term.check().is_ok() {
                let partition = core.node.partition_name(id);
                tracing::warn!(%partition, %error, "failed to copy presence events; retrying");
            }
            core.env.sleep(RETRY_PAUSE).await;
            continue;
        }

        let changed = tokio::select! {
            biased;
            changed = metadata.changed() => changed,
            changed = led.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Passes the records of one read to `visit`, until `visit` breaks. Returns the offset at which to
/// continue, which is `from` if nothing can be read now.
async fn read(
    core: &Core,
    reader: &Reader,
    id: PartitionId,
    from: Offset,
    mut visit: impl FnMut(&RecordView<'_>) -> ControlFlow<()>,
) -> Offset {
    let skipped = |error: &dyn std::fmt::Display| {
        let partition = core.node.partition_name(id);
        tracing::error!(%partition, %from, %error, "skipped corrupt records; presence events among them are lost");
    };

    let read = Read {
        from,
        bytes_max: FOLLOW_READ_BYTES,
        at_least_one_batch: true,
        end: reader.ends().committed_end,
    };
    let chunk = match reader.read(read).await {
        Ok(chunk) => chunk,
        Err(ReadError::OutOfRange { log_start, .. }) => return log_start.max(from),
        Err(error @ ReadError::Damaged { end, .. }) => {
            skipped(&error);
            return end.max(from.next());
        }
        Err(_) => return from,
    };

    let limit = core.config.storage.decompressed_batch_bytes_max;
    for (_, batch) in chunk.batches.into_iter().flat_map(Batches::new).flatten() {
        let Ok(opened) = records(&batch, limit).inspect_err(|error| skipped(error)) else {
            continue;
        };
        for record in opened
            .iter()
            .flatten()
            .filter(|record| record.offset >= from)
        {
            if visit(&record).is_break() {
                return record.offset.next();
            }
        }
    }

    chunk.next.max(from)
}

// === impl CopyTerm ===

impl<'a> CopyTerm<'a> {
    fn new(reporter: &'a Reporter, target: Partition) -> Self {
        Self {
            reporter,
            core: &reporter.core,
            since: target.epoch(),
            source: reporter.sessions.store.partition_id(target.id().index),
            target,
            ledger: Ledger::new(reporter.core.config.mqtt.emqx_reasons),
            next: Offset::ZERO,
            worth_recording: Offset::ZERO,
            next_tick: Duration::ZERO,
            next_expiry: Duration::ZERO,
        }
    }

    /// Fails once this node's leadership of the `mqtt.presence` partition was interrupted, because
    /// another node may have appended.
    fn check(&self) -> Result<(), ErrorCode> {
        let image = self.core.image();
        let me = self.core.me();
        let record = image.partition(self.target.id());
        if record.is_some_and(|record| leads_since(record, me, self.since)) {
            Ok(())
        } else {
            Err(ErrorCode::NotLeaderOrFollower)
        }
    }

    async fn pause(&self) -> Result<(), ErrorCode> {
        self.core.env.sleep(RETRY_PAUSE).await;
        self.check()
    }

    async fn work(&mut self) -> Result<std::convert::Infallible, Interrupted> {
        self.load().await?;
        self.find_position().await?;
        loop {
            let Ok(reader) = self.core.routing.reader_when_open(self.source).await else {
                self.pause().await?;
                continue;
            };
            let notify = Arc::new(Notify::new());
            let _subscription = reader.subscribe(&notify);
            while reader.is_current() {
                self.check()?;
                if self.core.env.now() >= self.next_tick {
                    Box::pin(self.tick(&reader)).await?;
                }
                if self.next < reader.ends().committed_end {
                    self.copy(&reader).await?;
                } else if let Ok(false) = self.core.env.timeout(TICK, reader.more(&notify)).await {
                    break;
                }
            }
            self.pause().await?;
        }
    }

    /// Rebuilds each client's last presence record by reading the partition of `mqtt.presence` to
    /// the end, including the appends that an earlier leadership has left in flight.
    async fn load(&mut self) -> Result<(), ErrorCode> {
        let core = self.core;
        let id = self.target.id();
        let flushed = self.target.flush().await;
        flushed.map_err(|_| ErrorCode::KafkaStorageError)?;
        let mut from = self.target.ends().log_start;
        let end = self.target.ends().log_end;
        while from < end {
            let reader = core.routing.reader_when_open(id).await?;
            let mut next = from;
            if from < reader.ends().committed_end {
                next = read(core, &reader, id, from, |record| self.learn(record)).await;
            }
            if next > std::mem::replace(&mut from, next) {
                tokio::task::yield_now().await
            } else {
                self.pause().await?
            }
        }
        self.ledger.next_seq = end.0;
        Ok(())
    }

    fn learn(&mut self, record: &RecordView<'_>) -> ControlFlow<()> {
        let stamp = record
            .headers
            .last(HEADER)
            .map(HeaderFormat::read_opaque)
            .and_then(|value| CopyStamp::decode(&value))
            .filter(|stamp| stamp.source == self.source.topic);
        self.next = stamp.map_or(self.next, |stamp| stamp.next);

        if let Some(client) = record.key.and_then(|key| std::str::from_utf8(key).ok()) {
            let id = stamp.map_or(ConnectionId::FOREIGN, |stamp| stamp.id);
            self.ledger
                .load(client, id, record.value, record.timestamp.0);
            if let Some(value) = record.value {
                self.reporter.track_loss(client, value);
            }
        }
        ControlFlow::Continue(())
    }

    /// Finds the offset in `__mqtt_sessions` at which copying presence events continues. The
    /// recorded position is ahead of the stamps in `mqtt.presence` if compaction has removed that
    /// topic's last records. Either position can lie beyond the source's end if a power cut has
    /// taken unsynced records.
    async fn find_position(&mut self) -> Result<(), ErrorCode> {
        let end = loop {
            if let Ok(end) = self.core.routing.leader_end(self.source).await
                && self.is_applied(end).await
            {
                break end;
            }
            self.pause().await?;
        };
        self.next = self
            .next
            .max(self.reporter.position(self.target.id()))
            .min(end);
        self.worth_recording = self.next;
        Ok(())
    }

    async fn is_applied(&self, end: Offset) -> bool {
        let owners = &self.reporter.sessions.owners;
        owners.wait_applied(self.source.index, end).await.is_ok()
    }

    /// Reads `__mqtt_sessions` once, and appends the presence records that result to
    /// `mqtt.presence`.
    async fn copy(&mut self, reader: &Reader) -> Result<(), Interrupted> {
        let core = self.core;
        let source = self.source;
        let from = self.next;
        let now_ms = core.env.wall_ms();
        let next = read(core, reader, source, from, |record| {
            self.take(record, now_ms)
        })
        .await;
        if next == from {
            return Ok(self.pause().await?);
        }
        self.next = next;
        let is_at_end = next >= reader.ends().committed_end;
        self.append().await?;
        if is_at_end {
            core.env.sleep(LINGER).await
        } else {
            tokio::task::yield_now().await
        }
        Ok(())
    }

    fn take(&mut self, record: &RecordView<'_>, now_ms: i64) -> ControlFlow<()> {
        let key = record.key.unwrap_or_default();
        if key != POSITION {
            self.worth_recording = record.offset.next();
        }
        if key == EVENT {
            match record.value.and_then(Event::decode) {
                Some(event) => self.ledger.apply(event, now_ms),
                None => {
                    tracing::error!(offset = %record.offset, "skipped a corrupt presence event")
                }
            }
        } else if let Some(Key::Claim { client }) = Key::decode(key) {
            let owner = record.value.and_then(claim_of).map(|claim| claim.owner);
            self.ledger
                .claimed(client, owner, record.timestamp.0, now_ms);
        }
        if self.ledger.output_bytes() < BATCH_BYTES {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    /// Appends the pending presence records to `mqtt.presence` as one durable batch.
    async fn append(&mut self) -> Result<(), Interrupted> {
        let outputs = self.ledger.take();
        if outputs.is_empty() {
            return Ok(());
        }

        for output in &outputs {
            if let Some(value) = &output.value {
                self.reporter.track_loss(&output.client, value);
            }
        }

        let source = self.source.topic;
        let next = self.next;
        let now = TimestampMs(self.core.env.wall_ms());
        let encode = |PresenceOutput { client, id, value }: PresenceOutput| {
            let stamp = HeaderFormat::opaque(&CopyStamp { source, next, id }.encode());
            let headers = [(HEADER, Some(&stamp[..]))];
            let record = EncodedRecord::new(Some(client.as_bytes()), value.as_deref(), headers);
            (record, now)
        };
        let records = outputs.into_iter().map(encode).collect();

        let ack = Ack::Durable;
        self.check()?;
        let ticket = self.target.append(Append::Records { records, ack }).await?;
        if ticket.await?.last_offset.next().0 == self.ledger.next_seq {
            Ok(())
        } else {
            Err(AppendError::NotLeader.into())
        }
    }

    async fn append_if_full(&mut self) -> Result<(), Interrupted> {
        if self.ledger.output_bytes() < BATCH_BYTES {
            Ok(())
        } else {
            self.append().await
        }
    }

    async fn tick(&mut self, reader: &Reader) -> Result<(), Interrupted> {
        let core = self.core;
        let target = self.target.id();
        self.end_lost(reader).await?;

        let partitions = self
            .reporter
            .sessions
            .store
            .partition_count()
            .unsigned_abs() as usize;
        let evicted = self
            .ledger
            .offline_beyond(core.config.mqtt.presence_bytes_max / partitions);
        if !evicted.is_empty() {
            tracing::warn!(
                clients = evicted.len(),
                "presence forgets offline clients early, because they exceed mqtt.presence.max.bytes"
            );
        }
        for client in evicted {
            self.ledger.forget(client);
            self.append_if_full().await?;
        }

        if core.env.now() >= self.next_expiry {
            let retention_ms = core.config.mqtt.presence_retention_ms;
            let since_ms = core.env.deletion_timeline().cutoff_ms(retention_ms);
            for client in self.ledger.offline_since(since_ms) {
                self.ledger.forget(client);
                self.append_if_full().await?;
            }
            let retention = Duration::from_millis(retention_ms.unsigned_abs());
            self.next_expiry = core.env.now() + retention.min(EXPIRY_INTERVAL);
        }

        self.append().await?;
        if self.reporter.position(target) < self.worth_recording.max(self.copied_sealed_end()) {
            // If this record is not stored, the next tick writes another.
            let store = &self.reporter.sessions.store;
            let record = position(target.topic, self.next);
            drop(store.append_anywhere(target.index, vec![record]).await);
        }

        self.next_tick = core.env.now() + TICK;
        Ok(())
    }

    /// Returns the end of the source's sealed segments, once they are copied. They usually end with a
    /// position record, and are not compacted until the stored position has passed that record too.
    fn copied_sealed_end(&self) -> Offset {
        self.core
            .image()
            .partition(self.source)
            .and_then(|record| record.segments.last())
            .map(|active| active.base)
            .filter(|base| *base <= self.next)
            .unwrap_or(Offset::ZERO)
    }

    /// Writes `disconnected` presence records for the connections of lost nodes, which no event or
    /// claim will end. These belong to an incarnation that is over, which may have had no claims,
    /// or to a fenced node whose sessions are stored as offline.
    async fn end_lost(&mut self, reader: &Reader) -> Result<(), Interrupted> {
        let core = self.core;
        let image = self.core.image();
        if self
            .ledger
            .owners()
            .all(|owner| is_owner_live(&image, owner))
        {
            return Ok(());
        }

        // First copy every event that such a node has reported.
        let Ok(end) = core.routing.leader_end(self.source).await else {
            return Ok(());
        };
        while self.next < end.min(reader.ends().committed_end) {
            self.copy(reader).await?;
        }

        // Fetch the image after the copy, because a node whose events are newer than the image
        // would seem to be gone.
        let Ok(Ok(image)) = core
            .env
            .timeout(APPLY_WAIT, core.cluster_admin.newest_image())
            .await
        else {
            return Ok(());
        };
        if self.next < end || !self.is_applied(self.next).await {
            return Ok(());
        }

        let owners = &self.reporter.sessions.owners;
        let lost: Vec<String> = self
            .ledger
            .connected()
            .filter(|(client, owner)| {
                !image.is_current(*owner)
                    || (!is_owner_live(&image, *owner) && owners.is_offline(client))
            })
            .map(|(client, _)| client.to_owned())
            .collect();
        for client in lost {
            self.ledger.lose(&client, core.env.wall_ms());
            self.append_if_full().await?;
        }
        Ok(())
    }
}
