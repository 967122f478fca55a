//! The last good contents of the TLS files, and the provider configurations built from them.
//! Loading and reloading block.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use mainstem_env::Env;
use openssl::{pkey::PKey, x509::X509};
use ring::digest::Digest;
use rustls::{
    CertificateError, RootCertStore, ServerConfig,
    crypto::ring::sign::any_supported_type,
    pki_types::{CertificateDer, UnixTime},
    server::{
        NoClientAuth, ServerSessionMemoryCache, WebPkiClientVerifier, danger::ClientCertVerifier,
    },
    sign::{CertifiedKey, SingleCertAndKey},
    time_provider::TimeProvider,
};
use x509_parser::{certificate::X509Certificate, x509::X509Version};

use super::{
    ClientCertificate, SESSIONS_MAX, TlsError, TlsFiles, keystore,
    legacy::{self, Certified, Contexts, PreSharedKeys},
    pem,
    problem::FileProblem,
    provider,
    revocation::{CertificateId, Crls, Revocations, RevokingVerifier},
    ticketer::{digest_of_set, trust_digest},
};

/// The largest keystore, key or truststore. A bundle of all public CAs has about 250 KiB.
const FILE_BYTES_MAX: usize = 4 << 20;
/// The largest file of CRLs or of pre-shared keys: about a million entries.
const CRL_BYTES_MAX: usize = 64 << 20;

const TRUSTSTORE: &str = "truststore";
const CRL: &str = "CRL";
const PSK_FILE: &str = "PSK file";

/// The parsed contents of the TLS files that are in force.
pub(super) struct Material {
    env: Env,
    files: TlsFiles,
    identity: Option<Identity>,
    keys: PreSharedKeys,
    trust: Vec<CertificateDer<'static>>,
    crls: Crls,
    /// Digests of the identity, the truststore, the CRL and the pre-shared keys as they were last read, good or bad.
    seen: [u64; 4],
    /// The error of the last reload, for each of the four parts in `seen`.
    errors: [Option<String>; 4],
}

/// The server configurations and revocations that handshakes use.
pub(super) struct Configs {
    servers: Servers,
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

enum Servers {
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

struct Identity {
    served: Served,
    /// The earliest expiry in the chain, in seconds since the Unix epoch.
    expires_s: i64,
    /// Whether the node's own certificate is X.509 version 1.
    is_version_1: bool,
}

/// The chain and the key, in the form of the provider.
enum Served {
    Rustls(Arc<CertifiedKey>),
    Openssl(Certified),
}

/// The result of reading one file.
struct Contents {
    role: &'static str,
    path: PathBuf,
    bytes: Result<Vec<u8>, FileProblem>,
}

/// The result of reading all files.
struct Snapshot {
    files: TlsFiles,
    keystore: Option<Contents>,
    key: Option<Contents>,
    truststore: Option<Contents>,
    crl: Option<Contents>,
    psk: Option<Contents>,
}

#[derive(Debug)]
struct WallClock(Env);

// === impl Material ===

impl Material {
    pub(super) fn load(env: Env, files: TlsFiles) -> Result<Self, TlsError> {
        let snapshot = Snapshot::read(&env, &files);
        let identity = snapshot.identity()?;
        let trust = snapshot.trust()?;
        let material = Self {
            crls: snapshot.crls(&trust)?,
            keys: snapshot.keys()?,
            seen: snapshot.digests(),
            errors: Default::default(),
            env,
            files,
            identity,
            trust,
        };
        material.warn_of_identity();
        Ok(material)
    }

    /// Lists the problems of all files, whereas [`Self::load`] stops at the first.
    pub(super) fn problems(env: &Env, files: &TlsFiles) -> Vec<TlsError> {
        let snapshot = Snapshot::read(env, files);
        let trust = snapshot.trust();
        let authorities = trust.as_ref().map_or(&[][..], |trust| trust.as_slice());
        let crls = snapshot.crls(authorities);
        [
            snapshot.identity().err(),
            trust.err(),
            crls.err(),
            snapshot.keys().err(),
        ]
        .into_iter()
        .flatten()
        .collect()
    }

    /// Reloads each file that has changed, or every file if `is_forced`. A bad file is skipped.
    /// Returns whether any file was applied.
    pub(super) fn reload(&mut self, is_forced: bool) -> bool {
        let snapshot = Snapshot::read(&self.env, &self.files);
        let seen = std::mem::replace(&mut self.seen, snapshot.digests());
        let [identity, trust, crl, keys] =
            [0, 1, 2, 3].map(|at| is_forced || seen[at] != self.seen[at]);

        let [identity_error, trust_error, crl_error, keys_error] = &mut self.errors;
        let took_identity = identity
            && self.files.keystore.is_some()
            && replace(&mut self.identity, snapshot.identity(), identity_error);
        let took_trust = trust
            && self.files.truststore.is_some()
            && replace(&mut self.trust, snapshot.trust(), trust_error);
        // A CRL that was rejected may belong to a CA that has only now arrived.
        let took_crls = (crl || took_trust)
            && self.files.crl.is_some()
            && (replace(&mut self.crls, snapshot.crls(&self.trust), crl_error)
                || snapshot.add_good_crls(&mut self.crls, &self.trust));
        let took_keys =
            keys && snapshot.psk.is_some() && replace(&mut self.keys, snapshot.keys(), keys_error);

        if took_identity {
            self.warn_of_identity();
        }
        took_identity || took_trust || took_crls || took_keys
    }

    /// Whether the last reload of every file succeeded.
    pub(super) fn is_current(&self) -> bool {
        self.errors.iter().all(Option::is_none)
    }

    /// The errors of the last reload of the files that decide who gets in.
    pub(super) fn rejected_files(&self) -> Vec<String> {
        let [_identity, others @ ..] = &self.errors;
        others.iter().flatten().cloned().collect()
    }

    /// Describes a failed reload of the keystore, and an expired certificate in force.
    pub(super) fn keystore_faults(&self) -> Vec<String> {
        let [error, ..] = &self.errors;
        let failed = error
            .iter()
            .map(|error| format!("failed to reload {error}"));
        let expired = match &self.files.keystore {
            Some(path) if self.expires_in_s() < 0 => Some(format!(
                "a certificate of {} has expired, so clients reject the node; see `mainstem cert renew --help`",
                path.display()
            )),
            _ => None,
        };
        failed.chain(expired).collect()
    }

    fn fingerprints(&self) -> Vec<Fingerprint> {
        let files = &self.files;
        let psk_file = files.openssl.as_ref().and_then(|tls| tls.psk_file.as_ref());
        let all = [
            (
                TRUSTSTORE,
                files.truststore.as_ref(),
                digest_of_set(&self.trust),
            ),
            (CRL, files.crl.as_ref(), self.crls.digest_of_entries()),
            (PSK_FILE, psk_file, self.keys.digest()),
        ];
        let present = all.into_iter().filter_map(|(role, path, digest)| {
            let path = path?.clone();
            Some(Fingerprint { role, path, digest })
        });
        present.collect()
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.identity.is_some()
    }

    pub(super) fn expires_in_s(&self) -> i64 {
        let expires_s = self
            .identity
            .as_ref()
            .map_or(0, |identity| identity.expires_s);
        expires_s - self.env.host_wall_ms() / 1000
    }

    /// Warns of a version 1 or expired certificate. Such a certificate is still served, because
    /// clients decide whether to accept it, and a node that fails to start helps no client.
    fn warn_of_identity(&self) {
        let (Some(keystore), Some(identity)) = (&self.files.keystore, &self.identity) else {
            return;
        };
        let keystore = keystore.display();
        if identity.is_version_1 {
            tracing::warn!(
                %keystore,
                "the node's certificate is X.509 version 1, which many clients and the mainstem \
                 commands reject: reissue it with a subjectAltName"
            );
        }
        if self.expires_in_s() < 0 {
            tracing::warn!(%keystore, "a certificate of the keystore has expired");
        }
    }

    pub(super) fn configs(&self) -> Result<Configs, TlsError> {
        let truststore = &self.trust;
        let revocations = Arc::new(Revocations::new(self.crls.clone(), truststore));
        let served = self.identity.as_ref().map(|identity| &identity.served);
        let servers = match (&self.files.openssl, served) {
            (Some(options), _) => {
                let certified = match served {
                    Some(Served::Openssl(certified)) => Some(certified),
                    _ => None,
                };
                let contexts =
                    Contexts::new(options, certified, &self.keys, truststore, &revocations)?;
                Servers::Openssl(Arc::new(contexts))
            }
            (None, Some(Served::Rustls(key))) => self.rustls_servers(key, &revocations)?,
            (None, _) => {
                return Err(rustls::Error::General("there is no keystore".to_owned()).into());
            }
        };

        Ok(Configs {
            servers,
            revocations,
            trust_digest: trust_digest(truststore, &self.crls.digest),
            fingerprints: self.fingerprints(),
            chain: match served {
                Some(Served::Rustls(key)) => key.cert.clone(),
                Some(Served::Openssl(certified)) => certified.chain.clone(),
                None => Vec::new(),
            },
        })
    }

    fn rustls_servers(
        &self,
        key: &Arc<CertifiedKey>,
        revocations: &Arc<Revocations>,
    ) -> Result<Servers, rustls::Error> {
        let mut roots = RootCertStore::empty();
        for ca in self.trust.iter().filter(|ca| !revocations.is_replaced(ca)) {
            roots.add(ca.clone())?;
        }
        let roots = Arc::new(roots);

        let verifying = |is_required| -> Result<_, rustls::Error> {
            let verifier = RevokingVerifier {
                chains: chain_verifier(&roots)?,
                revocations: revocations.clone(),
                is_required,
            };
            self.server_config(key, Arc::new(verifier))
        };

        Ok(Servers::Rustls {
            without_client_certificate: self.server_config(key, Arc::new(NoClientAuth))?,
            with_client_certificate: if roots.is_empty() {
                None
            } else {
                Some([verifying(false)?, verifying(true)?])
            },
            roots,
        })
    }

    /// Builds a server configuration. Each configuration has its own sessions, so that no session
    /// is resumed under another rule for client certificates. Each handshake adds its own ticketer.
    fn server_config(
        &self,
        key: &Arc<CertifiedKey>,
        verifier: Arc<dyn ClientCertVerifier>,
    ) -> Result<Arc<ServerConfig>, rustls::Error> {
        let clock = Arc::new(WallClock(self.env.clone()));
        let mut config = ServerConfig::builder_with_details(provider(), clock)
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key.clone())));
        config.session_storage = ServerSessionMemoryCache::new(SESSIONS_MAX.into());
        config.send_tls13_tickets = 1;
        Ok(Arc::new(config))
    }
}

fn chain_verifier(
    roots: &Arc<RootCertStore>,
) -> Result<Arc<dyn ClientCertVerifier>, rustls::Error> {
    let built = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).build();
    built.map_err(|error| rustls::Error::General(error.to_string()))
}

/// Replaces `current` if `loaded` is good, and otherwise logs the error. Returns whether `loaded`
/// was good.
fn replace<T>(
    current: &mut T,
    loaded: Result<T, TlsError>,
    last_error: &mut Option<String>,
) -> bool {
    let replaced = loaded.map(|loaded| *current = loaded).inspect_err(|error| {
        tracing::error!(%error, "failed to reload a TLS file; its previous contents stay in force");
    });
    *last_error = replaced.err().map(|error| error.to_string());
    last_error.is_none()
}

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

// === impl Snapshot ===

impl Snapshot {
    fn read(env: &Env, files: &TlsFiles) -> Self {
        let optional = |role, path: &Option<PathBuf>, bytes_max| {
            path.as_deref()
                .map(|path| Contents::new(role, path, env.fs.read(path, bytes_max), bytes_max))
        };
        let psk_file = files
            .openssl
            .as_ref()
            .and_then(|options| options.psk_file.clone());
        Self {
            files: files.clone(),
            psk: optional(PSK_FILE, &psk_file, CRL_BYTES_MAX),
            keystore: optional("keystore", &files.keystore, FILE_BYTES_MAX),
            key: optional("key", &files.key, FILE_BYTES_MAX),
            truststore: files.truststore.as_deref().map(|path| {
                let bytes = super::truststore::read(env, path, FILE_BYTES_MAX);
                Contents::new(TRUSTSTORE, path, bytes, FILE_BYTES_MAX)
            }),
            crl: optional(CRL, &files.crl, CRL_BYTES_MAX),
        }
    }

    fn digests(&self) -> [u64; 4] {
        let groups = [
            [self.keystore.as_ref(), self.key.as_ref()],
            [self.truststore.as_ref(), None],
            [self.crl.as_ref(), None],
            [self.psk.as_ref(), None],
        ];
        groups.map(|files| {
            let mut hasher = DefaultHasher::new();
            for file in files.into_iter().flatten() {
                file.bytes.hash(&mut hasher);
            }
            hasher.finish()
        })
    }

    /// `None` without a keystore.
    fn identity(&self) -> Result<Option<Identity>, TlsError> {
        let Some(store) = &self.keystore else {
            return Ok(None);
        };

        let files = &self.files;
        let all = store.parse(|bytes| {
            pem::certificates(&keystore::as_pem(bytes, &files.keystore_password)?)
        })?;
        let parsed = keystore::parse_all(&all).map_err(|problem| store.error(problem))?;

        let key_file = self.key.as_ref().unwrap_or(store);
        let der = key_file.parse(|bytes| {
            let text = keystore::as_pem(bytes, &files.keystore_password)?;
            keystore::private_key(&text, &files.key_password)
        })?;

        let chain_of = |public: Option<&[u8]>| {
            let fits = |one: &X509Certificate<'_>| Some(one.public_key().raw) == public;
            let Some(own) = parsed.iter().position(fits) else {
                let path = store.path.display();
                let problem = format!("the private key does not match any certificate in {path}");
                return Err(key_file.error(problem));
            };
            let order = keystore::chain_order(&parsed, own);
            let chain: Vec<_> = order.into_iter().map(|at| all[at].clone()).collect();
            Ok((own, chain))
        };

        let (own, served) = if let Some(options) = &files.openssl {
            let key = PKey::private_key_from_der(der.secret_der())
                .map_err(|_| key_file.error("the private key is corrupt"))?;
            let (own, chain) = chain_of(key.public_key_to_der().ok().as_deref())?;
            let certified = Certified { chain, key };

            // The options are first checked alone, so that a bad cipher list is not blamed on the
            // keystore.
            legacy::builder(options, None)?;
            legacy::builder(options, Some(&certified))
                .map_err(|error| store.error(format!("OpenSSL rejects it: {error}")))?;
            (own, Served::Openssl(certified))
        } else {
            let key = any_supported_type(&der).map_err(|_| {
                let supported = "RSA of 2048 to 4096 bits, ECDSA with P-256 or P-384, or Ed25519";
                key_file.error(format!("the private key is corrupt, or not {supported}"))
            })?;
            let (own, chain) = chain_of(key.public_key().as_deref())?;
            (own, Served::Rustls(Arc::new(CertifiedKey::new(chain, key))))
        };

        let expiries = parsed
            .iter()
            .map(|one| one.validity().not_after.timestamp());
        Ok(Some(Identity {
            served,
            expires_s: expiries.min().unwrap_or_default(),
            is_version_1: parsed[own].version() == X509Version::V1,
        }))
    }

    fn keys(&self) -> Result<PreSharedKeys, TlsError> {
        match &self.psk {
            Some(file) => file.parse(PreSharedKeys::parse),
            None => Ok(PreSharedKeys::default()),
        }
    }

    fn trust(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        let mut certificates = Vec::new();
        if let Some(file) = &self.truststore {
            let password = &self.files.truststore_password;
            certificates =
                file.parse(|bytes| pem::certificates(&keystore::as_pem(bytes, password)?))?;
            for (number, certificate) in (1..).zip(&certificates) {
                // A certificate that the provider cannot read would fail every later reload, even
                // that of a CRL.
                let added = if self.files.openssl.is_some() {
                    X509::from_der(certificate)
                        .map(drop)
                        .map_err(|error| error.to_string())
                } else {
                    RootCertStore::empty()
                        .add(certificate.clone())
                        .map_err(|error| error.to_string())
                };
                added.map_err(|error| file.error(format!("certificate {number}: {error}")))?;
            }
        }
        Ok(certificates)
    }

    fn crls(&self, authorities: &[CertificateDer<'static>]) -> Result<Crls, TlsError> {
        match &self.crl {
            Some(file) => file.parse(|bytes| Crls::parse(&pem::crls(bytes)?, authorities)),
            None => Ok(Crls::default()),
        }
    }

    /// Adds the good lists of a rejected CRL file to `crls`, so that one bad list holds back no
    /// other revocation. Returns whether the file has a good list.
    fn add_good_crls(&self, crls: &mut Crls, authorities: &[CertificateDer<'static>]) -> bool {
        let lists = self
            .crl
            .as_ref()
            .and_then(|file| file.parse(pem::crls).ok());
        let mut has_good_list = false;
        for list in lists.unwrap_or_default() {
            if let Ok(good) = Crls::parse(&[list], authorities) {
                crls.extend(&good);
                has_good_list = true;
            }
        }
        has_good_list
    }
}

// === impl Contents ===

impl Contents {
    fn new(role: &'static str, path: &Path, read: io::Result<Vec<u8>>, bytes_max: usize) -> Self {
        let bytes = read.map_err(|error| match error.kind() {
            io::ErrorKind::FileTooLarge => FileProblem::TooLarge(bytes_max),
            _ => FileProblem::Unreadable(error.to_string()),
        });
        let path = path.to_owned();
        Self { role, path, bytes }
    }

    fn parse<T, E: std::fmt::Display>(
        &self,
        parse: impl FnOnce(&[u8]) -> Result<T, E>,
    ) -> Result<T, TlsError> {
        let bytes = self
            .bytes
            .as_deref()
            .map_err(|problem| self.error(problem))?;
        parse(bytes).map_err(|problem| self.error(problem))
    }

    fn error(&self, problem: impl std::fmt::Display) -> TlsError {
        TlsError::File {
            role: self.role,
            path: self.path.clone(),
            problem: problem.to_string(),
        }
    }
}

// === impl WallClock ===

impl TimeProvider for WallClock {
    fn current_time(&self) -> Option<UnixTime> {
        let ms = u64::try_from(self.0.host_wall_ms()).ok()?;
        Some(UnixTime::since_unix_epoch(Duration::from_millis(ms)))
    }
}
