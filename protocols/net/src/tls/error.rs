//! The errors of loading the TLS files and of configuring a provider.

use std::path::PathBuf;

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
