//! The only writer of `__mainstem_users`: a task on the partition's leader.
//!
//! In each round the task applies the whole log, checks the waiting writes against the result, and
//! appends the valid writes as one batch. So the log never has a record that must be ignored, and
//! concurrent changes share a sync.

use std::{collections::HashSet, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_broker_core::{
    Core,
    calls::{self, Code, Endpoint, Incoming, malformed},
    coordinator::{InternalTopic, KeyValue},
};
use mainstem_env::Env;
use mainstem_peers::Service;
use mainstem_record::{Offset, PartitionId};
use tokio::sync::{mpsc, oneshot};

use super::{
    USERS_TOPIC,
    local::{LocalCopy, PARTITION},
    record::Key,
    table::Precondition,
    wire::{Request, Response},
};

/// The size at which a request or a round takes no further write.
pub(super) const BATCH_BYTES: usize = 256 << 10;
/// The timeout of one request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of requests that wait for a round. Further requests wait for room.
const WAITING_MAX: usize = 256;
const SECRET_BYTES: usize = 32;

/// The reason that a request has no response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WriteError {
    /// No write of the request is stored.
    NotWritten,
    /// The request may be stored, now or later.
    Unknown,
}

type Reply = oneshot::Sender<Result<Response, WriteError>>;

/// The handle of this node's writer, which also serves [`Service::USERS`].
#[derive(Clone)]
pub(super) struct Writer {
    env: Env,
    requests: mpsc::Sender<(Request, Reply)>,
}

struct WriterTask {
    core: Arc<Core>,
    topic: InternalTopic,
    local: Arc<LocalCopy>,
    /// The end of this task's last append.
    written: Offset,
}

/// The bytes that a write adds to a request or a batch.
pub(super) fn write_bytes((name, value): &(String, Option<Bytes>)) -> usize {
    name.len() + value.as_ref().map_or(0, Bytes::len)
}

/// Starts the writer on a node without security, once the node leads the topic. A cluster enables
/// security node by node, so such a node may have to write for the other nodes.
pub(crate) fn stand_by(core: &Arc<Core>) {
    let node = core.clone();
    let standing_by = async move {
        let mut changes = node.partitions.led_changes();
        while !leads_users(&node) {
            changes.changed().await.ok()?;
        }
        let topic = InternalTopic::open(&node, USERS_TOPIC, 1).await.ok()?;
        let local = Arc::new(LocalCopy::new(false));
        local.start_following(&node, &topic);
        Some(Writer::start(&node, &topic, &local))
    };
    if core.routing.access().is_some() {
        let stop = core.stop.clone();
        core.spawn("stand by for users", async move {
            stop.run_until_cancelled(standing_by).await;
        });
    }
}

fn leads_users(core: &Core) -> bool {
    let image = core.image();
    image.topic(USERS_TOPIC).is_some_and(|topic| {
        topic.internal
            && core.partitions.leads(PartitionId {
                topic: topic.id,
                index: PARTITION,
            })
    })
}

// === impl Writer ===

impl Writer {
    pub(super) fn start(core: &Arc<Core>, topic: &InternalTopic, local: &Arc<LocalCopy>) -> Self {
        let (requests, receiver) = mpsc::channel(WAITING_MAX);
        let task = WriterTask {
            core: core.clone(),
            topic: topic.clone(),
            local: local.clone(),
            written: Offset::ZERO,
        };
        let stop = core.stop.clone();
        core.spawn("write users", async move {
            stop.run_until_cancelled(task.run(receiver)).await;
        });
        let writer = Self {
            env: core.env.clone(),
            requests,
        };
        Endpoint::calls(writer.clone(), Self::reply).serve(core, Service::USERS);
        writer
    }

    /// Submits a request and waits for the response. Fails unless this node leads the partition.
    pub(super) async fn write(&self, request: Request) -> Result<Response, WriteError> {
        let (reply, response) = oneshot::channel();
        let writing = async {
            let sent = self.requests.send((request, reply)).await;
            sent.map_err(|_| WriteError::NotWritten)?;
            response.await.unwrap_or(Err(WriteError::Unknown))
        };
        let written = self.env.timeout(REQUEST_TIMEOUT, writing).await;
        written.unwrap_or(Err(WriteError::Unknown))
    }

    async fn reply(self, call: Incoming) -> calls::Reply {
        let request = Request::decode(&call.body).ok_or_else(malformed)?;
        let code = match self.write(request).await {
            Ok(response) => return Ok(response.encode()),
            Err(WriteError::NotWritten) => Code::NotWritten,
            Err(WriteError::Unknown) => Code::OutcomeUnknown,
        };
        Err(code.with("failed to write users"))
    }
}

// === impl WriterTask ===

impl WriterTask {
    async fn run(mut self, mut receiver: mpsc::Receiver<(Request, Reply)>) {
        while let Some(first) = receiver.recv().await {
            let mut requests = Vec::new();
            let mut replies = Vec::new();
            let mut bytes = 0;
            let mut next = Some(first);
            while let Some((request, reply)) = next {
                // A request that has timed out is skipped, so that it is not written long
                // afterwards.
                if !reply.is_closed() {
                    bytes += request.writes.iter().map(write_bytes).sum::<usize>();
                    requests.push(request);
                    replies.push(reply);
                }
                next = if bytes < BATCH_BYTES {
                    receiver.try_recv().ok()
                } else {
                    None
                };
            }

            let mut outcome = self.round(&requests).await.map(Vec::into_iter);
            for reply in replies {
                let response = match &mut outcome {
                    Ok(responses) => responses.next().ok_or(WriteError::Unknown),
                    Err(error) => Err(*error),
                };
                // The requester may have given up.
                let _ = reply.send(response);
            }
        }
    }

    async fn round(&mut self, requests: &[Request]) -> Result<Vec<Response>, WriteError> {
        let mut end = self.writable_end()?;
        let applied = self
            .core
            .env
            .timeout(REQUEST_TIMEOUT, self.local.reach(end));
        // Another node may have led meanwhile.
        if applied.await.is_err() || self.writable_end()? != end {
            return Err(WriteError::NotWritten);
        }

        let (mut records, stored) = self.decide(requests);
        if !records.is_empty() {
            if self.local.secret.get().is_none() {
                records.insert(0, self.new_secret());
            }
            let ticket = self.topic.append(PARTITION, records).await;
            let appended = ticket.map_err(|_| WriteError::NotWritten)?.await;
            end = appended
                .map_err(|_| WriteError::Unknown)?
                .last_offset
                .next();
            self.written = end;
        }

        Ok(stored
            .into_iter()
            .map(|stored| Response { end, stored })
            .collect())
    }

    /// The end of the log, including uncommitted records. Fails if an append here could not be
    /// committed.
    fn writable_end(&self) -> Result<Offset, WriteError> {
        let id = self.topic.partition_id(PARTITION);
        let (in_sync, needed) = self.core.partitions.in_sync(id);
        match self.core.partitions.writable_partition(id) {
            Ok(partition) if in_sync >= needed => Ok(partition.ends().log_end.max(self.written)),
            _ => Err(WriteError::NotWritten),
        }
    }

    /// Returns the records to append, and for each write of each request whether the write is then
    /// stored.
    fn decide(&self, requests: &[Request]) -> (Vec<KeyValue>, Vec<Vec<bool>>) {
        let mut records = Vec::new();
        let mut outcomes = Vec::new();
        let mut written = HashSet::new();
        for request in requests {
            let mut stored = Vec::with_capacity(request.writes.len());
            for (name, value) in &request.writes {
                let precondition = if written.contains(name) {
                    Precondition::Fails
                } else {
                    self.local.table.check(name, request.seen, value.as_deref())
                };
                if precondition == Precondition::Holds {
                    written.insert(name);
                    records.push(KeyValue {
                        key: Key::User(name).encode(),
                        value: value.clone(),
                    });
                }
                stored.push(precondition != Precondition::Fails);
            }
            outcomes.push(stored);
        }

        (records, outcomes)
    }

    fn new_secret(&self) -> KeyValue {
        let mut secret = vec![0; SECRET_BYTES];
        self.core.env.random.fill(&mut secret);
        KeyValue {
            key: Key::Secret.encode(),
            value: Some(secret.into()),
        }
    }
}
