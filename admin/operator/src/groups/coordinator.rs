//! The coordinator's side of an operator's requests about groups. The requesting node has already
//! checked the operator's rights, so the groups are accessed [`unchecked`] here.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_types::{
    common::Error,
    name_search::NameSearch,
    operator::{Group, Member},
};
use mainstem_broker_core::{
    Caller, ErrorCode,
    query::page::{Collector, Item, Range, Scan},
};
use mainstem_broker_groups::{CommitPartition, CommitRequest, CommitTopic, unchecked};
use mainstem_metadata::Image;
use mainstem_record::{LeaderEpoch, Offset, PartitionIndex};
use serde::{Deserialize, Serialize};

use super::sampler::TopicLagTimes;
use crate::Operator;

/// A group's state at the coordinator. The lag is missing, because the lag needs the partition
/// leaders.
#[derive(Serialize, Deserialize)]
pub(crate) struct Snapshot {
    pub(crate) group: Group,
    /// The group's members. Empty when the snapshot is made for a listing of groups.
    pub(crate) members: Vec<Member>,
    pub(crate) commits: Vec<Commit>,
    /// The number of the group's partitions that have no committed offset and so are missing from
    /// the lag, by topic.
    #[serde(default)]
    pub(crate) uncommitted: BTreeMap<String, usize>,
    /// The time of the last commit in each topic.
    pub(super) last_commits_ms: BTreeMap<String, i64>,
    /// The earlier lag times from which the trend is measured. Empty if there are none.
    #[serde(default)]
    pub(super) baseline: TopicLagTimes,
    /// True if the group has had neither a member nor a commit for over 7 days.
    pub(super) is_dormant: bool,
}

/// The committed offset of a partition, or the start offset of a share group.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Commit {
    pub(crate) topic: String,
    pub(crate) partition: i32,
    pub(crate) offset: i64,
    /// The first undelivered offset of a share group, and the number of unfinished records below
    /// that offset. `None` for a consumer group.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) delivered: Option<(Offset, u64)>,
}

/// The `group_type` of a share group.
pub(crate) const SHARE: &str = "share";

impl Item for Snapshot {
    fn key(&self) -> String {
        self.group.id.clone()
    }
}

pub(crate) fn error_of(code: ErrorCode) -> Error {
    match code {
        ErrorCode::GroupIdNotFound => Error::NotFound("no group has this id".to_owned()),
        // A commit from outside the group gets these errors while the group has members.
        ErrorCode::UnknownMemberId
        | ErrorCode::IllegalGeneration
        | ErrorCode::RebalanceInProgress
        | ErrorCode::NonEmptyGroup => in_use(),
        _ if code.is_retriable() => Error::Unavailable(code.text().to_owned()),
        _ => Error::Invalid(code.text().to_owned()),
    }
}

pub(super) fn in_use() -> Error {
    let text = "the group has members: stop its consumers, then reset its offsets";
    Error::Conflict(text.to_owned())
}

fn assignment(
    topics: impl IntoIterator<Item = (String, Vec<PartitionIndex>)>,
) -> BTreeMap<String, Vec<i32>> {
    let numbers =
        |partitions: Vec<PartitionIndex>| partitions.iter().map(|index| index.0).collect();
    topics
        .into_iter()
        .map(|(name, all)| (name, numbers(all)))
        .collect()
}

/// Counts the assigned partitions without a commit. A group without members has no assignment, so
/// all partitions of the topics with commits count as assigned.
fn uncommitted(image: &Image, members: &[Member], commits: &[Commit]) -> BTreeMap<String, usize> {
    let committed: BTreeSet<_> = commits
        .iter()
        .map(|commit| (&commit.topic, commit.partition))
        .collect();
    let mut counts = BTreeMap::<String, usize>::new();
    if members.is_empty() {
        for commit in commits {
            let all = image
                .topic(&commit.topic)
                .map_or(0, |topic| topic.partitions.len());
            let missing = counts.entry(commit.topic.clone()).or_insert(all);
            *missing = missing.saturating_sub(1);
        }
    }
    // Several members of a share group may be assigned the same partition.
    let topics = members.iter().flat_map(|member| &member.assignment);
    let assigned = topics.flat_map(|(topic, all)| all.iter().map(move |index| (topic, *index)));
    for (topic, _) in assigned.collect::<BTreeSet<_>>().difference(&committed) {
        *counts.entry((*topic).clone()).or_default() += 1;
    }
    counts
}

impl Operator {
    pub(crate) async fn coordinated(
        &self,
        caller: &Caller,
        search: String,
        range: Range,
    ) -> Result<Scan<Snapshot>, Error> {
        let groups = unchecked(self.0.broker.groups());
        let asker = caller.clone();
        let search = NameSearch::from(search);
        let list = move || {
            let mut listed = groups.list(&asker, &[], &[])?;
            listed.retain(|entry| {
                let is_left = range
                    .after
                    .as_ref()
                    .is_none_or(|after| entry.group > *after);
                is_left && search.finds(&entry.group)
            });
            listed.sort_unstable_by(|one, other| one.group.cmp(&other.group));
            Ok(listed)
        };
        let listed = self
            .core()
            .env
            .blocking("list groups", list)
            .await
            .unwrap_or(Err(ErrorCode::CoordinatorNotAvailable));

        let mut collector = Collector::new(range.limit);
        for one in listed.map_err(error_of)? {
            let snapshot = match self.snapshot(caller, &one.group).await {
                Err(Error::NotFound(_)) => None,
                found => Some(Snapshot {
                    members: Vec::new(),
                    ..found?
                }),
            };
            if !collector.examine(&one.group, || snapshot) {
                break;
            }
        }
        Ok(collector.finish())
    }

    pub(crate) async fn snapshot(&self, caller: &Caller, id: &str) -> Result<Snapshot, Error> {
        let (group, members) = self.membership(caller, id).await.map_err(error_of)?;
        let commits = if group.group_type == SHARE {
            self.start_offsets(caller, id).await
        } else {
            self.commits(caller, id).await
        };
        let commits = commits.map_err(error_of)?;
        Ok(Snapshot {
            uncommitted: uncommitted(&self.core().image(), &members, &commits),
            last_commits_ms: self.0.broker.groups().last_commits_ms(id),
            is_dormant: self.0.broker.groups().is_dormant(id),
            baseline: self.0.lag_samples.baseline(id, self.core().env.now()),
            group,
            members,
            commits,
        })
    }

    async fn commits(&self, caller: &Caller, id: &str) -> Result<Vec<Commit>, ErrorCode> {
        let groups = unchecked(self.0.broker.groups());
        let mut commits = Vec::new();
        for topic in groups.fetch_offsets(caller, id, None, None, false).await? {
            let committed = topic
                .partitions
                .iter()
                .filter(|partition| partition.offset.0 >= 0);
            commits.extend(committed.map(|partition| Commit {
                topic: topic.name.clone(),
                partition: partition.index.0,
                offset: partition.offset.0,
                delivered: None,
            }));
        }
        Ok(commits)
    }

    async fn start_offsets(&self, caller: &Caller, id: &str) -> Result<Vec<Commit>, ErrorCode> {
        let groups = unchecked(self.0.broker.groups());
        let offsets = groups
            .share_offsets(caller, id)
            .await
            .map_err(|error| error.code)?;
        let image = self.core().image();
        let commits = offsets.into_values().flatten().filter_map(|share| {
            Some(Commit {
                topic: image.topic_by_id(share.partition.topic)?.name.clone(),
                partition: share.partition.index.0,
                offset: share.start.0,
                delivered: Some((share.next, share.pending)),
            })
        });
        Ok(commits.collect())
    }

    async fn membership(
        &self,
        caller: &Caller,
        id: &str,
    ) -> Result<(Group, Vec<Member>), ErrorCode> {
        let groups = unchecked(self.0.broker.groups());
        let group = |state: &str, group_type: &str, protocol_type: &str, members| Group {
            id: id.to_owned(),
            node: self.core().node_id().0,
            state: state.to_owned(),
            group_type: group_type.to_owned(),
            protocol_type: protocol_type.to_owned(),
            members,
            lag: None,
            lost: 0,
            lag_time: None,
            last_commit_ms: None,
            uncommitted_partitions: None,
        };

        let classic = groups.describe(caller, id);
        if classic.error != ErrorCode::None {
            return Err(classic.error);
        }
        if classic.exists {
            let protocol_type = &classic.protocol_type;
            let count = classic.members.len();
            let members = classic.members.iter().map(|member| Member {
                member_id: member.member_id.clone(),
                instance_id: member.instance_id.clone(),
                client_id: member.client_id.clone(),
                host: member.client_host.trim_start_matches('/').to_owned(),
                assignment: assignment(classic.partitions_of(member)),
            });
            let group = group(classic.state, "classic", protocol_type, count);
            return Ok((group, members.collect()));
        }

        let (kind, described) = if groups.is_share_group(id) {
            (SHARE, groups.describe_share_group(caller, id).await)
        } else {
            ("consumer", groups.describe_consumer_group(caller, id).await)
        };
        let described = described.map_err(|error| error.code)?;

        let group = group(described.state, kind, kind, described.members.len());
        let members = described.members.into_iter().map(|member| Member {
            member_id: member.member_id,
            instance_id: member.instance_id,
            client_id: member.client_id,
            host: member.client_host.trim_start_matches('/').to_owned(),
            assignment: assignment(
                member
                    .assignment
                    .into_iter()
                    .map(|topic| (topic.name, topic.partitions)),
            ),
        });
        Ok((group, members.collect()))
    }

    /// Commits from outside the group, as AlterConsumerGroupOffsets does, or sets the start offsets of a
    /// share group.
    pub(crate) async fn commit(
        &self,
        caller: &Caller,
        id: String,
        commits: Vec<Commit>,
    ) -> Result<(), Error> {
        let partition = |commit: &Commit| CommitPartition {
            index: PartitionIndex(commit.partition),
            offset: Offset(commit.offset),
            leader_epoch: LeaderEpoch::NONE,
            metadata: None,
        };
        let by_topic = commits.chunk_by(|one, other| one.topic == other.topic);
        let topics = by_topic.map(|commits| CommitTopic {
            name: commits[0].topic.clone(),
            partitions: commits.iter().map(partition).collect(),
        });
        let request = CommitRequest {
            group: id,
            generation: -1,
            member_id: String::new(),
            instance_id: None,
            topics: topics.collect(),
        };

        let groups = unchecked(self.0.broker.groups());
        let answers = if groups.is_share_group(&request.group) {
            let altering = groups.alter_share_offsets(caller, &request.group, request.topics);
            altering.await.map_err(|error| error_of(error.code))?
        } else {
            groups.commit(caller, request).await
        };

        let mut codes = answers.iter().flat_map(|topic| &topic.partitions);
        let failed = codes.find(|(_, code)| *code != ErrorCode::None);
        failed.map_or(Ok(()), |(_, code)| Err(error_of(*code)))
    }
}
