//! What commands say of where replicas belong.

use mainstem_record::{BrokerId, PartitionId, SegmentId};
use serde::{Deserialize, Serialize};

/// A change of where one partition belongs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AssignmentChange {
    /// Which partition.
    pub partition: PartitionId,
    /// What changes.
    pub action: AssignmentAction,
}

/// What an [`AssignmentChange`] does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AssignmentAction {
    /// Assigns these replicas, the preferred leader first, in place of any reassignment in progress.
    Assign(Vec<BrokerId>),
    /// Assigns the replicas from before the reassignment in progress.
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
    /// Which partition.
    pub partition: PartitionId,
    /// The sealed segment.
    pub segment: SegmentId,
    /// Whose replica.
    pub broker: BrokerId,
}
