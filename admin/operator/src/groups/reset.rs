//! Moves the committed offsets of a group without members.
//!
//! A place such as the end moves on while an operator reads a preview, and a reset to it would then
//! skip records that the operator has not seen. So a reset can name the offsets of its preview.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_types::{
    common::Error,
    operator::{GroupReset, MovedOffset, Origin, ResetGroup},
};
use mainstem_broker_core::Caller;
use mainstem_broker_security::{Operation, Resource};
use mainstem_record::PartitionId;

use super::{Commit, coordinator::in_use, id_of};
use crate::{Operator, partitions_of, rpc::Request};

/// The partitions that a reset affects, by topic and index.
type Targets = BTreeMap<(String, i32), Target>;

struct Target {
    id: PartitionId,
    committed: Option<i64>,
    to: Origin,
}

/// Narrows `targets` to the partitions of a preview, each with its previewed offset.
fn as_previewed(mut targets: Targets, previewed: Vec<MovedOffset>) -> Result<Targets, Error> {
    if previewed.is_empty() {
        return Err(Error::Invalid("`previewed` has no offsets".to_owned()));
    }

    let mut pinned = Targets::new();
    for moved in previewed {
        let key = (moved.topic, moved.partition);
        // A reset whose outcome was unknown may be repeated.
        let accepted = [moved.previous, Some(moved.offset)];
        match targets.remove(&key) {
            Some(target) if accepted.contains(&target.committed) => {
                let to = Origin::Offset(moved.offset);
                pinned.insert(key, Target { to, ..target });
            }
            _ => {
                return Err(Error::Conflict(
                    "the group's offsets have changed since the preview, so nothing was reset"
                        .to_owned(),
                ));
            }
        }
    }
    Ok(pinned)
}

impl Operator {
    /// Moves the offsets of a group. Like a commit, a reset needs Read on the group and on the
    /// topics.
    ///
    /// # Errors
    /// As [`Operator::group`], or [`Error::Conflict`] while the group has members, or if it has
    /// committed since the preview.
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

        let mut targets = self.targets(caller, &reset, commits).await?;
        if let Some(previewed) = reset.previewed {
            targets = as_previewed(targets, previewed)?;
        }
        let offsets = self.moves(targets).await?;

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

    /// Returns the partitions of the reset's topic, or else of all topics with `commits`.
    async fn targets(
        &self,
        caller: &Caller,
        reset: &ResetGroup,
        commits: Vec<Commit>,
    ) -> Result<Targets, Error> {
        let image = self.core().image();
        let names: BTreeSet<&String> = match &reset.topic {
            Some(name) => BTreeSet::from([name]),
            None if reset.partition.is_some() => {
                return Err(Error::Invalid("a partition needs its topic".to_owned()));
            }
            None => commits
                .iter()
                .filter(|commit| id_of(&image, &commit.topic, commit.partition).is_some())
                .map(|commit| &commit.topic)
                .collect(),
        };
        if names.is_empty() {
            let text = "the group has no committed offsets: name a topic";
            return Err(Error::Invalid(text.to_owned()));
        }

        let mut targets = Targets::new();
        for name in names {
            let topic = self.find_topic(caller, Operation::Read, name).await?;
            for id in partitions_of(&topic, reset.partition)? {
                let target = Target {
                    id,
                    committed: None,
                    to: reset.to,
                };
                targets.insert((name.clone(), id.index.0), target);
            }
        }

        for commit in commits {
            if let Some(target) = targets.get_mut(&(commit.topic, commit.partition)) {
                target.committed = Some(commit.offset);
            }
        }
        Ok(targets)
    }

    /// Finds the new offset in each partition.
    async fn moves(&self, targets: Targets) -> Result<Vec<MovedOffset>, Error> {
        let ids = targets.values().map(|target| target.id).collect();
        let ends = self.ends(ids).await;

        let mut offsets = Vec::with_capacity(targets.len());
        for ((topic, partition), target) in targets {
            let text = "is not available; no offset was changed";
            let unavailable =
                || Error::Unavailable(format!("partition {topic}-{partition} {text}"));
            let bounds = *ends.get(&target.id).ok_or_else(unavailable)?;
            let offset = self
                .locate(target.id, bounds, target.to, bounds.end)
                .await
                .ok_or_else(unavailable)?;

            offsets.push(MovedOffset {
                topic,
                partition,
                previous: target.committed,
                offset: offset.0,
            });
        }
        Ok(offsets)
    }
}
