//! The server's side of a handshake, which ends with the identity of the client.

use std::{
    io,
    net::IpAddr,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use mainstem_env::Stream;
use rustls::{ProtocolVersion, ServerConfig, pki_types::CertificateDer};
use tokio::io::AsyncReadExt as _;

use super::{
    CertificateSubject, CertificateSummary, LOG_TARGET, RejectedCertificate, Tls, TlsShared,
    client_hello::ClientHello,
    configs::{Configs, Provider},
    legacy::Proof,
    rejected, rejection,
    revocation::Registration,
    stored_session::SessionCache,
    stream::{ReadAhead, TlsStream},
    subject,
    ticketer::Ticketer,
};

/// Whether a listener asks for a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientCertificate {
    /// The listener asks for no certificate.
    None,
    /// A client may have none, but not a bad one.
    Requested,
    /// A client must have one.
    Required,
}

/// The handshake settings of one listener.
#[derive(Debug, Clone)]
pub struct TlsAcceptor {
    pub(super) tls: Tls,
    /// The listener's name, to which its session tickets are bound.
    pub(super) listener: &'static str,
    pub(super) client_certificate: ClientCertificate,
    timeout: Duration,
    /// The config key that selects the listener's provider. `None` unless there is such a key and
    /// the provider is rustls.
    provider_key: Option<Arc<str>>,
}

/// A connection after its handshake.
pub(crate) struct Secured {
    pub(crate) stream: Box<dyn Stream>,
    /// For [`PendingLogin::certificate_user`](crate::PendingLogin::certificate_user).
    pub(crate) certificate_user: Option<String>,
    pub(crate) certificate: Option<Box<CertificateSubject>>,
    /// For [`PendingLogin::has_tls13_tickets`](crate::PendingLogin::has_tls13_tickets).
    pub(crate) has_tls13_tickets: bool,
}

// === impl Tls ===

impl Tls {
    /// Creates the acceptor for a listener whose clients have `timeout` for their handshake.
    pub fn acceptor(
        &self,
        client_certificate: ClientCertificate,
        timeout: Duration,
    ) -> TlsAcceptor {
        if client_certificate != ClientCertificate::None {
            self.0.asks_for_certificates.store(true, Ordering::Relaxed);
        }
        TlsAcceptor {
            tls: self.clone(),
            listener: "",
            client_certificate,
            timeout,
            provider_key: None,
        }
    }
}

// === impl TlsAcceptor ===

impl TlsAcceptor {
    /// Sets the listener's name. A session ticket resumes only at listeners with the same name.
    #[must_use]
    pub fn named(mut self, listener: &'static str) -> Self {
        self.listener = listener;
        self
    }

    /// Sets the config key that the log recommends after a failed handshake that the provider
    /// `openssl` might accept.
    #[must_use]
    pub fn advising(mut self, key: &str) -> Self {
        self.provider_key = Some(key.into());
        self
    }

    /// The advice to append to the log line of a failed handshake, if any.
    pub(crate) fn advice(&self, error: &io::Error) -> Option<String> {
        let key = self.provider_key.as_ref()?;
        let cause = rejection::legacy_cause(error)?;
        Some(format!("; for a device with {cause}, set {key} to openssl"))
    }

    /// Keeps a report of a rejected certificate, and returns the certificate's unverified claims.
    pub(crate) fn report_rejected(
        &self,
        der: &[u8],
        host: IpAddr,
        reason: &str,
    ) -> Option<CertificateSummary> {
        let shared = &self.tls.0;
        let unverified =
            CertificateSummary::named(der, |subject| shared.mapper.user_of(der, subject))?;
        shared.rejections.lock().add(RejectedCertificate {
            unverified: unverified.clone(),
            reason: reason.to_owned(),
            host: host.to_canonical(),
            time_ms: shared.env.wall_ms(),
            count: 1,
        });
        Some(unverified)
    }

    /// The acceptor for a connection that has used `elapsed` of its time.
    pub(crate) fn after(&self, elapsed: Duration) -> Self {
        Self {
            timeout: self.timeout.saturating_sub(elapsed),
            ..self.clone()
        }
    }

    /// Does the server's side of the handshake.
    ///
    /// # Errors
    /// `TimedOut`; `InvalidData` with the TLS error; or the stream has ended.
    pub(crate) async fn accept(&self, stream: Box<dyn Stream>) -> io::Result<Secured> {
        let handshake = self.tls.0.env.timeout(self.timeout, self.handshake(stream));
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the handshake timed out");
        handshake.await.map_err(timed_out)?
    }

    /// Gives `config` the ticketer and the session cache for one handshake, and returns the ticketer.
    /// The verifier and the scope of the tickets come from the same [`Configs`], even during a reload.
    fn prepare_resumption(
        &self,
        config: &mut ServerConfig,
        configs: &Configs,
        hello: &ClientHello,
    ) -> Arc<Ticketer> {
        let ticketer = Ticketer::new(self, &configs.trust_digest, hello.record_bytes_max);
        let ticketer = Arc::new(ticketer);
        config.ticketer = ticketer.clone();

        let sessions = config.session_storage.clone();
        config.session_storage = Arc::new(SessionCache::new(&self.tls, sessions));
        ticketer
    }

    async fn handshake(&self, mut stream: Box<dyn Stream>) -> io::Result<Secured> {
        // In a queue of handshakes, an empty read waits for the first turn. So a peer that is silent
        // or waits costs none of the provider's memory.
        let _nothing = stream.read(&mut []).await?;
        let hello = ClientHello::read(&mut stream).await?;

        let shared = &self.tls.0;
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let configs = shared.configs.load_full();
        match configs.provider(self.client_certificate).map_err(invalid)? {
            Provider::Rustls(mut config) => {
                let ticketer =
                    self.prepare_resumption(Arc::make_mut(&mut config), &configs, &hello);
                let acceptor = tokio_rustls::TlsAcceptor::from(config);
                let session = acceptor.accept(ReadAhead::new(stream, hello)).await?;

                let (_, connection) = session.get_ref();
                let is_tls13 = connection.protocol_version() == Some(ProtocolVersion::TLSv1_3);
                let chain = connection.peer_certificates();
                let identity = chain.map(|chain| shared.identify(&configs, chain));
                let (names, registration) = identity.transpose().map_err(invalid)?.unzip();
                let (user, certificate) = names.unzip();
                Ok(Secured {
                    stream: Box::new(TlsStream::new(session, registration)),
                    certificate_user: user,
                    certificate,
                    has_tls13_tickets: is_tls13 && ticketer.has_issued(),
                })
            }
            Provider::Openssl(contexts) => {
                let (session, proof) = contexts
                    .accept(self.client_certificate, stream, hello)
                    .await?;
                let (user, certificate, registration) = match proof {
                    Proof::Nothing => (None, None, None),
                    Proof::PskIdentity(identity) => (Some(identity), None, None),
                    Proof::Chain(chain) => {
                        let identity = shared.identify(&configs, &chain).map_err(invalid)?;
                        let ((user, subject), registration) = identity;
                        (Some(user), Some(subject), Some(registration))
                    }
                };
                Ok(Secured {
                    has_tls13_tickets: session.has_tls13_tickets(),
                    stream: Box::new(TlsStream::new(session, registration)),
                    certificate_user: user,
                    certificate,
                })
            }
        }
    }
}

// === impl TlsShared ===

impl TlsShared {
    /// Returns the user and subject of a chain that was verified with `configs`, and registers the
    /// connection so that a later CRL can close it.
    pub(super) fn identify(
        &self,
        configs: &Configs,
        chain: &[CertificateDer<'_>],
    ) -> Result<((String, Box<CertificateSubject>), Registration), rustls::Error> {
        let unparsable = || rustls::Error::from(rustls::CertificateError::BadEncoding);
        let own = chain.first().ok_or_else(unparsable)?;
        let subject = subject::of_certificate(own).ok_or_else(unparsable)?;

        // The chain of a resumed session was verified when the session began. Since then, the
        // chain may have expired, or the clock may have stepped back.
        let now_s = self.env.host_wall_ms() / 1000;
        let note = |_: &rustls::Error| rejected::note(own);
        let path = configs.check_validity(chain, now_s).inspect_err(note)?;

        let user = self.mapper.user_of(own, &subject.name);
        let summary = CertificateSummary::named(own, |_| user.clone()).ok_or_else(unparsable)?;
        let registration = self.live.register(summary, path, &configs.revocations);
        // The CRL or the truststore may have changed during the handshake.
        registration
            .check(&self.configs.load().revocations)
            .inspect_err(note)?;

        let user = user.unwrap_or_else(|| {
            tracing::warn!(
                target: LOG_TARGET,
                client_id = "",
                reason = "no_mapping_rule",
                subject = %subject.name,
                "no rule of ssl.principal.mapping.rules matches a client certificate"
            );
            String::new()
        });
        Ok(((user, Box::new(subject)), registration))
    }
}
