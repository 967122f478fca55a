//! TLS 1.2 and 1.3 for listeners, from files that are reloaded while the node runs.
//!
//! ```text
//!     files ──load──> Material ──> Configs ──> TlsAcceptor::accept ──> TlsStream
//!   (pem.rs)        (material.rs)  swapped whole                        (stream.rs)
//!                        └── Revocations ──> closes live connections (revocation.rs)
//! ```
//!
//! - The keystore with its key, the truststore and the CRL are reloaded independently: a bad file
//!   leaves its last good contents in force, and does not hold up a revocation in another.
//! - The provider is rustls, or OpenSSL for old devices (`legacy`). Both use the same material.
//! - A ticket of rustls resumes wherever its key (`ticket_keys`) is known and its scope (`ticketer`)
//!   is the same. Any other session resumes only under the [`Configs`] that began it. The chain of a
//!   resumed session is checked again for its dates and for revocation.

mod certified_names;
mod client_hello;
mod keystore;
mod legacy;
mod material;
mod metrics;
mod mosquitto_names;
mod name;
mod pem;
mod principal;
mod problem;
mod records;
mod rejected;
mod rejection;
mod revocation;
mod stored_session;
mod stream;
mod subject;
mod summary;
mod ticket_keys;
mod ticketer;
mod truststore;

use std::{
    collections::BTreeSet,
    fmt, io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use mainstem_env::{BoxFuture, Env, Stream};
use parking_lot::Mutex;
use prometheus::{IntGauge, Registry};
use rustls::{ProtocolVersion, ServerConfig, crypto::CryptoProvider, pki_types::CertificateDer};
use tokio::{io::AsyncReadExt as _, sync::Notify};

pub use self::{
    certified_names::CertifiedName,
    keystore::{Password, own_certificate},
    legacy::{OpensslClient, OpensslOptions},
    principal::{PrincipalMapper, RuleError},
    rejected::RejectedCertificate,
    subject::CertificateSubject,
    summary::CertificateSummary,
    ticket_keys::TicketKeys,
};
use self::{
    certified_names::IsRevoked,
    legacy::Proof,
    material::{Configs, Material, Provider},
    rejected::RecentRejections,
    revocation::{LiveCertificates, Registration},
    stored_session::SessionCache,
    stream::{ReadAhead, TlsStream},
    ticketer::Ticketer,
};
pub(crate) use self::{rejected::watch_rejection, rejection::CertificateRejection};

/// The pause between two readings of the files. Contents are compared, not times or inodes, so any way
/// of replacing a file is noticed.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The time before its expiry from which a client's certificate counts as expiring.
const EXPIRY_NOTICE_MS: i64 = 30 * 86_400_000;

/// The TLS 1.2 sessions that are remembered for clients without tickets, for each rule on client certificates.
const SESSIONS_MAX: u16 = 4096;

/// The files of some listeners, and their provider.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsFiles {
    /// The certificate chain, and its key unless `key` is set. Without a keystore, only pre-shared
    /// keys work.
    pub keystore: Option<PathBuf>,
    /// Opens a PKCS#12 keystore.
    pub keystore_password: Password,
    /// The private key.
    pub key: Option<PathBuf>,
    /// Opens an encrypted key.
    pub key_password: Password,
    /// The CAs of client certificates: a file, a directory in OpenSSL's layout, or a
    /// colon-separated list of both. Without a truststore, no client certificate is accepted.
    pub truststore: Option<PathBuf>,
    /// Opens a PKCS#12 truststore.
    pub truststore_password: Password,
    /// The revocation lists of those CAs.
    pub crl: Option<PathBuf>,
    /// The settings of the provider `openssl`. `None` selects rustls.
    pub openssl: Option<OpensslOptions>,
}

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

/// The reason that TLS cannot be set up. The error never holds the contents of a file.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be used.
    #[error("TLS {role} {}: {problem}", path.display())]
    File {
        /// `keystore`, `key`, `truststore`, `CRL` or `PSK file`.
        role: &'static str,
        path: PathBuf,
        /// The problem, and advice on fixing it.
        problem: String,
    },
    /// rustls rejects the configuration.
    #[error("failed to set up TLS: {0}")]
    Setup(#[from] rustls::Error),
    /// OpenSSL rejects the cipher list, or another part of the configuration.
    #[error("failed to set up TLS with OpenSSL: {0}")]
    Openssl(#[from] openssl::error::ErrorStack),
    /// The runtime is shutting down.
    #[error("failed to load the TLS files: the node is stopping")]
    Stopping,
}

/// A node's certificate and trusted CAs. Cheap to clone. The files are reloaded until the last
/// clone is dropped.
#[derive(Clone)]
pub struct Tls(Arc<TlsShared>);

/// The handshake settings of one listener.
#[derive(Debug, Clone)]
pub struct TlsAcceptor {
    tls: Tls,
    /// The listener's name, to which its session tickets are bound.
    listener: &'static str,
    client_certificate: ClientCertificate,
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

struct TlsShared {
    env: Env,
    configs: ArcSwap<Configs>,
    ticket_keys: ArcSwap<TicketKeys>,
    mapper: PrincipalMapper,
    live: Arc<LiveCertificates>,
    is_revoked: OnceLock<IsRevoked>,
    reload: Arc<Notify>,
    has_certificate: bool,
    /// Whether a listener with these files asks for client certificates.
    asks_for_certificates: AtomicBool,
    rejections: Mutex<RecentRejections>,
    keystore_faults: ArcSwap<Vec<String>>,
    expiry: IntGauge,
    clients_expiring: IntGauge,
    /// The errors of [`Tls::rejected_files`].
    rejected_files: ArcSwap<Vec<String>>,
    /// 1 unless `rejected_files` is empty.
    file_rejected: IntGauge,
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
    /// Lists the problems for which [`Tls::start`] would fail, at most one for each file.
    pub async fn problems(self, env: &Env) -> Vec<TlsError> {
        let world = env.clone();
        let problems = env.blocking("tls-check", move || Material::problems(&world, &self));
        problems.await.unwrap_or_else(|| vec![TlsError::Stopping])
    }
}

// === impl Tls ===

impl Tls {
    /// Loads the files, and starts a task that reloads changed files.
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
            let has_certificate = material.has_certificate();
            let shared = Arc::new(TlsShared {
                env: env.clone(),
                configs: ArcSwap::from_pointee(material.configs()?),
                ticket_keys: ArcSwap::from_pointee(TicketKeys::new(env)),
                mapper,
                live: Arc::default(),
                is_revoked: OnceLock::new(),
                reload: Arc::default(),
                has_certificate,
                asks_for_certificates: AtomicBool::new(false),
                rejections: Mutex::default(),
                keystore_faults: ArcSwap::default(),
                expiry: metrics::expiry(),
                clients_expiring: metrics::clients_expiring(),
                rejected_files: ArcSwap::default(),
                file_rejected: metrics::file_rejected(),
            });
            shared.refresh(&material);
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

    /// Registers the metrics of the certificate's expiry and of rejected files.
    ///
    /// # Errors
    /// A metric is already registered.
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        Self::register_all(std::slice::from_ref(self), registry)
    }

    /// Registers the metric of the earliest expiry in `all`, if any has a certificate, and the metrics
    /// of expiring client certificates and of rejected files.
    ///
    /// # Errors
    /// A metric is already registered.
    pub fn register_all(all: &[Self], registry: &Registry) -> prometheus::Result<()> {
        let certified = all.iter().filter(|tls| tls.0.has_certificate);
        let expiries = certified.map(|tls| tls.0.expiry.clone()).collect();
        metrics::register_worst(registry, metrics::expiry(), expiries, i64::min)?;
        let expiring = all
            .iter()
            .map(|tls| tls.0.clients_expiring.clone())
            .collect();
        metrics::register_worst(
            registry,
            metrics::clients_expiring(),
            expiring,
            i64::saturating_add,
        )?;
        let rejected = all.iter().map(|tls| tls.0.file_rejected.clone()).collect();
        metrics::register_worst(registry, metrics::file_rejected(), rejected, i64::max)
    }

    /// Returns the error of each CRL, truststore or PSK file whose present contents could not be
    /// reloaded in full.
    pub fn rejected_files(&self) -> Vec<String> {
        self.0.rejected_files.load().to_vec()
    }

    /// Describes a failed reload of the keystore, and an expired certificate in force.
    pub fn keystore_faults(&self) -> Vec<String> {
        self.0.keystore_faults.load().to_vec()
    }

    /// Returns the chain that the listeners serve, with the node's own certificate first.
    pub fn chain(&self) -> Vec<CertificateDer<'static>> {
        self.0.configs.load().chain.clone()
    }

    /// Returns the `limit` certificates of connected clients that expire first, of all names or of
    /// one.
    pub fn client_certificates(
        &self,
        name: Option<&str>,
        limit: usize,
    ) -> BTreeSet<CertificateSummary> {
        self.0.live.first_to_expire(name, limit)
    }

    /// Returns the last client certificates that handshakes have rejected, newest first.
    pub fn rejected_certificates(&self) -> Vec<RejectedCertificate> {
        self.0.rejections.lock().list()
    }

    /// Whether a listener with these files asks for client certificates.
    pub fn asks_for_certificates(&self) -> bool {
        self.0.asks_for_certificates.load(Ordering::Relaxed)
    }

    /// Returns the user of a client that presents only the certificate `der`. Returns `None` if a
    /// handshake would reject the certificate, or if no mapping rule matches.
    pub fn user_of(&self, der: &[u8]) -> Option<String> {
        let now_s = self.0.env.host_wall_ms() / 1000;
        if !self.0.configs.load().trusts(&der.into(), now_s) {
            return None;
        }
        self.0
            .mapper
            .user_of(der, &subject::of_certificate(der)?.name)
    }

    /// Returns the issuers of the revocation lists that apply unverified, because no CA of the
    /// truststore has their name.
    pub fn unknown_crl_issuers(&self) -> Vec<String> {
        self.0.configs.load().revocations.unknown_issuers.clone()
    }

    /// Returns a digest of the entries in force of the `truststore`, `CRL` or `PSK file` at `path`,
    /// or `None` if these listeners use no such file. **Never show or send the digest**, because it
    /// would let its reader test guesses of pre-shared keys.
    pub fn file_fingerprint(&self, role: &str, path: &Path) -> Option<Vec<u8>> {
        let configs = self.0.configs.load();
        let mut files = configs.fingerprints.iter();
        let file = files.find(|file| file.role == role && file.path == path)?;
        Some(file.digest.as_ref().to_vec())
    }

    /// Requests an immediate reload of all files, changed or not. The outcome is logged.
    pub fn reload(&self) {
        self.0.reload.notify_one();
    }

    /// Replaces the keys of session tickets with `keys`, which other nodes may share. The provider
    /// `openssl` does not use them.
    pub fn use_ticket_keys(&self, keys: Arc<TicketKeys>) {
        self.0.ticket_keys.store(keys);
    }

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

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

async fn reload_while_used(
    env: Env,
    shared: Weak<TlsShared>,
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
        shared.ticket_keys.load().erase_expired();
        let reloaded = env.blocking("tls-reload", move || {
            if material.reload(is_requested) {
                shared.install(&material);
            }
            shared.refresh(&material);
            material
        });
        match reloaded.await {
            Some(returned) => material = returned,
            None => return,
        }
    }
}

// === impl TlsShared ===

impl TlsShared {
    /// Updates the metrics and the faults.
    fn refresh(&self, material: &Material) {
        self.expiry.set(material.expires_in_s());
        let expiring = self
            .live
            .count_expiring(self.env.host_wall_ms() + EXPIRY_NOTICE_MS);
        self.clients_expiring
            .set(i64::try_from(expiring).unwrap_or(i64::MAX));
        let rejected = material.rejected_files();
        self.file_rejected.set(i64::from(!rejected.is_empty()));
        self.rejected_files.store(Arc::new(rejected));
        self.keystore_faults
            .store(Arc::new(material.keystore_faults()));
    }

    fn install(&self, material: &Material) {
        let configs = match material.configs() {
            Ok(configs) => Arc::new(configs),
            Err(error) => return tracing::error!(%error, "failed to apply the reloaded TLS files"),
        };
        // A reload stores the configs and then scans the connections. A new connection registers
        // and then loads the configs. So at least one of the two sees the other.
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

    /// Returns the user and subject of a chain that was verified with `configs`, and registers the
    /// connection so that a later CRL can close it.
    fn identify(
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
        let registration = self.live.register(summary, path);
        // The CRL may have changed during the handshake.
        registration
            .check(&self.configs.load().revocations)
            .inspect_err(note)?;

        let user = user.unwrap_or_else(|| {
            tracing::warn!(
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
    fn prepare_resumption(&self, config: &mut ServerConfig, configs: &Configs) -> Arc<Ticketer> {
        let ticketer = Arc::new(Ticketer::new(self, &configs.trust_digest));
        config.ticketer = ticketer.clone();

        let sessions = config.session_storage.clone();
        config.session_storage = Arc::new(SessionCache::new(&self.tls, sessions));
        ticketer
    }

    async fn handshake(&self, mut stream: Box<dyn Stream>) -> io::Result<Secured> {
        // In a queue of handshakes, an empty read waits for the first turn. So a peer that is silent
        // or waits costs none of the provider's memory.
        let _nothing = stream.read(&mut []).await?;
        let shared = &self.tls.0;
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        let configs = shared.configs.load_full();
        match configs.provider(self.client_certificate).map_err(invalid)? {
            Provider::Rustls(mut config) => {
                let ticketer = self.prepare_resumption(Arc::make_mut(&mut config), &configs);
                let acceptor = tokio_rustls::TlsAcceptor::from(config);
                let mut session = acceptor.accept(ReadAhead::new(stream)).await?;
                session.get_mut().0.finish_handshake();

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
                let (session, proof) = contexts.accept(self.client_certificate, stream).await?;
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

#[cfg(test)]
mod tests;
