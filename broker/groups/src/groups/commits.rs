//! OffsetCommit, OffsetFetch and OffsetDelete.

use std::sync::Arc;

use mainstem_broker_core::{
    Caller, ErrorCode,
    coordinator::{Batch, KeyValue},
    rights::{GroupId, Permit, Resource, op},
};
use mainstem_env::BoxFuture;
use mainstem_metadata::security::Operation;
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};
use tokio::sync::oneshot;

use super::{
    Groups,
    coordinator::{BATCH_RECORDS_MAX, Coordinator, coordinator_error},
    group::Group,
    machine::GroupState,
    offsets::{Committed, OffsetTable},
    requests::{
        CommitPartition, CommitRequest, CommitTopicAnswer, DeleteOffsetsTopic, OffsetPartition,
        OffsetTopic,
    },
    rights::{may_read, take_denied},
    store::{self, StoredOffset},
    transactional::Committer,
    world::TopicView,
};

/// The longest metadata text that the records can hold: strings have 16-bit lengths.
const METADATA_BYTES_MAX: usize = i16::MAX as usize;

/// One partition of a commit that passed validation, with its position in the response.
struct Accepted<'a> {
    place: (usize, usize),
    topic: &'a str,
    index: PartitionIndex,
    committed: Committed,
}

// === impl Groups ===

impl Groups {
    /// Commits offsets. Each partition's error code says whether its commit is durable. Topics that
    /// the caller may not read come first in the result.
    pub fn commit<'a>(
        &'a self,
        caller: &'a Caller,
        mut request: CommitRequest,
    ) -> BoxFuture<'a, Vec<CommitTopicAnswer>> {
        Box::pin(async move {
            let permit = match self.rights(caller).group(op::Read, &request.group) {
                Ok(permit) => permit,
                Err(error) => return answer_all(&request, error),
            };
            let mut answers = take_denied(self.rights(caller), &mut request.topics);
            if request.topics.is_empty() && !answers.is_empty() {
                return answers;
            }

            let coordinator = &self.coordinator;
            let group = match coordinator.group_for_commit(caller, permit, request.generation) {
                Ok(group) => group,
                Err(error) => return [answers, coordinator.reject_all(&request, error)].concat(),
            };

            let request = Arc::new(request);
            let (sender, receiver) = oneshot::channel();
            let task = coordinator.clone();
            let work = request.clone();
            // The commit runs in a separate task. Otherwise a client that disconnects could leave a
            // commit in the log but not in memory.
            let run = async move {
                let answer = task.commit(&group, &work).await;
                task.drop_if_vacant(&group);
                let _ = sender.send(answer);
            };
            coordinator.world.spawn("offset commit", Box::pin(run));

            let lost = |_| answer_all(&request, ErrorCode::CoordinatorNotAvailable);
            answers.extend(receiver.await.unwrap_or_else(lost));
            answers
        })
    }

    /// Returns the committed offsets of the given partitions, or all committed offsets if `topics`
    /// is `None`. An unknown group or a partition without a commit is not an error: the offset is
    /// -1.
    ///
    /// `member` is an id and an epoch, which only a consumer group checks. With
    /// `require_stable`, a partition with a pending offset is answered UNSTABLE_OFFSET_COMMIT.
    ///
    /// A topic that the caller may not describe is left out, or has an error if it is named.
    pub async fn fetch_offsets(
        &self,
        caller: &Caller,
        group: &str,
        member: Option<(&str, i32)>,
        topics: Option<Vec<(String, Vec<PartitionIndex>)>>,
        require_stable: bool,
    ) -> Result<Vec<OffsetTopic>, ErrorCode> {
        let coordinator = &self.coordinator;
        let rights = self.rights(caller);
        let group = coordinator.served_group(rights.group(op::Describe, group)?)?;

        let data = group.as_ref().map(|group| group.data.lock());
        let consumer = data.as_ref().and_then(|data| data.consumer.as_ref());
        if let Some((consumer, (id, epoch))) =
            consumer.filter(|group| !group.is_share()).zip(member)
        {
            consumer.check_fetch(id, epoch)?;
        }

        let none = OffsetTable::default();
        let table = data.as_ref().map_or(&none, |data| &data.offsets);
        let look_up = |(name, partitions): (String, Vec<PartitionIndex>)| {
            let view = coordinator.world.topic(&name);
            let partitions = partitions
                .into_iter()
                .map(|index| offset_partition(index, lookup(table, &name, index, view)))
                .collect();
            OffsetTopic { name, partitions }
        };
        let is_all = topics.is_none();
        let mut found = match topics {
            Some(topics) => topics.into_iter().map(look_up).collect(),
            None => coordinator.all_offsets(table),
        };
        if require_stable {
            hide_unstable(table, &mut found);
        }
        drop(data);

        if is_all {
            found.retain(|topic| rights.allows(Operation::Describe, Resource::Topic(&topic.name)));
            return Ok(found);
        }

        for topic in &mut found {
            if let Err(error) = rights.topic(op::Describe, &*topic.name) {
                for partition in &mut topic.partitions {
                    *partition = offset_partition(partition.index, None);
                    partition.error = error;
                }
            }
        }
        Ok(found)
    }

    /// Deletes committed offsets. The whole request fails if the group is unknown, or has members
    /// that are not consumers. A partition fails if a member subscribes to the topic, or the caller
    /// may not read the topic.
    pub fn delete_offsets<'a>(
        &'a self,
        caller: &'a Caller,
        group: &'a str,
        mut topics: Vec<DeleteOffsetsTopic>,
    ) -> BoxFuture<'a, Result<Vec<CommitTopicAnswer>, ErrorCode>> {
        Box::pin(async move {
            let rights = self.rights(caller);
            let mut answers = Vec::new();
            let permit = rights.group(op::Delete, group)?;
            topics.retain(|topic| {
                may_read(
                    rights,
                    &topic.name,
                    topic.partitions.iter().copied(),
                    &mut answers,
                )
            });

            let coordinator = &self.coordinator;
            coordinator.check_request(group)?;
            let group = coordinator
                .group(permit)?
                .ok_or(ErrorCode::GroupIdNotFound)?;

            let (sender, receiver) = oneshot::channel();
            let task = coordinator.clone();
            let run = async move {
                let answer = task.delete_offsets(&group, &topics).await;
                task.drop_if_vacant(&group);
                let _ = sender.send(answer);
            };
            coordinator.world.spawn("offset delete", Box::pin(run));

            let lost = Err(ErrorCode::CoordinatorNotAvailable);
            answers.extend(receiver.await.unwrap_or(lost)?);
            Ok(answers)
        })
    }
}

// === impl Coordinator ===

impl Coordinator {
    /// Returns the group of a commit. A commit without a generation creates the group, because such
    /// a consumer never joins.
    pub(super) fn group_for_commit(
        &self,
        caller: &Caller,
        permit: Permit<op::Read, GroupId<'_>>,
        generation: i32,
    ) -> Result<Arc<Group>, ErrorCode> {
        match self.served_group(permit)? {
            Some(group) => Ok(group),
            None if generation < 0 => self.group_or_new(caller, permit),
            None => Err(ErrorCode::GroupIdNotFound),
        }
    }

    /// The answer to a commit that the group rejects. As in Kafka, a partition that does not exist
    /// is reported as such.
    pub(super) fn reject_all(
        &self,
        request: &CommitRequest,
        error: ErrorCode,
    ) -> Vec<CommitTopicAnswer> {
        let mut answers = answer_all(request, error);
        for topic in &mut answers {
            let view = self.world.topic(&topic.name);
            for (index, code) in &mut topic.partitions {
                *code = existing(view, *index).err().unwrap_or(error);
            }
        }
        answers
    }

    async fn commit(
        self: &Arc<Self>,
        group: &Arc<Group>,
        request: &CommitRequest,
    ) -> Vec<CommitTopicAnswer> {
        let _shared = group.order.read().await;
        let checked = self.act(group, |data, now| {
            data.check_has_commits()?;
            if let Some(consumer) = data.live_consumer() {
                return consumer.check_commit(&*self.world.catalog(), request, false);
            }
            let member = &request.member_id;
            let instance = request.instance_id.as_deref();
            data.machine
                .check_commit(now, request.generation, member, instance)
        });
        if let Err(error) = checked {
            return self.reject_all(request, error);
        }
        self.store_commit(group, request, None).await
    }

    /// Appends and applies a commit that the group has accepted. The caller holds the group's
    /// `order` lock for reading.
    pub(super) async fn store_commit(
        &self,
        group: &Arc<Group>,
        request: &CommitRequest,
        committer: Option<Committer>,
    ) -> Vec<CommitTopicAnswer> {
        let mut answers = answer_all(request, ErrorCode::None);
        let accepted = self.check_partitions(request, &mut answers);
        let mut rest = accepted.into_iter();
        loop {
            let chunk: Vec<Accepted<'_>> = rest.by_ref().take(BATCH_RECORDS_MAX).collect();
            if chunk.is_empty() {
                return answers;
            }
            let places: Vec<(usize, usize)> = chunk.iter().map(|one| one.place).collect();
            if let Err(error) = self.commit_chunk(group, chunk, committer).await {
                for place in places {
                    set_answer(&mut answers, place, error);
                }
            }
        }
    }

    /// Returns the partitions that can be committed, and sets the errors of the others in
    /// `answers`.
    fn check_partitions<'a>(
        &self,
        request: &'a CommitRequest,
        answers: &mut [CommitTopicAnswer],
    ) -> Vec<Accepted<'a>> {
        let commit_ms = self.now().wall_ms;
        let mut accepted = Vec::new();
        for (t, topic) in request.topics.iter().enumerate() {
            let view = self.world.topic(&topic.name);
            for (p, partition) in topic.partitions.iter().enumerate() {
                match self.check_partition(view, partition) {
                    Err(error) => set_answer(answers, (t, p), error),
                    Ok(view) => accepted.push(Accepted {
                        place: (t, p),
                        topic: &topic.name,
                        index: partition.index,
                        committed: Committed {
                            stored: StoredOffset {
                                offset: partition.offset,
                                leader_epoch: partition.leader_epoch,
                                metadata: partition.metadata.clone().unwrap_or_default(),
                                commit_ms,
                            },
                            topic: Some(view.id),
                            at: Offset::ZERO,
                        },
                    }),
                }
            }
        }
        accepted
    }

    /// Validates one partition of a commit. A partition that does not exist is rejected, because
    /// nothing would ever remove its offset.
    fn check_partition(
        &self,
        view: Option<TopicView>,
        partition: &CommitPartition,
    ) -> Result<TopicView, ErrorCode> {
        let view = existing(view, partition.index)?;
        let text = partition.metadata.as_deref().unwrap_or_default();
        // Despite its name, Kafka applies offset.metadata.max.bytes to the length of a Java string.
        if text.len() > METADATA_BYTES_MAX
            || text.encode_utf16().count() > self.config.offset_metadata_bytes_max
        {
            return Err(ErrorCode::OffsetMetadataTooLarge);
        }
        Ok(view)
    }

    async fn commit_chunk(
        &self,
        group: &Arc<Group>,
        mut chunk: Vec<Accepted<'_>>,
        committer: Option<Committer>,
    ) -> Result<(), ErrorCode> {
        let mut records = Vec::with_capacity(chunk.len());
        for one in &chunk {
            let key = store::offset_key(&group.name, one.topic, one.index);
            let value = store::offset_value(&one.committed.stored);
            let (Ok(key), Ok(value)) = (key, value) else {
                return Err(ErrorCode::InvalidCommitOffsetSize);
            };
            records.push(KeyValue {
                key,
                value: Some(value),
            });
        }

        let batch = match committer {
            Some(by) => Batch::Transactional(records, by.producer, by.guard),
            None => Batch::Plain(records),
        };
        let first = self
            .append_batch(group, batch)
            .await
            .map_err(coordinator_error)?;
        if committer.is_none() {
            self.metrics.commits.inc_by(chunk.len() as u64);
        }

        let mut data = group.data.lock();
        for (one, at) in chunk.drain(..).zip(first.0..) {
            let mut committed = one.committed;
            committed.at = Offset(at);
            match committer {
                Some(by) => {
                    data.offsets
                        .add_pending(by.producer.id, one.topic, one.index, committed)
                }
                None => data.offsets.commit(one.topic, one.index, committed),
            }
        }
        Ok(())
    }

    fn all_offsets(&self, table: &OffsetTable) -> Vec<OffsetTopic> {
        let mut topics = Vec::new();
        for (name, partitions) in table.topics() {
            let view = self.world.topic(name);
            let partitions: Vec<OffsetPartition> = partitions
                .keys()
                .filter_map(|index| {
                    let committed = lookup(table, name, *index, view)?;
                    Some(offset_partition(*index, Some(committed)))
                })
                .collect();
            if !partitions.is_empty() {
                topics.push(OffsetTopic {
                    name: name.to_owned(),
                    partitions,
                });
            }
        }
        topics
    }

    async fn delete_offsets(
        &self,
        group: &Arc<Group>,
        topics: &[DeleteOffsetsTopic],
    ) -> Result<Vec<CommitTopicAnswer>, ErrorCode> {
        let _alone = group.order.write().await;
        let mut places = Vec::new();
        let mut answers = Vec::with_capacity(topics.len());
        {
            let data = group.data.lock();
            data.check_has_commits()?;
            let machine = &data.machine;
            let in_use = match machine.state() {
                GroupState::Dead => return Err(ErrorCode::GroupIdNotFound),
                GroupState::Empty => data
                    .consumer
                    .as_ref()
                    .map(|group| Some(group.subscribed_topics())),
                _ if machine.protocol_type() == Some("consumer") => {
                    Some(machine.subscribed_topics())
                }
                _ => return Err(ErrorCode::NonEmptyGroup),
            };
            for topic in topics {
                // If a member's metadata does not reveal the subscription, every topic may be in
                // use.
                let subscribed = in_use.as_ref().is_some_and(|topics| {
                    topics
                        .as_ref()
                        .is_none_or(|topics| topics.contains(&topic.name))
                });
                let error = if subscribed {
                    ErrorCode::GroupSubscribedToTopic
                } else {
                    let known = |index: &&PartitionIndex| {
                        data.offsets.get(&topic.name, **index).is_some()
                            || data.offsets.is_pending(&topic.name, **index)
                    };
                    let found = topic.partitions.iter().filter(known);
                    places.extend(found.map(|index| (topic.name.clone(), *index)));
                    ErrorCode::None
                };

                let view = self.world.topic(&topic.name);
                answers.push(CommitTopicAnswer {
                    name: topic.name.clone(),
                    partitions: topic
                        .partitions
                        .iter()
                        .map(|index| (*index, existing(view, *index).err().unwrap_or(error)))
                        .collect(),
                });
            }
        }

        self.write_tombstones(group, places, false).await?;
        Ok(answers)
    }
}

/// Returns the topic if the partition `index` exists, and UNKNOWN_TOPIC_OR_PARTITION otherwise.
pub(super) fn existing(
    view: Option<TopicView>,
    index: PartitionIndex,
) -> Result<TopicView, ErrorCode> {
    view.filter(|view| (0..view.partitions).contains(&index.0))
        .ok_or(ErrorCode::UnknownTopicOrPartition)
}

pub(super) fn answer_all(request: &CommitRequest, error: ErrorCode) -> Vec<CommitTopicAnswer> {
    request
        .topics
        .iter()
        .map(|topic| CommitTopicAnswer {
            name: topic.name.clone(),
            partitions: topic
                .partitions
                .iter()
                .map(|partition| (partition.index, error))
                .collect(),
        })
        .collect()
}

fn set_answer(answers: &mut [CommitTopicAnswer], place: (usize, usize), error: ErrorCode) {
    let answer = answers
        .get_mut(place.0)
        .and_then(|topic| topic.partitions.get_mut(place.1));
    if let Some(answer) = answer {
        answer.1 = error;
    }
}

/// Looks up a commit, and ignores one that was made for a deleted topic of the same name.
fn lookup<'a>(
    table: &'a OffsetTable,
    topic: &str,
    index: PartitionIndex,
    view: Option<TopicView>,
) -> Option<&'a Committed> {
    let view = view?;
    table
        .get(topic, index)
        .filter(|committed| committed.topic.is_none_or(|meant| meant == view.id))
}

fn hide_unstable(table: &OffsetTable, topics: &mut [OffsetTopic]) {
    for topic in topics {
        for partition in &mut topic.partitions {
            if table.is_pending(&topic.name, partition.index) {
                *partition = offset_partition(partition.index, None);
                partition.error = ErrorCode::UnstableOffsetCommit;
            }
        }
    }
}

fn offset_partition(index: PartitionIndex, committed: Option<&Committed>) -> OffsetPartition {
    match committed {
        Some(Committed { stored, .. }) => OffsetPartition {
            index,
            offset: stored.offset,
            leader_epoch: stored.leader_epoch,
            metadata: stored.metadata.clone(),
            error: ErrorCode::None,
        },
        None => OffsetPartition {
            index,
            offset: Offset(-1),
            leader_epoch: LeaderEpoch::NONE,
            metadata: String::new(),
            error: ErrorCode::None,
        },
    }
}
