//! JoinGroup.

use mainstem_broker_core::ErrorCode;

use super::{
    CONSUMER_PROTOCOL_TYPE, Clocks, GroupState, MEMBER_PROTOCOLS_MAX, Machine, Member,
    PENDING_MEMBERS_MAX, StorePurpose, Token,
};
use crate::groups::{
    requests::{JoinAnswer, JoinRequest, SyncAnswer},
    subscription,
};

/// A join that failed immediately, with the error and the member id for the answer.
struct Rejected(ErrorCode, String);

// === impl Machine ===

impl Machine {
    /// Handles a JoinGroup. `new_member_id` is used if the coordinator has to create an id. `token`
    /// is answered immediately or when the rebalance completes.
    pub(crate) fn join(
        &mut self,
        now: Clocks,
        token: Token,
        request: &JoinRequest,
        new_member_id: String,
    ) {
        if let Err(Rejected(error, member_id)) = self.try_join(now, token, request, new_member_id) {
            self.out.join(token, JoinAnswer::rejected(error, member_id));
        }
    }

    /// On `Ok`, the token has been answered or is waiting.
    fn try_join(
        &mut self,
        now: Clocks,
        token: Token,
        request: &JoinRequest,
        new_member_id: String,
    ) -> Result<(), Rejected> {
        let rejected = |error| Rejected(error, request.member_id.clone());
        self.settings
            .check_session_timeout(request.session_timeout_ms)
            .map_err(rejected)?;
        if request.protocols.len() > MEMBER_PROTOCOLS_MAX {
            return Err(rejected(ErrorCode::InvalidRequest));
        }
        if self.state == GroupState::Dead {
            return Err(rejected(ErrorCode::CoordinatorNotAvailable));
        }

        // A non-member must not change the group, not even by exceeding the size limit.
        let is_pending = self.pending.contains_key(&request.member_id);
        if !request.member_id.is_empty() && !is_pending {
            self.check_member(&request.member_id, request.instance_id.as_deref())
                .map_err(rejected)?;
        }
        if is_pending && request.instance_id.is_some() {
            // Static members never get a pending id.
            return Err(rejected(ErrorCode::UnknownMemberId));
        }

        if !self.has_room_for(request) {
            if !request.member_id.is_empty() {
                self.pending.remove(&request.member_id);
                self.remove_member(&request.member_id, ErrorCode::GroupMaxSizeReached);
                self.settle(now);
            }
            return Err(Rejected(ErrorCode::GroupMaxSizeReached, String::new()));
        }
        if !self.is_compatible(request) {
            return Err(rejected(ErrorCode::InconsistentGroupProtocol));
        }

        if request.member_id.is_empty() {
            self.join_without_id(now, token, request, new_member_id)
        } else if is_pending {
            self.add_member(now, token, request, request.member_id.clone());
            Ok(())
        } else {
            self.join_again(now, token, request);
            Ok(())
        }
    }

    /// Applies `group.max.size`. While a rebalance is being prepared, only the members that have
    /// rejoined count, so a member that rejoins too late is removed.
    fn has_room_for(&self, request: &JoinRequest) -> bool {
        let replaces = request.member_id.is_empty()
            && request
                .instance_id
                .as_ref()
                .is_some_and(|instance| self.static_members.contains_key(instance));
        let member = self.members.get(&request.member_id);
        match self.state {
            _ if replaces => true,
            GroupState::Empty | GroupState::Dead => self.settings.size_max > 0,
            GroupState::PreparingRebalance => {
                member.is_some_and(|member| member.awaiting_join.is_some())
                    || self.joined_count() < self.settings.size_max
            }
            GroupState::CompletingRebalance | GroupState::Stable => {
                member.is_some() || self.members.len() < self.settings.size_max
            }
        }
    }

    /// Whether the request has the group's protocol type, and a protocol that all members support.
    fn is_compatible(&self, request: &JoinRequest) -> bool {
        if request.protocol_type.is_empty() || request.protocols.is_empty() {
            return false;
        }
        if self.members.is_empty() {
            return true;
        }
        self.protocol_type.as_ref() == Some(&request.protocol_type)
            && request
                .protocols
                .iter()
                .any(|(name, _)| self.members.values().all(|member| member.supports(name)))
    }

    fn join_without_id(
        &mut self,
        now: Clocks,
        token: Token,
        request: &JoinRequest,
        new_member_id: String,
    ) -> Result<(), Rejected> {
        let holder = request
            .instance_id
            .as_ref()
            .and_then(|instance| self.static_members.get(instance))
            .and_then(|id| self.members.remove(id));
        if let Some(holder) = holder {
            self.replace_static(now, token, request, holder, new_member_id);
            return Ok(());
        }

        if request.instance_id.is_some() || !request.require_member_id {
            self.add_member(now, token, request, new_member_id);
            return Ok(());
        }

        // KIP-394: a client whose first answer gets lost must not leave a member behind.
        if self.pending.len() >= PENDING_MEMBERS_MAX {
            return Err(Rejected(ErrorCode::GroupMaxSizeReached, String::new()));
        }

        let timeout_ms = u64::try_from(request.session_timeout_ms).unwrap_or(0);
        let timeout = std::time::Duration::from_millis(timeout_ms);
        let deadline = now.mono.saturating_add(timeout);
        self.pending.insert(new_member_id.clone(), deadline);
        self.out.wake_at(deadline);
        Err(Rejected(ErrorCode::MemberIdRequired, new_member_id))
    }

    fn add_member(&mut self, now: Clocks, token: Token, request: &JoinRequest, id: String) {
        self.pending.remove(&id);
        if self.members.is_empty() {
            self.protocol_type = Some(request.protocol_type.clone());
        }
        let mut member = Member::new(id.clone(), request, self.next_arrival);
        self.next_arrival += 1;
        member.awaiting_join = Some(token);
        if let Some(instance) = &member.instance_id {
            self.static_members.insert(instance.clone(), id.clone());
        }
        self.members.insert(id.clone(), member);
        self.leader.get_or_insert_with(|| id.clone());
        if let Some(phase) = &mut self.join_phase {
            phase.new_member_added = true;
        }
        self.touch(now, &id);
        self.rebalance(now);
    }

    /// Handles a JoinGroup from a known member.
    fn join_again(&mut self, now: Clocks, token: Token, request: &JoinRequest) {
        let id = &request.member_id;
        let same = self
            .members
            .get(id)
            .is_some_and(|member| member.has_protocols(&request.protocols));
        let only_repeats = match self.state {
            // The member may have missed the answer to its last join.
            GroupState::CompletingRebalance => same,
            // The leader rejoins with unchanged metadata when something else has changed, such as
            // the subscribed topics.
            GroupState::Stable => same && !self.is_leader(id),
            _ => false,
        };
        if only_repeats {
            self.touch(now, id);
            self.out.join(token, self.join_answer(id));
            return;
        }

        if let Some(member) = self.members.get_mut(id) {
            member.update(request);
            if let Some(older) = member.awaiting_join.replace(token) {
                // The client gave up on the older request, which must still be answered.
                let error = ErrorCode::RebalanceInProgress;
                self.out
                    .join(older, JoinAnswer::rejected(error, id.clone()));
            }
        }

        self.touch(now, id);
        self.rebalance(now);
    }

    /// Handles a static member that joins without a member id. The previous holder of the instance
    /// id is fenced, and replaced under the new member id. The caller has already removed the
    /// holder, `member`, from `members`.
    fn replace_static(
        &mut self,
        now: Clocks,
        token: Token,
        request: &JoinRequest,
        mut member: Member,
        new_id: String,
    ) {
        let fenced = ErrorCode::FencedInstanceId;
        if let Some(older) = member.awaiting_join.take() {
            self.out
                .join(older, JoinAnswer::rejected(fenced, member.id.clone()));
        }
        if let Some(older) = member.awaiting_sync.take() {
            self.out.sync(older, SyncAnswer::rejected(fenced));
        }
        let before = member.clone();
        let leader_before = self.leader.clone();
        if self.is_leader(&before.id) {
            self.leader = Some(new_id.clone());
        }
        if let Some(instance) = &member.instance_id {
            self.static_members.insert(instance.clone(), new_id.clone());
        }
        member.id.clone_from(&new_id);
        member.update(request);
        member.awaiting_join = Some(token);
        let has_changed_topics = self.has_changed_topics(&before, &member);
        self.members.insert(new_id.clone(), member);
        self.touch(now, &new_id);

        // In the other states, the leader may already have the old id, or a rebalance is being
        // prepared.
        let stays = self.state == GroupState::Stable
            && !has_changed_topics
            && self.select_protocol() == self.protocol;
        if !stays {
            self.rebalance(now);
            return;
        }
        let purpose = StorePurpose::StaticReplaced {
            generation: self.generation,
            token,
            before: Box::new(before),
            member_id: new_id,
            leader_before,
            supports_skip_assignment: request.supports_skip_assignment,
        };
        self.store(purpose, |member| member.assignment.clone());
    }

    /// Whether a consumer returned with other topics, which invalidates the group's assignment. The
    /// raw metadata is not compared, because it also lists the partitions that the consumer owned
    /// before.
    fn has_changed_topics(&self, before: &Member, after: &Member) -> bool {
        if self.protocol_type.as_deref() != Some(CONSUMER_PROTOCOL_TYPE) {
            return false;
        }
        let topics = |member: &Member| {
            let protocol = self.protocol.as_deref()?;
            subscription::topics(&member.metadata(protocol)?)
        };
        match (topics(before), topics(after)) {
            (Some(before), Some(after)) => before != after,
            _ => false,
        }
    }
}
