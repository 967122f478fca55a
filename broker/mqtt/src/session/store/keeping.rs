//! Decides which node keeps a session that has no connection, and finds the sessions that this node keeps.

use std::{ops::Bound, sync::Arc};

use mainstem_metadata::{Image, Sideline};
use mainstem_record::{Member, PartitionIndex};

use super::{
    Sessions,
    owners::SessionsPartition,
    restore::ReplayedSession,
    table::{ALWAYS, StoredSession},
};
use crate::session::state::SessionEntry;

/// The number of stored sessions that a scan examines before releasing the table's lock.
pub(crate) const SCAN_STEP: usize = 1024;

/// A snapshot of the inputs that decide which node is responsible for an offline session: the
/// brokers and whether each is live, the partitions of `__mqtt_sessions` that this node leads,
/// and the number of those that only this node has.
type ClusterView = (Vec<(Member, bool)>, Vec<PartitionIndex>, usize);

/// Decides which stored sessions of one partition of `__mqtt_sessions` this node is responsible
/// for: the node's own sessions and, on the partition's leader, the sessions without a live owner.
pub(crate) struct KeeperRule {
    image: Arc<Image>,
    me: Member,
    pub(crate) leads: bool,
}

/// Whether a session's owner is the current incarnation of a broker that is neither fenced nor behind
/// a cut. An owner behind a cut has closed its clients, and may be unable to store their wills.
pub(crate) fn is_owner_live(image: &Image, owner: Member) -> bool {
    let broker = image.brokers.get(&owner.broker);
    image.is_current(owner)
        && broker.is_some_and(|broker| !broker.fenced)
        && !image.sidelined(owner.broker).is_some_and(Sideline::is_cut)
}

// === impl KeeperRule ===

impl KeeperRule {
    pub(crate) fn of(sessions: &Sessions, part: &SessionsPartition) -> Self {
        Self {
            image: sessions.core.image(),
            me: sessions.core.me(),
            leads: sessions
                .core
                .partitions
                .leads(sessions.store.partition_id(part.index)),
        }
    }

    fn keeps_for(&self, owner: Option<Member>) -> bool {
        match owner.filter(|owner| is_owner_live(&self.image, *owner)) {
            Some(owner) => owner == self.me,
            None => self.leads,
        }
    }

    pub(crate) fn keeps(&self, stored: &StoredSession) -> bool {
        self.keeps_for(stored.claim().map(|claim| claim.owner))
    }
}

// === impl Sessions ===

impl Sessions {
    pub(crate) fn cluster_view(&self) -> ClusterView {
        let image = self.core.image();
        let brokers = image
            .brokers
            .values()
            .map(|broker| Member::new(broker.id, broker.incarnation))
            .map(|member| (member, is_owner_live(&image, member)));

        let parts = self.owners.parts();
        let led = parts
            .iter()
            .map(|part| part.index)
            .filter(|index| self.core.partitions.leads(self.store.partition_id(*index)));
        let private = parts.iter().filter(|part| self.owners.is_private(part));
        (brokers.collect(), led.collect(), private.count())
    }

    /// Returns the in-memory sessions that have no ownership claim and now need one, because this
    /// node is no longer the only replica of their partition of `__mqtt_sessions`.
    pub(crate) fn unclaimed(&self) -> Vec<Arc<SessionEntry>> {
        let owners = &self.owners;
        if owners.parts().iter().all(|part| owners.is_private(part)) {
            return Vec::new();
        }
        self.entries.find(|entry| {
            let is_claimed = entry.state.lock().claim().is_some();
            !is_claimed && !owners.is_private(owners.part_of(&entry.client_id))
        })
    }

    /// Returns the number of offline sessions that this node is responsible for.
    pub(crate) fn offline_count(&self) -> usize {
        let count = |part: &SessionsPartition| {
            let keeping = KeeperRule::of(self, part);
            let known = part.known.lock();
            known
                .table
                .offline()
                .filter(|(owner, _)| keeping.keeps_for(*owner))
                .map(|(_, count)| count)
                .sum::<usize>()
        };
        self.owners.parts().iter().map(count).sum()
    }

    /// Returns the number of the cluster's sessions that are not stored as offline.
    pub(crate) fn stored_online(&self) -> usize {
        self.owners
            .parts()
            .iter()
            .map(|part| part.known.lock().table.online())
            .sum()
    }

    /// Returns the decoded records of a client's offline session, if this node is responsible for
    /// the session and the session needs no state in memory.
    pub(crate) fn parked(&self, client: &str) -> Option<ReplayedSession> {
        let part = self.owners.part_of(client);
        let keeping = KeeperRule::of(self, part);
        let is_parked =
            |stored: &StoredSession| stored.due() != Some(ALWAYS) && keeping.keeps(stored);
        let is_parked = part.known.lock().session(client).is_some_and(is_parked);
        is_parked.then(|| self.owners.session(client))?
    }

    /// Returns the first `count` stored client ids from `from` on, for each partition of
    /// `__mqtt_sessions` in which this node is responsible for offline sessions. The ids may belong
    /// to any node's sessions.
    pub(crate) fn stored_ids(&self, from: Bound<&str>, count: usize) -> Vec<Vec<Arc<str>>> {
        let mut runs = Vec::new();
        for part in self.owners.parts() {
            let keeping = KeeperRule::of(self, part);
            let table = &part.known.lock().table;
            if table.offline().any(|(owner, _)| keeping.keeps_for(owner)) {
                let first = table.sessions(from).take(count);
                runs.push(first.map(|(client, _)| client.clone()).collect());
            }
        }
        runs
    }

    /// Returns the client ids of the offline sessions that this node is responsible for and that
    /// pass `is_wanted`, whether or not they are in memory.
    pub(crate) async fn find_offline(
        &self,
        is_wanted: impl Fn(&StoredSession) -> bool,
    ) -> Vec<Arc<str>> {
        self.find_kept(|stored| stored.is_offline() && is_wanted(stored))
            .await
    }

    /// Like [`Self::find_offline`], and includes the sessions that are stored as online.
    pub(crate) async fn find_kept(
        &self,
        is_wanted: impl Fn(&StoredSession) -> bool,
    ) -> Vec<Arc<str>> {
        let mut found = Vec::new();
        for part in self.owners.parts() {
            let keeping = KeeperRule::of(self, part);
            let mut after: Option<Arc<str>> = None;
            loop {
                let last = after.take();
                let from = last.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                for (client, stored) in part.known.lock().table.sessions(from).take(SCAN_STEP) {
                    if keeping.keeps(stored) && is_wanted(stored) {
                        found.push(client.clone());
                    }
                    after = Some(client.clone());
                }
                if after.is_none() {
                    break;
                }
                tokio::task::yield_now().await;
            }
        }
        found
    }
}
