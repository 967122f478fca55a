//! Decides how a blank node gets into a cluster.
//!
//! A node without stored metadata must either join an existing cluster or bootstrap a new one, and
//! must never do both. [`next`] makes that decision from the seeds' answers, without I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::{Hello, Standing};
use crate::{
    FeatureLevel,
    feature_level::{FLOOR_REMEDY, below_floor},
    raft::{NodeId, QuorumNode},
};

/// A seed's answer, or the reason why the seed could not be asked.
pub(super) type SeedAnswer = Result<Hello, SeedError>;

/// The reason why a seed gave no answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SeedError {
    /// The address is this node's own.
    Myself,
    /// The seed is unreachable, and may answer later.
    Unreachable(String),
    /// Another process is connected to the seed under this node's id.
    Duplicate,
    /// The seed rejects this node permanently.
    Rejected(String),
}

/// The next action of a blank node.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum BootstrapStep {
    /// Ask again later.
    Wait(String),
    /// Join the cluster of the node that answers at this seed address.
    Join(String),
    /// Bootstrap a cluster with these founders.
    Found(BTreeMap<NodeId, QuorumNode>),
    /// Fail the start, because waiting cannot help.
    Reject(String),
}

/// Returns the next step of the blank node `own`, given the seeds' answers.
pub(super) fn next(own: &Hello, said: &BTreeMap<String, SeedAnswer>) -> BootstrapStep {
    if let Some(step) = standing_cluster(said) {
        return step;
    }

    let mut founders: BTreeMap<NodeId, (String, QuorumNode)> = BTreeMap::new();
    let mut waiting = None;
    let mut is_seed = false;
    for (seed, said) in said {
        let hello = match said {
            Ok(hello) if hello.me.directory_id == own.me.directory_id => own,
            Ok(hello) => hello,
            Err(SeedError::Myself) => own,
            Err(SeedError::Rejected(why)) => {
                return BootstrapStep::Reject(format!("seed {seed}: {why}"));
            }
            Err(SeedError::Duplicate) => {
                waiting.get_or_insert_with(|| duplicate(own.node));
                continue;
            }
            Err(SeedError::Unreachable(why)) => {
                waiting.get_or_insert_with(|| format!("seed {seed} is unreachable: {why}"));
                continue;
            }
        };

        is_seed |= hello == own;
        if let Some(why) = contradiction(own, seed, hello, &founders) {
            return BootstrapStep::Reject(why);
        }
        if hello.standing == Standing::Starting {
            waiting.get_or_insert_with(|| format!("seed {seed} is starting"));
        }
        founders.insert(hello.node, (seed.clone(), hello.me.clone()));
    }

    if let Some(why) = waiting {
        return BootstrapStep::Wait(why);
    }
    if !is_seed {
        return BootstrapStep::Wait("the seeds have not bootstrapped the cluster yet".to_owned());
    }

    match founders.first_key_value() {
        Some((first, _)) if *first == own.node => {
            let founders = founders.into_iter().map(|(id, (_, node))| (id, node));
            BootstrapStep::Found(founders.collect())
        }
        Some((first, _)) => {
            BootstrapStep::Wait(format!("node {first} has not bootstrapped the cluster yet"))
        }
        None => BootstrapStep::Reject("no seeds are configured".to_owned()),
    }
}

/// Returns the message for [`SeedError::Duplicate`].
pub(super) fn duplicate(node: NodeId) -> String {
    format!("duplicate node id: another process is connected to the cluster as node {node}")
}

/// Returns the step to take if a seed already belongs to a cluster. An existing cluster is always
/// joined, never bootstrapped again.
///
/// A cluster is joined only once it has reached the floor. In an older one this node could not
/// serve, and would stay behind as a dead member.
pub(super) fn standing_cluster(said: &BTreeMap<String, SeedAnswer>) -> Option<BootstrapStep> {
    let members: Vec<(&String, &String)> = said
        .iter()
        .filter_map(|(seed, said)| match said {
            Ok(Hello {
                standing: Standing::Member { cluster_id },
                ..
            }) => Some((seed, cluster_id)),
            _ => None,
        })
        .collect();
    let clusters: BTreeSet<&String> = members.iter().map(|(_, cluster_id)| *cluster_id).collect();
    if clusters.len() > 1 {
        return Some(BootstrapStep::Reject(format!(
            "the seeds belong to different clusters: {}",
            list(members.iter().map(|(seed, id)| format!("{seed} to {id}")))
        )));
    }

    let is_at_floor = |hello: &Hello| hello.cluster_level >= FeatureLevel::FLOOR;
    for (seed, _) in &members {
        if said[*seed].as_ref().is_ok_and(is_at_floor) {
            return Some(BootstrapStep::Join((*seed).clone()));
        }
    }

    // A seed that is starting does not know the level of its cluster yet.
    let outdated = said.values().flatten().find(|hello| {
        hello.feature_level < FeatureLevel::FLOOR && hello.standing != Standing::Starting
    });
    if let Some(hello) = outdated {
        let why = below_floor(hello.node, hello.feature_level);
        return Some(BootstrapStep::Reject(why));
    }

    if members.is_empty() {
        return None;
    }
    Some(BootstrapStep::Wait(format!(
        "the cluster has not reached feature level {}; if this lasts, {FLOOR_REMEDY}",
        FeatureLevel::FLOOR
    )))
}

/// Returns the configuration conflict that prevents a bootstrap, if there is one.
fn contradiction(
    own: &Hello,
    seed: &str,
    hello: &Hello,
    founders: &BTreeMap<NodeId, (String, QuorumNode)>,
) -> Option<String> {
    let id = hello.node;
    let theirs = &hello.seeds;
    let ours = &own.seeds;
    if theirs != ours && hello.standing == Standing::Blank {
        return Some(format!(
            "seed list mismatch: node {id} at seed {seed} has ({}), this node has ({})",
            list(theirs),
            list(ours)
        ));
    }

    let same_id = founders.get(&id).filter(|(_, node)| *node != hello.me);
    if same_id.is_some() || (id == own.node && hello != own) {
        return Some(format!(
            "duplicate node id {id}: also used by the node at seed {seed}"
        ));
    }
    let duplicate = founders
        .values()
        .find(|(_, node)| node.directory_id == hello.me.directory_id);
    if let Some((other, _)) = duplicate {
        return Some(format!(
            "seeds {other} and {seed} are the same node (node id {id})"
        ));
    }

    if !hello.me.controller {
        return Some(format!(
            "node {id} at seed {seed} does not have the controller role, which seeds need as the \
             initial voters"
        ));
    }
    None
}

fn list<T: AsRef<str>>(parts: impl IntoIterator<Item = T>) -> String {
    let parts: Vec<T> = parts.into_iter().collect();
    let parts: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;

    const SEEDS: [&str; 3] = ["a:1", "b:1", "c:1"];

    fn node(id: NodeId) -> Hello {
        Hello {
            node: id,
            me: QuorumNode {
                addr: format!("node-{id}:1"),
                directory_id: Uuid::from_u128(id.into()),
                controller: true,
                gateway: false,
            },
            seeds: SEEDS.map(str::to_owned).to_vec(),
            standing: Standing::Blank,
            feature_level: FeatureLevel::LATEST,
            cluster_level: FeatureLevel::V1,
        }
    }

    fn member(id: NodeId, cluster: &str) -> Hello {
        Hello {
            standing: Standing::Member {
                cluster_id: cluster.to_owned(),
            },
            seeds: Vec::new(),
            cluster_level: FeatureLevel::FLOOR,
            ..node(id)
        }
    }

    fn said(nodes: [SeedAnswer; 3]) -> BTreeMap<String, SeedAnswer> {
        SEEDS.map(str::to_owned).into_iter().zip(nodes).collect()
    }

    fn all_blank(own: NodeId) -> [SeedAnswer; 3] {
        [1, 2, 3].map(|id| {
            if id == own {
                Err(SeedError::Myself)
            } else {
                Ok(node(id))
            }
        })
    }

    fn rejection(step: BootstrapStep) -> String {
        match step {
            BootstrapStep::Reject(why) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_the_lowest_founds_and_only_with_all_of_them() {
        let BootstrapStep::Found(founders) = next(&node(1), &said(all_blank(1))) else {
            panic!("node 1 founds")
        };
        assert_eq!(founders.keys().copied().collect::<Vec<_>>(), [1, 2, 3]);
        for id in [2, 3] {
            assert!(matches!(
                next(&node(id), &said(all_blank(id))),
                BootstrapStep::Wait(_)
            ));
        }
        assert!(matches!(
            next(&node(4), &said(all_blank(4))),
            BootstrapStep::Wait(_)
        ));
        for missing in 0..3 {
            let mut nodes = all_blank(1);
            nodes[missing] = Err(SeedError::Unreachable("refused".to_owned()));
            assert!(matches!(
                next(&node(1), &said(nodes)),
                BootstrapStep::Wait(_)
            ));
            let mut nodes = all_blank(1);
            if missing > 0 {
                nodes[missing].as_mut().expect("said").standing = Standing::Starting;
                assert!(matches!(
                    next(&node(1), &said(nodes)),
                    BootstrapStep::Wait(_)
                ));
            }
        }
    }

    #[test]
    fn a_cluster_that_stands_is_joined_whoever_is_missing() {
        let away = || Err(SeedError::Unreachable("refused".to_owned()));
        let step = next(
            &node(1),
            &said([Err(SeedError::Myself), away(), Ok(member(3, "C"))]),
        );
        assert_eq!(step, BootstrapStep::Join("c:1".to_owned()));
        let two = said([
            Err(SeedError::Myself),
            Ok(member(2, "D")),
            Ok(member(3, "C")),
        ]);
        assert!(rejection(next(&node(1), &two)).contains("different clusters"));
    }

    #[test]
    fn a_cluster_is_joined_only_at_the_floor() {
        let step = |second: Hello, third: Hello| {
            let answers = [Err(SeedError::Myself), Ok(second), Ok(third)];
            next(&node(1), &said(answers))
        };
        let rising = |id: NodeId| Hello {
            cluster_level: FeatureLevel::V1,
            ..member(id, "C")
        };
        let old = |hello: Hello| Hello {
            feature_level: FeatureLevel::V1,
            ..hello
        };

        assert!(matches!(step(rising(2), rising(3)), BootstrapStep::Wait(_)));
        assert!(rejection(step(rising(2), old(rising(3)))).contains("node 3 supports"));
        assert!(rejection(step(old(node(2)), node(3))).contains("node 2 supports"));

        // The cluster has passed over node 2.
        assert_eq!(
            step(old(rising(2)), member(3, "C")),
            BootstrapStep::Join("c:1".to_owned())
        );
    }

    #[test]
    fn contradictions_are_refused_with_a_reason() {
        let with = |change: fn(&mut Hello)| {
            let mut nodes = all_blank(1);
            change(nodes[1].as_mut().expect("said"));
            rejection(next(&node(1), &said(nodes)))
        };
        assert!(with(|other| other.seeds = vec!["x:1".to_owned()]).contains("seed list mismatch"));
        assert!(with(|other| other.node = 1).contains("duplicate node id"));
        assert!(with(|other| other.node = 3).contains("duplicate node id"));
        assert!(with(|other| other.me.controller = false).contains("controller role"));
        let twice = said([Err(SeedError::Myself), Ok(node(2)), Ok(node(2))]);
        assert!(rejection(next(&node(1), &twice)).contains("the same node"));
        let refused = Err(SeedError::Rejected("wrong secret".to_owned()));
        let step = next(
            &node(1),
            &said([Err(SeedError::Myself), refused, Ok(node(3))]),
        );
        assert!(rejection(step).contains("wrong secret"));
    }
}
