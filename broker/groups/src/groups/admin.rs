//! ListGroups, DescribeGroups, DeleteGroups, and the lag of groups.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use mainstem_broker_core::{
    Caller, ErrorCode,
    rights::{Resource, UNCHECKED, op},
};
use mainstem_env::BoxFuture;
use mainstem_metadata::security::Operation;
use mainstem_record::{Offset, PartitionId, murmur2};
use tokio::sync::oneshot;

use super::{
    Groups,
    coordinator::Coordinator,
    group::Group,
    machine::{CONSUMER_PROTOCOL_TYPE, GroupState},
    requests::{DescribedGroup, ListedGroup},
    share_groups::{Reset, unfinished},
};
use crate::{ShareOffset, Shares};

/// The group types, as ListGroups reports and filters by name.
const CLASSIC: &str = "classic";
const CONSUMER: &str = "consumer";
const SHARE: &str = "share";

/// The longest time that deleting an unknown group waits to find share group state under its id.
const LEFTOVERS_WAIT_MAX: Duration = Duration::from_secs(1);

/// The most groups whose lag is computed. Each group becomes a time series.
const LAG_GROUPS_MAX: usize = 1000;

/// The longest group id that is its own metric label, in bytes.
const LABEL_BYTES_MAX: usize = 255;

/// Returns a group id as a metric label. An id that is too long or has control characters is
/// escaped and truncated, and gets a hash suffix that keeps the label distinct.
fn label(group: &str) -> String {
    if group.len() <= LABEL_BYTES_MAX && !group.contains(char::is_control) {
        return group.to_owned();
    }
    let hash = format!("#{:08x}", murmur2(group.as_bytes()));
    let mut label = String::new();
    for character in group.chars().take(LABEL_BYTES_MAX) {
        if character.is_control() {
            label.extend(character.escape_default())
        } else {
            label.push(character)
        }
    }
    label.truncate(label.floor_char_boundary(LABEL_BYTES_MAX - hash.len()));
    label + &hash
}

// === impl Groups ===

impl Groups {
    /// Lists the groups in one of `states` and of one of `types`, ignoring case. An empty filter
    /// matches all groups. Fails while any groups that this node coordinates are not loaded. A
    /// caller without the right to describe the cluster gets only the groups that the caller may
    /// describe.
    pub fn list(
        &self,
        caller: &Caller,
        states: &[String],
        types: &[String],
    ) -> Result<Vec<ListedGroup>, ErrorCode> {
        let wanted = |filter: &[String], value: &str| {
            let names = |one: &String| one.trim().eq_ignore_ascii_case(value);
            filter.is_empty() || filter.iter().any(names)
        };

        let terms = self.coordinator.runtime.serving_all()?;
        let groups = self.coordinator.all();
        // A term that ends removes its groups, perhaps before they were collected above.
        if terms.iter().any(|term| term.is_over()) {
            return Err(ErrorCode::CoordinatorLoadInProgress);
        }

        let sees =
            |resource: Resource<'_>| self.rights(caller).allows(Operation::Describe, resource);
        let sees_all = sees(Resource::Cluster);
        let visible = groups
            .into_iter()
            .filter(|group| sees_all || sees(Resource::Group(&group.name)));

        let listed = visible.filter_map(|group| {
            let data = group.data.lock();
            let machine = &data.machine;
            let (group_type, state, protocol_type) = match &data.consumer {
                Some(group) if group.is_share() => (SHARE, group.state_name(), Some(SHARE)),
                Some(group) => (CONSUMER, group.state_name(), Some(CONSUMER_PROTOCOL_TYPE)),
                None => (CLASSIC, machine.state().name(), machine.protocol_type()),
            };

            let shown = !data.is_dead() && wanted(states, state) && wanted(types, group_type);
            shown.then(|| ListedGroup {
                group: group.name.to_string(),
                protocol_type: protocol_type.unwrap_or_default().to_owned(),
                state,
                group_type,
            })
        });
        Ok(listed.collect())
    }

    /// Describes a classic group and its members. As in Kafka, a consumer group is reported as
    /// unknown.
    pub fn describe(&self, caller: &Caller, group: &str) -> DescribedGroup {
        let without = |error| DescribedGroup {
            error,
            exists: false,
            state: GroupState::Dead.name(),
            protocol_type: String::new(),
            protocol: String::new(),
            members: Vec::new(),
        };

        let permit = self.rights(caller).group(op::Describe, group);
        let group = match permit.and_then(|permit| self.coordinator.served_group(permit)) {
            Ok(Some(group)) => group,
            Ok(None) => return without(ErrorCode::None),
            Err(error) => return without(error),
        };

        let data = group.data.lock();
        if data.is_dead() || data.consumer.is_some() {
            return without(ErrorCode::None);
        }

        let (protocol, members) = data.machine.describe();
        DescribedGroup {
            error: ErrorCode::None,
            exists: true,
            state: data.machine.state().name(),
            protocol_type: data.machine.protocol_type().unwrap_or_default().to_owned(),
            protocol,
            members,
        }
    }

    /// Deletes a group without members, its offsets, and its state as a share group.
    pub fn delete<'a>(&'a self, caller: &'a Caller, group: &'a str) -> BoxFuture<'a, ErrorCode> {
        Box::pin(async move {
            let coordinator = &self.coordinator;
            let permit = self.rights(caller).group(op::Delete, group);
            let found = match permit.and_then(|permit| coordinator.served_group(permit)) {
                Ok(None) => coordinator.owner_of_leftovers(caller, group).await,
                found => found.and_then(|group| group.ok_or(ErrorCode::GroupIdNotFound)),
            };
            let group = match found {
                Ok(group) => group,
                Err(error) => return error,
            };
            let (sender, receiver) = oneshot::channel();
            let task = coordinator.clone();
            let run = async move {
                let result = task.delete(&group).await;
                task.drop_if_vacant(&group);
                let _ = sender.send(result.err().unwrap_or(ErrorCode::None));
            };
            coordinator.world.spawn("group delete", Box::pin(run));
            receiver.await.unwrap_or(ErrorCode::CoordinatorNotAvailable)
        })
    }

    /// Returns each group's metric label with its lag: the uncommitted records, summed over the
    /// group's partitions. Reports at most 1000 groups. `remote_ends` has the end offsets of
    /// partitions on other nodes. A partition whose end is unknown does not count.
    pub fn lag(&self, remote_ends: &BTreeMap<PartitionId, Offset>) -> Vec<(String, i64)> {
        self.lag_by_topic(remote_ends)
            .into_iter()
            .map(|(group, of)| (group, of.into_values().fold(0, i64::saturating_add)))
            .collect()
    }

    /// Returns the same lag as [`Groups::lag`], for each topic of each group.
    pub fn lag_by_topic(
        &self,
        remote_ends: &BTreeMap<PartitionId, Offset>,
    ) -> Vec<(String, BTreeMap<String, i64>)> {
        let lags = self.commits().map(|(group, commits)| {
            let offsets = commits.into_iter().map(|(partition, start)| ShareOffset {
                partition,
                start,
                next: start,
                pending: 0,
            });
            self.lag_of(&group.name, offsets, remote_ends)
        });
        lags.collect()
    }

    /// Returns one item of [`Groups::lag_by_topic`], for a group with the given offsets.
    pub fn lag_of(
        &self,
        group: &str,
        offsets: impl IntoIterator<Item = ShareOffset>,
        remote_ends: &BTreeMap<PartitionId, Offset>,
    ) -> (String, BTreeMap<String, i64>) {
        let world = &self.coordinator.world;
        let catalog = world.catalog();
        let mut topics = BTreeMap::<String, i64>::new();
        for offset in offsets {
            let id = offset.partition;
            let end = remote_ends.get(&id).copied();
            if let Some(end) = end.or_else(|| world.readable_end(id))
                && let Some(topic) = catalog.name(id.topic)
            {
                let sum = topics.entry(topic.to_owned()).or_default();
                *sum = sum.saturating_add(unfinished(&*catalog, &offset, end));
            }
        }
        (label(group), topics)
    }

    /// Returns the ids of the share groups whose lag is reported: at most 1000, groups with members
    /// first, then by name.
    pub fn share_group_ids(&self) -> Vec<String> {
        self.live_ones_first()
            .into_iter()
            .filter(|group| group.data.lock().is_share())
            .map(|group| group.name.to_string())
            .take(LAG_GROUPS_MAX)
            .collect()
    }

    /// Returns the metric label of each consumer group and share group whose lag is reported, by id.
    pub fn lag_labels(&self) -> BTreeMap<String, String> {
        let ids = self
            .commits()
            .map(|(group, _)| group.name.to_string())
            .chain(self.share_group_ids());
        ids.map(|id| (id.clone(), label(&id))).collect()
    }

    /// Returns the time of a group's last commit in each topic, in milliseconds since the Unix
    /// epoch. The caller checks the rights.
    pub fn last_commits_ms(&self, group: &str) -> BTreeMap<String, i64> {
        let Ok(Some(group)) = self.coordinator.group_unchecked(group) else {
            return BTreeMap::new();
        };
        let data = group.data.lock();
        let mut last = BTreeMap::new();
        for (topic, partitions) in data.offsets.topics() {
            let times = partitions
                .values()
                .map(|committed| committed.stored.commit_ms);
            last.extend(times.max().map(|time| (topic.to_owned(), time)));
        }
        last
    }

    /// Reads the stored offsets of a share group, for [`Groups::lag_of`].
    pub async fn stored_share_offsets(&self, group: &str) -> Result<Vec<ShareOffset>, ErrorCode> {
        self.coordinator.starts()?.share_offsets(group).await
    }

    /// Returns the distinct partitions whose end offsets [`Groups::lag`] needs.
    pub fn committed_partitions(&self) -> Vec<PartitionId> {
        let commits = self.commits().flat_map(|(_, commits)| commits);
        let ids: BTreeSet<_> = commits.map(|(id, _)| id).collect();
        ids.into_iter().collect()
    }

    /// Whether a group has had neither a member nor a commit for over 7 days. The caller checks the
    /// rights.
    pub fn is_dormant(&self, group: &str) -> bool {
        let Ok(Some(group)) = self.coordinator.group_unchecked(group) else {
            return false;
        };
        let time = self.coordinator.world.env().timeline();
        group.data.lock().dormant_ms(&time).is_some()
    }

    /// Returns the groups that are not dormant, with members first, so that abandoned groups do not
    /// take the lag metric of a live group.
    fn live_ones_first(&self) -> Vec<Arc<Group>> {
        let time = self.coordinator.world.env().timeline();
        let mut groups = self.coordinator.all();
        groups.retain(|group| group.data.lock().dormant_ms(&time).is_none());
        groups.sort_by_cached_key(|group| !group.data.lock().has_members());
        groups
    }

    /// Returns the first [`LAG_GROUPS_MAX`] groups that have commits, each with its offsets in the
    /// topics that exist.
    fn commits(&self) -> impl Iterator<Item = (Arc<Group>, Vec<(PartitionId, Offset)>)> {
        self.live_ones_first()
            .into_iter()
            .filter_map(|group| self.commits_of(&group).map(|commits| (group, commits)))
            .take(LAG_GROUPS_MAX)
    }

    /// Returns a group's committed offsets in the topics that exist, or `None` if the group has no
    /// commits.
    fn commits_of(&self, group: &Group) -> Option<Vec<(PartitionId, Offset)>> {
        let data = group.data.lock();
        if data.offsets.is_empty() {
            return None;
        }
        let mut commits = Vec::new();
        for (topic, partitions) in data.offsets.topics() {
            let Some(view) = self.coordinator.world.topic(topic) else {
                continue;
            };
            for (index, committed) in partitions {
                let partition = PartitionId {
                    topic: view.id,
                    index: *index,
                };
                commits.push((partition, committed.stored.offset));
            }
        }
        Some(commits)
    }
}

// === impl Coordinator ===

impl Coordinator {
    /// Whether share group state is stored under `id`. A ShareFetch needs no membership, so state
    /// can exist under an id that no share group has.
    async fn has_leftovers(&self, id: &str) -> Result<bool, ErrorCode> {
        if !(1..=Shares::GROUP_ID_BYTES_MAX).contains(&id.len()) {
            return Ok(false);
        }
        let reading = self.starts()?.share_offsets(id);
        Ok(!reading.await?.is_empty())
    }

    /// Creates an empty group for an id that has only leftover share group state. The group keeps
    /// members out while that state is deleted.
    async fn owner_of_leftovers(&self, caller: &Caller, id: &str) -> Result<Arc<Group>, ErrorCode> {
        let reading = Box::pin(self.has_leftovers(id));
        let found = self.world.env().timeout(LEFTOVERS_WAIT_MAX, reading).await;
        if !matches!(found, Ok(Ok(true))) {
            return Err(ErrorCode::GroupIdNotFound);
        }
        self.group_or_new(caller, UNCHECKED.group(op::Read, id)?)
    }

    /// Deletes a group without members. No member can join once the deletion starts, and the group
    /// is revived only if the deletion cannot be stored.
    pub(super) async fn delete(self: &Arc<Self>, group: &Arc<Group>) -> Result<(), ErrorCode> {
        let _resetting = group.resetting.lock().await;
        let _alone = group.order.write().await;
        let (places, was_stored, may_have_state) = {
            let mut data = group.data.lock();
            if data.is_dead() {
                return Err(ErrorCode::GroupIdNotFound);
            }
            let may_have_state = data.is_share() || data.is_vacant();
            if !data.kill() {
                return Err(ErrorCode::NonEmptyGroup);
            }
            (data.offsets.places(), data.was_stored(), may_have_state)
        };

        let deleting = async {
            // The share group state goes first, so that a later group with this id does not inherit
            // the state.
            if may_have_state || self.has_leftovers(&group.name).await? {
                self.change_starts(group, &Reset::Delete(None)).await?;
            }
            self.write_tombstones(group, places, was_stored).await
        };
        if let Err(error) = deleting.await {
            group.data.lock().machine.revive();
            return Err(error);
        }

        self.forget(group);
        Ok(())
    }
}
