//! The settings that name the TLS files of some listeners.

use std::path::PathBuf;

use mainstem_env::Env;

use super::{OpensslOptions, Password, TlsError, material::Material};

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

impl TlsFiles {
    /// Lists the problems for which [`Tls::start`](super::Tls::start) would fail, at most one for
    /// each file.
    pub async fn problems(self, env: &Env) -> Vec<TlsError> {
        let world = env.clone();
        let problems = env.blocking("tls-check", move || Material::problems(&world, &self));
        problems.await.unwrap_or_else(|| vec![TlsError::Stopping])
    }
}
