//! Converting a group with members from the classic protocol to the consumer protocol, and back.

use std::{collections::BTreeSet, sync::Arc};

use mainstem_broker_core::ErrorCode;

use super::{
    ConsumerGroup, ConsumerGroupState, Context, FIRST_EPOCH, GroupError,
    classic::partition_ids,
    messages::by_topic,
    state::{Classic, Member, MemberAssignment, Profile, Progress, sorted},
};
use crate::groups::{
    machine::{CONSUMER_PROTOCOL_TYPE, Machine, Snapshot, SnapshotMember},
    subscription,
};

// === impl ConsumerGroup ===

impl ConsumerGroup {
    /// Converts a classic group to a consumer group. The generation becomes the group epoch, and
    /// each member keeps its last assignment.
    pub(crate) fn upgraded(context: &Context, classic: &Machine) -> Result<Self, GroupError> {
        let rejected = |reason: &str| {
            let message = format!("cannot convert the classic group to a consumer group: {reason}");
            GroupError::new(ErrorCode::GroupIdNotFound, message)
        };
        if classic.protocol_type() != Some(CONSUMER_PROTOCOL_TYPE) {
            return Err(rejected("its members are not consumers"));
        }
        let members = classic.export();
        if members.len() > context.size_max {
            return Err(rejected("it has too many members"));
        }

        let epoch = classic.generation().max(FIRST_EPOCH);
        let mut state = ConsumerGroupState {
            epoch,
            assignment_epoch: epoch,
            ..ConsumerGroupState::default()
        };
        for (stored, protocols) in members {
            let id = stored.member_id.as_str().into();
            let member = upgraded_member(context, epoch, stored, protocols).map_err(rejected)?;
            state.members.insert(id, member);
        }

        drop_false_claims(&mut state);
        Ok(Self::restore(context, Arc::new(state)))
    }

    /// Whether there are members, and all are classic.
    pub(crate) fn is_all_classic(&self) -> bool {
        !self.is_empty() && self.state.members.values().all(Member::is_classic)
    }

    /// Converts the group to a classic group, if all members are classic. The classic group has no
    /// leader, so it starts with a rebalance.
    pub(crate) fn downgraded(&self, context: &Context, wall_ms: i64) -> Option<Snapshot> {
        let members = &self.state.members;
        let first = members.values().next()?.profile.classic.as_ref()?;
        let mut protocols = first.protocols.iter().map(|(name, _)| name);
        let protocol = protocols.find(|name| self.all_support(name))?;

        let stored = members.iter().map(|(id, member)| {
            let profile = &member.profile;
            let classic = member.profile.classic.as_ref()?;
            let metadata = classic.metadata(protocol)?;
            let topics = by_topic(&member.current.assigned_partitions(), &*context.catalog);
            Some(SnapshotMember {
                member_id: id.to_string(),
                instance_id: profile.instance_id.clone(),
                client_id: profile.client_id.clone(),
                client_host: profile.client_host.clone(),
                rebalance_timeout_ms: profile.rebalance_timeout_ms,
                session_timeout_ms: classic.session_timeout_ms,
                subscription: metadata.clone(),
                assignment: subscription::assignment(metadata, &topics).ok()?,
            })
        });

        Some(Snapshot {
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            // This is the generation of the reconciled members, which can commit before rejoining.
            generation: self.state.assignment_epoch,
            protocol: Some(protocol.clone()),
            leader: None,
            state_since_ms: wall_ms,
            members: stored.collect::<Option<_>>()?,
        })
    }
}

fn upgraded_member(
    context: &Context,
    epoch: i32,
    stored: SnapshotMember,
    protocols: Vec<(String, bytes::Bytes)>,
) -> Result<Member, &'static str> {
    let malformed = "the subscription or assignment of a member is malformed";
    let subscription = subscription::parse(&stored.subscription).ok_or(malformed)?;
    let (assigned, user_data) = if stored.assignment.is_empty() {
        Default::default()
    } else {
        subscription::parse_assignment(&stored.assignment).ok_or(malformed)?
    };
    if !user_data.is_empty() {
        return Err("it uses a custom assignor that sends data to the members");
    }

    let assigned = partition_ids(&assigned, &*context.catalog);
    // A cooperative member may still be revoking the partitions that it owned at its last join.
    let mut revoking = partition_ids(&subscription.owned, &*context.catalog);
    revoking.retain(|partition| assigned.binary_search(partition).is_err());

    Ok(Member {
        profile: Arc::new(Profile {
            instance_id: stored.instance_id,
            rack_id: subscription.rack_id,
            client_id: stored.client_id,
            client_host: stored.client_host,
            topics: Arc::new(sorted(subscription.topics)),
            rebalance_timeout_ms: stored.rebalance_timeout_ms,
            classic: Some(Classic {
                session_timeout_ms: stored.session_timeout_ms,
                protocols,
            }),
            ..Profile::default()
        }),
        current: Arc::new(MemberAssignment {
            epoch,
            previous_epoch: epoch,
            progress: Progress::Stable,
            assigned: assigned.iter().map(|id| (*id, epoch)).collect(),
            revoking: revoking.iter().map(|id| (*id, epoch)).collect(),
        }),
        target: Arc::new(assigned),
    })
}

/// Removes assigned partitions from every list of pending revocations. A partition that is assigned
/// to one member has been revoked by the others, whatever their subscriptions report.
fn drop_false_claims(state: &mut ConsumerGroupState) {
    let assigned: BTreeSet<_> = state
        .members
        .values()
        .flat_map(|member| member.target.iter().copied())
        .collect();
    for member in state.members.values_mut() {
        let current = Arc::make_mut(&mut member.current);
        current.revoking.retain(|(id, _)| !assigned.contains(id));
        if !current.revoking.is_empty() {
            current.progress = Progress::Unrevoked;
        }
    }
}
