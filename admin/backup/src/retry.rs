//! Retries a backup's reads of partitions and of the metadata, so that a failover or one unanswered
//! call does not fail the whole backup.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{Core, ErrorCode, routing::Leader};
use mainstem_log::Ends;
use mainstem_metadata::Image;
use mainstem_record::PartitionId;

use super::{BackupError, RETRY_BACKOFF, unavailable};

/// The longest time that a backup waits for one read, as during a failover.
pub(super) const READ_WAIT_MAX: Duration = Duration::from_secs(60);
/// The longest time that a backup waits without a leader, as while leadership moves.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);

/// The deadlines of one read that needs a leader.
pub(super) struct Retry<'a> {
    core: &'a Core,
    deadline: Duration,
    /// The time of the first failure since which there has been no leader.
    leaderless_since: Option<Duration>,
}

impl<'a> Retry<'a> {
    pub(super) fn begin(core: &'a Core) -> Self {
        Self {
            core,
            deadline: core.env.now() + READ_WAIT_MAX,
            leaderless_since: None,
        }
    }

    /// Pauses after a failed read of a partition. Returns false if the read must be given up.
    pub(super) async fn pause_for(&mut self, id: PartitionId) -> bool {
        let has_leader = match self.core.routing.leader(id) {
            Leader::Here(_) | Leader::At(_) => true,
            Leader::Nobody => false,
            Leader::Unknown => return false,
        };
        self.pause(has_leader).await
    }

    async fn pause(&mut self, has_leader: bool) -> bool {
        let now = self.core.env.now();
        if has_leader {
            self.leaderless_since = None;
        } else if now >= *self.leaderless_since.get_or_insert(now) + LEADER_WAIT_MAX {
            return false;
        }
        if now >= self.deadline || self.core.stop.is_cancelled() {
            return false;
        }

        self.core.env.sleep(RETRY_BACKOFF).await;
        true
    }
}

/// Returns the leader's end offsets of a partition.
pub(super) async fn ends_of(core: Arc<Core>, id: PartitionId) -> Result<Ends, BackupError> {
    let mut retry = Retry::begin(&core);
    loop {
        let code = match core.routing.leader_ends(id).await {
            Ok(ends) => return Ok(ends),
            Err(code) => code,
        };
        if !retry.pause_for(id).await {
            return Err(unavailable(&core, id, code));
        }
    }
}

/// Returns an image that holds all committed metadata.
pub(super) async fn newest_image(core: &Arc<Core>) -> Result<Arc<Image>, BackupError> {
    let mut retry = Retry::begin(core);
    loop {
        let error = match core.cluster_admin.newest_image().await {
            Err(error) if error.code == ErrorCode::NotController => error,
            result => return Ok(result?),
        };
        if !retry.pause(core.metadata.leader().is_some()).await {
            return Err(error.into());
        }
    }
}
