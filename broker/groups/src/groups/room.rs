//! Deletes dormant groups at the limit of groups, so that a client which leaks group ids cannot lock
//! new consumers out. A consumer that is rejected meanwhile retries.
//!
//! A share group has no expiry, and so is not deleted early either.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use mainstem_broker_core::ErrorCode;
use tokio::sync::Semaphore;

use super::{coordinator::Coordinator, group::Group, metrics::GROUP_LIMIT, upkeep::sleep};

/// The divisor of the limit that gives the room which a round makes. A search visits every group,
/// and must not be needed for each new one.
const ROOM_PART: usize = 100;
/// The number of concurrent deletions, which share their syncs.
const DELETIONS_AT_ONCE: u32 = 256;
/// The pause after a round for each group, which is about ten times its visit.
const PAUSE_PER_GROUP: Duration = Duration::from_micros(20);

/// Starts the task that makes room whenever the node reaches its limit of groups.
pub(super) fn start(coordinator: &Arc<Coordinator>) {
    let task = coordinator.clone();
    let rounds = async move {
        loop {
            tokio::select! {
                biased;
                () = task.world.stop().cancelled() => return,
                () = task.reached_limit.notified() => {}
            }
            if !task.is_at_limit() {
                continue;
            }

            let count = u32::try_from(task.count()).unwrap_or(u32::MAX);
            task.make_room().await;
            if !sleep(&task, PAUSE_PER_GROUP * count).await {
                return;
            }
        }
    };
    coordinator.world.spawn("room for groups", Box::pin(rounds));
}

impl Coordinator {
    async fn make_room(self: &Arc<Self>) {
        let groups_max = self.config.groups_max;
        let wanted = (self.count() + groups_max.div_ceil(ROOM_PART)).saturating_sub(groups_max);

        let turns = Arc::new(Semaphore::new(DELETIONS_AT_ONCE as usize));
        for group in self.dormant_groups().into_iter().take(wanted) {
            // The semaphore is never closed.
            let turn = turns.clone().acquire_owned().await;
            let task = self.clone();
            let deletion = async move {
                if let Err(error) = task.delete_if_dormant(&group).await {
                    tracing::debug!(
                        group = %group.name,
                        error = error.name(),
                        "failed to delete dormant group"
                    );
                }
                drop(turn);
            };
            self.world.spawn("dormant group", Box::pin(deletion));
        }
        drop(turns.acquire_many(DELETIONS_AT_ONCE).await);
    }

    /// Returns the groups that may be deleted, beginning with the one that has been unused longest.
    fn dormant_groups(&self) -> Vec<Arc<Group>> {
        let time = self.world.env().deletion_timeline();
        let mut dormant = Vec::new();
        for group in self.all() {
            let data = group.data.lock();
            if let Some(unused_ms) = data.dormant_ms(&time)
                && !data.is_share()
            {
                dormant.push((unused_ms, group.clone()));
            }
        }

        dormant.sort_by_key(|(unused_ms, _)| Reverse(*unused_ms));
        dormant.into_iter().map(|(_, group)| group).collect()
    }

    async fn delete_if_dormant(self: &Arc<Self>, group: &Arc<Group>) -> Result<(), ErrorCode> {
        let _alone = group.order.write().await;
        let time = self.world.env().deletion_timeline();
        let (places, was_stored) = {
            // A client may have committed or joined since the search.
            let mut data = group.data.lock();
            if data.dormant_ms(&time).is_none() || data.is_share() || !data.kill() {
                return Ok(());
            }
            (data.offsets.places(), data.was_stored())
        };

        let offsets = places.len() as u64;
        if let Err(error) = self.write_tombstones(group, places, was_stored).await {
            group.data.lock().machine.revive();
            return Err(error);
        }
        self.forget(group);

        self.metrics.offsets_expired.inc_by(offsets);
        tracing::warn!(
            group = %group.name,
            reason = GROUP_LIMIT,
            limit = self.config.groups_max,
            "deleted a dormant group to stay within mainstem.groups.max"
        );
        Ok(())
    }
}
