//! Lists, describes and resets consumer groups and share groups, and computes the lag. Results omit
//! the topics that the caller may not describe.

mod coordinator;
mod first_unread;
mod lag_times;
mod lagging;
mod sampler;

use std::collections::{BTreeMap, BTreeSet};

use mainstem_broker_core::{
    Caller,
    query::{
        common::{Error, Page, Paging},
        fanout, page,
    },
};
use mainstem_broker_groups::ShareOffset;
use mainstem_broker_mqtt::lag_time::LagTime;
use mainstem_broker_security::{Operation, Resource};
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId, PartitionIndex};

use self::coordinator::in_use;
pub(crate) use self::coordinator::{Commit, Snapshot};
pub(super) use self::coordinator::{SHARE, error_of};
pub(crate) use self::first_unread::ReadPosition;
pub use self::lagging::LaggingGroups;
pub(super) use self::{first_unread::FirstUnread, sampler::LagSamples};
use super::{
    Operator,
    api::{Group, GroupOffset, GroupReset, Member, MovedOffset, ResetGroup},
    ends::Ends,
    partitions_of,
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

fn lag(image: &Image, ends: &Ends, commit: &Commit) -> Option<i64> {
    let partition = id_of(image, &commit.topic, commit.partition)?;
    let bounds = ends.get(&partition)?;
    let (next, pending) = commit.delivered.unwrap_or((Offset(commit.offset), 0));
    let offset = ShareOffset {
        partition,
        start: Offset(commit.offset).max(bounds.start),
        next: next.max(bounds.start),
        pending,
    };
    Some(offset.unfinished(image, bounds.end))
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
                    lag: commit
                        .as_ref()
                        .and_then(|commit| lag(&image, &ends, commit)),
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

    /// Moves the offsets of a group. Like a commit, a reset needs Read on the group and on the
    /// topics.
    ///
    /// # Errors
    /// As [`Operator::group`], or [`Error::Conflict`] while the group has members.
    pub async fn reset_group(
        &self,
        caller: &Caller,
        reset: ResetGroup,
    ) -> Result<GroupReset, Error> {
        let group = Resource::Group(&reset.id);
        self.authorize(caller, Operation::Read, group)?;
        let commits = match self.find_group(caller, &reset.id).await {
            Ok(snapshot) if snapshot.group.members > 0 => return Err(in_use()),
            Ok(snapshot) => snapshot.commits,
            Err(Error::NotFound(_)) if reset.topic.is_some() => Vec::new(),
            Err(error) => return Err(error),
        };

        let targets = self.targets(caller, &reset, commits).await?;
        let ids = targets.values().map(|(id, _)| *id).collect();
        let ends = self.ends(ids).await;
        let mut offsets = Vec::with_capacity(targets.len());
        for ((topic, partition), (id, previous)) in targets {
            let text = "is not available; no offset was changed";
            let unavailable =
                || Error::Unavailable(format!("partition {topic}-{partition} {text}"));
            let bounds = *ends.get(&id).ok_or_else(unavailable)?;
            let offset = self
                .locate(id, bounds, reset.to, bounds.end)
                .await
                .ok_or_else(unavailable)?
                .0;
            offsets.push(MovedOffset {
                topic,
                partition,
                previous,
                offset,
            });
        }

        if !reset.dry_run {
            let commits = offsets.iter().map(|moved| Commit {
                topic: moved.topic.clone(),
                partition: moved.partition,
                offset: moved.offset,
                delivered: None,
            });
            let request = Request::Commit(reset.id.clone(), commits.collect());
            self.ask_coordinator(&reset.id, request).await?;
            self.audit(caller, "reset-group", group);
        }

        Ok(GroupReset {
            id: reset.id,
            dry_run: reset.dry_run,
            offsets,
        })
    }

    /// Returns the partitions that a reset affects, by topic and index, each with the current
    /// commit.
    async fn targets(
        &self,
        caller: &Caller,
        reset: &ResetGroup,
        commits: Vec<Commit>,
    ) -> Result<BTreeMap<(String, i32), (PartitionId, Option<i64>)>, Error> {
        let mut targets = BTreeMap::new();
        if let Some(name) = &reset.topic {
            let topic = self.find_topic(caller, Operation::Read, name).await?;
            for id in partitions_of(&topic, reset.partition)? {
                targets.insert((name.clone(), id.index.0), (id, None));
            }
        } else if reset.partition.is_some() {
            return Err(Error::Invalid("a partition needs its topic".to_owned()));
        }

        let image = self.core().image();
        for commit in commits {
            let id = id_of(&image, &commit.topic, commit.partition);
            let key = (commit.topic, commit.partition);
            if let Some(id) = id
                && (reset.topic.is_none() || targets.contains_key(&key))
            {
                self.authorize(caller, Operation::Read, Resource::Topic(&key.0))?;
                targets.insert(key, (id, Some(commit.offset)));
            }
        }

        if targets.is_empty() {
            let text = "the group has no committed offsets: name a topic";
            return Err(Error::Invalid(text.to_owned()));
        }
        Ok(targets)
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
        let image = self.core().image();
        let commits = commits_of(&snapshots);
        let ends = self.ends_of(&commits).await;
        let times = self.lag_times(&commits, &ends).await;

        let groups = snapshots.into_iter().map(|snapshot| {
            let commits = &snapshot.commits;
            let total = commits.iter().try_fold(0_i64, |total, commit| {
                let lag = lag(&image, &ends, commit)?;
                Some(total.saturating_add(lag))
            });
            let longest = commits
                .iter()
                .map(|commit| times.of(commit))
                .reduce(LagTime::longest);
            let baseline = snapshot.baseline.into_values().reduce(LagTime::longest);
            Group {
                lag: if commits.is_empty() { None } else { total },
                lag_time: longest.map(|lag| lag.with_trend(baseline)),
                last_commit_ms: snapshot.last_commits_ms.into_values().max(),
                ..snapshot.group
            }
        });
        groups.collect()
    }
}
