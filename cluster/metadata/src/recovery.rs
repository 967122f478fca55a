//! Recovery from a lost majority of voters.
//!
//! One stopped node becomes the only voter, and the lost nodes are removed. Replication then treats
//! each removed node like a broker that was declared lost (R38), and every partition continues
//! after a gap (R45).

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::{BoxFuture, Env};
use mainstem_record::{BrokerId, Member, Offset, PartitionId};

use crate::{
    Command, FeatureLevel, Identity, Image, MetadataError, PartitionRecord, STORE_DIR,
    SegmentRecord, StoreError,
    apply::PRODUCER_IDS_MAX,
    raft::{NodeId, Replayed, broker, is_majority},
    service::open_store,
    store::{Store, on_store},
};

/// The metadata of a stopped node, opened for a recovery.
pub struct Recovery {
    env: Env,
    path: PathBuf,
    node: NodeId,
    store: Arc<dyn Store>,
    replayed: Arc<Replayed>,
}

/// The effects that a recovery would have.
#[derive(Clone, Debug)]
pub struct RecoveryPlan {
    /// The nodes that stay, including this node.
    pub survivors: BTreeSet<BrokerId>,
    /// The brokers and controllers that are given up, each with its address.
    pub lost: BTreeMap<BrokerId, String>,
    /// The partitions of which the survivors are known to lack records, sorted by name. Any other
    /// partition may lack the records written after the survivors' last contact with the lost
    /// nodes.
    pub losses: Vec<Loss>,
    /// The number of brokers that must run before every partition has a leader again.
    pub brokers_needed: usize,
    commands: Vec<Command>,
}

/// The records that one partition may lose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Loss {
    pub partition: PartitionId,
    /// Ranges of sealed offsets, end excluded, of which no survivor has a complete, sound copy.
    pub sealed: Vec<(Offset, Offset)>,
    /// The base offset of the open segment, if no survivor is sure to have all committed records of
    /// that segment.
    pub open_from: Option<Offset>,
}

// === impl Recovery ===

impl Recovery {
    /// Opens the data directory of a node that is not running.
    ///
    /// # Errors
    /// Fails if `dir` is not a data directory, or if the metadata is corrupt.
    pub fn open<'a>(env: &'a Env, dir: &'a Path) -> BoxFuture<'a, Result<Self, MetadataError>> {
        Box::pin(async move {
            let identity = Identity::read(env, dir).await?;
            let path = dir.join(STORE_DIR);
            let (store, _) = open_store(env, &path, false).await?;
            Self::on(env, path, identity.node_id, store).await
        })
    }

    pub(crate) async fn on(
        env: &Env,
        path: PathBuf,
        node: NodeId,
        store: Arc<dyn Store>,
    ) -> Result<Self, MetadataError> {
        let replayed = on_store(env, &store, Replayed::of).await;
        let replayed = Arc::new(replayed.map_err(|damage| damaged(&path, damage))?);
        let env = env.clone();
        Ok(Self {
            env,
            path,
            node,
            store,
            replayed,
        })
    }

    /// The node that the directory belongs to.
    pub fn node(&self) -> BrokerId {
        broker(self.node)
    }

    /// The newest metadata that this node has.
    pub fn image(&self) -> &Image {
        self.replayed.image()
    }

    /// Returns the term and the index of this node's last Raft entry. The survivor with the highest
    /// pair has every entry that another survivor has committed.
    pub fn last_entry(&self) -> (u64, u64) {
        self.replayed.last_entry()
    }

    /// Plans a recovery that keeps this node and `others`.
    ///
    /// # Errors
    /// Returns the reason why these nodes cannot or need not be recovered.
    pub fn plan(&self, others: &[BrokerId]) -> Result<RecoveryPlan, String> {
        let mut nodes = self.replayed.nodes();
        nodes.retain(|_, node| !node.gateway);
        let survivors: BTreeSet<BrokerId> = others.iter().copied().chain([self.node()]).collect();
        let is_member = |id: &BrokerId| nodes.keys().any(|node| broker(*node) == *id);

        if let Some(unknown) = survivors.iter().find(|id| !is_member(id)) {
            return Err(format!(
                "node {unknown} is not a broker or controller of this cluster"
            ));
        }
        if is_majority(self.replayed.voters(), &self.kept(&survivors)) {
            return Err(
                "the survivors are a majority of the voters, so nothing needs recovery: \
                        start them, and use `mainstem cluster remove` for nodes that are gone"
                    .to_owned(),
            );
        }
        if nodes.get(&self.node).is_some_and(|node| !node.controller) {
            return Err(format!(
                "node {} does not have the controller role: recover on a survivor that has it",
                self.node
            ));
        }

        let lost = nodes
            .into_iter()
            .map(|(id, node)| (broker(id), node.addr))
            .filter(|(id, _)| !survivors.contains(id))
            .collect();
        let image = self.image();
        let losses = image
            .partitions()
            .filter_map(|(id, _, record)| loss(image, id, record, &survivors));
        let open = image
            .partitions()
            .filter_map(|(.., record)| record.active());
        Ok(RecoveryPlan {
            losses: losses.collect(),
            brokers_needed: open.map(SegmentRecord::min_insync_count).max().unwrap_or(1),
            commands: commands(image, &survivors),
            survivors,
            lost,
        })
    }

    fn kept(&self, survivors: &BTreeSet<BrokerId>) -> BTreeSet<NodeId> {
        let nodes = self.replayed.nodes().into_keys();
        nodes
            .filter(|id| survivors.contains(&broker(*id)))
            .collect()
    }

    /// Carries out a plan, which takes effect at the node's next start.
    ///
    /// # Errors
    /// Fails if the store cannot be written. The plan is stored completely or not at all.
    pub async fn apply(self, plan: RecoveryPlan) -> Result<(), MetadataError> {
        let kept = self.kept(&plan.survivors);
        let node = self.node;
        let replayed = self.replayed;
        let force = move |store: &dyn Store| {
            replayed.force(store, node, &kept, plan.commands)?;
            store.close()
        };
        let forced = on_store(&self.env, &self.store, force).await;
        forced.map_err(|damage| damaged(&self.path, damage))
    }
}

fn damaged(path: &Path, damage: StoreError) -> MetadataError {
    let path = path.to_owned();
    MetadataError::StoreDamaged { path, damage }
}

pub(crate) fn loss(
    image: &Image,
    partition: PartitionId,
    record: &PartitionRecord,
    survivors: &BTreeSet<BrokerId>,
) -> Option<Loss> {
    let survives = |member: Member| image.is_current(member) && survivors.contains(&member.broker);
    let mut sealed: Vec<(Offset, Offset)> = Vec::new();
    for segment in record
        .segments
        .iter()
        .filter(|segment| !record.is_tiered(segment))
    {
        let mut sound = segment.complete.iter().filter(|copy| !copy.corrupt);
        let is_held = sound.any(|copy| survives(copy.member()));
        if !is_held && let Some(end) = segment.end {
            match sealed.last_mut() {
                Some(last) if last.1 == segment.base => last.1 = end,
                _ => sealed.push((segment.base, end)),
            }
        }
    }

    let is_held = |open: &SegmentRecord| {
        open.isr
            .iter()
            .chain(&open.elr)
            .any(|member| survives(*member))
    };
    let open_from = record
        .active()
        .filter(|open| !is_held(open))
        .map(|open| open.base);

    (!sealed.is_empty() || open_from.is_some()).then_some(Loss {
        partition,
        sealed,
        open_from,
    })
}

fn commands(image: &Image, survivors: &BTreeSet<BrokerId>) -> Vec<Command> {
    // Producer ids may have been allocated in entries that this node lacks.
    let count = PRODUCER_IDS_MAX;
    let mut commands = vec![Command::AllocateProducerIds { count }];

    for (partition, ..) in image.partitions() {
        let orphans = image.orphans(partition, |id| !survivors.contains(&id));
        commands.extend(
            orphans.map(|(segments, log_start)| Command::DeleteSegments {
                partition,
                segments,
                log_start,
            }),
        );
    }

    let lost_nodes = image
        .brokers
        .values()
        .filter(|node| !node.roles.gateway && !survivors.contains(&node.id));
    for node in lost_nodes {
        let member = Member::new(node.id, node.incarnation);
        commands.push(Command::FenceBroker { member });
        commands.push(if image.feature_level >= FeatureLevel::V2 {
            Command::RemoveBroker {
                member,
                force: true,
            }
        } else {
            Command::UnregisterBroker { member }
        });
    }

    commands
}
