//! The status of the metadata quorum, as the service reports it.

use mainstem_record::BrokerId;

/// The quorum's leader, as far as this node knows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// The leader, or `None` if no leader is known.
    pub leader: Option<BrokerId>,
    /// True if this node leads, a majority has answered recently, and the image holds everything
    /// that earlier leaders committed. The controller's loops run exactly while the flag is set. On
    /// a node that is cut off, the flag can be stale for a fraction of a second, so the
    /// controller's commands are conditioned on versions.
    pub leads: bool,
}

/// The quorum as this node sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumStatus {
    /// The node that leads, if known.
    pub leader: Option<BrokerId>,
    /// The Raft term.
    pub term: u64,
    /// Index of the last entry that this node has applied.
    pub applied: u64,
    /// All members, by node id.
    pub members: Vec<QuorumMember>,
}

/// One member of the quorum.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QuorumMember {
    pub node: BrokerId,
    /// The address for other nodes. Empty if the member has none.
    pub address: String,
    /// True for a voter, and false for a learner.
    pub voter: bool,
    /// True if the member may become a voter (`process.roles`).
    pub controller: bool,
    pub gateway: bool,
    /// The index of the last entry that the member holds. Only the leader knows the value.
    pub matched: Option<u64>,
    /// The times at which the member last answered the heartbeats of this node as the leader.
    pub contact: QuorumContact,
}

/// The times at which a member last answered the leader, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QuorumContact {
    /// The time of the last answer.
    pub answered_ms: Option<i64>,
    /// The time of the last answer while the member held every entry that the leader had applied.
    pub caught_up_ms: Option<i64>,
}
