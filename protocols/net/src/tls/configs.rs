//! The provider configurations that handshakes use, and the checks of a client's chain against them.
//! A reload replaces the [`Configs`] as a whole.

use std::{path::PathBuf, sync::Arc, time::Duration};

use mainstem_env::Env;
use ring::digest::Digest;
use rustls::{
    CertificateError, RootCertStore, ServerConfig,
    pki_types::{CertificateDer, UnixTime},
    server::{
        NoClientAuth, ServerSessionMemoryCache, WebPkiClientVerifier, danger::ClientCertVerifier,
    },
    sign::{CertifiedKey, SingleCertAndKey},
    time_provider::TimeProvider,
};

use super::{
    ClientCertificate, SESSIONS_MAX, keystore,
    legacy::Contexts,
    provider,
    revocation::{CertificateId, Revocations, RevokingVerifier},
};

/// The size up to which a request for a client certificate lists the names of the truststore. A larger
/// list is omitted whole, because Java and Go send no certificate whose CA is missing from a list.
const ROOT_NAMES_BYTES_MAX: usize = 2 << 10;

/// The server configurations and revocations that handshakes use.
pub(super) struct Configs {
    pub(super) servers: Servers,
    pub(super) revocations: Arc<Revocations>,
    pub(super) trust_digest: Digest,
    pub(super) fingerprints: Vec<Fingerprint>,
    /// The chain that the node serves. Empty without a keystore.
    pub(super) chain: Vec<CertificateDer<'static>>,
}

/// The digest of the entries in force of a file that decides who gets in.
pub(super) struct Fingerprint {
    pub(super) role: &'static str,
    pub(super) path: PathBuf,
    pub(super) digest: Digest,
}

/// The provider's configurations for all rules on client certificates.
pub(super) enum Servers {
    Rustls {
        roots: Arc<RootCertStore>,
        without_client_certificate: Arc<ServerConfig>,
        /// The configurations for a requested and for a required client certificate. `None` without
        /// a truststore.
        with_client_certificate: Option<[Arc<ServerConfig>; 2]>,
    },
    Openssl(Arc<Contexts>),
}

/// The provider and configuration for one handshake.
pub(super) enum Provider {
    Rustls(Arc<ServerConfig>),
    Openssl(Arc<Contexts>),
}

#[derive(Debug)]
struct WallClock(Env);

// === impl Configs ===

impl Configs {
    /// Checks that a client's chain, which a full handshake has verified, is valid at `now_s`.
    /// Returns the certificates whose revocation ends the client's access.
    pub(super) fn check_validity(
        &self,
        chain: &[CertificateDer<'_>],
        now_s: i64,
    ) -> Result<Box<[CertificateId]>, rustls::Error> {
        let parsed = keystore::parse_all(chain).map_err(|_| CertificateError::BadEncoding)?;
        let fault = parsed.iter().find_map(|certificate| {
            let validity = certificate.validity();
            if now_s < validity.not_before.timestamp() {
                return Some(CertificateError::NotValidYet);
            }
            (now_s >= validity.not_after.timestamp()).then_some(CertificateError::Expired)
        });

        // The provider decides about a fault, because another path may avoid an invalid CA, and
        // because the providers disagree about a certificate's last second.
        match &self.servers {
            Servers::Openssl(contexts) => {
                let Some(fault) = fault else {
                    return CertificateId::of_chain(chain);
                };
                match contexts.find_path(&chain[0], &chain[1..], now_s) {
                    Ok(Some(path)) => CertificateId::of_chain(&path),
                    _ => Err(fault.into()),
                }
            }
            Servers::Rustls { roots, .. } => {
                if let Some(fault) = fault {
                    let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s.unsigned_abs()));
                    let verifier = chain_verifier(roots)?;
                    let outcome = verifier.verify_client_cert(&chain[0], &chain[1..], now);
                    outcome.map_err(|_| fault)?;
                }
                self.revocations.with_trusted_issuers(chain)
            }
        }
    }

    /// Whether a handshake at `now_s` would accept a client that presents only `own`.
    pub(super) fn trusts(&self, own: &CertificateDer<'_>, now_s: i64) -> bool {
        let has_path = match &self.servers {
            Servers::Openssl(contexts) => {
                matches!(contexts.find_path(own, &[], now_s), Ok(Some(_)))
            }
            Servers::Rustls { roots, .. } => {
                let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s.unsigned_abs()));
                let verifier = chain_verifier(roots);
                verifier.is_ok_and(|verifier| verifier.verify_client_cert(own, &[], now).is_ok())
            }
        };
        let ids = self
            .revocations
            .with_trusted_issuers(std::slice::from_ref(own));
        has_path && ids.is_ok_and(|ids| self.revocations.check(&ids).is_ok())
    }

    pub(super) fn provider(&self, client: ClientCertificate) -> Result<Provider, rustls::Error> {
        let (without, with) = match &self.servers {
            Servers::Openssl(contexts) => return Ok(Provider::Openssl(contexts.clone())),
            Servers::Rustls {
                without_client_certificate,
                with_client_certificate,
                ..
            } => (without_client_certificate, with_client_certificate),
        };
        match (client, with) {
            (ClientCertificate::None, _) => Ok(Provider::Rustls(without.clone())),
            (ClientCertificate::Requested, Some([config, _]))
            | (ClientCertificate::Required, Some([_, config])) => {
                Ok(Provider::Rustls(config.clone()))
            }
            (_, None) => Err(rustls::Error::General("there is no truststore".to_owned())),
        }
    }
}

// === impl Servers ===

impl Servers {
    /// Builds the configurations of rustls, one for each rule on client certificates.
    pub(super) fn rustls(
        env: &Env,
        key: &Arc<CertifiedKey>,
        truststore: &[CertificateDer<'static>],
        revocations: &Arc<Revocations>,
    ) -> Result<Self, rustls::Error> {
        let mut roots = RootCertStore::empty();
        for ca in truststore.iter().filter(|ca| !revocations.is_replaced(ca)) {
            roots.add(ca.clone())?;
        }
        let roots = Arc::new(roots);

        let verifying = |is_required| -> Result<_, rustls::Error> {
            let verifier = RevokingVerifier {
                chains: chain_verifier(&roots)?,
                revocations: revocations.clone(),
                is_required,
            };
            server_config(env, key, Arc::new(verifier))
        };

        Ok(Self::Rustls {
            without_client_certificate: server_config(env, key, Arc::new(NoClientAuth))?,
            with_client_certificate: if roots.is_empty() {
                None
            } else {
                Some([verifying(false)?, verifying(true)?])
            },
            roots,
        })
    }
}

/// Builds a server configuration. Each configuration has its own sessions, so that no session
/// is resumed under another rule for client certificates. Each handshake adds its own ticketer.
fn server_config(
    env: &Env,
    key: &Arc<CertifiedKey>,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<ServerConfig>, rustls::Error> {
    let clock = Arc::new(WallClock(env.clone()));
    let mut config = ServerConfig::builder_with_details(provider(), clock)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
    config.session_storage = ServerSessionMemoryCache::new(SESSIONS_MAX.into());
    config.send_tls13_tickets = 1;
    Ok(Arc::new(config))
}

fn chain_verifier(
    roots: &Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::Error> {
    let mut builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider());

    // Each name follows a length of two bytes.
    let names = roots.subjects();
    let names_bytes: usize = names.iter().map(|name| 2 + name.as_ref().len()).sum();
    if names_bytes > ROOT_NAMES_BYTES_MAX {
        builder = builder.clear_root_hint_subjects();
    }

    builder
        .build()
        .map_err(|error| rustls::Error::General(error.to_string()))
}

// === impl WallClock ===

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        let ms = u64::try_from(self.0.host_wall_ms()).ok()?;
        Some(UnixTime::since_unix_epoch(Duration::from_millis(ms)))
    }
}
