//! A link maintains the connection to one node on one lane. The link dials on first use and redials
//! whenever the connection is lost, so that callers know at once whether the node is reachable.
//!
//! An incoming connection from the node ends the backoff.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use mainstem_env::Stream;
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::{
    CallError, HandshakeError, Lane, PeerAddress, TlsMode, Unreachable,
    connection::{Connection, Side},
    greet,
    listener::HANDSHAKE_TIMEOUT,
    shared::{Admitted, PeersState},
    tls::Tls,
};

/// The timeout for connecting, including name resolution.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after the first failed dial. The pause doubles up to [`BACKOFF_MAX`]. A random jitter
/// of up to a quarter is added, so that nodes do not dial in step.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The longest pause between two dials, without the jitter.
pub const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// After a connection that lasted this long, the next dial starts without a pause.
const GOOD_AFTER: Duration = Duration::from_secs(1);
/// The most resolved addresses of a name that are tried.
const ADDRESSES_MAX: usize = 4;

/// The redialled connection to one node on one lane.
#[derive(Debug)]
pub(crate) struct Link {
    node: BrokerId,
    lane: Lane,
    state: Mutex<LinkState>,
    /// Notified when the state changes.
    changed: Notify,
    /// Notified to skip the pause before the next dial.
    hurry: Notify,
    /// Cancelled when the peer leaves the cluster, or this node stops.
    pub(crate) stop: CancellationToken,
}

#[derive(Debug)]
enum LinkState {
    Dialling,
    Up(Arc<Connection>),
    /// The last dial failed. The link will redial, but callers do not wait for that.
    Down(Unreachable),
    Over,
}

// === impl Link ===

impl Link {
    pub(crate) fn new(node: BrokerId, lane: Lane, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            node,
            lane,
            state: Mutex::new(LinkState::Dialling),
            changed: Notify::new(),
            hurry: Notify::new(),
            stop,
        })
    }

    /// Returns the connection, and waits while the link is dialling. Fails at once while the link
    /// is down.
    pub(crate) async fn connection(&self) -> Result<Arc<Connection>, CallError> {
        loop {
            let mut changed = std::pin::pin!(self.changed.notified());
            changed.as_mut().enable();
            match &*self.state.lock() {
                LinkState::Up(connection) => return Ok(Arc::clone(connection)),
                LinkState::Down(why) => return Err(CallError::Unreachable(why.clone())),
                LinkState::Over => return Err(CallError::Closed),
                LinkState::Dialling => {}
            }
            changed.await;
        }
    }

    /// Whether the link has a connection. A node that is silent for 3 s loses the connection.
    pub(crate) fn is_up(&self) -> bool {
        matches!(*self.state.lock(), LinkState::Up(_))
    }

    /// Redials without a pause if the link is down, because the node is likely reachable.
    pub(crate) fn hurry(&self) {
        if matches!(*self.state.lock(), LinkState::Down(_)) {
            self.hurry.notify_one();
        }
    }

    fn set(&self, state: LinkState) {
        *self.state.lock() = state;
        self.changed.notify_waiters();
    }

    /// Dials and redials until the link is stopped.
    pub(crate) async fn run(self: Arc<Self>, shared: Arc<PeersState>) {
        let stop = self.stop.clone();
        stop.run_until_cancelled(self.dial_for_ever(&shared)).await;
        let last = std::mem::replace(&mut *self.state.lock(), LinkState::Over);
        self.changed.notify_waiters();
        if let LinkState::Up(connection) = last {
            connection.close();
        }
    }

    async fn dial_for_ever(&self, shared: &Arc<PeersState>) {
        let mut backoff = BACKOFF_MIN;
        let mut last_failure = None;
        loop {
            match self.dial(shared).await {
                Ok((made, stream)) => {
                    last_failure = None;
                    let made_at = shared.env.now();
                    shared.count_connection_event();
                    self.serve(shared, made, stream).await;
                    shared.count_connection_event();

                    if shared.env.now().saturating_sub(made_at) >= GOOD_AFTER {
                        backoff = BACKOFF_MIN;
                        self.set(LinkState::Dialling);
                        continue;
                    }
                    let why = "the previous connection closed immediately".to_owned();
                    self.set(LinkState::Down(Unreachable::Failed(why)));
                }
                Err(why) => {
                    // The state is set first, so that a task that is notified of the change sees
                    // the new state.
                    self.set(LinkState::Down(why.clone()));
                    self.failed(shared, why, &mut last_failure);
                }
            }

            let pause = shared.env.sleep(shared.with_jitter(backoff));
            tokio::select! {
                biased;
                () = self.hurry.notified() => {}
                () = pause => {}
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
            // The state stays `Down`, so callers get the reason instead of waiting for a dial that
            // likely fails too.
        }
    }

    /// Runs a connection until it ends.
    async fn serve(&self, shared: &Arc<PeersState>, made: Admitted, stream: Box<dyn Stream>) {
        self.set(LinkState::Up(Arc::clone(&made.0)));
        shared.reached(self.node);
        // The connection has its own task, so that it still sends a Close frame when this link is
        // stopped.
        let shared_ = Arc::clone(shared);
        let (end, ended) = tokio::sync::oneshot::channel::<()>();
        shared.spawn("peer-dialled", async move {
            shared_.run_connection(made, stream).await;
            drop(end);
        });
        // The sender is only ever dropped, so the result is always an error.
        let _ = ended.await;
    }

    fn failed(&self, shared: &PeersState, why: Unreachable, last: &mut Option<Unreachable>) {
        shared.metrics.dial_failed(&why);
        shared.not_reached(self.node, &why);
        let node = self.node;
        let lane = self.lane.name();
        if last.as_ref() == Some(&why) {
            tracing::debug!(%node, lane, %why, "node is still unreachable");
        } else {
            tracing::warn!(%node, lane, %why, "node is unreachable");
        }
        *last = Some(why);
    }

    async fn dial(&self, shared: &PeersState) -> Result<(Admitted, Box<dyn Stream>), Unreachable> {
        let address = shared.address(self.node).ok_or(Unreachable::NoAddress)?;
        dial(shared, &address, self.lane, Some(self.node)).await
    }
}

/// Connects and runs the handshake. Under [`TlsMode::Prefer`] every dial tries TLS first, so TLS is
/// used as soon as the peer has restarted with TLS.
pub(crate) async fn dial(
    shared: &PeersState,
    address: &PeerAddress,
    lane: Lane,
    expected: Option<BrokerId>,
) -> Result<(Admitted, Box<dyn Stream>), Unreachable> {
    let mut dialled = dial_with(shared, address, shared.tls.as_ref(), lane, expected).await;
    if shared.options.tls != TlsMode::Off
        && !shared.admissions.requires_tls()
        && let Err(Unreachable::Handshake(HandshakeError::PeerWithoutTls)) = dialled
    {
        tracing::warn!(%address, lane = lane.name(), "peer has no TLS; connecting in plain text");
        dialled = dial_with(shared, address, None, lane, expected).await;
    }
    if let Err(Unreachable::Handshake(error)) = &dialled {
        shared.metrics.handshake_rejected("dialled", error);
    }
    dialled
}

async fn dial_with(
    shared: &PeersState,
    address: &PeerAddress,
    tls: Option<&Tls>,
    lane: Lane,
    expected: Option<BrokerId>,
) -> Result<(Admitted, Box<dyn Stream>), Unreachable> {
    let connecting = connect(shared, address);
    let connected = shared.env.timeout(CONNECT_TIMEOUT, connecting).await;
    let (stream, address) = connected.unwrap_or(Err(Unreachable::TimedOut))?;

    let greeting = greet::dialled(shared, stream, tls, lane, expected);
    let (remote, admission, stream) = shared
        .env
        .timeout(HANDSHAKE_TIMEOUT, greeting)
        .await
        .unwrap_or(Err(HandshakeError::TimedOut))
        .map_err(Unreachable::Handshake)?;

    let made = shared.admitted(remote, admission, address, Side::Dialled);
    Ok((made, stream))
}

async fn connect(
    shared: &PeersState,
    address: &PeerAddress,
) -> Result<(Box<dyn Stream>, SocketAddr), Unreachable> {
    let resolved = shared
        .env
        .net
        .resolve(address.as_str())
        .await
        .map_err(|error| Unreachable::Unresolved(error.to_string()))?;

    let mut why = Unreachable::Unresolved("no addresses found".to_owned());
    for address in resolved.into_iter().take(ADDRESSES_MAX) {
        if shared.options.secret.is_none() && !address.ip().is_loopback() {
            why = Unreachable::SecretNeeded;
            continue;
        }
        why = match shared.env.net.connect(address).await {
            Ok(stream) => return Ok((stream, address)),
            Err(error) => match error.kind() {
                io::ErrorKind::ConnectionRefused => Unreachable::Refused,
                io::ErrorKind::TimedOut => Unreachable::TimedOut,
                _ => Unreachable::Failed(error.to_string()),
            },
        };
    }
    Err(why)
}
