//! Binds a listener's address, and later starts its accept loop.

use std::{io, net::SocketAddr, sync::Arc};

use mainstem_env::{AdmissionClass, BoxFuture, Env, Listener, Pacer};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    COHORTS, Handler, LOG_TARGET, ListenerOptions, Listening,
    acceptor::Acceptor,
    shared::{CertificateCallback, ListenerShared},
};
use crate::{FileLimit, HandshakeQueue, NetError, NetMetrics, PendingLimit, SharedLimit};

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

        let acceptor = Acceptor::new(env, listener, &shared, handler, pacer, file_limit);
        env.spawn(name, acceptor.run());

        tracing::info!(target: LOG_TARGET, listener = name, address = %local_addr, "listening");
        Listening { local_addr, shared }
    }
}
