//! The list of the topics that a follower follows, which the followers of all topics share.

use std::{ops::Deref, sync::Arc};

use mainstem_record::{PartitionId, TopicId};

use crate::{TailPosition, TopicTails};

/// The tails of many topics, which followers join and leave without touching each of them.
#[derive(Debug)]
pub struct SharedTails {
    topics: Vec<Arc<TopicTails>>,
    partitions: Vec<(PartitionId, Option<Arc<TailPosition>>)>,
}

/// The tails of a follower's topics, sorted by topic id.
#[derive(Debug)]
pub(super) enum Topics {
    Own(Vec<Arc<TopicTails>>),
    Shared(Arc<SharedTails>),
}

// === impl SharedTails ===

impl SharedTails {
    /// Takes the tails of `topics`, which must be sorted by topic id.
    pub fn new(topics: Vec<Arc<TopicTails>>) -> Self {
        let partitions = topics
            .iter()
            .flat_map(|tails| tails.partitions())
            .map(|(id, tail)| (id, tail.cloned()))
            .collect();
        Self { topics, partitions }
    }

    /// Lists all partitions in order, each with its tail if it can be read.
    pub fn partitions(&self) -> &[(PartitionId, Option<Arc<TailPosition>>)] {
        &self.partitions
    }
}

// === impl Topics ===

impl Deref for Topics {
    type Target = [Arc<TopicTails>];

    fn deref(&self) -> &Self::Target {
        match self {
            Self::Own(topics) => topics,
            Self::Shared(shared) => &shared.topics,
        }
    }
}

impl Topics {
    /// Replaces or inserts a topic's tails at `place`, which is the result of a binary search.
    pub(super) fn put(&mut self, place: Result<usize, usize>, tails: &Arc<TopicTails>) {
        if place.is_ok_and(|place| Arc::ptr_eq(&self[place], tails)) {
            return;
        }
        let mut topics = match self {
            Self::Own(topics) => std::mem::take(topics),
            Self::Shared(shared) => shared.topics.clone(),
        };
        match place {
            Ok(place) => topics[place] = tails.clone(),
            Err(place) => {
                topics.reserve_exact(usize::from(topics.is_empty()));
                topics.insert(place, tails.clone());
            }
        }
        *self = Self::Own(topics);
    }

    pub(super) fn retain(&mut self, keep: impl Fn(TopicId) -> bool) {
        match self {
            Self::Own(topics) => topics.retain(|tails| keep(tails.topic())),
            Self::Shared(shared) => {
                let kept = shared.topics.iter().filter(|tails| keep(tails.topic()));
                *self = Self::Own(kept.cloned().collect());
            }
        }
    }

    pub(super) fn partition_count(&self) -> usize {
        match self {
            Self::Own(topics) => topics.iter().map(|tails| tails.partition_count()).sum(),
            Self::Shared(shared) => shared.partitions.len(),
        }
    }

    /// Lists the tails of the partitions that can be read, in order.
    pub(super) fn tails(&self) -> impl Iterator<Item = &Arc<TailPosition>> {
        let (own, shared): (&[_], &[_]) = match self {
            Self::Own(topics) => (topics, &[]),
            Self::Shared(shared) => (&[], &shared.partitions),
        };
        let own = own.iter().flat_map(|tails| tails.partitions());
        let shared = shared.iter().filter_map(|(_, tail)| tail.as_ref());
        shared.chain(own.filter_map(|(_, tail)| tail))
    }
}
