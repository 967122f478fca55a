//! TLS 1.3 between nodes.
//!
//! TLS only encrypts here. The server's certificate is created at startup and is not trusted, and
//! the client has no certificate. Nodes authenticate in the [handshake](crate::handshake) that
//! follows, whose proofs cover the session's exporter value (RFC 9266). A relay that terminates TLS
//! has two sessions with different values, so the relay cannot forward a proof.
//!
//! rustls takes randomness from the operating system, so TLS bytes differ between two runs of one
//! simulated world.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use mainstem_env::Stream;
use rustls::{
    ClientConfig, DigitallySignedStruct, InvalidMessage, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{self, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime},
    server::NoServerSessionStorage,
    version::TLS13,
};
use tokio::io::{AsyncRead, AsyncWrite, BufReader, ReadBuf};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};

use crate::{
    HandshakeError, PeersError,
    handshake::{ChannelBinding, PREFIX_BYTES},
};

/// The name in every certificate. The client neither sends nor checks the name.
const NAME: &str = "mainstem-node";
/// The label of the `tls-exporter` channel binding (RFC 9266, section 2).
const EXPORTER_LABEL: &[u8] = b"EXPORTER-Channel-Binding";
/// The size of each read from the socket. rustls alone reads 4 KiB per system call.
const READ_BYTES: usize = 64 << 10;

/// Whether connections between nodes use TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsMode {
    /// Connections never use TLS.
    Off,
    /// Accepts both. Connects with TLS, and without it if the other node responds in plain text.
    Prefer,
    /// Like `Prefer` until [`Peers::end_tls_rollout`](crate::Peers::end_tls_rollout) is called, and
    /// like `Require` from then on.
    Rollout,
    /// Connections always use TLS.
    Require,
}

/// This node's TLS server and client.
pub(crate) struct Tls {
    acceptor: TlsAcceptor,
    connector: TlsConnector,
}

/// A stream after the TLS handshake, with the channel binding that the proofs must cover.
pub(crate) type Session = (Box<dyn Stream>, ChannelBinding);

/// A TLS stream, which has no [`Stream::file_sender`] and buffers written bytes until a flush.
struct Encrypted(TlsStream<BufReader<Box<dyn Stream>>>);

/// Accepts every certificate whose key the server holds.
#[derive(Debug)]
struct AnyCertificate(WebPkiSupportedAlgorithms);

/// Whether the first bytes of a connection are those of a TLS handshake record.
pub(crate) fn begins_tls(prefix: &[u8; PREFIX_BYTES]) -> bool {
    matches!(prefix, [0x16, 0x03, ..])
}

fn handshake_failed(error: &io::Error) -> HandshakeError {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType)) => {
            HandshakeError::PeerWithoutTls
        }
        Some(error) => HandshakeError::Tls(error.to_string()),
        None => HandshakeError::Ended,
    }
}

// === impl Tls ===

impl Tls {
    /// Creates a key and a self-signed certificate, which live as long as the process.
    pub(crate) fn new() -> Result<Self, PeersError> {
        // Every ClientHello costs a signature, and signatures with rcgen's default, P-384, are much
        // slower.
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = rcgen::CertificateParams::new([NAME.to_owned()])?.self_signed(&key)?;
        let key = PrivatePkcs8KeyDer::from(key.serialize_der());
        #[expect(
            deprecated,
            reason = "ring has no post-quantum key exchange, which we forgo"
        )]
        let provider = Arc::new(crypto::ring::default_provider());
        let verifier = AnyCertificate(provider.signature_verification_algorithms);

        let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![certificate.der().clone()], key.into())?;
        // Connections are few and long-lived, and no session is stored for an unauthenticated
        // client.
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;

        let mut client = ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(verifier))
            .with_no_client_auth();
        client.resumption = Resumption::disabled();
        client.enable_sni = false;

        Ok(Self {
            acceptor: Arc::new(server).into(),
            connector: Arc::new(client).into(),
        })
    }

    /// Runs the client's side of the TLS handshake.
    pub(crate) async fn connect(&self, stream: Box<dyn Stream>) -> Result<Session, HandshakeError> {
        let name = ServerName::try_from(NAME).expect("NAME is a DNS name");
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let connected = self.connector.connect(name, stream).await;
        let stream = connected.map_err(|error| handshake_failed(&error))?;
        Encrypted(stream.into()).into_session()
    }

    /// Runs the server's side of the TLS handshake. `prefix` has the bytes that were already read.
    pub(crate) async fn accept(
        &self,
        stream: Box<dyn Stream>,
        prefix: [u8; PREFIX_BYTES],
    ) -> Result<Session, HandshakeError> {
        let stream = BufReader::with_capacity(READ_BYTES, stream);
        let accepting = self.acceptor.accept_with(stream, |connection| {
            let taken = connection.read_tls(&mut &prefix[..]);
            debug_assert_eq!(taken.ok(), Some(PREFIX_BYTES), "its buffer is empty");
        });
        let stream = accepting.await.map_err(|error| handshake_failed(&error))?;
        Encrypted(stream.into()).into_session()
    }
}

// === impl Encrypted ===

impl Encrypted {
    fn into_session(self) -> Result<Session, HandshakeError> {
        let empty = ChannelBinding::default();
        let exported = match &self.0 {
            TlsStream::Client(stream) => {
                let (_, connection) = stream.get_ref();
                connection.export_keying_material(empty, EXPORTER_LABEL, None)
            }
            TlsStream::Server(stream) => {
                let (_, connection) = stream.get_ref();
                connection.export_keying_material(empty, EXPORTER_LABEL, None)
            }
        };
        let binding = exported.map_err(|error| HandshakeError::Tls(error.to_string()))?;
        Ok((Box::new(self), binding))
    }
}

impl Stream for Encrypted {}

impl AsyncRead for Encrypted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Encrypted {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

// === impl AnyCertificate ===

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        crypto::verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}
