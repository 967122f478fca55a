//! Decides a gateway's next step from the answers of its seeds, without I/O.

use std::{collections::BTreeMap, time::Duration};

use super::founding::{BootstrapStep, SeedAnswer, SeedError, duplicate, standing_cluster};
use crate::raft::NodeId;

/// The time that a gateway waits for the connections of another process with the same id to close.
/// Connections to a dead host close after 3 s.
const PATIENCE: Duration = Duration::from_secs(6);

/// The gateway settings of the metadata service.
#[derive(Clone, Copy, Debug)]
pub struct GatewayOptions {
    /// True if this node is a gateway.
    pub is_gateway: bool,
    /// The time that a gateway may be unreachable before this node, as the leader, removes the
    /// gateway.
    pub registration_timeout: Duration,
}

/// Turns an obstacle that may be temporary into an error once it has lasted for [`PATIENCE`].
#[derive(Debug, Default)]
pub(super) struct ObstacleTimer {
    /// The obstacle, and the time at which it was first seen.
    obstacle: Option<(String, Duration)>,
}

impl Default for GatewayOptions {
    /// Returns the options of a node that is not a gateway and never removes one.
    fn default() -> Self {
        Self {
            is_gateway: false,
            registration_timeout: Duration::MAX,
        }
    }
}

// === impl ObstacleTimer ===

impl ObstacleTimer {
    /// Returns the next step of the gateway `node`, which has not joined yet. Never returns
    /// [`BootstrapStep::Found`].
    pub(super) fn next(
        &mut self,
        node: NodeId,
        said: &BTreeMap<String, SeedAnswer>,
        now: Duration,
    ) -> BootstrapStep {
        let step = match standing_cluster(said) {
            Some(step) => step,
            None => match (rejection(said), contest(node, said)) {
                (Some(why), _) => BootstrapStep::Reject(why),
                (None, Some(why)) => return self.endure(why, now),
                (None, None) => BootstrapStep::Wait(waiting(said)),
            },
        };
        self.obstacle = None;
        step
    }

    /// Returns the reason to stop if another process has taken the id of the gateway `node`. The
    /// gateway has joined the cluster, but hears no leader.
    pub(super) fn displaced(
        &mut self,
        node: NodeId,
        said: &BTreeMap<String, SeedAnswer>,
        now: Duration,
    ) -> Option<String> {
        let Some(why) = contest(node, said) else {
            self.obstacle = None;
            return None;
        };
        match self.endure(why, now) {
            BootstrapStep::Reject(why) => Some(why),
            _ => None,
        }
    }

    fn endure(&mut self, why: String, now: Duration) -> BootstrapStep {
        let same = self.obstacle.take().filter(|(before, _)| *before == why);
        let since = same.map_or(now, |(_, since)| since);
        self.obstacle = Some((why.clone(), since));
        if now.saturating_sub(since) < PATIENCE {
            BootstrapStep::Wait(why)
        } else {
            BootstrapStep::Reject(why)
        }
    }
}

/// Returns the reason why no seed will ever admit the gateway, if there is one.
fn rejection(said: &BTreeMap<String, SeedAnswer>) -> Option<String> {
    if said.values().all(|said| *said == Err(SeedError::Myself)) {
        return Some("a gateway needs another node in cluster.seeds".to_owned());
    }
    said.iter().find_map(|(seed, said)| match said {
        Err(SeedError::Rejected(why)) => Some(format!("seed {seed}: {why}")),
        _ => None,
    })
}

fn contest(node: NodeId, said: &BTreeMap<String, SeedAnswer>) -> Option<String> {
    let is_contested = said.values().any(|said| *said == Err(SeedError::Duplicate));
    is_contested.then(|| format!("{}; give each node its own node.id", duplicate(node)))
}

fn waiting(said: &BTreeMap<String, SeedAnswer>) -> String {
    let unreachable = said.iter().find_map(|(seed, said)| match said {
        Err(SeedError::Unreachable(why)) => Some(format!("seed {seed} is unreachable: {why}")),
        _ => None,
    });
    unreachable.unwrap_or_else(|| "the seeds have not bootstrapped the cluster yet".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        FeatureLevel,
        cluster::{Hello, Standing},
        raft::QuorumNode,
    };

    fn seed(standing: Standing, cluster_level: FeatureLevel) -> SeedAnswer {
        Ok(Hello {
            node: 1,
            me: QuorumNode::default(),
            seeds: Vec::new(),
            standing,
            feature_level: FeatureLevel::LATEST,
            cluster_level,
        })
    }

    fn member(level: FeatureLevel) -> SeedAnswer {
        let cluster_id = "C".to_owned();
        seed(Standing::Member { cluster_id }, level)
    }

    /// The steps at first and after [`PATIENCE`].
    fn steps(answer: SeedAnswer) -> [BootstrapStep; 2] {
        let said = BTreeMap::from([("a:1".to_owned(), answer)]);
        let mut patience = ObstacleTimer::default();
        [Duration::ZERO, PATIENCE].map(|now| patience.next(9, &said, now))
    }

    #[test]
    fn a_gateway_joins_a_cluster_and_waits_while_there_is_none() {
        let joins = steps(member(FeatureLevel::FLOOR));
        assert!(matches!(
            joins,
            [BootstrapStep::Join(_), BootstrapStep::Join(_)]
        ));
        let down = Err(SeedError::Unreachable("down".to_owned()));
        let blank = seed(Standing::Blank, FeatureLevel::V1);
        for answer in [blank, member(FeatureLevel::V1), down] {
            assert!(matches!(
                steps(answer),
                [BootstrapStep::Wait(_), BootstrapStep::Wait(_)]
            ));
        }
        assert!(matches!(
            steps(Err(SeedError::Myself)),
            [BootstrapStep::Reject(_), _]
        ));
    }

    #[test]
    fn a_used_id_becomes_an_error() {
        assert!(matches!(
            steps(Err(SeedError::Duplicate)),
            [BootstrapStep::Wait(_), BootstrapStep::Reject(_)]
        ));
    }
}
