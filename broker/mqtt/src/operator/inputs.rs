//! The state from which a background count of the offline sessions was made. While that state
//! stays the same, the count does too, and an idle node need not repeat it.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    time::Duration,
};

use mainstem_log::Ends;
use mainstem_record::{Offset, PartitionId};

use super::sessions::SessionAdmin;

/// The versions of everything but the records that a count depends on.
#[derive(PartialEq, Eq)]
struct Versions {
    image: u64,
    /// `None` without security.
    rules: Option<u64>,
    /// The applied end of each partition of `__mqtt_sessions`.
    sessions: Vec<Offset>,
    offline_count: usize,
}

pub(super) struct CountInputs {
    versions: Versions,
    /// The ends of each partition when the count first needed them. `None` if the leader has not
    /// answered.
    ends: BTreeMap<PartitionId, Option<Ends>>,
    /// The node's uptime from which the count is outdated in any case.
    valid_until: Duration,
}

impl Versions {
    fn of(admin: &SessionAdmin) -> Self {
        let parts = admin.sessions.owners.parts().iter();
        Self {
            image: admin.core.image().version,
            rules: admin.rules.as_ref().map(|rules| rules.version()),
            sessions: parts.map(|part| part.applied_end()).collect(),
            offline_count: admin.sessions.offline_count(),
        }
    }
}

impl CountInputs {
    /// Notes the state at the start of a count.
    pub(super) fn new(admin: &SessionAdmin) -> Self {
        Self {
            versions: Versions::of(admin),
            ends: BTreeMap::new(),
            valid_until: Duration::MAX,
        }
    }

    /// Returns the same ends of a partition for all sessions of the count.
    pub(super) async fn ends(&mut self, admin: &SessionAdmin, id: PartitionId) -> Option<Ends> {
        match self.ends.entry(id) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(unknown) => {
                // If the count times out here, the next session does not wait for the same leader.
                let ends = unknown.insert(None);
                *ends = admin.core.routing.leader_ends(id).await.ok();
                *ends
            }
        }
    }

    pub(super) fn expire_at(&mut self, uptime: Duration) {
        self.valid_until = self.valid_until.min(uptime);
    }

    /// Whether a new count would have the same result.
    pub(super) async fn are_current(&self, admin: &SessionAdmin) -> bool {
        if admin.core.env.uptime() >= self.valid_until || self.versions != Versions::of(admin) {
            return false;
        }
        let readable = |ends: Ends| (ends.log_start, ends.stable_end, ends.committed_end);
        for (id, known) in &self.ends {
            if admin.core.routing.leader_ends(*id).await.ok().map(readable) != known.map(readable) {
                return false;
            }
        }
        true
    }
}
