//! ConsumerGroupHeartbeat: joining, leaving, fencing and changes of subscription.
//!
//! Every check comes before the first change, so a rejected request leaves the group as it was.

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_core::ErrorCode;
use mainstem_config::Assignor;

use super::{
    ConsumerGroup, ConsumerHeartbeat, ConsumerHeartbeatAnswer, Context, GroupError, ResolvedRegex,
    ShareHeartbeat,
    state::{Member, MemberAssignment, Profile, Progress, since, sorted},
};
use crate::groups::membership::TEXT_BYTES_MAX;

/// The epoch with which a member joins.
const JOIN_EPOCH: i32 = 0;
/// The epoch with which a member leaves.
const LEAVE_EPOCH: i32 = -1;
/// The epoch of a static member that has left and keeps its partitions for its session timeout.
const STATIC_LEAVE_EPOCH: i32 = -2;

/// The most topics that a member may name.
const TOPICS_MAX: usize = 20_000;
/// The most bytes of a member's topic names, and of a classic member's subscriptions.
pub(super) const SUBSCRIPTION_BYTES_MAX: usize = 1 << 20;
/// The most distinct regular expressions in a group.
const REGEXES_MAX: usize = 1000;
/// The most topics, named or matched, summed over a group's distinct subscriptions. This limit
/// bounds the work of an assignment.
const GROUP_TOPICS_MAX: usize = 200_000;

/// The longest id of a member of a share group, as in Kafka: the text of a UUID.
const SHARE_MEMBER_ID_BYTES_MAX: usize = 36;

// === impl ShareHeartbeat ===

impl ShareHeartbeat {
    /// Validates the request and converts it to the heartbeat of a consumer that owns no
    /// partitions, and so never revokes any.
    pub(crate) fn checked(self) -> Result<ConsumerHeartbeat, GroupError> {
        let invalid = |message: String| Err(GroupError::new(ErrorCode::InvalidRequest, message));
        if !(1..=SHARE_MEMBER_ID_BYTES_MAX).contains(&self.member_id.len()) {
            return invalid(format!(
                "the member id must have 1 to {SHARE_MEMBER_ID_BYTES_MAX} bytes"
            ));
        }
        if self.epoch < LEAVE_EPOCH {
            return invalid(format!("invalid member epoch {}", self.epoch));
        }
        if self.epoch == JOIN_EPOCH && self.topics.as_ref().is_none_or(Vec::is_empty) {
            return invalid(format!("member epoch {JOIN_EPOCH} requires topic names"));
        }

        let request = ConsumerHeartbeat {
            group: self.group,
            member_id: self.member_id,
            epoch: self.epoch,
            rack_id: self.rack_id,
            rebalance_timeout_ms: Some(0),
            topics: self.topics,
            owned: Some(Vec::new()),
            client_id: self.client_id,
            client_host: self.client_host,
            ..ConsumerHeartbeat::default()
        };
        request.check(&[])?;
        Ok(request)
    }
}

// === impl ConsumerHeartbeat ===

impl ConsumerHeartbeat {
    /// Validates the fields that do not depend on the group. `assignors` lists the assignors that
    /// the broker offers.
    pub fn check(&self, assignors: &[Assignor]) -> Result<(), GroupError> {
        let invalid = |message: String| Err(GroupError::new(ErrorCode::InvalidRequest, message));

        // A member may join without an id.
        let has_id = !self.member_id.is_empty() || self.epoch != JOIN_EPOCH;
        let member_id = if has_id { Some(&self.member_id) } else { None };
        let texts = [
            ("member id", member_id),
            ("group id", Some(&self.group)),
            ("instance id", self.instance_id.as_ref()),
            ("rack id", self.rack_id.as_ref()),
        ];
        for (what, text) in texts {
            if text.is_some_and(|text| text.trim().is_empty() || text.len() > TEXT_BYTES_MAX) {
                return invalid(format!(
                    "the {what} must not be blank or longer than {TEXT_BYTES_MAX} bytes"
                ));
            }
        }

        if let Some(missing) = self.missing() {
            return invalid(format!("member epoch {} requires {missing}", self.epoch));
        }
        if self.epoch < STATIC_LEAVE_EPOCH {
            return invalid(format!("invalid member epoch {}", self.epoch));
        }

        let topics = self.topics.as_deref().unwrap_or_default();
        let bytes: usize = topics.iter().map(String::len).sum();
        if topics.len() > TOPICS_MAX || bytes > SUBSCRIPTION_BYTES_MAX {
            return invalid(format!(
                "a member may subscribe to at most {TOPICS_MAX} topics, with names of \
                 {SUBSCRIPTION_BYTES_MAX} bytes in all"
            ));
        }

        let offered = || assignors.iter().map(|assignor| assignor.name());
        match &self.assignor {
            Some(name) if !offered().any(|known| known == name) => {
                let offered = offered().collect::<Vec<_>>().join(", ");
                let message = format!("unsupported assignor: expected one of {offered}");
                Err(GroupError::new(ErrorCode::UnsupportedAssignor, message))
            }
            _ => Ok(()),
        }
    }

    /// Names a field that the request's epoch requires and that is missing.
    fn missing(&self) -> Option<&'static str> {
        match self.epoch {
            JOIN_EPOCH if self.rebalance_timeout_ms.is_none() => Some("a rebalance timeout"),
            JOIN_EPOCH if !self.owned.as_ref().is_some_and(Vec::is_empty) => {
                Some("an empty list of owned partitions")
            }
            JOIN_EPOCH if self.topics.is_none() && self.regex.is_none() => {
                Some("topic names or a regular expression")
            }
            STATIC_LEAVE_EPOCH if self.instance_id.is_none() => Some("an instance id"),
            _ => None,
        }
    }

    /// Sorts the request's lists in advance, because sorting is too slow to do under the group's
    /// lock.
    pub(crate) fn sort(&mut self) {
        self.topics = self.topics.take().map(sorted);
        self.owned = self.owned.take().map(sorted);
        if let Some(resolved) = &mut self.resolved {
            resolved.topics.sort_unstable();
        }
    }

    /// Whether the member joins, which may create the group.
    pub(crate) fn is_join(&self) -> bool {
        self.epoch == JOIN_EPOCH
    }

    /// Whether the request has the member's whole state, as after any error.
    fn is_full(&self) -> bool {
        self.rebalance_timeout_ms.is_some()
            && (self.topics.is_some() || self.regex.is_some())
            && self.owned.is_some()
    }

    fn applied_to(&self, before: &Profile) -> Profile {
        let topics = self.topics.clone().map(Arc::new);
        let assignor = self.assignor.as_deref().and_then(Assignor::from_name);
        Profile {
            instance_id: self
                .instance_id
                .clone()
                .or_else(|| before.instance_id.clone()),
            rack_id: self.rack_id.clone().or_else(|| before.rack_id.clone()),
            client_id: self.client_id.clone(),
            client_host: self.client_host.clone(),
            topics: topics.unwrap_or_else(|| before.topics.clone()),
            regex: self
                .regex
                .as_deref()
                .map_or_else(|| before.regex.clone(), Arc::from),
            rebalance_timeout_ms: self
                .rebalance_timeout_ms
                .unwrap_or(before.rebalance_timeout_ms),
            assignor: assignor.or(before.assignor),
            classic: None,
        }
    }
}

// === impl ConsumerGroup ===

impl ConsumerGroup {
    /// Handles a heartbeat that is checked and sorted, and has a member id.
    pub(crate) fn heartbeat(
        &mut self,
        context: &Context,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatAnswer, GroupError> {
        let id = &*request.member_id;
        let instance_id = request.instance_id.as_deref();
        if request.epoch < JOIN_EPOCH {
            return self.leave(context, request);
        }
        self.check_regex_count(request)?;
        let (known, profile) = match self.predecessor(id, instance_id) {
            Some((known, member)) => (Some(&**known), request.applied_to(&member.profile)),
            None => (None, request.applied_to(&Profile::default())),
        };
        self.check_topic_count(known, profile.subscription(), request.resolved.as_ref())?;
        if request.is_join() {
            self.admit(context, id, instance_id, false)?;
        } else {
            check_epoch(self.state.identify(id, instance_id)?, request)?;
        }
        let before = self.state.member(id)?.clone();
        let mut is_outdated = self.set_profile(context, id, profile);
        if let Some(resolved) = &request.resolved {
            is_outdated |= self.set_regex(id, resolved);
        }
        self.refresh(context, is_outdated);
        self.reconcile(context, id, request.owned.as_deref());

        let current = self.state.member(id)?.current.clone();
        self.touch(context, id);
        // Each revocation has the whole rebalance timeout.
        if current.epoch != before.current.epoch || current.revoking != before.current.revoking {
            self.end_rebalance(id);
        }
        match current.progress {
            Progress::Unrevoked => self.await_rebalance(context, id),
            Progress::Stable | Progress::Unreleased => self.end_rebalance(id),
        }
        let is_unknown = request.is_full()
            || request.epoch != before.current.epoch
            || current.assigned != before.current.assigned;
        Ok(ConsumerHeartbeatAnswer {
            member_id: request.member_id.clone(),
            epoch: current.epoch,
            heartbeat_interval_ms: context.heartbeat_interval_ms,
            assignment: is_unknown.then(|| current.assigned_partitions()),
        })
    }

    fn leave(
        &mut self,
        context: &Context,
        request: &ConsumerHeartbeat,
    ) -> Result<ConsumerHeartbeatAnswer, GroupError> {
        let id = &*request.member_id;
        let member = self.state.identify(id, request.instance_id.as_deref())?;

        if request.epoch == LEAVE_EPOCH {
            self.remove(id);
            self.refresh(context, true);
        } else {
            // The successor starts at epoch 0, and owns no partition to revoke.
            let assigned = member.current.assigned.iter();
            let current = MemberAssignment {
                epoch: STATIC_LEAVE_EPOCH,
                previous_epoch: member.current.previous_epoch,
                progress: member.current.progress,
                assigned: assigned.map(|(id, _)| (*id, JOIN_EPOCH)).collect(),
                revoking: Vec::new(),
            };
            self.set_current(id, current);
            self.end_rebalance(id);
        }

        Ok(ConsumerHeartbeatAnswer {
            member_id: request.member_id.clone(),
            epoch: request.epoch,
            heartbeat_interval_ms: 0,
            assignment: None,
        })
    }

    /// Adds `id` to the group, unless `id` is a member already. A static member takes over from its
    /// predecessor. The predecessor must have left, unless either member is classic: a classic
    /// static member does not announce that it leaves.
    pub(super) fn admit(
        &mut self,
        context: &Context,
        id: &str,
        instance_id: Option<&str>,
        is_classic: bool,
    ) -> Result<(), GroupError> {
        let is_member = self.state.members.contains_key(id);
        let holder = instance_id.and_then(|instance| self.state.static_member(instance));
        let member = match holder {
            None if is_member => return Ok(()),
            None => {
                self.check_room(context)?;
                Member::default()
            }
            Some((holder, member)) => {
                let has_left = member.current.epoch == STATIC_LEAVE_EPOCH;
                if **holder == *id && !has_left {
                    return Ok(());
                }
                if !has_left && !is_classic && !member.is_classic() {
                    return Err(ErrorCode::UnreleasedInstanceId.into());
                }
                if is_member && **holder != *id {
                    let message = "the member id belongs to a member with another instance id";
                    return Err(GroupError::new(ErrorCode::InvalidRequest, message));
                }

                let holder = holder.clone();
                let mut member = member.clone();
                self.remove(&holder);
                let current = Arc::make_mut(&mut member.current);
                (current.epoch, current.previous_epoch) = (JOIN_EPOCH, JOIN_EPOCH);
                member
            }
        };

        self.edit().members.insert(id.into(), member);
        Ok(())
    }

    pub(super) fn check_room(&self, context: &Context) -> Result<(), GroupError> {
        if self.state.members.len() < context.size_max {
            return Ok(());
        }
        let message = format!("the group has its maximum of {} members", context.size_max);
        Err(GroupError::new(ErrorCode::GroupMaxSizeReached, message))
    }

    /// The member that a request continues or replaces.
    pub(super) fn predecessor(
        &self,
        id: &str,
        instance_id: Option<&str>,
    ) -> Option<(&Arc<str>, &Member)> {
        let member = self.state.members.get_key_value(id);
        member.or_else(|| self.state.static_member(instance_id?))
    }

    /// Checks that the group stays within [`GROUP_TOPICS_MAX`] if `subscription` replaces the
    /// subscription of the member `known`.
    pub(super) fn check_topic_count(
        &self,
        known: Option<&str>,
        subscription: (&[String], &str),
        resolved: Option<&ResolvedRegex>,
    ) -> Result<(), GroupError> {
        let members = &self.state.members;
        let before = known.and_then(|id| members.get(id));
        if resolved.is_none()
            && before.is_some_and(|member| member.profile.subscription() == subscription)
        {
            return Ok(());
        }

        let others = members.iter().filter(|(id, _)| Some(&***id) != known);
        let mut distinct: BTreeSet<_> = others
            .map(|(_, member)| member.profile.subscription())
            .collect();
        distinct.insert(subscription);

        let matched = |regex: &str| match resolved {
            Some(resolved) if resolved.regex == regex => resolved.topics.len(),
            _ => self
                .state
                .regexes
                .get(regex)
                .map_or(0, |topics| topics.len()),
        };
        let counts = distinct
            .iter()
            .map(|(topics, regex)| topics.len() + matched(regex));
        if counts.sum::<usize>() <= GROUP_TOPICS_MAX {
            return Ok(());
        }

        let message = format!(
            "the distinct subscriptions of a group may have at most {GROUP_TOPICS_MAX} topics in all"
        );
        Err(GroupError::new(ErrorCode::InvalidRequest, message))
    }

    fn check_regex_count(&self, request: &ConsumerHeartbeat) -> Result<(), GroupError> {
        let regexes = &self.state.regexes;
        let is_new = |regex: &str| !regex.is_empty() && !regexes.contains_key(regex);
        if regexes.len() >= REGEXES_MAX && request.regex.as_deref().is_some_and(is_new) {
            let message = format!("the group has its maximum of {REGEXES_MAX} regular expressions");
            return Err(GroupError::new(ErrorCode::InvalidRequest, message));
        }
        Ok(())
    }

    /// Replaces a member's profile. Returns whether the change makes the target assignment out of
    /// date.
    pub(super) fn set_profile(&mut self, context: &Context, id: &str, profile: Profile) -> bool {
        let before = match self.state.members.get(id) {
            Some(member) if *member.profile != profile => member.profile.clone(),
            _ => return false,
        };
        let assignor = self.assignor(context);
        let has_resubscribed = before.subscription() != profile.subscription();
        if let Some(member) = self.edit().members.get_mut(id) {
            member.profile = Arc::new(profile);
        }
        has_resubscribed || assignor != self.assignor(context)
    }

    /// Returns the regular expression to resolve: `requested`, or else the member's. Returns `None`
    /// if there is no expression, or the matching topics are known at the current stamp.
    pub(crate) fn unresolved_regex(
        &self,
        id: &str,
        requested: Option<&str>,
        stamp: impl FnOnce() -> u64,
    ) -> Option<String> {
        let regex = requested.or_else(|| Some(&*self.state.members.get(id)?.profile.regex))?;
        let is_due = !regex.is_empty() && self.regex_stamps.get(regex) != Some(&stamp());
        is_due.then(|| regex.to_owned())
    }

    /// Stores the topics that a member's regular expression matches. Returns whether the topics
    /// changed.
    fn set_regex(&mut self, id: &str, resolved: &ResolvedRegex) -> bool {
        let regex = match self.state.members.get(id) {
            Some(member) if *member.profile.regex == resolved.regex => member.profile.regex.clone(),
            _ => return false,
        };
        self.regex_stamps.insert(regex.clone(), resolved.stamp);
        let topics = Arc::new(resolved.topics.clone());
        let has_changed = self.state.regexes.get(&regex) != Some(&topics);
        if has_changed {
            self.edit().regexes.insert(regex, topics);
        }
        has_changed
    }
}

/// Checks the member epoch of a heartbeat. The previous epoch is accepted from a member that owns
/// nothing beyond its assignment, because the response with the current epoch may have been lost.
fn check_epoch(member: &Member, request: &ConsumerHeartbeat) -> Result<(), GroupError> {
    let current = &member.current;
    let owns_only_assigned = || {
        let is_assigned = |partition: &_| since(&current.assigned, *partition).is_some();
        request
            .owned
            .as_ref()
            .is_some_and(|owned| owned.iter().all(is_assigned))
    };
    let is_previous = request.epoch < current.epoch && request.epoch == current.previous_epoch;
    if request.epoch == current.epoch || (is_previous && owns_only_assigned()) {
        return Ok(());
    }
    let message = format!(
        "member epoch {} is fenced by epoch {}: give up all partitions and rejoin",
        request.epoch, current.epoch
    );
    Err(GroupError::new(ErrorCode::FencedMemberEpoch, message))
}
