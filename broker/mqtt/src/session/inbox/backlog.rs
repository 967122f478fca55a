//! The optional limits on the backlog of a session's plain subscriptions.
//!
//! The backlog is the queued messages plus the matching records ahead of the follower. The session
//! counts those records by reading ahead before handing anything out, and keeps a few words for
//! each message within the limits. The oldest messages are skipped first, by timestamp across
//! partitions. A session that keeps up has no backlog: no message of a burst is skipped if the
//! client takes the burst at once.
//!
//! With `mqtt.qos0.backlog.messages`, the QoS 0 messages are counted apart, as in Mosquitto. They
//! are outside the limits on count and bytes, and only their excess may be skipped for being late.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, VecDeque},
};

use mainstem_broker_mapping::QoS;
use mainstem_env::Timeline;
use mainstem_record::{Offset, PartitionId};

use super::{
    Inbox, MatchedRange,
    delivery::{Delivery, Origin},
    holdup::Holdup,
    stream::DeliveryStream,
};

/// The limits on the number, bytes and age of one session's undelivered messages, beyond which the
/// oldest are dropped. `None` means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BacklogLimits {
    pub(crate) messages: Option<usize>,
    /// The maximum payload bytes in a session's backlog. `None` means no limit.
    pub(crate) bytes: Option<usize>,
    pub(crate) age_ms: Option<i64>,
    /// The number of QoS 0 messages that may wait however late they are. `None` if QoS 0 messages
    /// count like the others.
    pub(crate) qos0_messages: Option<usize>,
}

/// The undelivered messages of a session that have been counted by reading the log ahead, in order
/// to enforce the backlog limits.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    limits: BacklogLimits,
    /// The version of the session's subscriptions under which the backlog was counted. Another
    /// version discards the count.
    version: u64,
    counted: BTreeMap<PartitionId, Counted>,
    /// The number and payload bytes of the messages that this session has counted in the log and
    /// not yet queued, summed over all partitions.
    size: Size,
    /// True if the offsets at which counting the backlog stops are up to date, because the session
    /// has not waited for the client or for messages since they were set.
    has_targets: bool,
    /// True if the client has been unable to take messages since it last got some, so that queued
    /// messages count as a backlog.
    is_held: bool,
    /// True if the client's latest QoS 0 messages were late, so that their number is needed.
    is_qos0_late: bool,
    /// The timestamp below which messages were last skipped for their age. It stands still while
    /// the session is excused.
    oldest_ms: Option<i64>,
}

/// The counted backlog of a session in one partition: the matching records that the session has not
/// read yet.
#[derive(Debug)]
struct Counted {
    entries: VecDeque<BacklogEntry>,
    /// The offsets of the newest QoS 0 messages that are counted apart, up to their limit.
    qos0: VecDeque<Offset>,
    /// The number of all QoS 0 messages that were counted apart, also beyond that limit.
    qos0_total: u64,
    /// The number of those messages that the session's position has passed.
    qos0_passed: u64,
    /// The offset up to which the session's backlog in this partition has been counted.
    end: Offset,
    /// The offset at which counting the session's backlog stops, however fast the partition grows.
    target: Offset,
}

#[derive(Debug, Clone, Copy)]
struct BacklogEntry {
    offset: Offset,
    timestamp_ms: i64,
    bytes: usize,
    /// The partition's `qos0_total` when this message was counted, or 0 for a queued message.
    qos0_before: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct Size {
    messages: usize,
    bytes: usize,
}

// === impl BacklogLimits ===

impl BacklogLimits {
    /// Returns the limits on a session's backlog from the node's MQTT config, where 0 means no
    /// limit.
    pub(crate) fn of(config: &mainstem_config::MqttConfig) -> Self {
        // Without a limit on the size, a session counts nothing until a QoS 0 message is late.
        let limits_size = config.backlog_messages_max > 0 || config.backlog_bytes_max > 0;
        Self {
            messages: Some(config.backlog_messages_max).filter(|max| *max > 0),
            bytes: Some(config.backlog_bytes_max).filter(|max| *max > 0),
            age_ms: Some(config.backlog_age_ms_max).filter(|max| *max > 0),
            qos0_messages: Some(config.qos0_backlog_messages).filter(|max| *max > 0 && limits_size),
        }
    }

    /// Whether `delivery` counts towards the limits on count and bytes.
    fn covers(self, delivery: &Delivery) -> bool {
        (self.messages.is_some() || self.bytes.is_some())
            && (self.qos0_messages.is_none() || delivery.qos > QoS::AtMostOnce)
    }
}

// === impl Size ===

impl Size {
    fn add(&mut self, bytes: usize) {
        self.messages += 1;
        self.bytes += bytes;
    }

    fn remove(&mut self, bytes: usize) {
        self.messages -= 1;
        self.bytes -= bytes;
    }

    fn exceeds(self, limits: BacklogLimits) -> bool {
        limits.messages.is_some_and(|max| self.messages > max)
            || limits.bytes.is_some_and(|max| self.bytes > max)
    }
}

// === impl Backlog ===

impl Backlog {
    fn forget(&mut self) {
        self.counted.clear();
        self.size = Size::default();
        self.has_targets = false;
    }

    /// Removes the records that the session has read meanwhile from the counted backlog.
    fn follow(&mut self, stream: &DeliveryStream) {
        let size = &mut self.size;
        self.counted.retain(|partition, counted| {
            let next = match stream.follower.position(*partition) {
                Some(next) if stream.follower.is_behind(*partition) => Some(next),
                _ => None,
            };

            let is_passed = |entry: &BacklogEntry| next.is_none_or(|next| entry.offset < next);
            let passed = counted.entries.partition_point(is_passed);
            for entry in counted.entries.drain(..passed) {
                size.remove(entry.bytes);
                counted.qos0_passed = counted.qos0_passed.max(entry.qos0_before);
            }

            let is_read = |offset: &Offset| next.is_none_or(|next| *offset < next);
            let read = counted.qos0.partition_point(is_read);
            counted.qos0.drain(..read);

            counted.end = counted.end.max(next.unwrap_or(counted.end));
            next.is_some()
        });
    }

    /// Whether the session's backlog could exceed the limits if every unread record matched. If
    /// not, the log need not be read to count the backlog.
    fn is_worth_counting(&self, stream: &DeliveryStream) -> bool {
        let at_most = stream
            .follower
            .behind()
            .map(|(tail, next)| usize::try_from(tail.begun().0 - next.0).unwrap_or(0))
            .fold(stream.queue.pinned(), usize::saturating_add);
        let lacks_qos0 = |max| self.is_qos0_late && at_most > max && self.counted_qos0() < max;
        self.limits.bytes.is_some()
            || self.limits.messages.is_some_and(|max| at_most > max)
            || self.limits.qos0_messages.is_some_and(lacks_qos0)
    }

    fn counted_qos0(&self) -> usize {
        self.counted
            .values()
            .map(|counted| counted.qos0.len())
            .sum()
    }

    /// Drops a session's oldest undelivered messages until the backlog is within the limits on
    /// count and bytes. Returns the number dropped, which is 0 if `holdup` lifts the window instead.
    fn trim(&mut self, stream: &mut DeliveryStream, holdup: &mut Holdup) -> u64 {
        let limits = self.limits;
        let queued = || {
            stream.queue.iter().filter(|(_, delivery)| {
                delivery.token.is_from_own_follower() && limits.covers(delivery)
            })
        };
        let mut size = self.size;
        queued().for_each(|(_, delivery)| size.add(delivery.message.payload.len()));
        if !size.exceeds(self.limits) || holdup.lift() {
            return 0;
        }

        // Collect the sequence numbers and entries of the queued messages by partition. Queued
        // messages precede counted ones.
        let mut in_order: Vec<_> = queued().collect();
        in_order.sort_unstable_by_key(|(sequence, _)| *sequence);
        let mut waiting: BTreeMap<PartitionId, VecDeque<(u64, BacklogEntry)>> = BTreeMap::new();
        for (sequence, delivery) in in_order {
            let of_partition = waiting.entry(delivery.token.partition).or_default();
            of_partition.push_back((*sequence, BacklogEntry::of(delivery)));
        }
        for partition in self.counted.keys() {
            waiting.entry(*partition).or_default();
        }

        let mut oldest: BinaryHeap<_> = waiting
            .iter()
            .filter_map(|(partition, queued)| self.first(*partition, queued))
            .collect();
        let mut skipped = 0;
        let mut removed = Vec::new();
        while size.exceeds(self.limits)
            && let Some(Reverse((_, partition))) = oldest.pop()
            && let Some(queued) = waiting.get_mut(&partition)
        {
            if let Some((sequence, entry)) = queued.pop_front() {
                removed.push(sequence);
                size.remove(entry.bytes);
            } else if let Some((entry, qos0)) = self.skip_counted(partition, stream) {
                size.remove(entry.bytes);
                skipped += qos0;
            }
            skipped += 1;
            oldest.extend(self.first(partition, queued));
        }

        removed.sort_unstable();
        stream
            .queue
            .remove(|sequence, _| removed.binary_search(&sequence).is_ok());
        self.follow(stream);
        skipped
    }

    /// Returns the timestamp and partition of a partition's first backlog message, as the key for a
    /// heap that has the oldest message on top.
    fn first(
        &self,
        partition: PartitionId,
        queued: &VecDeque<(u64, BacklogEntry)>,
    ) -> Option<Reverse<(i64, PartitionId)>> {
        let counted = || self.counted.get(&partition)?.entries.front();
        let first = queued.front().map(|(_, entry)| entry).or_else(counted)?;
        Some(Reverse((first.timestamp_ms, partition)))
    }

    /// Drops the first counted backlog message of a partition, by moving the session's read
    /// position past the record. Also returns the number of QoS 0 messages that this move drops.
    fn skip_counted(
        &mut self,
        partition: PartitionId,
        stream: &mut DeliveryStream,
    ) -> Option<(BacklogEntry, u64)> {
        let counted = self.counted.get_mut(&partition)?;
        let entry = counted.entries.pop_front()?;
        let qos0 = entry.qos0_before.saturating_sub(counted.qos0_passed);
        counted.qos0_passed += qos0;
        self.size.remove(entry.bytes);
        stream.follower.seek(partition, entry.offset.next());
        Some((entry, qos0))
    }

    /// Notes that the session has read the QoS 0 messages at `offsets` in `partition`.
    pub(super) fn pass_qos0(&mut self, partition: PartitionId, offsets: &[Offset]) {
        if let Some(counted) = self.counted.get_mut(&partition) {
            counted.qos0_passed += offsets.partition_point(|offset| *offset < counted.end) as u64;
        }
    }
}

// === impl BacklogEntry ===

impl BacklogEntry {
    fn of(delivery: &Delivery) -> Self {
        Self {
            offset: delivery.token.offset,
            timestamp_ms: delivery.message.timestamp_ms,
            bytes: delivery.message.payload.len(),
            qos0_before: 0,
        }
    }
}

// === impl Inbox ===

impl Inbox {
    /// Sets the limits on the session's backlog for the present connection.
    pub(crate) fn limit_backlog(&mut self, limits: BacklogLimits) {
        self.backlog = (limits != BacklogLimits::default()).then(|| {
            Box::new(Backlog {
                limits,
                ..Backlog::default()
            })
        });
    }

    /// Drops the oldest undelivered messages that are known to exceed the session's backlog limits,
    /// and returns the number dropped. `version` is the version of the session's subscriptions.
    pub(crate) fn trim_backlog(&mut self, version: u64, time: impl FnOnce() -> Timeline) -> u64 {
        let is_excused = self.is_excused();
        let Some(backlog) = &mut self.backlog else {
            return 0;
        };

        if std::mem::replace(&mut backlog.version, version) != version {
            backlog.forget();
        }
        backlog.follow(&self.own);
        // The sizes and times of evicted messages are not known.
        if self.own.queue.has_evicted() || (!backlog.is_held && self.own.follower.is_caught_up()) {
            return 0;
        }

        let holdup = &mut self.pacing.holdup;
        let mut skipped = 0;
        if let Some(age_ms) = backlog.limits.age_ms {
            let time = time();
            let ages_ms = self
                .own
                .queue
                .iter()
                .filter(|(_, delivery)| delivery.token.is_from_own_follower())
                .map(|(_, delivery)| time.age_ms(delivery.message.timestamp_ms));
            let age_ms = holdup.extend_age_limit(age_ms, ages_ms);

            let oldest_ms = match backlog.oldest_ms {
                Some(kept) if is_excused => kept,
                _ => time.cutoff_ms(age_ms),
            };
            backlog.oldest_ms = Some(oldest_ms);
            self.own.queue.remove(|_, delivery| {
                let is_old = delivery.token.is_from_own_follower()
                    && delivery.message.timestamp_ms < oldest_ms;
                skipped += u64::from(is_old);
                is_old
            });
        }

        if is_excused || holdup.suspends_limits() {
            return skipped;
        }
        skipped + backlog.trim(&mut self.own, holdup)
    }

    /// Returns the partition and offset at which the log must be read next to count the session's
    /// backlog, or `None` if the count is complete. Call this after [`Inbox::trim_backlog`].
    pub(super) fn next_to_count(&mut self) -> Option<(PartitionId, Offset)> {
        let backlog = self.backlog.as_mut()?;
        if !backlog.is_worth_counting(&self.own) {
            return None;
        }

        let has_targets = std::mem::replace(&mut backlog.has_targets, true);
        for (tail, next) in self.own.follower.behind() {
            let target = tail.begun();
            let counted = backlog
                .counted
                .entry(tail.partition())
                .or_insert_with(|| Counted {
                    entries: VecDeque::new(),
                    qos0: VecDeque::new(),
                    qos0_total: 0,
                    qos0_passed: 0,
                    end: next,
                    target,
                });
            if !has_targets {
                counted.target = target;
            }
        }

        let (partition, counted) = backlog
            .counted
            .iter()
            .find(|(_, counted)| counted.end < counted.target)?;
        Some((*partition, counted.end))
    }

    /// Adds the messages that a read ahead of the session's position has matched to the counted
    /// backlog.
    pub(crate) fn push_counted(&mut self, read: &MatchedRange, time: &Timeline) {
        let Some(backlog) = &mut self.backlog else {
            return;
        };
        let counted = backlog.counted.get_mut(&read.partition);
        let Some(counted) = counted.filter(|counted| counted.end == read.range.start) else {
            return;
        };

        // The log may end below the start of the read after a crash.
        counted.end = if read.range.is_empty() {
            counted.target
        } else {
            read.range.end
        };

        for delivery in &read.deliveries {
            let is_due = self.own.follower.will_deliver(read.partition, delivery);
            if !is_due || delivery.message.has_expired(time) {
                continue;
            }
            if backlog.limits.covers(delivery) {
                counted.entries.push_back(BacklogEntry {
                    qos0_before: counted.qos0_total,
                    ..BacklogEntry::of(delivery)
                });
                backlog.size.add(delivery.message.payload.len());
            } else if let Some(max) = backlog.limits.qos0_messages
                && delivery.qos == QoS::AtMostOnce
            {
                counted.qos0_total += 1;
                counted.qos0.push_back(delivery.token.offset);
                if counted.qos0.len() > max {
                    counted.qos0.pop_front();
                }
            }
        }
    }

    /// Returns the offsets of the messages in `read` that the backlog counts apart as QoS 0.
    pub(super) fn qos0_offsets(&self, read: &MatchedRange, time: &Timeline) -> Vec<Offset> {
        let backlog = self.backlog.as_ref();
        if backlog.is_none_or(|backlog| backlog.limits.qos0_messages.is_none()) {
            return Vec::new();
        }
        let counted = read.deliveries.iter().filter(|delivery| {
            delivery.qos == QoS::AtMostOnce
                && self.own.follower.will_deliver(read.partition, *delivery)
                && !delivery.message.has_expired(time)
        });
        counted.map(|delivery| delivery.token.offset).collect()
    }

    /// Returns how many messages of the `batch` that was just taken may be skipped as late, so that
    /// `kept` QoS 0 messages still wait. Messages in the log are counted only from the first late
    /// batch on, so the result can be too low, but never too high.
    pub(crate) fn qos0_excess(
        &mut self,
        batch: &[Delivery],
        kept: usize,
        is_late: impl Fn(&Delivery) -> bool,
    ) -> usize {
        let is_counted = |delivery: &&Delivery| {
            delivery.qos == QoS::AtMostOnce && matches!(delivery.token.origin, Origin::OwnFollower)
        };
        let Some(oldest) = batch.iter().find(is_counted) else {
            return 0;
        };
        if !is_late(oldest) {
            if let Some(backlog) = &mut self.backlog {
                backlog.is_qos0_late = false;
            }
            return 0;
        }
        let backlog = self.backlog.get_or_insert_default();
        backlog.limits.qos0_messages = Some(kept);
        backlog.is_qos0_late = true;
        let queued = self.own.queue.iter().map(|(_, delivery)| delivery);
        let in_memory = batch.iter().chain(queued).filter(is_counted).count();
        (in_memory + backlog.counted_qos0()).saturating_sub(kept)
    }

    /// Notes that the client cannot take messages now, so that the waiting messages count as a
    /// backlog.
    pub(super) fn hold_backlog(&mut self) {
        if let Some(backlog) = &mut self.backlog {
            backlog.is_held = true;
        }
    }

    /// Notes that time will pass before the next message is handed out, so that the backlog is
    /// counted again. `is_taken` is true if the client has just got messages.
    pub(crate) fn pause_backlog(&mut self, is_taken: bool) {
        if let Some(backlog) = &mut self.backlog {
            backlog.has_targets = false;
            backlog.is_held &= !is_taken && self.own.queue.pinned() > 0;
        }
    }
}
