//! The messages of a denied or throttled MQTT topic that wait in the log.
//!
//! Such messages are never skipped, and must not fill the bound of set-aside bytes, which would block
//! the link. So beyond half of that bound, the link stores only where they are: a **remainder** is a range
//! of one partition, in which all messages of one topic are unsent. Each further message extends the
//! range before the link's position passes the message. A retry reads the range again, for all topics
//! that are due in that partition at once.
//!
//! ```text
//! value  format 5, the reason, the MQTT topic; the Kafka topic, the partition and the first offset;
//!        the end; the link's revision; the end of the resent records, and whether a restore is their
//!        cause; the number of messages; whether the first one is counted as lost
//! ```

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker::Image;
use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_record::Offset;

use super::{
    Retries, SetAside,
    index::{OVERHEAD_BYTES, Stored},
    no_room,
};
use crate::{
    failure::Failure,
    metrics::Skip,
    mqtt::SiteValues,
    outbox::{Body, Cause, Item, NO_LONGER_SELECTED, Outgoing, Retry, Source},
    restores,
    running::Running,
    scan::Scan,
};

const FORMAT: u8 = 5;

#[derive(Debug, Clone)]
pub(super) struct Remainder {
    pub(super) number: u64,
    /// The MQTT topic.
    pub(super) key: String,
    /// The reason for which the first message was set aside.
    pub(super) reason: Arc<str>,
    /// The place from which the messages are unsent.
    pub(super) next: Source,
    /// The offset after the last message.
    end: Offset,
    /// The revision of the link. A change of `--out` may leave out messages, which no range must cover.
    revision: u64,
    /// The messages below this offset belong to a rewind.
    resent_end: Offset,
    /// Whether that rewind follows a restore of the remote.
    repeats_deletions: bool,
    /// The number of messages that are neither sent nor counted as skipped; at least 1.
    pub(super) count: u64,
    /// Whether the log has lost the message at `next`, and that one is counted.
    has_loss: bool,
}

/// The progress that one read of the log brings a remainder.
pub(super) struct Advance {
    key: String,
    /// The offset below which the remote has rejected nothing.
    next: Offset,
    /// The number of messages that are still in the outbox.
    open: usize,
    /// The offsets of the messages that were acknowledged, skipped or set aside as unfit.
    ended: Vec<Offset>,
}

// === impl Remainder ===

impl Remainder {
    fn encode(&self) -> Bytes {
        let mut writer = Writer::new(FORMAT);
        writer.text(&self.reason).text(&self.key);
        writer.text(&self.next.topic).partition(self.next.partition);
        writer.offset(self.next.offset).offset(self.end);
        writer.u64(self.revision).offset(self.resent_end);
        writer.u8(self.repeats_deletions.into());
        writer.u64(self.count).u8(self.has_loss.into());
        writer.finish()
    }

    /// Returns `None` if `value` is malformed, or is a message.
    pub(super) fn decode(number: u64, value: &[u8]) -> Option<Self> {
        let mut reader = Reader::versioned(value, FORMAT)?;
        Some(Self {
            number,
            reason: reader.text()?.into(),
            key: reader.text()?.to_owned(),
            next: Source {
                topic: reader.text()?.into(),
                partition: reader.partition()?,
                offset: reader.offset()?,
            },
            end: reader.offset()?,
            revision: reader.u64()?,
            resent_end: reader.offset()?,
            repeats_deletions: reader.bool()?,
            count: reader.u64()?,
            has_loss: reader.bool()?,
        })
    }

    /// The size that counts against the bound of remainders.
    pub(super) fn bytes(&self) -> usize {
        OVERHEAD_BYTES + self.reason.len() + self.key.len() + self.next.topic.len()
    }

    /// The first offset of the remainder's partition. A deleted topic has lost all offsets.
    fn log_start(&self, image: &Image) -> Offset {
        let partition = image.partition(self.next.partition);
        partition.map_or(self.end, |partition| partition.log_start)
    }

    /// Moves past `count` messages to `next`. Returns whether that is the end.
    fn pass(&mut self, count: u64, next: Offset) -> bool {
        self.has_loss &= next == self.next.offset;
        self.next.offset = next;

        // The range may also have messages that the link had skipped, for example as stale.
        let is_finished = next >= self.end;
        self.count = u64::from(!is_finished).max(self.count.saturating_sub(count));
        is_finished
    }
}

// === impl Advance ===

impl Advance {
    /// Notes the outcome of the message at `offset`.
    pub(super) fn note(&mut self, offset: Offset, outcome: &Retry) {
        self.open -= 1;
        match outcome {
            Retry::Ended => self.ended.push(offset),
            Retry::Rejected(_) | Retry::Withdrawn => self.next = self.next.min(offset),
        }
    }
}

// === impl SetAside ===

impl SetAside {
    /// Adds parked messages to the remainders of their topics, and lets the position pass them. Returns
    /// the failure of the first message whose new remainder has no room.
    pub(super) async fn leave_in_log(
        &self,
        link: &Running,
        parked: &[(Arc<Outgoing>, Cause)],
    ) -> Result<Option<Failure>, Failure> {
        let mut room = (self.bytes_max() / 2).saturating_sub(self.index.lock().remainder_bytes);
        let mut last_number = self.index.lock().last_number;
        let mut changed = BTreeMap::<u64, Remainder>::new();
        let mut open = BTreeMap::new();
        let mut covered = Vec::new();
        let mut obstacle = None;

        for (record, cause) in parked {
            let key = record.order_key();
            let source = &record.source;
            let place = (key.clone(), source.partition);
            let last = match open.get(&place) {
                Some(number) => changed.get(number).cloned(),
                None => {
                    let index = self.index.lock();
                    let mut all = index.last_remainders(&key);
                    all.find(|rest| rest.next.partition == source.partition)
                        .cloned()
                }
            };

            // After a restart or a rewind, a message may be one that the last remainder has passed.
            let mut remainder = match last {
                Some(last) if last.end <= source.offset && last.revision == self.link.revision => {
                    last
                }
                _ => {
                    let new = Remainder {
                        number: last_number + 1,
                        key: key.into_owned(),
                        reason: cause.reason.clone(),
                        next: source.clone(),
                        end: source.offset,
                        revision: self.link.revision,
                        resent_end: link.feeds.resent_end(source.partition),
                        repeats_deletions: link.restores.lock().is_resending,
                        count: 0,
                        has_loss: false,
                    };
                    let Some(left) = room.checked_sub(new.bytes()) else {
                        obstacle = Some(no_room(record, &cause.reason));
                        break;
                    };
                    room = left;
                    last_number += 1;
                    new
                }
            };

            remainder.end = source.offset.next();
            remainder.count += 1;
            open.insert(place, remainder.number);
            changed.insert(remainder.number, remainder);
            covered.push(record);
        }

        self.store_remainders(changed.into_values().collect())
            .await?;
        self.outbox.pass_parked(covered.into_iter());
        Ok(obstacle)
    }

    /// Stores changed remainders, and new ones in the order of their numbers.
    async fn store_remainders(&self, remainders: Vec<Remainder>) -> Result<(), Failure> {
        /// The bytes after which one append takes no further remainder.
        const APPEND_BYTES: usize = 1 << 20;

        let mut remainders = remainders.into_iter().peekable();
        while remainders.peek().is_some() {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while let Some(remainder) = remainders.next_if(|_| bytes < APPEND_BYTES) {
                let value = remainder.encode();
                bytes += value.len() + OVERHEAD_BYTES;
                batch.push((remainder, value));
            }

            let values: Vec<_> = batch
                .iter()
                .map(|(remainder, value)| (self.key(remainder.number), Some(value.clone())))
                .collect();
            let guard = self.ownership.guard()?;
            let first = self.store.append(&guard, values.into_iter()).await?;

            for (place, (remainder, _)) in (0..).zip(batch) {
                self.index_remainder(remainder, first.plus(place));
            }
        }
        Ok(())
    }

    fn index_remainder(&self, remainder: Remainder, offset: Offset) {
        let mut index = self.index.lock();
        let Remainder { key, next, .. } = &remainder;
        if remainder.number > index.last_number {
            if index.last_remainders(key).next().is_none() {
                self.counters.left_in_log(next, &remainder.reason);
            }

            let stored = Stored {
                number: remainder.number,
                offset,
                bytes: 0,
                is_unfit: false,
            };
            index.add(key, &remainder.reason, stored);
            index.note_source(key, false, next);
        }
        index.set_remainder(remainder, Some(offset));
    }

    /// Puts one read of the partition of `first` into the outbox, for all remainders that are due there.
    pub(super) async fn retry_remainders(
        &self,
        link: &Running,
        retries: &mut Retries,
        first: &Remainder,
    ) -> Result<(), Failure> {
        let mut due = self.index.lock().due_remainders(first.next.partition);
        self.outbox.set_aside_work.notify_one();

        // The read would not find these messages.
        for remainder in due.extract_if(.., |remainder| !link.selection.sends(&remainder.key)) {
            self.end_retry(&remainder, NO_LONGER_SELECTED);
        }
        let earliest = due.iter().min_by_key(|remainder| remainder.next.offset);
        let Some(from) = earliest.map(|remainder| remainder.next.clone()) else {
            return Ok(());
        };

        let end = due.iter().map(|remainder| remainder.end).max();
        let image = link.broker.image();
        let read = read(link, &image, from, end.unwrap_or(first.end));
        let (items, next) = match Box::pin(read).await {
            Ok(read) => read,
            Err(failure) => {
                for remainder in &due {
                    self.end_retry(remainder, &failure.reason.to_string());
                }
                return Ok(());
            }
        };

        due.retain(|remainder| remainder.next.offset < next);
        let (mut records, advances) = select(&due, items, next);
        let resent = records
            .iter_mut()
            .filter_map(|(record, is_resent)| is_resent.then_some(&mut record.body))
            .collect();
        Box::pin(restores::mark_outdated_deletions(link, resent)).await?;
        let records: Vec<_> = records.into_iter().map(|(record, _)| record).collect();

        let mut values = SiteValues::default();
        for record in &records {
            values.add(link, &record.source, &record.body);
        }
        let _two_way = Box::pin(values.reclaim(link)).await?;

        let index = self.index.lock();
        let ending = due
            .into_iter()
            .filter(|remainder| remainder.end <= next)
            .filter(|rest| index.last_number_of(&rest.key, false) == Some(rest.number))
            .map(|remainder| remainder.key)
            .collect();
        retries.in_outbox = records.len();
        retries.advances = advances;
        self.outbox.push_retried(records, &BTreeSet::new(), ending);
        Ok(())
    }

    fn end_retry(&self, remainder: &Remainder, reason: &str) {
        let mut index = self.index.lock();
        index.reject(&remainder.key, remainder.number, reason);
    }

    /// Moves the remainders whose messages have all left the outbox. Those that have reached their end
    /// join the ended messages of `retries`.
    pub(super) async fn advance_remainders(&self, retries: &mut Retries) -> Result<(), Failure> {
        let mut changed = Vec::new();
        let complete = retries.advances.extract_if(.., |_, one| one.open == 0);
        for (number, advance) in complete.collect::<Vec<_>>() {
            let mut index = self.index.lock();
            let Some(mut remainder) = index.remainder(&advance.key, number).cloned() else {
                continue;
            };

            let ended = advance.ended.iter();
            let passed = ended.filter(|offset| **offset < advance.next).count() as u64;
            if remainder.pass(passed, advance.next) {
                self.finish(retries, remainder);
            } else if passed > 0 {
                changed.push(remainder);
            } else {
                // A later run would only read the same range in vain.
                index.set_remainder(remainder, None);
            }
        }
        self.store_remainders(changed).await
    }

    /// Ends a remainder that was read to its end. Counts the messages that the log no longer had, unless
    /// compaction may have replaced them.
    fn finish(&self, retries: &mut Retries, remainder: Remainder) {
        let image = self.node.image();
        let topic = image.topic_by_id(remainder.next.partition.topic);
        let is_compacted = topic.is_some_and(|topic| self.node.topic_config(topic).cleanup.compact);
        if !is_compacted {
            self.count_lost(&remainder, remainder.count);
        }
        retries.ended.push((remainder.key, remainder.number));
    }

    fn count_lost(&self, remainder: &Remainder, count: u64) {
        if count > 0 {
            let name = format!("the set-aside messages of {}", remainder.key);
            self.counters.skip(Skip::Retention, count, &name);
        }
    }

    /// Ends the remainders that the log has lost whole. Of one that it has lost in part, only the first
    /// message is known to be gone; [`SetAside::finish`] counts the others.
    pub(super) async fn count_losses(&self, retries: &mut Retries) -> Result<(), Failure> {
        let image = self.node.image();
        let mut changed = Vec::new();
        for remainder in self.index.lock().remainders() {
            let log_start = remainder.log_start(&image);
            if log_start <= remainder.next.offset
                || retries.advances.contains_key(&remainder.number)
            {
                continue;
            }

            if log_start >= remainder.end {
                self.count_lost(remainder, remainder.count);
                retries
                    .ended
                    .push((remainder.key.clone(), remainder.number));
            } else if !remainder.has_loss && remainder.count > 1 {
                self.count_lost(remainder, 1);
                changed.push(Remainder {
                    count: remainder.count - 1,
                    has_loss: true,
                    ..remainder.clone()
                });
            }
        }
        self.store_remainders(changed).await
    }

    /// Takes the first message out of a remainder, for `link skip`.
    pub(super) async fn skip_first_in_log(
        &self,
        link: &Running,
        retries: &mut Retries,
        mut remainder: Remainder,
    ) -> Result<(), Failure> {
        let image = self.node.image();

        // The message that the operator means may be gone, and no later one must go in its place.
        let is_gone = remainder.log_start(&image) > remainder.next.offset;
        if is_gone && !remainder.has_loss && remainder.count > 1 {
            remainder.count -= 1;
            remainder.has_loss = true;
            return self.store_remainders(vec![remainder]).await;
        }

        let next = after_first(link, &image, &remainder).await?;
        if remainder.pass(1, next) {
            self.finish(retries, remainder);
            return Ok(());
        }
        self.store_remainders(vec![remainder]).await
    }
}

/// Returns the offset after a remainder's first message, or its end if the log has none.
async fn after_first(
    link: &Running,
    image: &Image,
    remainder: &Remainder,
) -> Result<Offset, Failure> {
    if !link.selection.sends(&remainder.key) {
        return Err(Failure::retry(format!(
            "{} waits in the log and no longer matches --out, so it can be skipped only with --all",
            remainder.key
        )));
    }

    let mut from = remainder.next.clone();
    while from.offset < remainder.end {
        let (items, next) = read(link, image, from.clone(), remainder.end).await?;
        let (records, _) = select(std::slice::from_ref(remainder), items, next);
        if let Some((first, _)) = records.first() {
            return Ok(first.source.offset.next());
        }
        from.offset = next;
    }
    Ok(remainder.end)
}

/// Returns the items of one read from `from` up to `end`, and the offset of the next read.
async fn read(
    link: &Running,
    image: &Image,
    from: Source,
    end: Offset,
) -> Result<(Vec<Item>, Offset), Failure> {
    let selection = &link.selection;
    let topic = image.topic_by_id(from.partition.topic);
    let Some((view, topic)) = selection.view.as_ref().zip(topic) else {
        return Ok((Vec::new(), end));
    };
    if !selection.is_open(topic) {
        return Err(Failure::retry("its Kafka topic is closed to MQTT"));
    }
    if !view.knows_routes(from.partition, image.version).await {
        return Err(Failure::retry("its routes are not known yet"));
    }

    let mut scan = Scan::new(selection, image, view.labels(topic), from)?.up_to(end);
    let items = scan.next().await?.unwrap_or_default();
    Ok((items, scan.position()))
}

/// Picks the messages of the `due` remainders from the `items` of a read that has ended at `next`. Each
/// comes with whether it is resent. Those are marked, except for the deletions that follow a restore.
fn select(
    due: &[Remainder],
    items: Vec<Item>,
    next: Offset,
) -> (Vec<(Outgoing, bool)>, BTreeMap<u64, Advance>) {
    let mut by_key = BTreeMap::new();
    for remainder in due {
        let advance = Advance {
            key: remainder.key.clone(),
            next: next.min(remainder.end),
            open: 0,
            ended: Vec::new(),
        };
        by_key.insert(remainder.key.as_str(), (remainder, advance));
    }

    let mut records = Vec::new();
    for item in items {
        let Item::Record(source, timestamp_ms, Body::Message(message)) = item else {
            continue;
        };
        let Some((remainder, advance)) = by_key.get_mut(message.topic.as_str()) else {
            continue;
        };
        if !(remainder.next.offset..remainder.end).contains(&source.offset) {
            continue;
        }

        let is_resent = source.offset < remainder.resent_end;
        let is_exempt = remainder.repeats_deletions && message.retain && message.payload.is_empty();
        let mut body = Body::Message(message);
        if is_resent && !is_exempt {
            body.mark_resent();
        }

        advance.open += 1;
        let record = Outgoing {
            sequence: 0,
            source,
            timestamp_ms,
            body,
            set_aside_as: Some(remainder.number),
            is_unfit: false,
            is_from_log: true,
        };
        records.push((record, is_resent));
    }

    let advances = by_key
        .into_values()
        .map(|(remainder, advance)| (remainder.number, advance))
        .collect();
    (records, advances)
}
