//! Applies the creations, growths and deletions of one request in batches.
//!
//! Opening or removing a topic's partitions takes several fsyncs. A batch proposes the changes one
//! after the other, so that each change is checked and placed with the earlier ones in the image.
//! The batch then waits once for all affected partitions.

use std::{ops::Range, sync::Arc};

use mainstem_metadata::Topic;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};

use super::{TopicAdmin, TopicError};
use crate::error_code::ErrorCode;

/// The maximum number of changes in one batch. Other requests, and MQTT subscriptions to new
/// topics, wait for a batch.
const BATCH_CHANGES_MAX: usize = 8;

/// A topic change that the metadata has committed.
pub(super) struct Committed {
    pub(super) topic: Arc<Topic>,
    /// The partitions that the change has added or deleted.
    pub(super) partitions: Vec<PartitionId>,
}

/// The result of a change: the topic, once the change is complete on this node.
pub(super) type Changed = Result<Arc<Topic>, TopicError>;

/// The partitions of a topic with these indexes.
pub(crate) fn partition_ids(topic: TopicId, indexes: Range<i32>) -> Vec<PartitionId> {
    let id = |index| PartitionId {
        topic,
        index: PartitionIndex(index),
    };
    indexes.map(id).collect()
}

// === impl Committed ===

impl Committed {
    /// A change of all partitions of `topic`.
    pub(super) fn whole(topic: Arc<Topic>) -> Self {
        let count = i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX);
        let partitions = partition_ids(topic.id, 0..count);
        Self { topic, partitions }
    }
}

// === impl TopicAdmin ===

impl TopicAdmin {
    /// Runs the changes that have passed validation, and returns a result for each item, in order.
    /// On return, the new partitions that this node leads accept appends, and deleted partitions
    /// are gone from this node.
    pub(super) async fn change_topics<F>(
        self: &Arc<Self>,
        changes: Vec<Result<F, TopicError>>,
    ) -> Vec<Changed>
    where
        F: Future<Output = Result<Committed, TopicError>> + Send + 'static,
    {
        let mut results = Vec::with_capacity(changes.len());
        let mut changes = changes.into_iter().peekable();
        while changes.peek().is_some() {
            let batch: Vec<_> = changes.by_ref().take(BATCH_CHANGES_MAX).collect();
            if batch.iter().all(Result::is_err) {
                results.extend(batch.into_iter().filter_map(Result::err).map(Err));
                continue;
            }
            let admin = self.clone();
            let count = batch.len();
            let apply = async move { Ok(admin.apply_batch(batch).await) };
            match self.node.to_the_end("change topics", apply).await {
                Ok(applied) => results.extend(applied),
                Err(error) => results.extend(vec![Err(error); count]),
            }
        }

        let changed: Vec<_> = results.iter().flatten().cloned().collect();
        Box::pin(self.until_settled_for_mqtt(&changed)).await;
        results
    }

    async fn apply_batch<F>(&self, batch: Vec<Result<F, TopicError>>) -> Vec<Changed>
    where
        F: Future<Output = Result<Committed, TopicError>>,
    {
        let _guard = self.change_lock.lock().await;
        let mut results = Vec::with_capacity(batch.len());
        let mut partitions = Vec::new();
        // Without a metadata leader, each further proposal would wait for its own timeout.
        let mut unavailable: Option<TopicError> = None;

        for change in batch {
            let result = match change {
                Ok(change) => match unavailable.clone() {
                    None => change.await,
                    Some(error) => Err(error),
                },
                Err(error) => Err(error),
            };

            match result {
                Ok(committed) => {
                    partitions.extend(committed.partitions);
                    results.push(Ok(committed.topic));
                }
                Err(error) => {
                    if error.code == ErrorCode::NotController {
                        unavailable = Some(error.clone());
                    }
                    results.push(Err(error));
                }
            }
        }

        self.partitions.settled(&partitions).await;
        results
    }
}
