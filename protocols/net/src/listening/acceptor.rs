//! The accept loop, which checks each new connection against the limits and starts its task.

use std::{future::poll_fn, io, net::SocketAddr, pin::pin, sync::Arc, task::Poll, time::Duration};

use mainstem_env::{Env, Listener, Pacer, Seldom, Stream};
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};

use super::{
    COHORTS, Connection, Handler, LOG_TARGET,
    shared::{Admitted, ListenerShared},
};
use crate::{FileLimit, pending::PendingQueue};

/// The first pause after an accept fails for lack of descriptors or memory. The pause doubles up to
/// [`BACKOFF_MAX`].
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// The longest pause between two attempts to accept.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The error numbers `ENFILE` and `EMFILE`: the system or the process has no free descriptor.
const OUT_OF_FILES: [Option<i32>; 2] = [Some(23), Some(24)];

/// The accept loop.
pub(super) struct Acceptor {
    pub(super) env: Env,
    listener: Box<dyn Listener>,
    pub(super) shared: Arc<ListenerShared>,
    pub(super) handler: Handler,
    pacer: Option<Pacer>,
    file_limit: Option<FileLimit>,
    /// The next pause after an error.
    backoff: Duration,
    _accepting: TaskTrackerToken,
}

impl Acceptor {
    pub(super) fn new(
        env: &Env,
        listener: Box<dyn Listener>,
        shared: &Arc<ListenerShared>,
        handler: Handler,
        pacer: Option<Pacer>,
        file_limit: Option<FileLimit>,
    ) -> Self {
        Self {
            env: env.clone(),
            listener,
            shared: Arc::clone(shared),
            handler,
            pacer,
            file_limit,
            backoff: BACKOFF_MIN,
            _accepting: shared.accepting.token(),
        }
    }

    pub(super) async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        while let Some(result) = shared
            .stop
            .run_until_cancelled(self.listener.accept())
            .await
        {
            match result {
                Ok((mut stream, peer)) => {
                    if let Some(pacer) = &self.pacer {
                        stream.pace(pacer);
                    }
                    self.backoff = BACKOFF_MIN;
                    self.accepted(stream, peer);
                }
                Err(error) => {
                    shared.metrics.count_rejected("error");
                    if OUT_OF_FILES.contains(&error.raw_os_error()) {
                        self.note_lack_of_files();
                    }
                    if !concerns_one_connection(&error) {
                        self.pause(&error).await;
                    }
                }
            }
        }

        tracing::info!(
            target: LOG_TARGET,
            listener = shared.options.name,
            "stopped accepting connections"
        );
    }

    fn accepted(&self, stream: Box<dyn Stream>, peer: SocketAddr) {
        let shared = &self.shared;
        let listener = shared.options.name;
        let limit = shared.connections_max();
        if shared
            .is_rejecting
            .load(std::sync::atomic::Ordering::Relaxed)
        {
            return shared.reject(peer, "isolated", "this node is cut off or sidelined");
        }

        let admitted = match &shared.options.proxy {
            None => shared.admit(peer),
            // The client is admitted later, once the PROXY header has given its address.
            Some(proxy) if proxy.trusts(peer.ip()) => Some(Admitted::default()),
            Some(_) => {
                let why = "the address is not a trusted proxy";
                return shared.reject(peer, "proxy_untrusted", why);
            }
        };
        let Some(admitted) = admitted else { return };

        if !shared.make_room() {
            let why = format_args!("the listener's connection limit is reached ({limit})");
            return shared.reject(peer, "limit", why);
        }
        if let Some(files) = &self.file_limit
            && !shared.make_room_among(files)
        {
            self.note_lack_of_files();
            let max = files.max();
            let why =
                format_args!("the open file limit allows {max} connections; raise it (ulimit -Hn)");
            return shared.reject(peer, "limit", why);
        }

        let file = self.file_limit.as_ref().map(FileLimit::count);
        shared.metrics.accepted.inc();
        let (pending, eviction) = shared.pending.as_ref().map(PendingQueue::push).unzip();
        let id = shared.metrics.next_id();
        let cohort = shared.cohorts[(id % COHORTS as u64) as usize]
            .lock()
            .clone();
        let mut pending = pending.unwrap_or_default();
        pending.listener_port = shared.port;
        let connection = Connection {
            stream,
            peer,
            id,
            drain: CancellationToken::clone(&cohort),
            pending,
        };
        tracing::debug!(
            target: LOG_TARGET,
            listener,
            %peer,
            connection = connection.id,
            "accepted"
        );

        let live = shared.metrics.live();
        let abort = shared.abort.clone();
        let is_guarded = shared.has_tls() || shared.options.proxy.is_some() || eviction.is_some();
        let mut served = if is_guarded {
            self.serve_guarded(connection, eviction)
        } else {
            (self.handler)(connection.counted(shared, None))
        };

        let task = shared.connections.track_future(async move {
            let mut aborted = pin!(abort.cancelled());
            let mut seldom = Seldom::default();
            poll_fn(|task| {
                let aborted = seldom.poll(task, |own| aborted.as_mut().poll(own));
                // An aborted handler gets a last poll. On a busy node it may not have run since the
                // drain began, and a client's last packets may be waiting.
                let served = served.as_mut().poll(task);
                if aborted == Some(Poll::Ready(())) {
                    return Poll::Ready(());
                }
                served
            })
            .await;

            drop(served);
            // These guards are captured, so they are also dropped if the task is dropped.
            drop((live, admitted, cohort, file));
        });
        self.env.spawn(listener, task);
    }

    fn note_lack_of_files(&self) {
        self.shared.metrics.without_files.inc();
        if let Some(files) = &self.file_limit {
            files.note_rejection(self.env.now());
        }
    }

    /// Waits before the next accept, longer each time. Returns at once when accepting stops.
    async fn pause(&mut self, error: &io::Error) {
        let listener = self.shared.options.name;
        let wait_ms = self.backoff.as_millis() as u64;
        tracing::warn!(
            target: LOG_TARGET,
            listener,
            %error,
            wait_ms,
            "failed to accept connection; retrying"
        );
        let sleep = self.env.sleep(self.backoff);
        self.backoff = (self.backoff * 2).min(BACKOFF_MAX);
        self.shared.stop.run_until_cancelled(sleep).await;
    }
}

/// Whether an accept failed only because its connection was already gone. The next accept may then
/// follow at once, so that a peer that connects and resets does not slow down other clients.
fn concerns_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{
        BrokenPipe, ConnectionAborted, ConnectionReset, Interrupted, InvalidInput, NotConnected,
    };
    matches!(
        error.kind(),
        BrokenPipe
            | ConnectionAborted
            | ConnectionReset
            | Interrupted
            | InvalidInput
            | NotConnected
    )
}
