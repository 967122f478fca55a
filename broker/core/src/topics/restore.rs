//! Creating a topic whose history is in the object store.

use std::sync::Arc;

use mainstem_env::BoxFuture;
use mainstem_metadata::{
    ApplyError, Command, ProposeError, RestoredPartition, RestoredTopic, TierRecord,
};
use mainstem_record::{LeaderEpoch, Offset};

use super::{
    Replicas, TopicError, TopicRef,
    changes::{Changed, Committed},
    create::{PLACEMENTS_MAX, is_outdated},
};
use crate::{
    core::{Core, flush_of},
    error_code::ErrorCode,
};

/// How far a partition's leader epoch jumps. Clients ignore metadata with a lower epoch than they have
/// seen, and every roll of the old cluster has raised it.
pub const EPOCH_GAP: i32 = 1 << 20;

/// A [`RestoredPartition`] that is not placed yet.
#[derive(Clone, Debug)]
pub struct History {
    /// The offset of the next record.
    pub base: Offset,
    /// The leader epoch of its first segment.
    pub epoch: LeaderEpoch,
    /// The first offset that can be read.
    pub log_start: Offset,
    /// Its history in the object store.
    pub tier: Option<TierRecord>,
}

impl Core {
    /// Creates `topic` with a partition for each of `histories`. One that exists with its id is as good.
    pub fn restore_topic(
        self: &Arc<Self>,
        topic: RestoredTopic,
        histories: Vec<History>,
    ) -> BoxFuture<'_, Changed> {
        Box::pin(async move {
            let core = self.clone();
            let restore = async move { core.commit_restored(topic, histories).await };
            let result = self.change_topics(vec![Ok(restore)]).await.pop();
            result.unwrap_or_else(|| Err(ErrorCode::UnknownServerError.into()))
        })
    }

    async fn commit_restored(
        &self,
        mut topic: RestoredTopic,
        histories: Vec<History>,
    ) -> Result<Committed, TopicError> {
        let factor = topic.replication_factor;
        let config = self.resolve_topic_config(&topic.configs, false);
        let flush = flush_of(config.flush_policy(usize::try_from(factor).unwrap_or(1)));
        let shape = (i32::try_from(histories.len()).unwrap_or(i32::MAX), factor);
        for attempt in 1.. {
            let segments = self.first_segments(shape, &Replicas::Count(factor), flush)?;
            let placed = segments.into_iter().zip(&histories);
            let placed = placed.map(|(segment, history)| RestoredPartition {
                segment,
                base: history.base,
                epoch: history.epoch,
                log_start: history.log_start,
                tier: history.tier.clone(),
            });
            topic.partitions = placed.collect();
            let command = Command::RestoreTopic {
                topic: Box::new(topic.clone()),
            };
            match self.metadata.propose(command).await {
                Ok(_) => break,
                Err(ProposeError::Apply(ApplyError::TopicExists { id })) if id == topic.id => break,
                Err(error) if is_outdated(&error) && attempt < PLACEMENTS_MAX => {}
                Err(error) => return Err(error.into()),
            }
        }
        let created = self.find_topic(&self.image(), &TopicRef::Id(topic.id))?;
        Ok(Committed::whole(created))
    }
}
