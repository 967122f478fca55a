//! Reassignments of partitions (KIP-455).
//!
//! A reassignment is stored as an assignment in the metadata. The controller makes the leader roll
//! onto the assigned brokers, the assigned brokers copy the sealed segments, and the controller
//! then releases the other copies.

use mainstem_env::BoxFuture;
use mainstem_metadata::{
    Applied, ApplyError, AssignmentAction, AssignmentChange, Command, Image, PartitionRecord,
};
use mainstem_record::{BrokerId, PartitionId, PartitionIndex, TopicId};

use super::ClusterAdmin;
use crate::{ErrorCode, TopicError};

/// The maximum number of assignment changes in one metadata command.
const CHANGES_PER_COMMAND: usize = 2_048;

/// A reassignment in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reassignment {
    /// The assigned replicas, followed by the replicas that are being removed.
    pub replicas: Vec<BrokerId>,
    /// The assigned brokers that were not replicas before.
    pub adding: Vec<BrokerId>,
    /// The former replicas that are not assigned.
    pub removing: Vec<BrokerId>,
}

// === impl Reassignment ===

impl Reassignment {
    /// Returns a partition's reassignment, or `None` if none is in progress.
    pub fn of(record: &PartitionRecord) -> Option<Self> {
        let assigned = record.assigned();
        let original = record.reassigned_from()?;
        let without = |some: &[BrokerId], others: &[BrokerId]| -> Vec<BrokerId> {
            let some = some.iter().copied();
            some.filter(|id| !others.contains(id)).collect()
        };
        let removing = without(original, assigned);
        Some(Self {
            replicas: [assigned, &removing].concat(),
            adding: without(assigned, original),
            removing,
        })
    }
}

fn rejection(error: &ApplyError) -> TopicError {
    let code = match error {
        ApplyError::UnknownTopic | ApplyError::UnknownPartition => {
            ErrorCode::UnknownTopicOrPartition
        }
        ApplyError::NoReassignment => ErrorCode::NoReassignmentInProgress,
        _ => ErrorCode::InvalidReplicaAssignment,
    };
    TopicError::new(code, error.to_string())
}

// === impl ClusterAdmin ===

impl ClusterAdmin {
    async fn alter_assignments(
        &self,
        changes: &[AssignmentChange],
    ) -> Result<Vec<Result<(), TopicError>>, TopicError> {
        let mut outcomes = Vec::with_capacity(changes.len());
        for changes in changes.chunks(CHANGES_PER_COMMAND) {
            let changes = changes.to_vec();
            let command = Command::AlterAssignments { changes };
            let Applied::AssignmentsAltered { results } =
                self.node.metadata.propose(command).await?
            else {
                return Err(ErrorCode::UnknownServerError.into());
            };
            outcomes.extend(
                results
                    .into_iter()
                    .map(|result| result.map_err(|error| rejection(&error))),
            );
        }
        Ok(outcomes)
    }

    /// Records the replicas that a request has specified for new partitions, starting at index
    /// `first`, so that balancing does not move these partitions.
    pub(crate) async fn keep_assigned(&self, topic: TopicId, first: i32, all: &[Vec<BrokerId>]) {
        let changes = (first..).zip(all).map(|(index, replicas)| {
            let index = PartitionIndex(index);
            AssignmentChange {
                partition: PartitionId { topic, index },
                action: AssignmentAction::Assign(replicas.clone()),
            }
        });
        if let Err(error) = self.alter_assignments(&changes.collect::<Vec<_>>()).await {
            tracing::warn!(
                error = error.message,
                "failed to record the replica assignment of new partitions; balancing may move them"
            );
        }
    }

    /// Starts a reassignment of each partition to the given replicas. `None` cancels the
    /// partition's reassignment. Returns the outcomes in the order of `targets`.
    ///
    /// # Errors
    /// Fails if the metadata is unavailable.
    pub fn reassign(
        &self,
        targets: Vec<(PartitionId, Option<Vec<BrokerId>>)>,
    ) -> BoxFuture<'_, Result<Vec<Result<(), TopicError>>, TopicError>> {
        Box::pin(async move {
            let changes = targets.into_iter().map(|(partition, replicas)| {
                let action = replicas.map_or(AssignmentAction::Cancel, AssignmentAction::Assign);
                AssignmentChange { partition, action }
            });
            let changes: Vec<AssignmentChange> = changes.collect();
            let outcomes = self.alter_assignments(&changes).await?;
            let count = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
            tracing::info!(count, "partition assignments changed on request");
            Ok(outcomes)
        })
    }
}

/// Returns a partition's replication factor, or 0 if there is no such partition.
pub fn replication_factor_of(image: &Image, id: PartitionId) -> usize {
    let found = image.topic_by_id(id.topic).zip(image.partition(id));
    found.map_or(0, |(topic, record)| record.replication_factor(topic))
}
