//! Cleans up after segments have moved: releases surplus copies (R44), and finishes reassignments.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_metadata::{
    AssignmentAction, AssignmentChange, Command, Image, PartitionRecord, SegmentRecord,
    SurplusCopy, Topic,
};
use mainstem_record::{BrokerId, PartitionId};

use super::ControllerInner;
use crate::machine::placement::racks_of;

/// The pause between two checks.
const PAUSE: Duration = Duration::from_millis(500);
/// The maximum number of copies and reassignments in one check.
const CHANGES_MAX: usize = 2_048;
/// The maximum number of copies that are verified and then released by one command.
const RELEASED_MAX: usize = 16;
/// The pause after a copy could not be released. The pause is needed because the next attempt reads
/// the other copies again.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The partitions that may have something to release or finish.
#[derive(Default)]
pub(crate) struct Surplus {
    pending: BTreeSet<PartitionId>,
    /// The image of the last check.
    seen: Arc<Image>,
    looked: Duration,
}

// === impl Surplus ===

impl Surplus {
    /// Marks a partition whose record has changed for the next check.
    pub(crate) fn changed(&mut self, id: PartitionId) {
        self.pending.insert(id);
    }

    /// Checks the pending partitions if a check is due, and returns the commands to propose.
    pub(crate) fn look(&mut self, image: &Arc<Image>, now: Duration) -> Vec<Command> {
        if now < self.looked + PAUSE {
            return Vec::new();
        }
        self.looked = now;

        if !image.has_same_brokers(&self.seen) {
            self.pending = image.partitions().map(|(id, ..)| id).collect();
        }
        self.seen = Arc::clone(image);

        let mut copies = Vec::new();
        let mut changes = Vec::new();
        // A partition stays pending until a check finds nothing to do, because a proposal may be
        // lost.
        self.pending.retain(|&partition| {
            let before = copies.len() + changes.len();
            let found = image.topic_by_id(partition.topic);
            let Some((topic, record)) = found.zip(image.partition(partition)) else {
                return false;
            };

            let surplus = record.segments.iter().filter_map(|segment| {
                Some(SurplusCopy {
                    partition,
                    segment: segment.id,
                    broker: surplus_holder(image, topic, record, segment)?,
                })
            });
            copies.extend(surplus.take(CHANGES_MAX.saturating_sub(before)));

            if before < CHANGES_MAX
                && record.reassigned_from().is_some()
                && image.is_as_assigned(record)
            {
                let action = AssignmentAction::Finish;
                changes.push(AssignmentChange { partition, action });
            }

            before >= CHANGES_MAX || copies.len() + changes.len() > before
        });

        let release = (!copies.is_empty()).then_some(Command::ReleaseCopies { copies });
        let finish = (!changes.is_empty()).then_some(Command::AlterAssignments { changes });
        release.into_iter().chain(finish).collect()
    }
}

// === impl ControllerInner ===

impl ControllerInner {
    /// Releases each of `copies` whose segment is sound on other brokers. Only one segment is read
    /// at a time, so the call does nothing while an earlier release is running. A later check finds
    /// the copies again.
    pub(super) fn release(self: &Arc<Self>, number: u64, copies: Vec<SurplusCopy>) {
        let Ok(turn) = Arc::clone(&self.releasing).try_lock_owned() else {
            return;
        };

        let inner = Arc::clone(self);
        self.spawn("controller-releases", async move {
            // A corrupt pack can be replaced only while brokers have all later segments too.
            let _turn = turn;
            let mut waiting = BTreeSet::new();
            for some in copies.chunks(RELEASED_MAX) {
                if inner
                    .term
                    .lock()
                    .as_ref()
                    .is_none_or(|active| active.0 != number)
                {
                    return;
                }

                let mut copies = Vec::new();
                for copy in some {
                    let is_next = !waiting.contains(&copy.partition);
                    if is_next && inner.parties.local.is_dispensable(copy).await {
                        copies.push(copy.clone());
                    } else {
                        waiting.insert(copy.partition);
                    }
                }

                if !copies.is_empty() {
                    let command = Command::ReleaseCopies { copies };
                    inner.propose(number, command).await;
                }
            }

            if !waiting.is_empty() {
                inner.env.sleep(RETRY_PAUSE).await;
            }
        });
    }
}

/// Returns one replica that a sealed segment can do without. A broker that keeps the partition is
/// chosen only if the other replicas cover as many racks, and if the broker is online and so can
/// delete the file.
fn surplus_holder(
    image: &Image,
    topic: &Topic,
    record: &PartitionRecord,
    segment: &SegmentRecord,
) -> Option<BrokerId> {
    let holders = segment.replicas.iter().copied();
    let is_crowded = segment.replicas.len() > record.replication_factor(topic);
    holders.clone().find(|&holder| {
        let is_dispensable = || {
            let others = holders.clone().filter(|other| *other != holder);
            image
                .brokers
                .get(&holder)
                .is_some_and(|broker| !broker.fenced)
                && racks_of(image, others) == racks_of(image, holders.clone())
        };
        (!image.keeps(record, holder) || (is_crowded && is_dispensable()))
            && image.is_surplus((topic, record), segment, holder)
    })
}
