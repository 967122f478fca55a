//! The durable state of a consumer group. The parts are shared through `Arc`, so a copy is cheap
//! and an unchanged part compares by address.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use mainstem_broker_core::ErrorCode;
use mainstem_config::Assignor;
use mainstem_record::PartitionId;

/// Partitions in ascending order, each with the member epoch at which it was assigned.
pub(super) type OwnedPartitions = Vec<(PartitionId, i32)>;

/// The durable state of a consumer group or a share group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ConsumerGroupState {
    /// Whether the group is a share group. Never changes.
    pub(crate) is_share: bool,
    /// The group epoch, raised whenever the target assignment is out of date.
    pub(super) epoch: i32,
    /// A hash of the ids and partition counts of the subscribed topics at the group epoch.
    pub(super) topics_hash: i64,
    /// The group epoch for which the members' targets were computed.
    pub(super) assignment_epoch: i32,
    pub(super) members: BTreeMap<Arc<str>, Member>,
    /// The topics that each regular expression of the members matches, in ascending order.
    pub(super) regexes: BTreeMap<Arc<str>, Arc<Vec<String>>>,
}

/// One member. Each field is one record.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Member {
    pub(super) profile: Arc<Profile>,
    /// The partitions that the assignor has given the member, in ascending order.
    pub(super) target: Arc<Vec<PartitionId>>,
    pub(super) current: Arc<MemberAssignment>,
}

/// The settings and subscription that a member has reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Profile {
    pub(super) instance_id: Option<String>,
    pub(super) rack_id: Option<String>,
    pub(super) client_id: String,
    pub(super) client_host: String,
    /// The topics subscribed by name, in ascending order.
    pub(super) topics: Arc<Vec<String>>,
    /// The subscribed regular expression; empty for none.
    pub(super) regex: Arc<str>,
    pub(super) rebalance_timeout_ms: i32,
    pub(super) assignor: Option<Assignor>,
    /// Set for a member that uses JoinGroup, SyncGroup and Heartbeat.
    pub(super) classic: Option<Classic>,
}

/// The part of a profile that only a classic member has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Classic {
    pub(super) session_timeout_ms: i32,
    /// The client-side assignors in order of preference, each with a subscription.
    pub(super) protocols: Vec<(String, Bytes)>,
}

/// A member's current assignment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberAssignment {
    pub(super) epoch: i32,
    /// The epoch that the member sends if the last response was lost.
    pub(super) previous_epoch: i32,
    pub(super) progress: Progress,
    pub(super) assigned: OwnedPartitions,
    /// The partitions that the member was told to revoke and may still own.
    pub(super) revoking: OwnedPartitions,
}

/// A member's progress towards its target. The discriminants are the numbers that Kafka stores.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Progress {
    /// The member has the whole target of the member epoch.
    #[default]
    Stable = 0,
    /// The member must revoke partitions before the member epoch rises.
    Unrevoked = 1,
    /// Other members still hold partitions of the target.
    Unreleased = 2,
}

// === impl ConsumerGroupState ===

impl ConsumerGroupState {
    pub(super) fn member(&self, id: &str) -> Result<&Member, ErrorCode> {
        self.members.get(id).ok_or(ErrorCode::UnknownMemberId)
    }

    /// The member that has this instance id.
    pub(super) fn static_member(&self, instance_id: &str) -> Option<(&Arc<str>, &Member)> {
        self.members
            .iter()
            .find(|(_, member)| member.profile.instance_id.as_deref() == Some(instance_id))
    }

    /// Returns the member `id`. If `instance_id` is given, the member must have that instance id.
    pub(super) fn identify(
        &self,
        id: &str,
        instance_id: Option<&str>,
    ) -> Result<&Member, ErrorCode> {
        let member = self.member(id);
        let Some(instance_id) = instance_id else {
            return member;
        };
        match member {
            Ok(member) if member.profile.instance_id.as_deref() == Some(instance_id) => Ok(member),
            _ if self.static_member(instance_id).is_some() => Err(ErrorCode::FencedInstanceId),
            _ => Err(ErrorCode::UnknownMemberId),
        }
    }

    /// The topics that a member names or matches, possibly with duplicates.
    pub(super) fn topics_of<'a>(&'a self, profile: &'a Profile) -> impl Iterator<Item = &'a str> {
        let matched = self
            .regexes
            .get(&profile.regex)
            .into_iter()
            .flat_map(|topics| topics.iter());
        profile.topics.iter().chain(matched).map(String::as_str)
    }

    /// The topics that any member names or matches.
    pub(super) fn subscribed_topics(&self) -> BTreeSet<&str> {
        let mut seen = BTreeSet::new();
        let profiles = self.members.values().map(|member| &*member.profile);
        profiles
            .filter(|profile| seen.insert(profile.subscription()))
            .flat_map(|profile| self.topics_of(profile))
            .collect()
    }
}

// === impl Member ===

impl Member {
    pub(super) fn is_classic(&self) -> bool {
        self.profile.classic.is_some()
    }
}

// === impl Profile ===

impl Profile {
    pub(super) fn subscription(&self) -> (&[String], &str) {
        (&self.topics, &self.regex)
    }
}

// === impl Classic ===

impl Classic {
    pub(super) fn metadata(&self, protocol: &str) -> Option<&Bytes> {
        let found = self.protocols.iter().find(|(name, _)| name == protocol);
        found.map(|(_, metadata)| metadata)
    }
}

// === impl MemberAssignment ===

impl MemberAssignment {
    pub(super) fn assigned_partitions(&self) -> Vec<PartitionId> {
        self.assigned.iter().map(|(id, _)| *id).collect()
    }

    /// The epoch at which the partition was assigned, or `None` if the member does not hold the
    /// partition.
    pub(super) fn held_since(&self, partition: PartitionId) -> Option<i32> {
        since(&self.assigned, partition).or_else(|| since(&self.revoking, partition))
    }
}

/// The assignment epoch of `partition`, or `None` if the partition is not in `held`.
pub(super) fn since(held: &OwnedPartitions, partition: PartitionId) -> Option<i32> {
    let at = held.binary_search_by_key(&partition, |(id, _)| *id).ok()?;
    Some(held[at].1)
}

/// Sorts the items and removes duplicates.
pub(super) fn sorted<T: Ord>(mut items: Vec<T>) -> Vec<T> {
    items.sort_unstable();
    items.dedup();
    items.shrink_to_fit();
    items
}
