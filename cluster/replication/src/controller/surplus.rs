//! What is left to do once segments have moved: surplus copies are released (R44), and reassignments
//! are finished.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_metadata::{
    AssignmentAction, AssignmentChange, Command, FeatureLevel, Image, PartitionRecord,
    SegmentRecord, SurplusCopy, Topic,
};
use mainstem_record::{BrokerId, PartitionId};

use super::Inner;
use crate::machine::placement::racks_of;

/// The pause between two looks.
const PAUSE: Duration = Duration::from_millis(500);
/// Copies and reassignments of one look.
const CHANGES_MAX: usize = 2_048;
/// Copies that are verified and then released by one command.
const RELEASED_MAX: usize = 16;
/// The pause after a copy had to stay, because the next attempt reads the others again.
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The partitions that may have something to release or finish.
#[derive(Default)]
pub(crate) struct Surplus {
    pending: BTreeSet<PartitionId>,
    /// The image of the last look.
    seen: Arc<Image>,
    looked: Duration,
}

// === impl Surplus ===

impl Surplus {
    /// A partition's record has changed.
    pub(crate) fn changed(&mut self, id: PartitionId) {
        self.pending.insert(id);
    }

    /// Looks, if it is time to, and returns what to propose.
    pub(crate) fn look(&mut self, image: &Arc<Image>, now: Duration) -> Vec<Command> {
        if now < self.looked + PAUSE || image.feature_level < FeatureLevel::V2 {
            return Vec::new();
        }
        self.looked = now;
        if !image.has_same_brokers(&self.seen) {
            self.pending = image.partitions().map(|(id, ..)| id).collect();
        }
        self.seen = Arc::clone(image);
        let (mut copies, mut changes) = (Vec::new(), Vec::new());
        // One stays pending until a look finds nothing: a proposal may be lost.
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
                    broker: surplus_holder(image, (topic, record), segment)?,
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

// === impl Inner ===

impl Inner {
    /// Releases those of `copies` whose segments are sound elsewhere. One segment is read at a time, so
    /// this does nothing while earlier ones are being read: a later look finds them again.
    pub(super) fn release(self: &Arc<Self>, number: u64, copies: Vec<SurplusCopy>) {
        let Ok(turn) = Arc::clone(&self.releasing).try_lock_owned() else {
            return;
        };
        let inner = Arc::clone(self);
        self.spawn("controller-releases", async move {
            // A corrupt pack can be replaced only while brokers have all later segments too.
            let (_turn, mut waiting) = (turn, BTreeSet::new());
            for some in copies.chunks(RELEASED_MAX) {
                if inner.term.lock().as_ref().is_none_or(|it| it.0 != number) {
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

/// One replica that a sealed segment can do without. One that may stay is taken only if it is online,
/// so that it deletes its file, and if the others are in as many racks.
fn surplus_holder(
    image: &Image,
    (topic, record): (&Topic, &PartitionRecord),
    segment: &SegmentRecord,
) -> Option<BrokerId> {
    let holders = segment.replicas.iter().copied();
    let is_crowded = segment.replicas.len() > record.replication_factor(topic);
    holders.clone().find(|&holder| {
        let is_dispensable = || {
            let others = holders.clone().filter(|other| *other != holder);
            image.brokers.get(&holder).is_some_and(|it| !it.fenced)
                && racks_of(image, others) == racks_of(image, holders.clone())
        };
        (!image.keeps(record, holder) || (is_crowded && is_dispensable()))
            && image.is_surplus((topic, record), segment, holder)
    })
}
