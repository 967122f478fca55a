//! Measures the lag of many commits in records and in time, with one batched request to each leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use mainstem_admin_types::lag_time::LagTime;
use mainstem_broker_core::{leader_of, query::fanout};
use mainstem_broker_groups::ShareOffset;
use mainstem_metadata::Image;
use mainstem_record::{BrokerId, Offset};

use super::{Commit, ReadPosition, Unread, id_of};
use crate::{
    Operator,
    ends::Ends,
    rpc::{Answer, Request},
};

/// The maximum number of positions in one request. The response must fit in one call between nodes.
const REQUEST_POSITIONS_MAX: usize = 20_000;
/// The maximum number of concurrent searches of one request.
const SEARCHES_MAX: usize = 16;
/// The time after which a leader answers with the lag times that it has found so far.
const SEARCH_WAIT: Duration = Duration::from_secs(2);

/// The leaders' answers for a set of commits.
pub(super) struct LagTimes<'a> {
    image: Arc<Image>,
    ends: &'a Ends,
    found: BTreeMap<ReadPosition, Unread>,
}

/// Returns the first offset that a group has not finished.
fn first_unfinished(commit: &Commit) -> Offset {
    match commit.delivered {
        // Retention may have removed all of a share group's unfinished records below `next`.
        Some((next, 0)) => next,
        _ => Offset(commit.offset),
    }
}

// === impl LagTimes ===

impl LagTimes<'_> {
    pub(super) fn of(&self, commit: &Commit) -> LagTime {
        if self.is_caught_up(commit) {
            return LagTime::ZERO;
        }
        self.unread(commit).lag_time
    }

    /// Returns the lag in records. A consumer commits the offset after its last record, so the marker
    /// of that record's transaction must not count as lag.
    pub(super) fn records(&self, commit: &Commit) -> Option<i64> {
        if self.unread(commit).is_empty {
            return Some(0);
        }
        self.offsets_left(commit)
    }

    /// Returns the number of offsets that were deleted before the group had finished them.
    pub(super) fn lost(&self, commit: &Commit) -> i64 {
        self.position(commit)
            .map_or(0, |(_, kept)| kept.0 - first_unfinished(commit).0.max(0))
    }

    fn unread(&self, commit: &Commit) -> Unread {
        let found = self
            .position(commit)
            .and_then(|position| self.found.get(&position));
        found.copied().unwrap_or_default()
    }

    fn offsets_left(&self, commit: &Commit) -> Option<i64> {
        let partition = id_of(&self.image, &commit.topic, commit.partition)?;
        let bounds = self.ends.get(&partition)?;
        let (next, pending) = commit.delivered.unwrap_or((Offset(commit.offset), 0));
        let offset = ShareOffset {
            partition,
            start: Offset(commit.offset).max(bounds.start),
            next: next.max(bounds.start),
            pending,
        };
        Some(offset.unfinished(&self.image, bounds.end))
    }

    fn is_caught_up(&self, commit: &Commit) -> bool {
        self.offsets_left(commit) == Some(0)
    }

    fn position(&self, commit: &Commit) -> Option<ReadPosition> {
        let id = id_of(&self.image, &commit.topic, commit.partition)?;
        Some((id, first_unfinished(commit).max(self.ends.get(&id)?.start)))
    }
}

// === impl Operator ===

impl Operator {
    /// Asks the leaders for the lag times of `commits`.
    pub(super) async fn lag_times<'a>(&self, commits: &[&Commit], ends: &'a Ends) -> LagTimes<'a> {
        let image = self.core().image();
        let mut times = LagTimes {
            image: image.clone(),
            ends,
            found: BTreeMap::new(),
        };

        let mut by_leader = BTreeMap::<BrokerId, BTreeSet<ReadPosition>>::new();
        for commit in commits {
            if !times.is_caught_up(commit)
                && let Some(position) = times.position(commit)
                && let Some(record) = image.partition(position.0)
                && let Some(leader) = leader_of(&image, record)
            {
                by_leader.entry(leader).or_default().insert(position);
            }
        }

        let mut requests = Vec::new();
        for (leader, positions) in by_leader {
            for part in Vec::from_iter(positions).chunks(REQUEST_POSITIONS_MAX) {
                requests.push((leader, Request::LagTimes(part.to_vec())));
            }
        }

        for (_, answer) in fanout::ask_each(&self.0, requests).await.answered {
            if let Answer::LagTimes(found) = answer {
                times.found.extend(found);
            }
        }
        times
    }

    pub(crate) async fn led_lag_times(
        &self,
        mut positions: Vec<ReadPosition>,
    ) -> Vec<(ReadPosition, Unread)> {
        let core = self.core();
        // A slow object store must not use up the time of the local searches.
        positions.sort_by_cached_key(|(id, offset)| core.tiering.needs_store(*id, *offset));
        let searches = stream::iter(positions).map(|position| async move {
            (position, self.0.first_unread.find(core, position).await)
        });
        let results = searches.buffer_unordered(SEARCHES_MAX);
        results
            .take_until(core.env.sleep(SEARCH_WAIT))
            .collect()
            .await
    }
}
