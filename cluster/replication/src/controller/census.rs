//! Totals over the open segments of all partitions: the load of each broker, and the number of
//! unhealthy partitions.
//!
//! The totals are updated from image to image, at a cost proportional to the change.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_metadata::{Image, PartitionRecord, SegmentState, Topic};
use mainstem_record::{BrokerId, Member, PartitionId, PartitionIndex, UNCLEAN_GAP};

use crate::machine::placement::{Healthy, Load};

/// The number of partitions, and the numbers of unhealthy partitions and brokers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub partitions: u64,
    /// The partitions without a leader, because the open segment is being sealed.
    pub leaderless: u64,
    /// The partitions whose ISR is smaller than the replication factor.
    pub under_replicated: u64,
    /// The partitions whose ISR is smaller than `min.insync.replicas`, and which therefore reject
    /// acks=all.
    pub under_min_isr: u64,
    /// The brokers whose session has ended.
    pub fenced_brokers: u64,
}

/// The numbers of changes to open segments between images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Events {
    pub(crate) isr_shrinks: u64,
    pub(crate) isr_expansions: u64,
    /// The segments that their leaders have rolled.
    pub(crate) planned_seals: u64,
    /// The segments that were sealed although acknowledged records may be missing (R37).
    pub(crate) lossy_seals: u64,
}

/// The totals of one image.
#[derive(Clone, Debug, Default)]
pub(crate) struct Census {
    image: Arc<Image>,
    events: Events,
    loads: BTreeMap<BrokerId, Load>,
    /// The number of partitions of which each broker is the preferred leader.
    preferred: BTreeMap<BrokerId, u64>,
    counts: Counts,
}

/// The direction in which a partition changes the totals.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    Comes,
    Goes,
}

// === impl Counts ===

impl Counts {
    /// Computes the counts of an image. Visits every partition.
    pub fn of(image: &Arc<Image>) -> Self {
        let mut census = Census::default();
        census.take(image);
        census.counts()
    }
}

// === impl Events ===

impl Events {
    fn note(&mut self, before: &PartitionRecord, after: &PartitionRecord) {
        let (Some(old), Some(new)) = (before.active(), after.active()) else {
            return;
        };
        if old.id == new.id {
            self.isr_shrinks += u64::from(new.isr.len() < old.isr.len());
            self.isr_expansions += u64::from(new.isr.len() > old.isr.len());
            return;
        }
        // A segment that was sealed empty leaves no record, so the skipped offsets are the only
        // sign of a lossy seal.
        let is_lossy = new.base.0.saturating_sub(old.base.0) >= UNCLEAN_GAP;
        self.lossy_seals += u64::from(is_lossy);
        self.planned_seals += u64::from(old.state == SegmentState::Active && !is_lossy);
    }
}

// === impl Census ===

impl Census {
    /// Returns the image that the totals describe.
    pub(crate) fn image(&self) -> &Arc<Image> {
        &self.image
    }

    pub(crate) fn counts(&self) -> Counts {
        let brokers = self.image.brokers.values();
        let fenced =
            brokers.filter(|broker| broker.fenced && broker.roles.broker && !broker.removed);
        Counts {
            fenced_brokers: fenced.count() as u64,
            ..self.counts
        }
    }

    /// Returns and resets the events since the last call.
    pub(crate) fn take_events(&mut self) -> Events {
        std::mem::take(&mut self.events)
    }

    /// Updates the totals to a newer image, and returns the partitions that have changed or are
    /// deleted.
    pub(crate) fn take(&mut self, image: &Arc<Image>) -> Vec<PartitionId> {
        let before = std::mem::replace(&mut self.image, Arc::clone(image));
        let mut changed = Vec::new();
        for id in image.changed_topics(&before) {
            self.compare(before.topic_by_id(id), image.topic_by_id(id), &mut changed);
        }
        changed
    }

    fn compare(
        &mut self,
        old: Option<&Arc<Topic>>,
        new: Option<&Arc<Topic>>,
        changed: &mut Vec<PartitionId>,
    ) {
        let Some(topic) = new.or(old) else {
            return;
        };

        let count = |topic: Option<&Arc<Topic>>| topic.map_or(0, |known| known.partitions.len());
        let mut olds = old.into_iter().flat_map(|topic| topic.partitions.iter());
        let mut news = new.into_iter().flat_map(|topic| topic.partitions.iter());
        for index in (0..).map(PartitionIndex).take(count(old).max(count(new))) {
            let before = olds.next();
            let after = news.next();
            if let (Some(before), Some(after)) = (before, after)
                && Arc::ptr_eq(before, after)
                && old.map(|topic| topic.replication_factor)
                    == new.map(|topic| topic.replication_factor)
            {
                continue;
            }

            if let (Some(before), Some(after)) = (before, after) {
                self.events.note(before, after);
            }
            let topic_id = topic.id;
            let id = PartitionId {
                topic: topic_id,
                index,
            };
            if let Some(record) = before {
                self.count(old.unwrap_or(topic), record, Change::Goes);
            }
            if let Some(record) = after {
                self.count(topic, record, Change::Comes);
            }
            changed.push(id);
        }
    }

    /// Adds a partition to the totals or subtracts it. Only the record is used, so that a
    /// subtraction exactly undoes the addition.
    fn count(&mut self, topic: &Topic, record: &PartitionRecord, change: Change) {
        let add = |count: &mut u64, is_so: bool| {
            *count = match change {
                Change::Comes => count.saturating_add(u64::from(is_so)),
                Change::Goes => count.saturating_sub(u64::from(is_so)),
            };
        };
        add(&mut self.counts.partitions, true);
        let Some(open) = record.active() else {
            return;
        };

        let preferred = record.preferred_leader.unwrap_or(open.leader);
        add(self.preferred.entry(preferred).or_default(), true);

        let is_sealing = open.state == SegmentState::Sealing;
        let wanted = record.replication_factor(topic);
        add(&mut self.counts.leaderless, is_sealing);
        add(&mut self.counts.under_replicated, open.isr.len() < wanted);
        add(
            &mut self.counts.under_min_isr,
            open.isr.len() < open.min_insync_count(),
        );

        for broker in &open.replicas {
            let load = self.loads.entry(*broker).or_default();
            let leads = *broker == open.leader && !is_sealing;
            for (number, is_so) in [(&mut load.replicas, true), (&mut load.leads, leads)] {
                *number = match change {
                    Change::Comes => number.saturating_add(u32::from(is_so)),
                    Change::Goes => number.saturating_sub(u32::from(is_so)),
                };
            }
        }
    }

    /// Returns the brokers that may hold new segments, with their loads. A broker qualifies if it
    /// is available and `lives` returns true.
    pub(crate) fn healthy(&self, lives: impl Fn(Member) -> bool) -> Healthy {
        let mut racks = BTreeMap::from([(None, 0)]);
        let mut healthy = Healthy::new();
        for broker in self
            .image
            .brokers
            .values()
            .filter(|broker| broker.is_available())
        {
            let member = Member::new(broker.id, broker.incarnation);
            if lives(member) {
                let next = racks.len();
                let rack = *racks.entry(self.image.rack(broker.id)).or_insert(next);
                let load = Load {
                    rack,
                    has_disk_fault: broker.has_fault(),
                    is_short_of_space: self.image.is_short_of_space(broker.id),
                    ..self.load(broker.id)
                };
                healthy.insert(member, load);
            }
        }
        healthy
    }

    /// Returns the number of partitions that a broker leads once every partition has its preferred
    /// leader.
    pub(crate) fn preferred_leads(&self, broker: BrokerId) -> u32 {
        let count = self.preferred.get(&broker).copied().unwrap_or(0);
        u32::try_from(count).unwrap_or(u32::MAX)
    }

    /// Returns a broker's load.
    pub(crate) fn load(&self, broker: BrokerId) -> Load {
        self.loads.get(&broker).copied().unwrap_or_default()
    }
}
