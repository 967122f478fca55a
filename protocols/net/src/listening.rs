//! One listener and its connections. [`Listening`] is the handle that stops and drains them.
//!
//! ```text
//! ListenerOptions ──> Bound ──> accept loop ──> PROXY header, TLS ──> Handler(Connection)
//!  (options.rs)    (bound.rs)  (acceptor.rs)      (opening.rs)          (connection.rs)
//! ```
//!
//! The handle, the accept loop and the connections share the limits and tokens in `shared.rs`.

mod acceptor;
mod bound;
mod connection;
mod opening;
mod options;
mod shared;

use std::{fmt, net::SocketAddr, sync::Arc, time::Duration};

use mainstem_env::Env;

pub(crate) use self::shared::ListenerShared;
pub use self::{
    bound::Bound,
    connection::{Connection, Handler},
    options::ListenerOptions,
};
use crate::{NetError, NetMetrics};

/// The target of the log lines of listeners, by which operators filter them.
const LOG_TARGET: &str = module_path!();

/// The time that [`Listening::drained`] waits for aborted connections to close.
const ABORT_GRACE: Duration = Duration::from_secs(1);

/// The number of groups into which a listener's connections are divided, so that they can be closed
/// one group at a time.
pub const COHORTS: usize = 256;

/// A running listener. Cheap to clone. It accepts connections until [`Self::stop_accepting`], even
/// if all clones are dropped.
#[derive(Clone)]
pub struct Listening {
    /// The bound address, with the actual port if 0 was requested.
    pub local_addr: SocketAddr,
    shared: Arc<ListenerShared>,
}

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

#[cfg(test)]
mod tests;
