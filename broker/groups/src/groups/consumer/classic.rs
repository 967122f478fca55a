//! JoinGroup, SyncGroup, Heartbeat and LeaveGroup in a consumer group, during a migration.
//!
//! A classic member's generation is the member epoch. JoinGroup reports the partitions that the
//! member owns and reconciles the member. SyncGroup returns the assignment. Heartbeat asks the
//! member to rejoin when the member can make progress. No member is a leader, and no request waits
//! for another member.

use std::sync::Arc;

use mainstem_broker_core::ErrorCode;
use mainstem_record::PartitionId;

use super::{
    ConsumerGroup, Context,
    heartbeat::SUBSCRIPTION_BYTES_MAX,
    messages::by_topic,
    state::{Classic, Member, Profile, Progress, sorted},
};
use crate::groups::{
    machine::{CONSUMER_PROTOCOL_TYPE, MEMBER_PROTOCOLS_MAX},
    requests::{JoinAnswer, JoinRequest, LeaveMember, SyncAnswer, SyncRequest},
    subscription::{self, NamedPartitions, Subscription},
    world::Catalog,
};

// === impl ConsumerGroup ===

impl ConsumerGroup {
    /// Handles a JoinGroup. `new_member_id` is used if the request has no member id.
    pub(crate) fn classic_join(
        &mut self,
        context: &Context,
        request: &JoinRequest,
        new_member_id: String,
    ) -> Result<JoinAnswer, ErrorCode> {
        let subscription = self.check_protocols(request)?;
        let is_new = request.member_id.is_empty();
        let instance_id = request.instance_id.as_deref();
        if is_new && instance_id.is_none() && request.require_member_id {
            self.check_room(context).map_err(|error| error.code)?;
            let error = ErrorCode::MemberIdRequired;
            return Ok(JoinAnswer::rejected(error, new_member_id));
        }

        let id = if is_new {
            new_member_id
        } else {
            request.member_id.clone()
        };
        if !is_new && instance_id.is_some() {
            self.state.identify(&id, instance_id)?;
        }

        let topics = sorted(subscription.topics);
        let known = self.predecessor(&id, instance_id).map(|(id, _)| &**id);
        self.check_topic_count(known, (topics.as_slice(), ""), None)
            .map_err(|error| error.code)?;
        self.admit(context, &id, instance_id, true)
            .map_err(|error| error.code)?;

        let owned = partition_ids(&subscription.owned, &*context.catalog);
        let profile = Profile {
            instance_id: request.instance_id.clone(),
            rack_id: subscription.rack_id,
            client_id: request.client_id.clone(),
            client_host: request.client_host.clone(),
            topics: Arc::new(topics),
            rebalance_timeout_ms: match request.rebalance_timeout_ms {
                ..0 => request.session_timeout_ms,
                timeout_ms => timeout_ms,
            },
            classic: Some(Classic {
                session_timeout_ms: request.session_timeout_ms,
                protocols: request.protocols.clone(),
            }),
            ..Profile::default()
        };

        let is_outdated = self.set_profile(context, &id, profile);
        self.refresh(context, is_outdated);
        self.reconcile(context, &id, Some(&owned));
        self.touch(context, &id);
        self.end_rebalance(&id);
        self.await_rebalance(context, &id);

        Ok(JoinAnswer {
            error: ErrorCode::None,
            generation: self.state.member(&id)?.current.epoch,
            protocol_type: Some(CONSUMER_PROTOCOL_TYPE.to_owned()),
            protocol: request.protocols.first().map(|(name, _)| name.clone()),
            leader: String::new(),
            skip_assignment: false,
            member_id: id,
            members: Vec::new(),
        })
    }

    /// Validates the protocols of a JoinGroup and returns the subscription. The classic members
    /// must keep a protocol in common, so that the group can be downgraded.
    fn check_protocols(&self, request: &JoinRequest) -> Result<Subscription, ErrorCode> {
        let protocols = &request.protocols;
        let bytes: usize = protocols.iter().map(|(_, metadata)| metadata.len()).sum();
        if protocols.len() > MEMBER_PROTOCOLS_MAX || bytes > SUBSCRIPTION_BYTES_MAX {
            return Err(ErrorCode::InvalidRequest);
        }

        let is_common = protocols.iter().any(|(name, _)| self.all_support(name));
        if !is_common || request.protocol_type != CONSUMER_PROTOCOL_TYPE {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        protocols
            .first()
            .and_then(|(_, metadata)| subscription::parse(metadata))
            .ok_or(ErrorCode::InconsistentGroupProtocol)
    }

    /// Whether every classic member has this protocol.
    pub(super) fn all_support(&self, protocol: &str) -> bool {
        self.state
            .members
            .values()
            .filter_map(|member| member.profile.classic.as_ref())
            .all(|classic| classic.metadata(protocol).is_some())
    }

    pub(crate) fn classic_sync(
        &mut self,
        context: &Context,
        request: &SyncRequest,
    ) -> Result<SyncAnswer, ErrorCode> {
        let id = &*request.member_id;
        let instance_id = request.instance_id.as_deref();
        let (member, classic) = self.classic_member(id, instance_id, request.generation)?;
        let first = classic.protocols.first();
        let (protocol, metadata) = first.ok_or(ErrorCode::InconsistentGroupProtocol)?;
        let differs = |sent: &Option<String>, own| sent.as_deref().is_some_and(|sent| sent != own);
        if differs(&request.protocol_type, CONSUMER_PROTOCOL_TYPE)
            || differs(&request.protocol, protocol)
        {
            return Err(ErrorCode::InconsistentGroupProtocol);
        }

        // This response tells a member which partitions to revoke, even if the target is outdated.
        let current = &member.current;
        if current.epoch < self.state.assignment_epoch && current.progress != Progress::Unrevoked {
            return Err(ErrorCode::RebalanceInProgress);
        }

        let topics = by_topic(&current.assigned_partitions(), &*context.catalog);
        let answer = SyncAnswer {
            error: ErrorCode::None,
            protocol_type: Some(CONSUMER_PROTOCOL_TYPE.to_owned()),
            protocol: Some(protocol.clone()),
            assignment: subscription::assignment(metadata, &topics)
                .map_err(|_| ErrorCode::UnknownServerError)?,
        };

        self.touch(context, id);
        self.end_rebalance(id);
        Ok(answer)
    }

    pub(crate) fn classic_heartbeat(
        &mut self,
        context: &Context,
        generation: i32,
        id: &str,
        instance_id: Option<&str>,
    ) -> Result<(), ErrorCode> {
        self.classic_member(id, instance_id, generation)?;
        self.touch(context, id);
        self.refresh(context, false);
        let member = self.state.member(id)?;
        let must_join = generation < self.state.epoch
            || match member.current.progress {
                Progress::Stable => false,
                Progress::Unrevoked => true,
                Progress::Unreleased => self.free_partitions(id, member).1,
            };
        if must_join {
            self.await_rebalance(context, id);
            return Err(ErrorCode::RebalanceInProgress);
        }
        Ok(())
    }

    /// Handles a LeaveGroup, and returns one error code for each member. Administrators remove
    /// members of either protocol this way.
    pub(crate) fn classic_leave(
        &mut self,
        context: &Context,
        leaving: &[LeaveMember],
    ) -> Vec<ErrorCode> {
        let results = leaving.iter().map(|member| self.leave_one(member));
        let results: Vec<_> = results.collect();
        if results.iter().any(Result::is_ok) {
            self.refresh(context, true);
        }
        results
            .into_iter()
            .map(|result| result.err().unwrap_or(ErrorCode::None))
            .collect()
    }

    fn leave_one(&mut self, leaving: &LeaveMember) -> Result<(), ErrorCode> {
        let id = match leaving.instance_id.as_deref() {
            Some(instance_id) if leaving.member_id.is_empty() => {
                let found = self.state.static_member(instance_id);
                found.ok_or(ErrorCode::UnknownMemberId)?.0.clone()
            }
            instance_id => {
                self.state.identify(&leaving.member_id, instance_id)?;
                leaving.member_id.as_str().into()
            }
        };
        self.remove(&id);
        Ok(())
    }

    fn classic_member(
        &self,
        id: &str,
        instance_id: Option<&str>,
        generation: i32,
    ) -> Result<(&Member, &Classic), ErrorCode> {
        let member = self.state.identify(id, instance_id)?;
        let classic = member
            .profile
            .classic
            .as_ref()
            .ok_or(ErrorCode::UnknownMemberId)?;
        if member.current.epoch == generation {
            Ok((member, classic))
        } else {
            Err(ErrorCode::IllegalGeneration)
        }
    }
}

/// Resolves named partitions to ids, in ascending order. Unknown topics are left out.
pub(super) fn partition_ids(named: &NamedPartitions, catalog: &dyn Catalog) -> Vec<PartitionId> {
    let mut partitions = Vec::new();
    for (name, indexes) in named {
        if let Some(topic) = catalog.topic(name).map(|view| view.id) {
            partitions.extend(indexes.iter().map(|&index| PartitionId { topic, index }));
        }
    }
    sorted(partitions)
}
