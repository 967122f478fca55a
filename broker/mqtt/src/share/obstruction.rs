//! Decides whether a member that has stopped reading keeps other members of its group waiting.
//!
//! Such a member is disconnected early, so that the others get its records. If all members have
//! stopped, as the replicas of a service do while their database is away, that would help nobody.
//!
//! Only the group's coordinator knows who waits. A stalled connection checks every few seconds, so
//! at another node each check asks the coordinator, and uses the answer to the previous check.

use std::time::Duration;

use mainstem_broker_core::share::MemberId;
use mainstem_config::ShareStrategy;

use super::{
    assign::Consumer,
    coordinator::Coordinator,
    group::{Group, GroupState},
    member::Member,
    members::Members,
    name::SharedFilter,
    protocol::{Event, JoinId, Request},
};
use crate::session::state::SessionEntry;

/// The time for which a coordinator's answer holds. It lasts until a connection's next check, but
/// not until the first check of a later stall.
const ANSWER_KEPT_FOR: Duration = Duration::from_secs(10);

/// A coordinator's last answer to whether another member waits behind a member.
#[derive(Debug, Clone, Copy)]
pub(super) struct ObstructionAnswer {
    obstructs: bool,
    received_at: Duration,
}

// === impl Coordinator ===

impl Coordinator {
    /// Whether another member of the group of `filter` waits for records behind the session `entry`.
    pub(crate) fn is_obstructed_by(
        &self,
        filter: &SharedFilter,
        entry: &SessionEntry,
        members: &Members,
    ) -> bool {
        let name = &*filter.name;
        let group = self.groups.lock().get(name).cloned();
        if let Some(group) = group {
            return group.is_obstructed_by(&group.state.lock(), &entry.client_id);
        }

        members
            .get(entry, filter)
            .is_some_and(|member| member.check_obstruction(self.core.env.now()))
    }
}

// === impl Member ===

impl Member {
    /// Asks the coordinator whether the member obstructs its group, and returns the last answer.
    fn check_obstruction(&self, now: Duration) -> bool {
        let state = self.state.lock();
        let Some(route) = &state.route else {
            return false;
        };

        route.send(Request::AskObstructs);
        route
            .obstruction
            .is_some_and(|answer| answer.obstructs && now < answer.received_at + ANSWER_KEPT_FOR)
    }

    pub(super) fn note_obstruction(&self, id: JoinId, obstructs: bool, now: Duration) {
        let answer = ObstructionAnswer {
            obstructs,
            received_at: now,
        };
        self.update_route(id, |route| route.obstruction = Some(answer));
    }
}

// === impl Group ===

impl Group {
    /// Tells `member` whether another member waits behind it.
    pub(super) fn answer_obstruction(&self, state: &GroupState, member: MemberId) {
        if let Some(asker) = state.members.iter().find(|one| one.id == member) {
            let obstructs = self.is_obstructed_by(state, &asker.client_id);
            asker.send(Event::Obstructs(obstructs));
        }
    }

    fn is_obstructed_by(&self, state: &GroupState, client_id: &str) -> bool {
        let is_stalled = |member: &Consumer| *member.client_id == *client_id;
        let holds_records = |member: &Consumer| !state.ledger.held_by(member.id, 0).is_empty();

        // Only round robin passes a member that has no credit.
        let stops_group =
            self.strategy != ShareStrategy::RoundRobin && !state.follower.is_caught_up();
        let withholds_records = state
            .members
            .iter()
            .any(|member| is_stalled(member) && (stops_group || holds_records(member)));
        if !withholds_records {
            return false;
        }

        state
            .members
            .iter()
            .any(|member| !is_stalled(member) && member.has_room_for(0) && !holds_records(member))
    }
}
