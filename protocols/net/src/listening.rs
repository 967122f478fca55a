//! One listener and its connections.

mod opening;

use std::{
    fmt, future::poll_fn, io, net::SocketAddr, pin::pin, sync::Arc, task::Poll, time::Duration,
};

use mainstem_env::{AdmissionClass, BoxFuture, Env, Listener, Pacer, Seldom, Stream};
use tokio_util::{
    sync::CancellationToken,
    task::{TaskTracker, task_tracker::TaskTrackerToken},
};
use x509_parser::time::ASN1Time;

use crate::{
    CertificateSummary, FileLimit, HandshakeQueue, IpLimit, NetError, PendingLimit, PendingLogin,
    ProxyProtocol, SharedLimit, TlsAcceptor,
    counted::Counted,
    handshakes::HandshakeGate,
    metrics::{ListenerMetrics, NetMetrics},
    pending::PendingQueue,
    per_ip::IpPermit,
    shared_limit::Membership,
};

/// The first pause after an accept fails for lack of descriptors or memory. The pause doubles up to
/// [`BACKOFF_MAX`].
const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// The longest pause between two attempts to accept.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The time that [`Listening::drained`] waits for aborted connections to close.
const ABORT_GRACE: Duration = Duration::from_secs(1);
/// The number of evicted connections, whose tasks have yet to end, by which a listener may exceed
/// its limit.
const EVICTED_MAX: usize = 256;
/// Like [`EVICTED_MAX`], for the file limit, whose reserve may be small.
const EVICTED_FILES_MAX: usize = 16;
/// The error numbers `ENFILE` and `EMFILE`: the system or the process has no free descriptor.
const OUT_OF_FILES: [Option<i32>; 2] = [Some(23), Some(24)];

/// The number of groups into which a listener's connections are divided, so that they can be closed
/// one group at a time.
pub const COHORTS: usize = 256;

/// The settings of a listener.
#[derive(Debug, Clone)]
pub struct ListenerOptions {
    /// The name in metrics and logs: `kafka`, `mqtt`, `mqtt-ws`, `mqtt-tls`, `mqtt-wss`, `mqtt.NAME` or
    /// `admin`.
    pub name: &'static str,
    /// The address to bind. Port 0 chooses a free port.
    pub address: SocketAddr,
    /// Whether an IPv6 address accepts no IPv4 clients. Otherwise the operating system decides.
    pub is_ipv6_only: bool,
    /// The maximum number of connections. With a `pending_limit`, a further connection replaces the
    /// oldest one that has not logged in. Otherwise it is closed at once.
    pub connections_max: usize,
    /// The PROXY protocol settings. `None` if clients connect directly.
    pub proxy: Option<ProxyProtocol>,
    /// The TLS settings. `None` means plain text.
    pub tls: Option<TlsAcceptor>,
    /// The limit on connections that have not logged in.
    pub pending_limit: Option<PendingLimit>,
    /// The limit on connections from one address.
    pub ip_limit: Option<IpLimit>,
}

/// An accepted connection.
pub struct Connection {
    /// The byte stream, whose traffic is counted in the metrics.
    pub stream: Box<dyn Stream>,
    /// The client's address; behind a proxy, the one in the PROXY header.
    pub peer: SocketAddr,
    /// An id that is unique among all listeners that share their [`NetMetrics`].
    pub id: u64,
    /// Cancelled when the connection should finish its work and close. Other connections share the
    /// token, so a handler must use a child token to cancel only one.
    pub drain: CancellationToken,
    /// The connection's state before its login.
    pub pending: PendingLogin,
}

/// Serves one connection, which is closed when the future ends or is dropped.
pub type Handler = Arc<dyn Fn(Connection) -> BoxFuture<'static, ()> + Send + Sync>;

type CertificateCallback = Box<dyn Fn(SocketAddr, &'static str) + Send + Sync>;

/// A bound address that does not accept connections yet. This makes the port known before the
/// protocol is ready.
pub struct Bound {
    /// The bound address, with the actual port if 0 was requested.
    pub local_addr: SocketAddr,
    listener: Box<dyn Listener>,
    options: ListenerOptions,
    on_rejected_certificate: CertificateCallback,
    pacer: Option<Pacer>,
    file_limit: Option<FileLimit>,
    shared_limit: Option<SharedLimit>,
    handshakes: Option<(HandshakeQueue, AdmissionClass)>,
}

/// A running listener. Cheap to clone. It accepts connections until [`Self::stop_accepting`], even
/// if all clones are dropped.
#[derive(Clone)]
pub struct Listening {
    /// The bound address, with the actual port if 0 was requested.
    pub local_addr: SocketAddr,
    shared: Arc<ListenerShared>,
}

/// The state that a listener shares with its connections.
pub(crate) struct ListenerShared {
    options: ListenerOptions,
    on_rejected_certificate: CertificateCallback,
    port: u16,
    pub(crate) metrics: ListenerMetrics,
    pending: Option<PendingQueue>,
    /// The queue of TLS handshakes, and the listener's class in it. `None` if they do not wait.
    handshakes: Option<(HandshakeQueue, AdmissionClass)>,
    /// The live connections.
    connections: TaskTracker,
    /// The accept loop, tracked apart so that `drained` cannot miss a connection it just accepted.
    accepting: TaskTracker,
    stop: CancellationToken,
    drain: CancellationToken,
    /// The drain token of each cohort, a child of `drain`.
    cohorts: Vec<parking_lot::Mutex<Arc<CancellationToken>>>,
    is_rejecting: std::sync::atomic::AtomicBool,
    /// The current connection limit, initially the one in `options`.
    connections_max: std::sync::atomic::AtomicUsize,
    /// The connections that the listener may have beyond `connections_max`.
    shared_limit: Option<Membership>,
    /// Drops the handlers that did not finish in time.
    abort: CancellationToken,
}

/// Counts a connection against the per-address limit, if there is one, until dropped.
#[derive(Default)]
struct Admitted {
    _permit: Option<IpPermit>,
}

/// The accept loop.
struct Acceptor {
    env: Env,
    listener: Box<dyn Listener>,
    shared: Arc<ListenerShared>,
    handler: Handler,
    pacer: Option<Pacer>,
    file_limit: Option<FileLimit>,
    /// The next pause after an error.
    backoff: Duration,
    _accepting: TaskTrackerToken,
}

// === impl ListenerOptions ===

impl ListenerOptions {
    /// Creates options for a plain text listener with no limit but `connections_max`.
    pub fn new(name: &'static str, address: SocketAddr, connections_max: usize) -> Self {
        Self {
            name,
            address,
            is_ipv6_only: false,
            connections_max,
            proxy: None,
            tls: None,
            pending_limit: None,
            ip_limit: None,
        }
    }
}

// === impl Bound ===

impl Bound {
    /// Binds the address. Connections wait in the kernel until [`Self::serve`].
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn bind(env: &Env, options: ListenerOptions) -> BoxFuture<'_, Result<Self, NetError>> {
        Box::pin(async move {
            let name = options.name;
            let address = options.address;
            let refused = |source: io::Error| NetError::Listen {
                name,
                address,
                source,
            };
            let binding = if options.is_ipv6_only {
                env.net.listen_ipv6_only(address)
            } else {
                env.net.listen(address)
            };
            let listener = binding.await.map_err(refused)?;
            let local_addr = listener.local_addr().map_err(refused)?;
            Ok(Self {
                local_addr,
                listener,
                options,
                on_rejected_certificate: Box::new(|_, _| {}),
                pacer: None,
                file_limit: None,
                shared_limit: None,
                handshakes: None,
            })
        })
    }

    /// Sets a callback that gets the peer and a reason label whenever a client's certificate is
    /// rejected.
    pub fn on_rejected_certificate(
        &mut self,
        callback: impl Fn(SocketAddr, &'static str) + Send + Sync + 'static,
    ) {
        self.on_rejected_certificate = Box::new(callback);
    }

    /// Sets the pacer for the reads of connections that seldom send data.
    pub fn pace(&mut self, pacer: Option<&Pacer>) {
        self.pacer = pacer.cloned();
    }

    /// Sets the file limit that the connections count against.
    pub fn limit_files(&mut self, limit: Option<&FileLimit>) {
        self.file_limit = limit.cloned();
    }

    /// Lets the listener exceed its `connections_max` by what other listeners leave of `limit`.
    pub fn share_limit(&mut self, limit: &SharedLimit) {
        self.shared_limit = Some(limit.clone());
    }

    /// Makes the listener's TLS handshakes wait in `queue`, with the claim of `class`.
    pub fn queue_handshakes(&mut self, queue: &HandshakeQueue, class: AdmissionClass) {
        self.handshakes = Some((queue.clone(), class));
    }

    /// Starts to accept connections. Each is served by a task that runs `handler`.
    pub fn serve(self, env: &Env, metrics: &NetMetrics, handler: Handler) -> Listening {
        let Self {
            local_addr,
            listener,
            options,
            on_rejected_certificate,
            pacer,
            file_limit,
            shared_limit,
            handshakes,
        } = self;

        let name = options.name;
        let connections = TaskTracker::new();
        let drain = CancellationToken::new();
        let cohorts = (0..COHORTS).map(|_| Arc::new(drain.child_token()).into());
        let shared = Arc::new(ListenerShared {
            connections_max: options.connections_max.into(),
            shared_limit: shared_limit
                .map(|limit| limit.join(&connections, options.connections_max)),
            pending: options
                .pending_limit
                .as_ref()
                .map(PendingLimit::add_listener),
            handshakes,
            options,
            on_rejected_certificate,
            port: local_addr.port(),
            metrics: metrics.listener(name),
            connections,
            accepting: TaskTracker::new(),
            stop: CancellationToken::new(),
            cohorts: cohorts.collect(),
            is_rejecting: false.into(),
            drain,
            abort: CancellationToken::new(),
        });
        if let (Some(pending), Some(files)) = (&shared.pending, &file_limit) {
            pending.count_against(files);
        }

        let acceptor = Acceptor {
            env: env.clone(),
            listener,
            shared: Arc::clone(&shared),
            handler,
            pacer,
            file_limit,
            backoff: BACKOFF_MIN,
            _accepting: shared.accepting.token(),
        };
        env.spawn(name, acceptor.run());

        tracing::info!(listener = name, address = %local_addr, "listening");
        Listening { local_addr, shared }
    }
}

// === impl Listening ===

impl Listening {
    /// Binds the address and starts to accept connections. Each is served by a task that runs
    /// `handler`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn start(
        env: &Env,
        options: ListenerOptions,
        metrics: &NetMetrics,
        handler: Handler,
    ) -> Result<Self, NetError> {
        let bound = Bound::bind(env, options).await?;
        Ok(bound.serve(env, metrics, handler))
    }

    /// Stops accepting new connections. Live connections continue.
    pub fn stop_accepting(&self) {
        self.shared.stop.cancel();
    }

    /// Asks every connection, also one that is accepted later, to finish its work and close.
    pub fn begin_drain(&self) {
        self.shared.drain.cancel();
    }

    /// Asks the current connections of one of the [`COHORTS`] to finish their work and close.
    /// Returns the number of those connections.
    pub fn drain_cohort(&self, cohort: usize) -> usize {
        let fresh = Arc::new(self.shared.drain.child_token());
        let token = std::mem::replace(&mut *self.shared.cohorts[cohort % COHORTS].lock(), fresh);
        token.cancel();
        Arc::strong_count(&token) - 1
    }

    /// Sets whether new connections are closed at once, because the node cannot serve them.
    pub fn set_rejecting(&self, is_rejecting: bool) {
        let flag = &self.shared.is_rejecting;
        flag.store(is_rejecting, std::sync::atomic::Ordering::Relaxed);
    }

    /// Changes the listener's connection limit, and the per-address limit if there is an
    /// `ip_limit`. Open connections are not closed.
    pub fn set_limits(&self, connections_max: usize, per_ip_max: usize) {
        let limit = &self.shared.connections_max;
        limit.store(connections_max, std::sync::atomic::Ordering::Relaxed);
        if let Some(limit) = &self.shared.options.ip_limit {
            limit.set_max(per_ip_max);
        }
    }

    /// Stops accepting, and waits up to `limit` for all connections to close. Then aborts the
    /// remaining connections, and returns their number.
    pub async fn drained(&self, env: &Env, limit: Duration) -> usize {
        self.stop_accepting();
        let all_closed = self.all_closed();
        if env.timeout(limit, all_closed).await.is_ok() {
            return 0;
        }
        let aborted = self.connections();
        self.shared.abort.cancel();
        if env.timeout(ABORT_GRACE, self.all_closed()).await.is_err() {
            let left = self.connections();
            let listener = self.shared.options.name;
            tracing::warn!(
                listener,
                left,
                "timed out waiting for aborted connections to close"
            );
        }
        aborted
    }

    /// The number of live connections.
    pub fn connections(&self) -> usize {
        self.shared.connections.len()
    }

    async fn all_closed(&self) {
        self.shared.accepting.close();
        self.shared.accepting.wait().await;
        self.shared.connections.close();
        self.shared.connections.wait().await;
    }
}

impl fmt::Debug for Listening {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listening")
            .field("name", &self.shared.options.name)
            .field("local_addr", &self.local_addr)
            .field("connections", &self.connections())
            .finish()
    }
}

// === impl Connection ===

impl Connection {
    fn counted(mut self, listener: &Arc<ListenerShared>, gate: Option<HandshakeGate>) -> Self {
        self.stream = Box::new(Counted::new(self.stream, listener.clone(), self.peer, gate));
        self
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection")
            .field("peer", &self.peer)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

// === impl ListenerShared ===

impl ListenerShared {
    pub(crate) fn has_tls(&self) -> bool {
        self.options.tls.is_some()
    }

    /// Counts and logs a connection that is closed before a protocol knows its client.
    pub(crate) fn reject(&self, peer: SocketAddr, reason: &'static str, why: impl fmt::Display) {
        self.reject_presenting(peer, reason, why, None);
    }

    /// Like [`Self::reject`], and also logs the claims of the client's rejected certificate.
    fn reject_presenting(
        &self,
        peer: SocketAddr,
        reason: &'static str,
        why: impl fmt::Display,
        certificate: Option<&CertificateSummary>,
    ) {
        self.metrics.count_rejected(reason);

        let date = |ms: i64| {
            ASN1Time::from_timestamp(ms / 1000)
                .ok()
                .map(|time| time.to_string())
        };
        let listener = self.options.name;
        let port = self.port;
        // The client id is not known before the first request, but the field makes the log
        // rate-limit this line.
        tracing::warn!(
            client_id = "",
            reason,
            listener,
            port,
            %peer,
            unverified_name = certificate.map(|claims| claims.name.as_str()),
            serial = certificate.map(|claims| claims.serial.as_str()),
            not_before = certificate.and_then(|claims| date(claims.not_before_ms)),
            not_after = certificate.and_then(|claims| date(claims.not_after_ms)),
            "rejected connection: {why}"
        );
    }

    fn connections_max(&self) -> usize {
        let own = self
            .connections_max
            .load(std::sync::atomic::Ordering::Relaxed);
        let shared = self.shared_limit.as_ref().map_or(0, Membership::available);
        own.saturating_add(shared)
    }

    /// Returns whether there is room for another connection, if necessary after evicting one that
    /// has not logged in. Without eviction, silent connections could keep all clients out.
    fn make_room(&self) -> bool {
        let excess = self.connections.len().checked_sub(self.connections_max());
        let evicts = || {
            self.pending
                .as_ref()
                .is_some_and(PendingQueue::evict_oldest)
        };
        excess.is_none_or(|excess| excess < EVICTED_MAX && evicts())
    }

    /// As [`ListenerShared::make_room`], for a limit that the listeners share.
    fn make_room_among(&self, files: &FileLimit) -> bool {
        let evicts = || {
            self.pending
                .as_ref()
                .is_some_and(|pending| pending.evict_oldest_within(files))
        };
        files
            .excess()
            .is_none_or(|excess| excess < EVICTED_FILES_MAX && evicts())
    }

    /// Counts a connection against `max.connections.per.ip`. Returns `None` if the connection is
    /// rejected.
    fn admit(&self, peer: SocketAddr) -> Option<Admitted> {
        let Some(limit) = &self.options.ip_limit else {
            return Some(Admitted::default());
        };
        let permit = limit.acquire(peer.ip());
        if permit.is_none() {
            self.reject(peer, "ip_limit", "max.connections.per.ip is reached");
        }
        permit.map(|permit| Admitted {
            _permit: Some(permit),
        })
    }
}

// === impl Acceptor ===

impl Acceptor {
    async fn run(mut self) {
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
        tracing::debug!(listener, %peer, connection = connection.id, "accepted");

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
        tracing::warn!(listener, %error, wait_ms, "failed to accept connection; retrying");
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

#[cfg(test)]
mod tests;
