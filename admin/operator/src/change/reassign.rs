//! Reassignments of a topic's partitions, and the choice of brokers for a new replication factor.

use std::collections::BTreeSet;

use mainstem_admin_types::{
    common::{Error, Page},
    operator::{Destination, Move, Reassign, Reassigned},
};
use mainstem_broker_core::{Caller, query::page::Paging, replicas_of};
use mainstem_broker_security::{Operation, Resource};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{BrokerId, PartitionId, PartitionIndex};

use crate::{Operator, partitions_of};

/// A broker that may be assigned replicas.
struct Candidate<'a> {
    id: BrokerId,
    rack: Option<&'a str>,
    is_available: bool,
    /// The number of replicas that the reassignment being planned has given to this broker so far.
    load: usize,
}

/// The reason why the destination of a reassignment is invalid.
#[derive(Debug, thiserror::Error)]
enum DestinationError {
    #[error("node {0} is not a broker, or is being drained")]
    NotABroker(i32),
    #[error("node {0} is named twice")]
    NamedTwice(i32),
    #[error("replication factor {count} must be between 1 and the number of brokers ({brokers})")]
    Factor { count: usize, brokers: usize },
    #[error(
        "replication factor {count} is below the topic's min.insync.replicas ({min_insync}): \
         lower that first"
    )]
    BelowMinInsync { count: usize, min_insync: usize },
}

fn numbers(brokers: &[BrokerId]) -> Vec<i32> {
    brokers.iter().map(|broker| broker.0).collect()
}

/// Chooses `factor` replicas. Current replicas come first, which minimises copying. Ties are broken
/// in this order: an available broker, an unused rack, the preferred leader, and the least load.
fn choose(candidates: &mut [Candidate<'_>], present: &[BrokerId], factor: usize) -> Vec<BrokerId> {
    let mut chosen = Vec::<BrokerId>::new();
    let mut racks = BTreeSet::<&str>::new();
    for _ in 0..factor {
        let free = candidates
            .iter_mut()
            .filter(|candidate| !chosen.contains(&candidate.id));
        let best = free.min_by_key(|candidate| {
            (
                !present.contains(&candidate.id),
                !candidate.is_available,
                candidate.rack.is_some_and(|rack| racks.contains(rack)),
                present.first() != Some(&candidate.id),
                candidate.load,
            )
        });
        let Some(best) = best else { break };
        best.load += 1;
        racks.extend(best.rack);
        chosen.push(best.id);
    }
    chosen
}

/// Rejects target replicas of a reassignment that the metadata would reject, so that a dry run
/// reports the same errors.
fn check(
    to: &Destination,
    candidates: &[Candidate<'_>],
    min_insync: usize,
) -> Result<(), DestinationError> {
    let count = match to {
        Destination::Previous => return Ok(()),
        Destination::ReplicationFactor(factor) => *factor,
        Destination::Replicas(nodes) => {
            let mut seen = BTreeSet::new();
            for node in nodes {
                if candidates.iter().all(|candidate| candidate.id.0 != *node) {
                    return Err(DestinationError::NotABroker(*node));
                }
                if !seen.insert(node) {
                    return Err(DestinationError::NamedTwice(*node));
                }
            }
            nodes.len()
        }
    };

    let brokers = candidates.len();
    if !(1..=brokers).contains(&count) {
        return Err(DestinationError::Factor { count, brokers });
    }
    if count < min_insync {
        return Err(DestinationError::BelowMinInsync { count, min_insync });
    }
    Ok(())
}

fn plan(image: &Image, topic: &Topic, reassign: &Reassign) -> Result<Vec<Move>, Error> {
    let mut candidates: Vec<_> = image
        .brokers
        .values()
        .filter(|broker| broker.stays())
        .map(|broker| Candidate {
            id: broker.id,
            rack: image.rack(broker.id),
            is_available: broker.is_available(),
            load: 0,
        })
        .collect();
    let min_insync = usize::try_from(topic.min_insync(&image.broker_configs)).unwrap_or(1);
    check(&reassign.to, &candidates, min_insync)
        .map_err(|error| Error::Invalid(error.to_string()))?;

    let mut moves = Vec::new();
    for id in partitions_of(topic, reassign.partition)? {
        let (Some(record), Ok(index)) = (image.partition(id), usize::try_from(id.index.0)) else {
            continue;
        };
        let present = match record.assigned() {
            [] => replicas_of(image, topic, index),
            assigned => assigned.to_vec(),
        };
        let replicas = match (&reassign.to, record.reassigned_from()) {
            (Destination::Replicas(nodes), _) => nodes.clone(),
            (Destination::ReplicationFactor(factor), _) => {
                numbers(&choose(&mut candidates, &present, *factor))
            }
            (Destination::Previous, Some(original)) => numbers(original),
            (Destination::Previous, None) => continue,
        };
        moves.push(Move {
            partition: id.index.0,
            previous: numbers(&present),
            replicas,
        });
    }

    if moves.is_empty() {
        Err(Error::Conflict("no reassignment is in progress".to_owned()))
    } else {
        Ok(moves)
    }
}

impl Operator {
    /// Starts or cancels reassignments as AlterPartitionReassignments does.
    ///
    /// # Errors
    /// [`Error::Denied`], [`Error::NotFound`], [`Error::Invalid`] for brokers that cannot take the
    /// partitions, or [`Error::Conflict`] if there is nothing to cancel.
    pub async fn reassign(&self, caller: &Caller, reassign: Reassign) -> Result<Reassigned, Error> {
        let name = &reassign.name;
        self.authorize(caller, Operation::Alter, Resource::Cluster)?;
        let image = Box::pin(self.core().cluster_admin.newest_image()).await?;
        let topic = self.find_topic(caller, Operation::Describe, name).await?;
        let partitions = plan(&image, &topic, &reassign)?;

        if !reassign.dry_run {
            let is_cancelled = matches!(reassign.to, Destination::Previous);
            let target = |one: &Move| {
                let topic = topic.id;
                let index = PartitionIndex(one.partition);
                let replicas: Vec<_> = one.replicas.iter().copied().map(BrokerId).collect();
                (
                    PartitionId { topic, index },
                    (!is_cancelled).then_some(replicas),
                )
            };
            let targets = partitions.iter().map(target).collect();

            let outcomes = self.core().cluster_admin.reassign(targets).await?;
            let accepted = outcomes.iter().flatten().count();
            if accepted > 0 {
                self.audit(caller, "reassign", Resource::Topic(name));
            }

            for (one, outcome) in partitions.iter().zip(outcomes) {
                outcome.map_err(|error| {
                    Error::Conflict(format!(
                        "{name}-{}: {}; {accepted} of {} partitions were changed",
                        one.partition,
                        error.message,
                        partitions.len()
                    ))
                })?;
            }
        }

        Ok(Reassigned {
            name: reassign.name,
            dry_run: reassign.dry_run,
            partitions,
        })
    }

    /// Returns a topic's reassignments in progress, sorted by partition.
    ///
    /// # Errors
    /// As [`Operator::partitions`].
    pub async fn reassignments(
        &self,
        caller: &Caller,
        name: &str,
        paging: &Paging,
    ) -> Result<Page<Move>, Error> {
        let topic = self.find_topic(caller, Operation::Describe, name).await?;
        let moves: Vec<Move> = topic
            .partitions
            .iter()
            .zip(0..)
            .filter_map(|(record, partition)| {
                Some(Move {
                    partition,
                    previous: numbers(record.reassigned_from()?),
                    replicas: numbers(record.assigned()),
                })
            })
            .collect();
        paging.page(moves, |one| one.partition)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn brokers(racks: &[&'static str]) -> Vec<Candidate<'static>> {
        let candidates = racks.iter().zip(1..).map(|(rack, id)| Candidate {
            id: BrokerId(id),
            rack: Some(*rack).filter(|rack| !rack.is_empty()),
            is_available: true,
            load: 0,
        });
        candidates.collect()
    }

    fn chosen(candidates: &mut [Candidate<'_>], present: &[i32], factor: usize) -> Vec<i32> {
        let present: Vec<_> = present.iter().copied().map(BrokerId).collect();
        numbers(&choose(candidates, &present, factor))
    }

    #[test]
    fn new_replicas_spread_over_brokers_and_racks() {
        let mut plain = brokers(&["", "", ""]);
        let plan = [1, 2, 3].map(|leader| chosen(&mut plain, &[leader], 2));
        assert_eq!(plan, [[1, 2], [2, 3], [3, 1]]);
        assert_eq!(chosen(&mut brokers(&["a", "a", "b"]), &[1], 2), [1, 3]);
    }

    #[test]
    fn fewer_replicas_keep_the_leader_and_drop_an_offline_broker() {
        let mut candidates = brokers(&["", "", "", ""]);
        candidates[0].is_available = false;
        assert_eq!(chosen(&mut candidates, &[3, 1, 2], 2), [3, 2]);
        assert_eq!(chosen(&mut candidates, &[3, 1, 2], 3), [3, 2, 1]);
    }
}
