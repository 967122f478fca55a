//! The metadata quorum as its leader sees it. Only the leader knows how far the others are.

use std::time::Duration;

use mainstem_env::BoxFuture;
use mainstem_record::BrokerId;

use super::{check_upgraded, rpc};
use crate::{Core, ErrorCode, TopicError};

/// How long a request waits for a leader that answers. An election takes less.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(5);
/// The pause before the leader is asked again.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// The state of the metadata log. Offsets are Raft indexes plus one, so that they are ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Quorum {
    /// The node that leads.
    pub leader: BrokerId,
    /// The Raft term.
    pub term: u64,
    /// The end of what is committed.
    pub high_watermark: u64,
    /// Voters and learners, by node id.
    pub replicas: Vec<QuorumReplica>,
}

/// One member of the quorum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct QuorumReplica {
    /// Its node id.
    pub id: BrokerId,
    /// Whether it votes.
    pub is_voter: bool,
    /// Where other nodes reach it, as `host:port`; empty if none can.
    pub address: String,
    /// The end of its log, if the leader has learned it.
    pub log_end: Option<u64>,
    /// When it last answered the leader, in milliseconds since the Unix epoch.
    pub answered_ms: Option<i64>,
    /// When it last did so with everything committed.
    pub caught_up_ms: Option<i64>,
}

/// The quorum, if this node leads it.
pub(super) fn describe_here(core: &Core) -> Option<Quorum> {
    // First, so that no log that is read later ends below it without lagging.
    let committed = core.metadata.health().committed;
    let status = core.metadata.status();
    let leader = status.leader.filter(|leader| *leader == core.node_id())?;
    let now = core.env.host_wall_ms();
    let replicas = status.members.into_iter().map(|member| {
        let is_leader = member.node == leader;
        let matched = member.matched.filter(|index| *index > 0);
        let matched = matched.max(is_leader.then_some(committed));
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

// === impl Core ===

impl Core {
    /// Asks the metadata leader for the state of the quorum (`DescribeQuorum`).
    ///
    /// # Errors
    /// NOT_LEADER_OR_FOLLOWER if no leader answers; INVALID_REQUEST from a follower during an upgrade.
    pub fn quorum(&self) -> BoxFuture<'_, Result<Quorum, TopicError>> {
        Box::pin(async move {
            let ask = async {
                loop {
                    let quorum = match self.metadata.leader() {
                        Some(leader) if leader != self.node_id() => {
                            check_upgraded(&self.image(), "describing the quorum")?;
                            rpc::describe_quorum(self, leader).await
                        }
                        _ => describe_here(self),
                    };
                    match quorum {
                        Some(quorum) => return Ok(quorum),
                        None => self.env.sleep(RETRY_PAUSE).await,
                    }
                }
            };
            let asked = self.env.timeout(LEADER_WAIT_MAX, ask).await;
            asked.unwrap_or_else(|_| {
                let message = "the metadata quorum has no leader that answers";
                Err(TopicError::new(ErrorCode::NotLeaderOrFollower, message))
            })
        })
    }
}
