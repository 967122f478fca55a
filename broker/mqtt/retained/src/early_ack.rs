//! Acknowledges a client's retained publish on a single node before its entry is stored.
//!
//! An entry is derived from a committed record, so a publisher that waits for both waits for two
//! syncs in a row. The second sync adds no durability: after a crash, the scan from the mark
//! derives the entry again from the synced record. Two rules keep the promises of the
//! acknowledgement until the entry is stored:
//!
//! - A reader that must see every acknowledged message waits for the entries that it may need. If
//!   an entry cannot be stored, the reader gets no message of that topic, and never the previous one.
//! - Nothing deletes a record that the scan has not passed, not even on a full disk.
//!
//! The readers that wait are subscriptions, the admin API, links, late wills and backups. Only the
//! count of retained messages lags. On a full disk, retention still deletes the segments before an
//! unscanned record, which makes room for its entry.
//!
//! The acknowledgement still waits for the entry in a cluster, on a topic whose flush policy has
//! not synced the record, for a Sparkplug birth, and for a publish of the admin API, a link, a will
//! or a delayed message.

use std::{
    collections::BTreeMap,
    ops::Bound,
    sync::{Arc, Weak},
    time::Duration,
};

use futures_util::future::join_all;
use mainstem_broker_core::{Core, tier::upload::LocalReader};
use mainstem_broker_mapping::{QoS, sparkplug};
use mainstem_broker_mqtt_base::Publish;
use mainstem_metadata::SegmentFlush;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;

use super::{
    Candidate, Pending, Retained, admit::Reservation, deferred::prefix_of, source::Source,
};
use crate::limits::{RETAINED_LINGER_APPENDS, RETAINED_LINGER_MAX, RETAINED_LINGER_MIN};

/// A retained publish that may be acknowledged, although its entry is not stored yet.
pub struct EarlyAck {
    retained: Arc<Retained>,
    topic: Arc<str>,
    partition: PartitionId,
    offset: Offset,
    /// True if the publish clears its topic. Other publishes may wait for the room that this frees.
    is_clearing: bool,
}

/// The topics of all [`EarlyAck`]s, each with its latest record in each partition.
#[derive(Default)]
pub(super) struct EarlyAcks(Mutex<BTreeMap<Arc<str>, BTreeMap<PartitionId, LatestRecord>>>);

/// The latest record of a topic in one partition that has an [`EarlyAck`].
struct LatestRecord {
    offset: Offset,
    /// The topic's share of the limits, for this record and the earlier ones.
    reservation: Option<Reservation>,
}

/// Keeps deletion on a full disk away from the synced records that the scan has not passed. These
/// may be the only durable form of acknowledged retained messages, also after a restart.
pub(super) struct UnscannedRecords(pub(super) Weak<Retained>);

fn is_single_node(core: &Core) -> bool {
    core.image().brokers.len() == 1
}

/// Whether a segment with records from `offset` on has one replica and syncs before it acknowledges,
/// as those of a single node do. The metadata still says so after a restart, and after brokers have joined.
fn syncs_before_ack(core: &Core, id: PartitionId, offset: Offset) -> bool {
    let image = core.image();
    let Some(partition) = image.partition(id) else {
        return false;
    };

    partition
        .segments
        .iter()
        .rev()
        .take_while(|segment| segment.end.is_none_or(|end| end > offset))
        .any(|segment| segment.replicas.len() == 1 && segment.flush == SegmentFlush::Always)
}

// === impl Candidate ===

impl Candidate {
    /// Lets [`Retained::early_ack`] apply to the admitted `publish`. A publish of QoS 0 has no
    /// acknowledgement, and that of a Sparkplug birth also covers its certificate.
    pub fn allow_early_ack(&mut self, publish: &Publish) {
        if publish.qos > QoS::AtMostOnce && !sparkplug::is_birth(&publish.topic) {
            self.early_topic = Some(publish.topic.as_str().into());
        }
    }
}

// === impl EarlyAck ===

impl EarlyAck {
    /// Has the entry stored, and waits until it is. `append_time` is the time that the record took
    /// to become durable.
    pub async fn store_entry(self, pending: Pending, append_time: Duration) {
        let retained = &self.retained;
        let core = &retained.core;

        // A publisher's next record would wait behind the entry's sync. So the entry lingers, and
        // shares one sync with the entries that follow. A reader ends the wait.
        if !self.is_clearing && retained.admitted.has_ample_room() {
            let linger = (append_time * RETAINED_LINGER_APPENDS)
                .clamp(RETAINED_LINGER_MIN, RETAINED_LINGER_MAX);
            let _ = core.env.timeout(linger, pending.passed(self.offset)).await;
        }

        // A single node has no other leader to hand the record to, so it outwaits a roll.
        if is_single_node(core) {
            pending.request_scan(self.offset);
            pending.passed(self.offset).await;
        }

        // After an error, the next leader or the next start derives the entry.
        let _ = pending.stored_at(self.offset).await;

        if retained.store.is_any_silent() {
            retained.store.probe_silent().await;
        }
    }
}

impl Drop for EarlyAck {
    fn drop(&mut self) {
        let mut topics = self.retained.early_acks.0.lock();
        let Some(records) = topics.get_mut(&self.topic) else {
            return;
        };

        if records
            .get(&self.partition)
            .is_some_and(|latest| latest.offset == self.offset)
        {
            records.remove(&self.partition);
        }
        if records.is_empty() {
            topics.remove(&self.topic);
        }
    }
}

impl std::fmt::Debug for EarlyAck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("EarlyAck").finish_non_exhaustive()
    }
}

// === impl EarlyAcks ===

impl EarlyAcks {
    fn insert(&self, ack: &EarlyAck, reservation: Option<Reservation>) {
        let mut topics = self.0.lock();
        let records = topics.entry(ack.topic.clone()).or_default();
        let latest = records.entry(ack.partition).or_insert(LatestRecord {
            offset: ack.offset,
            reservation: None,
        });

        latest.offset = ack.offset.max(latest.offset);
        if latest.reservation.is_none() {
            latest.reservation = reservation;
        }
    }

    pub(super) fn has_any_in(&self, id: PartitionId) -> bool {
        let topics = self.0.lock();
        topics.values().any(|records| records.contains_key(&id))
    }

    /// Visits the records whose topics `filter` may match.
    fn each_near(&self, filter: &str, mut visit: impl FnMut(&str, PartitionId, Offset)) {
        let prefix = prefix_of(filter);
        let is_near = |topic: &str| match prefix {
            Some(prefix) => topic.starts_with(prefix),
            None => topic == filter,
        };

        let topics = self.0.lock();
        let first = Bound::Included(prefix.unwrap_or(filter));
        let later = topics.range::<str, _>((first, Bound::Unbounded));
        for (topic, records) in later.take_while(|(topic, _)| is_near(topic)) {
            for (partition, latest) in records {
                visit(topic, *partition, latest.offset);
            }
        }
    }
}

// === impl UnscannedRecords ===

impl LocalReader for UnscannedRecords {
    fn needs_from(&self, id: PartitionId, _wanted: Offset) -> Option<Offset> {
        let retained = self.0.upgrade()?;
        let source = retained.known_source(id)?;
        retained
            .may_have_early_acks(&source)
            .then(|| source.scanned())
    }
}

// === impl Retained ===

impl Retained {
    /// Returns an [`EarlyAck`] if the publish of `candidate`, whose record is committed at `offset`,
    /// may be acknowledged now. The caller must then call [`EarlyAck::store_entry`].
    pub fn early_ack(
        self: &Arc<Self>,
        candidate: &mut Candidate,
        pending: &Pending,
        offset: Offset,
    ) -> Option<EarlyAck> {
        let topic = candidate.early_topic.clone()?;
        let partition = pending.partition();

        // Under another flush policy, the entry may be the only copy that is synced.
        let is_synced = self.core.partitions.led(partition).ok()?.ends().synced_end > offset;
        if !is_synced
            || !is_single_node(&self.core)
            || !syncs_before_ack(&self.core, partition, offset)
        {
            return None;
        }

        let ack = EarlyAck {
            retained: self.clone(),
            topic,
            partition,
            offset,
            is_clearing: candidate.is_clearing(),
        };
        self.early_acks.insert(&ack, candidate.setting.take());
        Some(ack)
    }

    /// Whether acknowledged messages may depend on the scan of `source`. They still do if a broker
    /// has joined the single node since it acknowledged them.
    pub(super) fn may_have_early_acks(&self, source: &Source) -> bool {
        if !source.has_mark() || self.store.check(source.store_index).is_err() {
            return false;
        }

        syncs_before_ack(&self.core, source.id, source.scanned())
    }

    /// Ends the reservations of the acknowledged messages that have entries. Their tasks may run
    /// only later, and a topic that was cleared meanwhile must not count against the limits.
    pub(super) fn end_scanned_reservations(&self) {
        let mut topics = self.early_acks.0.lock();
        for (id, latest) in topics.values_mut().flatten() {
            let source = self.known_source(*id);
            if source.is_some_and(|source| source.scanned() > latest.offset) {
                latest.reservation = None;
            }
        }
    }

    /// Waits until the acknowledged messages that `filters` may match have entries. After a timeout,
    /// the entry's partition of `__mqtt_retained` counts as silent, and the previous value is withheld.
    pub(super) async fn store_acknowledged(&self, filters: &[&str]) {
        let mut ends = BTreeMap::new();
        for filter in filters {
            self.early_acks.each_near(filter, |topic, id, offset| {
                let index = self.store.index_of(topic);
                if self.store.is_silent(index) && self.awaits_record(topic, id, offset) {
                    return;
                }

                let end = ends.entry((index, id)).or_insert(Offset::ZERO);
                *end = offset.next().max(*end);
            });
        }
        ends.retain(|(_, id), _| is_single_node(&self.core) || self.core.partitions.leads(*id));

        let waits = ends.into_iter().map(|((index, id), end)| async move {
            let Some(source) = self.known_source(id) else {
                return;
            };

            if !self.store.is_silent(index) && !source.reach_scanned(&self.core, end).await {
                self.store.note_silent(index);
            }
            if source.scanned() < end {
                Box::pin(self.withhold_outdated(&source)).await;
            }
        });
        join_all(waits).await;
    }
}
