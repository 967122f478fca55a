//! The classic machine's side of a conversion to or from a consumer group.

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;

use super::{Clocks, Machine, Snapshot, SnapshotMember};

// === impl Machine ===

impl Machine {
    /// Returns each member with its last assignment and all supported protocols.
    pub(crate) fn export(&self) -> Vec<(SnapshotMember, Vec<(String, Bytes)>)> {
        let members = self.members.values().map(|member| {
            let first = member.protocols.first().map_or("", |(name, _)| name);
            let stored = member.snapshot(first, member.assignment.clone());
            (stored, member.protocols.clone())
        });
        members.collect()
    }

    /// Replaces the machine with the group of `snapshot`, or with a new group. Waiting requests
    /// fail with `error`, and the results of stores in flight are ignored.
    pub(crate) fn replace(&mut self, now: Clocks, snapshot: Option<Snapshot>, error: ErrorCode) {
        self.abandon(error);
        let mut next = match snapshot {
            Some(snapshot) => Self::restore(self.settings, now, snapshot),
            None => Self::new(self.settings, now.wall_ms),
        };
        if self.state == super::GroupState::Dead {
            next.kill();
        }
        next.next_store = self.next_store;
        next.out.effects = std::mem::take(&mut self.out.effects);
        *self = next;
    }
}
