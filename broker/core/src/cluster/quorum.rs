//! Describes the metadata quorum. Only the quorum's leader knows the progress of the other members,
//! so every other node asks the leader.

use std::time::Duration;

use mainstem_env::BoxFuture;
use mainstem_record::BrokerId;

use super::{ClusterAdmin, rpc};
use crate::{ErrorCode, TopicError};

/// The longest time that a request waits for a responsive leader. An election takes less time.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);
/// The pause before the leader is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The state of the metadata log. Offsets are Raft indexes plus one, which makes each offset an
/// exclusive end.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    pub leader: BrokerId,
    /// The Raft term.
    pub term: u64,
    /// The end offset of the committed entries.
    pub high_watermark: u64,
    /// The voters and learners, ordered by node id.
    pub replicas: Vec<QuorumReplica>,
}

/// One member of the quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumReplica {
    pub id: BrokerId,
    pub is_voter: bool,
    /// The member's peer address, as `host:port`. Empty if other nodes cannot reach the member.
    pub address: String,
    /// The end offset of the member's log. `None` until the leader has learned the offset.
    pub log_end: Option<u64>,
    /// The time of the member's last answer to the leader, in milliseconds since the Unix epoch.
    pub answered_ms: Option<i64>,
    /// The time of the last answer at which the member had all committed entries, in milliseconds
    /// since the Unix epoch.
    pub caught_up_ms: Option<i64>,
}

/// Describes the quorum, or returns `None` if this node is not the quorum's leader.
pub(super) fn describe_here(admin: &ClusterAdmin) -> Option<Quorum> {
    // The committed index is read first, so only a member that really lags has a log end below that
    // index.
    let committed = admin.node.metadata.health().committed;
    let status = admin.node.metadata.status();
    let leader = status
        .leader
        .filter(|leader| *leader == admin.node.node_id())?;

    let now = admin.node.env.host_wall_ms();
    let replicas = status.members.into_iter().map(|member| {
        let is_leader = member.node == leader;
        let matched = member
            .matched
            .filter(|index| *index > 0)
            .max(is_leader.then_some(committed));
        QuorumReplica {
            id: member.node,
            is_voter: member.voter,
            address: member.address,
            log_end: matched.map(|index| index + 1),
            answered_ms: is_leader.then_some(now).or(member.contact.answered_ms),
            caught_up_ms: is_leader.then_some(now).or(member.contact.caught_up_ms),
        }
    });

    Some(Quorum {
        leader,
        term: status.term,
        high_watermark: committed + 1,
        replicas: replicas.collect(),
    })
}

// === impl ClusterAdmin ===

impl ClusterAdmin {
    /// Asks the metadata leader for the state of the quorum (`DescribeQuorum`).
    ///
    /// # Errors
    /// NOT_LEADER_OR_FOLLOWER if no leader answers.
    pub fn quorum(&self) -> BoxFuture<'_, Result<Quorum, TopicError>> {
        Box::pin(async move {
            let ask = async {
                loop {
                    let quorum = match self.node.metadata.leader() {
                        Some(leader) if leader != self.node.node_id() => {
                            rpc::describe_quorum(self, leader).await
                        }
                        _ => describe_here(self),
                    };
                    match quorum {
                        Some(quorum) => return quorum,
                        None => self.node.env.sleep(RETRY_PAUSE).await,
                    }
                }
            };
            let asked = self.node.env.timeout(LEADER_WAIT_MAX, ask).await;
            asked.map_err(|_| {
                let message = "the metadata quorum has no leader that answers";
                TopicError::new(ErrorCode::NotLeaderOrFollower, message)
            })
        })
    }
}
