//! Heartbeats and descriptions of share groups, and the requests about start offsets.
//!
//! Only the members are stored here. The start offsets and the records in flight belong to the
//! partition leaders, which store that state in `__share_group_state`.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker_core::{
    Caller, ErrorCode,
    coordinator::KeyValue,
    rights::{Resource, op},
};
use mainstem_env::BoxFuture;
use mainstem_metadata::{Image, security::Operation};
use mainstem_record::{Offset, PartitionId, TopicId};
use tokio::sync::oneshot;

use super::{
    Groups,
    commits::existing,
    consumer::{
        ConsumerGroup, ConsumerHeartbeatAnswer, Context, DescribedConsumerGroup, GroupError,
        ShareHeartbeat,
    },
    consumers::other_type,
    coordinator::{Coordinator, coordinator_error},
    group::{Group, GroupData},
    journal::durable,
    requests::{CommitPartition, CommitTopic, CommitTopicAnswer},
    rights::take_denied,
    store,
    world::{Catalog, StartOffsets},
};
use crate::{ShareOffset, ShareStates, Shares};

/// The most attempts at a change of start offsets.
const RESET_ATTEMPTS_MAX: usize = 8;

/// A change of start offsets.
pub(super) enum Reset {
    /// Sets the given start offsets, and creates the group if it does not exist.
    To(Vec<(PartitionId, Offset)>),
    /// Deletes the start offsets in the given topics, or in all topics for `None`.
    Delete(Option<Vec<TopicId>>),
}

/// Returns the share group of `data`. With `creating`, a vacant group becomes a share group, which
/// requires [`Coordinator::clear_for_creation`] first.
pub(super) fn share_group<'a>(
    group: &Group,
    data: &'a mut GroupData,
    creating: Option<&Context>,
) -> Result<&'a mut ConsumerGroup, GroupError> {
    if data.is_dead() {
        return Err(ErrorCode::CoordinatorNotAvailable.into());
    }

    if let Some(context) = creating
        && data.is_vacant()
    {
        // A commit that holds the `order` lock is about to make this a classic group.
        if group.order.try_write().is_err() {
            return Err(ErrorCode::CoordinatorLoadInProgress.into());
        }
        data.consumer = Some(Box::new(ConsumerGroup::new_share(context)));
    }

    data.live(true).ok_or_else(|| other_type(true))
}

/// As [`ShareOffset::unfinished`].
pub(super) fn unfinished(catalog: &dyn Catalog, offset: &ShareOffset, end: Offset) -> i64 {
    let count = |range| catalog.count_offsets(offset.partition, range);
    let pending = i64::try_from(offset.pending)
        .unwrap_or(i64::MAX)
        .min(count(offset.start..offset.next));
    pending.saturating_add(count(offset.next..end))
}

// === impl ShareOffset ===

impl ShareOffset {
    /// Returns the lag: the number of offsets below `end` that the partition still has and that the
    /// group has not finished.
    pub fn unfinished(&self, image: &Image, end: Offset) -> i64 {
        unfinished(image, self, end)
    }
}

// === impl Groups ===

impl Groups {
    /// Connects share groups to the store of start offsets. Until then, requests that need start
    /// offsets fail.
    pub fn use_share_states(&self, states: ShareStates) {
        self.coordinator.starts.get_or_init(|| Arc::new(states));
    }

    /// Handles a ShareGroupHeartbeat, by which a member joins, stays in or leaves a group. Returns
    /// once the state behind the answer is durable.
    pub fn share_heartbeat<'a>(
        &'a self,
        caller: &'a Caller,
        request: ShareHeartbeat,
    ) -> BoxFuture<'a, Result<ConsumerHeartbeatAnswer, GroupError>> {
        Box::pin(async move {
            let id = request.group.clone();
            let permit = self.authorize_member(caller, &id, request.topics.as_deref())?;
            let request = request.checked()?;
            self.answer_heartbeat(caller, permit, request, true).await
        })
    }

    /// As [`Groups::describe_consumer_group`], for a share group.
    pub async fn describe_share_group(
        &self,
        caller: &Caller,
        group: &str,
    ) -> Result<DescribedConsumerGroup, GroupError> {
        self.describe_members(caller, group, true).await
    }

    /// Whether this node coordinates a share group with this id.
    pub fn is_share_group(&self, group: &str) -> bool {
        let group = self.coordinator.group_unchecked(group).ok().flatten();
        group.is_some_and(|group| group.data.lock().is_share())
    }

    /// Returns a group's start offsets. An assigned partition without a start offset maps to
    /// `None`. Topics that the caller may not describe are left out. An unknown group is not an
    /// error.
    pub fn share_offsets<'a>(
        &'a self,
        caller: &'a Caller,
        id: &'a str,
    ) -> BoxFuture<'a, Result<BTreeMap<PartitionId, Option<ShareOffset>>, GroupError>> {
        Box::pin(async move {
            let coordinator = &self.coordinator;
            let rights = self.rights(caller);
            let permit = rights.group(op::Describe, id)?;
            coordinator.check_request(id)?;
            let mut offsets = BTreeMap::new();
            if let Some(group) = coordinator.group(permit)?
                && let Some(share) = group.data.lock().live(true)
            {
                offsets.extend(share.targets().map(|partition| (partition, None)));
            }
            let stored = coordinator.starts()?.share_offsets(id).await?;
            offsets.extend(
                stored
                    .into_iter()
                    .map(|offset| (offset.partition, Some(offset))),
            );
            let catalog = coordinator.world.catalog();
            let is_shown = |name: &str| rights.allows(Operation::Describe, Resource::Topic(name));
            offsets.retain(|partition, _| catalog.name(partition.topic).is_some_and(is_shown));
            Ok(offsets)
        })
    }

    /// Sets start offsets of a share group without members, and creates the group if it does not
    /// exist. Topics that the caller may not read come first in the result.
    pub fn alter_share_offsets<'a>(
        &'a self,
        caller: &'a Caller,
        id: &'a str,
        mut topics: Vec<CommitTopic>,
    ) -> BoxFuture<'a, Result<Vec<CommitTopicAnswer>, GroupError>> {
        Box::pin(async move {
            let coordinator = &self.coordinator;
            let rights = self.rights(caller);
            let permit = rights.group(op::Read, id)?;
            coordinator.check_request(id)?;

            let mut answers = take_denied(rights, &mut topics);
            let mut starts = BTreeMap::new();
            for CommitTopic { name, partitions } in topics {
                let view = coordinator.world.topic(&name);
                let check = |CommitPartition { index, offset, .. }: CommitPartition| {
                    let code = match existing(view, index) {
                        Err(code) => code,
                        Ok(_) if offset < Offset::ZERO => ErrorCode::InvalidRequest,
                        Ok(view) => {
                            let topic = view.id;
                            starts.insert(PartitionId { topic, index }, offset);
                            ErrorCode::None
                        }
                    };
                    (index, code)
                };
                let partitions = partitions.into_iter().map(check).collect();
                answers.push(CommitTopicAnswer { name, partitions });
            }

            let group = coordinator.group_or_new(caller, permit)?;
            coordinator
                .reset(group, Reset::To(Vec::from_iter(starts)))
                .await?;
            Ok(answers)
        })
    }

    /// Deletes the stored state of a share group without members in the given topics. Returns one
    /// result for each topic.
    pub fn delete_share_offsets<'a>(
        &'a self,
        caller: &'a Caller,
        id: &'a str,
        topics: &'a [String],
    ) -> BoxFuture<'a, Result<Vec<Result<(), GroupError>>, GroupError>> {
        Box::pin(async move {
            let coordinator = &self.coordinator;
            let rights = self.rights(caller);
            let permit = rights.group(op::Delete, id)?;
            coordinator.check_request(id)?;
            let group = coordinator
                .group(permit)?
                .ok_or(ErrorCode::GroupIdNotFound)?;

            let mut found = Vec::with_capacity(topics.len());
            for name in topics {
                let view = coordinator.world.topic(name);
                let topic = view
                    .map(|topic| topic.id)
                    .ok_or(ErrorCode::UnknownTopicOrPartition);
                found.push(rights.topic(op::Read, name.as_str()).and(topic));
            }

            let ids: Vec<_> = found.iter().flatten().copied().collect();
            let mut deleted = coordinator.reset(group, Reset::Delete(Some(ids))).await?;
            deleted.sort_unstable();

            let results = found.into_iter().map(|topic| match topic {
                Ok(topic) if deleted.binary_search(&topic).is_ok() => Ok(()),
                Ok(_) => {
                    let message = "the group has no start offset in this topic";
                    Err(GroupError::new(ErrorCode::UnknownTopicOrPartition, message))
                }
                Err(code) => Err(GroupError::from(code)),
            });
            Ok(results.collect())
        })
    }
}

// === impl Coordinator ===

impl Coordinator {
    pub(super) fn starts(&self) -> Result<&dyn StartOffsets, ErrorCode> {
        let starts = self
            .starts
            .get()
            .ok_or(ErrorCode::CoordinatorLoadInProgress)?;
        Ok(&**starts)
    }

    /// Runs a reset in a separate task, so that members stay out until the reset has ended. Returns
    /// the topics whose start offsets were deleted.
    async fn reset(
        self: &Arc<Self>,
        group: Arc<Group>,
        reset: Reset,
    ) -> Result<Vec<TopicId>, GroupError> {
        let (sender, receiver) = oneshot::channel();
        let task = self.clone();
        let run = async move {
            let _ = sender.send(task.reset_alone(&group, &reset).await);
        };
        self.world.spawn("share group reset", Box::pin(run));
        receiver
            .await
            .map_err(|_| ErrorCode::CoordinatorNotAvailable)?
    }

    async fn reset_alone(
        self: &Arc<Self>,
        group: &Arc<Group>,
        reset: &Reset,
    ) -> Result<Vec<TopicId>, GroupError> {
        let _resetting = group.resetting.lock().await;
        let creates = matches!(reset, Reset::To(_)) && self.clear_for_creation(group).await?;
        self.check_empty_share(group, creates).await?;
        match reset {
            Reset::To(offsets) if offsets.is_empty() => Ok(Vec::new()),
            _ => Ok(self.change_starts(group, reset).await?),
        }
    }

    /// Returns whether the id is free to become a share group. If so, deletes the state that
    /// fetches without a group have left under the id. The caller keeps members out.
    pub(super) async fn clear_for_creation(&self, group: &Arc<Group>) -> Result<bool, GroupError> {
        let is_free = || {
            let data = group.data.lock();
            data.is_vacant() && !data.is_dead()
        };
        if !is_free() {
            return Ok(false);
        }

        let clearing = async {
            if group.name.len() > Shares::GROUP_ID_BYTES_MAX {
                let message = format!(
                    "the id of a share group has at most {} bytes",
                    Shares::GROUP_ID_BYTES_MAX
                );
                return Err(GroupError::new(ErrorCode::InvalidRequest, message));
            }

            // The tombstone that confirms the term must not overtake the record of a classic group.
            let _alone = group.order.write().await;
            if !is_free() {
                return Ok(false);
            }
            let topics = self.change_starts(group, &Reset::Delete(None)).await?.len();
            if topics > 0 {
                tracing::warn!(
                    group = %group.name,
                    topics,
                    "deleted start offsets that had no group; the new share group starts by share.auto.offset.reset"
                );
            }
            Ok(true)
        };

        clearing.await.inspect_err(|_| self.drop_if_vacant(group))
    }

    /// Changes the state of an empty group, while the caller keeps members out. The term is confirmed
    /// after the mark, so a member that joins elsewhere or later removes the mark with its first fetch.
    pub(super) async fn change_starts(
        &self,
        group: &Group,
        reset: &Reset,
    ) -> Result<Vec<TopicId>, ErrorCode> {
        let starts = self.starts()?;
        let id = &*group.name;
        for _ in 0..RESET_ATTEMPTS_MAX {
            let mark = starts.mark_share_offsets(id).await?;
            self.confirm_term(group).await?;
            let changed = match reset {
                Reset::To(offsets) => {
                    let altered = starts.alter_share_offsets(id, mark, offsets).await;
                    altered.map(|()| Vec::new())
                }
                Reset::Delete(topics) => {
                    let topics = topics.as_deref();
                    starts.delete_share_offsets(id, mark, topics).await
                }
            };
            // The mark is also removed when a leader releases the records of a member that has
            // left.
            if !matches!(changed, Err(ErrorCode::NonEmptyGroup)) {
                return changed;
            }
        }
        Err(ErrorCode::CoordinatorNotAvailable)
    }

    /// Fails if the group has moved to another coordinator, where the group may have members. The
    /// check appends a classic group's tombstone, so `group` must not be a classic group unless it
    /// is being deleted.
    async fn confirm_term(&self, group: &Group) -> Result<(), ErrorCode> {
        let key = store::group_key(&group.name).map_err(|_| ErrorCode::InvalidGroupId)?;
        let appended = self
            .append(group, vec![KeyValue { key, value: None }])
            .await;
        appended.map(drop).map_err(coordinator_error)
    }

    /// Fails unless this is a share group without members, and durably so.
    async fn check_empty_share(
        self: &Arc<Self>,
        group: &Arc<Group>,
        creates: bool,
    ) -> Result<(), GroupError> {
        let (is_empty, ticket) = self.act_durably(group, |data, now| {
            let context = creates.then(|| self.context_of(&group.name, now, true));
            share_group(group, data, context.as_ref()).map(|share| share.is_empty())
        });
        self.drop_if_vacant(group);
        durable(group, ticket).await?;
        if is_empty? {
            Ok(())
        } else {
            Err(ErrorCode::NonEmptyGroup.into())
        }
    }
}
