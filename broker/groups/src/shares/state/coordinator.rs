//! The coordinator of `__share_group_state`. In each term one task owns the table. The task takes
//! all waiting requests, appends their changes together, and then answers the requests.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_broker_core::{
    ErrorCode,
    coordinator::{Batch, Coordinated, InternalTopic, ReplayRecord, Runtime, Term},
    leader_of,
    share::STATE_TOPIC,
};
use mainstem_metadata::Image;
use mainstem_record::PartitionIndex;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::{
    rpc::{Answer, Request},
    store,
    table::ShareStateTable,
};

/// The most requests that wait for one partition, and the most that share an append.
const QUEUE_MAX: usize = 1024;
/// A batch is closed at this size.
const BATCH_BYTES: usize = 256 << 10;
/// The interval between searches for the states of deleted topics.
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);

pub(super) struct Coordinator {
    log: Arc<InternalTopic>,
    pub(super) runtime: Runtime,
    queues: Mutex<BTreeMap<PartitionIndex, Queue>>,
}

struct Queue {
    term: Arc<Term>,
    jobs: mpsc::Sender<Job>,
}

struct Job {
    group: Arc<str>,
    request: Request,
    answer: oneshot::Sender<Answer>,
}

/// The states replayed from one partition of the log.
#[derive(Default)]
pub(super) struct Replayed {
    table: ShareStateTable,
    /// The number of records that could not be decoded.
    unreadable: u64,
}

/// Checks a request against the metadata. Only the leader may open a partition. A state is created
/// only for a partition that this node knows, so that [`ShareStateTable::sweep`] does not mistake
/// the state for a deleted topic's.
fn check(image: &Image, request: &Request) -> Result<(), ErrorCode> {
    match request {
        Request::Open {
            leader, partition, ..
        } if image
            .partition(*partition)
            .and_then(|record| leader_of(image, record))
            != Some(*leader) =>
        {
            Err(ErrorCode::NotLeaderOrFollower)
        }
        Request::Alter(_, starts)
            if starts
                .iter()
                .any(|start| image.partition(start.0).is_none()) =>
        {
            Err(ErrorCode::UnknownTopicOrPartition)
        }
        _ => Ok(()),
    }
}

// === impl Coordinator ===

impl Coordinator {
    pub(super) fn new(log: InternalTopic) -> Self {
        let log = Arc::new(log);
        Self {
            runtime: Runtime::new(STATE_TOPIC, log.clone()),
            log,
            queues: Mutex::default(),
        }
    }

    pub(super) async fn serve(&self, group: Arc<str>, request: Request) -> Answer {
        let index = self.runtime.serving(&group)?.index;
        let jobs = self
            .queues
            .lock()
            .get(&index)
            .map(|queue| queue.jobs.clone());
        let (answer, answered) = oneshot::channel();
        let job = Job {
            group,
            request,
            answer,
        };
        let jobs = jobs.ok_or(ErrorCode::NotCoordinator)?;
        // A job that is dropped closes its channel.
        let _ = jobs.send(job).await;
        answered.await.unwrap_or(Err(ErrorCode::NotCoordinator))
    }

    async fn run(
        self: Arc<Self>,
        term: Arc<Term>,
        mut table: ShareStateTable,
        mut queue: mpsc::Receiver<Job>,
    ) {
        let core = &self.log.core;
        let mut sweep = core.env.sleep_until_tick(SWEEP_INTERVAL);
        let mut jobs = Vec::new();
        let mut answers = Vec::new();

        loop {
            tokio::select! {
                biased;
                () = core.stop.cancelled() => return,
                () = &mut sweep => {
                    let image = core.image();
                    table.sweep(|id| image.partition(id).is_some());
                    sweep = core.env.sleep_until_tick(SWEEP_INTERVAL);
                }
                count = queue.recv_many(&mut jobs, QUEUE_MAX) => if count == 0 { return },
            }
            if term.is_over() {
                return;
            }

            table.is_only_replica = self.log.is_only_here(term.index);
            let image = core.image();
            let partitions_of = |id| {
                let topic = image.topics_by_id.get(&id);
                topic.map_or(0, |topic| topic.partitions.len() as u32)
            };
            for job in jobs.drain(..) {
                let answer = check(&image, &job.request)
                    .and_then(|()| table.stage(&job.group, job.request, partitions_of));
                if matches!(answer, Err(ErrorCode::PolicyViolation)) {
                    tracing::warn!(
                        group = %job.group,
                        partition = %self.runtime.partition_name(&term),
                        reason = "share_state_limit",
                        "rejected a new share partition; the keys of this partition name the groups that fill it"
                    );
                }
                answers.push((job.answer, answer));
            }
            drop(image);

            let stored = self.store(&term, &mut table).await;
            for (sender, answer) in answers.drain(..) {
                let _ = sender.send(stored.and(answer));
            }
        }
    }

    /// Appends the staged changes, and commits each batch to the table once it is durable. Nothing
    /// stays staged.
    async fn store(&self, term: &Term, table: &mut ShareStateTable) -> Result<(), ErrorCode> {
        let mut staged = std::mem::take(&mut table.staged).into_iter().peekable();
        while staged.peek().is_some() {
            let mut changes = Vec::new();
            let mut records = Vec::new();
            let mut bytes = 0;
            while let Some((key, entry)) = staged.next_if(|_| bytes < BATCH_BYTES) {
                let record = store::encode(&key, entry.as_ref());
                bytes += record.key.len() + record.value.as_ref().map_or(0, |value| value.len());
                records.push(record);
                changes.push((key, entry));
            }
            if let Err(code) = self.runtime.append(term, Batch::Plain(records)).await {
                let partition = self.runtime.partition_name(term);
                tracing::warn!(%partition, reason = code.name(), "failed to write share group state");
                return Err(ErrorCode::CoordinatorNotAvailable);
            }
            for (key, entry) in changes {
                table.commit(key, entry);
            }
        }
        Ok(())
    }
}

impl Coordinated for Coordinator {
    type Replayed = Replayed;

    fn runtime(&self) -> &Runtime {
        &self.runtime
    }

    fn replay(replayed: &mut Replayed, record: &ReplayRecord<'_>) {
        match store::decode(record.key, record.value) {
            Some((key, entry)) => replayed.table.commit(key, entry),
            None => replayed.unreadable += 1,
        }
    }

    fn load(self: &Arc<Self>, term: &Arc<Term>, replayed: Replayed) {
        if replayed.unreadable > 0 {
            let records = replayed.unreadable;
            let partition = self.runtime.partition_name(term);
            tracing::error!(records, %partition, "skipped records with an unknown format");
        }
        let mut queues = self.queues.lock();
        // The next term may have a queue already.
        if term.is_over() {
            return;
        }
        let (jobs, queue) = mpsc::channel(QUEUE_MAX);
        let term = term.clone();
        let run = self.clone().run(term.clone(), replayed.table, queue);
        queues.insert(term.index, Queue { term, jobs });
        self.log.core.spawn("share group state", run);
    }

    fn unload(self: &Arc<Self>, term: &Arc<Term>) {
        let mut queues = self.queues.lock();
        queues.retain(|_, queue| !Arc::ptr_eq(&queue.term, term));
    }
}
