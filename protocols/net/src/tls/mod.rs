//! TLS 1.2 and 1.3 for listeners, from PEM files that are reloaded while the node runs.
//!
//! ```text
//! PEM files ──load──> Material ──> Configs ──> TlsAcceptor::accept ──> TlsStream
//!   (pem.rs)        (material.rs)  swapped whole                        (stream.rs)
//!                        └── Revocations ──> closes live connections (revocation.rs)
//! ```
//!
//! - The keystore with its key, the truststore and the CRL are reloaded independently: a bad file
//!   leaves its last good contents in force, and does not hold up a revocation in another.
//! - Only listeners that ask for no client certificate resume sessions. So every certificate is verified
//!   at every connection, against the files of that moment.

mod material;
mod pem;
mod principal;
mod rejection;
mod revocation;
mod stream;
mod subject;

use std::{
    fmt, io,
    path::PathBuf,
    sync::{Arc, Weak},
    time::Duration,
};

use arc_swap::ArcSwap;
use mainstem_env::{BoxFuture, Env, Stream};
use prometheus::{IntGauge, Registry};
use rustls::{crypto::CryptoProvider, pki_types::CertificateDer};
use tokio::sync::Notify;

pub use self::principal::{PrincipalMapper, RuleError};
pub(crate) use self::rejection::CertificateRejection;
use self::{
    material::{Configs, Material},
    revocation::{CertificateId, LiveCertificates, Registration},
    stream::{ReadAhead, TlsStream},
};

/// The pause between two readings of the files. Contents are compared, not times or inodes, so any way
/// of replacing a file is noticed.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The PEM files of a node.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    /// Its certificate chain, and its key unless that is apart.
    pub keystore: PathBuf,
    /// Its private key.
    pub key: Option<PathBuf>,
    /// The CAs of client certificates. Without it no client certificate is accepted.
    pub truststore: Option<PathBuf>,
    /// The revocation lists of those CAs.
    pub crl: Option<PathBuf>,
}

/// Whether a listener asks for a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientCertificate {
    /// It does not.
    None,
    /// A client may have none, but not a bad one.
    Requested,
    /// A client must have one.
    Required,
}

/// Why TLS cannot be set up. It never holds contents of a file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be used.
    #[error("TLS {role} {}: {problem}", path.display())]
    File {
        /// `keystore`, `key`, `truststore` or `CRL`.
        role: &'static str,
        /// The file.
        path: PathBuf,
        /// What is wrong, and what to do about it.
        problem: String,
    },
    /// The library rejects its configuration.
    #[error("failed to set up TLS: {0}")]
    Setup(#[from] rustls::Error),
    /// The runtime is shutting down.
    #[error("failed to load the TLS files: the node is stopping")]
    Stopping,
}

/// A node's certificate and whom it trusts. Cheap to clone; it reloads until the last clone is dropped.
#[derive(Clone)]
pub struct Tls(Arc<Shared>);

/// How one listener does its handshakes.
#[derive(Debug, Clone)]
pub struct TlsAcceptor {
    tls: Tls,
    client_certificate: ClientCertificate,
    timeout: Duration,
}

/// A connection after its handshake.
pub(crate) struct Secured {
    pub(crate) stream: Box<dyn Stream>,
    /// For [`PendingLogin::certificate_user`](crate::PendingLogin::certificate_user).
    pub(crate) certificate_user: Option<String>,
}

struct Shared {
    env: Env,
    configs: ArcSwap<Configs>,
    mapper: PrincipalMapper,
    live: Arc<LiveCertificates>,
    reload: Arc<Notify>,
    expiry: IntGauge,
}

#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, which we forgo"
)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(rustls::crypto::ring::default_provider())
}

// === impl TlsFiles ===

impl TlsFiles {
    /// What [`Tls::start`] would reject, for each of the keystore, the truststore and the CRL.
    pub async fn problems(self, env: &Env) -> Vec<TlsError> {
        let world = env.clone();
        let problems = env.blocking("tls-check", move || Material::problems(&world, &self));
        problems.await.unwrap_or_else(|| vec![TlsError::Stopping])
    }
}

// === impl Tls ===

impl Tls {
    /// Loads the files, and from then on reloads those that change.
    ///
    /// # Errors
    /// The first file that cannot be used.
    pub fn start(
        env: &Env,
        files: TlsFiles,
        mapper: PrincipalMapper,
    ) -> BoxFuture<'_, Result<Self, TlsError>> {
        Box::pin(async move {
            let world = env.clone();
            let loaded = env.blocking("tls-load", move || Material::load(world, files));
            let material = loaded.await.ok_or(TlsError::Stopping)??;
            let expiry = IntGauge::new(
                "mainstem_certificate_expiry_seconds",
                "Seconds until the first certificate of the keystore expires; negative once it has.",
            );
            let shared = Arc::new(Shared {
                env: env.clone(),
                configs: ArcSwap::from_pointee(material.configs()?),
                mapper,
                live: Arc::default(),
                reload: Arc::default(),
                expiry: expiry.expect("the name of the metric is valid"),
            });
            shared.expiry.set(material.expires_in_s());
            let reloading = reload_while_used(
                env.clone(),
                Arc::downgrade(&shared),
                shared.reload.clone(),
                material,
            );
            env.spawn("tls-reload", reloading);
            Ok(Self(shared))
        })
    }

    /// Registers the metric of the certificate's expiry.
    ///
    /// # Errors
    /// It is registered already.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        registry.register(Box::new(self.0.expiry.clone()))
    }

    /// Has all files reloaded at once, changed or not. The outcome is logged.
    pub fn reload(&self) {
        self.0.reload.notify_one();
    }

    /// For a listener whose clients have `timeout` for their handshake.
    pub fn acceptor(
        &self,
        client_certificate: ClientCertificate,
        timeout: Duration,
    ) -> TlsAcceptor {
        TlsAcceptor {
            tls: self.clone(),
            client_certificate,
            timeout,
        }
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

async fn reload_while_used(
    env: Env,
    shared: Weak<Shared>,
    requests: Arc<Notify>,
    mut material: Material,
) {
    loop {
        let is_requested = env
            .timeout(RELOAD_INTERVAL, requests.notified())
            .await
            .is_ok();
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let reloaded = env.blocking("tls-reload", move || {
            if material.reload(is_requested) {
                shared.install(&material);
            }
            shared.expiry.set(material.expires_in_s());
            material
        });
        match reloaded.await {
            Some(returned) => material = returned,
            None => return,
        }
    }
}

// === impl Shared ===

impl Shared {
    fn install(&self, material: &Material) {
        let configs = match material.configs() {
            Ok(configs) => Arc::new(configs),
            Err(error) => return tracing::error!(%error, "failed to apply the reloaded TLS files"),
        };
        // In this order, and a new connection takes the opposite one, so one of both sees the other.
        self.configs.store(configs.clone());
        let revoked_connections = self.live.close_revoked(&configs.revocations);
        if material.is_current() {
            tracing::info!(revoked_connections, "reloaded TLS files");
        } else {
            tracing::warn!(
                revoked_connections,
                "the TLS reload is incomplete: only the good files were applied"
            );
        }
    }

    /// The user of a verified chain, and the connection's entry among those that a CRL can close.
    fn identify(
        &self,
        chain: &[CertificateDer<'_>],
    ) -> Result<(String, Registration), rustls::Error> {
        let unparsable = || rustls::Error::from(rustls::CertificateError::BadEncoding);
        let subject = chain.first().and_then(|own| subject::of_certificate(own));
        let subject = subject.ok_or_else(unparsable)?;
        let registration = self.live.register(CertificateId::of_chain(chain)?);
        // The CRL may have changed during the handshake.
        registration.check(&self.configs.load().revocations)?;
        let user = self.mapper.user(&subject).unwrap_or_else(|| {
            tracing::warn!(
                client_id = "",
                reason = "no_mapping_rule",
                %subject,
                "no rule of ssl.principal.mapping.rules matches a client certificate"
            );
            String::new()
        });
        Ok((user, registration))
    }
}

// === impl TlsAcceptor ===

impl TlsAcceptor {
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
        let shared = &self.tls.0;
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let config = shared.configs.load().server(self.client_certificate);
        let config = config.map_err(invalid)?;
        let handshake = tokio_rustls::TlsAcceptor::from(config).accept(ReadAhead::new(stream));
        let timed_out = |_| io::Error::new(io::ErrorKind::TimedOut, "the handshake timed out");
        let stream = shared
            .env
            .timeout(self.timeout, handshake)
            .await
            .map_err(timed_out)??;
        let identity = stream
            .get_ref()
            .1
            .peer_certificates()
            .map(|chain| shared.identify(chain));
        let (certificate_user, registration) = identity.transpose().map_err(invalid)?.unzip();
        Ok(Secured {
            stream: Box::new(TlsStream::new(stream, registration)),
            certificate_user,
        })
    }
}

#[cfg(test)]
mod tests;
