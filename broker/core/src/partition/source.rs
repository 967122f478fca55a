//! The source of a Fetch's records: the local log at a replica, or a tail at a gateway.

use std::sync::Arc;

use mainstem_log::{Chunk, Ends, Partition, Progress, Read, ReadError, Subscription};
use mainstem_record::{Offset, PartitionId};
use tokio::sync::Notify;

use crate::{
    Isolation, gateway::fetch::Followed, partition::fetch::FetchPath, routing::ReaderSubscription,
};

#[derive(Clone)]
pub(super) enum FetchSource {
    Local(Partition),
    Followed(Arc<Followed>),
}

/// A subscription that wakes a waiting Fetch. Dropping the value ends the subscription.
pub struct FetchSubscription(Waker);

enum Waker {
    Log(Subscription),
    /// A tail has no thresholds, so each message from the leader wakes the Fetch.
    Tail {
        _subscription: ReaderSubscription,
    },
}

// === impl FetchSource ===

impl FetchSource {
    pub(super) fn id(&self) -> PartitionId {
        match self {
            Self::Local(partition) => partition.id(),
            Self::Followed(followed) => followed.id(),
        }
    }

    pub(super) fn ends(&self) -> Ends {
        match self {
            Self::Local(partition) => partition.ends(),
            Self::Followed(followed) => followed.ends(),
        }
    }

    pub(super) fn log_start(&self) -> Offset {
        match self {
            Self::Local(partition) => partition.ends().log_start,
            Self::Followed(followed) => followed.log_start(),
        }
    }

    pub(super) fn estimate_bytes(&self, from: Offset, end: Offset) -> u64 {
        match self {
            Self::Local(partition) => partition.estimate_bytes(from, end),
            Self::Followed(followed) => followed.estimate_bytes(from, end),
        }
    }

    pub(super) fn subscribe(&self, notify: &Arc<Notify>) -> FetchSubscription {
        FetchSubscription(match self {
            Self::Local(partition) => Waker::Log(partition.subscribe(notify)),
            Self::Followed(followed) => Waker::Tail {
                _subscription: followed.subscribe(notify),
            },
        })
    }

    /// Reads from whichever replica or store has the records.
    pub(super) async fn read_remote(
        &self,
        fetch_path: &FetchPath,
        read: Read,
        isolation: Isolation,
    ) -> Result<Chunk, ReadError> {
        match self {
            Self::Local(partition) => {
                fetch_path
                    .routing
                    .read_replica_isolated(partition, read, isolation)
                    .await
            }
            Self::Followed(followed) => Box::pin(followed.read_remote(read, isolation)).await,
        }
    }
}

// === impl FetchSubscription ===

impl FetchSubscription {
    /// See [`Subscription::progress`].
    pub fn progress(&self) -> Progress {
        match &self.0 {
            Waker::Log(subscription) => subscription.progress(),
            Waker::Tail { .. } => Progress::START,
        }
    }

    /// See [`Subscription::set_threshold`].
    pub fn set_threshold(&self, threshold: Progress) {
        if let Waker::Log(subscription) = &self.0 {
            subscription.set_threshold(threshold);
        }
    }
}
