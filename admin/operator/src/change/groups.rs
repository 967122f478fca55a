//! Deletes a group, or some of a group's offsets.

use mainstem_admin_types::{
    common::Error,
    operator::{DeleteGroup, DeleteOffsets, DeletedOffset, OffsetsDeleted},
};
use mainstem_broker_core::{Caller, ErrorCode};
use mainstem_broker_groups::{DeleteOffsetsTopic, unchecked};
use mainstem_broker_security::{Operation, Resource};
use mainstem_record::PartitionIndex;

use super::Task;
use crate::{
    Operator,
    groups::{Commit, SHARE, error_of},
};

fn rejection(code: ErrorCode) -> Error {
    let reason = match code {
        ErrorCode::NonEmptyGroup => "the group has members",
        ErrorCode::GroupSubscribedToTopic => "members of the group read this topic",
        _ => return error_of(code),
    };
    Error::Conflict(format!("{reason}: stop its consumers first"))
}

fn deleted(id: String, dry_run: bool, commits: Vec<Commit>) -> OffsetsDeleted {
    let offsets = commits.into_iter().map(|commit| DeletedOffset {
        topic: commit.topic,
        partition: commit.partition,
        offset: commit.offset,
    });
    OffsetsDeleted {
        id,
        dry_run,
        offsets: offsets.collect(),
    }
}

impl Operator {
    /// Deletes a group and the group's offsets, as DeleteGroups does.
    ///
    /// # Errors
    /// As [`Operator::group`], or [`Error::Conflict`] while the group has members.
    pub async fn delete_group(
        &self,
        caller: &Caller,
        delete: DeleteGroup,
    ) -> Result<OffsetsDeleted, Error> {
        let DeleteGroup { id, dry_run } = delete;
        self.authorize(caller, Operation::Delete, Resource::Group(&id))?;
        let snapshot = self.find_group(caller, &id).await?;
        if snapshot.group.members > 0 {
            return Err(rejection(ErrorCode::NonEmptyGroup));
        }
        if !dry_run {
            let task = Task::DeleteGroup(id.clone());
            self.delegate_to_coordinator(&id, task).await?;
            self.audit(caller, "delete-group", Resource::Group(&id));
        }
        Ok(deleted(id, dry_run, snapshot.commits))
    }

    /// Deletes the offsets of a group in one topic, as OffsetDelete does.
    ///
    /// # Errors
    /// As [`Operator::group`], or [`Error::Conflict`] while members of the group read the topic.
    pub async fn delete_offsets(
        &self,
        caller: &Caller,
        delete: DeleteOffsets,
    ) -> Result<OffsetsDeleted, Error> {
        let id = delete.id;
        let topic = delete.topic;
        self.authorize(caller, Operation::Delete, Resource::Group(&id))?;
        self.authorize(caller, Operation::Read, Resource::Topic(&topic))?;

        let snapshot = self.find_group(caller, &id).await?;
        if snapshot.group.group_type == SHARE {
            if delete.partition.is_some() {
                let text =
                    "the offsets of a share group are deleted for a whole topic: name no partition";
                return Err(Error::Invalid(text.to_owned()));
            }
            if snapshot.group.members > 0 {
                return Err(rejection(ErrorCode::NonEmptyGroup));
            }
        }
        if snapshot
            .members
            .iter()
            .any(|member| member.assignment.contains_key(&topic))
        {
            return Err(rejection(ErrorCode::GroupSubscribedToTopic));
        }

        let mut commits = snapshot.commits;
        let only = delete.partition;
        commits.retain(|commit| {
            commit.topic == topic && only.is_none_or(|index| index == commit.partition)
        });
        if commits.is_empty() {
            let place = only.map_or_else(|| topic.clone(), |index| format!("{topic}-{index}"));
            let text = format!("the group has no committed offset in {place}");
            return Err(Error::NotFound(text));
        }

        if !delete.dry_run {
            let partitions = commits.iter().map(|commit| commit.partition).collect();
            let task = Task::DeleteOffsets(id.clone(), topic, partitions);
            self.delegate_to_coordinator(&id, task).await?;
            self.audit(caller, "delete-offsets", Resource::Group(&id));
        }
        Ok(deleted(id, delete.dry_run, commits))
    }

    async fn delegate_to_coordinator(&self, id: &str, task: Task) -> Result<(), Error> {
        let coordinator = self
            .0
            .broker
            .groups()
            .coordinator_of(id)
            .map_err(error_of)?;
        self.delegate(coordinator, task).await.map(drop)
    }

    pub(super) async fn delete_coordinated(&self, caller: &Caller, id: &str) -> Result<(), Error> {
        let groups = unchecked(self.0.broker.groups());
        let code = groups.delete(caller, id).await;
        match code {
            ErrorCode::None => Ok(()),
            code => Err(rejection(code)),
        }
    }

    pub(super) async fn forget_commits(
        &self,
        caller: &Caller,
        id: &str,
        name: String,
        partitions: Vec<i32>,
    ) -> Result<(), Error> {
        let groups = unchecked(self.0.broker.groups());
        if groups.is_share_group(id) {
            let results = groups.delete_share_offsets(caller, id, &[name]).await;
            let result = results.and_then(|results| results.into_iter().collect());
            return result.map_err(|error| rejection(error.code));
        }

        let partitions = partitions.into_iter().map(PartitionIndex).collect();
        let topics = vec![DeleteOffsetsTopic { name, partitions }];
        let answers = groups
            .delete_offsets(caller, id, topics)
            .await
            .map_err(rejection)?;
        let mut codes = answers.iter().flat_map(|topic| &topic.partitions);
        let failed = codes.find(|(_, code)| *code != ErrorCode::None);
        failed.map_or(Ok(()), |(_, code)| Err(rejection(*code)))
    }
}
