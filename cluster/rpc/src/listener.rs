//! The listener for peer connections. Until a connection has authenticated, it gets little time and
//! little memory.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use mainstem_env::{Listener, Stream};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{HandshakeError, connection::Side, greet, shared::PeersState};

/// The most connections that have not completed the handshake. A new connection evicts the oldest,
/// so that silent connections cannot lock out real peers.
pub const HANDSHAKES_MAX: usize = 64;
/// The timeout of a handshake on either side, including the TLS handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after an accept that failed for lack of a resource.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The shortest interval between warnings about rejected handshakes. The metrics count every
/// rejection.
const WARN_INTERVAL: Duration = Duration::from_secs(1);

/// The handshakes in flight, by connection id. Ids increase, so the first is the oldest.
#[derive(Debug, Default)]
struct PendingHandshakes {
    tokens: Mutex<BTreeMap<u64, CancellationToken>>,
}

/// A guard that is dropped when the listener's task ends.
struct Listening(Arc<PeersState>);

/// Accepts connections until the peers are closed.
pub(crate) async fn run(shared: Arc<PeersState>, listener: Box<dyn Listener>) {
    let _listening = Listening(Arc::clone(&shared));
    let greeting = Arc::new(PendingHandshakes::default());
    let stop = shared.stop.clone();
    while let Some(result) = stop.run_until_cancelled(listener.accept()).await {
        match result {
            Ok((stream, address)) => accepted(&shared, &greeting, stream, address),
            Err(error) => {
                shared.metrics.accepts_failed.inc();
                if !concerns_one_connection(&error) {
                    tracing::warn!(%error, "failed to accept peer connection");
                    let pause = shared.env.sleep(ACCEPT_PAUSE);
                    stop.run_until_cancelled(pause).await;
                }
            }
        }
    }
}

impl Drop for Listening {
    /// Drops the handlers if the task ends without a close, as when a simulated process is killed.
    /// Peers that close normally first answer the calls in flight.
    fn drop(&mut self) {
        if !self.0.stop.is_cancelled() {
            self.0.server.forget();
        }
    }
}

/// Whether the error concerns only one connection. A client that connects and resets must not slow
/// down others.
fn concerns_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionReset, Interrupted, NotConnected};
    let kind = error.kind();
    matches!(
        kind,
        ConnectionAborted | ConnectionReset | Interrupted | NotConnected
    )
}

fn accepted(
    shared: &Arc<PeersState>,
    greeting: &Arc<PendingHandshakes>,
    stream: Box<dyn Stream>,
    address: SocketAddr,
) {
    let id = shared.next_id();
    let token = shared.stop.child_token();
    if let Some(oldest) = greeting.enter(id, token.clone()) {
        shared.metrics.evicted.inc();
        oldest.cancel();
    }
    let task = Arc::clone(shared);
    let greeting = Arc::clone(greeting);
    shared.spawn("peer-accepted", async move {
        let greeted = token
            .run_until_cancelled(greet(&task, stream, address, id))
            .await;
        greeting.leave(id);
        if let Some(Some((made, stream))) = greeted {
            let node = made.0.identity.node;
            task.is_back(node);
            task.run_connection(made, stream).await;
        }
    });
}

/// An admitted connection with its byte stream.
type Greeted = (crate::shared::Admitted, Box<dyn Stream>);

async fn greet(
    shared: &PeersState,
    stream: Box<dyn Stream>,
    address: SocketAddr,
    id: u64,
) -> Option<Greeted> {
    let greeting = greet::accepted(shared, stream, id);
    let result = shared.env.timeout(HANDSHAKE_TIMEOUT, greeting).await;
    match result.unwrap_or(Err(HandshakeError::TimedOut)) {
        Ok((remote, admission, stream)) => {
            let made = shared.admitted(remote, admission, address, Side::Accepted);
            Some((made, stream))
        }
        Err(error) => {
            shared.metrics.handshake_rejected("accepted", &error);
            if shared.may_warn(WARN_INTERVAL) {
                tracing::warn!(%address, %error, "rejected peer connection");
            } else {
                tracing::debug!(%address, %error, "rejected peer connection");
            }
            None
        }
    }
}

// === impl PendingHandshakes ===

impl PendingHandshakes {
    /// Registers a handshake. Returns the token of the oldest handshake if that one must be
    /// evicted.
    fn enter(&self, id: u64, token: CancellationToken) -> Option<CancellationToken> {
        let mut tokens = self.tokens.lock();
        let oldest = if tokens.len() >= HANDSHAKES_MAX {
            tokens.pop_first().map(|(_, token)| token)
        } else {
            None
        };
        tokens.insert(id, token);
        oldest
    }

    fn leave(&self, id: u64) {
        self.tokens.lock().remove(&id);
    }
}
