//! From the log to the retained view.

use std::{collections::BTreeMap, ops::ControlFlow, sync::Arc};

use mainstem_log::{Appended, Partition};
use mainstem_record::{Offset, PartitionId, TimestampMs, murmur2};

use super::{
    Candidate, Place, Retained,
    records::{Key, decode_entry, decode_mark, encode_entry},
    view::{Change, RetainedEntry},
};
use crate::{
    coordinator::{KeyValue, ReplayRecord},
    mqtt::{
        PublishError,
        delivery::{Reading, Scan, Scanned, scan},
        hub::Hub,
        limits::{
            FOLLOW_READ_BYTES, RETAINED_SCAN_STEP, RETAINED_STRIPES, RETAINED_SWEEP_INTERVAL,
            RETRY_PAUSE,
        },
        session::append_error,
    },
    routing::Leader,
};

// === impl Hub ===

impl Hub {
    /// A retained publish is committed: its entry is durable when this returns.
    pub(crate) async fn retain(
        &self,
        mut candidate: Candidate,
        partition: PartitionId,
        appended: &Appended,
    ) -> Result<(), PublishError> {
        let _held = (candidate.reservation.take(), candidate.turn.take());
        match self.entry_of(candidate, partition, appended) {
            Some(entry) => self.derive_surely(entry).await,
            None => Ok(()),
        }
    }

    /// Tries again as long as this node leads the partition: the record is there, and a repeat of its
    /// publish would not be derived.
    async fn derive_surely(&self, entry: RetainedEntry) -> Result<(), PublishError> {
        loop {
            let derived = self.derive(entry.clone()).await;
            let may_pass = matches!(derived, Err(PublishError::Transient(_)));
            if !may_pass || self.core.stop.is_cancelled() || !self.core.leads(entry.partition) {
                return derived;
            }
            self.core.env.sleep(RETRY_PAUSE).await;
        }
    }

    /// A retained publish was committed by whoever leads, who has derived its entry: who subscribes
    /// here next gets it, although the entry may still be on its way.
    pub(crate) fn retained_by_leader(
        &self,
        mut candidate: Candidate,
        partition: PartitionId,
        appended: &Appended,
    ) {
        let _held = (candidate.reservation.take(), candidate.turn.take());
        if let Some(entry) = self.entry_of(candidate, partition, appended) {
            let _ = self.take_retained(entry);
        }
    }

    /// Takes an entry into the view.
    fn take_retained(&self, entry: RetainedEntry) -> Change {
        let retained = &self.retained;
        let change = retained.view.write().apply(entry);
        self.metrics.retained.set(retained.len() as i64);
        change
    }

    /// `None` for a repeat of QoS 2 whose place is no longer known: its entry was derived with it.
    fn entry_of(
        &self,
        candidate: Candidate,
        partition: PartitionId,
        appended: &Appended,
    ) -> Option<RetainedEntry> {
        let now = TimestampMs(self.core.env.wall_ms());
        let place = Place {
            partition,
            offset: appended.base_offset,
            timestamp: appended.log_append_time.unwrap_or(now),
        };
        (place.offset >= Offset::ZERO).then(|| candidate.into_entry(place))
    }

    async fn derive(&self, mut entry: RetainedEntry) -> Result<(), PublishError> {
        let retained = &self.retained;
        let topic = entry.topic.clone();
        let stripe = murmur2(topic.as_bytes()).unsigned_abs() as usize % RETAINED_STRIPES;
        let ticket = {
            let _order = retained.stripes[stripe].lock().await;
            match self.take_retained(entry.clone()) {
                Change::Set | Change::Deleted => {}
                // Another node may have read more of the log than this one.
                Change::Absent if self.core.is_cluster() => {}
                // Who subscribes elsewhere must find what replaced it, which may still be on its way.
                Change::Nothing if self.core.is_cluster() => match retained.unlogged(&topic) {
                    Some(standing) => entry = standing,
                    None => return Ok(()),
                },
                Change::Absent | Change::Nothing | Change::Late => return Ok(()),
            }
            let partition = retained.store.partition_of(topic.as_bytes());
            let ticket = retained
                .store
                .append_anywhere(partition, records_of(&entry))
                .await;
            ticket
                .map_err(|code| self.unavailable(retained.store.partition_id(partition), &code))?
        };
        ticket
            .await
            .map(|_| ())
            .map_err(|error| append_error(&error))
    }

    /// Derives the entries of what is committed from `from` on.
    pub(super) async fn repair_partition(
        &self,
        opened: &Partition,
        mut from: Offset,
    ) -> Result<(), PublishError> {
        let partition = opened.id();
        let end = opened.ends().committed_end;
        // The latest of each topic: others must not see again what was replaced long ago.
        let mut latest = BTreeMap::new();
        while from < end {
            let chunk = match self
                .delivery
                .read_log(partition, from, FOLLOW_READ_BYTES)
                .await
            {
                Reading::Chunk(chunk) if chunk.next > from => chunk,
                Reading::Gap(next, _) if next > from => {
                    from = next;
                    continue;
                }
                Reading::Retry => {
                    return Err(self.unavailable(partition, &"failed to read the log"));
                }
                _ => break,
            };
            for entry in self.retained_in(partition, from, &chunk) {
                latest.insert(entry.topic.clone(), entry);
            }
            from = chunk.next;
            if latest.len() >= self.retained.messages_max {
                self.derive_all(std::mem::take(&mut latest)).await?;
            }
        }
        self.derive_all(latest).await
    }

    async fn derive_all(
        &self,
        entries: BTreeMap<Arc<str>, RetainedEntry>,
    ) -> Result<(), PublishError> {
        for entry in entries.into_values() {
            self.derive(entry).await?;
        }
        Ok(())
    }

    /// Derives the entry of a retained record that is committed at `offset`.
    pub(crate) async fn retain_appended(
        &self,
        id: PartitionId,
        offset: Offset,
    ) -> Result<(), PublishError> {
        if self.core.partition(id).is_err() {
            return Err(self.unavailable(id, &"this node is no longer the leader"));
        }
        if offset < Offset::ZERO {
            // A repeat of QoS 2 whose place is no longer known: its entry was derived with it.
            return Ok(());
        }
        let chunk = match self.delivery.read_log(id, offset, 1).await {
            Reading::Chunk(chunk) => chunk,
            Reading::Retry => {
                return Err(self.unavailable(id, &"failed to read the log"));
            }
            Reading::Gap(..) | Reading::Gone => return Ok(()),
        };
        let entries = self.retained_in(id, offset, &chunk);
        match entries.into_iter().find(|entry| entry.offset == offset) {
            Some(entry) => self.derive_surely(entry).await,
            None => Ok(()),
        }
    }

    fn retained_in(
        &self,
        partition: PartitionId,
        from: Offset,
        chunk: &mainstem_log::Chunk,
    ) -> Vec<RetainedEntry> {
        let mut found = Vec::new();
        let image = self.core.image();
        let Some(topic) = image.topic_by_id(partition.topic) else {
            return found;
        };
        let how = Scan {
            kafka_topic: &topic.name,
            partition,
            image: &image,
            decompressed_bytes_max: self.core.config.storage.decompressed_batch_bytes_max,
            metrics: &self.metrics,
        };
        scan(&how, chunk, from, &mut String::new(), |scanned| {
            if scanned.view.retain() {
                let candidate = Candidate::from_record(scanned);
                let place = Place {
                    partition,
                    offset: scanned.offset,
                    timestamp: scanned.timestamp,
                };
                found.push(candidate.into_entry(place));
            }
            ControlFlow::Continue(())
        });
        found
    }

    /// Looks at what former leaders have left, moves marks up and sweeps expired messages, until the
    /// node ends.
    pub(crate) async fn keep_retained(self: Arc<Self>) {
        let mut after = None;
        let mut led = self.core.led_changes();
        let mut due = self.core.env.now() + RETAINED_SWEEP_INTERVAL;
        loop {
            let pause = due.saturating_sub(self.core.env.now());
            let is_due = tokio::select! {
                biased;
                () = self.core.stop.cancelled() => return,
                () = self.core.env.sleep(pause) => true,
                () = self.retained.has_overtaken.notified() => {
                    self.write_overtaken().await;
                    continue;
                }
                changed = led.changed() => match changed {
                    Ok(()) => false,
                    Err(_) => return,
                },
            };
            self.repair_retained().await;
            if !is_due {
                continue;
            }
            due = self.core.env.now() + RETAINED_SWEEP_INTERVAL;
            self.write_overtaken().await;
            self.advance_marks().await;
            self.forget_marks().await;
            loop {
                let now_ms = self.core.env.wall_ms();
                let (expired, next) =
                    self.retained
                        .view
                        .read()
                        .expired(after.as_ref(), RETAINED_SCAN_STEP, now_ms);
                for entry in expired {
                    self.forget_expired(entry).await;
                }
                after = next;
                if after.is_none() || self.core.stop.is_cancelled() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }
    }

    /// Writes the latest of those topics once more of which the log has something earlier behind it.
    async fn write_overtaken(&self) {
        let topics = std::mem::take(&mut *self.retained.overtaken.lock());
        for topic in topics {
            let stripe = murmur2(topic.as_bytes()).unsigned_abs() as usize % RETAINED_STRIPES;
            let _order = self.retained.stripes[stripe].lock().await;
            let standing = self.retained.view.read().standing(&topic);
            let records = match &standing {
                Some(entry) => records_of(entry),
                None => vec![tombstone(&topic)],
            };
            let store = &self.retained.store;
            let partition = store.partition_of(topic.as_bytes());
            if store.append_anywhere(partition, records).await.is_err() {
                // With the next sweep.
                self.retained.overtaken.lock().insert(topic);
            }
        }
    }

    async fn forget_expired(&self, entry: RetainedEntry) {
        if let Leader::At(_) | Leader::Nobody = self.core.leader(entry.partition) {
            // Who leads the partition does it for all.
            return;
        }
        let topic = entry.topic.clone();
        let stripe = murmur2(topic.as_bytes()).unsigned_abs() as usize % RETAINED_STRIPES;
        let _order = self.retained.stripes[stripe].lock().await;
        {
            let mut view = self.retained.view.write();
            // A newer one may have come meanwhile.
            if view
                .get(&topic)
                .is_none_or(|known| known.place() != entry.place())
            {
                return;
            }
            view.remove(&topic);
            self.metrics.retained.set(view.len() as i64);
        }
        let records = records_of(&RetainedEntry::deletion(&topic, entry.place()));
        let partition = self.retained.store.partition_of(topic.as_bytes());
        // What remains has expired, and is swept again after the next start.
        let _ = self
            .retained
            .store
            .append_anywhere(partition, records)
            .await;
    }
}

/// What `__mqtt_retained` gets of an entry. Of a deletion first what has deleted the message: who still learns
/// of an earlier publish knows then that it is over. Compaction leaves the tombstone, and in the end nothing.
fn records_of(entry: &RetainedEntry) -> Vec<KeyValue> {
    let mut records = vec![KeyValue {
        key: Key::Topic(&entry.topic).encode(),
        value: Some(encode_entry(entry)),
    }];
    if entry.message.payload.is_empty() {
        records.push(tombstone(&entry.topic));
    }
    records
}

fn tombstone(topic: &str) -> KeyValue {
    KeyValue {
        key: Key::Topic(topic).encode(),
        value: None,
    }
}

// === impl Candidate ===

impl Candidate {
    fn from_record(scanned: &Scanned<'_>) -> Self {
        let message = scanned.message("");
        let publisher = scanned.view.publisher().unwrap_or_default();
        Self {
            topic: message.topic,
            payload: message.payload,
            qos: message.qos,
            properties: message.properties,
            publisher: String::from_utf8_lossy(publisher).into_owned(),
            user: scanned.view.user(),
            reservation: None,
            turn: None,
        }
    }
}

// === impl Retained ===

impl Retained {
    /// `leads`: whether this node leads a partition, and so knows best what is retained of it.
    pub(super) fn apply_record(
        &self,
        record: &ReplayRecord<'_>,
        leads: impl Fn(PartitionId) -> bool,
    ) -> Option<()> {
        match (Key::decode(record.key)?, record.value) {
            (Key::Topic(topic), Some(value)) => {
                let entry = decode_entry(topic, value)?;
                let mut view = self.view.write();
                let is_ours = |latest: Place| leads(latest.partition);
                if view.apply(entry) == Change::Late && view.latest(topic).is_some_and(is_ours) {
                    self.overtaken.lock().insert(topic.into());
                    self.has_overtaken.notify_one();
                }
            }
            (Key::Topic(topic), None) => {
                self.view.write().remove_logged(topic);
            }
            (Key::Mark(partition), Some(value)) => {
                self.learn_mark(partition, Some(decode_mark(value)?));
            }
            (Key::Mark(partition), None) => {
                self.learn_mark(partition, None);
                self.view.write().forget_partition(partition);
            }
        }
        Some(())
    }
}
