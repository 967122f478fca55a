//! The rebalance of a classic group, from its start to the next generation, and all timeouts.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;

use super::{
    Clocks, GroupState, JoinPhase, Machine, Member, REARM_MIN, StorePurpose, types::Expired,
};
use crate::groups::requests::{JoinAnswer, SyncAnswer};

// === impl Machine ===

impl Machine {
    /// Acts on every deadline that has passed.
    pub(crate) fn tick(&mut self, now: Clocks) {
        self.pending.retain(|_, deadline| *deadline > now.mono);
        let dead: Vec<String> = self
            .members
            .values()
            .filter(|member| member.session_deadline().is_some_and(|at| at <= now.mono))
            .map(|member| member.id.clone())
            .collect();
        for id in &dead {
            // A client whose first join timed out is told to rejoin, if the client is still
            // connected.
            self.expire(id, "session_timeout");
        }

        if dead.is_empty() {
            // The rebalance may have waited only for a pending member.
            self.try_complete(now);
        } else {
            self.settle(now);
        }

        if let Some(phase) = self.join_phase
            && phase.deadline <= now.mono
        {
            self.join_phase_over(now, phase);
        }
        if self.sync_deadline.is_some_and(|at| at <= now.mono) {
            self.sync_phase_over(now);
        }
    }

    /// Starts a rebalance, or checks whether the current rebalance can complete.
    pub(super) fn rebalance(&mut self, now: Clocks) {
        match self.state {
            GroupState::Empty | GroupState::CompletingRebalance | GroupState::Stable => {
                self.prepare(now);
            }
            GroupState::PreparingRebalance => self.try_complete(now),
            GroupState::Dead => {}
        }
    }

    /// Rebalances the remaining members after members were removed.
    pub(super) fn settle(&mut self, now: Clocks) {
        match self.state {
            GroupState::CompletingRebalance | GroupState::Stable => self.prepare(now),
            GroupState::PreparingRebalance => self.try_complete(now),
            GroupState::Empty | GroupState::Dead => {}
        }
    }

    fn prepare(&mut self, now: Clocks) {
        let was_empty = self.state == GroupState::Empty;
        self.sync_deadline = None;
        self.enter(GroupState::PreparingRebalance, now);
        self.out.rebalances += 1;
        self.reject_syncs(now, ErrorCode::RebalanceInProgress);

        let timeout = self.rebalance_timeout();
        let delay = self.settings.initial_rebalance_delay;
        let (wait, extension) = if was_empty {
            (delay, Some(timeout.saturating_sub(delay)))
        } else {
            (timeout, None)
        };
        let phase = JoinPhase {
            deadline: now.mono.saturating_add(wait),
            extension,
            new_member_added: false,
        };
        self.join_phase = Some(phase);
        self.out.wake_at(phase.deadline);
        if was_empty && delay.is_zero() {
            self.complete(now);
        } else {
            self.try_complete(now);
        }
    }

    /// Fails every SyncGroup that waits for an assignment of the old generation, so that the
    /// members rejoin.
    pub(super) fn reject_syncs(&mut self, now: Clocks, error: ErrorCode) {
        let mut waiting = Vec::new();
        for member in self.members.values_mut() {
            member.owes_sync = false;
            if let Some(token) = member.awaiting_sync.take() {
                self.out.sync(token, SyncAnswer::rejected(error));
                waiting.push(member.id.clone());
            }
        }
        for id in waiting {
            self.touch(now, &id);
        }
    }

    /// Completes the join phase if no member is missing. Only time ends an initial phase, because
    /// other members that start at the same time are not known yet.
    pub(super) fn try_complete(&mut self, now: Clocks) {
        let initial = self
            .join_phase
            .is_some_and(|phase| phase.extension.is_some());
        if self.state == GroupState::PreparingRebalance
            && !initial
            && self.pending.is_empty()
            && self.joined_count() == self.members.len()
        {
            self.complete(now);
        }
    }

    fn join_phase_over(&mut self, now: Clocks, phase: JoinPhase) {
        let extension = phase.extension.unwrap_or(Duration::ZERO);
        if phase.new_member_added && !extension.is_zero() {
            let wait = self.settings.initial_rebalance_delay.min(extension);
            let next = JoinPhase {
                deadline: now.mono.saturating_add(wait),
                extension: Some(extension.saturating_sub(wait)),
                new_member_added: false,
            };
            self.join_phase = Some(next);
            self.out.wake_at(next.deadline);
        } else {
            self.complete(now);
        }
    }

    /// Starts the next generation with the members that have joined. An absent static member stays
    /// until its session expires.
    fn complete(&mut self, now: Clocks) {
        let absent: Vec<String> = self
            .members
            .values()
            .filter(|member| member.awaiting_join.is_none() && member.instance_id.is_none())
            .map(|member| member.id.clone())
            .collect();
        for id in absent {
            self.expire(&id, "rebalance_timeout");
        }

        if self.members.is_empty() {
            self.become_empty(now);
            return;
        }

        if !self.elect_leader_among_joined() {
            // Only absent static members are left. The group waits until their sessions expire or a
            // member joins.
            let phase = JoinPhase {
                deadline: now
                    .mono
                    .saturating_add(self.rebalance_timeout().max(REARM_MIN)),
                extension: None,
                new_member_added: false,
            };
            self.join_phase = Some(phase);
            self.out.wake_at(phase.deadline);
            return;
        }

        self.join_phase = None;
        self.generation = self.generation.saturating_add(1);
        self.protocol = self.select_protocol();
        self.enter(GroupState::CompletingRebalance, now);

        let deadline = now.mono.saturating_add(self.rebalance_timeout());
        self.sync_deadline = Some(deadline);
        self.out.wake_at(deadline);

        let ids: Vec<String> = self.members.keys().cloned().collect();
        for id in ids {
            self.enter_generation(now, &id);
        }
    }

    fn enter_generation(&mut self, now: Clocks, id: &str) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        // An absent static member stays in the group, but cannot be expected to send SyncGroup.
        member.owes_sync = member.awaiting_join.is_some();
        if let Some(token) = member.awaiting_join.take() {
            member.is_new = false;
            let answer = self.join_answer(id);
            self.out.join(token, answer);
            self.touch(now, id);
        }
    }

    fn become_empty(&mut self, now: Clocks) {
        self.join_phase = None;
        self.sync_deadline = None;
        self.generation = self.generation.saturating_add(1);
        self.protocol = None;
        self.leader = None;
        self.enter(GroupState::Empty, now);
        self.store(StorePurpose::Emptied, |_| Bytes::new());
    }

    /// Keeps or elects a leader among the members that have joined. Returns false if none has
    /// joined.
    fn elect_leader_among_joined(&mut self) -> bool {
        let standing = self
            .leader
            .as_ref()
            .and_then(|leader| self.members.get(leader));
        if standing.is_some_and(|member| member.awaiting_join.is_some()) {
            return true;
        }
        let elected = self.oldest_member(|member| member.awaiting_join.is_some());
        let found = elected.is_some();
        if found {
            self.leader = elected;
        }
        found
    }

    /// Selects the group's protocol. Each member votes for its first protocol that all members
    /// support. The most votes win, and the leader's preference breaks ties.
    pub(super) fn select_protocol(&self) -> Option<String> {
        let supported = |name: &str| self.members.values().all(|member| member.supports(name));
        let mut votes: BTreeMap<&str, usize> = BTreeMap::new();
        for member in self.members.values() {
            let vote = member.protocols.iter().find(|(name, _)| supported(name));
            if let Some((name, _)) = vote {
                *votes.entry(name).or_default() += 1;
            }
        }
        let leader = self
            .leader
            .as_ref()
            .and_then(|leader| self.members.get(leader));
        let rank = |name: &str| {
            leader.and_then(|member| member.protocols.iter().position(|(known, _)| known == name))
        };
        votes
            .into_iter()
            .max_by_key(|(name, count)| (*count, std::cmp::Reverse(rank(name))))
            .map(|(name, _)| name.to_owned())
    }

    fn sync_phase_over(&mut self, now: Clocks) {
        self.sync_deadline = None;
        if !matches!(
            self.state,
            GroupState::CompletingRebalance | GroupState::Stable
        ) {
            return;
        }
        let late: Vec<String> = self
            .members
            .values()
            .filter(|member| member.owes_sync)
            .map(|member| member.id.clone())
            .collect();
        for id in &late {
            self.expire(id, "sync_timeout");
        }
        if !late.is_empty() {
            self.settle(now);
        }
    }

    fn expire(&mut self, id: &str, reason: &'static str) {
        if let Some(member) = self.members.get(id) {
            self.out.expired.push(Expired {
                member_id: member.id.clone(),
                client_id: member.client_id.clone(),
                reason,
            });
        }
        self.remove_member(id, ErrorCode::UnknownMemberId);
    }

    /// Removes a member and fails its waiting requests with `error`. The caller then
    /// [settles](Self::settle).
    pub(super) fn remove_member(&mut self, id: &str, error: ErrorCode) {
        let Some(member) = self.members.remove(id) else {
            return;
        };
        if let Some(token) = member.awaiting_join {
            self.out.join(token, JoinAnswer::rejected(error, ""));
        }
        if let Some(token) = member.awaiting_sync {
            self.out.sync(token, SyncAnswer::rejected(error));
        }
        if let Some(instance) = &member.instance_id {
            self.static_members.remove(instance);
        }
        if self.is_leader(id) {
            self.leader = self.oldest_member(|_| true);
        }
    }

    pub(super) fn joined_count(&self) -> usize {
        let joined = |member: &&Member| member.awaiting_join.is_some();
        self.members.values().filter(joined).count()
    }

    /// The longest rebalance timeout of any member.
    fn rebalance_timeout(&self) -> Duration {
        self.members
            .values()
            .map(|member| member.rebalance_timeout)
            .max()
            .unwrap_or(Duration::ZERO)
    }
}
