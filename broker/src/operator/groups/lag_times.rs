//! Fetches the lag time of many commits, with one batched request to each leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt, stream};
use mainstem_broker_core::{leader_of, query::fanout};
use mainstem_broker_mqtt::lag_time::LagTime;
use mainstem_metadata::{FeatureLevel, Image};
use mainstem_record::{BrokerId, Offset};

use super::{Commit, ReadPosition, id_of, lag};
use crate::operator::{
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
    found: BTreeMap<ReadPosition, LagTime>,
}

// === impl LagTimes ===

impl LagTimes<'_> {
    pub(super) fn of(&self, commit: &Commit) -> LagTime {
        if self.is_caught_up(commit) {
            return LagTime::ZERO;
        }
        let found = self
            .position(commit)
            .and_then(|position| self.found.get(&position));
        found.copied().unwrap_or(LagTime::UNKNOWN)
    }

    fn is_caught_up(&self, commit: &Commit) -> bool {
        lag(&self.image, self.ends, commit) == Some(0)
    }

    fn position(&self, commit: &Commit) -> Option<ReadPosition> {
        let id = id_of(&self.image, &commit.topic, commit.partition)?;
        let first = match commit.delivered {
            // Retention may have removed all of a share group's unfinished records below `next`.
            Some((next, 0)) => next,
            _ => Offset(commit.offset),
        };
        Some((id, first.max(self.ends.get(&id)?.start)))
    }
}

// === impl Operator ===

impl Operator {
    /// Asks for the lag times of `commits`. Below feature level 5, only this node is asked.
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
                && (image.feature_level >= FeatureLevel::V5 || leader == self.core().node_id())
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

    pub(in crate::operator) async fn led_lag_times(
        &self,
        mut positions: Vec<ReadPosition>,
    ) -> Vec<(ReadPosition, LagTime)> {
        let core = self.core();
        // A slow object store must not use up the time of the local searches.
        positions.sort_by_cached_key(|(id, offset)| core.needs_store(*id, *offset));
        let searches = stream::iter(positions).map(|position| async move {
            (position, self.0.first_unread.lag_time(core, position).await)
        });
        let results = searches.buffer_unordered(SEARCHES_MAX);
        results
            .take_until(core.env.sleep(SEARCH_WAIT))
            .collect()
            .await
    }
}
