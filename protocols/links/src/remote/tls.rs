//! The TLS handshake with a link's remote, by rustls or by OpenSSL. Both verify the chain and the name.

use std::sync::Arc;

use mainstem_env::Stream;
use mainstem_net::OpensslClient;
use rustls::{
    CertificateError, ClientConfig, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName},
};
use tokio_rustls::TlsConnector;

use super::Io;
use crate::failure::{Failure, plain};

/// The advice for a certificate that only rustls rejects.
const TRY_OPENSSL: &str = "for a certificate of version 1, one without a subject alternative name, or a \
                           CA's own, use --tls-provider openssl";

/// A certificate chain and its key.
pub(super) type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

pub(super) enum TlsClient {
    Rustls(TlsConnector),
    Openssl(OpensslClient),
}

impl TlsClient {
    pub(super) fn rustls(
        authorities: Vec<CertificateDer<'static>>,
        identity: Option<Identity>,
        alpn: &[String],
    ) -> Result<Self, Failure> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(authorities);
        if roots.is_empty() {
            return Err(Failure::blocked("no CA certificate is usable; check --ca"));
        }

        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, which we forgo"
        )]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(Failure::blocked_by)?
            .with_root_certificates(roots);
        let mut config = match identity {
            None => builder.with_no_client_auth(),
            Some((chain, key)) => builder.with_client_auth_cert(chain, key).map_err(|error| {
                Failure::blocked(plain!("--cert and --key: {error}; {TRY_OPENSSL}"))
            })?,
        };
        config.alpn_protocols = alpn.iter().map(|name| name.clone().into_bytes()).collect();
        Ok(Self::Rustls(TlsConnector::from(Arc::new(config))))
    }

    /// Builds an OpenSSL client. This call blocks.
    pub(super) fn openssl(
        authorities: &[CertificateDer<'static>],
        identity: Option<&Identity>,
        alpn: &[String],
    ) -> Result<Self, Failure> {
        let identity = identity.map(|(chain, key)| (&chain[..], key));
        let client = OpensslClient::new(authorities, identity, alpn);
        client.map(Self::Openssl).map_err(Failure::blocked_by)
    }

    /// Verifies the remote's certificate for `server_name`, or else for the host of `address`.
    pub(super) async fn handshake(
        &self,
        address: &str,
        server_name: Option<&str>,
        stream: Box<dyn Stream>,
    ) -> Result<Box<dyn Io>, Failure> {
        let host = address
            .rsplit_once(':')
            .map_or(address, |(host, _)| host)
            .trim_matches(['[', ']']);
        let host = server_name.unwrap_or(host);

        let error = match self {
            Self::Openssl(client) => match client.connect(host, stream).await {
                Ok(stream) => return Ok(Box::new(stream)),
                Err(error) => error,
            },
            Self::Rustls(connector) => {
                let name = ServerName::try_from(host.to_owned())
                    .map_err(|_| Failure::blocked(plain!("{host} is no name for TLS")))?;
                match connector.connect(name, stream).await {
                    Ok(stream) => return Ok(Box::new(stream)),
                    Err(error) => error,
                }
            }
        };

        let Some(rustls::Error::InvalidCertificate(why)) =
            error.get_ref().and_then(|cause| cause.downcast_ref())
        else {
            let text = plain!("the TLS handshake with {address} failed: {error}");
            return Err(Failure::retry(text));
        };
        let mut text = format!(
            "the certificate of {address} is not trusted: {why}; check --ca, and the host's name or \
             --tls-server-name"
        );
        if matches!(self, Self::Rustls(_)) && *why != CertificateError::UnknownIssuer {
            text = format!("{text}; {TRY_OPENSSL}");
        }
        Err(Failure::blocked(plain!("{text}")))
    }
}
