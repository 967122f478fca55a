//! Lists, describes and resets consumer groups and share groups, and computes the lag. Results omit
//! the topics that the caller may not describe.

mod coordinator;
mod first_unread;
mod lag_times;
mod lagging;
mod reset;
mod sampler;

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_types::{
    common::{Error, Page},
    lag_time::LagTime,
    operator::{Group, GroupOffset, Member},
};
use mainstem_broker_core::{
    Caller,
    query::{
        fanout,
        page::{self, Paging},
    },
};
use mainstem_broker_security::{Operation, Resource};
use mainstem_metadata::Image;
use mainstem_record::{PartitionId, PartitionIndex};

pub(crate) use self::coordinator::{Commit, Snapshot};
pub(super) use self::coordinator::{SHARE, error_of};
pub(crate) use self::first_unread::{ReadPosition, Unread};
pub(super) use self::{first_unread::FirstUnread, sampler::LagSamples};
use super::{
    Operator,
    ends::Ends,
    rpc::{Answer, Request, unexpected},
};

fn id_of(image: &Image, topic: &str, partition: i32) -> Option<PartitionId> {
    Some(PartitionId {
        topic: image.topic(topic)?.id,
        index: PartitionIndex(partition),
    })
}

fn commits_of(snapshots: &[Snapshot]) -> Vec<&Commit> {
    snapshots
        .iter()
        .flat_map(|snapshot| &snapshot.commits)
        .collect()
}

impl Operator {
    /// Returns the groups that `caller` may describe and whose id contains `search`, sorted by id.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub async fn groups(
        &self,
        caller: &Caller,
        search: &str,
        paging: &Paging,
    ) -> Result<Page<Group>, Error> {
        let page = self.snapshots(caller, search, paging).await?;
        Ok(Page {
            items: self.with_lag(page.items).await,
            next: page.next,
            unreachable: page.unreachable,
        })
    }

    async fn snapshots(
        &self,
        caller: &Caller,
        search: &str,
        paging: &Paging,
    ) -> Result<Page<Snapshot>, Error> {
        let range = paging.range()?;
        let request = Request::Groups(search.to_owned(), range.clone());
        let answers = fanout::ask_all(&self.0, request).await;
        let scans = answers.of(|answer| match answer {
            Answer::Groups(scan) => Some(scan),
            _ => None,
        });
        Ok(page::merge(scans, range.limit).filter_map(|snapshot| {
            let resource = Resource::Group(&snapshot.group.id);
            let is_allowed = self.allows(caller, Operation::Describe, resource);
            is_allowed.then(|| self.restricted(caller, snapshot))
        }))
    }

    /// Returns one group, including the lag.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], or [`Error::Unavailable`] if the coordinator does
    /// not respond.
    pub async fn group(&self, caller: &Caller, id: &str) -> Result<Group, Error> {
        let snapshot = self.find_group(caller, id).await?;
        let mut groups = self.with_lag(vec![snapshot]).await;
        groups.pop().ok_or_else(unexpected)
    }

    /// Returns the members of a group, sorted by member id.
    ///
    /// # Errors
    /// As [`Operator::group`], or [`Error::Invalid`] for a bad limit or cursor.
    pub async fn members(
        &self,
        caller: &Caller,
        id: &str,
        paging: &Paging,
    ) -> Result<Page<Member>, Error> {
        let mut members = self.find_group(caller, id).await?.members;
        members.sort_unstable_by(|one, other| one.member_id.cmp(&other.member_id));
        paging.page(members, |member| member.member_id.clone())
    }

    /// Returns the offsets of a group, sorted by topic and partition.
    ///
    /// # Errors
    /// As [`Operator::members`].
    pub async fn offsets(
        &self,
        caller: &Caller,
        id: &str,
        paging: &Paging,
    ) -> Result<Page<GroupOffset>, Error> {
        let snapshot = self.find_group(caller, id).await?;
        let mut rows = BTreeMap::<(String, i32), (Option<Commit>, Option<String>)>::new();
        for commit in snapshot.commits {
            rows.insert(
                (commit.topic.clone(), commit.partition),
                (Some(commit), None),
            );
        }

        let has_owners = snapshot.group.group_type != SHARE;
        for member in snapshot.members {
            for (topic, partitions) in member.assignment {
                for partition in partitions {
                    let row = rows.entry((topic.clone(), partition)).or_default();
                    row.1 = has_owners.then(|| member.member_id.clone());
                }
            }
        }
        let page = paging.page(rows, |(key, _)| key.clone())?;

        let image = self.core().image();
        let ids = page
            .items
            .iter()
            .filter_map(|((topic, partition), _)| id_of(&image, topic, *partition))
            .collect();
        let ends = self.ends(ids).await;
        let commits: Vec<_> = page
            .items
            .iter()
            .filter_map(|(_, (commit, _))| commit.as_ref())
            .collect();
        let times = self.lag_times(&commits, &ends).await;

        Ok(
            page.filter_map(|((topic, partition), (commit, member_id))| {
                let bounds = id_of(&image, &topic, partition).and_then(|id| ends.get(&id));
                Some(GroupOffset {
                    lag_time: commit.as_ref().map(|commit| times.of(commit)),
                    lag: commit.as_ref().and_then(|commit| times.records(commit)),
                    lost: commit.as_ref().map_or(0, |commit| times.lost(commit)),
                    topic,
                    partition,
                    committed: commit.map(|commit| commit.offset),
                    start_offset: bounds.map(|bounds| bounds.start.0),
                    end_offset: bounds.map(|bounds| bounds.end.0),
                    member_id,
                })
            }),
        )
    }

    pub(super) async fn find_group(&self, caller: &Caller, id: &str) -> Result<Snapshot, Error> {
        self.authorize(caller, Operation::Describe, Resource::Group(id))?;
        match self
            .ask_coordinator(id, Request::Group(id.to_owned()))
            .await?
        {
            Answer::Group(snapshot) => Ok(self.restricted(caller, *snapshot)),
            _ => Err(unexpected()),
        }
    }

    async fn ask_coordinator(&self, id: &str, request: Request) -> Result<Answer, Error> {
        let coordinator = self
            .0
            .broker
            .groups()
            .coordinator_of(id)
            .map_err(error_of)?;
        Ok(fanout::ask(&self.0, coordinator, request).await?)
    }

    fn restricted(&self, caller: &Caller, mut snapshot: Snapshot) -> Snapshot {
        let is_shown =
            |topic: &str| self.allows(caller, Operation::Describe, Resource::Topic(topic));
        snapshot.commits.retain(|commit| is_shown(&commit.topic));
        snapshot.uncommitted.retain(|topic, _| is_shown(topic));
        snapshot.last_commits_ms.retain(|topic, _| is_shown(topic));
        snapshot.baseline.retain(|topic, _| is_shown(topic));
        let missing: usize = snapshot.uncommitted.values().sum();
        snapshot.group.uncommitted_partitions = (missing > 0).then_some(missing);
        for member in &mut snapshot.members {
            member.assignment.retain(|topic, _| is_shown(topic));
        }
        snapshot
    }

    async fn ends_of(&self, commits: &[&Commit]) -> Ends {
        let image = self.core().image();
        let id = |commit: &&Commit| id_of(&image, &commit.topic, commit.partition);
        let ids: BTreeSet<_> = commits.iter().filter_map(id).collect();
        self.ends(Vec::from_iter(ids)).await
    }

    async fn with_lag(&self, snapshots: Vec<Snapshot>) -> Vec<Group> {
        let commits = commits_of(&snapshots);
        let ends = self.ends_of(&commits).await;
        let times = self.lag_times(&commits, &ends).await;

        let groups = snapshots.into_iter().map(|snapshot| {
            let commits = &snapshot.commits;
            let total = commits.iter().try_fold(0_i64, |total, commit| {
                Some(total.saturating_add(times.records(commit)?))
            });
            let lost = commits
                .iter()
                .map(|commit| times.lost(commit))
                .fold(0, i64::saturating_add);
            let longest = commits
                .iter()
                .map(|commit| times.of(commit))
                .reduce(LagTime::longest);

            // A deletion shortens the lag time too, although the group has not caught up.
            let baseline = if lost > 0 {
                None
            } else {
                snapshot.baseline.into_values().reduce(LagTime::longest)
            };
            Group {
                lost,
                lag: if commits.is_empty() { None } else { total },
                lag_time: longest.map(|lag| lag.with_trend(baseline)),
                last_commit_ms: snapshot.last_commits_ms.into_values().max(),
                ..snapshot.group
            }
        });
        groups.collect()
    }
}
