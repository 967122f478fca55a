//! Visits the offline sessions that this node is responsible for, for the background counts.
//!
//! A listing merges the client ids of all partitions, and then looks each session up. A count needs
//! no order, so this module walks one partition's table after the other, and decodes each parked
//! session where it finds the records.

use std::{ops::Bound, sync::Arc, time::Duration};

use mainstem_config::DORMANT_AFTER_MS;

use super::inputs::CountInputs;
use crate::session::{
    state::SessionEntry,
    store::{
        Sessions,
        keeping::KeeperRule,
        owners::SessionsPartition,
        restore::ReplayedSession,
        table::{ALWAYS, StoredSession},
    },
};

/// The number of stored sessions that are examined while the table's lock is held.
const STEP: usize = 64;
/// The number of decoded subscriptions after which a step ends early.
const STEP_SUBSCRIPTIONS_MAX: usize = 256;

enum Found {
    Loaded(Arc<SessionEntry>),
    Parked(Arc<str>, Box<ReplayedSession>),
}

/// An iterator over this node's offline sessions. A parked session comes as a private copy.
pub(super) struct OfflineSessions<'a> {
    sessions: &'a Sessions,
    /// The partitions of `__mqtt_sessions` that are not finished, beginning with the current one.
    parts: &'a [SessionsPartition],
    /// The last examined client id of the current partition.
    after: Option<Arc<str>>,
    /// The number of dormant sessions that [`Self::step_recent`] has skipped.
    pub(super) dormant: usize,
}

impl<'a> OfflineSessions<'a> {
    pub(super) fn new(sessions: &'a Sessions) -> Self {
        let has_none = sessions.offline_count() == 0;
        Self {
            sessions,
            parts: if has_none {
                &[]
            } else {
                sessions.owners.parts()
            },
            after: None,
            dormant: 0,
        }
    }

    /// Like [`Self::step_where`], for the sessions that are not dormant. The count of `inputs` becomes
    /// outdated when another session turns dormant.
    pub(super) fn step_recent(
        &mut self,
        inputs: &mut CountInputs,
    ) -> Option<Vec<Arc<SessionEntry>>> {
        let env = &self.sessions.core.env;
        let time = env.timeline();
        let uptime = env.uptime();

        let mut dormant = 0;
        let entries = self.step_where(|_, stored| {
            let since_ms = stored.offline_since_ms();
            let age_ms = since_ms.map_or(0, |since_ms| time.age_ms(since_ms));
            let Ok(left_ms) = u64::try_from(DORMANT_AFTER_MS.saturating_sub(age_ms)) else {
                dormant += 1;
                return false;
            };
            inputs.expire_at(uptime.saturating_add(Duration::from_millis(left_ms)));
            true
        });

        self.dormant += dormant;
        entries
    }

    /// Returns the offline sessions among the next few stored sessions, or `None` at the end. Skips a
    /// session without decoding it unless `is_wanted` accepts the client id and the stored records.
    pub(super) fn step_where(
        &mut self,
        is_wanted: impl FnMut(&Arc<str>, &StoredSession) -> bool,
    ) -> Option<Vec<Arc<SessionEntry>>> {
        let (part, later) = self.parts.split_first()?;
        let found = self.read(part, is_wanted);
        if self.after.is_none() {
            self.parts = later;
        }
        let entries = found.into_iter().map(|found| match found {
            Found::Loaded(entry) => entry,
            Found::Parked(client, parked) => {
                let state = self.sessions.rebuild(&client, *parked);
                Arc::new(SessionEntry::new(0, client, state))
            }
        });
        let is_offline = |entry: &Arc<SessionEntry>| {
            let state = entry.state.lock();
            !state.is_online() && !state.is_over()
        };
        Some(entries.filter(is_offline).collect())
    }

    fn read(
        &mut self,
        part: &SessionsPartition,
        mut is_wanted: impl FnMut(&Arc<str>, &StoredSession) -> bool,
    ) -> Vec<Found> {
        let keeping = KeeperRule::of(self.sessions, part);
        let after = self.after.take();
        let from = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);

        let mut found = Vec::new();
        let mut subscriptions = 0;
        let known = part.known.lock();
        for (client, stored) in known.table.sessions(from).take(STEP) {
            self.after = Some(client.clone());
            if !keeping.keeps(stored) || !is_wanted(client, stored) {
                continue;
            }

            // An entry is removed only after its records are applied, which the lock prevents.
            if let Some(entry) = self.sessions.entries.get(client) {
                found.push(Found::Loaded(entry));
            } else if stored.due() != Some(ALWAYS) && !known.has_ended(client, stored) {
                let parked = ReplayedSession::decode(&known.table, client, stored);
                subscriptions += parked.subscription_count();
                found.push(Found::Parked(client.clone(), Box::new(parked)));
            }
            if subscriptions >= STEP_SUBSCRIPTIONS_MAX {
                break;
            }
        }

        found
    }
}
