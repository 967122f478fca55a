//! Waits until the restored topics are served. Each node is asked to check the store, because a
//! node would otherwise notice the new `store.json` only after a backoff.

use std::time::Duration;

use futures_util::future::join_all;
use mainstem_record::{BrokerId, PartitionId, TopicId};

use super::{Restore, RestoreError};
use crate::{tier::peers, topics::partition_ids};

/// The time that each partition has to get a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(60);
const LEADER_PAUSE: Duration = Duration::from_millis(50);

impl Restore {
    pub(super) async fn wait_until_served(&self, topics: &[TopicId]) -> Result<(), RestoreError> {
        let image = self.core.image();
        let topics = topics.iter().filter_map(|id| image.topic_by_id(*id));
        let partitions = topics.flat_map(|topic| {
            let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
            partition_ids(topic.id, 0..count)
        });
        let partitions: Vec<PartitionId> = partitions.collect();
        self.begin_step("waiting for leaders", partitions.len());

        let asked: Vec<_> = peers::live_others(&self.core.tiering, &image)
            .into_iter()
            .map(|node| self.ask(node.id, image.version))
            .collect();
        join_all(asked).await;

        for id in partitions {
            let led = async {
                while self.core.routing.leader_ends(id).await.is_err() {
                    self.core.env.sleep(LEADER_PAUSE).await;
                }
            };
            if self.core.env.timeout(LEADER_TIMEOUT, led).await.is_err() {
                return Err(RestoreError::NoLeader(image.partition_name(id)));
            }
            self.count_done();
        }

        Ok(())
    }

    async fn ask(&self, node: BrokerId, version: u64) {
        if let Err(error) = peers::ask(&self.core.tiering, node, version, None).await {
            self.warn(format!("node {node} does not read the store yet: {error}"));
        }
    }
}
