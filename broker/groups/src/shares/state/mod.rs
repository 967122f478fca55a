//! The durable state of share groups. Any node can reach the coordinator of that state through
//! [`ShareStates`].
//!
//! All states of a group lie in one partition of `__share_group_state`, so one call can write them
//! all.

mod coordinator;
mod rpc;
mod store;
mod table;
#[cfg(test)]
mod tests;

use std::{
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use mainstem_broker_core::{
    Core, ErrorCode,
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    coordinator::{InternalTopic, follow_leadership},
    share::{STATE_TOPIC, Snapshot},
};
use mainstem_peers::Service;
use mainstem_record::{Offset, PartitionId, TopicId};

pub use self::store::{restart_share_states, share_position};
use self::{coordinator::Coordinator, rpc::Answer};
pub(super) use self::{rpc::Request, store::Entry};

/// The timeout of one call to another node, which is a little longer than the timeout of the
/// append.
const CALL_LIMIT: Duration = Duration::from_secs(6);
/// The longest time that a client waits for the coordinator. Long enough for a failover.
pub(super) const PATIENCE: Duration = Duration::from_secs(10);
/// The first and the longest pause before a call is repeated.
const PAUSE_MIN: Duration = Duration::from_millis(10);
const PAUSE_MAX: Duration = Duration::from_millis(250);

/// The stored positions of share groups. No method checks rights. Cheap to clone.
#[derive(Clone)]
pub struct ShareStates(Arc<ShareStateService>);

struct ShareStateService {
    core: Arc<Core>,
    /// Empty until the topic exists.
    coordinator: OnceLock<Arc<Coordinator>>,
    /// Held while this node creates the topic.
    creating: tokio::sync::Mutex<()>,
}

/// The position of a share group in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ShareOffset {
    pub partition: PartitionId,
    /// The lowest offset that is not done.
    pub start: Offset,
    /// The offset from which all records are unfinished. No record at or above this offset is
    /// deleted.
    pub next: Offset,
    /// The number of records below `next` that are not done and are still in the partition.
    pub pending: u64,
}

async fn reply(shared: Weak<ShareStateService>, call: Incoming) -> Reply {
    let (group, request) = rpc::decode_call(&call.body).ok_or_else(malformed)?;
    let shared = shared.upgrade().ok_or_else(stopping)?;
    let answer = match shared.coordinator() {
        Some(coordinator) => coordinator.serve(group, request).await,
        None => Err(ErrorCode::NotCoordinator),
    };
    Ok(rpc::encode_answer(&answer))
}

// === impl ShareStates ===

impl ShareStates {
    /// Serves other nodes, and starts the coordinator as soon as its topic exists.
    pub(super) fn start(core: &Arc<Core>) -> Self {
        let shared = Arc::new(ShareStateService {
            core: core.clone(),
            coordinator: OnceLock::new(),
            creating: tokio::sync::Mutex::default(),
        });
        Endpoint::calls(Arc::downgrade(&shared), reply).serve(core, Service::SHARE_STATE);
        core.spawn("share state topic", shared.clone().await_topic());
        Self(shared)
    }

    /// Returns the group's position in each partition that has a stored state.
    pub async fn read(&self, group: &str) -> Result<Vec<ShareOffset>, ErrorCode> {
        let states = self.call_if_any(group, Request::Read).await?;
        let image = self.0.core.image();
        let offset = |(partition, state): (PartitionId, Snapshot)| {
            // Retention may have deleted records since a leader has stored the state.
            let log_start = image.partition(partition)?.log_start;
            let kept = state
                .pending
                .iter()
                .map(|run| run.offsets.start.max(log_start)..run.offsets.end);
            let counts = kept.map(|offsets| image.count_offsets(partition, offsets));
            Some(ShareOffset {
                partition,
                start: state.start(),
                next: state.next.max(log_start),
                pending: counts.map(i64::unsigned_abs).sum(),
            })
        };
        Ok(states.into_iter().filter_map(offset).collect())
    }

    /// Begins a change of start offsets, and returns the mark for that change. A leader that uses
    /// the group's state removes the mark, and the change then fails with `NonEmptyGroup`.
    pub async fn mark(&self, group: &str) -> Result<u64, ErrorCode> {
        let core = &self.0.core;
        // Another node may have just created the topic.
        if self.0.coordinator().is_none() {
            let current = core
                .env
                .timeout(PATIENCE, Box::pin(core.metadata.barrier()));
            if !matches!(current.await, Ok(Ok(()))) {
                return Err(ErrorCode::CoordinatorNotAvailable);
            }
        }
        if self.0.coordinator().is_none() {
            return Ok(core.env.random_u64());
        }
        let group: &Arc<str> = &Arc::from(group);
        // Each attempt has a new mark, so that a late attempt cannot restore a mark that is in use.
        let attempt = move || async move {
            let mark = self.0.core.env.random_u64();
            self.0.call_once(group, &Request::Mark(mark)).await?;
            Ok::<_, ErrorCode>(mark)
        };
        self.repeat(attempt).await
    }

    /// Sets start offsets, and discards the records in flight. The leaders read the state again.
    pub async fn alter(
        &self,
        group: &str,
        mark: u64,
        starts: &[(PartitionId, Offset)],
    ) -> Result<(), ErrorCode> {
        let request = Request::Alter(mark, starts.to_vec());
        self.call(&Arc::from(group), &request).await.map(drop)
    }

    /// Deletes the group's state in `topics`, or in all topics for `None`. Returns the topics that
    /// had state.
    pub async fn delete(
        &self,
        group: &str,
        mark: u64,
        topics: Option<&[TopicId]>,
    ) -> Result<Vec<TopicId>, ErrorCode> {
        let request = Request::Delete(mark, topics.map(<[TopicId]>::to_vec));
        let deleted = self.call_if_any(group, request).await?;
        let mut topics: Vec<_> = deleted.iter().map(|(id, _)| id.topic).collect();
        topics.dedup();
        Ok(topics)
    }

    /// As [`ShareStates::call`], but does not create the topic.
    async fn call_if_any(&self, group: &str, request: Request) -> Answer {
        match self.0.coordinator() {
            Some(_) => self.call(&Arc::from(group), &request).await,
            None => Ok(Vec::new()),
        }
    }

    /// Calls the group's coordinator, and retries for up to [`PATIENCE`].
    pub(super) async fn call(&self, group: &Arc<str>, request: &Request) -> Answer {
        self.repeat(move || self.0.call_once(group, request)).await
    }

    async fn repeat<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, ErrorCode>
    where
        F: Future<Output = Result<T, ErrorCode>>,
    {
        let core = &self.0.core;
        let began = core.env.now();
        let mut pause = PAUSE_MIN;
        loop {
            match attempt().await {
                Err(code) if code.is_retriable() => {}
                answer => return answer,
            }
            if core.env.now().saturating_sub(began) >= PATIENCE || core.stop.is_cancelled() {
                return Err(ErrorCode::CoordinatorNotAvailable);
            }
            core.env.sleep(pause).await;
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

// === impl ShareStateService ===

impl ShareStateService {
    /// Returns the coordinator, which starts on first use. `None` while this node does not know the
    /// topic.
    fn coordinator(&self) -> Option<&Arc<Coordinator>> {
        if let Some(coordinator) = self.coordinator.get() {
            return Some(coordinator);
        }
        let log = InternalTopic::find(&self.core, STATE_TOPIC)?;
        Some(self.coordinator.get_or_init(|| {
            let coordinator = Arc::new(Coordinator::new(log));
            follow_leadership(&coordinator);
            coordinator
        }))
    }

    async fn await_topic(self: Arc<Self>) {
        let mut changes = self.core.metadata.changes();
        while self.coordinator().is_none() {
            tokio::select! {
                biased;
                () = self.core.stop.cancelled() => return,
                changed = changes.changed() => if changed.is_err() { return },
            }
        }
    }

    async fn create_topic(&self) -> Result<&Arc<Coordinator>, ErrorCode> {
        let _creating = self.creating.lock().await;
        let partitions = self.core.config.group.share_state_partitions;
        match InternalTopic::create(&self.core, STATE_TOPIC, partitions).await {
            Ok(topic) if topic.internal => {}
            // Older releases allow clients to create a topic of this name.
            Ok(_) => {
                tracing::error!(
                    topic = STATE_TOPIC,
                    reason = "topic_exists",
                    "share groups are unavailable until this topic, which a client created, is deleted"
                );
                return Err(ErrorCode::InvalidTopicException);
            }
            Err(error) => tracing::warn!(
                topic = STATE_TOPIC,
                reason = error.code.name(),
                %error,
                "failed to create internal topic"
            ),
        }

        self.coordinator().ok_or(ErrorCode::CoordinatorNotAvailable)
    }

    async fn call_once(&self, group: &Arc<str>, request: &Request) -> Answer {
        let coordinator = match self.coordinator() {
            Some(coordinator) => coordinator,
            None => self.create_topic().await?,
        };
        let node = coordinator.runtime.coordinator_of(group)?;
        if node == self.core.node_id() {
            return coordinator.serve(group.clone(), request.clone()).await;
        }

        let access = self.core.routing.access();
        let peers = access.ok_or(ErrorCode::CoordinatorNotAvailable)?.peers();
        let body = rpc::encode_call(group, request);
        peers
            .call_when_free(node, Service::SHARE_STATE, body, CALL_LIMIT)
            .await
            .inspect_err(|error| {
                tracing::debug!(%node, %error, "share state call failed");
            })
            .ok()
            .and_then(|answer| rpc::decode_answer(&answer))
            .unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
    }
}
