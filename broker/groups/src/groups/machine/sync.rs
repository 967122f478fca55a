//! SyncGroup, the results of stores, Heartbeat, LeaveGroup and the validation of commits.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;

use super::{Clocks, GroupState, Machine, StoreId, StorePurpose, Token};
use crate::groups::requests::{JoinAnswer, LeaveMember, SyncAnswer, SyncRequest};

// === impl Machine ===

impl Machine {
    /// Handles a SyncGroup, in which a member asks for its assignment and the leader supplies all
    /// assignments. `token` is answered immediately or when the leader's assignment is durable.
    pub(crate) fn sync(&mut self, now: Clocks, token: Token, request: &SyncRequest) {
        let answer = match self.try_sync(now, token, request) {
            Ok(None) => return,
            Ok(Some(assignment)) => self.sync_answer(assignment),
            Err(error) => SyncAnswer::rejected(error),
        };
        self.out.sync(token, answer);
    }

    /// Returns the assignment, or `None` if the request has to wait.
    fn try_sync(
        &mut self,
        now: Clocks,
        token: Token,
        request: &SyncRequest,
    ) -> Result<Option<Bytes>, ErrorCode> {
        let id = &request.member_id;
        self.check_generation(id, request.instance_id.as_deref(), request.generation)?;

        let differs = |given: &Option<String>, ours: &Option<String>| {
            given
                .as_ref()
                .is_some_and(|given| Some(given) != ours.as_ref())
        };
        if differs(&request.protocol_type, &self.protocol_type)
            || differs(&request.protocol, &self.protocol)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        match self.state {
            GroupState::Empty | GroupState::Dead => Err(ErrorCode::UnknownMemberId),
            GroupState::PreparingRebalance => Err(ErrorCode::RebalanceInProgress),
            GroupState::CompletingRebalance => {
                self.await_assignment(token, id);
                if self.is_leader(id) && !self.is_storing_assignment() {
                    self.store_assignment(request);
                }
                Ok(None)
            }
            GroupState::Stable => {
                self.touch(now, id);
                let member = self.members.get_mut(id).ok_or(ErrorCode::UnknownMemberId)?;
                member.owes_sync = false;
                Ok(Some(member.assignment.clone()))
            }
        }
    }

    fn await_assignment(&mut self, token: Token, id: &str) {
        let Some(member) = self.members.get_mut(id) else {
            return;
        };
        member.owes_sync = false;
        if let Some(older) = member.awaiting_sync.replace(token) {
            // The client gave up on the older request, which must still be answered.
            let error = ErrorCode::RebalanceInProgress;
            self.out.sync(older, SyncAnswer::rejected(error));
        }
    }

    /// Whether this generation's assignment is being stored. The first assignment of a generation
    /// is final, so a later one is ignored.
    fn is_storing_assignment(&self) -> bool {
        self.stores.values().any(|purpose| {
            matches!(purpose, StorePurpose::Assignment { generation, .. }
                if *generation == self.generation)
        })
    }

    fn store_assignment(&mut self, request: &SyncRequest) {
        let mut assignments: BTreeMap<String, Bytes> = BTreeMap::new();
        for (id, assignment) in &request.assignments {
            if self.members.contains_key(id) {
                assignments.insert(id.clone(), assignment.clone());
            }
        }
        let given = assignments.clone();
        let purpose = StorePurpose::Assignment {
            generation: self.generation,
            assignments,
        };
        self.store(purpose, |member| {
            given.get(&member.id).cloned().unwrap_or_default()
        });
    }

    /// Handles the result of a store.
    pub(crate) fn stored(&mut self, now: Clocks, id: StoreId, result: Result<(), ErrorCode>) {
        match self.stores.remove(&id) {
            None | Some(StorePurpose::Emptied) => {}
            Some(StorePurpose::Assignment {
                generation,
                assignments,
            }) => {
                // The assignment is void if a member has joined or left in the meantime.
                if self.state == GroupState::CompletingRebalance && generation == self.generation {
                    match result {
                        Ok(()) => self.become_stable(now, &assignments),
                        Err(error) => {
                            self.reject_syncs(now, error);
                            self.rebalance(now);
                        }
                    }
                }
            }
            Some(purpose @ StorePurpose::StaticReplaced { .. }) => {
                self.static_stored(now, purpose, result);
            }
        }
    }

    fn become_stable(&mut self, now: Clocks, assignments: &BTreeMap<String, Bytes>) {
        self.enter(GroupState::Stable, now);
        let ids: Vec<String> = self.members.keys().cloned().collect();
        for id in ids {
            let assignment = assignments.get(&id).cloned().unwrap_or_default();
            let answer = self.sync_answer(assignment.clone());
            let Some(member) = self.members.get_mut(&id) else {
                continue;
            };
            member.assignment = assignment;
            if let Some(token) = member.awaiting_sync.take() {
                self.out.sync(token, answer);
                self.touch(now, &id);
            }
        }
    }

    fn static_stored(&mut self, now: Clocks, purpose: StorePurpose, result: Result<(), ErrorCode>) {
        let StorePurpose::StaticReplaced {
            generation,
            token,
            before,
            member_id,
            leader_before,
            supports_skip_assignment,
        } = purpose
        else {
            return;
        };

        // If a rebalance has started, this join waits for the rebalance like any other join.
        if self.state != GroupState::Stable || generation != self.generation {
            return;
        }

        let waits = self.members.get_mut(&member_id).is_some_and(|member| {
            let waits = member.awaiting_join == Some(token);
            if waits {
                member.awaiting_join = None;
            }
            waits
        });
        if !waits {
            return;
        }

        if let Err(error) = result {
            self.members.remove(&member_id);
            let before = *before;
            let before_id = before.id.clone();
            if self.is_leader(&member_id) {
                self.leader = Some(before_id.clone());
            }
            if let Some(instance) = &before.instance_id {
                self.static_members
                    .insert(instance.clone(), before_id.clone());
            }
            self.members.insert(before_id.clone(), before);
            self.touch(now, &before_id);
            self.out.join(token, JoinAnswer::rejected(error, ""));
            return;
        }

        let mut answer = self.join_answer(&member_id);
        if supports_skip_assignment {
            answer.skip_assignment = self.is_leader(&member_id);
        } else {
            // A client below version 9 that sees itself as leader would compute an assignment that
            // no member receives. The answer therefore names the previous leader.
            answer.leader = leader_before.unwrap_or_default();
            answer.members = Vec::new();
        }

        self.touch(now, &member_id);
        self.out.join(token, answer);
    }

    /// Handles a Heartbeat. REBALANCE_IN_PROGRESS tells the member to rejoin.
    pub(crate) fn heartbeat(
        &mut self,
        now: Clocks,
        generation: i32,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> ErrorCode {
        if let Err(error) = self.check_generation(member_id, instance_id, generation) {
            return error;
        }
        match self.state {
            GroupState::Empty | GroupState::Dead => ErrorCode::UnknownMemberId,
            GroupState::PreparingRebalance => {
                self.touch(now, member_id);
                ErrorCode::RebalanceInProgress
            }
            GroupState::CompletingRebalance | GroupState::Stable => {
                self.touch(now, member_id);
                ErrorCode::None
            }
        }
    }

    /// Handles a LeaveGroup from members or an administrator. Returns one error code for each
    /// member, in order.
    pub(crate) fn leave(
        &mut self,
        now: Clocks,
        leaving: &[LeaveMember],
    ) -> Result<Vec<ErrorCode>, ErrorCode> {
        if self.state == GroupState::Dead {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        let results: Vec<ErrorCode> = leaving
            .iter()
            .map(|member| match self.leave_one(member) {
                Ok(()) => ErrorCode::None,
                Err(error) => error,
            })
            .collect();
        if results.contains(&ErrorCode::None) {
            self.settle(now);
        }
        Ok(results)
    }

    fn leave_one(&mut self, leaving: &LeaveMember) -> Result<(), ErrorCode> {
        let instance = leaving.instance_id.as_deref();
        let id = if leaving.member_id.is_empty() {
            // Administrators know instance ids only.
            instance
                .and_then(|instance| self.static_members.get(instance))
                .cloned()
                .ok_or(ErrorCode::UnknownMemberId)?
        } else {
            leaving.member_id.clone()
        };
        if instance.is_none() && self.pending.remove(&id).is_some() {
            return Ok(());
        }
        self.check_member(&id, instance)?;
        self.remove_member(&id, ErrorCode::UnknownMemberId);
        Ok(())
    }

    /// Checks that the requester may commit offsets. A member's commit also counts as a heartbeat.
    /// Administrators, and consumers that assign partitions manually, commit without a generation,
    /// which is allowed only while the group has no members.
    pub(crate) fn check_commit(
        &mut self,
        now: Clocks,
        generation: i32,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), ErrorCode> {
        if self.state == GroupState::Dead {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        if generation < 0 && self.state == GroupState::Empty {
            return Ok(());
        }
        if generation < 0 && member_id.is_empty() && instance_id.is_none() {
            return Err(ErrorCode::UnknownMemberId);
        }
        self.check_generation(member_id, instance_id, generation)?;
        if self.state == GroupState::CompletingRebalance {
            // The member knows the generation, but no assignment is valid yet.
            return Err(ErrorCode::RebalanceInProgress);
        }
        self.touch(now, member_id);
        Ok(())
    }

    /// Checks that the requester may commit offsets in a transaction (KIP-447). A producer that
    /// names no member is fenced by its transactional id alone.
    pub(crate) fn check_transactional_commit(
        &self,
        generation: i32,
        member_id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), ErrorCode> {
        let is_anonymous = member_id.is_empty() && instance_id.is_none();
        match self.state {
            GroupState::Dead => Err(ErrorCode::CoordinatorNotAvailable),
            state if generation < 0 && (is_anonymous || state == GroupState::Empty) => Ok(()),
            _ => self.check_generation(member_id, instance_id, generation),
        }
    }

    fn check_generation(
        &self,
        member_id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Result<(), ErrorCode> {
        if self.state == GroupState::Dead {
            return Err(ErrorCode::CoordinatorNotAvailable);
        }
        self.check_member(member_id, instance_id)?;
        if generation == self.generation {
            Ok(())
        } else {
            Err(ErrorCode::IllegalGeneration)
        }
    }
}
