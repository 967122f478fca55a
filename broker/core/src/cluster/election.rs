//! Leader elections that an operator requests (KIP-183, KIP-460).
//!
//! Any broker can drive an election, and only the metadata shows whether the election is complete.
//! In a preferred election, the current leader rolls the segment onto the preferred leader.
//! [`super::unclean`] describes unclean elections.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_metadata::{Image, SegmentRecord, Topic};
use mainstem_record::{BrokerId, PartitionId, PartitionIndex};
use mainstem_replication::machine::placement;

use super::{ClusterAdmin, reassign::Reassignment, rpc, unclean};
use crate::{ErrorCode, TopicError, cluster::brokers::data_brokers, leader_of};

/// The pause before an election is retried for the partitions whose leader has not changed.
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The maximum number of partitions that one call asks a leader to hand over.
const TRANSFERS_PER_CALL: usize = 64;

/// The kind of a leader election.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Election {
    /// Elects the preferred replica, if that replica is in sync. No records are lost.
    Preferred,
    /// Elects any live replica of a partition without a leader. Acknowledged records may be lost.
    Unclean,
}

/// The outcome for each partition.
pub(super) type Outcomes = BTreeMap<PartitionId, Result<(), TopicError>>;

/// Returns a partition's replicas as clients see them: the replicas of the open segment, with the
/// preferred leader first.
///
/// A segment that was opened while brokers were offline has too few replicas. Other brokers then
/// fill the list, so that tools see the partition as under-replicated, as in Kafka.
///
/// If another broker has replaced the preferred leader as a replica, or no preferred leader was
/// recorded, the first replica rotates by partition. Assigned replicas keep the assigned order, and
/// during a reassignment the list includes the old replicas.
pub fn replicas_of(image: &Image, topic: &Topic, index: usize) -> Vec<BrokerId> {
    let Some(record) = topic.partitions.get(index) else {
        return Vec::new();
    };

    let mut replicas = record
        .active()
        .map(|open| open.replicas.clone())
        .unwrap_or_default();
    let wanted = record.replication_factor(topic);

    if let Some(reassignment) = Reassignment::of(record) {
        replicas.retain(|id| !reassignment.replicas.contains(id));
        return [reassignment.replicas, replicas].concat();
    }

    let assigned = record.assigned();
    if !assigned.is_empty() && replicas.iter().all(|id| assigned.contains(id)) {
        return assigned.to_vec();
    }

    if replicas.len() < wanted {
        let mut others: Vec<BrokerId> = data_brokers(image)
            .filter(|broker| broker.stays())
            .map(|broker| broker.id)
            .filter(|id| !replicas.contains(id))
            .collect();
        others.sort_by_key(|id| Some(*id) != record.preferred_leader);
        others.truncate(wanted - replicas.len());
        replicas.extend(others);
    }

    if replicas.len() > 1 {
        let id = PartitionId {
            topic: topic.id,
            index: PartitionIndex(i32::try_from(index).unwrap_or(i32::MAX)),
        };
        let preferred = placement::preferred_leader(id, record, &replicas);
        replicas.sort_by_key(|replica| Some(*replica) != preferred);
    }

    replicas
}

fn preferred_leader(image: &Image, id: PartitionId) -> Option<BrokerId> {
    let topic = image.topic_by_id(id.topic)?;
    let index = usize::try_from(id.index.0).ok()?;
    replicas_of(image, topic, index).first().copied()
}

/// Returns a partition's leader, if there is one, and the partition's open segment.
pub(super) fn leadership(
    image: &Image,
    id: PartitionId,
) -> Result<(Option<BrokerId>, &SegmentRecord), TopicError> {
    let record = image.partition(id);
    let found = record.and_then(|record| Some((leader_of(image, record), record.active()?)));
    found.ok_or_else(|| ErrorCode::UnknownTopicOrPartition.into())
}

/// Returns the current leader and the preferred leader. Fails unless the current leader can hand
/// over to the preferred one.
fn transfer(image: &Image, id: PartitionId) -> Result<(BrokerId, BrokerId), TopicError> {
    let unavailable = |why: String| TopicError::new(ErrorCode::PreferredLeaderNotAvailable, why);
    let (leader, open) = leadership(image, id)?;
    let (Some(leader), Some(preferred)) = (leader, preferred_leader(image, id)) else {
        return Err(unavailable("the partition has no leader".to_owned()));
    };
    if leader == preferred {
        return Err(ErrorCode::ElectionNotNeeded.into());
    }

    let broker = image.brokers.get(&preferred);
    let is_healthy = broker.is_some_and(|broker| broker.is_available() && !broker.has_fault());
    if !is_healthy
        || !image
            .current(&open.isr)
            .any(|member| member.broker == preferred)
    {
        let why = format!("the preferred leader, broker {preferred}, is offline or not in sync");
        return Err(unavailable(why));
    }
    if image.current(&open.isr).count() < open.min_insync_count() {
        let why = "the partition has fewer in-sync replicas than min.insync.replicas";
        return Err(unavailable(why.to_owned()));
    }

    Ok((leader, preferred))
}

// === impl ClusterAdmin ===

impl ClusterAdmin {
    async fn elect_preferred(&self, partitions: &[PartitionId], outcomes: &mut Outcomes) {
        let image = self.node.image();
        for id in partitions {
            if let Err(error) = transfer(&image, *id) {
                outcomes.insert(*id, Err(error));
            }
        }

        loop {
            let image = self.node.image();
            let mut moves: BTreeMap<BrokerId, Vec<_>> = BTreeMap::new();
            for &id in partitions {
                // A roll that takes too long ends as a failover, so this loop waits for the
                // failover.
                let is_sealing = leadership(&image, id).is_ok_and(|(leader, _)| leader.is_none());
                if is_sealing || outcomes.contains_key(&id) {
                    continue;
                }
                match transfer(&image, id) {
                    Ok((from, to)) => moves.entry(from).or_default().push((id, to)),
                    Err(error) if error.code == ErrorCode::ElectionNotNeeded => {
                        outcomes.insert(id, Ok(()));
                    }
                    Err(error) => {
                        outcomes.insert(id, Err(error));
                    }
                }
            }

            if partitions.iter().all(|id| outcomes.contains_key(id)) {
                return;
            }

            for (leader, moves) in moves {
                for moves in moves.chunks(TRANSFERS_PER_CALL) {
                    if leader == self.node.node_id() {
                        self.node
                            .replication
                            .transfer_leadership(moves.to_vec())
                            .await
                    } else {
                        rpc::transfer(self, leader, moves).await
                    }
                }
            }

            self.node.env.sleep(RETRY_PAUSE).await;
        }
    }

    async fn elect_unclean(&self, partitions: &[PartitionId], outcomes: &mut Outcomes) {
        unclean::begin(self, partitions, outcomes).await;
        loop {
            let image = self.node.image();
            for &id in partitions {
                let outcome = leadership(&image, id).map(|(leader, _)| leader.map(drop));
                if let Some(outcome) = outcome.transpose() {
                    outcomes.entry(id).or_insert(outcome);
                }
            }
            if partitions.iter().all(|id| outcomes.contains_key(id)) {
                return;
            }
            self.node.env.sleep(RETRY_PAUSE).await;
        }
    }

    /// Waits until this node's image holds all committed metadata, and returns the image.
    ///
    /// # Errors
    /// NOT_CONTROLLER if the metadata has no leader.
    pub async fn newest_image(&self) -> Result<Arc<Image>, TopicError> {
        self.node.metadata.barrier().await?;
        Ok(self.node.image())
    }

    /// Elects leaders, and waits for the results until `give_up` completes. An election that is
    /// still incomplete then gets REQUEST_TIMED_OUT, and may take effect later.
    pub async fn elect_leaders(
        &self,
        election: Election,
        partitions: &[PartitionId],
        give_up: impl Future<Output = ()>,
    ) -> Outcomes {
        let mut outcomes = Outcomes::new();
        let elect = async {
            match election {
                Election::Preferred => self.elect_preferred(partitions, &mut outcomes).await,
                Election::Unclean => self.elect_unclean(partitions, &mut outcomes).await,
            }
        };
        tokio::select! {
            biased;
            () = Box::pin(elect) => {}
            () = give_up => {}
        }

        let count = outcomes.values().filter(|outcome| outcome.is_ok()).count();
        if count > 0 {
            tracing::info!(?election, count, "partition leaders elected on request");
        }

        for id in partitions {
            outcomes
                .entry(*id)
                .or_insert_with(|| Err(ErrorCode::RequestTimedOut.into()));
        }
        outcomes
    }
}
