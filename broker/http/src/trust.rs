//! Which certificates of a server a client accepts.

use std::{io, sync::Arc};

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore,
    SignatureScheme, WantsVerifier,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
};

use super::HttpError;

/// The policy for accepting a server's certificate.
#[derive(Debug, Clone)]
pub enum Trust {
    /// Accepts certificates that the system's CAs have issued for the host.
    System,
    /// Accepts certificates that the given CAs have issued for the host.
    Authorities(Vec<CertificateDer<'static>>),
    /// Accepts only the key of the given certificate, without checking an issuer, names or dates.
    Pinned(CertificateDer<'static>),
}

/// Accepts one certificate, from a server that proves possession of the private key.
#[derive(Debug)]
struct PinnedVerifier {
    certificate: CertificateDer<'static>,
    algorithms: WebPkiSupportedAlgorithms,
}

fn builder() -> Result<ConfigBuilder<ClientConfig, WantsVerifier>, HttpError> {
    #[expect(
        deprecated,
        reason = "ring has no post-quantum key exchange, which we forgo"
    )]
    let provider = Arc::new(crypto::ring::default_provider());
    ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| HttpError::Tls(io::Error::other(error)))
}

/// Builds a configuration that accepts no server. reqwest needs one also for plain HTTP.
pub(super) fn nobody() -> Result<ClientConfig, HttpError> {
    let verifying = builder()?.with_root_certificates(RootCertStore::empty());
    Ok(verifying.with_no_client_auth())
}

// === impl Trust ===

impl Trust {
    /// Builds the TLS configuration for [`Server::tls`](super::Server::tls). For [`Self::System`], this function blocks
    /// while it reads files.
    ///
    /// # Errors
    /// None of the CA certificates is usable.
    pub fn config(self) -> Result<Arc<ClientConfig>, HttpError> {
        let builder = builder()?;
        let algorithms = builder.crypto_provider().signature_verification_algorithms;

        let authorities = match self {
            Self::System => rustls_native_certs::load_native_certs().certs,
            Self::Authorities(authorities) => authorities,
            Self::Pinned(certificate) => {
                let verifier = Arc::new(PinnedVerifier {
                    certificate,
                    algorithms,
                });
                let pinned = builder
                    .dangerous()
                    .with_custom_certificate_verifier(verifier);
                return Ok(Arc::new(pinned.with_no_client_auth()));
            }
        };

        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities);
        if roots.is_empty() {
            return Err(HttpError::NoAuthority);
        }
        let verifying = builder.with_root_certificates(roots);
        Ok(Arc::new(verifying.with_no_client_auth()))
    }
}

// === impl PinnedVerifier ===

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        // Only the keys are compared, because a renewed certificate keeps its key, and the server
        // may not have reloaded its file yet.
        let key_of = |der: &CertificateDer<'_>| {
            let parsed = rustls::server::ParsedCertificate::try_from(der);
            parsed.map(|parsed| parsed.subject_public_key_info())
        };
        if key_of(end_entity)? == key_of(&self.certificate)? {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::UnknownIssuer.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
