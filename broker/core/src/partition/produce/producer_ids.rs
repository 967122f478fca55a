//! Assigns producer ids, from blocks that the metadata reserves for this node.

use mainstem_metadata::{Applied, Command};
use mainstem_record::{ProducerEpoch, ProducerId};

use super::ProducePath;
use crate::ErrorCode;

/// The number of producer ids that a node takes from the metadata at once (Kafka's block size).
const PRODUCER_ID_BLOCK: i32 = 1000;

/// The block of producer ids that this node may assign.
#[derive(Debug, Default)]
pub(super) struct ProducerIds {
    next: i64,
    end: i64,
}

// === impl ProducePath ===

impl ProducePath {
    /// Allocates a producer id that has never been used in the cluster.
    pub async fn new_producer_id(&self) -> Result<ProducerId, ErrorCode> {
        let mut ids = self.producer_ids.lock().await;
        if ids.next >= ids.end || ids.next < self.node.image().tier.first_producer_id {
            let command = Command::AllocateProducerIds {
                count: PRODUCER_ID_BLOCK,
            };
            match self.node.metadata.propose(command).await {
                Ok(Applied::ProducerIds { first, count }) => {
                    *ids = ProducerIds {
                        next: first,
                        end: first + i64::from(count),
                    };
                }
                Ok(other) => {
                    panic!("unexpected metadata response to a producer id allocation: {other:?}")
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to allocate producer ids");
                    return Err(ErrorCode::CoordinatorLoadInProgress);
                }
            }
        }

        let id = ids.next;
        ids.next += 1;
        Ok(ProducerId(id))
    }

    /// Serves `InitProducerId` for an idempotent producer, which always gets a new id, as in Kafka.
    pub async fn init_producer_id(&self) -> Result<(ProducerId, ProducerEpoch), ErrorCode> {
        Ok((self.new_producer_id().await?, ProducerEpoch(0)))
    }
}
