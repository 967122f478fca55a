//! [`Peers`], the handle through which a node calls and serves the other nodes.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Env};
use mainstem_record::BrokerId;
use prometheus::Registry;
use tokio::sync::watch;
use uuid::Uuid;

use crate::{
    BODY_BYTES_MAX, CallError, HELLO_BYTES_MAX, Handler, OPEN_TIMEOUT, PeerAddress, PeerIdentity,
    PeerStream, PeersError, Secret, Service, TlsMode, Unreachable,
    connection::{Attempt, Connection, Place},
    link, listener,
    metrics::Metrics,
    shared::PeersState,
    tls::Tls,
};

/// The longest time that [`Peers::close`] waits for handlers and connections to end.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The first pause after a call with a place has met a limit of the whole node. The pause doubles
/// up to [`BUSY_PAUSE_MAX`].
const BUSY_PAUSE_MIN: Duration = Duration::from_millis(10);
const BUSY_PAUSE_MAX: Duration = Duration::from_millis(320);

/// This node's identity and settings for peer connections.
#[derive(Debug, Clone)]
pub struct PeersOptions {
    pub node: BrokerId,
    /// The id of this node's data directory.
    pub directory_id: Uuid,
    /// The address to listen on; port 0 picks a free port. With `None`, this node only dials.
    pub listen: Option<SocketAddr>,
    /// The cluster's secret. Required for any address other than loopback.
    pub secret: Option<Secret>,
    /// Whether connections use TLS.
    pub tls: TlsMode,
}

/// The record of a node that refuses TCP connections: the host answers, but nothing listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefusedConnections {
    /// The time of the first refused attempt since the last connection, by [`Env::now`].
    pub since: Duration,
    /// The number of refused attempts since the last connection.
    pub attempts: u64,
}

/// A count of the beginnings and ends of the connections that this node has dialled. A beginning is
/// counted before anything is sent on the connection. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct ConnectionEvents(pub(crate) Arc<AtomicU64>);

impl ConnectionEvents {
    /// The number of events so far. [`Peers::changes`] reports each increase.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }
}

/// The connections to and from the other nodes. Cheap to clone; ends with [`Self::close`].
#[derive(Clone)]
pub struct Peers {
    shared: Arc<PeersState>,
    local_addr: Option<SocketAddr>,
}

// === impl Peers ===

impl Peers {
    /// Starts listening if `options` has an address. Other nodes are dialled on first use.
    ///
    /// # Errors
    /// The address cannot be bound or needs a secret, TLS cannot be set up, or the metrics are
    /// registered already.
    pub fn start<'a>(
        env: &'a Env,
        options: PeersOptions,
        registry: &'a Registry,
    ) -> BoxFuture<'a, Result<Self, PeersError>> {
        Box::pin(async move {
            let listener = match options.listen {
                Some(address) if options.secret.is_none() && !address.ip().is_loopback() => {
                    return Err(PeersError::SecretNeeded { address });
                }
                Some(address) => {
                    let failed = |source| PeersError::Listen { address, source };
                    let listener = env.net.listen(address).await.map_err(failed)?;
                    let local_addr = listener.local_addr().map_err(failed)?;
                    Some((listener, local_addr))
                }
                None => None,
            };
            let tls = (options.tls != TlsMode::Off).then(Tls::new).transpose()?;
            let shared = PeersState::new(env, options, tls, Metrics::register(registry)?);
            if shared.options.tls == TlsMode::Require {
                shared.admissions.require_tls();
            }

            let local_addr = listener.map(|(listener, local_addr)| {
                shared.spawn("peers", listener::run(Arc::clone(&shared), listener));
                tracing::info!(address = %local_addr, "listening for peers");
                local_addr
            });
            Ok(Self { shared, local_addr })
        })
    }

    /// This node's id.
    pub fn node(&self) -> BrokerId {
        self.shared.options.node
    }

    /// The bound address, with the actual port if port 0 was requested. `None` without a listener.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        self.local_addr
    }

    /// Sets this node's cluster id, once the id is known. From then on, peers of other clusters are
    /// rejected and their connections closed.
    pub fn set_cluster_id(&self, cluster_id: &str) {
        self.shared.admissions.set_cluster_id(cluster_id);
    }

    /// Under [`TlsMode::Rollout`], requires TLS from now on and closes the connections without it.
    /// Does nothing under the other modes.
    pub fn end_tls_rollout(&self) {
        if self.shared.options.tls == TlsMode::Rollout && !self.requires_tls() {
            self.shared.admissions.require_tls();
            tracing::info!("connections between nodes require TLS");
        }
    }

    /// Whether connections without TLS are rejected.
    pub fn requires_tls(&self) -> bool {
        self.shared.admissions.requires_tls()
    }

    /// Sets the addresses of all nodes of the cluster, and closes the links to nodes that are not
    /// listed. An entry for this node is ignored.
    pub fn set_addresses(&self, addresses: BTreeMap<BrokerId, PeerAddress>) {
        self.shared.set_addresses(addresses);
    }

    /// Registers the handler of a service, replacing any previous handler.
    pub fn serve(&self, service: Service, handler: Arc<dyn Handler>) {
        self.shared.server.serve(service, handler);
    }

    /// Calls a service of `to`, and waits for the answer. While a node is unreachable, calls fail at
    /// once and the node is redialled in the background.
    ///
    /// `timeout` limits the dial and the handler. The call lasts longer while its request, its answer
    /// or the bytes ahead of either are moving, and fails once they have stood still for `timeout`.
    /// A caller that must reply by a fixed time needs a timer of its own.
    ///
    /// # Errors
    /// See [`CallError`]. [`CallError::is_outcome_unknown`] tells whether the call may have been
    /// executed.
    pub fn call(
        &self,
        to: BrokerId,
        service: Service,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            let attempt = Attempt::default();
            let calling = async {
                bounded(&body, BODY_BYTES_MAX)?;
                let connection = self.connection(to, service).await?;
                connection.call(service, body, &attempt).await
            };
            let result = self.within(timeout, calling, &attempt).await;
            self.shared.metrics.called(service.lane(), &result);
            result
        })
    }

    /// As [`Peers::call`], but first waits up to `timeout` for a free place at `to`. Such calls get
    /// their places in order, and leave more than half of a connection's places to [`Peers::call`].
    /// The time of that wait does not count against the handler.
    ///
    /// If `to` is busy with other nodes' calls or short of memory, the call keeps its place and is
    /// repeated after growing pauses. Later calls may overtake this call.
    ///
    /// # Errors
    /// As [`Peers::call`]. [`CallError::Busy`] means that `to` was busy throughout `timeout`.
    pub fn call_when_free(
        &self,
        to: BrokerId,
        service: Service,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Bytes, CallError>> {
        Box::pin(async move {
            let PeersState { env, metrics, .. } = &*self.shared;
            let deadline = env.now().saturating_add(timeout);

            let placed = self.find_place(to, service, &body, deadline).await;
            if placed.is_err() {
                metrics.called(service.lane(), &placed);
            }
            let (connection, place, timeout) = placed?;

            let mut pause = BUSY_PAUSE_MIN;
            loop {
                let attempt = Attempt::in_place(place.clone());
                let calling = connection.call(service, body.clone(), &attempt);
                let result = self.within(timeout, calling, &attempt).await;
                metrics.called(service.lane(), &result);

                let left = deadline.saturating_sub(env.now());
                if !matches!(result, Err(CallError::Busy)) || left.is_zero() {
                    return result;
                }
                env.sleep(pause.min(left)).await;
                pause = (pause * 2).min(BUSY_PAUSE_MAX);
            }
        })
    }

    /// Calls the node at `address` over a temporary connection. Returns that node's identity with
    /// the answer.
    ///
    /// # Errors
    /// See [`CallError`]. The cause is [`crate::HandshakeError::Itself`] if the address is this
    /// node's own.
    pub fn ask_address<'a>(
        &'a self,
        address: &'a PeerAddress,
        service: Service,
        body: Bytes,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<(PeerIdentity, Bytes), CallError>> {
        Box::pin(async move {
            let attempt = Attempt::default();
            let shared = &self.shared;
            let asking = async {
                bounded(&body, BODY_BYTES_MAX)?;
                if shared.stop.is_cancelled() {
                    return Err(CallError::Closed);
                }
                let dialled = link::dial(shared, address, service.lane(), None).await;
                let (made, stream) = dialled.map_err(CallError::Unreachable)?;
                let connection = Arc::clone(&made.0);
                let _closed = CloseOnDrop(&connection);
                let running = Arc::clone(shared);
                shared.spawn("peer-asked", async move {
                    running.run_connection(made, stream).await;
                });
                let answer = connection.call(service, body, &attempt).await?;
                Ok((connection.identity.clone(), answer))
            };
            let result = self.within(timeout, asking, &attempt).await;
            shared.metrics.called(service.lane(), &result);
            result
        })
    }

    /// Opens a stream to a service of `to`, and waits until the stream is accepted. The timeout is
    /// [`OPEN_TIMEOUT`], and counts as in [`Peers::call`].
    ///
    /// # Errors
    /// See [`CallError`]; `hello` has at most [`HELLO_BYTES_MAX`] bytes.
    pub fn open(
        &self,
        to: BrokerId,
        service: Service,
        hello: Bytes,
    ) -> BoxFuture<'_, Result<PeerStream, CallError>> {
        Box::pin(async move {
            let attempt = Attempt::default();
            let opening = async {
                bounded(&hello, HELLO_BYTES_MAX)?;
                let connection = self.connection(to, service).await?;
                connection.open(service, hello, &attempt).await
            };
            let result = self.within(OPEN_TIMEOUT, opening, &attempt).await;
            self.shared.metrics.called(service.lane(), &result);
            result
        })
    }

    /// Reports whether `node` has refused TCP connections since the last connection ended, which
    /// suggests that the process is gone or no longer listens. This is a hint, never a proof. Only
    /// a node that was called or streamed to is dialled, so other nodes are never reported.
    pub fn refused(&self, node: BrokerId) -> Option<RefusedConnections> {
        self.shared.refused.lock().get(&node).copied()
    }

    /// Whether this node has a working connection to `node`. A node is dialled only after the first
    /// call.
    pub fn is_connected(&self, node: BrokerId) -> bool {
        self.shared.is_connected(node)
    }

    /// Returns the time at which bytes of `node` last arrived, on a running connection that either
    /// side opened no later than `opened_by`. A later connection may lead to another process.
    pub fn last_heard(&self, node: BrokerId, opened_by: Duration) -> Option<Duration> {
        self.shared.last_heard(node, opened_by)
    }

    /// Returns the bytes that have arrived from each node on its running connections. A node's total
    /// therefore falls when one of them ends.
    pub fn received_bytes(&self) -> BTreeMap<BrokerId, u64> {
        self.shared.received_bytes()
    }

    /// Returns a watch that changes whenever a dial succeeds or fails or a connection ends. The
    /// result of [`Self::refused`] may then have changed.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Returns the count by which a reader learns, without a lock, that connections have changed.
    pub fn connection_events(&self) -> ConnectionEvents {
        self.shared.connection_events.clone()
    }

    /// Closes the listener and all connections, after writing the queued frames. Waits at most
    /// [`CLOSE_TIMEOUT`] for the connections and handlers to end.
    pub async fn close(&self) {
        let shared = &self.shared;
        shared.stop.cancel();
        shared.admissions.close();
        let ended = async {
            shared.tasks.close();
            shared.tasks.wait().await;
            shared.server.tasks.close();
            shared.server.tasks.wait().await;
        };
        if shared.env.timeout(CLOSE_TIMEOUT, ended).await.is_err() {
            tracing::warn!("timed out waiting for peer request handlers to stop");
        }
        shared.server.abort.cancel();
        shared.server.forget();
    }

    async fn connection(
        &self,
        to: BrokerId,
        service: Service,
    ) -> Result<Arc<Connection>, CallError> {
        let link = self.shared.link(to, service.lane())?;
        link.connection().await
    }

    /// Waits until `deadline` for a connection and a place on it. Also returns the time that the
    /// dial has left.
    async fn find_place(
        &self,
        to: BrokerId,
        service: Service,
        body: &Bytes,
        deadline: Duration,
    ) -> Result<(Arc<Connection>, Place, Duration), CallError> {
        bounded(body, BODY_BYTES_MAX)?;
        let env = &self.shared.env;

        let left = deadline.saturating_sub(env.now());
        let dialled = env.timeout(left, self.connection(to, service)).await;
        let connection = dialled.unwrap_or(Err(CallError::Unreachable(Unreachable::TimedOut)))?;

        let left = deadline.saturating_sub(env.now());
        let place = env
            .timeout(left, connection.free_place())
            .await
            .unwrap_or(Err(CallError::Busy))?;
        Ok((connection, place, left))
    }

    async fn within<T>(
        &self,
        timeout: Duration,
        work: impl Future<Output = Result<T, CallError>>,
        attempt: &Attempt,
    ) -> Result<T, CallError> {
        tokio::select! {
            biased;
            result = work => result,
            error = attempt.timed_out(&self.shared.env, timeout) => Err(error),
        }
    }
}

fn bounded(body: &Bytes, bytes_max: usize) -> Result<(), CallError> {
    let bytes = body.len();
    if bytes > bytes_max {
        return Err(CallError::TooLarge { bytes });
    }
    Ok(())
}

impl std::fmt::Debug for Peers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Peers")
            .field("node", &self.node())
            .field("local_addr", &self.local_addr)
            .finish_non_exhaustive()
    }
}

/// A guard that closes the temporary connection of one call, even if the caller stops waiting.
struct CloseOnDrop<'a>(&'a Connection);

impl Drop for CloseOnDrop<'_> {
    fn drop(&mut self) {
        self.0.close();
    }
}
