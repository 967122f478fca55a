//! The state that all tasks of the peers share: the addresses of nodes, the links and the
//! connections.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::{Env, Stream};
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::{
    CallError, ConnectionEvents, Lane, PeerAddress, PeersOptions, RefusedConnections, Unreachable,
    admission::{Admission, Admissions},
    connection::{Connection, ConnectionParts, Ended, Server, Side},
    handshake::{Identity, Local, Remote},
    link::Link,
    metrics::Metrics,
    tls::Tls,
};

/// A connection with its admission slot.
pub(crate) struct Admitted(pub(crate) Arc<Connection>, Admission);

/// The state behind a [`Peers`](crate::Peers) handle.
pub(crate) struct PeersState {
    pub(crate) env: Env,
    pub(crate) options: PeersOptions,
    /// `None` under [`TlsMode::Off`](crate::TlsMode::Off).
    pub(crate) tls: Option<Tls>,
    pub(crate) admissions: Arc<Admissions>,
    pub(crate) metrics: Metrics,
    /// Cancelled when the peers close.
    pub(crate) stop: CancellationToken,
    pub(crate) server: Arc<Server>,
    pub(crate) tasks: TaskTracker,
    addresses: Mutex<BTreeMap<BrokerId, PeerAddress>>,
    links: Mutex<BTreeMap<(BrokerId, Lane), Arc<Link>>>,
    /// The running connections by id, each after the time at which it was opened.
    running: Mutex<BTreeMap<u64, (Duration, Weak<Connection>)>>,
    pub(crate) refused: Mutex<BTreeMap<BrokerId, RefusedConnections>>,
    pub(crate) changes: watch::Sender<u64>,
    pub(crate) connection_events: ConnectionEvents,
    last_id: AtomicU64,
    warned_at: Mutex<Option<Duration>>,
}

// === impl PeersState ===

impl PeersState {
    pub(crate) fn new(
        env: &Env,
        options: PeersOptions,
        tls: Option<Tls>,
        metrics: Metrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            env: env.clone(),
            options,
            tls,
            admissions: Arc::default(),
            metrics,
            stop: CancellationToken::new(),
            server: Server::new(env),
            tasks: TaskTracker::new(),
            addresses: Mutex::default(),
            links: Mutex::default(),
            running: Mutex::default(),
            refused: Mutex::default(),
            changes: watch::Sender::new(0),
            connection_events: ConnectionEvents::default(),
            last_id: AtomicU64::new(0),
            warned_at: Mutex::default(),
        })
    }

    pub(crate) fn spawn(
        &self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        self.env.spawn(name, self.tasks.track_future(work));
    }

    /// Returns a connection id that is higher than all earlier ones.
    pub(crate) fn next_id(&self) -> u64 {
        self.last_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns a fresh random nonce.
    pub(crate) fn nonce(&self) -> [u8; 32] {
        let mut nonce = [0; 32];
        self.env.random.fill(&mut nonce);
        nonce
    }

    /// Adds a random jitter of up to a quarter to `pause`.
    pub(crate) fn with_jitter(&self, pause: Duration) -> Duration {
        pause + pause.mul_f64((self.env.random_u64() % 256) as f64 / 1024.0)
    }

    /// Rate-limits warnings. Returns true at most once per `interval`.
    pub(crate) fn may_warn(&self, interval: Duration) -> bool {
        let now = self.env.now();
        let mut warned_at = self.warned_at.lock();
        let may = warned_at.is_none_or(|at| now.saturating_sub(at) >= interval);
        if may {
            *warned_at = Some(now);
        }
        may
    }

    /// Returns this node's inputs to a handshake.
    pub(crate) fn local(&self) -> Local {
        let identity = Identity {
            node: self.options.node,
            directory_id: self.options.directory_id,
            cluster_id: self.admissions.cluster_id(),
        };
        Local::new(identity, self.options.secret.clone())
    }

    pub(crate) fn admitted(
        &self,
        remote: Remote,
        admission: Admission,
        address: SocketAddr,
        side: Side,
    ) -> Admitted {
        let metrics = self.metrics.connection(remote.lane, side.name());
        let connection = Connection::new(ConnectionParts {
            id: admission.id(),
            env: self.env.clone(),
            remote,
            address,
            side,
            metrics,
            closing: admission.closing.clone(),
        });
        Admitted(connection, admission)
    }

    /// Runs a connection until it ends, and logs the reason.
    pub(crate) async fn run_connection(&self, made: Admitted, stream: Box<dyn Stream>) {
        let Admitted(connection, admission) = made;
        let lane = connection.lane.name();
        let side = connection.side.name();
        let id = connection.id;
        tracing::debug!(peer = %connection.identity, lane, side, id, "peer connected");
        if self.stop.is_cancelled() {
            connection.close();
        }

        let server = Arc::clone(&self.server);
        let running = (connection.heard_at(), Arc::downgrade(&connection));
        self.running.lock().insert(id, running);
        let ended = Arc::clone(&connection).run(stream, server).await;
        self.running.lock().remove(&id);
        // The slot is freed before any link redials.
        drop(admission);

        self.metrics.closed(ended.name());
        let peer = &connection.identity;
        match &ended {
            Ended::Here | Ended::Eof => tracing::debug!(%peer, id, "peer disconnected"),
            Ended::Io(error) => tracing::debug!(%peer, id, %error, "peer disconnected"),
            Ended::Silent => {
                tracing::warn!(%peer, lane, side, "closed connection to unresponsive peer")
            }
            Ended::There(rejection) if rejection.code == 0 => {
                tracing::debug!(%peer, id, "connection closed by peer");
            }
            Ended::There(rejection) => {
                let text = rejection.text.escape_debug();
                tracing::warn!(%peer, lane, side, %text, "connection closed by peer");
            }
            Ended::Violation(text) => {
                tracing::warn!(
                    %peer, lane, side, %text,
                    "closed peer connection after a protocol violation"
                );
            }
        }

        self.changes.send_modify(|count| *count += 1);
    }

    pub(crate) fn set_addresses(self: &Arc<Self>, addresses: BTreeMap<BrokerId, PeerAddress>) {
        let before = std::mem::replace(&mut *self.addresses.lock(), addresses.clone());
        let mut links = self.links.lock();
        links.retain(|(node, _), link| {
            let is_known = addresses.contains_key(node);
            if !is_known {
                link.stop.cancel();
            }
            is_known
        });
        for ((node, _), link) in links.iter() {
            if before.get(node) != addresses.get(node) {
                link.hurry();
            }
        }
        drop(links);
        self.refused
            .lock()
            .retain(|node, _| addresses.contains_key(node));
    }

    pub(crate) fn last_heard(&self, node: BrokerId, opened_by: Duration) -> Option<Duration> {
        let running = self.running.lock();
        let old_enough = running.values().filter(|(opened, _)| *opened <= opened_by);
        let connections = old_enough.filter_map(|(_, connection)| connection.upgrade());
        let of_node = connections.filter(|connection| connection.identity.node == node);
        of_node.map(|connection| connection.heard_at()).max()
    }

    pub(crate) fn received_bytes(&self) -> BTreeMap<BrokerId, u64> {
        let mut totals = BTreeMap::new();
        let running = self.running.lock();
        for connection in running.values().filter_map(|(_, weak)| weak.upgrade()) {
            *totals.entry(connection.identity.node).or_default() += connection.received_bytes();
        }
        totals
    }

    pub(crate) fn is_connected(&self, node: BrokerId) -> bool {
        let links = self.links.lock();
        Lane::ALL
            .iter()
            .any(|lane| links.get(&(node, *lane)).is_some_and(|link| link.is_up()))
    }

    pub(crate) fn address(&self, node: BrokerId) -> Option<PeerAddress> {
        self.addresses.lock().get(&node).cloned()
    }

    /// Returns the link to a node, which is created on first use.
    pub(crate) fn link(
        self: &Arc<Self>,
        node: BrokerId,
        lane: Lane,
    ) -> Result<Arc<Link>, CallError> {
        if node == self.options.node {
            return Err(CallError::Unreachable(Unreachable::Itself));
        }
        let mut links = self.links.lock();
        if self.stop.is_cancelled() {
            return Err(CallError::Closed);
        }
        if let Some(link) = links.get(&(node, lane)) {
            return Ok(Arc::clone(link));
        }
        if self.address(node).is_none() {
            return Err(CallError::Unreachable(Unreachable::NoAddress));
        }
        let link = Link::new(node, lane, self.stop.child_token());
        links.insert((node, lane), Arc::clone(&link));
        drop(links);
        self.spawn("peer-link", Arc::clone(&link).run(Arc::clone(self)));
        Ok(link)
    }

    /// Redials `node` without a pause, because that node has just connected to this one.
    pub(crate) fn is_back(&self, node: BrokerId) {
        let links = self.links.lock();
        for lane in Lane::ALL {
            if let Some(link) = links.get(&(node, lane)) {
                link.hurry();
            }
        }
    }

    /// Counts the beginning or the end of a dialled connection.
    pub(crate) fn count_connection_event(&self) {
        self.connection_events.0.fetch_add(1, Ordering::AcqRel);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Records a successful dial.
    pub(crate) fn reached(&self, node: BrokerId) {
        self.refused.lock().remove(&node);
        self.changes.send_modify(|count| *count += 1);
    }

    /// Records a failed dial.
    pub(crate) fn not_reached(&self, node: BrokerId, why: &Unreachable) {
        {
            let mut refused = self.refused.lock();
            if *why == Unreachable::Refused {
                let since = self.env.now();
                let entry = refused
                    .entry(node)
                    .or_insert(RefusedConnections { since, attempts: 0 });
                entry.attempts += 1;
            } else {
                refused.remove(&node);
            }
        }
        self.changes.send_modify(|count| *count += 1);
    }
}
