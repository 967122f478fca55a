//! The payloads of the commands that assign and release replicas.

use mainstem_record::{BrokerId, PartitionId, SegmentId};
use serde::{Deserialize, Serialize};

/// A change of one partition's replica assignment.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AssignmentChange {
    pub partition: PartitionId,
    pub action: AssignmentAction,
}

/// The operation of an [`AssignmentChange`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssignmentAction {
    /// Assigns these replicas, the preferred leader first, in place of any reassignment in progress.
    Assign(Vec<BrokerId>),
    /// Cancels the reassignment in progress, and assigns the original replicas.
    Cancel,
    /// Ends the reassignment in progress, if everything has moved.
    Finish,
    /// Sets the preferred leader of a partition that has no assignment.
    Prefer(BrokerId),
}

/// A replica of a sealed segment that is not needed (R44).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SurplusCopy {
    pub partition: PartitionId,
    /// The sealed segment.
    pub segment: SegmentId,
    /// The broker that holds the surplus replica.
    pub broker: BrokerId,
}
