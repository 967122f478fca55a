//! One connection after the handshake. The dialler makes calls and opens streams, and the listener
//! serves them.
//!
//! ```text
//! callers, handlers, streams ──> Outbox ──> writer task ──> socket
//! callers, streams <── Table <── reader ──┐
//! handlers (tasks) <── Server <───────────┴── socket
//! ```
//! The reader never waits for a caller, a stream or a handler. A peer that exceeds its limits gets
//! a failure, and a peer that does not read those failures is not read from. Only the listener ever
//! stops reading, so the two sides never wait for each other. A keepalive loop pings, and ends the
//! connection when nothing was received for [`SILENCE_MAX`]. Pings and pongs also show whether a
//! call makes [`progress`].

mod client;
mod places;
mod progress;
mod reader;
mod server;
mod writer;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{Env, Stream};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};
use tokio_util::sync::CancellationToken;

pub(crate) use places::Place;
use places::Places;
pub(crate) use progress::Attempt;
use progress::Pings;
pub(crate) use server::Server;
pub use server::{CALL_BYTES_PER_NODE_MAX, CALLS_PER_NODE_MAX};
use writer::FrameWriter;

use crate::{
    CallError, Lane, PeerIdentity, PeerStream, Rejection, StreamEnd,
    frame::{FrameError, Kind, encode_rejection},
    handshake::Remote,
    metrics::ConnectionMetrics,
    outbox::Outbox,
    stream::StreamShared,
};

/// The interval between the dialler's pings.
pub const PING_INTERVAL: Duration = Duration::from_millis(500);
/// The time without received bytes after which a connection is closed, because the peer or the
/// network is gone or paused. Twelve pings and pongs fit in this time.
pub const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The most calls of one connection that are served at a time. Further calls get
/// [`CallError::Busy`].
pub const CALLS_PER_CONNECTION_MAX: usize = 256;
/// The most open streams of one connection. Further streams get [`CallError::Busy`].
pub const STREAMS_PER_CONNECTION_MAX: usize = 64;
/// The longest wait for the last frames of a connection to be written.
const CLOSE_GRACE: Duration = Duration::from_millis(500);

/// This node's side of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Dialled,
    Accepted,
}

/// The reason why a connection ended.
#[derive(Debug)]
pub(crate) enum Ended {
    /// This node closed the connection, because this node stops or the peer is not in the cluster.
    Here,
    /// The peer sent a Close frame.
    There(Rejection),
    /// The byte stream ended.
    Eof,
    Io(std::io::Error),
    Silent,
    /// The peer violated the protocol.
    Violation(String),
}

/// The parts from which a new connection is built.
pub(crate) struct ConnectionParts {
    pub(crate) id: u64,
    pub(crate) env: Env,
    pub(crate) remote: Remote,
    pub(crate) address: std::net::SocketAddr,
    pub(crate) side: Side,
    pub(crate) metrics: ConnectionMetrics,
    /// Cancelled to close the connection gracefully.
    pub(crate) closing: CancellationToken,
}

/// An authenticated connection to another node.
pub(crate) struct Connection {
    pub(crate) id: u64,
    pub(crate) identity: PeerIdentity,
    pub(crate) lane: Lane,
    pub(crate) side: Side,
    env: Env,
    version: u8,
    outbox: Outbox,
    table: Mutex<Table>,
    /// One permit for each call that is being served.
    serving: Arc<Semaphore>,
    places: Places,
    /// The time at which bytes were last received, in milliseconds of the environment's clock.
    heard_ms: AtomicU64,
    /// The number of bytes received so far.
    received: AtomicU64,
    pings: Pings,
    closing: CancellationToken,
    /// Stops the reader and the writer immediately.
    abort: CancellationToken,
    metrics: ConnectionMetrics,
}

/// An unanswered call, or a stream that is not open yet. The caller may have left.
#[derive(Debug)]
struct PendingRequest {
    /// The channel that delivers the result to the caller.
    answer: oneshot::Sender<Result<Bytes, CallError>>,
    /// The time of the last receipt that was sent before the request had arrived.
    moved_at: Duration,
    /// The place of a call that has waited for one.
    _place: Option<Place>,
}

#[derive(Debug, Default)]
struct Table {
    /// The next id that the dialler assigns. At the listener, the lowest id that the dialler may
    /// use.
    next_id: u64,
    unanswered: BTreeMap<u64, PendingRequest>,
    /// The time at which the listener's last receipt has arrived.
    receipt_at: Duration,
    streams: BTreeMap<u64, Arc<StreamShared>>,
    is_over: bool,
}

/// A guard that fails all calls and streams when the connection's task ends in any way. Streams and
/// the connection hold each other, so neither would be dropped otherwise.
struct Running<'a>(&'a Connection);

// === impl Side ===

impl Side {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Dialled => "dialled",
            Self::Accepted => "accepted",
        }
    }
}

// === impl Ended ===

impl Ended {
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Here => "here",
            Self::There(_) => "there",
            Self::Eof => "end",
            Self::Io(_) => "error",
            Self::Silent => "silent",
            Self::Violation(_) => "violation",
        }
    }
}

impl From<FrameError> for Ended {
    fn from(error: FrameError) -> Self {
        Self::Violation(error.to_string())
    }
}

// === impl Connection ===

impl std::fmt::Debug for Connection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection")
            .field("id", &self.id)
            .field("identity", &self.identity)
            .field("lane", &self.lane)
            .field("side", &self.side)
            .finish_non_exhaustive()
    }
}

impl Connection {
    pub(crate) fn new(made: ConnectionParts) -> Arc<Self> {
        let version = u8::try_from(made.remote.version).expect("protocol versions are below 256");
        let identity = made.remote.identity;
        let this = Self {
            id: made.id,
            identity: PeerIdentity {
                node: identity.node,
                directory_id: identity.directory_id,
                cluster_id: identity.cluster_id,
                address: made.address,
            },
            lane: made.remote.lane,
            side: made.side,
            env: made.env,
            version,
            outbox: Outbox::new(version),
            table: Mutex::default(),
            serving: Arc::new(Semaphore::new(CALLS_PER_CONNECTION_MAX)),
            places: Places::new(),
            heard_ms: AtomicU64::new(0),
            received: AtomicU64::new(0),
            pings: Pings::default(),
            closing: made.closing,
            abort: CancellationToken::new(),
            metrics: made.metrics,
        };

        this.heard();
        Arc::new(this)
    }

    /// Closes the connection gracefully, which ends [`Self::run`].
    pub(crate) fn close(&self) {
        self.closing.cancel();
    }

    pub(crate) fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Reads and writes until the connection ends. All calls and streams are failed before this
    /// method returns.
    pub(crate) async fn run(
        self: Arc<Self>,
        stream: Box<dyn Stream>,
        server: Arc<Server>,
    ) -> Ended {
        let running = Running(&self);
        let files = stream.file_sender();
        let (read, write) = tokio::io::split(stream);
        let writing = writer::run(Arc::clone(&self), FrameWriter { write, files });
        let mut written = self.env.start("peer-writer", writing);

        let ended = tokio::select! {
            biased;
            () = self.closing.cancelled() => Ended::Here,
            ended = reader::run(&self, read, &server) => ended,
            result = &mut written => match result {
                Ok(Err(error)) => Ended::Io(error),
                _ => Ended::Here,
            },
            () = self.answer_deferred_pings() => Ended::Here,
            () = self.keep_alive() => Ended::Silent,
        };
        drop(running);

        let farewell = match &ended {
            Ended::Here => Some(Rejection {
                code: 0,
                text: String::new(),
            }),
            Ended::Violation(text) => Some(Rejection {
                code: 1,
                text: text.clone(),
            }),
            _ => None,
        };
        if let Some(rejection) = farewell
            && !written.is_terminated()
        {
            let payload = encode_rejection(&rejection);
            self.outbox
                .push_small(self.outbox.frame(Kind::Close, 0, payload));
            self.outbox.close();
            // A peer that does not read in time misses the Close frame.
            let _ = self.env.timeout(CLOSE_GRACE, &mut written).await;
        }

        self.outbox.close();
        self.abort.cancel();
        self.outbox.discard();
        ended
    }

    fn heard(&self) {
        let now_ms = self.env.now().as_millis() as u64;
        self.heard_ms.store(now_ms, Ordering::Relaxed);
    }

    pub(crate) fn heard_at(&self) -> Duration {
        Duration::from_millis(self.heard_ms.load(Ordering::Relaxed))
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.received.load(Ordering::Relaxed)
    }

    /// Sends pings if this side dialled. Returns when nothing was received for [`SILENCE_MAX`].
    async fn keep_alive(&self) {
        loop {
            self.env.sleep_until_tick(PING_INTERVAL).await;
            if self.env.now().saturating_sub(self.heard_at()) > SILENCE_MAX {
                return;
            }
            if self.side == Side::Dialled {
                self.send_ping();
            }
        }
    }

    /// Marks the connection as over and fails all calls and streams. No new ones can start
    /// afterwards.
    fn fail_all(&self) {
        let (unanswered, streams) = {
            let mut table = self.table.lock();
            table.is_over = true;
            (
                std::mem::take(&mut table.unanswered),
                std::mem::take(&mut table.streams),
            )
        };
        self.places.close();
        for request in unanswered.into_values() {
            // The caller may be gone.
            let _ = request.answer.send(Err(CallError::Lost));
        }
        for stream in streams.into_values() {
            stream.finish(&StreamEnd::Lost);
        }
    }

    /// Removes a stream that has ended on both sides.
    pub(crate) fn forget(&self, stream: u64) {
        self.table.lock().streams.remove(&stream);
    }

    fn stream(&self, id: u64) -> Option<Arc<StreamShared>> {
        self.table.lock().streams.get(&id).map(Arc::clone)
    }

    /// Creates a stream, and returns the connection's handle and the user's handle.
    fn new_stream(self: &Arc<Self>, id: u64) -> (Arc<StreamShared>, PeerStream) {
        let shared = Arc::new(StreamShared::new(id, Arc::clone(self)));
        let stream = PeerStream::new(Arc::clone(&shared));
        (shared, stream)
    }
}

// === impl Running ===

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.fail_all();
    }
}
