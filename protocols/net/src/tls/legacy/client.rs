//! The client's side of the provider `openssl`, for servers whose certificates rustls rejects:
//! version 1 certificates, certificates with a name only in the CN, and a CA's own certificate. The
//! chain and the name are always verified.

use std::io;

use mainstem_env::Stream;
use openssl::{
    error::ErrorStack,
    nid::Nid,
    pkey::PKey,
    ssl::{SslConnector, SslMethod, SslVerifyMode, SslVersion},
    x509::{
        X509, X509StoreContextRef, X509VerifyResult, store::X509StoreBuilder,
        verify::X509VerifyFlags,
    },
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::Session;
use crate::tls::{TlsError, client_hello::ClientHello, stream::TlsStream};

/// `X509_V_ERR_IP_ADDRESS_MISMATCH` of `x509_vfy.h`.
const IP_ADDRESS_MISMATCH: i32 = 64;

/// Opens TLS connections with OpenSSL.
#[derive(Debug)]
pub struct OpensslClient(SslConnector);

/// Whether the only fault of a server's certificate is that the IP address is in the CN. OpenSSL
/// accepts only host names there, but Mosquitto accepts addresses too.
fn has_address_in_common_name(store: &X509StoreContextRef, host: &str) -> bool {
    let own = store.current_cert();
    store.error().as_raw() == IP_ADDRESS_MISMATCH
        && own.is_some_and(|own| {
            let mut names = own.subject_name().entries_by_nid(Nid::COMMONNAME);
            own.subject_alt_names().is_none()
                && names.any(|name| name.data().as_slice() == host.as_bytes())
        })
}

impl OpensslClient {
    /// Creates a client that trusts only `authorities`. `identity` is the client's chain, leaf
    /// first, and its key. This function blocks, because it reads system files.
    ///
    /// # Errors
    /// OpenSSL rejects a certificate or the key.
    pub fn new(
        authorities: &[CertificateDer<'_>],
        identity: Option<(&[CertificateDer<'_>], &PrivateKeyDer<'_>)>,
        alpn: &[String],
    ) -> Result<Self, TlsError> {
        let mut builder = SslConnector::builder(SslMethod::tls_client())?;
        builder.set_min_proto_version(Some(SslVersion::TLS1_2))?;

        let mut store = X509StoreBuilder::new()?;
        // As with rustls, an intermediate CA may be the anchor.
        store.set_flags(X509VerifyFlags::PARTIAL_CHAIN)?;
        for authority in authorities.iter().flat_map(|der| X509::from_der(der)) {
            store.add_cert(authority)?;
        }
        builder.set_cert_store(store.build());

        if let Some(([own, issuers @ ..], key)) = identity {
            builder.set_certificate(&*X509::from_der(own)?)?;
            for issuer in issuers {
                builder.add_extra_chain_cert(X509::from_der(issuer)?)?;
            }
            builder.set_private_key(&*PKey::private_key_from_der(key.secret_der())?)?;
            builder.check_private_key()?;
        }

        let mut protocols = Vec::new();
        for name in alpn {
            protocols.push(u8::try_from(name.len()).unwrap_or(u8::MAX));
            protocols.extend(name.bytes().take(usize::from(u8::MAX)));
        }
        if !protocols.is_empty() {
            builder.set_alpn_protos(&protocols)?;
        }

        Ok(Self(builder.build()))
    }

    /// Does the handshake with `host`, which is a name or an IP address.
    ///
    /// # Errors
    /// `InvalidData` with rustls's error for an untrusted certificate, or with OpenSSL's reason; or the
    /// stream has ended.
    pub async fn connect(
        &self,
        host: &str,
        socket: Box<dyn Stream>,
    ) -> io::Result<Box<dyn Stream>> {
        let configure = || -> Result<_, ErrorStack> { self.0.configure()?.into_ssl(host) };
        let mut ssl = configure()?;
        let host = host.to_owned();
        ssl.set_verify_callback(SslVerifyMode::PEER, move |is_valid, store| {
            if !is_valid && has_address_in_common_name(store, &host) {
                store.set_error(X509VerifyResult::OK);
                return true;
            }
            is_valid
        });
        ssl.set_connect_state();
        let session = Session::handshake(ssl, socket, ClientHello::default()).await?;
        Ok(Box::new(TlsStream::new(session, None)))
    }
}
