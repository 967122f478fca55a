//! Reads all TLS files at one time, and parses each of them separately. Reading blocks.

use std::{
    hash::{DefaultHasher, Hash, Hasher},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use mainstem_env::Env;
use openssl::{pkey::PKey, x509::X509};
use rustls::{
    RootCertStore, crypto::ring::sign::any_supported_type, pki_types::CertificateDer,
    sign::CertifiedKey,
};
use x509_parser::{certificate::X509Certificate, x509::X509Version};

use super::{
    TlsError, TlsFiles, keystore,
    legacy::{self, Certified, PreSharedKeys},
    pem,
    problem::FileProblem,
    revocation::Crls,
    truststore,
};

/// The largest keystore, key or truststore. A bundle of all public CAs has about 250 KiB.
const FILE_BYTES_MAX: usize = 4 << 20;
/// The largest file of CRLs or of pre-shared keys: about a million entries.
const CRL_BYTES_MAX: usize = 64 << 20;

pub(super) const TRUSTSTORE: &str = "truststore";
pub(super) const CRL: &str = "CRL";
pub(super) const PSK_FILE: &str = "PSK file";

/// The node's certificate chain and key.
pub(super) struct Identity {
    pub(super) served: Served,
    /// The earliest expiry in the chain, in seconds since the Unix epoch.
    pub(super) expires_s: i64,
    /// Whether the node's own certificate is X.509 version 1.
    pub(super) is_version_1: bool,
}

/// The chain and the key, in the form of the provider.
pub(super) enum Served {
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
pub(super) struct Snapshot {
    files: TlsFiles,
    keystore: Option<Contents>,
    key: Option<Contents>,
    truststore: Option<Contents>,
    crl: Option<Contents>,
    psk: Option<Contents>,
}

// === impl Snapshot ===

impl Snapshot {
    pub(super) fn read(env: &Env, files: &TlsFiles) -> Self {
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
                let bytes = truststore::read(env, path, FILE_BYTES_MAX);
                Contents::new(TRUSTSTORE, path, bytes, FILE_BYTES_MAX)
            }),
            crl: optional(CRL, &files.crl, CRL_BYTES_MAX),
        }
    }

    pub(super) fn digests(&self) -> [u64; 4] {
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
    pub(super) fn identity(&self) -> Result<Option<Identity>, TlsError> {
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

    pub(super) fn has_psk_file(&self) -> bool {
        self.psk.is_some()
    }

    pub(super) fn keys(&self) -> Result<PreSharedKeys, TlsError> {
        match &self.psk {
            Some(file) => file.parse(PreSharedKeys::parse),
            None => Ok(PreSharedKeys::default()),
        }
    }

    pub(super) fn trust(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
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

    pub(super) fn crls(&self, authorities: &[CertificateDer<'static>]) -> Result<Crls, TlsError> {
        match &self.crl {
            Some(file) => file.parse(|bytes| Crls::parse(&pem::crls(bytes)?, authorities)),
            None => Ok(Crls::default()),
        }
    }

    /// Adds the good lists of a rejected CRL file to `crls`, so that one bad list holds back no
    /// other revocation. Returns whether the file has a good list.
    pub(super) fn add_good_crls(
        &self,
        crls: &mut Crls,
        authorities: &[CertificateDer<'static>],
    ) -> bool {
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
