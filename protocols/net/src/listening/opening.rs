//! The steps before the handler in a connection's own task: the PROXY header, then the TLS
//! handshake.

use std::{cell::Cell, io, net::SocketAddr, pin::pin, sync::Arc};

use mainstem_env::{BoxFuture, Env};

use super::{
    Connection, Handler,
    acceptor::Acceptor,
    shared::{Admitted, ListenerShared},
};
use crate::{
    ProxyProtocol, TlsAcceptor,
    handshakes::HandshakeGate,
    pending::Eviction,
    proxy::{Header, HeaderError, read_header},
    tls::{CertificateRejection, watch_rejection},
};

// === impl Acceptor ===

impl Acceptor {
    /// Opens the connection and runs the handler, unless the connection is evicted.
    pub(super) fn serve_guarded(
        &self,
        connection: Connection,
        eviction: Option<Eviction>,
    ) -> BoxFuture<'static, ()> {
        let env = self.env.clone();
        let shared = self.shared.clone();
        let handler = self.handler.clone();
        let mut peer = connection.peer;
        let connection = Box::new(connection);

        Box::pin(async move {
            let evicted = async {
                match eviction {
                    Some(eviction) => eviction.evicted().await,
                    None => std::future::pending().await,
                }
            };
            let served = async {
                // Boxed, so that the memory of the handshake is freed after it.
                let opened = Box::pin(shared.open(env, connection, &mut peer, handler)).await;
                if let Some((served, _admitted)) = opened {
                    served.await;
                }
            };

            tokio::select! {
                biased;
                () = evicted => {}
                () = served => return,
            }

            let why = "too many connections have not logged in, and it is the oldest";
            shared.reject(peer, "pending_limit", why);
        })
    }
}

// === impl ListenerShared ===

impl ListenerShared {
    /// Returns the handler's future, and sets `peer` as soon as a PROXY header names the client.
    async fn open(
        self: &Arc<Self>,
        env: Env,
        mut connection: Box<Connection>,
        peer: &mut SocketAddr,
        handler: Handler,
    ) -> Option<(BoxFuture<'static, ()>, Admitted)> {
        let mut admitted = Admitted::default();
        if let Some(proxy) = &self.options.proxy {
            self.unproxy(&env, proxy, &mut connection).await?;
            *peer = connection.peer;
            admitted = self.admit(*peer)?;
        }
        let connection = match &self.options.tls {
            Some(tls) => self.handshake(&env, tls, *connection).await?,
            None => connection.counted(self, None),
        };
        Some((handler(connection), admitted))
    }

    /// Reads the PROXY header, and sets the connection's peer to its source address. Returns `None`
    /// if that fails or the node drains.
    async fn unproxy(
        &self,
        env: &Env,
        proxy: &ProxyProtocol,
        connection: &mut Connection,
    ) -> Option<()> {
        let began = env.now();
        let peer = connection.peer;
        let header = env.timeout(proxy.timeout, read_header(&mut *connection.stream));
        match connection.drain.run_until_cancelled(header).await? {
            Ok(Ok(header)) => {
                connection.peer = header.source.unwrap_or(peer);
                if proxy.has_identity {
                    let user = self.user_of(&header, connection.peer)?;
                    connection.pending.certificate_user = Some(user.to_owned());
                    connection.pending.certificate_names = vec![(user.to_owned(), None)];
                }
                connection.pending.elapsed = env.now().saturating_sub(began);
                return Some(());
            }
            // Port checks of load balancers end like this.
            Ok(Err(HeaderError::Closed)) => tracing::debug!(%peer, "closed before a PROXY header"),
            Ok(Err(error @ HeaderError::Missing)) => self.reject(peer, "proxy_missing", error),
            Ok(Err(error)) => self.reject(peer, "proxy_invalid", error),
            Err(_) => self.reject(peer, "proxy_timeout", "the PROXY header timed out"),
        }
        None
    }

    /// Returns the user that a PROXY header names, or rejects the connection.
    fn user_of<'h>(&self, header: &'h Header, peer: SocketAddr) -> Option<&'h str> {
        match header.verified_name() {
            Ok(name) => Some(name),
            // A proxy's health check is no rejection. It gets the empty name, which cannot log in.
            Err(_) if header.source.is_none() => Some(""),
            Err(error) => {
                self.reject(peer, "proxy_certificate", error);
                None
            }
        }
    }

    /// Does the TLS handshake, and returns the secured connection. Returns `None` if the handshake
    /// fails or the node drains.
    async fn handshake(
        self: &Arc<Self>,
        env: &Env,
        tls: &TlsAcceptor,
        connection: Connection,
    ) -> Option<Connection> {
        let gate = self.handshakes.as_ref().map(|_| HandshakeGate::default());
        let mut connection = connection.counted(self, gate.clone());
        let began = env.now();
        let peer = connection.peer;
        let tls = tls.after(connection.pending.elapsed);

        let mut accept = pin!(watch_rejection(tls.accept(connection.stream)));
        let handshake = async {
            match (&gate, &self.handshakes) {
                (Some(gate), Some((queue, class))) => {
                    gate.run(queue, env, *class, peer.ip(), accept.as_mut())
                        .await
                }
                _ => accept.as_mut().await,
            }
        };
        let outcome = connection.drain.run_until_cancelled(handshake).await?;

        match outcome {
            Ok(secured) => {
                connection.stream = secured.stream;
                if let Some(certificate) = &secured.certificate {
                    let names = certificate.certified_names(secured.certificate_user.clone());
                    connection.pending.certificate_names.extend(names);
                }

                // If the PROXY header has named the user, this handshake is the proxy's own.
                let of_proxy = connection.pending.certificate_user.take();
                connection.pending.certificate_user = of_proxy.or(secured.certificate_user);
                connection.pending.certificate = secured.certificate;
                connection.pending.has_tls13_tickets = secured.has_tls13_tickets;
                connection.pending.elapsed += env.now().saturating_sub(began);
                return Some(connection);
            }
            Err(error) => match error.kind() {
                io::ErrorKind::TimedOut => {
                    self.reject(peer, "tls_timeout", "the TLS handshake timed out")
                }
                io::ErrorKind::OutOfMemory => {
                    let why = "the TLS handshake is large, and the memory for logins is short";
                    self.reject(peer, "tls_memory", why);
                }
                io::ErrorKind::InvalidData => {
                    let mut why = error.to_string();
                    let mut claims = None;
                    if let Some(rejection) = CertificateRejection::of(&error) {
                        (self.on_rejected_certificate)(peer, rejection.reason);
                        why = rejection.explanation.map_or(why, str::to_owned);
                        let der = accept.take_value().and_then(Cell::into_inner);
                        claims = der
                            .and_then(|der| tls.report_rejected(&der, peer.ip(), rejection.reason));
                    }

                    let advice = tls.advice(&error).unwrap_or_default();
                    let why = format_args!("the TLS handshake failed: {why}{advice}");
                    self.reject_presenting(peer, "tls_handshake", why, claims.as_ref());
                }
                // Port checks of load balancers end like this.
                _ => tracing::debug!(%peer, %error, "closed during the TLS handshake"),
            },
        }
        None
    }
}
