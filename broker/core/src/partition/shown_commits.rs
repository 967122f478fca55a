//! Chooses the offsets that OffsetFetch reports for commits that lie in gaps.
//!
//! Only a partition's leader knows whether a record has followed a gap. The group's coordinator
//! therefore asks the leaders, but only about the few commits that the answer can move.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt, stream};
use mainstem_record::{Offset, PartitionId};

use super::fetch::FetchPath;

/// The longest wait for all leaders. A silent leader must not keep a group from its other partitions.
const LEADERS_WAIT_MAX: Duration = Duration::from_secs(1);
const QUESTIONS_IN_FLIGHT_MAX: usize = 64;

impl FetchPath {
    /// Returns the offsets to report in place of those `commits` that move. See
    /// [`PartitionRecord::shown_commit`](mainstem_metadata::PartitionRecord::shown_commit).
    pub async fn moved_commits(
        &self,
        mut commits: Vec<(PartitionId, Offset)>,
    ) -> BTreeMap<PartitionId, Offset> {
        let image = self.node.image();
        commits.retain(|(id, commit)| {
            let record = image.partition(*id);
            record.is_some_and(|record| record.may_move_commit(*commit))
        });
        if commits.is_empty() {
            return BTreeMap::new();
        }

        let ids: Vec<PartitionId> = commits.iter().map(|(id, _)| *id).collect();
        let committed_ends = self.committed_ends(ids).await;

        let image = self.node.image();
        let moved = commits.into_iter().filter_map(|(id, commit)| {
            let record = image.partition(id)?;
            // Without an answer, no record is assumed beyond what the metadata shows. A power cut's
            // gap lies in the open segment until that segment is sealed.
            let gap_ends = record.hideable_gaps().map(|gap| gap.end);
            let known_end = gap_ends.fold(record.segments.last()?.base, Offset::max);
            let end = committed_ends.get(&id).copied().unwrap_or(known_end);
            let shown = record.shown_commit(commit, end);
            (shown != commit).then_some((id, shown))
        });
        moved.collect()
    }

    /// Returns the high watermarks of the partitions whose leaders answer in time.
    async fn committed_ends(&self, ids: Vec<PartitionId>) -> BTreeMap<PartitionId, Offset> {
        let mut ends = BTreeMap::new();
        let asking = async {
            let mut answers = stream::iter(ids)
                .map(|id| async move { (id, self.routing.leader_end(id).await) })
                .buffer_unordered(QUESTIONS_IN_FLIGHT_MAX);
            while let Some((id, answer)) = answers.next().await {
                ends.extend(answer.ok().map(|end| (id, end)));
            }
        };
        let _ = self.node.env.timeout(LEADERS_WAIT_MAX, asking).await;
        ends
    }
}
