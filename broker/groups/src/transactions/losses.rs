//! An unclean recovery can remove the last records of a committed transaction from a partition.
//!
//! The partition may have no trace of such a transaction, so only the coordinator can detect the
//! loss. The coordinator compares the offsets in its state with the gaps in the metadata.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use mainstem_broker_core::partition::maintenance::wait;
use mainstem_metadata::Image;
use mainstem_record::{PartitionId, TopicId};

use super::{
    coordinator::Coordinator,
    gaps::precedes_gap,
    machine::{Outcome, Span, TransactionState},
    table::Entry,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The topics in which a partition has lost records.
#[derive(Default)]
struct TopicsWithGaps {
    seen: Arc<Image>,
    ids: BTreeSet<TopicId>,
}

impl TopicsWithGaps {
    /// Examines the topics that have changed since the last image.
    fn update(&mut self, image: &Arc<Image>) {
        for id in image.changed_topics(&self.seen) {
            let topic = image.topic_by_id(id);
            let mut records = topic.iter().flat_map(|topic| &topic.partitions);
            if records.any(|record| precedes_gap(record, record.log_start)) {
                self.ids.insert(id);
            } else {
                self.ids.remove(&id);
            }
        }
        self.seen = image.clone();
    }
}

impl Coordinator {
    /// Reports the losses of all ids of this node. An id that is busy waits for the next check.
    pub(super) async fn watch_losses(self: Arc<Self>) {
        let mut gaps = TopicsWithGaps::default();

        while wait(&self.core, CHECK_INTERVAL).await {
            let image = self.core.image();
            gaps.update(&image);
            if gaps.ids.is_empty() {
                continue;
            }

            for entry in self.entries_with_losses(&image) {
                let Ok(_turn) = entry.turn.try_lock() else {
                    continue;
                };
                let Some(next) = entry
                    .state()
                    .and_then(|state| self.report_losses(&entry, &state))
                else {
                    continue;
                };
                match self.until_stop(self.store(&entry, Some(&*next))).await {
                    Some(Ok(())) => self.install(&entry, next),
                    Some(Err(_)) => {}
                    None => return,
                }
            }
        }
    }

    fn entries_with_losses(&self, image: &Image) -> Vec<Arc<Entry>> {
        self.table.select(|entry| {
            let state = entry.state();
            state.is_some_and(|state| !lost_commits(image, &state).is_empty())
        })
    }

    /// Reports the id's commits that have lost records, and returns a state in which those commits
    /// count as aborted in the affected partitions. A leader aborts the remaining records either
    /// way, and no later coordinator reports the commits again. Returns `None` if no commit has
    /// lost records.
    pub(super) fn report_losses(
        &self,
        entry: &Entry,
        state: &TransactionState,
    ) -> Option<Arc<TransactionState>> {
        let lost = lost_commits(&self.core.image(), state);
        if lost.is_empty() {
            return None;
        }
        let producer_id = state.producer.id.0;
        let mut next = state.clone();
        for (id, span) in lost {
            let partition = self.core.node.partition_name(id).to_string();
            tracing::error!(
                transactional_id = %entry.id, %partition, producer_id, first_offset = span.first.0,
                reason = "records_lost",
                "a committed transaction has lost records"
            );
            let labels = [entry.id.to_string(), producer_id.to_string(), partition];
            self.metrics.note_torn(labels, self.core.env.wall_ms());
            Arc::make_mut(&mut next.ended.0).insert(id, (span, Outcome::Abort));
        }
        Some(Arc::new(next))
    }
}

/// Returns the commits whose last offset lies in a gap. An offset that retention has deleted is not
/// in a gap.
fn lost_commits(image: &Image, state: &TransactionState) -> Vec<(PartitionId, Span)> {
    let lost = state.ended.0.iter().filter_map(|(&id, &(span, outcome))| {
        let last = span.last..span.last.next();
        (outcome == Outcome::Commit && image.count_outside_gaps(id, last) == 0)
            .then_some((id, span))
    });
    lost.collect()
}
