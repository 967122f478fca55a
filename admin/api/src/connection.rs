//! One admin connection: HTTP/1 within bounds of time and memory.

use std::{convert::Infallible, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use mainstem_config::Config;
use mainstem_env::{Env, Stream};
use mainstem_net::{Connection, Handler, PendingLogin};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::{Admin, dispatch};

/// The maximum size of a request line with its headers, and of the connection's read buffer.
const HEAD_BYTES_MAX: usize = 64 << 10;
/// The time that a connection stays open after its last authorized request began.
const IDLE_MAX: Duration = Duration::from_secs(600);
/// The time for which the rest of a rejected request is read and discarded. Closing a socket with
/// unread bytes resets the connection, and the client might never see the response.
const LINGER_MAX: Duration = Duration::from_secs(1);

/// The state that the requests of one connection share.
pub(super) struct AdminConnection {
    pub(super) env: Env,
    pub(super) admin: Arc<Admin>,
    pub(super) peer: SocketAddr,
    /// Whether security is on. Taken from the configuration, so that it is known while the node
    /// starts.
    pub(super) is_secured: bool,
    /// The value of `admin.allowed.hosts`.
    pub(super) allowed_hosts: Arc<[String]>,
    /// Cancelled when the node stops.
    pub(super) drain: CancellationToken,
    /// Held until the first authorized request.
    pending: Mutex<Option<PendingLogin>>,
    /// The time at which the connection is closed, by [`Env::now`].
    deadline: Mutex<Duration>,
}

/// Returns the handler that serves admin HTTP on each connection.
pub fn handler(env: &Env, config: &Config, admin: Arc<Admin>) -> Handler {
    let env = env.clone();
    let is_secured = config.security.enable;
    let allowed_hosts = Arc::<[String]>::from(config.admin_allowed_hosts.clone());
    let login_timeout = Duration::from_millis(config.security.login_timeout_ms);
    Arc::new(move |connection: Connection| {
        let time_left = login_timeout.saturating_sub(connection.pending.elapsed);
        let session = Arc::new(AdminConnection {
            env: env.clone(),
            admin: admin.clone(),
            peer: connection.peer,
            is_secured,
            allowed_hosts: allowed_hosts.clone(),
            drain: connection.drain.clone(),
            pending: Mutex::new(Some(connection.pending)),
            deadline: Mutex::new(env.now() + time_left),
        });
        if !is_secured {
            session.note_authorized();
        }
        Box::pin(serve(session, connection.stream, connection.drain))
    })
}

async fn serve(
    session: Arc<AdminConnection>,
    mut stream: Box<dyn Stream>,
    drain: CancellationToken,
) {
    tokio::select! {
        () = serve_requests(&session, &mut stream, &drain) => {}
        () = session.expired() => {
            tracing::debug!(peer = %session.peer, "closing admin connection: timed out");
            return;
        }
    }
    let mut nowhere = tokio::io::sink();
    let discarded = tokio::io::copy(&mut stream, &mut nowhere);
    let lingered = session.env.timeout(LINGER_MAX, discarded);
    drain.run_until_cancelled(lingered).await;
}

async fn serve_requests(
    session: &Arc<AdminConnection>,
    stream: &mut Box<dyn Stream>,
    drain: &CancellationToken,
) {
    let shared = session.clone();
    let service = service_fn(move |request| {
        let session = shared.clone();
        async move { Ok::<_, Infallible>(dispatch::respond(session, request).await) }
    });
    let mut builder = http1::Builder::new();
    builder.max_buf_size(HEAD_BYTES_MAX);
    let mut served = pin!(builder.serve_connection(TokioIo::new(stream), service));
    let result = match drain.run_until_cancelled(served.as_mut()).await {
        Some(result) => result,
        None => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = result {
        tracing::debug!(peer = %session.peer, %error, "admin connection failed");
    }
}

// === impl AdminConnection ===

impl AdminConnection {
    /// Lifts the limits on a connection that has not logged in, and restarts the idle timeout.
    pub(super) fn note_authorized(&self) {
        drop(self.pending.lock().take());
        *self.deadline.lock() = self.env.now() + IDLE_MAX;
    }

    async fn expired(&self) {
        loop {
            let left = self.deadline.lock().saturating_sub(self.env.now());
            if left.is_zero() {
                return;
            }
            self.env.sleep(left.min(IDLE_MAX)).await;
        }
    }
}
