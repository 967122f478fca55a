//! TLS 1.2 and 1.3 for listeners, from files that are reloaded while the node runs.
//!
//! ```text
//!   TlsFiles ──> Snapshot ─────> Material ─────> Configs ─────> TlsAcceptor ───> TlsStream
//!  (files.rs)  (snapshot.rs)   (material.rs)   (configs.rs)    (acceptor.rs)    (stream.rs)
//!                                   └── Revocations ──> closes live connections (revocation.rs)
//! ```
//!
//! - [`Tls`] is the handle that listeners share. Its task (`reload`) swaps the [`Configs`] whole.
//! - The keystore with its key, the truststore and the CRL are reloaded independently: a bad file
//!   leaves its last good contents in force, and does not hold up a revocation in another.
//! - The provider is rustls, or OpenSSL for old devices (`legacy`). Both use the same material.
//! - A ticket of rustls resumes wherever its key (`ticket_keys`) is known and its scope (`ticketer`)
//!   is the same. Any other session resumes only under the [`Configs`] that began it. The chain of a
//!   resumed session is checked again for its dates and for revocation.

mod acceptor;
mod certified_names;
mod client_hello;
mod configs;
mod error;
mod files;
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
mod reload;
mod revocation;
mod server_names;
mod snapshot;
mod stored_session;
mod stream;
mod subject;
mod summary;
mod ticket_keys;
mod ticketer;
mod truststore;

use std::{
    collections::BTreeSet,
    fmt,
    path::Path,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use arc_swap::ArcSwap;
use mainstem_env::{BoxFuture, Env};
use parking_lot::Mutex;
use prometheus::{IntGauge, Registry};
use rustls::{crypto::CryptoProvider, pki_types::CertificateDer};
use tokio::sync::Notify;

pub use self::{
    acceptor::{ClientCertificate, TlsAcceptor},
    certified_names::CertifiedName,
    error::TlsError,
    files::TlsFiles,
    keystore::{Password, own_certificate},
    legacy::{OpensslClient, OpensslOptions},
    principal::{PrincipalMapper, RuleError},
    rejected::RejectedCertificate,
    subject::CertificateSubject,
    summary::CertificateSummary,
    ticket_keys::TicketKeys,
};
use self::{
    certified_names::IsRevoked, configs::Configs, material::Material, rejected::RecentRejections,
    reload::reload_while_used, revocation::LiveCertificates,
};
pub(crate) use self::{rejected::watch_rejection, rejection::CertificateRejection};

/// The target of the log lines of reloads and handshakes, by which operators filter them.
const LOG_TARGET: &str = module_path!();

/// The TLS 1.2 sessions that are remembered for clients without tickets, for each rule on client certificates.
const SESSIONS_MAX: u16 = 4096;

/// A node's certificate and trusted CAs. Cheap to clone. The files are reloaded until the last
/// clone is dropped.
#[derive(Clone)]
pub struct Tls(Arc<TlsShared>);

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
        let file = configs
            .fingerprints
            .iter()
            .find(|file| file.role == role && file.path == path)?;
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
}

impl fmt::Debug for Tls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tls").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
