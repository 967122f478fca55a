//! The server side of a connection, which runs the handlers of calls and streams.

use std::{
    collections::BTreeMap,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{Env, MemoryKind, MemoryLease, MemoryShare};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{Connection, STREAMS_PER_CONNECTION_MAX};
use crate::{
    BODY_BYTES_MAX, Handler, Lane, REJECTION_TEXT_BYTES_MAX, Rejection, Service,
    frame::{Failure, HEADER_BYTES, Header, Kind, encode_rejection},
};

/// The most calls on one lane that a node serves at a time, over all connections.
pub const CALLS_PER_NODE_MAX: usize = 2048;
/// The most bytes in the bodies of the calls that a node serves at a time on one lane.
pub const CALL_BYTES_PER_NODE_MAX: usize = 128 << 20;

/// The bytes that a stream may queue without waiting for room: the Opened, End and Stop frames, or
/// a rejection.
const STREAM_CONTROL_BYTES: usize = 4 * HEADER_BYTES + REJECTION_TEXT_BYTES_MAX;

/// The approximate memory of a call's task, which is charged in addition to the body.
const CALL_OVERHEAD_BYTES: usize = 1024;
/// The longest body that counts as small.
const SMALL_BODY_BYTES_MAX: usize = 64 << 10;

/// The services of a node, and the limits on the calls that the node serves at a time.
#[derive(Debug)]
pub(crate) struct Server {
    env: Env,
    handlers: Mutex<BTreeMap<Service, HandlerBox>>,
    control: Budget,
    data: Budget,
    memory: MemoryShare,
    /// The running handlers.
    pub(crate) tasks: TaskTracker,
    /// Cancelled to drop the handlers that do not end.
    pub(crate) abort: CancellationToken,
}

#[derive(Clone)]
struct HandlerBox(Arc<dyn Handler>);

#[derive(Debug)]
struct Budget {
    calls: Arc<Semaphore>,
    bytes: Arc<Semaphore>,
}

/// The permits that are held while a call is served.
struct Serving {
    _connection: OwnedSemaphorePermit,
    _calls: OwnedSemaphorePermit,
    _bytes: OwnedSemaphorePermit,
    _memory: MemoryLease,
}

// === impl Server ===

impl Server {
    pub(crate) fn new(env: &Env) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            handlers: Mutex::default(),
            control: Budget::new(),
            data: Budget::new(),
            memory: env.memory().share(MemoryKind::Forwarded),
            tasks: TaskTracker::new(),
            abort: CancellationToken::new(),
        })
    }

    pub(crate) fn serve(&self, service: Service, handler: Arc<dyn Handler>) {
        self.handlers.lock().insert(service, HandlerBox(handler));
    }

    /// Drops all handlers. The handlers and the peers hold each other, so neither would be dropped
    /// otherwise.
    pub(crate) fn forget(&self) {
        let handlers = std::mem::take(&mut *self.handlers.lock());
        drop(handlers);
    }

    /// Returns the handler of `service` for a connection of `lane`.
    fn handler(&self, service: Service, lane: Lane) -> Result<Arc<dyn Handler>, Failure> {
        let handlers = self.handlers.lock();
        match handlers.get(&service) {
            Some(HandlerBox(handler)) if service.lane() == lane => Ok(Arc::clone(handler)),
            _ => Err(Failure::NoService),
        }
    }

    /// Charges a call's body to the node's budget. Returns `None` if the call must be refused. No call
    /// waits for memory, because the acknowledgements behind it on the connection would wait too.
    fn charge(
        &self,
        service: Service,
        body_bytes: usize,
        is_essential: bool,
    ) -> Option<MemoryLease> {
        let mut lease = self.memory.lease();
        if service.lane() == Lane::Control
            || [Service::PROBE, Service::RAFT_SNAPSHOT].contains(&service)
        {
            return Some(lease);
        }
        let bytes = body_bytes + CALL_OVERHEAD_BYTES;
        // Reads, seals and logins must go on while appends fill the share. The limit on the number of
        // calls bounds their small requests.
        if is_essential || (service != Service::PRODUCE && body_bytes <= SMALL_BODY_BYTES_MAX) {
            lease.set(bytes);
            return Some(lease);
        }
        // Unlike `try_take`, a request may use the share's overdraft, so a call of any size can pass.
        let mut request = self.memory.take(bytes);
        match Pin::new(&mut request).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(lease) => Some(lease),
            Poll::Pending => None,
        }
    }

    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let abort = self.abort.clone();
        let task = self.tasks.track_future(async move {
            abort.run_until_cancelled_owned(work).await;
        });
        self.env.spawn(name, task);
    }
}

// === impl HandlerBox ===

impl std::fmt::Debug for HandlerBox {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Handler")
    }
}

// === impl Budget ===

impl Budget {
    fn new() -> Self {
        Self {
            calls: Arc::new(Semaphore::new(CALLS_PER_NODE_MAX)),
            bytes: Arc::new(Semaphore::new(CALL_BYTES_PER_NODE_MAX)),
        }
    }
}

// === impl Connection ===

impl Connection {
    /// Acquires the permits for one more call. Returns `None` if a limit is reached.
    fn begin_serving(
        &self,
        server: &Server,
        service: Service,
        body_bytes: usize,
        is_essential: bool,
    ) -> Option<Serving> {
        let budget = match self.lane {
            Lane::Control => &server.control,
            Lane::Data => &server.data,
        };
        let bytes = u32::try_from(body_bytes + HEADER_BYTES).ok()?;
        Some(Serving {
            _connection: Arc::clone(&self.serving).try_acquire_owned().ok()?,
            _calls: Arc::clone(&budget.calls).try_acquire_owned().ok()?,
            _bytes: Arc::clone(&budget.bytes)
                .try_acquire_many_owned(bytes)
                .ok()?,
            _memory: server.charge(service, body_bytes, is_essential)?,
        })
    }

    pub(super) fn serve_call(
        self: &Arc<Self>,
        server: &Server,
        header: &Header,
        body: Bytes,
    ) -> Result<(), Failure> {
        let handler = server.handler(header.service, self.lane)?;
        let is_essential = handler.is_essential(&body);
        let serving = self
            .begin_serving(server, header.service, body.len(), is_essential)
            .ok_or(Failure::Busy)?;

        // A small body is copied, so that a slow handler does not keep a whole read buffer alive.
        let body = if body.len() <= SMALL_BODY_BYTES_MAX {
            Bytes::copy_from_slice(&body)
        } else {
            body
        };

        let connection = Arc::clone(self);
        let id = header.id;
        server.spawn("peer-call", async move {
            // The permits are freed only when the answer is queued, so a peer that does not read
            // answers gets no more.
            let _serving = serving;
            let mut linger = Duration::ZERO;
            let answer = handler
                .call_with_linger(&connection.identity, body, &mut linger)
                .await
                .and_then(bounded);

            let (kind, payload) = match answer {
                Ok(body) => (Kind::Answer, body),
                Err(rejection) => (Kind::Reject, encode_rejection(&rejection)),
            };
            match kind {
                Kind::Answer => connection.metrics.answered.inc(),
                _ => connection.metrics.refused.inc(),
            }

            let mut frame = connection.outbox.frame(kind, id, payload);
            frame.lingers_until = (!linger.is_zero()).then(|| connection.env.now() + linger);
            if let Some(room) = connection.outbox.reserve(frame.payload.len()).await {
                connection.outbox.push(frame, room);
            }
        });

        Ok(())
    }

    pub(super) async fn serve_stream(
        self: &Arc<Self>,
        server: &Server,
        header: &Header,
        hello: Bytes,
    ) -> Result<(), Failure> {
        let handler = server.handler(header.service, self.lane)?;
        // Reading pauses here if the peer opens streams but does not read the replies.
        let Some(room) = self.outbox.reserve_reply(STREAM_CONTROL_BYTES).await else {
            return Ok(());
        };

        let stream = {
            let mut table = self.table.lock();
            if table.is_over || table.streams.len() >= STREAMS_PER_CONNECTION_MAX {
                return Err(Failure::Busy);
            }
            let (shared, stream) = self.new_stream(header.id);
            table.streams.insert(header.id, shared);
            stream
        };

        let opened = self.outbox.frame(Kind::Opened, header.id, Bytes::new());
        self.outbox.push(opened, room);
        self.metrics.answered.inc();

        let connection = Arc::clone(self);
        server.spawn("peer-stream", async move {
            handler.stream(&connection.identity, hello, stream).await;
        });
        Ok(())
    }
}

fn bounded(answer: Bytes) -> Result<Bytes, Rejection> {
    if answer.len() <= BODY_BYTES_MAX {
        return Ok(answer);
    }
    Err(Rejection {
        code: Rejection::ANSWER_TOO_LARGE,
        text: format!(
            "response of {} bytes exceeds the maximum frame size",
            answer.len()
        ),
    })
}
